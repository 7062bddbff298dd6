use bytes::BufMut;

use super::LengthEncoding::{Compact, Fixed};
use super::*;
use crate::{DecodeError, MalformedReason};

/// A string, a null string, a bytes field, a null array, an array of one `i16` and an empty
/// tagged-field section.
const FIELDS: [(LengthEncoding, &[u8]); 2] = [
    (
        Fixed,
        b"\0\x01s\xff\xff\0\0\0\x01b\xff\xff\xff\xff\0\0\0\x01\0\x07",
    ),
    (Compact, b"\x02s\0\x02b\0\x02\0\x07\0"),
];

fn read_fields(lengths: LengthEncoding, bytes: &[u8]) -> Result<(), DecodeError> {
    let mut reader = Reader::new(bytes);
    assert_eq!(reader.str(lengths)?, "s");
    assert_eq!(reader.nullable_str(lengths)?, None);
    assert_eq!(reader.bytes(lengths)?, b"b");
    assert_eq!(reader.nullable_array(lengths, 2, Reader::i16)?, None);
    assert_eq!(reader.array(lengths, 2, Reader::i16)?, [7]);
    reader.skip_tagged(lengths)?;
    assert!(reader.rest().is_empty());
    Ok(())
}

#[test]
fn fields_match_the_protocol_in_both_length_encodings() {
    for (lengths, expected) in FIELDS {
        let mut buffer = Vec::new();
        buffer.put_str(lengths, "s");
        buffer.put_nullable_str(lengths, None);
        buffer.put_bytes_field(lengths, b"b");
        buffer.put_null_array(lengths);
        buffer.put_array(lengths, [7], Vec::put_i16);
        buffer.put_no_tags(lengths);
        assert_eq!(buffer, expected);
        assert_eq!(read_fields(lengths, expected), Ok(()));
    }
}

#[test]
fn rejects_truncated_input() {
    for (lengths, bytes) in FIELDS {
        for len in 0..bytes.len() {
            assert!(read_fields(lengths, &bytes[..len]).is_err(), "{len} bytes");
        }
    }
}

#[test]
fn varints_match_the_protocol() {
    let cases: [(u32, &[u8]); 4] = [
        (0, &[0]),
        (127, &[0x7f]),
        (128, &[0x80, 1]),
        (u32::MAX, &[0xff, 0xff, 0xff, 0xff, 0x0f]),
    ];
    for (value, expected) in cases {
        let mut buffer = Vec::new();
        buffer.put_varint(value);
        assert_eq!(buffer, expected);
        assert_eq!(Reader::new(expected).varint(), Ok(value));
    }
    let excess_bits = [0xff, 0xff, 0xff, 0xff, 0x7f];
    assert_eq!(Reader::new(&excess_bits).varint(), Ok(u32::MAX));
    let error = MalformedReason::VarintTooLong.at(0);
    assert_eq!(Reader::new(&[0x80; 6]).varint(), Err(error));
}

#[test]
fn any_negative_length_is_null() {
    let negative = || Reader::new(&[0x80, 0, 0, 1]);
    assert_eq!(negative().nullable_str(Fixed), Ok(None));
    assert_eq!(negative().nullable_bytes(Fixed), Ok(None));
    let error = MalformedReason::UnexpectedNull.at(0);
    assert_eq!(negative().str(Fixed), Err(error));
    assert_eq!(negative().count(Fixed, 1, 0), Err(error));
}

#[test]
fn only_str_validates_utf8() {
    let invalid = || Reader::new(b"\x02\xff");
    assert_eq!(invalid().nullable_str_bytes(Compact), Ok(Some(&[0xff][..])));
    assert_eq!(
        invalid().str(Compact),
        Err(MalformedReason::InvalidUtf8.at(1))
    );
}

#[test]
fn overlong_compact_string_is_valid_only_in_stored_records() {
    let text = "é".repeat(STRING_BYTES_MAX / 2 + 1);
    let mut buffer = Vec::new();
    buffer.put_str(Compact, &text);
    assert_eq!(Reader::new(&buffer).str(Compact), Ok(&*text));
    let error = MalformedReason::StringTooLong(text.len()).at(3);
    assert_eq!(Reader::new(&buffer).nullable_str_bytes(Compact), Err(error));
    assert_eq!(truncate_str(&text).len(), STRING_BYTES_MAX - 1);
}

#[test]
#[should_panic(expected = "string must be shorter than 32 KiB")]
fn overlong_fixed_length_string_panics() {
    Vec::new().put_str(Fixed, &"x".repeat(STRING_BYTES_MAX + 1));
}

#[test]
fn array_is_checked_against_the_input_and_the_limit() {
    let bytes = [3, 1, 2];
    let read = |min_bytes_each, limit| {
        let mut reader = Reader::with_limit(&bytes, limit);
        reader.array(Compact, min_bytes_each, |reader| reader.i8().map(i64::from))
    };
    assert_eq!(read(1, 16), Ok(vec![1, 2]));
    assert_eq!(
        read(1, 15),
        Err(MalformedReason::DecodedTooLarge { limit: 15 }.at(1))
    );
    let reason = MalformedReason::CountTooLarge {
        count: 2,
        min_bytes_each: 2,
        remaining: 2,
    };
    assert_eq!(read(2, 16), Err(reason.at(1)));
}

#[test]
fn reads_known_tags_and_skips_others() {
    let mut buffer = Vec::new();
    buffer.put_tags(&[(0, b"abc"), (200, &[0, 7])]);
    assert_eq!(buffer, b"\x02\0\x03abc\xc8\x01\x02\0\x07");
    let mut value = None;
    let mut reader = Reader::new(&buffer);
    let result = reader.tagged(|reader, tag| {
        if tag == 200 {
            value = Some(reader.i16()?);
        }
        Ok(tag == 200)
    });
    assert_eq!((result, value), (Ok(()), Some(7)));
    assert!(reader.rest().is_empty());
    assert!(
        Reader::with_limit(&buffer, 31)
            .skip_tagged(Compact)
            .is_err()
    );
}

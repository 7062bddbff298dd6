use std::collections::BTreeMap;

use uuid::Uuid;

use super::*;
use crate::{DecodeError, MalformedReason};

const EVERY_TYPE: &[u8] = b"\x01\xfe\x03\0\xfc\xff\x05\0\0\0\xfa\xff\xff\xff\
    \x07\0\0\0\0\0\0\0\xf8\xff\xff\xff\xff\xff\xff\xff0123456789abcdef\
    \x01\0\0\0b\x02\0\0\0\xc3\xa9\x01\0\0\0\x01\0\0\0k\x01\0\0\0v";

const ID: Uuid = Uuid::from_bytes(*b"0123456789abcdef");

fn map() -> BTreeMap<String, String> {
    [("k".to_owned(), "v".to_owned())].into()
}

fn read_every_type(bytes: &[u8]) -> Result<(), DecodeError> {
    let mut r = Reader::new(bytes);
    assert_eq!((r.u8()?, r.i8()?, r.u16()?, r.i16()?), (1, -2, 3, -4));
    assert_eq!((r.u32()?, r.i32()?, r.u64()?, r.i64()?), (5, -6, 7, -8));
    assert_eq!((r.uuid()?, r.bytes()?, r.str()?), (ID, &b"b"[..], "é"));
    assert_eq!(r.string_map()?, map());
    r.finish()
}

#[test]
fn encoding_of_every_type_is_stable() {
    let mut w = Writer::default();
    w.u8(1);
    w.i8(-2);
    w.u16(3);
    w.i16(-4);
    w.u32(5);
    w.i32(-6);
    w.u64(7);
    w.i64(-8);
    w.uuid(ID);
    w.bytes(b"b");
    w.str("é");
    w.string_map(&map());
    assert_eq!(w.as_slice(), EVERY_TYPE);
    assert_eq!(read_every_type(EVERY_TYPE), Ok(()));
}

#[test]
fn rejects_truncated_input_and_trailing_bytes() {
    for len in 0..EVERY_TYPE.len() {
        assert!(read_every_type(&EVERY_TYPE[..len]).is_err(), "{len} bytes");
    }
    let error = MalformedReason::TrailingBytes(1).at(EVERY_TYPE.len());
    assert_eq!(read_every_type(&[EVERY_TYPE, &[0]].concat()), Err(error));
}

#[test]
fn rejects_count_that_exceeds_the_input() {
    let two_elements = [2, 0, 0, 0, 1, 1, 2, 2];
    assert_eq!(Reader::new(&two_elements).count(2), Ok(2));
    let reason = MalformedReason::CountTooLarge {
        count: 2,
        min_bytes_each: 3,
        remaining: 4,
    };
    assert_eq!(Reader::new(&two_elements).count(3), Err(reason.at(4)));
    assert!(Reader::new(&two_elements).count(usize::MAX).is_err());
}

#[test]
fn u62_rejects_values_at_the_limit() {
    let read = |value: u64| Reader::new(&value.to_le_bytes()).u62().ok();
    assert_eq!(read(U62_END - 1), Some(U62_END - 1));
    assert_eq!(read(U62_END), None);
}

#[test]
fn rejects_invalid_utf8() {
    let error = MalformedReason::InvalidUtf8.at(4);
    assert_eq!(Reader::new(b"\x01\0\0\0\xff").str(), Err(error));
}

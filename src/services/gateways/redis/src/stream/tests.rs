//! The expectations follow the Redis documentation of `XRANGE` and `XREAD`, and `docs/redis.md`.

use bytes::Bytes;

use super::*;

const LARGEST: &str = "18446744073709551615";
const TOO_LARGE: &str = "18446744073709551616";

#[test]
fn id_is_the_offset_plus_one() {
    for (offset, id) in [
        (0, "1-0"),
        (41, "42-0"),
        (i64::MAX - 1, "9223372036854775807-0"),
    ] {
        assert_eq!(id_of(offset), id);
    }
}

/// The stream has the entries `1-0` to `5-0`.
#[test]
fn range_selects_the_entries_between_its_bounds() {
    let rows = [
        ("-", "+", "1-0 2-0 3-0 4-0 5-0"),
        ("0", "+", "1-0 2-0 3-0 4-0 5-0"),
        ("0-0", "2-0", "1-0 2-0"),
        ("0-1", "2-0", "1-0 2-0"),
        ("2-0", "4-0", "2-0 3-0 4-0"),
        ("3-0", "3-0", "3-0"),
        ("5", "9", "5-0"),
        // Incomplete IDs.
        ("2", "4", "2-0 3-0 4-0"),
        ("3", "3", "3-0"),
        // A sequence number above 0 is between two entries.
        ("2-1", "4-0", "3-0 4-0"),
        ("2-0", "3-1", "2-0 3-0"),
        ("3-1", "3-9", ""),
        // Exclusive bounds.
        ("(2-0", "4-0", "3-0 4-0"),
        ("(2", "4-0", "3-0 4-0"),
        ("(2-1", "4-0", "3-0 4-0"),
        ("(0-0", "1", "1-0"),
        ("2-0", "(4-0", "2-0 3-0"),
        ("2-0", "(4-1", "2-0 3-0 4-0"),
        ("2-0", "(4", "2-0 3-0 4-0"),
        ("(2-0", "(3-0", ""),
        ("-", "(1-0", ""),
        // Empty and reversed ranges.
        ("4", "2", ""),
        ("+", "-", ""),
        ("-", "-", ""),
        ("+", "+", ""),
        ("-", "0", ""),
        ("6", "+", ""),
        // IDs beyond all offsets.
        ("4", LARGEST, "4-0 5-0"),
        (LARGEST, "+", ""),
        ("4-18446744073709551615", "+", "5-0"),
    ];
    for (first, last, expected) in rows {
        let range = offset_range(first.as_bytes(), last.as_bytes()).unwrap();
        let ids = Vec::from_iter((0..5).filter(|offset| range.contains(offset)).map(id_of));
        assert_eq!(ids.join(" "), expected, "{first} {last}");
    }
}

#[test]
fn malformed_ids_are_rejected_everywhere() {
    let large_sequence = format!("1-{TOO_LARGE}");
    let rows = [
        "",
        "a",
        "1-",
        "-1",
        "1-a",
        "1--1",
        "1-0-0",
        "1-*",
        "1.0",
        " 1",
        "*",
        ">",
        "(",
        "(-",
        "(+",
        "((1",
        TOO_LARGE,
        &large_sequence,
    ];
    for id in rows {
        assert!(offset_range(id.as_bytes(), b"+").is_err(), "first {id}");
        assert!(offset_range(b"-", id.as_bytes()).is_err(), "last {id}");
        assert!(ReadStart::parse(id.as_bytes()).is_err(), "read {id}");
    }
    assert!(offset_range(b"$", b"+").is_err());
    assert!(ReadStart::parse(b"(1-0").is_err());
}

#[test]
fn read_starts_after_its_id() {
    let rows = [
        ("0", "Offset(0)"),
        ("0-0", "Offset(0)"),
        ("0-1", "Offset(0)"),
        ("1-0", "Offset(1)"),
        ("7", "Offset(7)"),
        ("7-3", "Offset(7)"),
        (LARGEST, "Offset(9223372036854775807)"),
        ("$", "End"),
        ("+", "LastEntry"),
    ];
    for (id, expected) in rows {
        let start = ReadStart::parse(id.as_bytes()).unwrap();
        assert_eq!(format!("{start:?}"), expected, "{id}");
    }
}

#[test]
fn stream_name_selects_exactly_one_partition() {
    // The name, the topic's number of partitions, and the selected partition.
    let rows = [
        ("t", 1, Some(0)),
        ("t", 2, None),
        ("t/0", 1, Some(0)),
        ("t/1", 1, None),
        ("t/1", 2, Some(1)),
        ("a.b_c-D9/65535", 65536, Some(65535)),
    ];
    for (text, partitions, expected) in rows {
        let name = StreamName::parse(text.as_bytes()).unwrap();
        assert_eq!(name.to_string(), text);
        let selected = name.check(partitions).map(|()| name.partition());
        assert_eq!(selected.ok(), expected, "{text} of {partitions}");
    }

    let too_long = "t".repeat(250);
    for text in [
        "", "/0", "t/", "t/01", "t/+1", "t/-1", "t/65536", "t/0/0", "a:b", "a b", "é", "..",
        &too_long,
    ] {
        assert!(StreamName::parse(text.as_bytes()).is_err(), "{text}");
    }
}

/// The stored form is what Kafka consumers see, and what later versions must still read.
#[test]
fn fields_become_key_value_and_headers() {
    let rows = [
        ("value=v", None, Some("v"), ""),
        ("key=k value=v", Some("k"), Some("v"), ""),
        ("a=1 b=2", None, None, "a=1 b=2"),
        ("a=1 key=k value=v", Some("k"), Some("v"), "a=1"),
        ("value=1 value=2", None, Some("2"), "value=1"),
        // Only a lone key is a tombstone.
        ("key=k", Some("k"), None, ""),
        ("a=1 key=k", Some("k"), Some(""), "a=1 redis.layout=1,1,"),
        ("value=v key=k", Some("k"), Some("v"), "redis.layout=1,1,0"),
        (
            "value=v a=1 key=k",
            Some("k"),
            Some("v"),
            "a=1 redis.layout=1,2,0",
        ),
    ];
    for (entry, key, value, headers) in rows {
        let pairs = entry.split(' ').map(|field| field.split_once('=').unwrap());
        let fields = Vec::from_iter(pairs.map(|(name, value)| [name, value].map(Bytes::from)));
        let record = to_record(&fields);
        assert_eq!(record.key, key.map(Bytes::from), "{entry}");
        assert_eq!(record.value, value.map(Bytes::from), "{entry}");

        let stored = record
            .headers
            .iter()
            .map(|header| [&header.key[..], header.value.as_deref().unwrap()].join(&b'='));
        let stored = Vec::from_iter(stored).join(&b' ');
        assert_eq!(String::from_utf8_lossy(&stored), headers, "{entry}");
    }
}

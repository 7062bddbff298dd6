//! The expectations follow the Redis documentation of `XRANGE` and `XREAD`, and `docs/redis.md`.

use bytes::Bytes;

use std::collections::HashMap;

use proptest::collection::vec;
use proptest::prelude::*;
use tailwater_client::Record;
use tailwater_service::is_legal_topic_name;

use super::append::ExplicitBatch;
use super::*;

const TOO_LARGE: &str = "18446744073709551616";
const TOPIC_ID: u128 = 7;

fn record_at(timestamp: i64) -> Record {
    Record {
        timestamp,
        ..Record::new("value")
    }
}

/// Returns the checkpoint after each entry of a log.
fn read_log(log: &[Record], topic_id: u128) -> Vec<Checkpoint> {
    let mut checkpoints = Vec::<Checkpoint>::new();
    for (offset, record) in (0..).zip(log) {
        let record = Record {
            offset,
            ..record.clone()
        };
        if let Some(entry) = StoredEntry::new(Ok(record), topic_id) {
            let last = checkpoints.last().copied().unwrap_or_default();
            checkpoints.push(last.after_entry(&entry));
        }
    }
    checkpoints
}

fn ids_of(log: &[Record], topic_id: u128) -> String {
    let checkpoints = read_log(log, topic_id);
    Vec::from_iter(checkpoints.iter().map(|after| after.last_id.to_string())).join(" ")
}

/// Plans entries with explicit IDs at the end of a log.
fn plan(log: &[Record], ids: &str, now_ms: u64) -> ExplicitBatch {
    let entries = Vec::from_iter(ids.split(' ').map(|id| NewEntry {
        id: NewId::parse(id.as_bytes()).unwrap(),
        record: Record::new("value"),
    }));
    let mut last = read_log(log, TOPIC_ID).pop().unwrap_or_default();
    last.offset = log.len() as i64;
    ExplicitBatch::plan(&Vec::from_iter(&entries), last, TOPIC_ID, now_ms)
}

#[test]
fn id_has_the_greatest_time_so_far_and_the_offset() {
    let log = [-1, 100, 105, 90, 110].map(record_at);
    assert_eq!(ids_of(&log, TOPIC_ID), "0-1 100-2 105-3 105-4 110-5");
}

#[test]
fn explicit_ids_must_grow() {
    let batch = plan(&[], "0-* 5-5 5-5 4-* 5-* 200-9 * 4611686018427387904", 100);
    let accepted = Vec::from_iter(batch.outcomes.iter().map(Result::is_ok));
    assert_eq!(
        accepted,
        [true, true, false, false, true, true, true, false]
    );

    let mut log = batch.records;
    log.push(record_at(100));
    assert_eq!(ids_of(&log, TOPIC_ID), "0-1 5-5 5-6 200-9 200-10 201-6");
}

#[test]
fn explicit_id_that_loses_a_race_is_void_except_in_a_copy() {
    let mut log = plan(&[], "5-0", 100).records;
    log.extend(plan(&[], "3-0", 100).records);
    log.extend(plan(&log, "6-0", 100).records);
    assert_eq!(ids_of(&log, TOPIC_ID), "5-0 6-0");
    assert_eq!(ids_of(&log[1..], TOPIC_ID + 1), "3-0 100-2");
}

proptest! {
    /// Each write is a Kafka record, or an explicit ID whose writer has missed some records.
    #[test]
    fn ids_grow_whatever_is_written(writes in vec((0..3usize, 0..9u64, 0..9u64, 1..9u64), 0..30)) {
        let mut log = Vec::new();
        for (kind, now_ms, ms, sequence) in writes {
            if kind == 2 {
                log.push(record_at(now_ms as i64 - 1));
            } else {
                let seen = &log[..log.len().saturating_sub(kind)];
                let records = plan(seen, &format!("{ms}-{sequence}"), now_ms).records;
                log.extend(records);
            }
        }
        let checkpoints = read_log(&log, TOPIC_ID);
        prop_assert!(checkpoints.is_sorted_by(|earlier, later| earlier.last_id < later.last_id));
    }

    #[test]
    fn keys_and_their_groups_never_share_a_topic(
        keys in vec("(--x|-|x|3A|2D|:|_|\\.|groups|empty|a{120}){0,5}", 0..200),
    ) {
        let mut keys_by_topic = HashMap::new();
        for key in keys {
            let name = StreamName::parse(key.as_bytes()).unwrap();
            for (topic, is_groups) in [(name.topic.to_string(), false), (name.groups_topic(), true)] {
                prop_assert!(is_legal_topic_name(&topic) && !topic.starts_with('_'));
                let owner = (key.clone(), is_groups);
                prop_assert_eq!(&*keys_by_topic.entry(topic).or_insert(owner.clone()), &owner);
            }
        }
    }
}

#[test]
fn range_bounds_become_inclusive() {
    let rows = [
        ("2", "4", "2-0 4-18446744073709551615"),
        ("(2", "(4-1", "2-1 4-0"),
        (
            "(2-18446744073709551615",
            "(4-0",
            "3-0 3-18446744073709551615",
        ),
        ("-", "-", "0-0 0-0"),
    ];
    for (first, last, expected) in rows {
        let ids = id_range(first.as_bytes(), last.as_bytes()).unwrap();
        assert_eq!(format!("{} {}", ids.start(), ids.end()), expected);
    }
    assert!(id_range(b"-", b"(0-0").is_err());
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
        assert!(id_range(id.as_bytes(), b"+").is_err(), "first {id}");
        assert!(id_range(b"-", id.as_bytes()).is_err(), "last {id}");
        assert!(ReadStart::parse(id.as_bytes()).is_err(), "read {id}");
    }
    assert!(id_range(b"$", b"+").is_err());
    assert!(ReadStart::parse(b"(1-0").is_err());
}

#[test]
fn key_selects_exactly_one_partition() {
    // The key, the topic's number of partitions, and the selected topic and partition.
    let rows = [
        ("a.b_c-D9", 1, Some("a.b_c-D9 0")),
        ("t", 2, None),
        ("t@partition=0", 1, Some("t 0")),
        ("t@partition=1", 1, None),
        ("t:u@partition=1", 2, Some("t--x3Au 1")),
        ("t@partition=01", 1, Some("t--x40partition--x3D01 0")),
        ("room/7", 1, Some("room--x2F7 0")),
        ("t--x3Au", 1, Some("t--x2D-x3Au 0")),
        ("_schemas", 1, Some("--x5Fschemas 0")),
    ];
    for (key, partitions, expected) in rows {
        let name = StreamName::parse(key.as_bytes()).unwrap();
        let selected = name.check(partitions).ok();
        let selected = selected.map(|()| format!("{} {}", name.topic, name.partition()));
        assert_eq!(selected.as_deref(), expected, "{key} of {partitions}");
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

//! The races and limits of the state machine. The system tests compare single commands with Redis.

use std::ops::Range;

use super::operation::*;
use super::record::{LogRecord, SnapshotCollector, encode_snapshot, encode_update};
use super::state::{OWNER_BYTES_MAX, State};
use crate::stream::{Checkpoint, Cursor, EntryId, EntryLocation};

const STREAM_ID: u128 = u128::MAX - 1;

/// Returns the checkpoint at an offset of a stream whose records all have the timestamp 1.
fn checkpoint(offset: i64) -> Checkpoint {
    Checkpoint {
        offset,
        time_ms: 1,
        last_id: EntryId::new(1, offset as u64),
    }
}

fn create(owner: &str, seen_stream_id: u128) -> Change {
    Change::Create {
        owner: owner.to_owned(),
        progress: Progress {
            cursor: Cursor::At(checkpoint(0)),
            last_id: EntryId::MIN,
            entries_read: None,
        },
        seen_stream_id,
    }
}

fn deliver(consumer: &str, offered: Range<i64>, count: usize) -> Change {
    Change::Deliver(Delivery {
        consumer: consumer.into(),
        from: Cursor::At(checkpoint(offered.start)),
        offered: offered.map(|offset| checkpoint(offset + 1)).collect(),
        count,
        needs_acknowledgement: true,
    })
}

/// Claims the first entry.
fn claim(consumer: &str, min_idle_ms: u64) -> Change {
    Change::Claim(Claim {
        consumer: consumer.into(),
        entries: vec![EntryLocation {
            id: EntryId::new(1, 1),
            offset: 0,
        }],
        deleted: Vec::new(),
        terms: ClaimTerms {
            min_idle_ms,
            ..ClaimTerms::default()
        },
    })
}

/// Applies a change in the form in which another gateway would read it.
fn apply_to(
    state: &mut State,
    stream_id: u128,
    time_ms: u64,
    group: &str,
    change: Change,
) -> Result<Outcome, Rejection> {
    let group = group.into();
    let record = encode_update(&Update {
        stream_id,
        time_ms,
        operations: vec![Operation { group, change }],
    });
    let Some(LogRecord::Update(update)) = LogRecord::decode(&record) else {
        panic!("the update does not read back");
    };
    state.apply(&update).remove(0)
}

fn apply(state: &mut State, change: Change) -> Result<Outcome, Rejection> {
    apply_to(state, STREAM_ID, 1000, "group", change)
}

fn state_with_group() -> State {
    let mut state = State::default();
    apply(&mut state, create("ann", 0)).unwrap();
    state
}

#[test]
fn concurrent_deliveries_get_different_entries() {
    let mut state = state_with_group();
    let rows = [(0..2, 0..2), (0..2, 2..2), (0..8, 2..4), (9..12, 3..3)];
    for (offered, delivered) in rows {
        let outcome = apply(&mut state, deliver("consumer", offered, 2));
        assert_eq!(outcome, Ok(Outcome::Delivered(delivered)));
    }
    assert_eq!(state.group(STREAM_ID, "group").unwrap().holders.len(), 4);
}

#[test]
fn only_one_of_two_concurrent_claims_wins() {
    let mut state = state_with_group();
    apply(&mut state, deliver("first", 0..1, 1)).unwrap();
    for consumer in ["second", "third"] {
        apply_to(&mut state, STREAM_ID, 2000, "group", claim(consumer, 500)).unwrap();
    }

    let group = state.group(STREAM_ID, "group").unwrap();
    let entry = group.find(EntryId::new(1, 1)).unwrap();
    assert_eq!((&**entry.consumer, entry.pending.deliveries), ("second", 2));
}

#[test]
fn recreated_stream_has_no_groups_and_a_late_gateway_cannot_drop_its_new_ones() {
    let mut state = state_with_group();
    let delivered = apply_to(&mut state, 2, 0, "group", deliver("consumer", 0..1, 1));
    assert_eq!(delivered, Err(Rejection::NoGroup));
    apply_to(&mut state, 2, 0, "group", create("ann", STREAM_ID)).unwrap();

    assert!(apply(&mut state, create("ann", STREAM_ID)).is_err());
    assert!(state.group(2, "group").is_some());
}

#[test]
fn full_owner_can_recover_and_does_not_affect_another() {
    let mut state = state_with_group();
    let mut next = 0;
    for count in [10_000, 100, 1] {
        while apply(&mut state, deliver("lazy", next..next + count, usize::MAX)).is_ok() {
            next += count;
        }
    }
    assert!((100_000..110_000).contains(&next));
    let created = apply_to(&mut state, STREAM_ID, 0, "more", create("ann", 0));
    assert_eq!(created, Err(Rejection::Full(OWNER_BYTES_MAX)));

    apply_to(&mut state, STREAM_ID, 0, "other", create("bob", 0)).unwrap();
    apply(&mut state, claim("rescuer", 0)).unwrap();
    apply(&mut state, Change::DeleteConsumer("lazy".into())).unwrap();
    apply(&mut state, deliver("rescuer", next..next + 1, 1)).unwrap();

    apply(&mut state, Change::Destroy).unwrap();
    apply_to(&mut state, STREAM_ID, 0, "other", Change::Destroy).unwrap();
    assert_eq!(state.bytes, 0);
}

#[test]
fn snapshot_is_found_among_incomplete_and_outdated_ones() {
    let mut state = state_with_group();
    apply(&mut state, deliver("first", 0..20_000, usize::MAX)).unwrap();
    apply(&mut state, claim("second", 0)).unwrap();

    let mut records = encode_snapshot(&State::default(), 4);
    records.push(encode_snapshot(&state, 6).remove(0));
    records.push(encode_snapshot(&state, 7).remove(0));
    records.extend(encode_snapshot(&state, 7));

    let mut collector = SnapshotCollector::default();
    let mut complete = Vec::new();
    for record in &records {
        let Some(LogRecord::Chunk(chunk)) = LogRecord::decode(record) else {
            panic!("the chunk does not read back");
        };
        complete.extend(collector.add(&chunk, 5));
    }
    assert_eq!(
        Vec::from_iter(complete.iter().map(|found| found.offset)),
        [7]
    );
    assert!(State::decode(&complete[0].json).unwrap() == state);
}

#[test]
fn record_of_a_newer_format_is_rejected() {
    let current = encode_snapshot(&State::default(), 0).remove(0);
    assert!(LogRecord::check_format(&current).is_ok());

    let error = LogRecord::check_format(&current.with_key("2 update")).unwrap_err();
    assert!(error.to_string().contains("format version 2"), "{error}");
}

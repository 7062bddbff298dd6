use super::*;
use std::collections::BTreeMap;
use tailwater_record::{BatchBuilder, NewRecord, TxnMarker};
use tailwater_shards::mutant::{self, Mutant};
use tailwater_storage::BatchSummary;

pub(super) const DAY_MS: i64 = 86_400_000;

pub(super) fn header(id: i64, epoch: i16, base_sequence: i32, records: i32) -> BatchHeader {
    let mut builder = BatchBuilder::new();
    for _ in 0..records {
        builder.push(NewRecord::default());
    }
    let mut header = BatchHeader::parse(&builder.build()).unwrap();
    header.producer_id = id;
    header.producer_epoch = epoch;
    header.base_sequence = base_sequence;
    header
}

pub(super) fn commit_marker(producer_id: i64, producer_epoch: i16, decision_end: i64) -> TxnMarker {
    TxnMarker {
        producer_id,
        producer_epoch,
        commits: true,
        coordinator_epoch: 0,
        transaction_version: 0,
        decision_end,
    }
}

pub(super) fn producers_of(states: &ProducerStates) -> BTreeMap<i64, Producer> {
    let producers = states.producers.iter();
    producers
        .map(|(id, producer)| (id, producer.into_owned()))
        .collect()
}

/// A partition's producer state with its log end offset.
#[derive(Default)]
pub(super) struct Log {
    pub(super) states: ProducerStates,
    pub(super) end: i64,
    pub(super) now_ms: i64,
}

impl Log {
    pub(super) fn check(&mut self, header: &BatchHeader) -> Result<SequenceCheck, ProducerError> {
        self.states.check(header, self.now_ms, DAY_MS)
    }

    pub(super) fn produce(
        &mut self,
        id: i64,
        epoch: i16,
        base_sequence: i32,
        records: i32,
    ) -> Result<SequenceCheck, ProducerError> {
        let header = header(id, epoch, base_sequence, records);
        let sequence = self.check(&header)?;
        if sequence == SequenceCheck::New {
            self.states
                .append(&header, ProducerOwner::UNKNOWN, self.end, self.now_ms);
            self.end += i64::from(records);
        }
        self.states.check_invariants(self.end);
        Ok(sequence)
    }
}

#[test]
fn unknown_producer_may_start_at_any_sequence() {
    let mut log = Log::default();
    assert_eq!(log.produce(1, 0, 17, 3), Ok(SequenceCheck::New));
    assert_eq!(log.produce(1, 0, 20, 1), Ok(SequenceCheck::New));
}

#[test]
fn unknown_producer_must_start_with_its_rejected_batch() {
    let mut log = Log::default();
    log.states.record_rejection(&header(1, 0, 4, 3));
    log.states.record_rejection(&header(1, 0, 7, 2));
    assert!(matches!(
        log.produce(1, 0, 7, 2),
        Err(ProducerError::OutOfOrderSequence {
            got: 7,
            last: 3,
            ..
        })
    ));
    assert_eq!(
        log.produce(2, 0, 7, 2),
        Ok(SequenceCheck::New),
        "other producers are unaffected"
    );
    assert_eq!(log.produce(1, 0, 4, 3), Ok(SequenceCheck::New));
    assert_eq!(log.produce(1, 0, 7, 2), Ok(SequenceCheck::New));
    // A producer that abandons its rejected batch moves to a new producer epoch or ID.
    log.states.record_rejection(&header(3, 0, 4, 3));
    assert_eq!(log.produce(3, 1, 0, 1), Ok(SequenceCheck::New));
    assert_eq!(log.produce(3, 1, 1, 1), Ok(SequenceCheck::New));
}

#[test]
fn rejected_first_batches_are_bounded() {
    let mut log = Log::default();
    for id in 0..1000 {
        log.states.record_rejection(&header(id, 0, 0, 1));
        log.states.check_invariants(0);
    }
    assert_eq!(
        log.produce(0, 0, 1, 1),
        Ok(SequenceCheck::New),
        "the oldest entry was dropped"
    );
    assert!(log.produce(999, 0, 1, 1).is_err());
}

#[test]
fn deduplicates_last_five_batches_only() {
    let mut log = Log::default();
    for batch in 0..6 {
        assert_eq!(log.produce(1, 0, batch * 2, 2), Ok(SequenceCheck::New));
    }
    for batch in 1..6 {
        let base_offset = i64::from(batch) * 2;
        let sequence = log.produce(1, 0, batch * 2, 2);
        assert_eq!(
            sequence,
            Ok(SequenceCheck::Duplicate {
                base_offset,
                last_offset: base_offset + 1
            })
        );
    }
    let error = log.produce(1, 0, 0, 2).unwrap_err();
    assert_eq!(
        error,
        ProducerError::OutOfOrderSequence {
            producer_id: 1,
            got: 0,
            last: 11
        }
    );
}

#[test]
fn sequence_gap_or_overlap_is_out_of_order() {
    let mut log = Log::default();
    log.produce(1, 0, 0, 4).unwrap();
    for (base_sequence, records) in [(5, 1), (3, 2), (0, 3), (0, 5)] {
        let error = log.produce(1, 0, base_sequence, records).unwrap_err();
        assert!(matches!(error, ProducerError::OutOfOrderSequence { .. }));
    }
    assert_eq!(log.produce(1, 0, 4, 1), Ok(SequenceCheck::New));
}

#[test]
fn higher_epoch_starts_at_zero_and_fences_lower() {
    let mut log = Log::default();
    log.produce(1, 3, 0, 4).unwrap();
    let error = log.produce(1, 4, 4, 1).unwrap_err();
    assert!(matches!(error, ProducerError::OutOfOrderSequence { .. }));
    assert_eq!(log.produce(1, 4, 0, 4), Ok(SequenceCheck::New));
    let error = log.produce(1, 3, 4, 1).unwrap_err();
    assert!(matches!(error, ProducerError::InvalidEpoch { .. }));
    // A retry of the same sequences in the new producer epoch is a duplicate of the batch written
    // in that epoch.
    assert_eq!(
        log.produce(1, 4, 0, 4),
        Ok(SequenceCheck::Duplicate {
            base_offset: 4,
            last_offset: 7
        })
    );
}

#[test]
fn sequence_wraps_to_zero() {
    let mut log = Log::default();
    log.produce(1, 0, i32::MAX, 1).unwrap();
    assert_eq!(log.produce(1, 0, 0, 2), Ok(SequenceCheck::New));
    let mut log = Log::default();
    // This batch spans the wraparound; its last sequence is 1.
    log.produce(2, 0, i32::MAX - 1, 4).unwrap();
    assert_eq!(log.produce(2, 0, 2, 1), Ok(SequenceCheck::New));
    assert_eq!(
        log.produce(2, 0, i32::MAX - 1, 4),
        Ok(SequenceCheck::Duplicate {
            base_offset: 0,
            last_offset: 3
        })
    );
}

#[test]
fn idle_producer_expires() {
    let mut log = Log::default();
    log.produce(1, 5, 0, 1).unwrap();
    log.now_ms = DAY_MS - 1;
    log.produce(1, 4, 1, 1).unwrap_err();
    log.now_ms = DAY_MS;
    assert_eq!(log.produce(1, 4, 9, 1), Ok(SequenceCheck::New));
}

#[test]
fn producer_snapshot_round_trips() {
    let mut log = Log::default();
    for sequence in 0..7 {
        log.now_ms = 1000 + i64::from(sequence);
        log.produce(1, 0, sequence, 1).unwrap();
        log.produce(2, 9, sequence, 1).unwrap();
    }
    let snapshot = log.states.snapshot(SnapshotFormat::Listed);
    let (mut states, _) =
        ProducerStates::recover(Some(&snapshot), &[], i64::MAX, 5, false).unwrap();
    assert_eq!(states.active(), log.states.active());
    assert_eq!(states.snapshot(SnapshotFormat::Listed), snapshot);
    for end in 1..snapshot.len() {
        ProducerStates::recover(Some(&snapshot[..end]), &[], i64::MAX, 5, false).unwrap_err();
    }
}

#[test]
fn batches_after_the_snapshot_are_replayed() {
    let mut log = Log::default();
    log.produce(1, 0, 0, 2).unwrap();
    let snapshot = log.states.snapshot(SnapshotFormat::Listed);
    let after = BatchSummary {
        base_offset: 2,
        last_offset: 4,
        producer_id: 1,
        producer_epoch: 0,
        base_sequence: 2,
        last_sequence: 4,
        max_timestamp: -1,
        is_transactional: false,
        marker: None,
    };
    let (states, _) =
        ProducerStates::recover(Some(&snapshot), &[after], i64::MAX, 0, false).unwrap();
    let mut log = Log {
        states,
        end: 5,
        now_ms: 0,
    };
    assert_eq!(
        log.produce(1, 0, 2, 3),
        Ok(SequenceCheck::Duplicate {
            base_offset: 2,
            last_offset: 4
        })
    );
    assert_eq!(log.produce(1, 0, 5, 1), Ok(SequenceCheck::New));
}

#[test]
fn batch_lost_from_log_is_not_a_duplicate() {
    let mut log = Log::default();
    for sequence in 0..3 {
        log.produce(1, 0, sequence, 1).unwrap();
    }
    log.produce(2, 0, 0, 1).unwrap();
    let snapshot = log.states.snapshot(SnapshotFormat::Listed);
    (log.states, _) = ProducerStates::recover(Some(&snapshot), &[], 2, 0, false).unwrap();
    log.end = 2;
    log.states.check_invariants(2);
    assert!(matches!(
        log.produce(1, 0, 1, 1),
        Ok(SequenceCheck::Duplicate { .. })
    ));
    assert_eq!(log.produce(1, 0, 2, 1), Ok(SequenceCheck::New));
    assert_eq!(log.produce(2, 0, 0, 1), Ok(SequenceCheck::New));
}

#[test]
fn replayed_truncation_keeps_producers_whose_remaining_batches_precede_the_replay() {
    let mut log = Log::default();
    for (id, sequence) in [(1, 0), (2, 0), (2, 1), (3, 0)] {
        assert_eq!(log.produce(id, 0, sequence, 1), Ok(SequenceCheck::New));
    }
    // The replay starts at the truncation offset, and so finds no producer.
    log.end = 2;
    let before = std::mem::take(&mut log.states);
    log.states.merge_from_before_truncation(before, log.end);
    log.states.check_invariants(log.end);
    for (id, offset) in [(1, 0), (2, 1)] {
        let duplicate = SequenceCheck::Duplicate {
            base_offset: offset,
            last_offset: offset,
        };
        assert_eq!(log.produce(id, 0, 0, 1), Ok(duplicate));
    }
    assert_eq!(log.produce(2, 0, 1, 1), Ok(SequenceCheck::New));
    assert_eq!(log.produce(3, 0, 0, 1), Ok(SequenceCheck::New));
}

#[test]
fn replayed_truncation_keeps_the_sequence_of_a_producer_of_which_it_saw_only_a_marker() {
    // With five truncated batches, the sequence before them is no longer known.
    for truncated in [0, 1, 5] {
        let mut log = Log::default();
        log.produce(1, 0, 0, 3).unwrap();
        let marker = commit_marker(1, 0, 0);
        log.states.end(&marker, 3, 0);
        log.end = 4;
        for sequence in 3..3 + truncated {
            log.produce(1, 0, sequence, 1).unwrap();
        }
        let before = std::mem::take(&mut log.states);
        log.states.end(&marker, 3, 0);
        log.end = 4;
        log.states.merge_from_before_truncation(before, log.end);
        let is_duplicate = matches!(
            log.check(&header(1, 0, 0, 3)),
            Ok(SequenceCheck::Duplicate { .. })
        );
        assert_eq!(is_duplicate, truncated < 5);
        assert_eq!(log.produce(1, 0, 3, 1), Ok(SequenceCheck::New));
    }
}

fn guard(taken_ns: u64, coordinator_epoch: i32) -> VerificationGuard {
    VerificationGuard {
        taken_ns,
        coordinator_epoch,
    }
}

/// Returns the state after `marker` has ended a transaction of producer 1 at offset 1 and time 5.
fn ended_by(marker: &TxnMarker) -> ProducerStates {
    let mut states = ProducerStates::default();
    let mut first = header(1, 0, 0, 1);
    first.attributes = first.attributes.with_transactional(true);
    states.append(&first, ProducerOwner::UNKNOWN, 0, 0);
    states.end(marker, 1, 0);
    states.invalidate_guards(marker, || 5);
    states
}

/// Before `transaction.version` 2 the producer epoch stays the same between transactions, so late
/// batches are detected by the verification guard.
#[test]
fn rejects_batch_of_ended_transaction() {
    let states = ended_by(&commit_marker(1, 0, 7));
    let check = |guard| {
        let verification = TxnVerification {
            guard,
            requested_ms: 0,
            begins_at_zero: false,
        };
        states.check_transaction(&header(1, 0, 1, 1), verification)
    };
    assert_eq!(check(guard(5, 0)), Err(ProducerError::VerificationExpired));
    assert_eq!(check(guard(6, 0)), Ok(()));
    assert_eq!(
        check(guard(6, -1)),
        Err(ProducerError::VerificationExpired),
        "a deposed coordinator verified the batch"
    );
    mutant::set(Some(Mutant::LateRecordAccepted));
    assert_eq!(check(guard(5, 0)), Ok(()), "the mutant accepts it");
    mutant::set(None);
}

#[test]
fn marker_with_epoch_bump_fences_only_its_own_transaction() {
    let states = ended_by(&TxnMarker {
        transaction_version: 2,
        ..commit_marker(1, 1, 7)
    });
    assert!(states.check_may_extend(1, 0, guard(9, 0)).is_err());
    assert_eq!(states.check_may_extend(1, 1, guard(4, 0)), Ok(()));
}

#[test]
fn delayed_marker_does_not_end_next_transaction() {
    let marker = |coordinator_epoch, decision_end| TxnMarker {
        coordinator_epoch,
        ..commit_marker(1, 0, decision_end)
    };
    let mut states = ended_by(&marker(3, 7));
    let mut next = header(1, 0, 1, 1);
    next.attributes = next.attributes.with_transactional(true);
    states.append(&next, ProducerOwner::UNKNOWN, 2, 0);
    let check = |marker| states.check_marker(&marker, true);
    assert_eq!(check(marker(3, 6)), Ok(Some(1)));
    assert_eq!(check(marker(3, 7)), Ok(Some(1)));
    assert!(check(marker(2, 7)).is_err());
    assert_eq!(check(marker(3, 8)), Ok(None));
    assert_eq!(check(marker(4, 8)), Ok(None));
    mutant::set(Some(Mutant::DelayedMarkerAccepted));
    assert_eq!(check(marker(3, 7)), Ok(None), "the mutant accepts it");
    mutant::set(None);
}

#[test]
fn rejects_late_batch_after_producer_expired() {
    let mut log = Log {
        now_ms: 100 + DAY_MS,
        ..Log::default()
    };
    log.states.end(&commit_marker(1, 1, 5), 0, 100);
    let late = header(1, 0, 0, 1);
    assert_eq!(
        log.check(&late),
        Ok(SequenceCheck::New),
        "the producer has expired"
    );
    let check = |requested_ms| {
        let verification = TxnVerification {
            guard: guard(0, 0),
            requested_ms,
            begins_at_zero: true,
        };
        log.states.check_transaction(&late, verification)
    };
    assert!(matches!(check(99), Err(ProducerError::VerificationExpired)));
    assert_eq!(check(101), Ok(()));
}

#[test]
fn producer_snapshot_format_is_stable() {
    let mut log = Log {
        now_ms: 1000,
        ..Log::default()
    };
    log.produce(7, 1, 0, 2).unwrap();
    log.produce(7, 1, 2, 3).unwrap();
    let expected = "0201000000\
        07000000000000000100e803000000000000ffffffffffffffffffffffffffffffffffffffff02\
        000000000100000000000000000000000100000000000000\
        020000000400000002000000000000000400000000000000";
    assert_eq!(
        format!("{:x}", log.states.snapshot(SnapshotFormat::Listed)),
        expected
    );
}

#[test]
fn snapshot_of_a_newer_format_is_rejected() {
    let newer = ProducerStates::decode(&[snapshot::PAGED_VERSION + 1]);
    assert!(newer.is_err_and(|error| error.to_string().contains("use a newer version")));
}

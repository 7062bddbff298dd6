//! Tests of the pages, incremental checkpoints, expiry and eviction.

use std::ops::Range;

use tailwater_record::TimestampType;
use tailwater_storage::CheckpointScope;

use super::evicted::EXACT_RANGES_MAX;
use super::table::{CACHED_MAX, PAGE_ENTRIES_MAX, STEP_PAGES};
use super::tests::{DAY_MS, Log, commit_marker, header, producers_of};
use super::*;

/// A time and a producer ID as large as real ones, because small numbers encode shorter.
const NOW_MS: i64 = 1_800_000_000_000;
const FIRST_ID: i64 = 1 << 40;

/// Runs a whole sweep. Returns the most producers that one step has visited.
fn sweep(mut step: impl FnMut(i64) -> SweepStep) -> usize {
    let mut visited_max = 0;
    let mut next_id = Some(i64::MIN);
    while let Some(from_id) = next_id {
        let done = step(from_id);
        visited_max = visited_max.max(done.visited);
        next_id = done.next_id;
    }
    visited_max
}

fn batch_at(id: i64, epoch: i16, sequence: i32, timestamp: i64) -> BatchHeader {
    BatchHeader {
        base_timestamp: timestamp,
        max_timestamp: timestamp,
        ..header(id, epoch, sequence, 1)
    }
}

impl Log {
    fn append(&mut self, user: &str, header: &BatchHeader) {
        let owner = ProducerOwner::of(user);
        self.states.append(header, owner, self.end, self.now_ms);
        self.end += 1;
    }

    /// Appends the first batch of each producer in `ids` as `user`, one in each millisecond.
    fn start_producers(&mut self, user: &str, ids: impl IntoIterator<Item = i64>) {
        let mut batch = batch_at(0, 0, 0, 0);
        for id in ids {
            self.now_ms += 1;
            batch.producer_id = id;
            batch.max_timestamp = self.now_ms;
            self.append(user, &batch);
        }
    }

    /// Evicts producers until this percentage of their memory is left.
    fn evict_to(&mut self, percent: usize) {
        let mut survey = Survey::new(self.now_ms);
        sweep(|id| self.states.survey_step(id, &mut survey));
        let kept_bytes = survey.total_bytes() * percent / 100;
        let mut plan = survey.plan(kept_bytes);
        sweep(|id| self.states.evict_step(id, &mut plan));
        assert!(self.states.usage().evictable_bytes <= kept_bytes);
        self.states.check_invariants(self.end);
    }

    /// Returns whether a retry of the first batch of every producer in `ids` is recognized.
    fn detects_retries(&mut self, mut ids: Range<i64>) -> bool {
        ids.all(|id| {
            let checked = self.check(&header(id, 0, 0, 1));
            matches!(checked, Ok(SequenceCheck::Duplicate { .. }))
        })
    }

    fn rejects(&mut self, header: &BatchHeader) -> bool {
        match self.check(header) {
            Ok(SequenceCheck::New) => false,
            Err(ProducerError::Evicted { .. }) => true,
            other => panic!("{other:?} for {header:?}"),
        }
    }

    fn restart(&mut self) {
        let snapshot = self.states.snapshot(SnapshotFormat::Paged);
        self.states = recover(&snapshot);
    }
}

fn recover(snapshot: &[u8]) -> ProducerStates {
    let recovered = ProducerStates::recover(Some(snapshot), &[], i64::MAX, 0, false);
    recovered.unwrap().0
}

fn log_now() -> Log {
    Log {
        now_ms: NOW_MS,
        ..Log::default()
    }
}

fn scope(number: u64, durable_number: u64) -> CheckpointScope {
    CheckpointScope {
        number,
        durable_number,
        is_full: false,
    }
}

#[test]
fn producer_with_one_batch_takes_at_most_24_bytes() {
    let mut log = log_now();
    log.start_producers("alice", FIRST_ID..FIRST_ID + 20_000);
    assert!(log.states.write_back() <= CACHED_MAX);
    log.states.pack();

    let usage = log.states.usage();
    assert_eq!(usage.producers, 20_000);
    assert!(usage.bytes <= 24 * 20_000, "{usage:?}");
    assert!(usage.bytes <= usage.evictable_bytes * 9 / 8, "{usage:?}");
    assert!(log.detects_retries(FIRST_ID..FIRST_ID + 20_000));
}

#[test]
fn packing_keeps_extreme_values() {
    let mut log = Log::default();
    log.append("alice", &batch_at(i64::MAX, i16::MAX, i32::MAX, i64::MAX));
    log.end = i64::MAX / 2;
    log.append("alice", &batch_at(i64::MAX, i16::MAX, 0, i64::MIN));
    log.states.open(i64::MAX, log.end - 1);
    let marker = commit_marker(i64::MIN, i16::MIN, 77);
    log.states.end(&marker, log.end, -5);
    log.states.invalidate_guards(&marker, || 123);

    let before = producers_of(&log.states);
    log.states.pack();
    assert_eq!(producers_of(&log.states), before);

    // The decision and the monotonic time belong to this process.
    log.restart();
    let last_marker = log.states.producers.get(i64::MIN).unwrap().last_marker;
    assert_eq!(last_marker.offset, log.end);
    assert_eq!(last_marker.decision_end, 0);
    assert_eq!(last_marker.same_epoch_ns, None);
    assert_eq!(log.states.first_open(), Some(log.end - 1));
}

#[test]
fn checkpoint_has_only_the_changed_page() {
    let mut log = log_now();
    log.start_producers("alice", 0..10_000);
    let format = SnapshotFormat::Paged;
    let whole = log.states.checkpoint(scope(1, 0), format).unwrap();
    assert!(!whole.is_continuation);

    log.append("alice", &batch_at(5_000, 0, 1, NOW_MS));
    assert_eq!(log.states.write_back(), 1);
    let changes = log.states.checkpoint(scope(2, 1), format).unwrap();
    assert!(changes.is_continuation);
    assert!(changes.pieces.concat().len() <= 24 * PAGE_ENTRIES_MAX);

    let unchanged = log.states.checkpoint(scope(3, 2), format).unwrap();
    assert_eq!(unchanged.pieces.concat().len(), 8);

    log.states.forget_checkpoints();
    let moved = log.states.checkpoint(scope(4, 3), format).unwrap();
    assert!(!moved.is_continuation);
}

#[test]
fn checkpoints_add_up_to_the_state_whichever_of_them_fail() {
    for seed in 1..=20_u64 {
        let mut state = seed;
        let mut below = |bound: i64| {
            state = state
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1);
            (state >> 33).cast_signed() % bound
        };

        let mut log = log_now();
        let mut stored = Vec::new();
        let mut durable_number = 0;
        for number in 1..=40 {
            match below(8) {
                0 => log.evict_to(below(100) as usize),
                1 => {
                    let expiration_ms = below(400);
                    sweep(|id| log.states.expire_step(id, log.now_ms, expiration_ms));
                }
                2 => log.states.truncate_to(log.end - below(100)),
                3 => log.states.forget(below(3_000)),
                _ => {
                    let ids: Vec<_> = (0..below(400)).map(|_| below(3_000)).collect();
                    log.start_producers("alice", ids);
                }
            }

            let scope = CheckpointScope {
                is_full: below(10) == 0,
                ..scope(number, durable_number)
            };
            let taken = log.states.checkpoint(scope, SnapshotFormat::Paged);
            if below(3) == 0 {
                continue;
            }
            durable_number = number;
            if taken.as_ref().is_none_or(|taken| !taken.is_continuation) {
                stored.clear();
            }
            stored.extend(taken.map(|taken| taken.pieces.concat()).unwrap_or_default());

            let recovered = recover(&stored);
            let expected = producers_of(&log.states);
            assert_eq!(expected.len(), log.states.usage().producers);
            assert_eq!(producers_of(&recovered), expected, "seed {seed}");
            assert_eq!(recovered.evicted, log.states.evicted, "seed {seed}");
        }
    }
}

#[test]
fn damaged_paged_snapshot_never_panics() {
    let mut log = log_now();
    log.start_producers("alice", 0..90);
    log.evict_to(80);
    let snapshot = log.states.snapshot(SnapshotFormat::Paged);
    for position in 1..snapshot.len() {
        ProducerStates::decode(&snapshot[..position]).unwrap_err();

        let mut damaged = snapshot.to_vec();
        damaged[position] ^= 0x85;
        drop(ProducerStates::recover(Some(&damaged), &[], 50, 0, true));
    }
}

#[test]
fn paged_snapshot_format_is_stable() {
    let mut log = Log::default();
    log.start_producers("alice", [5]);
    log.evict_to(0);
    log.now_ms = 1000;
    log.produce(7, 1, 0, 2).unwrap();
    log.produce(7, 1, 2, 3).unwrap();
    let snapshot = log.states.snapshot(SnapshotFormat::Paged);
    let expected = "03\
        01000000\
        05000000000000000500000000000000000000000000\
        01000000000000000100000000000000000000000000000001\
        01000000\
        0000000000000080ffffffffffffff7f1b000000\
        f1ffffffffffffffff0120\
        020000d00f02cf0f0002020202040204";
    assert_eq!(format!("{snapshot:x}"), expected);
}

#[test]
fn expiry_frees_everything_in_bounded_steps() {
    let mut log = log_now();
    log.start_producers("alice", 0..20_000);
    log.evict_to(90);

    // The first sweep merges the pages that the eviction has emptied.
    sweep(|id| log.states.expire_step(id, log.now_ms, DAY_MS));
    let visited_max = sweep(|id| log.states.expire_step(id, log.now_ms, DAY_MS));
    assert_eq!(
        visited_max, 0,
        "pages without expired producers are skipped"
    );

    let visited_max = sweep(|id| log.states.expire_step(id, log.now_ms, 5_000));
    assert!(visited_max <= STEP_PAGES * PAGE_ENTRIES_MAX);
    assert_eq!(log.states.usage().producers, 5_000);

    sweep(|id| log.states.expire_step(id, log.now_ms + DAY_MS, DAY_MS));
    assert_eq!(log.states.usage(), ProducerUsage::default());
}

#[test]
fn evicts_longest_idle_producers() {
    let mut log = log_now();
    log.start_producers("alice", 0..4_000);
    log.append("alice", &batch_at(0, 0, 1, log.now_ms));
    log.evict_to(50);
    assert!(log.detects_retries(0..1));
    assert!(log.detects_retries(2_300..4_000));
    assert!(log.states.producers.get(1).is_none());
}

#[test]
fn floods_of_producer_ids_evict_only_the_largest_holders() {
    let mut log = log_now();
    log.start_producers("alice", 0..500);
    log.start_producers("eve", 10_000..15_000);
    log.start_producers("mallory", 20_000..25_000);
    log.start_producers("newcomer", 500..600);
    log.evict_to(25);
    assert!(log.detects_retries(0..600));
}

#[test]
fn idle_producers_are_evicted_before_those_of_the_largest_holder() {
    let mut log = log_now();
    for id in 0..2_000 {
        log.start_producers(&format!("device-{id}"), [id]);
    }
    log.now_ms += 2 * eviction::IDLE_MS;
    log.start_producers("alice", 10_000..12_000);
    log.evict_to(60);
    assert!(log.detects_retries(10_000..12_000));
}

#[test]
fn open_transactions_neither_leave_nor_count() {
    let mut log = log_now();
    for id in 0..500 {
        log.start_producers("eve", [id]);
        log.states.open(id, log.end - 1);
    }
    log.states.pack();
    assert_eq!(log.states.usage().evictable_bytes, 0);

    log.start_producers("eve", 500..1_000);
    log.evict_to(0);
    sweep(|id| log.states.expire_step(id, i64::MAX, DAY_MS));
    assert_eq!(log.states.usage().producers, 500);
    assert!(log.detects_retries(0..500));
}

#[test]
fn retry_of_evicted_producer_is_rejected_and_nothing_else() {
    let mut log = log_now();
    log.start_producers("alice", (100..3_000).chain(3_001..3_100));
    let last_ms = log.now_ms;
    log.evict_to(0);

    for _ in 0..2 {
        assert!(log.rejects(&batch_at(100, 0, 0, NOW_MS + 1)));
        assert!(log.rejects(&batch_at(3_099, 0, 0, last_ms)));

        // New producers, even with a low ID and an old timestamp.
        for id in [99, 3_000, 3_100] {
            assert!(!log.rejects(&batch_at(id, 0, 0, 0)));
        }

        // An evicted producer's next sequence, next epoch, and newer records.
        assert!(!log.rejects(&batch_at(100, 0, 1, 0)));
        assert!(!log.rejects(&batch_at(100, 1, 0, 0)));
        assert!(!log.rejects(&batch_at(100, 0, 0, last_ms + 1)));
        log.restart();
    }

    // With LogAppendTime, the retry has a new append time.
    let mut retry = batch_at(100, 0, 0, NOW_MS);
    retry.max_timestamp = last_ms + 1;
    retry.attributes = retry
        .attributes
        .with_timestamp_type(TimestampType::LogAppendTime);
    assert!(log.rejects(&retry));

    // The producer continues, and only then retries. A client would answer an out-of-order error by
    // sending the batch again in a new epoch.
    log.append("alice", &batch_at(100, 0, 1, last_ms + 1));
    assert!(log.rejects(&batch_at(100, 0, 0, NOW_MS + 1)));
}

#[test]
fn scattered_evicted_ids_never_reject_a_new_producer() {
    let mut log = log_now();
    for id in (0..2_000).step_by(2) {
        log.start_producers("alice", [id]);
        log.append("alice", &batch_at(id, 0, 1, log.now_ms));
    }
    log.evict_to(0);
    assert!(log.states.usage().bytes <= (EXACT_RANGES_MAX + 1) * 56);

    for id in (0..2_000).step_by(2) {
        assert!(log.rejects(&batch_at(id, 0, 1, NOW_MS)));
        assert!(!log.rejects(&batch_at(id + 1, 0, 0, 0)));
    }
    assert!(log.rejects(&batch_at(1_998, 0, 0, NOW_MS)));

    // A new producer's second batch is retriable while its first is missing.
    log.states.record_rejection(&batch_at(1, 0, 0, 0));
    let second = log.check(&batch_at(1, 0, 1, 0));
    assert!(matches!(
        second,
        Err(ProducerError::OutOfOrderSequence { .. })
    ));
}

#[test]
fn evicted_ranges_survive_a_truncation_but_not_a_promotion() {
    let mut log = log_now();
    log.start_producers("alice", FIRST_ID..FIRST_ID + 10);
    log.evict_to(0);
    let retry = batch_at(FIRST_ID, 0, 0, NOW_MS);

    let before = std::mem::take(&mut log.states);
    log.states.merge_from_before_truncation(before, log.end);
    assert!(log.rejects(&retry));

    // This cluster can assign the IDs of a mirror's source again.
    log.states.forget_mirrored(log.end, 0);
    assert!(!log.rejects(&retry));
}

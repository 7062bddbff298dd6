//! Tests of the snapshots and deltas that a leader writes to the coordinator.

use std::time::Duration;

use proptest::prelude::*;
use tailwater_codec::kafka::flexible::Field as _;
use tailwater_codec::messages::AcknowledgementBatch;
use tailwater_coordinator::{CoordinatorShard as _, Record, ReplyTo};

use crate::testing::Harness;
use crate::{
    Acquisition, DeliveryRules, DeliveryWindow, GroupError, HolderId, Reply, Request, ShareState,
    StateOperation, StateRequest, StateWrite, TopicIdPartition,
};

const RULES: DeliveryRules = DeliveryRules {
    lock_duration: Duration::from_secs(1),
    deliveries_max: 5,
    locks_max: 10_000,
    has_dead_letter_topic: true,
};
const ACCEPT: i8 = 1;

/// A partition's leader with its coordinator.
struct Leader {
    harness: Harness,
    window: DeliveryWindow,
    sequence: i64,
}

impl Leader {
    /// Returns a leader whose member holds `held` records, each followed by an accepted one.
    fn with_scattered_records(held: i64) -> Self {
        let mut leader = Self {
            harness: Harness::without_initial_delay(),
            window: DeliveryWindow::default(),
            sequence: 0,
        };
        let initialize = StateOperation::Initialize(ShareState::new(0, 0));
        leader.call(initialize).unwrap();

        leader.acquire(0, 2 * held);
        for index in 0..held {
            leader.acknowledge(2 * index + 1, ACCEPT);
        }
        leader
    }

    fn request(&self, operation: StateOperation) -> Request {
        Request::ShareState(StateRequest {
            group: "queue".into(),
            partition: TopicIdPartition::new(self.harness.topics.0["alpha"].id, 0),
            operation,
        })
    }

    fn call(&mut self, operation: StateOperation) -> Result<ShareState, GroupError> {
        match self.harness.call(self.request(operation)) {
            Reply::ShareState(result) => result,
            other => panic!("{other:?}"),
        }
    }

    fn acquire(&mut self, first: i64, count: i64) {
        let mut fetch = Acquisition {
            holder: HolderId(0),
            records_left: count,
            excess_records_max: 0,
            waives_limit: false,
            batch_size: count,
            has_records: false,
            acquired: Vec::new(),
        };
        self.window
            .acquire(first..first + count, &mut fetch, Duration::ZERO, &RULES);
    }

    /// Acknowledges a record if it is held.
    fn acknowledge(&mut self, offset: i64, kind: i8) {
        let batch = AcknowledgementBatch {
            first_offset: offset,
            last_offset: offset,
            acknowledge_types: vec![kind],
        };
        _ = self
            .window
            .acknowledge(HolderId(0), &[batch], false, Duration::ZERO, &RULES);
    }

    fn next_write(&mut self) -> StateOperation {
        self.sequence += 1;
        let sequence = self.sequence;
        match self.window.next_write() {
            StateWrite::Snapshot(state) => StateOperation::Write(ShareState { sequence, ..state }),
            StateWrite::Delta(state) => {
                StateOperation::WriteDelta(ShareState { sequence, ..state })
            }
        }
    }

    /// Writes the next changes, and checks that the coordinator then has the window's state.
    fn write(&mut self) {
        let write = self.next_write();
        self.call(write).unwrap();
        let stored = self.call(StateOperation::Inspect).unwrap();
        let restored = |state| DeliveryWindow::restore(state, i64::MAX).to_state();
        assert_eq!(restored(&stored), restored(&self.window.to_state()));
    }
}

#[test]
fn accepting_a_record_costs_the_same_however_many_are_held() {
    const ROUNDS: usize = 2000;
    for held in [100, 1000, 4000] {
        let mut leader = Leader::with_scattered_records(held);
        leader.write();
        let memory_before = leader.harness.coordinator.bytes();

        let mut sent_bytes = 0;
        let mut written_bytes = 0;
        for offset in (2 * held..).take(ROUNDS) {
            leader.acquire(offset, 1);
            leader.acknowledge(offset, ACCEPT);
            let write = leader.next_write();
            if let StateOperation::Write(state) | StateOperation::WriteDelta(state) = &write {
                sent_bytes += state.encoded(0).len();
            }

            // Bypass the harness, which would replay the whole log after each step.
            let request = leader.request(write);
            let inputs = leader.harness.inputs();
            let Harness {
                coordinator,
                topics,
                ..
            } = &mut leader.harness;
            let outcome = coordinator.handle(&inputs, topics, ReplyTo(0), request);
            assert!(matches!(outcome.replies[0].1, Reply::ShareState(Ok(_))));
            written_bytes += outcome.records.iter().map(Record::bytes).sum::<usize>();

            // The deltas are separate records, and take up to four times the snapshot's memory.
            assert!(coordinator.bytes() < 6 * memory_before);
        }

        assert!(sent_bytes / ROUNDS < 150, "{held}: {sent_bytes}");
        assert!(written_bytes / ROUNDS < 400, "{held}: {written_bytes}");
    }
}

#[test]
fn delta_fences_earlier_writes_after_a_reload() {
    let mut leader = Leader::with_scattered_records(20);
    leader.write();
    let delayed = leader.next_write();
    leader.acknowledge(4, ACCEPT);
    leader.write();

    leader.harness.restart(leader.harness.log.len());
    assert_eq!(leader.call(delayed), Err(GroupError::FencedLeaderEpoch));
}

#[test]
fn deltas_that_outlive_their_snapshot_are_ignored() {
    let mut leader = Leader::with_scattered_records(20);
    leader.write();
    leader.acknowledge(4, ACCEPT);
    leader.write();

    // Lose the delta's tombstone, which follows the state of the reset.
    let reset = ShareState::new(1, 0);
    let initialize = StateOperation::Initialize(reset.clone());
    leader.call(initialize).unwrap();
    assert_eq!(leader.harness.log.last().unwrap().value, None);
    leader.harness.restart(leader.harness.log.len() - 1);
    assert_eq!(leader.call(StateOperation::Inspect), Ok(reset));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(20))]

    /// The harness also checks after each step that a compacted log, and a snapshot that is taken
    /// between the steps, yield the same records.
    #[test]
    fn coordinator_has_the_leaders_state_after_each_write(
        steps in prop::collection::vec((0..16, 0..70_i64), 0..120),
    ) {
        let mut leader = Leader::with_scattered_records(30);
        for (operation, offset) in steps {
            match operation {
                0 => leader.harness.restart(leader.harness.log.len()),
                1 => {
                    // A write fails, either before or after the coordinator has applied it.
                    let write = leader.next_write();
                    if offset % 2 == 0 {
                        leader.call(write).unwrap();
                    }
                    leader.window.require_snapshot();
                }
                2 => leader.window.archive(offset),
                3..6 => leader.acquire(offset, 5),
                6..11 => leader.acknowledge(offset, (operation % 3 + 1) as i8),
                _ => leader.write(),
            }
        }
        leader.write();
    }
}

//! The cost of a request depends on the shards that own its partitions, not on the shard count
//! (docs/scaling.md).

use super::harness::{SECOND, SimMachine, batch, fetch_request};
use crate::fetch::{FetchOutcome, FetchRequest, FetchedPartition};
use std::time::Duration;
use tailwater_shards::{Counter, ShardId, counters};

const PARTITIONS: i32 = 3;

/// The work of all shards together.
#[derive(Debug, Default)]
struct Cost {
    messages: u64,
    wakes: u64,
    ring_polls: u64,
    fsyncs: u64,
}

fn cost_so_far(machine: &mut SimMachine, shards: u16) -> Cost {
    let mut cost = Cost::default();
    for shard in 0..shards {
        let stats = machine.on(shard, |broker| async move { broker.inner.mesh.stats() });
        cost.wakes += stats.wakes;
        cost.ring_polls += stats.ring_polls;
    }
    let counters = machine.on(0, |_| async { counters() });
    cost.messages = counters.total(Counter::MeshMessages);
    cost.fsyncs = counters.total(Counter::WalFsyncs);
    cost
}

/// Asserts the messages and WAL fsyncs of `request`, and that its wakeups and ring polls are
/// proportional to the messages.
#[track_caller]
fn assert_cost(
    machine: &mut SimMachine,
    shards: u16,
    (messages, fsyncs): (u64, u64),
    request: impl FnOnce(&mut SimMachine),
) {
    let before = cost_so_far(machine, shards);
    request(machine);
    let after = cost_so_far(machine, shards);
    let context = format!("{shards} shards: from {before:?} to {after:?}");
    assert_eq!(after.messages - before.messages, messages, "{context}");
    assert_eq!(after.fsyncs - before.fsyncs, fsyncs, "{context}");
    assert!(after.wakes - before.wakes <= messages, "{context}");
    let ring_polls = after.ring_polls - before.ring_polls;
    assert!(ring_polls <= 5 * messages, "{context}");
}

/// Returns a shard that owns no partition of the topic `t`.
fn shard_without_partitions(machine: &mut SimMachine) -> u16 {
    machine.on(0, |broker| async move {
        let image = broker.image();
        let topic = image.topic("t").unwrap();
        let owns = |shard| (0..PARTITIONS).any(|index| broker.owner(topic, index) == shard);
        (0..u16::MAX).find(|shard| !owns(ShardId(*shard))).unwrap()
    })
}

fn fetch_of(partitions: i32, offset: i64) -> FetchRequest {
    let wanted: Vec<_> = (0..partitions).map(|index| ("t", index, offset)).collect();
    fetch_request(&wanted)
}

fn bytes_of(outcome: &FetchOutcome) -> usize {
    outcome.partitions.iter().map(FetchedPartition::bytes).sum()
}

#[test]
fn request_cost_does_not_grow_with_shard_count() {
    for shards in [4, 24] {
        let machine = &mut SimMachine::new(1, shards);
        machine.create("t", PARTITIONS, &[]);
        machine.sim.run_for(SECOND);
        let from = shard_without_partitions(machine);
        for partitions in [PARTITIONS, 1] {
            let owners = u64::from(partitions.unsigned_abs());
            assert_cost(machine, shards, (2 * owners, owners), |machine| {
                let batches = (0..partitions).map(|index| (index, batch(&["x"])));
                let call = machine.begin_produce(from, "t", -1, batches.collect());
                assert!(machine.finish(call).iter().all(Result::is_ok));
            });
            assert_cost(machine, shards, (2 * owners, 0), |machine| {
                assert!(bytes_of(&machine.fetch(from, fetch_of(partitions, 0))) > 0);
            });
        }
        // Round trips: the first read, the read that registers the watch, the produce, and the read
        // after the wakeup.
        assert_cost(machine, shards, (8, 1), |machine| {
            let request = FetchRequest {
                max_wait: 10 * SECOND,
                ..fetch_of(1, 2)
            };
            let call = machine.begin_fetch(from, request);
            machine.sim.run_for(Duration::from_millis(10));
            let large = batch(&[&"x".repeat(4_000)]);
            machine.produce(from, "t", 0, -1, large).unwrap();
            assert!(bytes_of(&machine.finish(call)) > 0);
        });
        // A shard writes one WAL end marker when it becomes idle.
        machine.sim.run_for(2 * SECOND);
        assert_cost(machine, shards, (0, 0), |machine| {
            machine.sim.run_for(2 * SECOND);
        });
    }
}

#[test]
fn fetch_response_does_not_shrink_with_shard_count() {
    const PARTITIONS: i32 = 16;
    let one = batch(&[&"x".repeat(1_000)]);
    for shards in [1, 2, 16] {
        let mut machine = SimMachine::new(2, shards);
        machine.create("t", PARTITIONS, &[]);
        let fetch_batches = |machine: &mut SimMachine, limit: usize| {
            let request = FetchRequest {
                max_bytes: i32::try_from(limit * one.len()).unwrap(),
                ..fetch_of(PARTITIONS, 0)
            };
            bytes_of(&machine.fetch(0, request)) / one.len()
        };

        // Only one shard has data.
        for _ in 0..40 {
            machine.produce(0, "t", 15, -1, one.clone()).unwrap();
        }
        assert_eq!(fetch_batches(&mut machine, 33), 33, "{shards} shards");

        // With 16 shards, every batch is larger than a shard's part of the limit.
        let batches = (0..PARTITIONS).map(|index| (index, one.clone()));
        let call = machine.begin_produce(0, "t", -1, batches.collect());
        machine.finish(call);
        let fetched = fetch_batches(&mut machine, 12);
        assert!((6..=12).contains(&fetched), "{fetched}, {shards} shards");
    }
}

#[test]
fn produce_results_keep_request_order_across_shards() {
    let mut machine = SimMachine::new(3, 4);
    machine.create("t", 6, &[]);
    let indexes = [5, 0, 99, 1, 5, 4, 0, 5];
    let batches = indexes.map(|index| (index, batch(&["x"])));
    let call = machine.begin_produce(0, "t", -1, batches.to_vec());
    let outcomes = machine.finish(call).into_iter();
    let offsets = outcomes.map(|outcome| outcome.map_or(-1, |produced| produced.base_offset));
    assert_eq!(offsets.collect::<Vec<_>>(), [0, 0, -1, 0, 1, 0, 1, 2]);
}

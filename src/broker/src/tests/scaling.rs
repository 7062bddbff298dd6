//! The cost of a request depends on the shards that own its partitions, not on the shard count
//! (docs/scaling.md).

use super::harness::{SECOND, SimMachine, batch, fetch_request};
use crate::fetch::{FetchOutcome, FetchRequest, FetchedPartition};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;
use tailwater_shards::{Counter, ShardId, counters, io_stats};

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

/// Creates the topic `t`, with its partitions spread over all shards.
fn create_on_all_shards(machine: &mut SimMachine, shards: u16, partitions: i32) {
    machine.create("t", partitions, &[("shard.width", &shards.to_string())]);
    let owners = machine.on(0, async move |broker| {
        let image = broker.image();
        let topic = image.topic("t").unwrap();
        let owners = (0..partitions).map(|index| broker.owner(topic, index));
        owners.collect::<BTreeSet<_>>()
    });
    assert_eq!(owners.len(), usize::from(shards));
}

#[test]
fn repeated_full_fetch_reads_only_from_the_shards_with_new_records() {
    const PARTITIONS: i32 = 1_000;
    for shards in [4, 64] {
        let machine = &mut SimMachine::new(4, shards);
        create_on_all_shards(machine, shards, PARTITIONS);
        let implicit = Rc::default();
        let mut request = FetchRequest {
            max_wait: SECOND / 100,
            ..fetch_of(PARTITIONS, 0)
        };
        machine.fetch_with(0, &implicit, request.clone());
        machine.sim.run_for(SECOND / 10);

        // Like librdkafka, rotate the partitions in every request.
        let mut fetch = |machine: &mut SimMachine, messages| {
            request.partitions.rotate_left(1);
            let mut bytes = 0;
            assert_cost(machine, shards, (messages, 0), |machine| {
                let outcome = machine.fetch_with(0, &implicit, request.clone());
                bytes = bytes_of(&outcome);
                assert_eq!(outcome.partitions.len(), request.partitions.len());
                for (wanted, fetched) in request.partitions.iter_mut().zip(&outcome.partitions) {
                    assert_eq!(fetched.partition, wanted.partition);
                    wanted.fetch_offset = fetched.high_watermark;
                }
            });
            bytes
        };
        assert_eq!(fetch(machine, 0), 0);

        // A small batch is in the tail snapshot, and a large one takes a round trip.
        let remote = machine.on(0, async |broker| {
            let image = broker.image();
            let topic = image.topic("t").unwrap();
            (0..PARTITIONS).find(|index| broker.owner(topic, *index) != ShardId(0))
        });
        for (value_bytes, messages) in [(100, 0), (4_000, 2)] {
            let record_batch = batch(&[&"x".repeat(value_bytes)]);
            let produced = machine.produce(0, "t", remote.unwrap(), -1, record_batch.clone());
            produced.unwrap();
            machine.sim.run_for(SECOND / 10);
            assert_eq!(fetch(machine, messages), record_batch.len());
            assert_eq!(fetch(machine, 0), 0);
        }
    }
}

/// The bytes that all shards together have read from the disk, and copied into responses.
struct ReadCost {
    read: u64,
    copied: u64,
}

fn read_cost_so_far(machine: &mut SimMachine, shards: u16) -> ReadCost {
    let mut read = 0;
    for shard in 0..shards {
        read += machine.on(shard, async |_| io_stats().total().bytes_read);
    }
    let counters = machine.on(0, async |_| counters());
    let copied = counters.total(Counter::FetchBytesCopied);
    ReadCost { read, copied }
}

/// The way in which a consumer gives all its partitions a turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Consumer {
    /// It uses a fetch session, like the Java client.
    Incremental,
    /// It rotates the partitions of its full fetches, like librdkafka.
    Rotating,
}

/// Fetches the `records` records of each partition of `t`. Returns the record bytes of each
/// response.
fn drain(
    machine: &mut SimMachine,
    consumer: Consumer,
    mut request: FetchRequest,
    records: i64,
) -> Vec<usize> {
    let implicit = Rc::default();
    let mut wanted = request.partitions.clone();
    if consumer == Consumer::Incremental {
        request.session_epoch = 0;
    }

    let mut responses = Vec::new();
    while wanted.iter().any(|wanted| wanted.fetch_offset < records) {
        let outcome = machine.fetch_with(0, &implicit, request.clone());
        assert!(bytes_of(&outcome) > 0);
        responses.push(bytes_of(&outcome));

        request.partitions.clear();
        for fetched in &outcome.partitions {
            assert_eq!((&fetched.error, fetched.high_watermark), (&None, records));
            if fetched.bytes() > 0 {
                let mut all = wanted.iter_mut();
                let served = all.find(|wanted| wanted.partition == fetched.partition);
                let served = served.unwrap();
                let batches = fetched.records.concat();
                served.fetch_offset += tailwater_record::batches(&batches).count() as i64;
                request.partitions.push(served.clone());
            }
        }

        if consumer == Consumer::Incremental {
            request.session_id = outcome.session_id;
            request.session_epoch += 1;
        } else {
            assert_eq!(outcome.partitions.len(), wanted.len());
            wanted.rotate_left(1);
            request.partitions.clone_from(&wanted);
        }
    }
    responses
}

/// Asserts that a backlog of `records` batches in each partition is read from the disk about once,
/// and is sent without copying.
fn assert_backlog_cost(shards: u16, partitions: i32, records: i64) {
    const RESPONSE_BYTES_MAX: usize = 4 << 20;
    let machine = &mut SimMachine::new(5, shards);
    create_on_all_shards(machine, shards, partitions);
    let record_batch = batch(&[&"x".repeat(100_000)]);
    for _ in 0..records {
        let batches = (0..partitions).map(|index| (index, record_batch.clone()));
        let call = machine.begin_produce(0, "t", -1, batches.collect());
        assert!(machine.finish(call).iter().all(Result::is_ok));
    }

    for consumer in [Consumer::Incremental, Consumer::Rotating] {
        machine.restart_cleanly(shards);
        let request = FetchRequest {
            max_bytes: RESPONSE_BYTES_MAX as i32,
            ..fetch_of(partitions, 0)
        };
        let before = read_cost_so_far(machine, shards);
        let responses = drain(machine, consumer, request, records);
        let after = read_cost_so_far(machine, shards);

        let delivered: usize = responses.iter().sum();
        let read = (after.read - before.read) as f64 / delivered as f64;
        let copied = (after.copied - before.copied) as f64 / delivered as f64;
        let mean = delivered / responses.len();
        let context = format!("{consumer:?}: {read:.3} read, {copied:.3} copied, {mean} per fetch");
        assert_eq!(
            delivered,
            partitions as usize * records as usize * record_batch.len()
        );
        assert!((1.0..=1.1).contains(&read), "{context}");
        assert!(copied <= 0.1, "{context}");
        assert!(mean >= RESPONSE_BYTES_MAX / 4, "{context}");
    }
}

#[test]
fn backlog_of_many_partitions_is_read_once_and_not_copied() {
    assert_backlog_cost(16, 500, 2);
}

#[test]
fn backlog_of_long_partitions_is_read_once_and_not_copied() {
    assert_backlog_cost(16, 32, 24);
}

#[test]
fn backlog_does_not_starve_behind_busy_partitions() {
    const PARTITIONS: i32 = 8;
    let machine = &mut SimMachine::new(6, 4);
    create_on_all_shards(machine, 4, PARTITIONS);
    let record_batch = batch(&[&"x".repeat(1_000)]);
    for _ in 0..40 {
        let batches = (0..PARTITIONS).map(|index| (index, record_batch.clone()));
        let call = machine.begin_produce(0, "t", -1, batches.collect());
        machine.finish(call);
    }

    // Each partition alone can fill a response, and always has more. A session serves them in turn.
    let mut request = FetchRequest {
        max_bytes: 10_000,
        session_epoch: 0,
        ..fetch_of(PARTITIONS, 0)
    };
    let mut served = Vec::new();
    for _ in 0..PARTITIONS {
        let outcome = machine.fetch(0, request.clone());
        let with_records = outcome.partitions.iter().filter(|part| part.bytes() > 0);
        served.extend(with_records.map(|fetched| fetched.partition));
        request.partitions.clear();
        request.session_id = outcome.session_id;
        request.session_epoch += 1;
    }
    assert_eq!(served, Vec::from_iter(0..PARTITIONS));
}

//! Fetches that read segment files.

use tailwater_shards::io_stats;
use tailwater_shards::sim::{IoKind, Matching};

use super::harness::*;
use crate::fetch::{FetchOutcome, FetchRequest};

const BATCHES: usize = 12;

/// Returns a machine with two shards and a topic whose records are all in segments.
fn with_history(partitions: i32) -> SimMachine {
    let mut machine = SimMachine::new(1, 2);
    machine.create("t", partitions, &[]);
    let batch = batch(&[&"x".repeat(90_000)]);
    for partition in (0..partitions).flat_map(|partition| [partition; BATCHES]) {
        let produced = machine.produce(0, "t", partition, -1, batch.clone());
        produced.unwrap();
    }
    machine.restart_cleanly(2);
    machine
}

fn batch_count(outcome: &FetchOutcome) -> usize {
    let partitions = outcome.partitions.iter();
    partitions.map(|p| values_of(&p.records).len()).sum()
}

fn response_memory_held(machine: &mut SimMachine, shard: u16) -> u64 {
    machine.on(shard, |broker| async move {
        broker.inner.fetches.memory().held()
    })
}

#[test]
fn fetch_holds_no_response_memory_while_it_waits_for_a_segment() {
    for shard in 0..2 {
        let mut machine = with_history(1);
        let reads = Matching::kind(IoKind::Read).on(".log");
        machine.sim.faults().slow(reads, 100, SECOND);
        let fetch = machine.begin_fetch(shard, fetch_request(&[("t", 0, 0)]));
        let mut samples = 0;
        machine.sim.run_for(SECOND / 10);
        while !fetch.is_done() {
            assert_eq!(response_memory_held(&mut machine, shard), 0);
            machine.sim.run_for(SECOND * 3 / 10);
            samples += 1;
        }
        assert!(samples > 3);
        assert_eq!(batch_count(&machine.finish(fetch)), 11);
    }
}

#[test]
fn fetch_across_shards_returns_every_partition_of_history() {
    let mut machine = with_history(8);
    let partitions: Vec<_> = (0..8).map(|partition| ("t", partition, 2)).collect();
    // This is more than the read caches can pin.
    let request = FetchRequest {
        max_bytes: 50 << 20,
        ..fetch_request(&partitions)
    };
    assert_eq!(batch_count(&machine.fetch(0, request)), 8 * (BATCHES - 2));
}

#[test]
fn forwarded_fetch_shares_the_buffers_of_the_read_cache() {
    let mut machine = with_history(1);
    let mut fetch = |shard, session_id, session_epoch| {
        let request = FetchRequest {
            session_id,
            session_epoch,
            ..fetch_request(&[("t", 0, 2)])
        };
        machine.fetch(shard, request)
    };
    let first = fetch(0, 0, 0);
    let forwarded = fetch(1, first.session_id, 1);
    let addresses = |outcome: &FetchOutcome| -> Vec<_> {
        let slices = outcome.partitions[0].records.iter();
        slices.map(|slice| slice.as_ptr()).collect()
    };
    assert_eq!(batch_count(&forwarded), BATCHES - 2);
    assert_eq!(addresses(&first), addresses(&forwarded));
}

#[test]
fn huge_batch_is_not_read_before_its_memory_is_reserved() {
    const BATCH_BYTES: u64 = 12 << 20;
    let mut machine = SimMachine::new(1, 1);
    machine.create("t", 1, &[("max.message.bytes", "20000000")]);
    let huge = batch(&[&"x".repeat(BATCH_BYTES as usize)]);
    machine.produce(0, "t", 0, -1, huge).unwrap();
    machine.restart_cleanly(1);
    let bytes_read =
        |machine: &mut SimMachine| machine.on(0, |_| async { io_stats().total().bytes_read });
    let held = machine.on(0, |broker| async move {
        let memory = broker.inner.fetches.memory();
        memory
            .reserve(memory.reply_bytes_max() - BATCH_BYTES / 2, false)
            .await
    });
    let before = bytes_read(&mut machine);
    let fetch = machine.begin_fetch(0, fetch_request(&[("t", 0, 0)]));
    machine.sim.run_for(SECOND);
    assert!(!fetch.is_done());
    assert!(bytes_read(&mut machine) - before < BATCH_BYTES / 2);
    drop(held);
    assert!(machine.finish(fetch).partitions[0].bytes() as u64 > BATCH_BYTES);
}

#[test]
fn unsent_huge_batch_delays_only_other_huge_batches() {
    let mut machine = SimMachine::new(1, 1);
    machine.create("t", 2, &[("max.message.bytes", "20000000")]);
    for (partition, bytes) in [(0, 6 << 20), (1, 100_000)] {
        machine
            .produce(0, "t", partition, -1, batch(&[&"x".repeat(bytes)]))
            .unwrap();
    }
    let request = |partition| fetch_request(&[("t", partition, 0)]);
    let unsent = machine.on(0, move |broker| async move {
        broker.set_response_memory_limit(8 << 20);
        broker
            .fetch_with_reservation(request(0), None, &|| false)
            .await
            .1
    });
    let [huge, ordinary] = [0, 1].map(|partition| machine.begin_fetch(0, request(partition)));
    machine.sim.run_for(SECOND);
    assert!(ordinary.is_done() && !huge.is_done());
    drop(unsent);
    assert!(machine.finish(huge).partitions[0].bytes() > 6 << 20);
}

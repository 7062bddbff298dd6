//! Fetches that read segment files.

use tailwater_shards::sim::{IoKind, Matching};
use tailwater_shards::{IoClass, io_stats};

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

fn cold_bytes_read(machine: &mut SimMachine) -> u64 {
    let stats = machine.on(0, |_| async { io_stats().class(IoClass::ColdRead) });
    stats.bytes_read
}

/// What draining a backlog has cost.
#[derive(Debug)]
struct Drained {
    /// The bytes read from segment files for each byte delivered.
    read_amplification: f64,
    fetches: usize,
    /// The fetches that had to wait for more than 1 MiB from the disk.
    delayed_fetches: usize,
}

/// Drains a backlog on one shard as the Java consumer does by default: in a fetch session, with
/// limits of 1 MiB per partition and 50 MiB per fetch. The budgets are those of `--memory 256MiB`.
fn drain_like_java(partitions: i32, batches: usize, batch_bytes: usize) -> Drained {
    let mut machine = SimMachine::new(1, 1);
    machine.create("t", partitions, &[]);
    let batch = batch(&[&"x".repeat(batch_bytes)]);
    for partition in 0..partitions {
        for _ in 0..batches {
            machine
                .produce(0, "t", partition, -1, batch.clone())
                .unwrap();
        }
    }
    machine.storage.memory_bytes = 84 << 20;
    machine.restart_cleanly(1);
    machine.on(0, |broker| async move {
        broker.set_response_memory_limit(64 << 20)
    });

    let all: Vec<_> = (0..partitions)
        .map(|partition| ("t", partition, 0))
        .collect();
    let mut request = FetchRequest {
        max_bytes: 50 << 20,
        session_epoch: 0,
        ..fetch_request(&all)
    };
    let mut offsets = vec![0; all.len()];
    let mut bytes_left = all.len() * batches * batch.len();
    let total_bytes = bytes_left;
    let mut fetches = 0;
    let mut delayed_fetches = 0;
    while bytes_left > 0 {
        let before = cold_bytes_read(&mut machine);
        let outcome = machine.fetch(0, request);
        fetches += 1;
        delayed_fetches += usize::from(cold_bytes_read(&mut machine) - before > 1 << 20);

        // The next request lists only the partitions whose offset has changed.
        let mut changed = Vec::new();
        for served in outcome
            .partitions
            .iter()
            .filter(|served| served.bytes() > 0)
        {
            let offset = &mut offsets[served.partition as usize];
            *offset += (served.bytes() / batch.len()) as i64;
            bytes_left -= served.bytes();
            changed.push(("t", served.partition, *offset));
        }
        assert!(!changed.is_empty(), "{bytes_left} bytes are missing");
        request = FetchRequest {
            max_bytes: 50 << 20,
            session_id: outcome.session_id,
            session_epoch: fetches as i32,
            ..fetch_request(&changed)
        };

        // The consumer processes the records.
        machine.sim.run_for(SECOND / 20);
    }

    Drained {
        read_amplification: cold_bytes_read(&mut machine) as f64 / total_bytes as f64,
        fetches,
        delayed_fetches,
    }
}

fn assert_read_once_and_ahead(drained: &Drained) {
    println!("{drained:?}");
    assert!((0.99..=1.1).contains(&drained.read_amplification));
    assert!(drained.delayed_fetches <= drained.fetches / 4);
}

#[test]
fn java_consumer_reads_96_partitions_once_and_ahead() {
    assert_read_once_and_ahead(&drain_like_java(96, 4, 300_000));
}

#[test]
#[ignore = "long without optimization; .ci/full runs it"]
fn java_consumer_reads_small_batches_and_500_partitions_once_and_ahead() {
    assert_read_once_and_ahead(&drain_like_java(96, 150, 16_000));
    assert_read_once_and_ahead(&drain_like_java(500, 12, 100_000));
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

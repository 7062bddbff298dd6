//! Full fetches that reuse the state of their connection's previous fetch.

use super::harness::*;
use crate::fetch::{FetchOutcome, FetchPartition, FetchRequest, FetchedPartition, ImplicitSession};
use crate::offsets::DeleteRecords;
use std::rc::Rc;
use tailwater_partition::Isolation;
use tailwater_shards::random_u64;
use tailwater_shards::sim::{IoKind, Matching};

const PARTITIONS: i32 = 12;

fn all_from(offset: i64) -> FetchRequest {
    let wanted: Vec<_> = (0..PARTITIONS).map(|index| ("t", index, offset)).collect();
    fetch_request(&wanted)
}

/// Returns all that a client sees of a response.
fn describe(outcome: &FetchOutcome) -> Vec<String> {
    assert_eq!((&outcome.error, outcome.session_id), (&None, 0));
    let mut lines = Vec::new();
    for fetched in &outcome.partitions {
        lines.push(format!(
            "{:?}-{}: {:?}, offsets {} {} {}, {:?} {:?} {:?}",
            fetched.topic,
            fetched.partition,
            fetched.error,
            fetched.log_start_offset,
            fetched.last_stable_offset,
            fetched.high_watermark,
            fetched.diverging_epoch,
            fetched.leader_epoch,
            values_of(&fetched.records),
        ));
    }
    lines
}

/// Creates the topic `t` on up to three shards.
fn create_topic(machine: &mut SimMachine) {
    machine.create("t", PARTITIONS, &[("shard.width", "3")]);
}

fn random_below(machine: &mut SimMachine, end: usize) -> usize {
    machine.on(0, async move |_| random_u64() as usize % end)
}

fn session_count(machine: &mut SimMachine) -> usize {
    machine.on(0, async |broker| broker.inner.fetches.session_count())
}

/// Makes a random change to the topic `t` or to the partitions that the client wants. Returns
/// whether the change was a produce with acks=1.
fn change_something(machine: &mut SimMachine, wanted: &mut Vec<FetchPartition>) -> bool {
    let index = random_below(machine, wanted.len());
    let partition = random_below(machine, PARTITIONS as usize) as i32;
    match random_below(machine, 24) {
        0..=5 => {
            let acks = [-1, 1][random_below(machine, 2)];
            let value = "x".repeat([1, 3_000][random_below(machine, 2)]);
            // The topic may not exist.
            let _ = machine.produce(1, "t", partition, acks, batch(&[&value]));
            return acks == 1;
        }
        6 | 7 => machine.on(1, async move |broker| {
            let part = DeleteRecords {
                topic: broker.image().resolve_name("t"),
                partition,
                offset: -1,
            };
            broker.delete_records(vec![part], SECOND).await;
        }),
        8 => {
            let existed = machine.delete("t").is_ok();
            if !existed || index.is_multiple_of(2) {
                create_topic(machine);
            }
        }
        9 | 10 => wanted[index].fetch_offset = random_below(machine, 3) as i64,
        11 => wanted[index].current_leader_epoch = random_below(machine, 3) as i32 - 1,
        12 => wanted[index].last_fetched_epoch = random_below(machine, 3) as i32 - 1,
        13 | 14 if wanted.len() > 4 => drop(wanted.remove(index)),
        // This may repeat a partition, or add one that does not exist.
        15 | 16 => wanted.push(fetch_partition("t", partition + 1, 0)),
        17 => wanted.swap(0, index),
        18 => machine.sim.run_for(SECOND),
        _ => wanted.rotate_left(1),
    }
    false
}

#[test]
fn response_is_the_same_as_without_an_implicit_session() {
    for seed in 0..8 {
        let machine = &mut SimMachine::new(seed, 3);
        create_topic(machine);
        let implicit = Rc::new(ImplicitSession::default());
        let mut wanted = all_from(0).partitions.into_vec();

        for step in 0..300 {
            let has_early_ack = change_something(machine, &mut wanted);
            let isolations = [Isolation::ReadUncommitted, Isolation::ReadCommitted];
            let request = FetchRequest {
                max_wait: SECOND / 100 * random_below(machine, 2) as u32,
                isolation: isolations[random_below(machine, 2)],
                partitions: wanted.iter().cloned().collect(),
                ..all_from(0)
            };
            let reused = machine.fetch_with(0, &implicit, request.clone());
            let fresh = machine.fetch(0, request);

            // A response with an error does not wait for the fsync of an acks=1 record, so that
            // record may become visible between the two fetches.
            let is_rejected = |fetched: &FetchedPartition| {
                fetched.error.is_some() || fetched.diverging_epoch.is_some()
            };
            if has_early_ack && fresh.partitions.iter().any(is_rejected) {
                machine.sim.run_for(SECOND);
                continue;
            }
            let context = format!("seed {seed}, step {step}");
            assert_eq!(describe(&reused), describe(&fresh), "{context}");

            // Continue after the records that were returned, or after an error at the start.
            for request in &mut wanted {
                let mut all = reused.partitions.iter();
                let fetched = all.find(|fetched| fetched.partition == request.partition);
                let fetched = fetched.unwrap();
                if fetched.bytes() > 0 {
                    request.fetch_offset = fetched.high_watermark;
                } else if fetched.error.is_some() && step % 4 == 0 {
                    *request = fetch_partition("t", request.partition, 0);
                }
            }
        }
    }
}

#[test]
fn append_to_any_partition_wakes_a_repeated_fetch() {
    for partition in 0..PARTITIONS {
        let machine = &mut SimMachine::new(1, 3);
        create_topic(machine);
        let implicit = Rc::default();
        // This fetch does not wait, so it registers no watches.
        machine.fetch_with(0, &implicit, all_from(0));

        let request = FetchRequest {
            max_wait: 60 * SECOND,
            ..all_from(0)
        };
        let waiting = machine.begin_fetch_with(0, &implicit, request);
        machine.sim.run_for(SECOND);
        assert!(!waiting.is_done());

        // A concurrent fetch on the same connection does not disturb the first.
        let concurrent = machine.fetch_with(0, &implicit, all_from(0));
        assert_eq!(concurrent.partitions.len(), PARTITIONS as usize);

        let produced = machine.produce(1, "t", partition, -1, batch(&["x"]));
        produced.unwrap();
        machine.sim.run_for(SECOND);
        assert!(waiting.is_done());
        let outcome = machine.finish(waiting);
        let records = &outcome.partitions[partition as usize].records;
        assert_eq!(values_of(records), ["x"]);
    }
}

#[test]
fn repeated_fetch_waits_for_an_early_ack_that_the_previous_one_skipped() {
    let machine = &mut SimMachine::new(1, 2);
    create_topic(machine);
    let implicit = Rc::default();
    machine.fetch_with(0, &implicit, all_from(0));
    let syncs = Matching::kind(IoKind::Sync);
    machine.sim.faults().slow(syncs, 100, SECOND);
    machine.produce(0, "t", 0, 1, batch(&["x"])).unwrap();

    // The error of partition 1 ends the first fetch before the fsync.
    let mut request = all_from(0);
    request.partitions[0].fetch_offset = 1;
    for (other_offset, high_watermark) in [(5, 0), (0, 1)] {
        request.partitions[1].fetch_offset = other_offset;
        let outcome = machine.fetch_with(0, &implicit, request.clone());
        assert_eq!(outcome.partitions[0].high_watermark, high_watermark);
    }
}

#[test]
fn state_is_freed_with_the_connection_and_is_limited() {
    let slots = ("max.incremental.fetch.session.cache.slots", "2");
    let machine = &mut SimMachine::with(1, 1, &[slots]);
    create_topic(machine);

    let connections: [Rc<ImplicitSession>; 3] = Default::default();
    machine.fetch_with(0, &connections[0], fetch_request(&[("t", 0, 0)]));
    assert_eq!(session_count(machine), 0, "one partition needs no session");

    for implicit in &connections {
        let outcome = machine.fetch_with(0, implicit, all_from(0));
        assert_eq!(outcome.partitions.len(), PARTITIONS as usize);
    }
    assert_eq!(session_count(machine), 2);

    machine.on(0, async move |_| drop(connections));
    assert_eq!(session_count(machine), 0);
}

#[test]
fn session_that_outgrows_the_cache_ends() {
    let machine = &mut SimMachine::new(1, 1);
    create_topic(machine);
    // This leaves the sessions room for 16 partitions.
    machine.on(0, async |broker| broker.set_response_memory_limit(64 << 10));
    let implicit = Rc::default();
    machine.fetch_with(0, &implicit, all_from(0));
    assert_eq!(session_count(machine), 1);

    let wanted: Vec<_> = (0..17).map(|index| ("t", index, 0)).collect();
    let outcome = machine.fetch_with(0, &implicit, fetch_request(&wanted));
    assert_eq!(outcome.partitions.len(), 17);
    assert_eq!(session_count(machine), 0);
}

use super::harness::*;
use crate::fetch::FetchRequest;
use crate::response_memory::FETCH_BYTES_FREE;
use std::time::Duration;
use tailwater_metadata::error_code as code;
use tailwater_partition::EpochEnd;
use tailwater_shards::sim::{IoKind, Matching};
use tailwater_storage::TopicPartition;

fn parked(partitions: &[(&str, i32, i64)], min_bytes: i32) -> FetchRequest {
    FetchRequest {
        max_wait: 60 * SECOND,
        min_bytes,
        ..fetch_request(partitions)
    }
}

#[test]
fn waiting_fetch_wakes_for_append_on_any_shard() {
    let mut machine = SimMachine::new(1, 2);
    machine.create("t", 4, &[]);
    for partition in 0..4 {
        let wanted: Vec<(&str, i32, i64)> = (0..4)
            .map(|other| ("t", other, i64::from(other < partition)))
            .collect();
        let call = machine.begin_fetch(0, parked(&wanted, 1));
        machine.sim.run_for(SECOND);
        assert!(!call.is_done());
        let before = machine.sim.now();
        machine
            .produce(1, "t", partition, -1, batch(&["x"]))
            .unwrap();
        let outcome = machine.finish(call);
        assert!(
            machine.sim.now() - before < SECOND,
            "the fetch must wake before its deadline"
        );
        assert_eq!(
            outcome.partitions.len(),
            4,
            "a full response includes every partition"
        );
        let with_records: Vec<i32> = outcome
            .partitions
            .iter()
            .filter(|fetched| fetched.bytes() > 0)
            .map(|fetched| fetched.partition)
            .collect();
        assert_eq!(with_records, [partition]);
    }
}

#[test]
fn waiting_fetches_do_not_poll() {
    let mut machine = SimMachine::new(2, 2);
    machine.create("t", 2, &[]);
    let calls: Vec<_> = (0..100)
        .map(|count| machine.begin_fetch(count % 2, parked(&[("t", 0, 0), ("t", 1, 0)], 1)))
        .collect();
    machine.sim.run_for(SECOND);
    // Storage has its own timers, so compare against a run without fetches.
    let steps = |machine: &mut SimMachine| {
        let before = machine.sim.trace_steps();
        machine.sim.run_for(10 * SECOND);
        machine.sim.trace_steps() - before
    };
    let with_fetches = steps(&mut machine);
    machine.produce(0, "t", 0, -1, batch(&["x"])).unwrap();
    for call in calls {
        assert_eq!(
            machine.finish(call).partitions[0].bytes(),
            batch(&["x"]).len()
        );
    }
    machine.sim.run_for(SECOND);
    let without_fetches = steps(&mut machine);
    // One wakeup per fetch in these ten seconds would add 100 steps; storage timers vary by only a
    // few.
    assert!(
        with_fetches <= without_fetches + 50,
        "{with_fetches} steps against {without_fetches}"
    );
}

#[test]
fn min_bytes_counts_all_shards() {
    let mut machine = SimMachine::new(3, 2);
    machine.create("t", 2, &[]);
    let size = i32::try_from(batch(&["x"]).len()).unwrap();
    let call = machine.begin_fetch(0, parked(&[("t", 0, 0), ("t", 1, 0)], 3 * size));
    machine.produce(0, "t", 0, -1, batch(&["x"])).unwrap();
    machine.produce(0, "t", 1, -1, batch(&["x"])).unwrap();
    machine.sim.run_for(SECOND);
    assert!(!call.is_done());
    machine.produce(0, "t", 1, -1, batch(&["x"])).unwrap();
    let outcome = machine.finish(call);
    assert_eq!(
        outcome
            .partitions
            .iter()
            .map(|fetched| fetched.bytes())
            .sum::<usize>(),
        3 * batch(&["x"]).len()
    );
}

#[test]
fn fetch_returns_available_data_at_deadline() {
    let mut machine = SimMachine::new(4, 2);
    machine.create("t", 2, &[]);
    machine.produce(0, "t", 1, -1, batch(&["x"])).unwrap();
    let begun = machine.sim.now();
    let request = FetchRequest {
        max_wait: 5 * SECOND,
        ..parked(&[("t", 0, 0), ("t", 1, 0)], 1 << 20)
    };
    let outcome = machine.fetch(0, request);
    let waited = machine.sim.now() - begun;
    assert!((5 * SECOND..6 * SECOND).contains(&waited), "{waited:?}");
    assert_eq!(values_of(&outcome.partitions[1].records), ["x"]);
}

#[test]
fn topic_deletion_completes_waiting_fetch() {
    let mut machine = SimMachine::new(5, 2);
    machine.create("t", 2, &[]);
    // Use one fetch per shard, because a fetch of both partitions completes as soon as either shard
    // sees the deletion.
    let calls = [0, 1].map(|index| machine.begin_fetch(0, parked(&[("t", index, 0)], 1)));
    machine.sim.run_for(SECOND);
    machine.delete("t").unwrap();
    for call in calls {
        let fetched = machine.finish(call).partitions.remove(0);
        assert_eq!(
            fetched.error.unwrap().code(),
            code::UNKNOWN_TOPIC_OR_PARTITION
        );
    }
}

#[test]
fn shutdown_completes_waiting_fetch() {
    let mut machine = SimMachine::new(6, 2);
    machine.create("t", 1, &[]);
    let call = machine.begin_fetch(0, parked(&[("t", 0, 0)], 1));
    machine.sim.run_for(SECOND);
    let before = machine.sim.now();
    machine.restart_cleanly(2);
    assert!(machine.sim.now() - before < 30 * SECOND);
    let fetched = machine.finish(call).partitions.remove(0);
    assert_eq!(fetched.error.unwrap().code(), code::NOT_LEADER_OR_FOLLOWER);
}

/// Found by `tailwater-sim --mixed --seed 1799181391007`.
#[test]
fn fetch_on_a_stopping_shard_still_sees_an_early_ack() {
    let mut machine = SimMachine::new(6, 2);
    machine.create("t", 1, &[]);
    let topic = machine.on(
        0,
        |broker| async move { broker.image().topic("t").unwrap().id },
    );
    let other_shard = 1 - machine.owner(TopicPartition::new(topic, 0));
    machine
        .sim
        .faults()
        .slow(Matching::kind(IoKind::Sync), 100, SECOND);
    machine.produce(0, "t", 0, 1, batch(&["x"])).unwrap();

    let call = machine.begin_fetch(other_shard, parked(&[("t", 0, 0)], 1));
    machine.sim.run_for(SECOND / 10);
    machine.on(other_shard, |broker| async move { broker.shutdown().await });
    assert_eq!(machine.finish(call).partitions[0].high_watermark, 1);
}

#[test]
fn only_first_batch_may_exceed_byte_limits() {
    let mut machine = SimMachine::new(7, 2);
    machine.create("t", 4, &[]);
    for partition in 0..4 {
        for _ in 0..3 {
            machine
                .produce(0, "t", partition, -1, batch(&["x"]))
                .unwrap();
        }
    }
    let wanted: Vec<_> = (0..4).map(|partition| ("t", partition, 0)).collect();
    let request = FetchRequest {
        max_bytes: 1,
        ..fetch_request(&wanted)
    };
    let outcome = machine.fetch(0, request);
    assert_eq!(
        outcome
            .partitions
            .iter()
            .map(|fetched| fetched.bytes())
            .sum::<usize>(),
        batch(&["x"]).len()
    );
    let mut request = fetch_request(&wanted);
    for wanted in &mut request.partitions {
        wanted.max_bytes = i32::try_from(2 * batch(&["x"]).len()).unwrap();
    }
    let outcome = machine.fetch(0, request);
    assert!(
        outcome
            .partitions
            .iter()
            .all(|fetched| fetched.bytes() == 2 * batch(&["x"]).len())
    );
}

#[test]
fn response_respects_fetch_max_bytes() {
    let mut machine = SimMachine::with(7, 2, &[("fetch.max.bytes", "2000")]);
    machine.create("t", 4, &[]);
    let value = "x".repeat(900);
    let one = batch(&[&value]);
    for partition in 0..4 {
        machine.produce(0, "t", partition, -1, one.clone()).unwrap();
    }
    let wanted: Vec<_> = (0..4).map(|partition| ("t", partition, 0)).collect();
    let outcome = machine.fetch(0, fetch_request(&wanted));
    let bytes: usize = outcome.partitions.iter().map(|p| p.bytes()).sum();
    assert_eq!(bytes, 2 * one.len());
}

#[test]
fn first_partition_with_data_gets_oversized_batch() {
    let mut machine = SimMachine::new(7, 2);
    machine.create("t", 4, &[]);
    let large = "x".repeat(5_000);
    let small = "y".repeat(10);
    for partition in 0..4 {
        let value = if partition % 2 == 0 { &large } else { &small };
        machine
            .produce(0, "t", partition, -1, batch(&[value]))
            .unwrap();
    }
    for first in 0..4 {
        let wanted: Vec<_> = (0..4).map(|n| ("t", (first + n) % 4, 0)).collect();
        let request = FetchRequest {
            max_bytes: 2_000,
            ..fetch_request(&wanted)
        };
        let outcome = machine.fetch(0, request);
        let bytes = |partition: i32| {
            let mut fetched = outcome.partitions.iter();
            let fetched = fetched.find(|fetched| fetched.partition == partition);
            fetched.unwrap().bytes()
        };
        let value = if first % 2 == 0 { &large } else { &small };
        assert_eq!(bytes(first), batch(&[value]).len(), "{first}");
        let all: usize = (0..4).map(bytes).sum();
        assert!(all <= 2_000 || all == batch(&[&large]).len(), "{all}");
    }
}

#[test]
fn fetch_does_not_wait_when_more_data_is_available_than_fits() {
    let mut machine = SimMachine::new(7, 2);
    machine.create("t", 4, &[]);
    let value = "x".repeat(900);
    for _ in 0..20 {
        machine.produce(0, "t", 0, -1, batch(&[&value])).unwrap();
    }
    let wanted: Vec<_> = (0..4).map(|partition| ("t", partition, 0)).collect();
    let request = FetchRequest {
        max_wait: Duration::from_secs(5),
        min_bytes: 9_000,
        max_bytes: 10_000,
        ..fetch_request(&wanted)
    };
    let before = machine.sim.now();
    let outcome = machine.fetch(0, request);
    assert!(machine.sim.now() - before < Duration::from_secs(1));
    let bytes: usize = outcome.partitions.iter().map(|p| p.bytes()).sum();
    assert!((4_000..=10_000).contains(&bytes), "{bytes}");
}

#[test]
fn small_cached_fetch_does_not_wait_for_response_memory() {
    let mut machine = SimMachine::new(7, 2);
    machine.create("t", 4, &[]);
    for partition in 0..4 {
        machine
            .produce(0, "t", partition, -1, batch(&["x"]))
            .unwrap();
    }
    let large = "x".repeat(FETCH_BYTES_FREE);
    machine.produce(0, "t", 0, -1, batch(&[&large])).unwrap();
    // Simulate stalled clients that hold all response memory.
    let held = machine.on(0, |broker| async move {
        let memory = broker.inner.fetches.memory();
        memory.reserve(memory.reply_bytes_max(), false).await
    });
    let everything: Vec<_> = (0..4).map(|partition| ("t", partition, 0)).collect();
    let outcome = machine.fetch(0, fetch_request(&everything));
    let read: Vec<_> = outcome.partitions.iter().map(|p| p.bytes() > 0).collect();
    assert_eq!(read, [true; 4]);
    assert!(
        outcome
            .partitions
            .iter()
            .all(|p| p.bytes() < FETCH_BYTES_FREE)
    );

    // A waiting fetch is also woken and completed.
    let waits = machine.begin_fetch(0, parked(&[("t", 1, 1)], 1));
    machine.sim.run_for(SECOND);
    assert!(!waits.is_done());
    machine.produce(1, "t", 1, -1, batch(&["y"])).unwrap();
    assert!(machine.finish(waits).partitions[0].bytes() > 0);

    // A larger batch must wait for memory.
    let waits = machine.begin_fetch(0, parked(&[("t", 0, 1)], 1));
    machine.sim.run_for(SECOND);
    assert!(!waits.is_done());
    drop(held);
    assert!(machine.finish(waits).partitions[0].bytes() > FETCH_BYTES_FREE);
}

#[test]
fn disk_read_waits_for_response_memory() {
    let mut machine = SimMachine::new(9, 2);
    machine.create("t", 2, &[]);
    machine.produce(0, "t", 0, -1, batch(&["x"])).unwrap();
    // Write more than the tail cache (the cache of recent batches) can hold within the shard's 8
    // MiB.
    let large = "x".repeat(400_000);
    for _ in 0..18 {
        machine.produce(0, "t", 0, -1, batch(&[&large])).unwrap();
    }
    machine.produce(0, "t", 1, -1, batch(&["y"])).unwrap();
    let held = machine.on(0, |broker| async move {
        let memory = broker.inner.fetches.memory();
        memory.reserve(memory.reply_bytes_max(), false).await
    });
    let waits = machine.begin_fetch(0, parked(&[("t", 0, 0)], 1));
    machine.sim.run_for(SECOND);
    assert!(
        !waits.is_done(),
        "a disk read must wait for response memory"
    );
    // Cached data is served without reserving response memory, unless an uncached partition comes
    // first in the fetch.
    let outcome = machine.fetch(0, fetch_request(&[("t", 1, 0), ("t", 0, 0)]));
    let read: Vec<_> = outcome.partitions.iter().map(|p| p.bytes() > 0).collect();
    assert_eq!(read, [true, false]);
    let starves = machine.begin_fetch(0, fetch_request(&[("t", 0, 0), ("t", 1, 0)]));
    machine.sim.run_for(SECOND);
    assert!(
        !starves.is_done(),
        "the uncached partition must not be starved"
    );
    drop(held);
    for waited in [waits, starves] {
        let outcome = machine.finish(waited);
        assert!(outcome.partitions.iter().all(|p| p.bytes() > 0));
    }
}

#[test]
fn offset_and_epoch_errors_match_kafka() {
    let mut machine = SimMachine::new(8, 2);
    machine.create("t", 1, &[]);
    machine.produce(0, "t", 0, -1, batch(&["x"])).unwrap();
    machine.restart_after_kill(2);
    machine.produce(0, "t", 0, -1, batch(&["y"])).unwrap();
    let ask = |machine: &mut SimMachine, offset: i64, epoch: i32, last_epoch: i32| {
        let mut request = fetch_request(&[("t", 0, offset)]);
        request.partitions[0].current_leader_epoch = epoch;
        request.partitions[0].last_fetched_epoch = last_epoch;
        machine.fetch(0, request).partitions.remove(0)
    };
    let code_of =
        |fetched: crate::fetch::FetchedPartition| fetched.error.map_or(0, |error| error.code());
    assert_eq!(
        code_of(ask(&mut machine, 3, -1, -1)),
        code::OFFSET_OUT_OF_RANGE
    );
    assert_eq!(
        code_of(ask(&mut machine, -1, -1, -1)),
        code::OFFSET_OUT_OF_RANGE
    );
    assert_eq!(code_of(ask(&mut machine, 2, -1, -1)), 0);
    assert_eq!(
        code_of(ask(&mut machine, 0, 0, -1)),
        code::FENCED_LEADER_EPOCH
    );
    assert_eq!(
        code_of(ask(&mut machine, 0, 2, -1)),
        code::UNKNOWN_LEADER_EPOCH
    );
    assert_eq!(code_of(ask(&mut machine, 0, 1, -1)), 0);
    assert_eq!(
        ask(&mut machine, 2, 1, 0).diverging_epoch,
        Some(EpochEnd {
            leader_epoch: 0,
            end_offset: 1
        })
    );
    assert_eq!(ask(&mut machine, 2, 1, 1).diverging_epoch, None);
    let unknown = machine.fetch(0, fetch_request(&[("nope", 0, 0), ("t", 9, 0)]));
    for fetched in unknown.partitions {
        assert_eq!(code_of(fetched), code::UNKNOWN_TOPIC_OR_PARTITION);
    }
}

#[test]
fn delete_records_durably_advances_log_start() {
    let mut machine = SimMachine::new(9, 2);
    machine.create("t", 2, &[]);
    for partition in 0..2 {
        machine
            .produce(0, "t", partition, -1, batch(&["a", "b", "c"]))
            .unwrap();
        machine
            .produce(0, "t", partition, -1, batch(&["d"]))
            .unwrap();
    }
    let delete = |machine: &mut SimMachine, partition: i32, offset: i64| {
        machine.on(0, move |broker| async move {
            let topic = broker.image().resolve_name("t");
            let part = crate::offsets::DeleteRecords {
                topic,
                partition,
                offset,
            };
            broker.delete_records(vec![part], SECOND).await.remove(0)
        })
    };
    for partition in 0..2 {
        assert_eq!(delete(&mut machine, partition, 3), Ok(3));
        assert_eq!(
            delete(&mut machine, partition, 2),
            Ok(3),
            "the log start offset never decreases"
        );
        assert_eq!(
            delete(&mut machine, partition, 5).unwrap_err().code(),
            code::OFFSET_OUT_OF_RANGE
        );
        assert_eq!(
            delete(&mut machine, partition, -2).unwrap_err().code(),
            code::OFFSET_OUT_OF_RANGE
        );
    }
    assert_eq!(delete(&mut machine, 1, -1), Ok(4));
    machine.restart_after_power_cut(2);
    assert_eq!(machine.list_offset("t", 0, -2).unwrap().offset, 3);
    assert_eq!(machine.list_offset("t", 1, -2).unwrap().offset, 4);
    assert_eq!(machine.values("t", 0, 3), ["d"]);
    let below = machine
        .fetch(0, fetch_request(&[("t", 0, 2)]))
        .partitions
        .remove(0);
    assert_eq!(below.error.unwrap().code(), code::OFFSET_OUT_OF_RANGE);
}

#[test]
fn delete_records_waits_for_earlier_advance_to_be_durable() {
    let mut machine = SimMachine::new(9, 2);
    machine.create("t", 1, &[]);
    let records = ["a", "b", "c"];
    machine.produce(0, "t", 0, -1, batch(&records)).unwrap();
    let delete = |machine: &mut SimMachine, offset: i64| {
        machine.begin(0, move |broker| async move {
            let part = crate::offsets::DeleteRecords {
                topic: broker.image().resolve_name("t"),
                partition: 0,
                offset,
            };
            broker.delete_records(vec![part], SECOND).await.remove(0)
        })
    };
    let syncs = Matching::kind(IoKind::Sync);
    machine.sim.faults().slow(syncs, 100, SECOND / 2);
    let first = delete(&mut machine, 3);
    machine.sim.run_for(SECOND / 100);
    // This request has nothing left to delete, but the earlier deletion is not durable yet: a power
    // loss now would restore the records.
    let second = delete(&mut machine, 2);
    machine.sim.run_for(SECOND / 10);
    assert_eq!((first.is_done(), second.is_done()), (false, false));
    machine.sim.faults().clear();
    assert_eq!(machine.finish(first), Ok(3));
    assert_eq!(machine.finish(second), Ok(3));
}

#[test]
fn list_offsets_matches_kafka() {
    let mut machine = SimMachine::new(10, 2);
    machine.create("t", 1, &[]);
    let found = |machine: &mut SimMachine, timestamp| {
        let found = machine.list_offset("t", 0, timestamp).unwrap();
        (found.offset, found.timestamp)
    };
    assert_eq!(
        [
            found(&mut machine, -1),
            found(&mut machine, -2),
            found(&mut machine, -3)
        ],
        [(0, -1), (0, -1), (-1, -1)]
    );
    machine.produce(0, "t", 0, -1, batch(&["a", "b"])).unwrap();
    machine.sim.run_for(Duration::from_millis(1));
    assert_eq!(found(&mut machine, -1), (2, -1));
    assert_eq!(found(&mut machine, -2), (0, -1));
    assert_eq!(found(&mut machine, -3), (0, 1000));
    assert_eq!(found(&mut machine, -4), (0, -1));
    assert_eq!(found(&mut machine, -5), (-1, -1));
    assert_eq!(found(&mut machine, 999), (0, 1000));
    assert_eq!(found(&mut machine, 1001), (-1, -1));
    let error = machine.list_offset("t", 0, -7).unwrap_err();
    assert_eq!(error.code(), code::UNSUPPORTED_VERSION);
}

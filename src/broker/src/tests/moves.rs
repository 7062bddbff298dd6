//! Partitions move between shards while the broker runs.

use std::panic::catch_unwind;
use std::time::Duration;

use tailwater_metadata::{Placement, PlacementReason};
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::{Counter, ShardId, counters};

use super::harness::{
    Call, DISK_RESERVE_BYTES, SECOND, SimMachine, batch, fetch_request, idempotent_batch,
    produce_request, values_of,
};
use crate::fetch::FetchRequest;

const SHARDS: u16 = 4;

/// Starts a broker with the topic `t`, whose placement is automatic.
fn machine_with_topic(seed: u64, partitions: i32) -> SimMachine {
    let mut machine = SimMachine::with(seed, SHARDS, &[("log.shard.width", "0")]);
    machine.create("t", partitions, &[]);
    machine
}

fn owners(machine: &mut SimMachine) -> Vec<u16> {
    machine.on(0, |broker| async move {
        let id = broker.image().topic("t").unwrap().id;
        let table = broker.shard_table();
        table.owners_of(id).iter().map(|shard| shard.0).collect()
    })
}

fn total(machine: &mut SimMachine, counter: Counter) -> u64 {
    machine.on(0, move |_| async move { counters().total(counter) })
}

/// Starts to give the topic `t` a new placement.
fn begin_placing(machine: &mut SimMachine, first: u16, width: u16) -> Call<()> {
    machine.begin(0, move |broker| async move {
        let topic = broker.image().topic("t").unwrap().clone();
        let placement = Placement { first, width };
        let reason = PlacementReason::Requested;
        let placed = broker.place_topic(topic.id, topic.placement, placement, reason);
        placed.await.unwrap();
    })
}

/// Gives the topic `t` a new placement, and leaves time for its moves.
fn place(machine: &mut SimMachine, first: u16, width: u16) {
    let call = begin_placing(machine, first, width);
    machine.finish(call);
    machine.sim.run_for(SECOND);
}

#[test]
fn request_to_a_new_topic_takes_one_fsync() {
    let mut machine = machine_with_topic(1, 32);
    machine.sim.run_for(SECOND);

    let before = total(&mut machine, Counter::WalFsyncs);
    let batches = (0..32).map(|partition| (partition, batch(&["a"])));
    let call = machine.begin_produce(2, "t", -1, batches.collect());
    assert!(machine.finish(call).iter().all(Result::is_ok));
    assert_eq!(total(&mut machine, Counter::WalFsyncs) - before, 1);
}

#[test]
fn as_many_topics_as_shards_leave_no_shard_idle() {
    let mut machine = SimMachine::with(1, 16, &[("log.shard.width", "0")]);
    for index in 0..16 {
        machine.create(&format!("t{index}"), 1, &[]);
    }

    let mut owners: Vec<ShardId> = machine.on(0, |broker| async move {
        let image = broker.image();
        image.topics().map(|topic| broker.owner(topic, 0)).collect()
    });
    owners.sort_unstable();
    assert_eq!(owners, (0..16).map(ShardId).collect::<Vec<_>>());
}

#[test]
fn moved_partitions_keep_their_records_and_producers() {
    let mut machine = machine_with_topic(2, 4);
    for partition in 0..4 {
        let first = idempotent_batch(7, 0, 0, &["a"]);
        machine.produce(0, "t", partition, -1, first).unwrap();
    }

    place(&mut machine, 1, 4);
    assert_eq!(owners(&mut machine), [1, 2, 3, 0]);

    for partition in 0..4 {
        let retry = idempotent_batch(7, 0, 0, &["a"]);
        let produced = machine.produce(1, "t", partition, -1, retry).unwrap();
        assert_eq!(produced.base_offset, 0);
        let next = idempotent_batch(7, 0, 1, &["b"]);
        machine.produce(1, "t", partition, -1, next).unwrap();
        assert_eq!(machine.values("t", partition, 0), ["a", "b"]);
    }
}

#[test]
fn pipelined_produces_succeed_in_order_during_moves() {
    const RECORDS: usize = 400;
    for seed in 0..8 {
        let mut machine = machine_with_topic(seed, 1);

        // Without sequence numbers, only the broker keeps these batches in order.
        let producing = machine.begin(seed as u16 % SHARDS, |broker| async move {
            let topic = broker.image().resolve_name("t");
            let mut submitted = Vec::new();
            for index in 0..RECORDS {
                let batches = vec![(0, batch(&[&index.to_string()]))];
                submitted.push(produce_request(topic, -1, batches).submit(&broker).await);
                tailwater_shards::sleep(Duration::from_micros(700)).await;
            }
            for produce in submitted {
                produce.wait_for_results().await.remove(0).unwrap();
            }
        });
        for first in (1..).take_while(|_| !producing.is_done()) {
            let call = begin_placing(&mut machine, first, 1);
            machine.finish(call);
            machine.sim.run_for(Duration::from_millis(20));
        }

        assert!(total(&mut machine, Counter::PartitionMoves) >= 3);
        let expected: Vec<String> = (0..RECORDS).map(|index| index.to_string()).collect();
        let mut values = Vec::new();
        while values.len() < RECORDS {
            values.extend(machine.values("t", 0, values.len() as i64));
        }
        assert_eq!(values, expected, "seed {seed}");
    }
}

#[test]
fn waiting_fetch_survives_moves() {
    for session_epoch in [-1, 0] {
        let mut machine = machine_with_topic(3, 1);
        let request = FetchRequest {
            max_wait: 60 * SECOND,
            session_epoch,
            ..fetch_request(&[("t", 0, 0)])
        };
        let fetching = machine.begin_fetch(3, request);

        // The partition also returns to the shard on which the fetch first watched it.
        let first_owner = owners(&mut machine)[0];
        place(&mut machine, first_owner + 1, 1);
        place(&mut machine, first_owner, 1);
        assert_eq!(total(&mut machine, Counter::PartitionMoves), 2);
        assert!(!fetching.is_done());

        machine.produce(0, "t", 0, -1, batch(&["a"])).unwrap();
        machine.sim.run_for(SECOND);
        assert!(fetching.is_done());
        let fetched = machine.finish(fetching).partitions.remove(0);
        assert_eq!(fetched.error, None);
        assert_eq!(values_of(&fetched.records), ["a"]);
    }
}

#[test]
fn power_cut_at_any_point_of_a_move_loses_nothing() {
    for step in 0..120 {
        let mut machine = machine_with_topic(step, 2);
        place(&mut machine, 2, 1);
        for partition in 0..2 {
            machine
                .produce(0, "t", partition, -1, batch(&["a"]))
                .unwrap();
        }

        // Move to a lower or a higher shard, because recovery reads their checkpoints in order.
        let target = if step % 2 == 0 { 1 } else { 3 };
        begin_placing(&mut machine, target, 1);
        machine.sim.run_for(Duration::from_micros(step * 100));
        let producing = machine.begin_produce(0, "t", -1, vec![(0, batch(&["b"]))]);
        machine.sim.run_for(Duration::from_micros(step * 150));
        let is_acknowledged = producing.is_done();
        machine.restart_after_power_cut(1 + (step % 5) as u16);

        let values = machine.values("t", 0, 0);
        assert!(
            values == ["a", "b"] || (values == ["a"] && !is_acknowledged),
            "step {step}: {values:?}"
        );
        assert_eq!(machine.values("t", 1, 0), ["a"], "step {step}");
    }
}

#[test]
fn move_mutants_are_detected() {
    let power_cuts = power_cut_at_any_point_of_a_move_loses_nothing;
    let tests: [(Mutant, fn()); 5] = [
        (Mutant::MoveNotCheckpointed, power_cuts),
        (Mutant::CheckpointRankIgnored, power_cuts),
        (
            Mutant::ProducersNotMoved,
            moved_partitions_keep_their_records_and_producers,
        ),
        (
            Mutant::ProducesNotPaused,
            pipelined_produces_succeed_in_order_during_moves,
        ),
        (
            Mutant::WatchNotRenewedAfterMove,
            waiting_fetch_survives_moves,
        ),
    ];
    for (bug, test) in tests {
        mutant::set(Some(bug));
        let result = catch_unwind(test);
        mutant::set(None);
        assert!(result.is_err(), "{bug:?} must be detected");
    }
}

#[test]
fn move_waits_until_the_disk_has_space() {
    let mut machine = machine_with_topic(4, 1);
    machine.produce(0, "t", 0, -1, batch(&["a"])).unwrap();
    let first_owner = owners(&mut machine)[0];

    let used = machine.sim.disk_used_bytes();
    let faults = machine.sim.faults();
    faults.disk_bytes(used + DISK_RESERVE_BYTES / 2);
    machine.sim.run_for(2 * SECOND);
    place(&mut machine, first_owner + 1, 1);
    assert_eq!(owners(&mut machine), [first_owner]);
    assert_eq!(machine.values("t", 0, 0), ["a"]);

    machine.sim.faults().disk_bytes(1 << 30);
    machine.sim.run_for(5 * SECOND);
    assert_eq!(owners(&mut machine), [(first_owner + 1) % SHARDS]);
    machine.produce(0, "t", 0, -1, batch(&["b"])).unwrap();
    assert_eq!(machine.values("t", 0, 0), ["a", "b"]);
}

#[test]
fn topic_that_is_deleted_during_its_move_stays_deleted() {
    for step in 0..40 {
        let mut machine = machine_with_topic(step, 2);
        machine.produce(0, "t", 0, -1, batch(&["old"])).unwrap();
        let first_owner = owners(&mut machine)[0];

        let call = begin_placing(&mut machine, first_owner + 1, 2);
        machine.finish(call);
        machine.sim.run_for(Duration::from_micros(step * 300));
        machine.delete("t").unwrap();
        machine.create("t", 1, &[]);
        machine.produce(0, "t", 0, -1, batch(&["new"])).unwrap();
        machine.sim.run_for(SECOND);

        machine.restart_after_power_cut(SHARDS);
        assert_eq!(machine.values("t", 0, 0), ["new"], "step {step}");
    }
}

#[test]
fn repeated_full_fetch_follows_its_partitions() {
    let mut machine = machine_with_topic(1, 8);
    let implicit = std::rc::Rc::default();
    let wanted: Vec<_> = (0..8).map(|partition| ("t", partition, 0)).collect();
    let mut request = FetchRequest {
        max_wait: 60 * SECOND,
        ..fetch_request(&wanted)
    };

    // The partitions move alternately between two fetches, and while one waits.
    for (index, (first, width)) in [(1, 4), (2, 1), (0, 2), (3, 4), (1, 1)].iter().enumerate() {
        let moves_first = index % 2 == 1;
        if moves_first {
            place(&mut machine, *first, *width);
        }
        let waiting = machine.begin_fetch_with(0, &implicit, request.clone());
        if !moves_first {
            place(&mut machine, *first, *width);
        }
        machine.sim.run_for(SECOND);
        assert!(!waiting.is_done());

        let produced = machine.produce(0, "t", index as i32, -1, batch(&["a"]));
        produced.unwrap();
        machine.sim.run_for(SECOND);
        assert!(waiting.is_done());
        let outcome = machine.finish(waiting);
        assert_eq!(values_of(&outcome.partitions[index].records), ["a"]);
        request.partitions[index].fetch_offset = 1;
    }
}

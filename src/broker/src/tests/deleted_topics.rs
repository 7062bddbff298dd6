//! State that refers to a deleted topic must not apply to a new topic of the same name.

use std::time::Duration;

use tailwater_group::{DeleteOffsets, Reply, Request};

use super::groups::{ask, commit};
use super::harness::SimMachine;
use super::transactions::{Producer, commit_offset, committed, group_offset, machine};
use crate::transaction::State;

const RESTARTS: [fn(&mut SimMachine, u16); 3] = [
    SimMachine::restart_after_kill,
    SimMachine::restart_after_power_cut,
    SimMachine::restart_cleanly,
];

fn recreate_topic(machine: &mut SimMachine) {
    machine.delete("t").unwrap();
    machine.create("t", 4, &[]);
}

fn end_transaction(machine: &mut SimMachine, producer: &mut Producer, commits: bool) {
    producer.end(machine, commits);
    machine.sim.run_for(Duration::from_millis(100));
}

/// Starts a transaction that commits offset 3 of `t-0`.
fn with_pending_offset(seed: u64) -> (SimMachine, Producer) {
    let mut machine = machine(seed);
    let producer = Producer::new(&mut machine, "a");
    assert_eq!(commit_offset(&mut machine, &producer, 3), Ok(vec![Ok(())]));
    (machine, producer)
}

#[test]
fn pending_offset_is_dropped_with_its_topic() {
    let (mut machine, mut producer) = with_pending_offset(1);
    recreate_topic(&mut machine);
    assert_eq!(group_offset(&mut machine), Ok(-1), "before the commit");
    end_transaction(&mut machine, &mut producer, true);
    assert_eq!(group_offset(&mut machine), Ok(-1), "after the commit");
}

#[test]
fn pending_offset_stays_dropped_across_a_restart_at_any_step() {
    for (seed, restart) in (10..).zip(RESTARTS) {
        for restart_before in 0..4 {
            let (mut machine, mut producer) = with_pending_offset(seed);
            for step in 0..4 {
                if step == restart_before {
                    restart(&mut machine, 2);
                }
                match step {
                    0 => machine.delete("t").unwrap(),
                    1 => machine.create("t", 4, &[]),
                    2 => end_transaction(&mut machine, &mut producer, true),
                    _ => assert_eq!(group_offset(&mut machine), Ok(-1), "{restart_before}"),
                }
            }
        }
    }
}

#[test]
fn same_transaction_can_commit_an_offset_of_the_recreated_topic() {
    for (seed, restart) in (20..).zip(RESTARTS) {
        let (mut machine, mut producer) = with_pending_offset(seed);
        recreate_topic(&mut machine);
        assert_eq!(commit_offset(&mut machine, &producer, 1), Ok(vec![Ok(())]));
        restart(&mut machine, 2);
        end_transaction(&mut machine, &mut producer, true);
        assert_eq!(group_offset(&mut machine), Ok(1));
        restart(&mut machine, 2);
        assert_eq!(group_offset(&mut machine), Ok(1));
    }
}

#[test]
fn offset_delete_drops_a_pending_offset() {
    let (mut machine, mut producer) = with_pending_offset(2);
    let delete = Request::DeleteOffsets(DeleteOffsets {
        group: "g".into(),
        topics: vec![("t".into(), vec![0])],
    });
    let deleted = machine.on(0, |broker| async move { ask(&broker, "g", delete).await });
    assert_eq!(deleted, Ok(Reply::OffsetsDeleted(Ok(vec![Ok(())]))));
    end_transaction(&mut machine, &mut producer, true);
    assert_eq!(group_offset(&mut machine), Ok(-1));
    machine.restart_after_kill(2);
    assert_eq!(group_offset(&mut machine), Ok(-1));
}

#[test]
fn committed_offset_is_dropped_even_if_the_broker_is_killed_after_the_delete() {
    for (seed, retention_ms) in (30..40).zip([None, Some(3_600_000)].into_iter().cycle()) {
        let mut machine = machine(seed);
        let Request::Commit(mut request) = commit("g", -1, "", 3) else {
            unreachable!()
        };
        request.retention_ms = retention_ms;
        let result = machine.on(0, |broker| async move {
            broker.ensure_group_coordinators().await.unwrap();
            ask(&broker, "g", Request::Commit(request)).await
        });
        assert_eq!(result, Ok(Reply::Committed(vec![Ok(())])));
        machine.delete("t").unwrap();
        machine.restart_after_power_cut(2);
        machine.create("t", 4, &[]);
        assert_eq!(group_offset(&mut machine), Ok(-1));
    }
}

/// As in Kafka, the transaction marker is written to whichever topic has the name when the
/// transaction ends.
#[test]
fn open_transaction_ends_in_the_recreated_topic() {
    for commits in [true, false] {
        let mut machine = machine(3);
        let mut producer = Producer::new(&mut machine, "a");
        producer.produce(&mut machine, 0, "old");
        recreate_topic(&mut machine);
        assert_eq!(committed(&mut machine, 0), (vec![], 0));
        producer.produce(&mut machine, 1, "new");
        machine.restart_after_kill(2);
        end_transaction(&mut machine, &mut producer, commits);
        let state = producer.state(&mut machine);
        assert!(matches!(
            state,
            State::CompleteCommit | State::CompleteAbort
        ));
        assert_eq!(committed(&mut machine, 0), (vec![], 1));
        let values = commits.then(|| "new".to_owned()).into_iter().collect();
        assert_eq!(committed(&mut machine, 1), (values, 2));
    }
}

//! Each partition decides what is committed. These tests give one partition a follower that does
//! not report, which holds back its high watermark although the shard's WAL is durable.

use std::rc::Rc;
use std::time::Duration;

use futures_util::FutureExt;
use tailwater_metadata::{PartitionState, TRANSACTIONS_TOPIC, error_code as code};
use tailwater_partition::{Acks, FollowerFetch, Partition, PartitionError, ReplicaContext, Role};
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::sim::{IoKind, Matching};
use tailwater_storage::TopicPartition;
use tailwater_transaction::{TransactionCoordinatorShard, TransactionError};

use super::harness::*;
use super::transactions::{Producer, committed};
use crate::produce::PartOutcome;
use crate::transaction::State;
use crate::{code_of, coordinator};

const LEADER: i32 = 1;
const FOLLOWER: i32 = 2;
/// Far longer than an fsync, and shorter than the produce timeout.
const A_WHILE: Duration = Duration::from_millis(200);
const PARTITIONS: i32 = 4;

/// Starts two shards with the topic `t`, and one partition for all transactional IDs.
fn machine(seed: u64) -> SimMachine {
    let settings = [
        ("transaction.state.log.num.partitions", "1"),
        ("offsets.topic.num.partitions", "1"),
    ];
    let mut machine = SimMachine::with(seed, 2, &settings);
    machine.create("t", PARTITIONS, &[]);
    machine
}

fn owner(machine: &mut SimMachine, topic: &'static str, index: i32) -> u16 {
    machine.on(0, async move |broker| {
        broker.owner(broker.image().topic(topic).unwrap(), index).0
    })
}

/// Calls `action` with a partition, on the shard that owns it.
fn with_partition<T: 'static>(
    machine: &mut SimMachine,
    topic: &'static str,
    index: i32,
    action: impl FnOnce(Rc<Partition>) -> T + 'static,
) -> T {
    let shard = owner(machine, topic, index);
    machine.on(shard, async move |broker| {
        let tp = TopicPartition::new(broker.image().topic(topic).unwrap().id, index);
        let partition = broker.inner.partitions.borrow().find(tp).unwrap();
        action(partition)
    })
}

/// Gives a partition an in-sync follower that does not replicate anything new.
fn hold_back(machine: &mut SimMachine, topic: &'static str, index: i32) {
    let image = machine.on(0, async |broker| broker.image());
    with_partition(machine, topic, index, |partition| {
        partition.set_role(Role::Replica(ReplicaContext::new(LEADER, image)));
        partition.apply_state(&state(partition.leader_epoch(), &[LEADER, FOLLOWER]));
    });
}

/// Returns a state in the given leader epoch, which the first member of `isr` leads.
fn state(leader_epoch: i32, isr: &[i32]) -> PartitionState {
    PartitionState {
        partition_epoch: 2 * leader_epoch,
        ..PartitionState::new([LEADER, FOLLOWER][..].into(), isr.into(), leader_epoch)
    }
}

/// Starts the next leader epoch, which the first member of `isr` leads.
fn elect(partition: &Partition, isr: &[i32]) {
    partition.apply_state(&state(partition.leader_epoch() + 1, isr));
}

/// Reports that the follower has replicated the records below `end_offset`.
fn replicate(machine: &mut SimMachine, topic: &'static str, index: i32, end_offset: i64) {
    with_partition(machine, topic, index, move |partition| {
        let fetch = FollowerFetch {
            broker_id: FOLLOWER,
            broker_epoch: 1,
            offset: end_offset.min(partition.log_end()),
            log_start: 0,
        };
        partition.record_follower_fetch(fetch).unwrap();
    });
}

pub(super) fn log_ends(machine: &mut SimMachine) -> Vec<i64> {
    let log_end = |index| with_partition(machine, "t", index, |partition| partition.log_end());
    (0..PARTITIONS).map(log_end).collect()
}

fn codes(outcomes: Vec<PartOutcome>) -> Vec<i16> {
    let code = |outcome: PartOutcome| code_of(&outcome.map_err(|rejection| rejection.error));
    outcomes.into_iter().map(code).collect()
}

#[test]
fn held_back_partition_times_out_while_others_acknowledge() {
    // Cover each position in the request, on the connection's shard and on the other one.
    for held in 0..PARTITIONS {
        let mut machine = machine(1);
        hold_back(&mut machine, "t", held);
        let batches = (0..PARTITIONS).map(|index| (index, batch(&["a"])));
        let all = machine.begin_produce(0, "t", -1, batches.collect());
        machine.sim.run_for(A_WHILE);

        for other in (0..PARTITIONS).filter(|index| *index != held) {
            machine.produce(0, "t", other, -1, batch(&["b"])).unwrap();
            assert_eq!(machine.values("t", other, 0), ["a", "b"]);
        }
        machine
            .produce(0, "t", held, 1, batch(&["b"]))
            .expect("acks=1 needs no follower");
        assert!(machine.values("t", held, 0).is_empty());
        assert!(!all.is_done());

        let expected = |index| {
            if index == held {
                code::REQUEST_TIMED_OUT
            } else {
                code::NONE
            }
        };
        assert_eq!(
            codes(machine.finish(all)),
            Vec::from_iter((0..PARTITIONS).map(expected))
        );
        replicate(&mut machine, "t", held, 2);
        assert_eq!(machine.values("t", held, 0), ["a", "b"]);
    }
}

#[test]
fn produces_and_fetches_complete_as_the_follower_advances() {
    let mut machine = machine(2);
    hold_back(&mut machine, "t", 0);
    let mut produce = |sequence, value| {
        let batch = idempotent_batch(7, 0, sequence, &[value]);
        let call = machine.begin_produce(0, "t", -1, vec![(0, batch)]);
        machine.sim.run_for(A_WHILE / 4);
        call
    };
    let first = produce(0, "a");
    let second = produce(1, "b");
    let retry_of_first = produce(0, "a");
    let mut request = fetch_request(&[("t", 0, 0)]);
    request.max_wait = 60 * SECOND;
    let fetch = machine.begin_fetch(1, request);
    machine.sim.run_for(A_WHILE);
    assert!(!first.is_done() && !retry_of_first.is_done() && !fetch.is_done());

    replicate(&mut machine, "t", 0, 1);
    machine.sim.run_for(A_WHILE);
    assert!(first.is_done() && retry_of_first.is_done() && fetch.is_done() && !second.is_done());
    assert_eq!(
        values_of(&machine.finish(fetch).partitions[0].records),
        ["a"]
    );

    replicate(&mut machine, "t", 0, 2);
    for call in [first, second, retry_of_first] {
        assert_eq!(codes(machine.finish(call)), [code::NONE]);
    }
}

#[test]
fn follower_alone_does_not_commit() {
    let mut machine = machine(3);
    hold_back(&mut machine, "t", 0);
    machine
        .sim
        .faults()
        .slow(Matching::kind(IoKind::Write).on(".wal"), 1, 3 * A_WHILE);
    let produce = machine.begin_produce(0, "t", -1, vec![(0, batch(&["a"]))]);
    machine.sim.run_for(A_WHILE);
    replicate(&mut machine, "t", 0, 1);
    machine.sim.run_for(A_WHILE);
    assert!(!produce.is_done() && machine.values("t", 0, 0).is_empty());
    assert_eq!(codes(machine.finish(produce)), [code::NONE]);
}

#[test]
fn pending_produce_ends_when_role_or_topic_changes() {
    let code_after = |change: fn(&mut SimMachine)| {
        let mut machine = machine(4);
        hold_back(&mut machine, "t", 0);
        let produce = machine.begin_produce(0, "t", -1, vec![(0, batch(&["a"]))]);
        machine.sim.run_for(A_WHILE);
        change(&mut machine);
        machine.sim.run_for(A_WHILE);
        assert!(produce.is_done());
        codes(machine.finish(produce))[0]
    };
    let shrink_isr = |machine: &mut _| {
        with_partition(machine, "t", 0, |partition| {
            let mut shrunk = state(partition.leader_epoch(), &[LEADER]);
            shrunk.partition_epoch += 1;
            partition.apply_state(&shrunk);
        });
    };
    assert_eq!(code_after(shrink_isr), code::NONE);
    let resign_and_return = |machine: &mut _| {
        with_partition(machine, "t", 0, |partition| {
            elect(&partition, &[FOLLOWER]);
            elect(&partition, &[LEADER]);
        });
    };
    assert_eq!(code_after(resign_and_return), code::NOT_LEADER_OR_FOLLOWER);
    assert_eq!(
        code_after(|machine| machine.delete("t").unwrap()),
        code::UNKNOWN_TOPIC_OR_PARTITION
    );
}

#[test]
fn follower_commits_nothing() {
    let mut machine = machine(8);
    hold_back(&mut machine, "t", 0);
    let batch = idempotent_batch(7, 0, 0, &["a"]);
    machine.produce(0, "t", 0, 1, batch.clone()).unwrap();
    machine.sim.run_for(A_WHILE);
    let committed = with_partition(&mut machine, "t", 0, |partition| {
        elect(&partition, &[FOLLOWER, LEADER]);
        partition.wait_committed(1, Acks::Durable).now_or_never()
    });
    assert_eq!(committed, Some(Err(PartitionError::WrongRole)));
    assert!(machine.values("t", 0, 0).is_empty());

    // Back as the leader, it must not acknowledge a retry of the record that no follower has.
    with_partition(&mut machine, "t", 0, |partition| {
        elect(&partition, &[LEADER, FOLLOWER])
    });
    let retry = machine.produce(0, "t", 0, -1, batch);
    assert_eq!(codes(vec![retry]), [code::REQUEST_TIMED_OUT]);
}

/// Starts a transaction with one record in each partition of `t`, which is spread over both shards.
fn open_transaction(machine: &mut SimMachine) -> Producer {
    let mut producer = Producer::new(machine, "a");
    for index in 0..PARTITIONS {
        producer.produce(machine, index, "x");
    }
    producer
}

/// Commits a transaction while the coordinator's partition is held back. Returns the number of
/// markers that were appended before the decision was committed.
fn markers_before_decision(seed: u64) -> i64 {
    let mut machine = machine(seed);
    let producer = open_transaction(&mut machine);
    hold_back(&mut machine, TRANSACTIONS_TOPIC, 0);
    let end = producer.begin_end(&mut machine, true);
    machine.sim.run_for(5 * SECOND);
    assert!(
        !end.is_done(),
        "EndTxn waits for its decision to be committed"
    );
    let early = log_ends(&mut machine).iter().map(|end| end - 1).sum();

    replicate(&mut machine, TRANSACTIONS_TOPIC, 0, i64::MAX);
    machine.finish(end).unwrap();
    machine.sim.run_for(A_WHILE);
    for index in 0..PARTITIONS {
        assert_eq!(committed(&mut machine, index), (vec!["x".to_owned()], 2));
    }
    early
}

#[test]
fn no_marker_precedes_its_decision() {
    for seed in 0..4 {
        assert_eq!(markers_before_decision(seed), 0);
    }
    for bug in [
        Mutant::WalOrderTrustedWithReplicas,
        Mutant::MarkersBeforeDecision,
    ] {
        mutant::set(Some(bug));
        assert!(markers_before_decision(0) > 0, "{bug:?} must be detected");
        mutant::set(None);
    }
}

#[test]
fn only_unreplicated_partition_gets_marker_with_the_decision() {
    let mut machine = machine(5);
    let producer = open_transaction(&mut machine);
    let shard = owner(&mut machine, TRANSACTIONS_TOPIC, 0);
    let local: Vec<_> = (0..PARTITIONS)
        .filter(|index| owner(&mut machine, "t", *index) == shard)
        .collect();
    let [replicated, unreplicated] = local[..] else {
        panic!("each shard owns two partitions, not {local:?}");
    };
    // Its follower could copy a marker, and survive a leader that loses the decision with its
    // unsynced WAL.
    hold_back(&mut machine, "t", replicated);
    machine
        .sim
        .faults()
        .slow(Matching::kind(IoKind::Write).on(".wal"), 1, SECOND);
    let end = producer.begin_end(&mut machine, true);
    machine.sim.run_for(A_WHILE);
    let expected = (0..PARTITIONS).map(|index| 1 + i64::from(index == unreplicated));
    assert_eq!(log_ends(&mut machine), Vec::from_iter(expected));

    // The transaction completes only once every marker is committed.
    machine.finish(end).unwrap();
    machine.sim.run_for(A_WHILE);
    assert_eq!(producer.state(&mut machine), State::PrepareCommit);
    replicate(&mut machine, "t", replicated, 2);
    machine.sim.run_for(A_WHILE);
    assert_eq!(producer.state(&mut machine), State::CompleteCommit);
}

#[test]
fn no_batch_precedes_the_addition_of_its_partition() {
    let batches_before_addition = |index| {
        let mut machine = machine(6);
        let mut producer = Producer::new(&mut machine, "a");
        hold_back(&mut machine, TRANSACTIONS_TOPIC, 0);
        let produce = producer.begin_produce(&mut machine, index, "x");
        machine.sim.run_for(A_WHILE);
        let early: i64 = log_ends(&mut machine).iter().sum();
        replicate(&mut machine, TRANSACTIONS_TOPIC, 0, i64::MAX);
        machine.finish(produce).unwrap();
        early
    };
    let total = || (0..PARTITIONS).map(batches_before_addition).sum::<i64>();
    assert_eq!(total(), 0);
    mutant::set(Some(Mutant::WalOrderTrustedWithReplicas));
    assert!(total() > 0, "the mutant must be detected");
    mutant::set(None);
}

#[test]
fn coordinator_runs_only_while_its_partition_leads() {
    let mut machine = machine(7);
    let producer = open_transaction(&mut machine);
    let shard = owner(&mut machine, TRANSACTIONS_TOPIC, 0);
    hold_back(&mut machine, TRANSACTIONS_TOPIC, 0);
    let describe_as = |machine: &mut SimMachine, leader| {
        with_partition(machine, TRANSACTIONS_TOPIC, 0, move |partition| {
            elect(&partition, &[leader])
        });
        machine.on(shard, async |broker| {
            coordinator::follow_leadership::<TransactionCoordinatorShard>(&broker.inner);
            broker.describe_transaction("a".into()).await.err()
        })
    };
    assert_eq!(
        describe_as(&mut machine, FOLLOWER),
        Some(TransactionError::NotCoordinator)
    );
    assert_eq!(
        describe_as(&mut machine, LEADER),
        Some(TransactionError::CoordinatorLoadInProgress)
    );
    assert_eq!(producer.state(&mut machine), State::Ongoing);
}

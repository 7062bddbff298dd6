//! Elections after all replicas have stopped, when one of them has lost records and cannot know it.

use tailwater_shards::Counter;
use tailwater_shards::sim::DiskBackup;
use tailwater_sim::cluster::{ClusterSpec, Election, SimCluster};

use crate::scenario::*;

type Fault = fn(&mut SimCluster, i32);

const START_ORDERS: [[i32; 3]; 6] = [
    [1, 2, 3],
    [1, 3, 2],
    [2, 1, 3],
    [2, 3, 1],
    [3, 1, 2],
    [3, 2, 1],
];
const VALUES: [&str; 2] = ["first", "last"];

/// Starts a cluster with the record `first` on `replicas`.
fn start_on(spec: ClusterSpec, replicas: &[i32]) -> SimCluster {
    let mut cluster = SimCluster::started(seed(), spec);
    cluster.check_interval = ms(10);
    cluster.create_topic(TOPIC, &[replicas], &[]);
    cluster.produce(TOPIC, 0, "first");
    cluster
}

/// Commits and consumes the record `last`.
fn commit_last(cluster: &mut SimCluster) {
    cluster.wait_until_in_sync();
    cluster.produce(TOPIC, 0, "last");
    assert_eq!(cluster.values(PARTITION), VALUES);
}

/// Crashes all nodes just after the record `last`, whose write is then damaged on `damaged`.
fn crash_and_damage(cluster: &mut SimCluster, crash: Fault, damaged: &[i32]) {
    commit_last(cluster);
    for node in cluster.node_ids() {
        crash(cluster, node);
    }
    for node in damaged {
        cluster.damage_last_writes(*node);
    }
}

/// Copies the disk of a node, which then runs again.
fn take_snapshot(cluster: &mut SimCluster, node: i32) -> DiskBackup {
    let leader = cluster.wait_for_leader(TOPIC, 0, &[]);
    cluster.power_off(node);
    let snapshot = cluster.machine(node).back_up_disk();
    cluster.start(node);
    cluster.wait_until_ready();
    cluster.wait_until_in_sync();
    cluster.move_leader(TOPIC, 0, leader);
    snapshot
}

/// Gives a node a snapshot that counts as many startups as its disk, like one that was taken while
/// the node ran. The controller cannot recognize such a snapshot.
fn restore_snapshot(cluster: &mut SimCluster, node: i32, snapshot: &DiskBackup) {
    cluster.restore_unnoticed(node, snapshot);
    cluster.start_and_kill(node);
}

/// Starts nodes with gaps in which the sessions of the absent nodes expire.
fn start_in_order(cluster: &mut SimCluster, order: &[i32]) {
    for node in order {
        cluster.start(*node);
        cluster.run_for(ms(1500));
    }
}

fn total(cluster: &SimCluster, counter: Counter) -> u64 {
    let nodes = cluster.node_ids();
    nodes.map(|node| cluster.counter(node, counter)).sum()
}

/// Checks that the log is complete, that no offset is used again, and that no loss is counted.
fn check_nothing_is_lost(cluster: &mut SimCluster) {
    assert_eq!(cluster.produce(TOPIC, 0, "next"), 2);
    cluster.check_log(&["first", "last", "next"]);
    assert_eq!(total(cluster, Counter::CommittedTruncations), 0);
    assert_eq!(total(cluster, Counter::AcknowledgedRecordsTruncated), 0);
}

fn check_damage_in_any_start_order(damaged: i32) {
    for order in START_ORDERS {
        for crash in [SimCluster::kill, SimCluster::power_off] {
            let mut cluster = start_on(ClusterSpec::new(3), &[1, 2, 3]);
            crash_and_damage(&mut cluster, crash, &[damaged]);
            start_in_order(&mut cluster, &order);
            check_nothing_is_lost(&mut cluster);
        }
    }
}

#[test]
pub(crate) fn damaged_last_write_of_the_leader_loses_nothing_in_any_start_order() {
    check_damage_in_any_start_order(1);
}

#[test]
fn damaged_last_write_of_a_follower_loses_nothing_in_any_start_order() {
    check_damage_in_any_start_order(2);
    check_damage_in_any_start_order(3);
}

#[test]
pub(crate) fn old_snapshot_loses_nothing_in_any_start_order() {
    for order in START_ORDERS {
        for (stale, crash) in [(1, SimCluster::power_off as Fault), (2, SimCluster::kill)] {
            let mut cluster = start_on(ClusterSpec::new(3), &[1, 2, 3]);
            let snapshot = take_snapshot(&mut cluster, stale);
            crash_and_damage(&mut cluster, crash, &[]);
            restore_snapshot(&mut cluster, stale, &snapshot);
            start_in_order(&mut cluster, &order);
            check_nothing_is_lost(&mut cluster);
        }
    }
}

/// The restored node and the voter that was down are a majority, and neither knows the last topic.
#[test]
pub(crate) fn old_snapshot_loses_nothing_beside_a_voter_that_was_down() {
    for [stale, down, intact] in START_ORDERS {
        let mut cluster = start_on(ClusterSpec::new(3), &[1, 2, 3]);
        let snapshot = take_snapshot(&mut cluster, stale);
        cluster.kill(down);
        cluster.wait_for_isr(TOPIC, 0, &[stale, intact]);
        cluster.produce(TOPIC, 0, "last");
        cluster.create_topic("late", &[&[stale, intact]], &[]);
        cluster.produce("late", 0, "only");

        cluster.kill(stale);
        cluster.kill(intact);
        restore_snapshot(&mut cluster, stale, &snapshot);
        start_in_order(&mut cluster, &[stale, down]);
        cluster.run_for(ms(7000));
        cluster.start(intact);
        check_nothing_is_lost(&mut cluster);
        assert_eq!(cluster.produce("late", 0, "next"), 1);
    }
}

/// The controller removes such a node from the ELR, but it may still be the last known leader.
#[test]
fn old_snapshot_that_lacks_a_startup_loses_nothing() {
    for order in START_ORDERS {
        let mut cluster = start_on(ClusterSpec::new(3), &[1, 2, 3]);
        let snapshot = take_snapshot(&mut cluster, 1);
        crash_and_damage(&mut cluster, SimCluster::kill, &[]);
        cluster.restore_unnoticed(1, &snapshot);
        start_in_order(&mut cluster, &order);
        check_nothing_is_lost(&mut cluster);
    }
}

/// A snapshot of a node that was shut down cleanly claims that nothing is missing.
#[test]
fn old_snapshot_loses_nothing_after_a_clean_shutdown() {
    for stop_order in [[A, B, C], [B, A, C], [C, B, A]] {
        let mut cluster = start();
        cluster.check_interval = ms(10);
        cluster.stop(A);
        let snapshot = take_snapshot(&mut cluster, A);
        commit_last(&mut cluster);
        for node in stop_order {
            cluster.stop(node);
        }

        // The controller must not see the additional startup.
        cluster.stop(CONTROLLER);
        cluster.restore_unnoticed(A, &snapshot);
        cluster.start(A);
        cluster.run_for(ms(500));
        cluster.stop(A);
        start_in_order(&mut cluster, &[CONTROLLER, A, stop_order[0].max(B)]);
        cluster.start_all();
        check_nothing_is_lost(&mut cluster);
    }
}

/// The intact node wins whether or not it is eligible, because its log extends the damaged one.
#[test]
fn one_intact_node_is_enough_if_the_third_never_returns() {
    for [damaged, intact, _] in START_ORDERS {
        let mut cluster = start_on(ClusterSpec::new(3), &[1, 2, 3]);
        crash_and_damage(&mut cluster, SimCluster::kill, &[damaged]);
        start_in_order(&mut cluster, &[damaged, intact]);
        assert_eq!(cluster.wait_for_leader(TOPIC, 0, &[]), intact);
        check_nothing_is_lost(&mut cluster);
        assert_eq!(total(&cluster, Counter::UnconfirmedElections), 0);
    }
}

#[test]
fn damaged_last_write_loses_nothing_on_five_nodes() {
    let spec = ClusterSpec {
        voters: 5,
        shards: vec![1, 2, 1, 3, 1],
        ..ClusterSpec::new(5)
    };
    for replicas in [&[1, 2, 3, 4, 5][..], &[4, 2, 5]] {
        for (damaged, order) in [
            (4, [4, 1, 3, 5, 2]),
            (5, [1, 2, 3, 5, 4]),
            (2, [5, 4, 3, 2, 1]),
        ] {
            let mut cluster = start_on(spec.clone(), replicas);
            crash_and_damage(&mut cluster, SimCluster::power_off, &[damaged]);
            start_in_order(&mut cluster, &order);
            check_nothing_is_lost(&mut cluster);
        }
    }
}

/// Leaves A and B in the ELR and C outside it, all stopped. A's last write is damaged.
fn stop_with_a_damaged() -> SimCluster {
    let mut cluster = start();
    cluster.check_interval = ms(10);
    cluster.kill(C);
    cluster.wait_for_isr(TOPIC, 0, &[A, B]);
    cluster.produce(TOPIC, 0, "last");
    cluster.kill(B);
    cluster.wait_for_isr(TOPIC, 0, &[A]);
    cluster.kill(A);
    cluster.wait_for_isr(TOPIC, 0, &[]);
    cluster.damage_last_writes(A);
    cluster
}

fn require_no_leader_for(cluster: &mut SimCluster, millis: u64) {
    cluster.require_for(ms(millis), "the election waits for B", |cluster| {
        cluster.leader(TOPIC, 0).is_none()
    });
}

/// C confirms A's short log, but it was not in sync.
#[test]
fn election_waits_for_the_second_eligible_replica() {
    let mut cluster = stop_with_a_damaged();
    cluster.start(A);
    cluster.start(C);
    require_no_leader_for(&mut cluster, 9000);
    assert_eq!(cluster.view(A).log_end, 1, "the last write is lost");
    cluster.start(B);
    assert_eq!(cluster.wait_for_leader(TOPIC, 0, &[]), B);
    check_nothing_is_lost(&mut cluster);
    assert_eq!(total(&cluster, Counter::UnconfirmedElections), 0);
}

#[test]
fn election_waits_for_the_second_eligible_replica_across_a_controller_restart() {
    let mut cluster = stop_with_a_damaged();
    cluster.start(A);
    require_no_leader_for(&mut cluster, 3000);
    cluster.kill(CONTROLLER);
    cluster.start(CONTROLLER);
    require_no_leader_for(&mut cluster, 5000);
    cluster.start(B);
    assert_eq!(cluster.wait_for_leader(TOPIC, 0, &[]), B);
    check_nothing_is_lost(&mut cluster);
}

#[test]
fn shorter_log_does_not_win_after_a_longer_one_was_reported() {
    for (fault, absence_ms) in [
        (SimCluster::kill as Fault, 3000),
        (SimCluster::stop, 3000),
        (SimCluster::kill, 15_000),
    ] {
        let mut cluster = stop_with_a_damaged();
        start_in_order(&mut cluster, &[B]);
        fault(&mut cluster, B);
        cluster.start(A);
        require_no_leader_for(&mut cluster, absence_ms);
        cluster.start(B);
        assert_eq!(cluster.wait_for_leader(TOPIC, 0, &[]), B);
        check_nothing_is_lost(&mut cluster);
    }
}

/// A has been running since the first election, but its log is still short.
#[test]
fn damaged_replica_does_not_win_when_the_winner_restarts() {
    let mut cluster = stop_with_a_damaged();
    cluster.partition(A, B);
    cluster.start(A);
    cluster.start(B);
    assert_eq!(cluster.wait_for_leader(TOPIC, 0, &[]), B);
    cluster.run_for(ms(500));
    cluster.kill(B);
    require_no_leader_for(&mut cluster, 3000);
    cluster.heal();
    cluster.start(B);
    assert_eq!(cluster.wait_for_leader(TOPIC, 0, &[]), B);
    check_nothing_is_lost(&mut cluster);
}

#[test]
fn election_on_one_copy_ends_the_wait_and_is_counted() {
    let mut cluster = stop_with_a_damaged();
    cluster.allow_data_loss(TOPIC);
    cluster.start(A);
    require_no_leader_for(&mut cluster, 9000);
    cluster.wait_until("the wait to end", ms(2000), |cluster| {
        cluster.leader(TOPIC, 0) == Some(A)
    });
    assert_eq!(total(&cluster, Counter::UnconfirmedElections), 1);

    cluster.append(A, "next");
    cluster.check_log(&["first", "next"]);
    assert_eq!(cluster.counter(B, Counter::AcknowledgedRecordsTruncated), 1);
}

/// Figure 8 of the Raft paper: a record of an early epoch is committed after another replica has
/// appended at its offset in a later epoch.
#[test]
pub(crate) fn diverging_log_with_a_later_epoch_does_not_win() {
    for returning in [&[B, A, C][..], &[B, A]] {
        let mut cluster = start();
        cluster.check_interval = ms(10);
        cluster.cut_off(B);
        cluster.append(A, "committed late");
        cluster.wait_for_view(C, "the record", |view| view.stored_end == 2);
        cluster.kill(A);
        assert_eq!(cluster.wait_for_leader(TOPIC, 0, &[A]), B);
        cluster.append(B, "only on B");
        cluster.append(B, "also only on B");
        cluster.kill(B);
        assert_eq!(cluster.wait_for_leader(TOPIC, 0, &[A, B]), C);

        cluster.start(A);
        cluster.wait_for_isr(TOPIC, 0, &[A, C]);
        cluster.wait_for_view(C, "the commit", |view| view.high_watermark == 2);
        assert_eq!(cluster.values(PARTITION), ["first", "committed late"]);
        cluster.kill(A);
        cluster.kill(C);
        cluster.wait_for_isr(TOPIC, 0, &[]);

        cluster.heal();
        start_in_order(&mut cluster, returning);
        let leader = cluster.wait_for_leader(TOPIC, 0, &[]);
        cluster.require(leader != B, "the diverging log does not win");
        cluster.check_log(&["first", "committed late"]);
    }
}

#[test]
fn unclean_election_chooses_the_longest_log() {
    let mut cluster = SimCluster::started(seed(), spec().with("min.insync.replicas", "1"));
    cluster.add_topic(&[]);
    cluster.allow_data_loss(TOPIC);
    for (node, isr, value) in [(B, &[A, C][..], "second"), (C, &[A], "only on A")] {
        cluster.kill(node);
        cluster.wait_for_isr(TOPIC, 0, isr);
        cluster.produce(TOPIC, 0, value);
    }
    cluster.kill(A);
    start_in_order(&mut cluster, &[B, C]);
    assert_eq!(cluster.leader(TOPIC, 0), None);

    cluster.elect(TOPIC, 0, Election::Unclean);
    assert_eq!(cluster.wait_for_leader(TOPIC, 0, &[]), C);
    cluster.check_log(&["first", "second"]);
}

//! Nodes that run with a corrupt replica, or with a data directory from a backup.

use tailwater_metadata::NO_LEADER;
use tailwater_shards::sim::DiskBackup;
use tailwater_sim::cluster::{ClusterSpec, Election, FetchFrom, Isolation, SimCluster, WAIT_MAX};

use crate::nodes::{directory_id, start_and_fail, wait_for_voters};
use crate::scenario::*;

/// Waits until the partition has no leader because A has reported its replica as lost, in leader epoch `epoch_min` or
/// later. Returns that epoch.
fn wait_for_report_of_a(cluster: &mut SimCluster, epoch_min: i32) -> i32 {
    let state = |cluster: &SimCluster| cluster.partition_state(TOPIC, 0).unwrap();
    cluster.wait_until("A to stop leading", WAIT_MAX, |cluster| {
        let state = state(cluster);
        state.leader == NO_LEADER
            && state.lost_replicas[..] == [A]
            && state.leader_epoch >= epoch_min
    });
    state(cluster).leader_epoch
}

/// Safety rule 10. A corrupt replica that remained the leader would keep the intact ones from being elected.
#[test]
fn unclean_election_does_not_leave_a_corrupt_replica_as_the_leader() {
    let mut cluster = start_with(spec(), &[("unclean.leader.election.enable", "true")]);
    cluster.produce(TOPIC, 0, "damaged");
    // The restart leaves the record only in a segment, where the damage is found by a read.
    cluster.stop(A);
    cluster.start(A);
    cluster.wait_until_in_sync();
    cluster.stop(A);
    cluster.corrupt_text(A, "", "damaged");
    cluster.start(A);
    cluster.wait_until_in_sync();
    cluster.move_leader(TOPIC, 0, A);
    for (node, isr) in [(C, &[A, B][..]), (B, &[A])] {
        cluster.kill(node);
        cluster.wait_for_isr(TOPIC, 0, isr);
    }
    let from = FetchFrom::new(0, Isolation::ReadUncommitted);
    let read = cluster.run(async move |client| client.fetch(any_epoch(A), PARTITION, from).await);
    assert!(read.is_err(), "{read:?}");
    let epoch = wait_for_report_of_a(&mut cluster, 0);

    // A is elected as the only running replica, and must repeat its report. Each step raises the leader epoch.
    cluster.elect(TOPIC, 0, Election::Unclean);
    wait_for_report_of_a(&mut cluster, epoch + 2);

    assert!(!cluster.partition_state(TOPIC, 0).unwrap().elr.contains(&C));
    cluster.start(C);
    assert_eq!(cluster.wait_for_leader(TOPIC, 0, &[A]), C);
    cluster.check_log(&["first", "damaged"]);
}

/// Stops a node to copy its disk, and starts it again.
fn back_up(cluster: &mut SimCluster, node: i32) -> DiskBackup {
    cluster.stop(node);
    cluster.power_off(node);
    let backup = cluster.machine(node).back_up_disk();
    cluster.start(node);
    cluster.wait_until_ready();
    backup
}

fn set_restored_flag(cluster: &mut SimCluster, node: i32, is_set: bool) {
    let config = cluster.config_mut(node).cluster.as_mut().unwrap();
    config.restored_from_backup = is_set;
}

/// With its old vote, the restored node and a lagging voter would be a majority that lacks a committed entry.
#[test]
pub(crate) fn node_restored_from_a_backup_votes_only_with_a_new_identity() {
    let mut cluster = SimCluster::started(seed(), ClusterSpec::new(3));
    let controller = cluster.controller();
    let restored = controller % 3 + 1;
    let lagging = restored % 3 + 1;
    let old_id = directory_id(&cluster, restored);
    let backup = back_up(&mut cluster, restored);
    assert_eq!(cluster.controller(), controller);
    cluster.partition(lagging, controller);
    let created = cluster.run(async move |client| {
        let replicas: &[i32] = &[controller];
        client
            .create_topic(controller, TOPIC, &[replicas], &[])
            .await
    });
    assert_eq!(created, Ok(()));
    assert!(cluster.image(lagging).unwrap().topic(TOPIC).is_none());

    cluster.kill(controller);
    cluster.kill(restored);
    cluster.machine(restored).restore_disk(&backup);
    set_restored_flag(&mut cluster, restored, true);
    // The lagging voter still names the dead controller as its leader, so the restored node starts.
    cluster.start(restored);
    cluster.require_for(ms(5000), "the restored node forms no quorum", |cluster| {
        !cluster.is_ready(restored)
    });

    cluster.end_faults();
    cluster.wait_until_in_sync();
    assert_ne!(directory_id(&cluster, restored), old_id);
    wait_for_voters(&mut cluster, &[1, 2, 3]);
    assert!(cluster.image(restored).unwrap().topic(TOPIC).is_some());
}

#[test]
fn restored_node_keeps_its_metadata_log_if_no_other_voter_is_running() {
    let mut cluster = SimCluster::started(seed(), ClusterSpec::new(3));
    let id = directory_id(&cluster, 1);
    (1..=3).for_each(|node| cluster.kill(node));
    set_restored_flag(&mut cluster, 1, true);
    let failure = start_and_fail(&mut cluster, 1);
    assert!(
        failure.contains("--restored-from-backup needs"),
        "{failure}"
    );
    set_restored_flag(&mut cluster, 1, false);
    cluster.start_all();
    cluster.wait_until_ready();
    assert_eq!(directory_id(&cluster, 1), id);
}

//! Nodes that run with a corrupt replica, or with a data directory from a backup.

use std::path::PathBuf;

use tailwater_metadata::NO_LEADER;
use tailwater_record::{BatchBuilder, NewRecord};
use tailwater_shards::sim::DiskBackup;
use tailwater_shards::{Counter, wall_clock_ms};
use tailwater_sim::cluster::{
    ClusterSpec, CoordinatorKey, Election, FetchFrom, Isolation, SimCluster, WAIT_MAX, build_batch,
};

use crate::nodes::{start_and_fail, wait_for_voters};
use crate::scenario::*;

/// Waits until the partition has no leader because A has reported its replica as lost, in leader
/// epoch `epoch_min` or later. Returns that epoch.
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

/// Safety rule 10. A corrupt replica that remained the leader would keep the intact ones from being
/// elected.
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

    // A is elected as the only running replica, and must repeat its report. Each step raises the
    // leader epoch.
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

/// With its old vote, the restored node and a lagging voter would be a majority that lacks a
/// committed entry.
#[test]
pub(crate) fn node_restored_from_a_backup_votes_only_with_a_new_identity() {
    let mut cluster = SimCluster::started(seed(), ClusterSpec::new(3));
    let controller = cluster.controller();
    let restored = controller % 3 + 1;
    let lagging = restored % 3 + 1;
    let old_id = cluster.directory_id(restored);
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
    cluster.cluster_config_mut(restored).restored_from_backup = true;
    // The lagging voter still names the dead controller as its leader, so the restored node starts.
    cluster.start(restored);
    cluster.require_for(ms(5000), "the restored node forms no quorum", |cluster| {
        !cluster.is_ready(restored)
    });

    cluster.end_faults();
    cluster.wait_until_in_sync();
    assert_ne!(cluster.directory_id(restored), old_id);
    wait_for_voters(&mut cluster, &[1, 2, 3]);
    assert!(cluster.image(restored).unwrap().topic(TOPIC).is_some());
}

#[test]
fn restored_node_keeps_its_metadata_log_if_no_other_voter_is_running() {
    let mut cluster = SimCluster::started(seed(), ClusterSpec::new(3));
    let id = cluster.directory_id(1);
    (1..=3).for_each(|node| cluster.kill(node));
    cluster.cluster_config_mut(1).restored_from_backup = true;
    let failure = start_and_fail(&mut cluster, 1);
    assert!(
        failure.contains("--restored-from-backup needs"),
        "{failure}"
    );
    cluster.cluster_config_mut(1).restored_from_backup = false;
    cluster.start_all();
    cluster.wait_until_ready();
    assert_eq!(cluster.directory_id(1), id);
}

/// Stops A when its only copy of the record `damaged` is in a segment, and returns that file.
fn stop_with_segment() -> (SimCluster, PathBuf) {
    let mut cluster = start();
    cluster.check_interval = ms(50);
    cluster.produce(TOPIC, 0, "damaged");
    cluster.stop(A);
    cluster.start(A);
    cluster.wait_until_in_sync();
    cluster.stop(A);
    let mut paths = cluster.machine(A).files().into_iter().map(|(path, _)| path);
    let path = paths
        .find(|path| path.extension().is_some_and(|extension| extension == "log"))
        .unwrap();
    (cluster, path)
}

#[test]
fn damaged_segment_that_nobody_reads_is_copied_again() {
    let damages: [fn(&mut SimCluster, PathBuf); 3] = [
        |cluster, path| cluster.remove_file(A, path),
        |cluster, path| cluster.machine(A).faults().unreadable(&path, 0).unwrap(),
        |cluster, _| cluster.corrupt_text(A, "", "damaged"),
    ];
    for damage in damages {
        let (mut cluster, path) = stop_with_segment();
        damage(&mut cluster, path);
        cluster.start(A);
        cluster.wait_until("the damage to be found", WAIT_MAX, |cluster| {
            cluster.counter(A, Counter::CorruptPartitions) > 0
        });
        cluster.wait_until_in_sync();
        cluster.move_leader(TOPIC, 0, A);
        cluster.check_log(&["first", "damaged"]);
        assert_eq!(cluster.leader(TOPIC, 0), Some(A));
        let files = cluster.machine(A).files();
        assert!(
            files
                .iter()
                .any(|(path, _)| path.to_string_lossy().contains("quarantined")),
            "{files:?}"
        );
    }
}

/// Writes a value or a tombstone through A.
fn put(cluster: &mut SimCluster, key: &'static str, value: Option<&'static str>) {
    cluster.retry("write a key", async move |client| {
        let record = NewRecord {
            timestamp: wall_clock_ms(),
            key: Some(key.as_bytes()),
            value: value.map(str::as_bytes),
            headers: &[],
        };
        client
            .produce(
                A,
                PARTITION,
                -1,
                None,
                BatchBuilder::new().record(record).build(),
            )
            .await
    });
}

/// Gives the cleaner, which is due every 15 s, enough passes to remove expired tombstones and
/// markers.
fn compact(cluster: &mut SimCluster) {
    for _ in 0..4 {
        put(cluster, "filler", Some("x"));
        cluster.run_for(ms(16_000));
    }
}

#[test]
fn returning_replica_gets_the_tombstones_and_markers_that_it_missed() {
    for is_from_backup in [false, true] {
        let configs = [
            ("cleanup.policy", "compact"),
            ("segment.ms", "100"),
            ("delete.retention.ms", "0"),
            ("min.cleanable.dirty.ratio", "0"),
        ];
        let mut cluster = start_with(
            spec().with("transaction.state.log.replication.factor", "3"),
            &configs,
        );
        cluster.check_interval = ms(100);
        // This transaction times out while C is away.
        cluster.retry("begin a transaction", async |client| {
            let node = client
                .find_coordinator(CoordinatorKey::Transaction("id"))
                .await?;
            let session = client.init_producer(node, Some("id"), true).await?;
            client
                .produce(
                    A,
                    PARTITION,
                    -1,
                    Some(&session),
                    build_batch(session.batch(0), [("other", "aborted")]),
                )
                .await
        });
        let backup = back_up(&mut cluster, C);
        if !is_from_backup {
            cluster.kill(C);
        }
        put(&mut cluster, "key", None);
        compact(&mut cluster);
        if is_from_backup {
            cluster.kill(C);
            cluster.machine(C).restore_disk(&backup);
            cluster.cluster_config_mut(C).restored_from_backup = true;
        }
        cluster.start(C);
        cluster.wait_until_in_sync();
        compact(&mut cluster);
        cluster.move_leader(TOPIC, 0, C);
        let values = cluster.values(PARTITION);
        assert!(
            !values.is_empty() && values.iter().all(|value| value == "x"),
            "{values:?}"
        );
    }
}

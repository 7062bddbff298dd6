//! One node of three survives: what it serves, and how a new quorum is formed from it.

use tailwater_server::recover_quorum;
use tailwater_shards::sim::{CutKind, CutMoment};
use tailwater_sim::cluster::{
    ClusterSpec, Election, FetchFrom, Isolation, ResponseError, SimCluster, WAIT_MAX,
};
use tailwater_storage::StorageConfig;

use crate::nodes::{start_and_fail, wait_for_voters};
use crate::scenario::*;

/// Starts three voters with two committed records in a partition that node 1 leads.
fn start_three() -> SimCluster {
    let mut cluster = SimCluster::started(seed(), ClusterSpec::new(3));
    cluster.create_topic(TOPIC, &[&[1, 2, 3]], &[]);
    cluster.produce(TOPIC, 0, "first");
    cluster.produce(TOPIC, 0, "second");
    cluster.check_replicas_agree();
    cluster
}

/// Returns whether the command succeeded.
fn recover(cluster: &mut SimCluster, node: i32) -> bool {
    let result = cluster.run_offline(node, async || {
        recover_quorum(StorageConfig::new("/data"), false).await
    });
    result.map(|result| result.unwrap()).is_some()
}

fn producer_id(cluster: &mut SimCluster, node: i32) -> i64 {
    cluster
        .retry("get a producer ID", async move |client| {
            client.init_producer(node, None, false).await
        })
        .id
}

#[test]
fn survivor_is_not_ready_and_serves_only_committed_records() {
    for (survivor, fault) in
        [1, 2, 3]
            .into_iter()
            .zip([SimCluster::kill, SimCluster::kill, SimCluster::power_off])
    {
        let mut cluster = start_three();
        (1..=3)
            .filter(|node| *node != survivor)
            .for_each(|node| fault(&mut cluster, node));
        cluster.run_for(ms(13_000));
        assert!(!cluster.is_ready(survivor));
        let sent = cluster.send(survivor, 1, "rejected");
        assert_eq!(
            cluster.join(&sent),
            error(ResponseError::NotLeaderOrFollower)
        );
        let leader = cluster.retry("find the survivor", async |client| {
            client.find_leader(TOPIC, 0).await
        });
        assert_eq!(leader.node, survivor);
        cluster.run(async move |client| {
            let isolation = Isolation::ReadCommitted;
            assert_eq!(
                client.list_offset(leader, PARTITION, -2, isolation).await,
                Ok(0)
            );
            assert_eq!(
                client.list_offset(leader, PARTITION, -1, isolation).await,
                error(ResponseError::OffsetNotAvailable)
            );
            let beyond = error(ResponseError::NotLeaderOrFollower);
            for (offset, expected) in [(0, Ok(2)), (2, beyond), (9, beyond)] {
                let fetched = client
                    .fetch(leader, PARTITION, FetchFrom::new(offset, isolation))
                    .await;
                assert_eq!(fetched.map(|it| it.records.len()), expected);
            }
        });
        cluster.check_log(&["first", "second"]);
    }
}

#[test]
fn recovered_quorum_reuses_nothing_and_rejects_the_old_nodes_until_they_are_wiped() {
    let mut cluster = start_three();
    cluster.kill(2);
    // The survivor sees neither these epochs nor these producer IDs.
    cluster.move_leader(TOPIC, 0, 3);
    cluster.kill(1);
    cluster.start(1);
    cluster.wait_until_ready();
    let used = |cluster: &mut SimCluster, node| {
        [
            producer_id(cluster, node),
            cluster.broker_epoch(node),
            cluster.view(node).state.leader_epoch.into(),
        ]
    };
    let before = used(&mut cluster, 1);
    cluster.power_off_all();
    assert!(recover(&mut cluster, 2));
    cluster.start(2);
    assert_eq!(cluster.produce(TOPIC, 0, "third"), 2);
    assert!(
        used(&mut cluster, 2)
            .into_iter()
            .zip(before)
            .all(|(new, old)| new > old)
    );
    for node in [1, 3] {
        let failure = start_and_fail(&mut cluster, node);
        assert!(failure.contains("recovered without this node"), "{failure}");
        cluster.wipe(node);
        cluster.start(node);
        cluster.wait_until_ready();
        cluster.add_voter(node);
    }
    wait_for_voters(&mut cluster, &[1, 2, 3]);
    cluster.wait_until_in_sync();
    cluster.wipe(2);
    cluster.produce(TOPIC, 0, "fourth");
    cluster.check_log(&["first", "second", "third", "fourth"]);
}

#[test]
fn interrupted_recovery_can_be_repeated() {
    let mut cluster = start_three();
    let disks = cluster.snapshot_all();
    for nth in 1.. {
        cluster.restore_all(&disks);
        cluster
            .machine(1)
            .cut_at_io(nth, CutMoment::Completed, CutKind::PowerCut);
        let was_complete = recover(&mut cluster, 1);
        cluster.machine(1).cancel_cut();
        assert!(recover(&mut cluster, 1));
        cluster.start(1);
        assert_eq!(cluster.values(PARTITION), ["first", "second"]);
        if was_complete {
            return assert!(nth > 5);
        }
    }
}

#[test]
fn intact_broker_brings_its_partitions_into_the_recovered_cluster() {
    let mut cluster = SimCluster::started(seed(), ClusterSpec::new(4));
    cluster.create_topic(TOPIC, &[&[2, 4]], &[]);
    cluster.produce(TOPIC, 0, "first");
    cluster.power_off_all();
    assert!(recover(&mut cluster, 1));
    cluster.start(1);
    cluster.wait_until_ready();
    cluster.cluster_config_mut(4).restored_from_backup = true;
    cluster.start(4);
    // The preferred replica is back too, but empty.
    for node in [2, 3] {
        cluster.wipe(node);
    }
    cluster.start(2);
    cluster.wait_until_ready();
    cluster.elect(TOPIC, 0, Election::Unclean);
    cluster.check_log(&["first"]);
}

#[test]
fn replica_of_a_topic_that_the_survivor_never_knew_is_quarantined() {
    let mut cluster = start_three();
    cluster.stop(1);
    cluster.create_topic("late", &[&[2, 3]], &[]);
    cluster.produce("late", 0, "first");
    cluster.stop(2);
    cluster.power_off_all();
    assert!(recover(&mut cluster, 1));
    cluster.start(1);
    cluster.wait_until_ready();
    cluster.cluster_config_mut(2).restored_from_backup = true;
    cluster.start(2);
    cluster.wait_until("the quarantine", WAIT_MAX, |cluster| {
        let files = cluster.machine(2).files();
        files
            .iter()
            .any(|(path, _)| path.to_string_lossy().contains("quarantined"))
    });
}

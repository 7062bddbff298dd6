//! Decisions that become possible after the event that first called for them.

use super::diskless::{cluster_with_bucket, diskless};
use super::*;
use crate::config::MAINTENANCE_CONFIG;

fn degrade(cluster: &mut Cluster, ids: &[i32]) {
    for id in ids {
        cluster.heartbeat_with(*id, |request| request.is_degraded = true);
    }
}

/// Returns a cluster in which all brokers are degraded, and broker 3 has the diskless topic `t`.
fn all_degraded() -> Cluster {
    let mut cluster = cluster_with_bucket();
    cluster.create(diskless("t", 1)).unwrap();
    degrade(&mut cluster, &[1, 2, 3]);
    cluster.assert_partition(3, &[3], &[]);
    cluster
}

#[test]
fn diskless_partition_leaves_a_full_disk_once_another_broker_can_serve() {
    let recoveries: [fn(&mut Cluster); 4] = [
        |cluster| _ = cluster.heartbeat(1),
        |cluster| {
            cluster.restart(1, Restart::Clean);
            cluster.heartbeat(1);
        },
        |cluster| {
            cluster.heartbeat_with(1, |request| request.bucket = Some(BucketAccess::Failing));
            cluster.assert_partition(3, &[3], &[]);
            cluster.heartbeat(1);
        },
        |cluster| {
            let maintenance = cluster.configure("1", MAINTENANCE_CONFIG, Some("true"));
            maintenance.unwrap();
            cluster.heartbeat(1);
        },
    ];
    for recover in recoveries {
        let mut cluster = all_degraded();
        recover(&mut cluster);
        cluster.run(Controller::tick);
        cluster.assert_partition(1, &[1], &[]);
    }
}

#[test]
fn new_controller_moves_a_partition_once_it_has_heard_from_all_brokers() {
    let mut cluster = all_degraded();
    let epoch = cluster.state().leader_epoch;
    cluster.controller = Controller::activate(restore(&cluster.follower, &[]), CONFIG, cluster.now);

    degrade(&mut cluster, &[3, 1]);
    cluster.run(Controller::tick);
    cluster.assert_partition(3, &[3], &[]);

    cluster.heartbeat(2);
    cluster.run(Controller::tick);
    cluster.assert_partition(2, &[2], &[]);
    assert_eq!(cluster.state().leader_epoch, epoch + 1);
}

#[test]
fn partition_that_is_created_on_a_full_disk_leaves_it() {
    for (replicas, leader) in [(vec![1], 2), (vec![1, 3, 2], 3)] {
        let mut cluster = cluster_with_bucket();
        degrade(&mut cluster, &[1]);
        let mut request = if replicas.len() == 1 {
            diskless("t", -1)
        } else {
            topic("t", -1, -1)
        };
        request.num_partitions = -1;
        request.assignments = vec![(0, replicas)];
        cluster.create(request).unwrap();

        cluster.advance(300, &[2, 3]);
        assert_eq!(cluster.state().leader, leader);
        assert!(!cluster.state().isr.contains(&1));
    }
}

#[test]
fn degraded_leader_hands_over_when_its_last_follower_recovers() {
    let mut cluster = Cluster::with_topic();
    degrade(&mut cluster, &[1, 2, 3]);
    cluster.assert_partition(3, &[2, 3], &[]);
    cluster.heartbeat(2);
    cluster.assert_partition(2, &[2, 3], &[]);
}

#[test]
fn partitions_are_not_visited_while_nothing_changes() {
    let passes = |cluster: &Cluster| cluster.controller.control().last_pass.count;
    let mut cluster = Cluster::with_topic();
    cluster.advance(100, &[1, 2, 3, 4]);

    // While all brokers are well, not even a change to the metadata causes a pass.
    let before = passes(&cluster);
    cluster.create(topic("other", 100, 3)).unwrap();
    cluster.advance(60_000, &[1, 2, 3, 4]);
    assert_eq!(passes(&cluster), before);

    let maintenance = cluster.configure("1", MAINTENANCE_CONFIG, Some("true"));
    maintenance.unwrap();
    cluster.advance(60_000, &[1, 2, 3, 4]);
    assert_eq!(passes(&cluster), before + 1);
}

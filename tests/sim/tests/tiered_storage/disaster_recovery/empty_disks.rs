//! Nodes that start with empty disks and a bucket that may have a backup.

use tailwater_sim::BucketFault;
use tailwater_sim::cluster::ClusterSpec;

use super::restores::cluster_id;
use super::*;
use crate::log_capture::assert_logged;

fn specs() -> [ClusterSpec; 2] {
    [ClusterSpec::standalone(), ClusterSpec::new(3)]
}

/// Populates a cluster, and then stops all nodes and empties their disks.
fn lose_all_disks(spec: ClusterSpec) -> Tiered {
    let mut tiered = Tiered::new(spec, true).started();
    let nodes = Vec::from_iter(tiered.node_ids());
    populate(&mut tiered, &nodes);
    for node in nodes {
        tiered.wipe(node);
    }
    tiered.run_for(ms(1000));
    tiered
}

fn check_all_wait(tiered: &mut Tiered, phrase: &str) {
    tiered.run_for(ms(20_000));
    for node in tiered.node_ids() {
        let reason = tiered.in_sync_wait(node).unwrap_or_default();
        assert!(reason.contains(phrase), "node {node} reports {reason:?}");
        assert!(tiered.is_running(node) && !tiered.is_ready(node));
    }
}

#[test]
fn nodes_wait_beside_their_backup_and_continue_after_a_restore() {
    for spec in specs() {
        let is_cluster = spec.voters > 0;
        let mut tiered = lose_all_disks(spec);
        let version = tiered.store().version();
        tiered.start_all();
        check_all_wait(&mut tiered, "tailwater restore");
        assert_logged("waiting for a restore");
        assert_eq!(tiered.store().version(), version);

        // The restore accepts the directory on which a broker has waited. The other nodes still
        // run.
        tiered.stop(1);
        let config = RestoreConfig {
            is_cluster,
            ..restore_config(&tiered, 1)
        };
        try_restore(&mut tiered, config).unwrap().unwrap();
        tiered.start(1);
        tiered.wait_until_ready();
        check_populated(&mut tiered);
    }
}

#[test]
fn new_cluster_needs_the_flag_on_all_voters() {
    for spec in specs() {
        let mut tiered = lose_all_disks(spec);
        let old_objects = tiered.store().names();
        tiered.start_all();
        for node in tiered.node_ids() {
            tiered.run_for(ms(3000));
            assert!(!tiered.node_ids().any(|node| tiered.is_ready(node)));
            tiered.stop(node);
            tiered.allow_new_cluster(node);
            tiered.start(node);
        }
        tiered.wait_until_ready();
        assert!(tiered.newest_image().unwrap().topic(TOPIC).is_none());

        tiered.restart(1);
        assert_logged("--remote-new-cluster is still set");
        let objects = tiered.store().names();
        assert!(old_objects.iter().all(|name| objects.contains(name)));
    }
}

#[test]
fn first_startup_waits_until_the_bucket_can_be_listed() {
    for spec in specs() {
        for fault in [
            BucketFault::Down,
            BucketFault::Denied,
            BucketFault::Slow(ms(100_000)),
        ] {
            let mut tiered = Tiered::new(spec.clone(), false);
            tiered.check_interval = ms(100);
            tiered.bucket.inject(fault);
            tiered.start_all();
            check_all_wait(&mut tiered, "cannot be listed yet");
            assert_logged("waiting for the bucket");
            tiered.bucket.heal();
            tiered.run_for(ms(30_000));
            tiered.wait_until_ready();
        }
    }
}

#[test]
fn outage_of_the_bucket_does_not_hide_a_backup() {
    let mut tiered = lose_all_disks(ClusterSpec::new(3));
    tiered.bucket.inject(BucketFault::Down);
    tiered.start_all();
    check_all_wait(&mut tiered, "cannot be listed yet");
    tiered.bucket.heal();
    check_all_wait(&mut tiered, "has a backup");
}

#[test]
fn empty_node_joins_its_cluster_even_while_the_bucket_is_down() {
    let mut tiered = Tiered::new(ClusterSpec::new(3), false).started();
    populate(&mut tiered, &[1, 2, 3]);
    let id = cluster_id(&tiered, 1);

    // A voter with an empty disk starts before the others.
    tiered.power_off_all();
    tiered.wipe(1);
    tiered.start(1);
    tiered.run_for(ms(3000));
    tiered.start_all();
    tiered.wait_until_ready();
    assert_eq!(cluster_id(&tiered, 1), id);

    tiered.bucket.inject(BucketFault::Down);
    let late = tiered.add_node(1);
    tiered.start(late);
    tiered.wait_until_ready();
    assert_eq!(cluster_id(&tiered, late), id);
}

#[test]
fn limited_wait_fails_the_startup_with_the_restore_command() {
    let mut tiered = lose_all_disks(ClusterSpec::standalone());
    tiered.config_mut(BROKER).process.startup_wait_max = Some(ms(1000));
    tiered.allow_exit(BROKER, true);
    tiered.start(BROKER);
    tiered.wait_for("the exit", |tiered| !tiered.is_running(BROKER));
    let failure = tiered.failure(BROKER).unwrap();
    let command = "`tailwater restore sim://bucket --data-dir /data --node-id 1 --encryption-key";
    assert!(failure.contains(command), "{failure}");
}

//! Restores with `--cluster`.

use tailwater_shards::sim::{CutKind, CutMoment};
use tailwater_sim::cluster::ClusterSpec;
use tailwater_storage::ClusterPlan;

use super::restores::{cluster_id, epoch_and_producer_id};
use super::*;

const VOTERS: [i32; 3] = [1, 2, 3];

fn populated_cluster() -> Tiered {
    let mut tiered = Tiered::new(ClusterSpec::new(3), true).started();
    populate(&mut tiered, &VOTERS);
    tiered
}

/// Replaces the disk of `node` by a restore for a cluster.
fn restore_cluster(tiered: &mut Tiered, node: i32) {
    tiered.wipe(node);
    let config = RestoreConfig {
        is_cluster: true,
        ..restore_config(tiered, node)
    };
    try_restore(tiered, config).unwrap().unwrap();
    tiered.power_off(node);
}

/// Checks that the cluster gets its replicas and voters, and then survives the loss of the
/// `restored` node.
fn check_replicated(tiered: &mut Tiered, restored: i32) {
    for (topic, index) in [PARTITION, (TABLE, 0), (OFFSETS, 0), (OFFSETS, 1)] {
        tiered.wait_for_isr(topic, index, &VOTERS);
    }
    tiered.write();
    tiered.run_for(ms(1000));
    tiered.power_off(restored);
    let plan = tiered.run_offline(restored, async || ClusterPlan::load("/data".as_ref()).await);
    assert_eq!(plan.unwrap().unwrap(), None);
    tiered.wipe(restored);
    tiered.write();
    check_populated(tiered);
}

fn check_exits(tiered: &mut Tiered, node: i32, message: &str) {
    tiered.allow_exit(node, true);
    tiered.start(node);
    tiered.wait_for("the node's exit", |of| !of.is_running(node));
    let failure = tiered.failure(node).unwrap();
    assert!(failure.contains(message), "{failure}");
}

#[test]
fn restored_node_acknowledges_nothing_alone_and_rejects_old_disks() {
    let mut tiered = populated_cluster();
    let id = cluster_id(&tiered, 1);
    let before = epoch_and_producer_id(&mut tiered);
    tiered.kill(1);
    tiered.wipe(3);
    restore_cluster(&mut tiered, 2);
    let cluster = tiered.config_mut(2).cluster.take();
    check_exits(&mut tiered, 2, "pass --voters");
    tiered.config_mut(2).cluster = cluster;
    tiered.start(2);
    tiered.wait_for_isr(TOPIC, 0, &[2]);
    tiered.run_for(ms(3000));
    let error = tiered.send(2, -1, "unreplicated").unwrap_err();
    assert!(
        format!("{error:?}").contains("NotEnoughReplicas"),
        "{error:?}"
    );

    check_exits(&mut tiered, 1, "recovered without this node");
    tiered.wipe(1);
    tiered.start(1);
    tiered.start(3);
    check_replicated(&mut tiered, 2);
    let after = epoch_and_producer_id(&mut tiered);
    assert!(
        after.0 > before.0 && after.1 > before.1,
        "{after:?} after {before:?}"
    );
    assert_eq!(cluster_id(&tiered, 1), id);
    tiered.wait_until_offloaded();
    tiered.check_bucket();
}

#[test]
fn restored_node_does_not_start_beside_a_running_cluster() {
    let mut tiered = populated_cluster();
    restore_cluster(&mut tiered, 1);
    tiered.run_for(ms(3000));
    check_exits(&mut tiered, 1, "already belongs to a running cluster");
    assert!(tiered.is_running(2) && tiered.is_running(3));
}

#[test]
fn cluster_forms_after_a_crash_of_the_restored_node_despite_unclean_elections() {
    for step in 0..3 {
        let mut tiered = populated_cluster();
        tiered.set_config(&[("unclean.leader.election.enable", "true")]);
        tiered.run_for(ms(1000));
        tiered.node_ids().for_each(|node| tiered.wipe(node));
        restore_cluster(&mut tiered, 3);
        let nth = 1 + step * 60 + tiered.sim.seed() % 60;
        let kind = [CutKind::Kill, CutKind::PowerCut][(nth % 2) as usize];
        tiered.machine(3).cut_at_io(nth, CutMoment::Completed, kind);
        tiered.start_all();
        tiered.wait_for("the crash", |of| !of.is_running(3));
        tiered.start(3);
        check_replicated(&mut tiered, 3);
    }
}

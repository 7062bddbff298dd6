//! Basic scenarios, which also show how to use the fixture.

use tailwater_sim::cluster::{ClusterSpec, Isolation, SimCluster};

const TOPIC: &str = "events";

fn cluster_with_one_record(seed: u64) -> SimCluster {
    let spec = ClusterSpec {
        shards: vec![1, 2, 3, 1],
        racks: vec!["a", "b"],
        ..ClusterSpec::new(4)
    };
    let mut cluster = SimCluster::started(seed, spec);
    cluster.create_topic(TOPIC, &[&[1, 2, 3]], &[]);
    assert_eq!(cluster.produce(TOPIC, 0, "first"), 0);
    cluster
}

fn check_has_both_records(cluster: &mut SimCluster) {
    cluster.check_replicas_agree();
    let records = cluster.consume(TOPIC, 0, Isolation::ReadCommitted);
    let values: Vec<_> = records.iter().map(|record| &record.value).collect();
    assert_eq!(values, ["first", "second"]);
}

#[test]
fn partition_fails_over_however_its_leader_is_lost() {
    let faults = [
        SimCluster::kill,
        SimCluster::stop,
        SimCluster::pause,
        SimCluster::power_off,
        SimCluster::isolate,
        SimCluster::wipe,
    ];
    for (seed, fault) in (0..).zip(faults) {
        let mut cluster = cluster_with_one_record(seed);
        fault(&mut cluster, 1);
        cluster.wait_for_leader(TOPIC, 0, &[1]);
        cluster.produce(TOPIC, 0, "second");
        cluster.heal();
        cluster.resume(1);
        cluster.start_all();
        check_has_both_records(&mut cluster);
    }
}

#[test]
fn records_survive_a_power_cut_of_all_nodes() {
    let mut cluster = cluster_with_one_record(1);
    cluster.power_off_all();
    cluster.start_all();
    cluster.produce(TOPIC, 0, "second");
    check_has_both_records(&mut cluster);
}

#[test]
fn replica_and_leadership_move_to_a_node_that_does_not_vote() {
    let mut cluster = cluster_with_one_record(1);
    assert!(cluster.controller() <= 3);
    cluster.reassign(TOPIC, 0, &[2, 3, 4]);
    cluster.wait_for_isr(TOPIC, 0, &[2, 3, 4]);
    cluster.move_leader(TOPIC, 0, 4);
    cluster.produce(TOPIC, 0, "second");
    check_has_both_records(&mut cluster);
}

#[test]
fn follower_with_a_stalled_or_full_disk_leaves_the_isr_and_returns() {
    let mut cluster = cluster_with_one_record(1);
    cluster.stall_disk(3, None);
    cluster.produce(TOPIC, 0, "second");
    cluster.wait_for_isr(TOPIC, 0, &[1, 2]);
    cluster.repair_disk(3);
    check_has_both_records(&mut cluster);
    cluster.fill_disk(2, 512 << 10);
    cluster.wait_for_isr(TOPIC, 0, &[1, 3]);
    cluster.repair_disk(2);
    check_has_both_records(&mut cluster);
}

/// The checks of the invariants must allow the loss, although none of them has seen a machine
/// without power.
#[test]
fn cached_records_may_be_lost_if_power_returns_at_once() {
    let mut cluster = SimCluster::started(1, ClusterSpec::new(3));
    cluster.create_topic(TOPIC, &[&[1, 2, 3]], crate::isr::WRITE_CACHING);
    for _ in 0..20 {
        cluster.produce(TOPIC, 0, "cached");
    }
    cluster.power_off_all();
    cluster.start_all();
    cluster.check_replicas_agree();
    assert!(cluster.consume(TOPIC, 0, Isolation::ReadCommitted).len() < 20);
}

//! The balancer on whole nodes: repairs, throttles, traffic, and failures during its moves.

use tailwater_metadata::balancer::has_moves;
use tailwater_record::BatchBuilder;
use tailwater_shards::{Counter, random_u64};
use tailwater_sim::cluster::{ClusterSpec, SimCluster, WAIT_MAX, build_batch};

use crate::scenario::*;

fn balanced(nodes: usize) -> ClusterSpec {
    ClusterSpec::new(nodes)
        .with("balancer.mode", "full")
        .with("balancer.interval.ms", "100")
        .with("balancer.cooldown.ms", "300")
        .with("balancer.dead.broker.timeout.ms", "500")
}

fn moves_started(cluster: &SimCluster) -> u64 {
    cluster
        .node_ids()
        .map(|node| cluster.counter(node, Counter::BalancerMovesStarted))
        .sum()
}

fn is_moving(cluster: &SimCluster) -> bool {
    cluster
        .newest_image()
        .is_some_and(|image| has_moves(&image))
}

/// Appends `batches` batches of one record with `bytes` each.
fn fill(cluster: &mut SimCluster, leader: i32, partition: i32, batches: usize, bytes: usize) {
    cluster.run(async move |client| {
        let batch = build_batch(BatchBuilder::new(), [("key", "x".repeat(bytes))]);
        for _ in 0..batches {
            client
                .produce(leader, (TOPIC, partition), -1, None, batch.clone())
                .await
                .unwrap();
        }
    });
}

#[test]
fn repair_stays_throttled_across_a_controller_failover() {
    for throttle in [
        "balancer.throttled.rate",
        "leader.replication.throttled.rate",
        "follower.replication.throttled.rate",
    ] {
        let spec = ClusterSpec {
            racks: vec!["a", "a", "a", "a", "b", "b"],
            ..balanced(6).with(throttle, "10000")
        };
        let mut cluster = SimCluster::started(seed(), spec);
        cluster.create_topic(TOPIC, &[&[4, 5]], &[]);
        fill(&mut cluster, 4, 0, 30, 2000);
        cluster.kill(5);
        cluster.wait_until("the repair to start", WAIT_MAX, is_moving);
        let controller = cluster.controller();
        cluster.kill(controller);
        cluster.require_for(ms(3000), "the copy is throttled", is_moving);
        cluster.wait_for_isr(TOPIC, 0, &[4, 6]);
        cluster.kill(4);
        assert_eq!(cluster.values(PARTITION).len(), 30);
    }
}

#[test]
fn throttle_does_not_slow_replicas_that_are_not_moving() {
    let spec = ClusterSpec {
        voters: 1,
        ..balanced(3)
    };
    let spec = spec
        .with("balancer.mode", "repair")
        .with("balancer.throttled.rate", "1024");
    let mut cluster = SimCluster::started(seed(), spec);
    cluster.create_topic(TOPIC, &[&[1, 3], &[1, 3]], &[]);
    cluster.reassign(TOPIC, 1, &[1]);
    for partition in [0, 1] {
        fill(&mut cluster, 1, partition, 200, 2000);
    }
    cluster.kill(3);
    cluster.wait_until("the repair to start", WAIT_MAX, is_moving);
    // With responses of one second's worth, each batch would take a round trip: 8 s in all.
    cluster.delay_links(2, Some(ms(20)..ms(21)));
    cluster.reassign(TOPIC, 1, &[1, 2]);
    assert!(cluster.wait_for_isr(TOPIC, 1, &[1, 2]) < ms(3000));
    assert!(is_moving(&cluster));
}

#[test]
fn busy_partitions_are_separated_once() {
    let spec = ClusterSpec {
        shards: vec![2, 1],
        voters: 1,
        ..balanced(2).with("balancer.tolerance.percent", "2")
    };
    let mut cluster = SimCluster::started(seed(), spec.with("balancer.cooldown.ms", "2000"));
    cluster.create_topic(TOPIC, &[&[1, 2], &[1, 2], &[2, 1]], &[]);
    for partition in [0, 1] {
        fill(&mut cluster, 1, partition, 30, 100_000);
    }
    cluster.wait_until("a leader to move", WAIT_MAX, |cluster| {
        let leader = |partition| cluster.partition_state(TOPIC, partition).unwrap().leader;
        leader(0) != leader(1)
    });
    cluster.require_for(ms(6000), "nothing else moves", |it| moves_started(it) == 1);
}

#[test]
fn acknowledged_records_survive_random_failures_during_moves() {
    const PARTITIONS: i32 = 4;
    let mut cluster =
        SimCluster::started(seed(), balanced(5).with("balancer.throttled.rate", "2000"));
    cluster.create_topic(TOPIC, &[&[1, 2, 3][..]; PARTITIONS as usize], &[]);
    let mut expected = Vec::new();
    for step in 0..8 {
        let [node, fault, pause_ms] =
            cluster.run(async |_| [5, 4, 2500].map(|it| random_u64() % it));
        let node = 1 + node as i32;
        match fault {
            0 => cluster.kill(node),
            1 => cluster.power_off(node),
            2 => cluster.isolate(node),
            _ => cluster.fill_disk(node, 0),
        }
        cluster.allow_exit(node, fault == 3);
        cluster.run_for(ms(pause_ms));
        cluster.end_faults();
        expected.push(step.to_string().repeat(300));
        for partition in 0..PARTITIONS {
            cluster.produce(TOPIC, partition, &expected[step]);
        }
    }
    cluster.wait_until("the moves to end", WAIT_MAX, |it| !is_moving(it));
    cluster.check_replicas_agree();
    assert!(moves_started(&cluster) > 0);
    for partition in 0..PARTITIONS {
        assert_eq!(cluster.values((TOPIC, partition)), expected);
        let state = cluster.partition_state(TOPIC, partition).unwrap();
        assert_eq!(state.replicas.len() - state.adding_replicas.len(), 3);
    }
}

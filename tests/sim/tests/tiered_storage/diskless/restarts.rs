//! Restarts with the default intervals, at which a node's claim on the bucket takes 30 s.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use tailwater_shards::{now, sleep};
use tailwater_sim::BucketFault;
use tailwater_sim::cluster::{Isolation, WAIT_MAX};

use super::*;

const NODES: [i32; 3] = [1, 2, 3];
const LOCAL: &str = "local";
/// The longest that a record may take during a rolling restart.
const STALL_MAX: Duration = ms(2000);
/// The time in which a running original would reject the claim of its copy.
const CLAIM_TIME: Duration = ms(30_000);

/// Starts nodes whose bucket responds in up to 50 ms, with one partition of [`TOPIC`] on each.
fn start_with_default_intervals(spec: ClusterSpec) -> Tiered {
    let mut tiered = Tiered::new(spec, false);
    tiered.check_interval = ms(20);
    tiered.bucket.inject(BucketFault::Slow(ms(50)));
    for node in tiered.node_ids() {
        let remote = tiered.config_mut(node).remote.as_mut().unwrap();
        remote.memory_bytes = 128 << 20;
        remote.task_interval_ms = 30_000;
        remote.journal_interval_ms = 250;
        remote.backup_interval_ms = 300_000;
        remote.roll_ms = 3_600_000;
        remote.sweep_interval_ms = 86_400_000;
    }

    let mut tiered = tiered.started();
    let nodes = Vec::from_iter(tiered.node_ids());
    tiered.create_topic(TOPIC, &Vec::from_iter(nodes.chunks(1)), &[DISKLESS]);
    tiered.write();
    tiered
}

/// What a producer has seen.
#[derive(Default)]
struct Deliveries {
    acknowledged: Vec<(i64, String)>,
    slowest: Duration,
}

/// Produces one record after the other until `is_stopped`.
fn spawn_producer(
    tiered: &mut Tiered,
    partition: PartitionName<'static>,
    is_stopped: Rc<Cell<bool>>,
) -> ClientTask<Deliveries> {
    tiered.spawn(async move |client| {
        let mut deliveries = Deliveries::default();
        while !is_stopped.get() {
            let value = deliveries.acknowledged.len().to_string();
            let batch = build_batch(BatchBuilder::new(), [("key", &value)]);
            let began = now();
            let sent = client.retry(WAIT_MAX, async move |client| {
                let node = client.find_leader(partition.0, partition.1).await?.node;
                client
                    .produce(node, partition, -1, None, batch.clone())
                    .await
            });
            let offset = sent.await.unwrap();
            deliveries.slowest = deliveries.slowest.max(began.elapsed());
            deliveries.acknowledged.push((offset, value));
            sleep(ms(50)).await;
        }
        deliveries
    })
}

fn diskless_leaders(tiered: &Tiered) -> [Option<i32>; 3] {
    [0, 1, 2].map(|index| tiered.leader(TOPIC, index))
}

fn check_waits_for(tiered: &Tiered, node: i32, phrase: &str) {
    let reason = tiered.in_sync_wait(node).unwrap_or_default();
    assert!(reason.contains(phrase), "node {node} reports {reason:?}");
}

#[test]
fn rolling_restart_stalls_no_partition_and_all_return() {
    let mut tiered = start_with_default_intervals(ClusterSpec::new(3));
    tiered.create_topic(LOCAL, &[&NODES], &[]);
    let is_stopped = Rc::new(Cell::new(false));
    let partitions = [(TOPIC, 0), (TOPIC, 1), (TOPIC, 2), (LOCAL, 0)];
    let producers =
        partitions.map(|partition| spawn_producer(&mut tiered, partition, Rc::clone(&is_stopped)));
    tiered.run_for(ms(3000));

    // In two rounds, each node stops the moment that the previous one is in sync. The controller is
    // among them.
    for node in NODES.into_iter().chain(NODES.into_iter().rev()) {
        tiered.stop(node);
        tiered.start(node);
        let waited = tiered.wait_until_node_in_sync(node);
        assert!(waited < ms(3000), "node {node} took {waited:?}");
    }
    tiered.wait_until("the partitions to return", WAIT_MAX, |cluster| {
        (0..)
            .zip(NODES)
            .all(|(index, node)| cluster.leader(TOPIC, index) == Some(node))
    });
    tiered.run_for(ms(3000));
    is_stopped.set(true);

    for ((topic, index), producer) in partitions.into_iter().zip(&producers) {
        let deliveries = tiered.join(producer);
        println!("{topic}-{index}: slowest {:?}", deliveries.slowest);
        assert!(deliveries.slowest < STALL_MAX);
        let records = tiered.consume(topic, index, Isolation::ReadCommitted);
        for (offset, value) in deliveries.acknowledged {
            let record = records.iter().find(|record| record.offset == offset);
            assert_eq!(record.unwrap().value, value);
        }
    }
    assert_eq!(diskless_leaders(&tiered), NODES.map(Some));
    tiered.check_no_alarm();
}

#[test]
fn handover_replays_a_journal_of_ten_minutes() {
    /// The objects that a shard stores at the default interval until its segments roll.
    const OBJECTS: i64 = 2400;

    // Write the journal quickly, and without the invariants, which read the whole bucket.
    let mut tiered = start_with_default_intervals(ClusterSpec::new(3));
    tiered.bucket.heal();
    let remote = tiered.config_mut(1).remote.as_mut().unwrap();
    remote.journal_interval_ms = 1;
    tiered.restart(1);
    tiered.wait_until_node_in_sync(1);
    tiered.reassign(TOPIC, 0, &[1]);
    tiered.write();
    let producer = tiered.spawn(async |client| {
        for _ in 0..OBJECTS {
            let batch = build_batch(BatchBuilder::new(), [("key", "value")]);
            client.produce(1, PARTITION, -1, None, batch).await.unwrap();
        }
    });
    while !producer.is_done() {
        tiered.sim.run_for(ms(100));
    }

    tiered.bucket.inject(BucketFault::Slow(ms(50)));
    tiered.check_interval = ms(100);
    let began = tiered.elapsed();
    tiered.begin_stop(1);
    tiered.wait_for_leader(TOPIC, 0, &[1]);
    assert_eq!(tiered.write(), OBJECTS + 2);
    let stall = tiered.elapsed() - began;
    println!("the handover took {stall:?}");
    assert!(stall < 2 * STALL_MAX);
}

#[test]
fn node_is_not_in_sync_until_it_can_write_to_the_bucket() {
    let mut tiered = start_with_default_intervals(ClusterSpec::new(3));
    tiered.stop(1);
    let store = PausingStore::install(&mut tiered, 1);
    store.deny(vec![String::new()]);
    tiered.start(1);
    tiered.run_for(ms(40_000));
    assert!(tiered.is_ready(1));
    check_waits_for(&tiered, 1, "cannot use the bucket");
    assert!(!diskless_leaders(&tiered).contains(&Some(1)));

    store.deny(Vec::new());
    tiered.wait_until_node_in_sync(1);
    tiered.wait_until("the partition to return", WAIT_MAX, |cluster| {
        cluster.leader(TOPIC, 0) == Some(1)
    });
    tiered.write();
    tiered.check_log();
}

#[test]
fn nothing_vouches_for_nodes_that_all_start_from_their_disks() {
    for spec in [ClusterSpec::new(3), ClusterSpec::standalone()] {
        let mut tiered = start_with_default_intervals(spec);
        tiered.run_for(ms(3000));
        tiered.power_off_all();
        tiered.run_for(ms(1000));
        let objects = tiered.store().names();
        tiered.start_all();
        tiered.run_for(CLAIM_TIME - ms(500));
        assert_eq!(tiered.store().names(), objects);
        for node in tiered.node_ids() {
            check_waits_for(&tiered, node, "not a copy");
        }

        // A node is in sync only once its partitions serve.
        for node in tiered.node_ids() {
            tiered.wait_until_node_in_sync(node);
        }
        let leader = tiered.leader(TOPIC, 0).unwrap_or(BROKER);
        assert_eq!(tiered.send(leader, -1, "at once"), Ok(1));
    }
}

#[test]
fn broker_without_a_vote_does_not_vouch() {
    let mut tiered = start_with_default_intervals(cluster_spec());
    tiered.restart(1);
    tiered.run_for(CLAIM_TIME - ms(3000));
    check_waits_for(&tiered, 1, "not a copy");
    tiered.wait_until_node_in_sync(1);
}

#[test]
fn cluster_survives_the_next_restart_once_a_wiped_voter_is_in_sync() {
    let mut tiered = start_with_default_intervals(ClusterSpec::new(3));
    for node in NODES {
        tiered.wipe(node);
        tiered.start(node);
        tiered.wait_until_node_in_sync(node);
    }
    tiered.write();
    tiered.check_log();
}

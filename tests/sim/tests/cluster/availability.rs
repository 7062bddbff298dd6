//! The time for which acks=all is unavailable after a failure, in virtual time. It includes timers,
//! the network and the disks, but no CPU time.

use std::time::Duration;

use tailwater_sim::cluster::messages::MetadataRequest;
use tailwater_sim::cluster::messages::metadata_request::MetadataRequestTopic;
use tailwater_sim::cluster::{ClusterSpec, SimCluster, text};

use crate::scenario::*;
use crate::steady_producer::{ProducerOptions, SteadyProducer};

const PARTITIONS: i32 = 1000;

#[derive(Clone, Copy, PartialEq)]
enum Victim {
    /// The leader of the producer's partition, which is not the controller.
    Leader,
    LeaderAndController,
    /// A follower of the producer's partition, which is not the controller.
    Follower,
    FollowerAndController,
}

/// Checks the longest latency that a producer sees when `fault` hits one of three nodes.
fn check_stall(victim: Victim, fault: fn(&mut SimCluster, i32), limit: Duration) {
    let mut cluster = SimCluster::started(seed(), ClusterSpec::new(3));
    cluster.check_interval = ms(500);
    cluster.retry("create the topic", async |client| {
        let orders: [&[i32]; 3] = [&[1, 2, 3], &[2, 3, 1], &[3, 1, 2]];
        let assignment = orders.into_iter().cycle().take(PARTITIONS as usize);
        let assignment: Vec<_> = assignment.collect();
        client.create_topic(1, TOPIC, &assignment, &[]).await
    });
    cluster.wait_until_in_sync();
    let controller = cluster.controller();
    let other = controller % 3 + 1;
    let (node, leader) = match victim {
        Victim::Leader => (other, other),
        Victim::LeaderAndController => (controller, controller),
        Victim::Follower => (other, other % 3 + 1),
        Victim::FollowerAndController => (controller, other),
    };
    let partition = (0..PARTITIONS).rfind(|index| index % 3 + 1 == leader);
    let options = ProducerOptions {
        partition: partition.unwrap(),
        interval: ms(5),
        timeout: ms(100),
    };
    let producer = SteadyProducer::start(&mut cluster, options);
    assert_eq!(cluster.leader(TOPIC, options.partition), Some(leader));
    fault(&mut cluster, node);
    cluster.run_for(ms(2000));
    producer.wait_for_progress(&mut cluster);
    let state = cluster.partition_state(TOPIC, options.partition).unwrap();
    assert!(!state.isr.contains(&node));
    let stall = producer.take_latency_max();
    println!("acks=all stalled for {stall:?}");
    cluster.require(stall <= limit, &format!("{stall:?} is within {limit:?}"));
    producer.stop(&mut cluster);
    producer.check_records(&mut cluster);
}

fn hang_disk(cluster: &mut SimCluster, node: i32) {
    cluster.stall_disk(node, None);
}

#[test]
fn killed_leader_is_replaced_within_250_ms() {
    check_stall(Victim::Leader, SimCluster::kill, ms(250));
}

#[test]
fn killed_leader_that_was_the_controller_is_replaced_within_a_second() {
    check_stall(Victim::LeaderAndController, SimCluster::kill, ms(1000));
}

#[test]
fn silent_leader_is_replaced_within_two_seconds() {
    check_stall(Victim::Leader, SimCluster::power_off, ms(2000));
    check_stall(Victim::LeaderAndController, SimCluster::power_off, ms(2000));
}

#[test]
fn controlled_shutdown_stalls_producers_for_at_most_50_ms() {
    check_stall(Victim::Leader, SimCluster::begin_stop, ms(50));
    check_stall(Victim::LeaderAndController, SimCluster::begin_stop, ms(50));
}

#[test]
fn follower_with_a_hung_disk_stalls_producers_for_at_most_200_ms() {
    check_stall(Victim::Follower, hang_disk, ms(200));
}

#[test]
fn controller_with_a_hung_disk_stalls_producers_for_at_most_200_ms() {
    check_stall(Victim::FollowerAndController, hang_disk, ms(200));
}

#[test]
fn first_metadata_response_after_a_kill_names_the_new_leader_and_still_lists_the_old() {
    let mut cluster = SimCluster::started(seed(), ClusterSpec::new(3));
    let old = cluster.controller();
    let new = old % 3 + 1;
    cluster.create_topic(TOPIC, &[&[old, new]], &[]);
    cluster.run_for(ms(1000));
    let describe = |cluster: &mut SimCluster| {
        let topic = MetadataRequestTopic::default().with_name(Some(text(TOPIC)));
        let request = MetadataRequest::default().with_topics(Some(vec![topic]));
        let response = cluster
            .run(async move |client| client.call(new, 12, &request).await)
            .unwrap();
        (
            response.topics[0].partitions[0].leader_id.0,
            response.brokers.len(),
        )
    };
    cluster.kill(old);
    cluster.run_for(ms(25));
    assert_eq!(describe(&mut cluster), (new, 3));
    cluster.run_for(ms(3000));
    assert_eq!(describe(&mut cluster), (new, 2));
}

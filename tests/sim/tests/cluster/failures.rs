//! Failures of processes, machines, networks, disks and clocks under a steady producer.

use tailwater_shards::sim::{IoKind, Matching};
use tailwater_sim::cluster::messages::offset_for_leader_epoch_request::{
    OffsetForLeaderPartition, OffsetForLeaderTopic,
};
use tailwater_sim::cluster::messages::{MetadataRequest, OffsetForLeaderEpochRequest};
use tailwater_sim::cluster::{
    ClusterSpec, FetchFrom, Isolation, KafkaClient, RequestError, ResponseError, SimCluster,
    WAIT_MAX, text,
};

use crate::nodes::wait_for_voters;
use crate::scenario::*;
use crate::steady_producer::{ProducerOptions, SteadyProducer};

/// Starts three voters that each have a replica, and a producer.
fn start_three() -> (SimCluster, SteadyProducer) {
    let mut cluster = SimCluster::started(seed(), ClusterSpec::new(3));
    cluster.create_topic(TOPIC, &[&[1, 2, 3]], &[]);
    let producer = SteadyProducer::start(&mut cluster, ProducerOptions::default());
    (cluster, producer)
}

fn recover(cluster: &mut SimCluster, producer: &SteadyProducer) {
    cluster.end_faults();
    cluster.wait_until_in_sync();
    producer.wait_for_progress(cluster);
}

#[test]
fn any_node_can_be_killed_or_paused_at_any_moment() {
    let mut cluster = SimCluster::started(seed(), ClusterSpec::new(3));
    cluster.create_topic(TOPIC, &[&[1, 2, 3]], &[]);
    let producer = SteadyProducer::start(&mut cluster, ProducerOptions::default());
    for round in 0..12 {
        let fault = [SimCluster::kill, SimCluster::pause][round % 2];
        let leader = cluster.wait_for_leader(TOPIC, 0, &[]);
        let node = [leader, cluster.controller(), leader % 3 + 1][round % 3];
        // The fault follows an append by up to a few round trips.
        let end = cluster.view(leader).log_end;
        let interval = cluster.check_interval;
        cluster.check_interval = interval / 20;
        cluster.wait_for_view(leader, "an append", |of| of.log_end > end);
        cluster.run_for(cluster.check_interval * round as u32);
        cluster.check_interval = interval;
        fault(&mut cluster, node);
        producer.wait_for_progress(&mut cluster);
        recover(&mut cluster, &producer);
    }
    producer.finish(&mut cluster);
}

#[test]
fn power_loss_on_all_nodes_at_once_loses_nothing() {
    let (mut cluster, producer) = start_three();
    for round in 0..4 {
        cluster.run_for(ms(48 + round));
        cluster.power_off_all();
        // The power fails again during the recovery.
        cluster.start_all();
        cluster.run_for(ms(20 + 200 * round));
        cluster.power_off_all();
        recover(&mut cluster, &producer);
    }
    producer.finish(&mut cluster);
}

#[test]
fn producing_continues_through_any_one_way_or_two_way_partition() {
    for (from, to) in [(1, 2), (2, 1), (1, 3), (3, 1), (2, 3), (3, 2)] {
        let faults = [SimCluster::block, SimCluster::partition];
        for fault in &faults[..if from < to { 2 } else { 1 }] {
            let (mut cluster, producer) = start_three();
            // The controller and the partition's leader differ.
            let leader = cluster.controller() % 3 + 1;
            cluster.move_leader(TOPIC, 0, leader);
            fault(&mut cluster, from, to);
            cluster.run_for(ms(3000));
            producer.wait_for_progress(&mut cluster);
            cluster.heal();
            producer.finish(&mut cluster);
        }
    }
}

#[test]
fn producing_continues_when_the_controller_only_sends_or_only_receives() {
    for (sends, receives) in [(false, true), (true, false), (false, false)] {
        let (mut cluster, producer) = start_three();
        let old = cluster.controller();
        cluster.move_leader(TOPIC, 0, old);
        for other in cluster.node_ids().filter(|node| *node != old) {
            if !sends {
                cluster.block(old, other);
            }
            if !receives {
                cluster.block(other, old);
            }
        }
        cluster.wait_for_leader(TOPIC, 0, &[old]);
        producer.wait_for_progress(&mut cluster);
        cluster.heal();
        producer.finish(&mut cluster);
    }
}

#[test]
fn create_topics_succeeds_if_the_controller_dies_between_commit_and_response() {
    let mut cluster = SimCluster::started(seed(), ClusterSpec::new(3));
    let controller = cluster.controller();
    let broker = controller % 3 + 1;
    let create = move |topic: &'static str| {
        async move |client: &mut KafkaClient| {
            client.create_topic(broker, topic, &[&[1, 2, 3]], &[]).await
        }
    };

    // The first request opens the broker's connection to the controller.
    cluster.run(create("first")).unwrap();

    // The controller commits the topic with the third node's vote, but its response is lost. The
    // broker then repeats the request at the next controller.
    cluster.block(controller, broker);
    let creating = cluster.spawn(create(TOPIC));
    cluster.wait_until("the topic to be committed", WAIT_MAX, |cluster| {
        let image = cluster.image(controller);
        image.is_some_and(|image| image.topic(TOPIC).is_some())
    });
    assert!(!creating.is_done());
    cluster.kill(controller);
    cluster.join(&creating).unwrap();

    let error = cluster.run(create(TOPIC)).unwrap_err();
    assert_eq!(error, RequestError::Code(ResponseError::TopicAlreadyExists));
}

#[test]
fn node_that_accepts_no_connections_loses_its_roles() {
    for is_controller in [false, true] {
        let (mut cluster, producer) = start_three();
        let controller = cluster.controller();
        let node = if is_controller {
            controller
        } else {
            controller % 3 + 1
        };
        cluster.move_leader(TOPIC, 0, node);
        for other in cluster.node_ids().filter(|other| *other != node) {
            cluster.block_connections(other, node);
        }
        cluster.run_for(ms(5000));
        let has_moved = cluster.leader(TOPIC, 0).is_some_and(|new| new != node);
        cluster.require(has_moved, "another broker leads");
        producer.wait_for_progress(&mut cluster);
        // The node still gets occasional responses from the controller, but no metadata.
        for _ in 0..60 {
            cluster.run_for(ms(250));
            let end = epoch_end(&mut cluster, node, 0);
            assert_eq!(end, error(ResponseError::NotLeaderOrFollower));
        }
        cluster.heal();
        producer.finish(&mut cluster);
    }
}

/// Sends OffsetForLeaderEpoch, as a consumer does to validate its position.
fn epoch_end(cluster: &mut SimCluster, node: i32, epoch: i32) -> Result<i64, RequestError> {
    let partition = OffsetForLeaderPartition::default().with_leader_epoch(epoch);
    let topic = OffsetForLeaderTopic::default()
        .with_topic(text(TOPIC))
        .with_partitions(vec![partition]);
    let request = OffsetForLeaderEpochRequest::default()
        .with_replica_id((-1).into())
        .with_topics(vec![topic]);
    let response = cluster.run(async move |client| client.call(node, 4, &request).await)?;
    let partition = &response.topics[0].partitions[0];
    RequestError::check(partition.error_code).map(|()| partition.end_offset)
}

#[test]
fn end_of_a_future_epoch_is_a_retriable_error() {
    let mut cluster = start();
    let epoch = cluster.view(A).state.leader_epoch;
    assert_eq!(epoch_end(&mut cluster, A, epoch), Ok(1));
    assert_eq!(
        epoch_end(&mut cluster, A, epoch + 1),
        error(ResponseError::UnknownLeaderEpoch)
    );
}

/// Runs for two minutes, or for `NO_QUORUM_MINUTES`.
#[test]
fn leaders_keep_serving_without_a_controller_quorum() {
    let minutes = std::env::var("NO_QUORUM_MINUTES").map_or(2, |text| text.parse().unwrap());
    let mut cluster = SimCluster::started(seed(), ClusterSpec::new(5));
    cluster.create_topic(TOPIC, &[&[4, 5]], &[]);
    let options = ProducerOptions {
        interval: ms(2000),
        ..ProducerOptions::default()
    };
    let producer = SteadyProducer::start(&mut cluster, options);
    let controller = cluster.controller();
    cluster.power_off(controller);
    cluster.kill(controller % 3 + 1);
    let version = cluster.newest_image().unwrap().version();
    cluster.check_interval = ms(100);
    cluster.run_for(ms(60_000) * minutes);
    assert_eq!(cluster.newest_image().unwrap().version(), version);
    assert!(producer.acknowledged() > 29 * minutes as usize);
    assert!(producer.take_latency_max() < ms(100));
    assert!(cluster.values(PARTITION).len() > 29 * minutes as usize);
    recover(&mut cluster, &producer);
    producer.finish(&mut cluster);
}

#[test]
fn replica_with_a_full_disk_is_bypassed_and_catches_up() {
    let (mut cluster, producer) = start_three();
    for (node, free_bytes) in [(2, 512 << 10), (1, 512 << 10), (3, 0)] {
        cluster.fill_disk(node, free_bytes);
        cluster.wait_until("the node to leave the ISR", WAIT_MAX, |cluster| {
            !cluster.isr().contains(&node)
        });
        producer.wait_for_progress(&mut cluster);
        recover(&mut cluster, &producer);
    }
    producer.finish(&mut cluster);
}

fn start_with_records() -> SimCluster {
    let mut cluster = SimCluster::started(seed(), ClusterSpec::new(3));
    cluster.create_topic(TOPIC, &[&[1, 2, 3]], &[]);
    for value in ["first", "damaged", "third"] {
        cluster.produce(TOPIC, 0, value);
    }
    cluster
}

/// Checks that node 1 has all records again, and can serve them.
fn check_repaired(cluster: &mut SimCluster) {
    cluster.check_log(&["first", "damaged", "third"]);
    cluster.move_leader(TOPIC, 0, 1);
    assert_eq!(cluster.values(PARTITION), ["first", "damaged", "third"]);
    assert_eq!(cluster.leader(TOPIC, 0), Some(1));
}

#[test]
fn replica_with_a_corrupt_segment_is_copied_from_the_others() {
    let mut cluster = start_with_records();
    cluster.stop(1);
    cluster.start(1);
    cluster.wait_until_in_sync();
    cluster.stop(1);
    cluster.corrupt_text(1, "", "damaged");
    cluster.start(1);
    cluster.wait_until_in_sync();
    cluster.move_leader(TOPIC, 0, 1);
    let from = FetchFrom::new(0, Isolation::ReadUncommitted);
    let read = cluster.run(async move |client| client.fetch(any_epoch(1), PARTITION, from).await);
    assert!(read.is_err(), "{read:?}");
    cluster.wait_for_leader(TOPIC, 0, &[1]);
    check_repaired(&mut cluster);
}

#[test]
fn replica_with_a_corrupt_wal_is_copied_from_the_others() {
    let mut cluster = start_with_records();
    cluster.kill(1);
    cluster.corrupt_text(1, "wal", "damaged");
    check_repaired(&mut cluster);
}

#[test]
fn corrupt_metadata_log_is_copied_from_the_others() {
    let mut cluster = start_with_records();
    cluster.kill(1);
    cluster.corrupt_text(1, "cluster/metadata", TOPIC);
    check_repaired(&mut cluster);
    let files = cluster.machine(1).files();
    let mut paths = files.iter().map(|(path, _)| path.to_string_lossy());
    assert!(paths.any(|path| path.contains("metadata.corrupt")));
    // The quorum needs node 1 now.
    wait_for_voters(&mut cluster, &[1, 2, 3]);
    cluster.kill(2);
    cluster.create_topic("new", &[&[1, 3]], &[]);
}

#[test]
fn clocks_that_differ_and_jump_affect_neither_sessions_nor_failover() {
    const DAY_MS: i64 = 86_400_000;
    let (mut cluster, producer) = start_three();
    let version = cluster.newest_image().unwrap().version();
    // Records more than an hour in a leader's future are rejected, so no clock is that far behind
    // the producer's.
    for offsets_ms in [[DAY_MS / 2, 0, -3_000_000], [-3_000_000, DAY_MS / 2, 0]] {
        for (node, offset_ms) in (1..).zip(offsets_ms) {
            cluster.set_clock_offset_ms(node, offset_ms);
        }
        cluster.run_for(ms(2000));
    }
    assert_eq!(cluster.newest_image().unwrap().version(), version);
    for _ in 0..2 {
        let leader = cluster.wait_for_leader(TOPIC, 0, &[]);
        cluster.power_off(leader);
        producer.wait_for_progress(&mut cluster);
        recover(&mut cluster, &producer);
    }
    producer.finish(&mut cluster);
}

/// Our design: no replica is to blame when all are equally slow.
#[test]
fn no_isr_collapses_when_all_disks_stall_at_once() {
    for length in [ms(400), ms(3000), ms(15_000)] {
        let (mut cluster, producer) = start_three();
        cluster.run_for(ms(1000));
        for node in cluster.node_ids() {
            cluster.stall_disk(node, Some(length));
        }
        cluster.require_for(length + ms(2000), "the ISR keeps two members", |cluster| {
            cluster.isr().len() >= 2
        });
        assert!(producer.take_latency_max() > length - ms(100));
        producer.finish(&mut cluster);
    }
}

#[test]
fn cluster_forms_and_fails_over_although_fsync_outlasts_the_election_timeout() {
    for delays_ms in [[200, 300, 400], [400, 400, 400], [400, 200, 200]] {
        let mut cluster = SimCluster::new(seed(), ClusterSpec::new(3));
        cluster.check_interval = ms(20);
        for (node, delay_ms) in (1..).zip(delays_ms) {
            let faults = cluster.machine(node).faults();
            faults.slow(Matching::kind(IoKind::Sync), u64::MAX, ms(delay_ms));
        }
        cluster.start_all();
        cluster.wait_until_ready();
        cluster.create_topic(TOPIC, &[&[1, 2, 3]], &[]);
        let options = ProducerOptions {
            timeout: ms(5000),
            ..ProducerOptions::default()
        };
        let producer = SteadyProducer::start(&mut cluster, options);
        let controller = cluster.controller();
        cluster.kill(controller);
        producer.wait_for_progress(&mut cluster);
        cluster.start(controller);
        producer.finish(&mut cluster);
    }
}

#[test]
fn isolated_leader_sends_its_clients_to_other_brokers() {
    let mut cluster = start();
    cluster.isolate(A);
    cluster.wait_for_leader(TOPIC, 0, &[A]);
    cluster.run_for(ms(3000));
    let (first, second) = cluster.run(async |client| {
        let request = MetadataRequest::default().with_topics(None);
        (
            client.call(A, 12, &request).await,
            client.call(A, 12, &request).await,
        )
    });
    let response = first.unwrap();
    let topic = response
        .topics
        .iter()
        .find(|topic| topic.name == Some(text(TOPIC)));
    assert_eq!(topic.unwrap().partitions[0].leader_id.0, -1);
    assert!(second.is_err(), "the connection is closed");
}

//! Nodes that start, join, leave, change their replicas or are misconfigured.

use std::collections::BTreeMap;

use tailwater_record::BatchBuilder;
use tailwater_shards::sim::{CutKind, CutMoment};
use tailwater_sim::cluster::{
    ClusterSpec, KafkaClient, RequestError, ResponseError, SimCluster, WAIT_MAX, build_batch,
    messages as m, text,
};
use uuid::Uuid;

use crate::scenario::*;
use crate::steady_producer::{ProducerOptions, SteadyProducer};

async fn voters(client: &mut KafkaClient) -> Result<BTreeMap<i32, Uuid>, RequestError> {
    let topic = m::describe_quorum_request::TopicData::default()
        .with_topic_name(text("__cluster_metadata"))
        .with_partitions(vec![Default::default()]);
    let request = m::DescribeQuorumRequest::default().with_topics(vec![topic]);
    let node = client.any_node();
    let response = client.call(node, 2, &request).await?;
    RequestError::check(response.error_code)?;
    let partition = &response.topics[0].partitions[0];
    RequestError::check(partition.error_code)?;
    let voters = partition.current_voters.iter();
    Ok(voters
        .map(|of| (of.replica_id.0, of.replica_directory_id))
        .collect())
}

/// Waits until the voters are `nodes`, each with its current metadata log.
pub(crate) fn wait_for_voters(cluster: &mut SimCluster, nodes: &[i32]) {
    let expected = nodes.iter().map(|id| (*id, cluster.directory_id(*id)));
    let expected: BTreeMap<_, _> = expected.collect();
    cluster.retry(&format!("see the voters {nodes:?}"), async move |client| {
        if voters(client).await? == expected {
            Ok(())
        } else {
            error(ResponseError::VoterNotFound)
        }
    });
}

/// Starts a node that must exit, and returns its error.
pub(crate) fn start_and_fail(cluster: &mut SimCluster, node: i32) -> String {
    cluster.allow_exit(node, true);
    cluster.start(node);
    cluster.wait_until("an exit", WAIT_MAX, |cluster| !cluster.is_running(node));
    cluster.failure(node).unwrap()
}

/// Jepsen's analysis of Redpanda: crashes combined with membership changes.
#[test]
fn acknowledged_records_survive_crashes_while_nodes_are_added_and_removed() {
    let mut cluster = SimCluster::started(seed(), ClusterSpec::new(3));
    cluster.create_topic(TOPIC, &[&[1, 2, 3]], &[]);
    let producer = SteadyProducer::start(&mut cluster, ProducerOptions::default());
    let added = cluster.add_node(2);
    cluster.start(added);
    cluster.wait_until_ready();
    cluster.stall_disk(added, Some(ms(300)));
    cluster.reassign(TOPIC, 0, &[added, 2, 3]);
    assert_eq!(cluster.partition_state(TOPIC, 0).unwrap().replicas.len(), 4);
    cluster.kill(1);
    cluster.power_off(added);
    producer.wait_for_progress(&mut cluster);
    cluster.start_all();
    cluster.wait_until_in_sync();
    cluster.add_voter(added);
    cluster.power_off(2);
    cluster.remove_voter(1);
    producer.wait_for_progress(&mut cluster);
    cluster.power_off_all();
    for node in [2, 3, added] {
        cluster.start(node);
    }
    cluster.retry("unregister node 1", async |client| {
        let request = m::UnregisterBrokerRequest::default().with_broker_id(1.into());
        RequestError::check(client.call(2, 0, &request).await?.error_code)
    });
    wait_for_voters(&mut cluster, &[2, 3, added]);
    producer.wait_for_progress(&mut cluster);
    producer.finish(&mut cluster);
}

/// Jepsen's analysis of Bufstream: a node that never recovered from an expired lease.
#[test]
fn broker_whose_session_expired_unnoticed_recovers_without_a_restart() {
    let mut cluster = start();
    let epoch = cluster.broker_epoch(A);
    cluster.pause(A);
    cluster.wait_for_isr(TOPIC, 0, &[B, C]);
    cluster.produce(TOPIC, 0, "second");
    assert!(cluster.view(A).is_leader);
    cluster.resume(A);
    cluster.wait_until_in_sync();
    cluster.move_leader(TOPIC, 0, A);
    cluster.produce(TOPIC, 0, "third");
    assert_eq!(cluster.broker_epoch(A), epoch);
    cluster.check_log(&["first", "second", "third"]);
}

/// Our design: a node's own metadata may not mention the logs that it has.
#[test]
fn startup_with_stale_metadata_deletes_nothing() {
    let mut cluster = start();
    cluster.create_topic("unreplicated", &[&[C]], &[]);
    cluster.produce("unreplicated", 0, "only copy");
    cluster.stop(C);
    // The node discards a corrupt metadata log, and then knows of no topic.
    cluster.corrupt_text(C, "cluster/metadata", "unreplicated");
    cluster.isolate(C);
    for _ in 0..2 {
        cluster.start(C);
        cluster.run_for(ms(3000));
        assert!(cluster.image(C).unwrap().topic("unreplicated").is_none());
        cluster.power_off(C);
    }
    cluster.check_log(&["first"]);
    assert_eq!(cluster.values(("unreplicated", 0)), ["only copy"]);
}

/// Our design: the WAL still has entries of the replica's earlier log.
#[test]
fn replica_that_moves_away_and_back_survives_a_power_cut() {
    let mut cluster = start();
    cluster.cut_off(C);
    cluster.move_leader(TOPIC, 0, C);
    cluster.append(C, "only in the earlier log");
    cluster.block_heartbeats(C);
    cluster.wait_for_leader(TOPIC, 0, &[C]);
    cluster.reassign(TOPIC, 0, &[A, B]);
    cluster.wait_until("C to drop its replica", WAIT_MAX, |cluster| {
        cluster.replica(C, TOPIC, 0).is_none()
    });
    cluster.heal();
    assert_eq!(cluster.produce(TOPIC, 0, "second"), 1);
    cluster.reassign(TOPIC, 0, &[A, B, C]);
    cluster.wait_for_isr(TOPIC, 0, &[A, B, C]);
    cluster.produce(TOPIC, 0, "third");
    cluster.power_off_all();
    cluster.start(CONTROLLER);
    cluster.start(C);
    cluster.wait_for_view(C, "recovery", |of| of.is_online);
    assert_eq!(cluster.view(C).log_end, 3);
    cluster.check_log(&["first", "second", "third"]);
}

/// Our design: produce requests hold their memory until the followers have fetched them.
#[test]
fn replication_proceeds_with_all_request_memory_taken() {
    const REQUESTS: i64 = 40;
    let mut cluster = SimCluster::new(seed(), spec());
    cluster.config_mut(A).memory_bytes = 64 << 20;
    cluster.start_all();
    cluster.wait_until_ready();
    cluster.add_topic(&[]);
    cluster.cut_off(A);
    let value = "x".repeat(512 << 10);
    let send = async move |client: &mut KafkaClient| {
        client.timeout = WAIT_MAX;
        let batch = build_batch(BatchBuilder::new(), [("key", value)]);
        client.produce(A, PARTITION, -1, None, batch).await
    };
    let sent: Vec<_> = (0..REQUESTS).map(|_| cluster.spawn(send.clone())).collect();
    cluster.run_for(ms(1500));
    let appended = cluster.view(A).log_end - 1;
    assert!((1..REQUESTS).contains(&appended), "{appended} appends");
    assert_eq!(cluster.leader(TOPIC, 0), Some(A));
    cluster.heal();
    for task in &sent {
        cluster.join(task).unwrap();
    }
    assert_eq!(cluster.isr(), [A, B, C]);
}

#[test]
pub(crate) fn controller_responds_only_when_its_decision_is_committed() {
    let mut cluster = start();
    cluster.stall_disk(CONTROLLER, None);
    let created = cluster.spawn(async |client| client.create_topic(A, "new", &[&[A]], &[]).await);
    cluster.require_for(ms(1000), "the request waits", |_| !created.is_done());
    cluster.repair_disk(CONTROLLER);
    assert_eq!(cluster.join(&created), Ok(()));
}

#[test]
fn empty_disk_replaces_a_voter() {
    let mut cluster = SimCluster::started(seed(), ClusterSpec::new(3));
    cluster.create_topic(TOPIC, &[&[1, 2, 3]], &[]);
    let producer = SteadyProducer::start(&mut cluster, ProducerOptions::default());
    // In the end, no original disk is left.
    for node in 1..=3 {
        let old = cluster.directory_id(node);
        cluster.wipe(node);
        cluster.start(node);
        cluster.wait_until_in_sync();
        assert_ne!(cluster.directory_id(node), old);
        wait_for_voters(&mut cluster, &[1, 2, 3]);
        producer.wait_for_progress(&mut cluster);
    }
    producer.finish(&mut cluster);
}

#[test]
fn cluster_starts_after_all_addresses_have_changed() {
    let mut cluster = SimCluster::started(seed(), ClusterSpec::new(4));
    cluster.create_topic(TOPIC, &[&[1, 2, 4]], &[]);
    cluster.produce(TOPIC, 0, "first");
    for (port, stop) in (9100..).zip([SimCluster::stop, SimCluster::kill]) {
        for node in cluster.node_ids() {
            stop(&mut cluster, node);
        }
        cluster.use_host_names(port);
        cluster.start_all();
        cluster.wait_until_ready();
        cluster.wait_until_in_sync();
    }
    let controller = cluster.controller();
    cluster.kill(controller);
    cluster.produce(TOPIC, 0, "second");
    cluster.check_log(&["first", "second"]);
}

#[test]
fn default_replication_survives_the_removal_of_a_voter() {
    let mut cluster = SimCluster::started(seed(), ClusterSpec::new(4));
    cluster.remove_voter(3);
    wait_for_voters(&mut cluster, &[1, 2]);
    cluster.power_off_all();
    cluster.start_all();
    cluster.wait_until_ready();
    cluster.retry("create the topic", async |client| {
        client.create_topic(1, TOPIC, &[], &[]).await
    });
    assert_eq!(cluster.partition_state(TOPIC, 0).unwrap().replicas.len(), 3);
}

#[test]
fn second_process_with_a_node_id_exits_and_disturbs_nothing() {
    let mut cluster = SimCluster::started(seed(), ClusterSpec::new(3));
    cluster.create_topic(TOPIC, &[&[1, 2, 3]], &[]);
    let duplicate = cluster.add_node(1);
    // Lets the metadata changes that follow the startup finish.
    cluster.run_for(ms(1000));
    let before = cluster.newest_image().unwrap().version();
    for node_id in [1, 2] {
        cluster.wipe(duplicate);
        cluster.config_mut(duplicate).node_id = node_id;
        let failure = start_and_fail(&mut cluster, duplicate);
        assert!(failure.contains("is in use by the broker at"), "{failure}");
    }
    assert_eq!(cluster.newest_image().unwrap().version(), before);
    cluster.produce(TOPIC, 0, "first");
}

#[test]
fn node_of_another_cluster_exits_and_keeps_its_data() {
    let mut cluster = SimCluster::new(seed(), ClusterSpec::new(3));
    let foreign = cluster.add_node(1);
    let config = cluster.config_mut(foreign).cluster.as_mut().unwrap();
    let mut own = config.voters[0].clone();
    own.node_id = foreign;
    own.address = config.advertise.clone();
    let others = std::mem::replace(&mut config.voters, vec![own]);
    let set_voters = |cluster: &mut SimCluster, voters| {
        let config = cluster.config_mut(foreign).cluster.as_mut().unwrap();
        std::mem::replace(&mut config.voters, voters)
    };
    cluster.start(foreign);
    cluster.create_topic(TOPIC, &[&[foreign]], &[]);
    cluster.produce(TOPIC, 0, "first");
    cluster.stop(foreign);

    (1..=3).for_each(|node| cluster.start(node));
    cluster.wait_until_ready();
    let own = set_voters(&mut cluster, others);
    let failure = start_and_fail(&mut cluster, foreign);
    assert!(failure.contains("belongs to cluster"), "{failure}");
    let image = cluster.newest_image().unwrap();
    assert!(image.cluster().unwrap().broker(foreign).is_none());

    (1..=3).for_each(|node| cluster.kill(node));
    set_voters(&mut cluster, own);
    cluster.start(foreign);
    assert_eq!(cluster.values(PARTITION), ["first"]);
}

/// Returns a stopped node with a record and a committed offset in a standalone data directory, set
/// to convert it.
fn standalone_node(seed: u64) -> SimCluster {
    let spec = ClusterSpec::new(1).with("min.insync.replicas", "1");
    let mut cluster = SimCluster::new(seed, spec);
    let mut config = cluster.config_mut(1).cluster.take().unwrap();
    cluster.start(1);
    cluster.retry("create the topic", async |client| {
        client.create_topic(1, TOPIC, &[&[1]], &[]).await
    });
    cluster.produce(TOPIC, 0, "first");
    cluster.retry("commit an offset", async |client| {
        let key = tailwater_sim::cluster::CoordinatorKey::Group("group");
        let node = client.find_coordinator(key).await?;
        client
            .commit_offset(node, "group", ("", -1), PARTITION, 1)
            .await
    });
    cluster.kill(1);
    config.convert = true;
    cluster.config_mut(1).cluster = Some(config);
    cluster
}

fn check_converted(cluster: &mut SimCluster) {
    assert_eq!(cluster.produce(TOPIC, 0, "second"), 1);
    assert_eq!(cluster.values(PARTITION), ["first", "second"]);
    let offset = cluster.retry("fetch the offset", async |client| {
        let node = client.any_node();
        client.fetch_offset(node, "group", PARTITION).await
    });
    assert_eq!(offset, 1);
}

#[test]
fn conversion_survives_a_crash_at_any_disk_operation() {
    for nth in 1.. {
        let mut cluster = standalone_node(seed() + nth);
        let kind = [CutKind::Kill, CutKind::PowerCut][((seed() + nth) % 2) as usize];
        cluster
            .machine(1)
            .cut_at_io(nth, CutMoment::Completed, kind);
        cluster.start(1);
        cluster.wait_until("the conversion or the crash", WAIT_MAX, |cluster| {
            cluster.is_ready(1) || !cluster.is_running(1)
        });
        if cluster.is_running(1) {
            assert!(nth > 20, "a conversion has only {nth} disk operations");
            return;
        }
        cluster.start(1);
        check_converted(&mut cluster);
    }
}

#[test]
fn converted_node_grows_to_three_and_can_then_be_lost() {
    let mut cluster = standalone_node(seed());
    cluster.add_node(1);
    cluster.add_node(2);
    cluster.start_all();
    cluster.wait_until_ready();
    cluster.add_voter(2);
    cluster.add_voter(3);
    wait_for_voters(&mut cluster, &[1, 2, 3]);
    for (topic, partition) in [
        PARTITION,
        ("__consumer_offsets", 0),
        ("__consumer_offsets", 1),
    ] {
        cluster.reassign(topic, partition, &[1, 2, 3]);
        cluster.wait_for_isr(topic, partition, &[1, 2, 3]);
    }
    cluster.check_replicas_agree();
    cluster.power_off(1);
    check_converted(&mut cluster);
}

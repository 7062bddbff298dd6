//! How failover time, metadata and traffic grow with the cluster. Times are virtual, and include no
//! CPU time.

use tailwater_metadata::{MetadataImage, MetadataRecord};
use tailwater_sim::cluster::{ClusterSpec, SimCluster};

use crate::scenario::*;
use crate::steady_producer::{ProducerOptions, SteadyProducer};

const PARTITIONS_PER_TOPIC: i32 = 1000;

/// Returns three replicas, such that each broker shares partitions with every other.
fn replicas(brokers: i32, partition: i32) -> [i32; 3] {
    let gap = 1 + partition / brokers % (brokers - 2);
    [0, gap, gap + 1].map(|step| (partition + step) % brokers + 1)
}

/// Returns the encoded size of all partition states, which make up nearly all of the metadata.
fn partition_state_bytes(image: &MetadataImage) -> usize {
    let record =
        |topic: &std::sync::Arc<tailwater_metadata::Topic>| MetadataRecord::SetPartitionStates {
            id: topic.id,
            states: (0..).zip(topic.states.iter().cloned()).collect(),
        };
    image
        .topics()
        .map(|topic| record(topic).encode().len())
        .sum()
}

/// Runs `action`, and returns the messages and bytes that each of `nodes` sent meanwhile.
fn traffic(
    cluster: &mut SimCluster,
    nodes: [i32; 2],
    action: impl FnOnce(&mut SimCluster),
) -> [(u64, u64); 2] {
    let read = |cluster: &SimCluster| nodes.map(|node| cluster.machine(node).traffic());
    let before = read(cluster);
    action(cluster);
    let after = read(cluster);
    [0, 1].map(|at| {
        let before = &before[at];
        let after = &after[at];
        (
            after.messages_sent - before.messages_sent,
            after.bytes_sent - before.bytes_sent,
        )
    })
}

fn measure(brokers: i32, topics: i32) {
    let mut cluster = SimCluster::started(seed(), ClusterSpec::new(brokers as usize));
    cluster.check_interval = ms(1000);
    for topic in 0..topics {
        cluster.retry("create a topic", async move |client| {
            let name = if topic == 0 {
                TOPIC.to_owned()
            } else {
                format!("topic-{topic}")
            };
            let first = topic * PARTITIONS_PER_TOPIC;
            let all =
                (first..first + PARTITIONS_PER_TOPIC).map(|partition| replicas(brokers, partition));
            let all: Vec<_> = all.collect();
            let assignment: Vec<&[i32]> = all.iter().map(|replicas| &replicas[..]).collect();
            client.create_topic(1, &name, &assignment, &[]).await
        });
    }
    cluster.wait_until_in_sync();
    cluster.run_for(ms(1000));
    let controller = cluster.controller();
    let victim = controller % brokers + 1;
    let nodes = [controller, victim % brokers + 1];
    let idle = traffic(&mut cluster, nodes, |cluster| cluster.run_for(ms(1000)));
    let metadata_kib = partition_state_bytes(&cluster.newest_image().unwrap()) >> 10;

    let options = ProducerOptions {
        partition: victim - 1,
        interval: ms(5),
        timeout: ms(100),
    };
    let producer = SteadyProducer::start(&mut cluster, options);
    assert_eq!(cluster.leader(TOPIC, options.partition), Some(victim));
    let failover = traffic(&mut cluster, nodes, |cluster| {
        cluster.kill(victim);
        cluster.run_for(ms(1000));
    });
    producer.wait_for_progress(&mut cluster);
    let stall = producer.take_latency_max();
    producer.stop(&mut cluster);
    producer.check_records(&mut cluster);
    println!(
        "{brokers} brokers, {} partitions: failover {stall:?}, metadata {metadata_kib} KiB; (messages, bytes) sent by \
         [controller, broker] in an idle second {idle:?}, and in the second of the failover {failover:?}",
        topics * PARTITIONS_PER_TOPIC
    );
}

#[test]
#[ignore = "takes minutes; .ci/nightly runs it"]
fn failover_in_clusters_of_growing_size() {
    for (brokers, topics) in [(3, 5), (10, 15), (30, 50)] {
        measure(brokers, topics);
    }
}

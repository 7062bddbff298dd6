//! Replication under load, between cloud volumes that are a round trip of 1 ms apart.

use std::time::Duration;

use tailwater_record::{BatchBuilder, NewRecord};
use tailwater_shards::sim::VolumeLimits;
use tailwater_shards::{now, random_u64, sleep};
use tailwater_sim::cluster::{ClusterSpec, SimCluster};

use crate::scenario::*;
use crate::steady_producer::{ProducerOptions, SteadyProducer};

const PARTITIONS: usize = 12;

fn start() -> SimCluster {
    let mut cluster = SimCluster::started(seed(), ClusterSpec::new(3));
    cluster.create_topic(TOPIC, &[&[1, 2, 3][..]; PARTITIONS], &[]);
    cluster.run_for(ms(2000));
    for node in 1..=3 {
        cluster
            .machine(node)
            .faults()
            .volume_limits(Some(VolumeLimits::GP3));
        cluster.delay_links(
            node,
            Some(Duration::from_micros(490)..Duration::from_micros(510)),
        );
    }
    cluster
}

/// Returns the median latency of acks=all for producers that each pause for up to 8 ms between
/// requests.
fn median_latency(cluster: &mut SimCluster, producers: usize) -> Duration {
    let spawn = |_| {
        cluster.spawn(async |client| {
            let batch = BatchBuilder::new().record(NewRecord::default()).build();
            let mut latencies = Vec::new();
            for _ in 0..100 {
                sleep(Duration::from_micros(random_u64() % 8000)).await;
                let began = now();
                client
                    .produce(1, PARTITION, -1, None, batch.clone())
                    .await
                    .unwrap();
                latencies.push(began.elapsed());
            }
            latencies
        })
    };
    let tasks: Vec<_> = (0..producers).map(spawn).collect();
    let mut latencies: Vec<_> = tasks.iter().flat_map(|task| cluster.join(task)).collect();
    latencies.sort();
    latencies[latencies.len() / 2]
}

#[test]
fn pipelining_limits_the_rise_of_the_latency_under_load() {
    let mut cluster = start();
    cluster.sim.network().disable_delay_tail();
    let alone = median_latency(&mut cluster, 1);
    let loaded = median_latency(&mut cluster, 16);
    println!("p50 with 1 and 16 producers: {alone:?} and {loaded:?}");

    // In simulated time, seeds 1 to 4 give ratios of 1.49 to 1.63. Followers that never pipeline
    // their fetches give 1.76 to 1.82.
    assert!(loaded < alone.mul_f64(1.7));
}

#[test]
fn acknowledged_records_survive_failures_under_load() {
    let mut cluster = start();
    let start_producer = |partition| {
        SteadyProducer::start(
            &mut cluster,
            ProducerOptions {
                partition,
                interval: ms(3),
                ..ProducerOptions::default()
            },
        )
    };
    let producers: Vec<_> = (0..PARTITIONS as i32).map(start_producer).collect();
    cluster.reset_connections(2);
    producers[0].wait_for_progress(&mut cluster);
    cluster.move_leader(TOPIC, 1, 3);
    producers[1].wait_for_progress(&mut cluster);
    // Only what the followers have stored remains of the leader's records.
    cluster.power_off_all();
    cluster.start(2);
    cluster.start(3);
    producers[0].wait_for_progress(&mut cluster);
    cluster.start(1);
    for producer in &producers {
        producer.stop(&mut cluster);
    }
    cluster.check_replicas_agree();
    for producer in &producers {
        producer.check_records(&mut cluster);
    }
}

//! Replication under load, between cloud volumes that are a round trip of 1 ms apart.

use std::time::Duration;

use tailwater_client::kafka_protocol::messages::UpdateFeaturesRequest;
use tailwater_client::kafka_protocol::messages::update_features_request::FeatureUpdateKey;
use tailwater_metadata::METADATA_FORMAT_FEATURE;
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

/// Lowers the feature level to the last one without pipelined fetches.
fn disable_pipelining(cluster: &mut SimCluster) {
    const SAFE_DOWNGRADE: i8 = 2;
    let update = FeatureUpdateKey::default()
        .with_feature(METADATA_FORMAT_FEATURE.into())
        .with_max_version_level(3)
        .with_upgrade_type(SAFE_DOWNGRADE);
    let request = UpdateFeaturesRequest::default().with_feature_updates(vec![update]);
    let response = cluster.run(async move |client| client.call(1, 2, &request).await);
    assert_eq!(response.unwrap().error_code, 0);
}

/// Returns the median latency of acks=all for producers that each pause for up to 8 ms between requests.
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
fn pipelining_lowers_the_latency_under_load_and_not_at_the_cost_of_one_producer() {
    let [serial, pipelined] = [false, true].map(|is_pipelined| {
        let mut cluster = start();
        cluster.sim.network().disable_delay_tail();
        if !is_pipelined {
            disable_pipelining(&mut cluster);
        }
        [1, 8, 16].map(|producers| median_latency(&mut cluster, producers))
    });
    println!(
        "p50 with 1, 8 and 16 producers: {serial:?} without pipelining, {pipelined:?} with it"
    );
    assert!(pipelined[0] < serial[0].mul_f64(1.05) && pipelined[2] < serial[2]);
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
    producers
        .iter()
        .for_each(|producer| producer.stop(&mut cluster));
    cluster.check_replicas_agree();
    producers
        .iter()
        .for_each(|producer| producer.check_records(&mut cluster));
}

//! Followers keep their producers within the budget too, and a new leader writes no retry twice.

use bytes::Bytes;
use tailwater_shards::Counter;
use tailwater_sim::cluster::{
    ProducerSession, RequestError, ResponseError, SimCluster, build_batch,
};

use crate::scenario::*;

fn send(
    cluster: &mut SimCluster,
    node: i32,
    producer: &ProducerSession,
    batch: &Bytes,
) -> Result<i64, RequestError> {
    let producer = producer.clone();
    let batch = batch.clone();
    cluster.run(async move |client| {
        client
            .produce(node, PARTITION, -1, Some(&producer), batch)
            .await
    })
}

/// A producer that has written one batch.
struct Written {
    producer: ProducerSession,
    batch: Bytes,
    offset: i64,
}

/// Starts a producer, and writes its first batch to `node`.
fn write_once(cluster: &mut SimCluster, node: i32) -> Written {
    let producer = cluster.retry("init the producer", async |client| {
        client.init_producer(A, None, false).await
    });
    let session = producer.clone();
    let batch = cluster.run(async move |_| build_batch(session.batch(0), [("key", "once")]));
    let offset = send(cluster, node, &producer, &batch).unwrap();
    Written {
        producer,
        batch,
        offset,
    }
}

fn producer_count(cluster: &SimCluster, node: i32) -> usize {
    let mut count = 0;
    cluster.for_each_broker(node, |broker| count += broker.producer_usage().producers);
    count
}

#[test]
fn new_leader_rejects_the_retries_of_the_producers_that_it_evicted_as_a_follower() {
    let mut cluster = start();
    for node in [B, C] {
        cluster.for_each_broker(node, |broker| broker.set_producer_memory_limit(1_000));
    }
    let written: Vec<_> = (0..100).map(|_| write_once(&mut cluster, A)).collect();
    let evicted_count = cluster.counter(B, Counter::ProducersEvicted);
    cluster.require(evicted_count > 0, "the follower has evicted producers");

    cluster.kill(A);
    let leader = cluster.wait_for_leader(TOPIC, 0, &[A]);
    cluster.run_for(ms(1_000));
    let mut rejected_count = 0;
    for first in &written {
        let retried = send(&mut cluster, leader, &first.producer, &first.batch);
        if retried == error(ResponseError::UnknownServerError) {
            rejected_count += 1;
        } else {
            assert_eq!(retried, Ok(first.offset));
        }
    }
    assert!((1..100).contains(&rejected_count), "{rejected_count}");
}

#[test]
fn producers_expire_on_followers() {
    let mut cluster = start_with(spec().with("producer.id.expiration.ms", "2000"), &[]);
    let before = producer_count(&cluster, B);
    write_once(&mut cluster, A);
    assert_eq!(producer_count(&cluster, B), before + 1);
    cluster.wait_until("the producers have expired", ms(10_000), |cluster| {
        cluster
            .node_ids()
            .all(|node| producer_count(cluster, node) == 0)
    });
}

//! An idempotent producer whose first batch is rejected by a follower. A leader that does not know
//! a producer accepts any sequence number, so the follower must remember the rejection for as long
//! as the batch is missing.

use tailwater_sim::cluster::{
    ProducerSession, RequestError, ResponseError, SimCluster, build_batch,
};

use crate::scenario::*;

/// Sends one batch, whose value is its sequence number.
fn send(
    cluster: &mut SimCluster,
    producer: &ProducerSession,
    node: i32,
    sequence: i32,
) -> Result<i64, RequestError> {
    let producer = producer.clone();
    cluster.run(async move |client| {
        let batch = build_batch(producer.batch(sequence), [("key", sequence.to_string())]);
        client
            .produce(node, PARTITION, -1, Some(&producer), batch)
            .await
    })
}

/// Returns a new producer whose first batch B has rejected.
fn rejected_producer(cluster: &mut SimCluster) -> ProducerSession {
    let producer = cluster.retry("init the producer", async |client| {
        client.init_producer(A, None, false).await
    });
    let sent = send(cluster, &producer, B, 0);
    assert_eq!(sent, error(ResponseError::NotLeaderOrFollower));
    producer
}

#[test]
fn new_leader_accepts_no_later_batch_before_the_first_one_that_it_rejected() {
    let mut cluster = start();
    let producer = rejected_producer(&mut cluster);
    cluster.move_leader(TOPIC, 0, B);
    // As many batches as can be in flight get a retriable error.
    for sequence in 1..5 {
        assert_eq!(
            send(&mut cluster, &producer, B, sequence),
            error(ResponseError::NotEnoughReplicas)
        );
    }
    let early = send(&mut cluster, &producer, B, 1);
    assert_eq!(early, error(ResponseError::OutOfOrderSequenceNumber));
    assert_eq!(send(&mut cluster, &producer, B, 0), Ok(1));
    assert_eq!(send(&mut cluster, &producer, B, 1), Ok(2));
    cluster.check_log(&["first", "0", "1"]);
}

#[test]
fn follower_forgets_a_rejected_first_batch_once_it_has_copied_the_retry() {
    let mut cluster = start_with(spec().with("producer.id.expiration.ms", "1000"), &[]);
    let producer = rejected_producer(&mut cluster);
    assert_eq!(send(&mut cluster, &producer, A, 0), Ok(1));
    cluster.move_leader(TOPIC, 0, B);
    cluster.run_for(ms(1500));
    // The gap is accepted only if the producer has expired, and no retry is expected.
    assert_eq!(send(&mut cluster, &producer, B, 5), Ok(2));
}

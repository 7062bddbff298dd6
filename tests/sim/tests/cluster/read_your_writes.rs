//! With one replica, a request that follows an acks=1 acknowledgement sees its record.

use tailwater_record::BatchBuilder;
use tailwater_sim::cluster::messages::{
    FetchRequest, OffsetForLeaderEpochRequest, fetch_request, offset_for_leader_epoch_request,
};
use tailwater_sim::cluster::{
    ClusterSpec, FetchFrom, Isolation, KafkaClient, Leader, PartitionName, SimCluster, build_batch,
    text,
};

const TOPIC: &str = "single";
/// Enough partitions that some are on the connection's shard and some are not.
const PARTITIONS: i32 = 4;
const ROUNDS: usize = 10;
const LATEST: i64 = -1;

/// A client's view of one partition.
struct Target<'a> {
    client: &'a mut KafkaClient,
    leader: Leader,
    name: PartitionName<'static>,
}

impl Target<'_> {
    /// Produces a few records with acks=1, one after the other. Returns the log end offset.
    async fn produce(&mut self) -> i64 {
        let mut end = 0;
        for _ in 0..3 {
            let batch = build_batch(BatchBuilder::new(), [("key", "value")]);
            let produced = (self.client).produce(self.leader.node, self.name, 1, None, batch);
            end = produced.await.unwrap() + 1;
        }
        end
    }
}

/// Runs `check` on each partition of a topic with one replica: on a standalone broker, and on three
/// nodes.
fn on_each_partition(check: impl AsyncFn(&mut Target<'_>) + Copy + 'static) {
    for mut spec in [ClusterSpec::standalone(), ClusterSpec::new(3)] {
        spec.shards.fill(2);
        let mut cluster = SimCluster::started(1, spec);
        let replicas: &[i32] = &[1];
        let assignment = [replicas; PARTITIONS as usize];
        cluster.create_topic(TOPIC, &assignment, &[]);

        cluster.run(async move |client| {
            for partition in 0..PARTITIONS {
                let leader = client.find_leader(TOPIC, partition).await.unwrap();
                let mut target = Target {
                    client,
                    leader,
                    name: (TOPIC, partition),
                };
                check(&mut target).await;
            }
        });
    }
}

#[test]
fn list_offsets_sees_acknowledged_records() {
    on_each_partition(async |target| {
        for isolation in [Isolation::ReadUncommitted, Isolation::ReadCommitted].repeat(ROUNDS) {
            let end = target.produce().await;
            let latest = (target.client).list_offset(target.leader, target.name, LATEST, isolation);
            assert_eq!(latest.await.unwrap(), end);
        }
    });
}

#[test]
fn fetch_sees_acknowledged_records() {
    on_each_partition(async |target| {
        let mut offset = 0;
        for wait_ms in [0, 500].repeat(ROUNDS) {
            let end = target.produce().await;
            let from = FetchFrom {
                wait_ms,
                ..FetchFrom::new(offset, Isolation::ReadUncommitted)
            };
            let fetched = target.client.fetch(target.leader, target.name, from).await;
            let fetched = fetched.unwrap();
            assert_eq!(fetched.high_watermark, end);
            assert_eq!(fetched.next_offset, end);
            offset = end;
        }
    });
}

#[test]
fn incremental_fetch_sees_acknowledged_records_of_an_idle_partition() {
    on_each_partition(async |target| {
        let (topic, partition) = target.name;
        let node = target.leader.node;
        let mut request = FetchRequest::default().with_min_bytes(1);
        request.session_epoch = 0;

        let mut end = 0;
        for _ in 0..ROUNDS {
            // Move to the end of the log, so that the session regards the partition as idle.
            let position = fetch_request::FetchPartition::default()
                .with_partition(partition)
                .with_fetch_offset(end)
                .with_partition_max_bytes(1 << 20);
            request.topics = vec![
                fetch_request::FetchTopic::default()
                    .with_topic(text(topic))
                    .with_partitions(vec![position]),
            ];
            let response = target.client.call(node, 12, &request).await.unwrap();
            assert_ne!(response.session_id, 0);
            request.session_id = response.session_id;
            request.session_epoch += 1;

            // The next request names no partition.
            end = target.produce().await;
            request.topics.clear();
            let response = target.client.call(node, 12, &request).await.unwrap();
            assert_eq!(response.responses[0].partitions[0].high_watermark, end);
            request.session_epoch += 1;
        }
    });
}

#[test]
fn delete_records_accepts_the_acknowledged_end() {
    on_each_partition(async |target| {
        for _ in 0..ROUNDS {
            let end = target.produce().await;
            let deleted = (target.client).delete_records(target.leader.node, target.name, end);
            assert_eq!(deleted.await.unwrap(), end);
        }
    });
}

#[test]
fn end_of_the_leader_epoch_covers_acknowledged_records() {
    on_each_partition(async |target| {
        let (topic, partition) = target.name;
        let query = offset_for_leader_epoch_request::OffsetForLeaderPartition::default()
            .with_partition(partition)
            .with_leader_epoch(target.leader.epoch);
        let topic = offset_for_leader_epoch_request::OffsetForLeaderTopic::default()
            .with_topic(text(topic))
            .with_partitions(vec![query]);
        let request = OffsetForLeaderEpochRequest::default()
            .with_replica_id((-1).into())
            .with_topics(vec![topic]);

        for _ in 0..ROUNDS {
            let end = target.produce().await;
            let response = target.client.call(target.leader.node, 4, &request).await;
            assert_eq!(response.unwrap().topics[0].partitions[0].end_offset, end);
        }
    });
}

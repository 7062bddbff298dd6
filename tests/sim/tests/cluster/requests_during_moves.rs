//! Share groups, and requests other than produces and fetches, while their partition moves between
//! shards (docs/scaling.md).

use std::cell::Cell;
use std::rc::Rc;

use tailwater_broker::metrics::LagQuery;
use tailwater_broker::offsets::OffsetQuery;
use tailwater_client::AcknowledgeType::{Accept, Reject};
use tailwater_metadata::config::{
    DEAD_LETTER_ENABLE_CONFIG, DEAD_LETTER_TOPIC_CONFIG, ResourceKind,
};
use tailwater_shards::{Counter, counters, sleep};
use tailwater_sim::cluster::{
    CoordinatorKey, Isolation, KafkaClient, ShareSession, SimCluster, WAIT_MAX, build_batch,
};
use tailwater_storage::TopicPartition;

use crate::coordinators::move_coordinators_to_a;
use crate::scenario::*;

const DEAD_LETTERS: &str = "dlq.events";

/// Starts a cluster in which A has three shards and leads a partition with `records` records. C is
/// the coordinator of the share group, which has `group_configs`.
fn start_with_group(records: usize, group_configs: &'static [(&str, &str)]) -> SimCluster {
    let mut spec = spec().with("log.shard.width", "0");
    spec.shards = vec![1, 3, 1, 1];
    let mut cluster = start_with(spec, &[]);
    cluster.create_topic(
        DEAD_LETTERS,
        &[&[B, C]],
        &[(DEAD_LETTER_ENABLE_CONFIG, "true")],
    );
    cluster.retry("configure the group", async move |client| {
        let configs = [&[("share.auto.offset.reset", "earliest")], group_configs].concat();
        let group = (ResourceKind::GROUP, TOPIC);
        client.alter_configs(A, group, &configs).await
    });
    move_coordinators_to_a(&mut cluster);
    cluster.move_leader("__consumer_offsets", 0, C);
    for _ in 1..records {
        cluster.produce(TOPIC, 0, "record");
    }
    cluster.run_for(ms(1000));
    cluster
}

/// A member of the share group, with the connection that has its session.
struct Member {
    client: KafkaClient,
    session: ShareSession,
}

impl Member {
    async fn join(mut client: KafkaClient, id: &str) -> Self {
        client.timeout = ms(60_000);
        let joining = ShareSession::join(&mut client, C, PARTITION, id);
        let mut session = joining.await.unwrap();
        session.request.max_wait_ms = 1000;
        Self { client, session }
    }

    /// Returns the offsets that one fetch acquires. The fetch must succeed.
    async fn fetch(&mut self) -> Vec<i64> {
        let records = self.session.fetch(&mut self.client, A).await.unwrap();
        records.iter().map(|record| record.offset).collect()
    }
}

/// Returns a new member that has locked `expected`.
fn member_with(cluster: &mut SimCluster, id: &'static str, expected: &'static [i64]) -> Member {
    let client = cluster.client();
    cluster.run(async move |_| {
        let mut member = Member::join(client, id).await;
        assert_eq!(member.fetch().await, expected, "member {id}");
        member
    })
}

#[test]
fn share_locks_last_until_their_original_deadline() {
    let mut cluster = start_with_group(2, &[("share.record.lock.duration.ms", "15000")]);
    let mut holder = member_with(&mut cluster, "holder", &[0, 1]);
    cluster.run_for(ms(10_000));
    cluster.move_to_other_shard(A, TOPIC);

    let mut other = member_with(&mut cluster, "other", &[]);
    let _holder = cluster.run(async move |_| {
        let accepting = holder
            .session
            .acknowledge(&mut holder.client, A, &[(0, Accept)]);
        accepting.await.unwrap();
        holder
    });
    cluster.run(async move |_| {
        other.session.request.max_wait_ms = 6000;
        assert_eq!(other.fetch().await, [1]);
    });
}

#[test]
fn waiting_share_fetch_survives_moves_and_the_memory_moves_along() {
    let mut cluster = start_with_group(1, &[]);
    let mut member = member_with(&mut cluster, "member", &[0]);
    let fetching = cluster.spawn(async move |_| {
        member.session.request.max_wait_ms = 25_000;
        (member.fetch().await, member)
    });

    // A coordinates nothing, so all this memory belongs to the session and the share partition.
    let memory = |cluster: &SimCluster| {
        let mut bytes = Vec::new();
        cluster.for_each_broker(A, |broker| bytes.push(broker.coordinator_bytes()));
        bytes
    };
    cluster.run_for(ms(100));
    let before = memory(&cluster);
    for _ in 0..2 {
        cluster.move_to_other_shard(A, TOPIC);
        cluster.run_for(ms(500));
    }
    let after = memory(&cluster);
    assert_ne!(after, before);
    assert_eq!(after.iter().sum::<u64>(), before.iter().sum::<u64>());

    assert!(!fetching.is_done());
    cluster.produce(TOPIC, 0, "second");
    cluster.run_for(ms(500));
    assert_eq!(fetching.take().unwrap().0, [1]);
}

#[test]
fn closed_share_partition_opens_on_its_new_shard() {
    let mut cluster = start_with_group(1, &[]);
    for id in ["first", "second", "third"] {
        // The member's disconnection releases its lock, and closes the share partition.
        drop(member_with(&mut cluster, id, &[0]));
        cluster.run_for(ms(500));
        cluster.move_to_other_shard(A, TOPIC);
    }
}

/// A new leader waits for the lease of the old one. Each move once started that wait again.
#[test]
fn new_leader_delivers_although_moves_are_more_frequent_than_leases() {
    let mut cluster = start_with_group(1, &[]);
    drop(member_with(&mut cluster, "first", &[0]));
    cluster.run_for(ms(500));
    cluster.move_leader(TOPIC, 0, B);
    cluster.move_leader(TOPIC, 0, A);
    let _moves = cluster.keep_moving(A, TOPIC, ms(200));

    let client = cluster.client();
    cluster.run(async move |_| {
        let mut member = Member::join(client, "second").await;
        member.session.request.max_wait_ms = 5000;
        assert_eq!(member.fetch().await, [0]);
    });
}

#[test]
fn each_record_is_delivered_and_dead_lettered_once_during_moves() {
    const RECORDS: i64 = 200;
    let configs = &[(DEAD_LETTER_TOPIC_CONFIG, DEAD_LETTERS)];
    let mut cluster = start_with_group(RECORDS as usize, configs);
    let moves = cluster.keep_moving(A, TOPIC, ms(40));

    let client = cluster.client();
    cluster.run(async move |_| {
        let mut member = Member::join(client, "member").await;
        member.session.request.max_records = 1;
        for offset in 0..RECORDS {
            assert_eq!(member.fetch().await, [offset]);
            let outcome = if offset % 10 == 0 { Reject } else { Accept };
            let outcomes = [(offset, outcome)];
            let acknowledging = member.session.acknowledge(&mut member.client, A, &outcomes);
            acknowledging.await.unwrap();
        }
    });
    assert!(cluster.shard_moves(A) >= 5, "{}", cluster.shard_moves(A));

    drop(moves);
    cluster.run_for(ms(6000));
    let letters = cluster.consume(DEAD_LETTERS, 0, Isolation::ReadCommitted);
    assert_eq!(letters.len() as i64, RECORDS / 10);
    member_with(&mut cluster, "late", &[]);
}

#[test]
fn move_waits_for_a_slow_acknowledgement() {
    let mut cluster = start_with_group(1, &[]);
    let mut member = member_with(&mut cluster, "member", &[0]);
    cluster.delay_links(C, Some(ms(400)..ms(420)));
    let accepting = cluster.spawn(async move |_| {
        let Member { client, session } = &mut member;
        session.acknowledge(client, A, &[(0, Accept)]).await
    });
    cluster.run_for(ms(20));
    cluster.move_to_other_shard(A, TOPIC);
    assert_eq!(cluster.join(&accepting), Ok(()));
}

#[test]
fn offsets_sizes_and_lags_are_complete_during_moves() {
    let mut cluster = start_with_group(3, &[]);
    let _moves = cluster.keep_moving(A, TOPIC, ms(20));

    // Ask on the broker itself, so that some queries fall into the short switch of a move.
    let is_done = Rc::new(Cell::new(false));
    let has_finished = Rc::clone(&is_done);
    cluster.spawn_on_broker(A, async move |broker| {
        let id = broker.image().topic(TOPIC).unwrap().id;
        let topic = broker.image().resolve_name(TOPIC);
        while counters().total(Counter::PartitionMoves) < 8 {
            let query = OffsetQuery {
                topic,
                partition: 0,
                current_leader_epoch: -1,
                timestamp: -1,
            };
            let listed = broker.list_offsets(Isolation::ReadCommitted, vec![query]);
            let sizes = broker.describe_log_dirs(Some(vec![(TOPIC.into(), vec![0])]));
            let lag = LagQuery {
                tp: TopicPartition::new(id, 0),
                offset: 1,
                oldest: None,
            };
            let lags = broker.partition_lags(vec![lag], ms(100));

            assert_eq!(listed.await[0].as_ref().unwrap().offset, 3);
            assert_eq!(sizes.await.unwrap().topics.len(), 1);
            assert_eq!(lags.await[0].unwrap().records, 2);
            sleep(ms(1) / 50).await;
        }
        has_finished.set(true);
    });
    cluster.wait_until("the queries have ended", WAIT_MAX, |_| is_done.get());
}

#[test]
fn transactions_and_deletions_succeed_at_once_during_moves() {
    let mut cluster = start_with_group(1, &[]);
    let _moves = cluster.keep_moving(A, TOPIC, ms(20));
    cluster.run(async |client| {
        let key = CoordinatorKey::Transaction("writer");
        let coordinator = client.find_coordinator(key).await.unwrap();
        let producer = client.init_producer(coordinator, Some("writer"), false);
        let producer = producer.await.unwrap();

        for sequence in 0..40 {
            // The coordinator rejects this until it has written the last transaction's markers.
            let add = async |client: &mut KafkaClient| {
                client
                    .add_partition_to_txn(coordinator, &producer, PARTITION)
                    .await
            };
            client.retry(WAIT_MAX, add).await.unwrap();
            let batch = build_batch(producer.batch(sequence), [("key", "value")]);
            let produced = client.produce(A, PARTITION, -1, Some(&producer), batch);
            let offset = produced.await.unwrap();
            assert_eq!(offset, 1 + 2 * i64::from(sequence), "one marker each");
            client.end_txn(coordinator, &producer, true).await.unwrap();
            assert_eq!(
                client.delete_records(A, PARTITION, offset).await,
                Ok(offset)
            );
        }
    });
    assert!(cluster.shard_moves(A) >= 5, "{}", cluster.shard_moves(A));
}

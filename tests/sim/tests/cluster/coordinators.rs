//! Transactions and committed offsets across changes of coordinators and leaders.

use tailwater_shards::sim::ClientTask;
use tailwater_sim::cluster::{
    CoordinatorKey, FetchFrom, Isolation, KafkaClient, PartitionName, ProducerSession,
    RequestError, ResponseError, SimCluster, WAIT_MAX, build_batch,
};

use crate::scenario::*;

const OFFSETS: &str = "__consumer_offsets";
const TRANSACTIONS: &str = "__transaction_state";
const GROUP: &str = "group";
const TRANSACTIONAL_ID: &str = "producer";
const GROUP_KEY: CoordinatorKey<'static> = CoordinatorKey::Group(GROUP);
const TRANSACTION_KEY: CoordinatorKey<'static> = CoordinatorKey::Transaction(TRANSACTIONAL_ID);
pub(crate) const OTHER: PartitionName<'static> = ("other", 0);

/// Starts a cluster in which A is both coordinators, with B and C as its followers.
fn start_with_coordinators() -> SimCluster {
    let mut cluster = start();
    move_coordinators_to_a(&mut cluster);
    cluster
}

pub(crate) fn move_coordinators_to_a(cluster: &mut SimCluster) {
    for (topic, key) in [(OFFSETS, GROUP_KEY), (TRANSACTIONS, TRANSACTION_KEY)] {
        cluster.retry("find a coordinator", async move |client| {
            client.find_coordinator(key).await
        });
        cluster.reassign(topic, 0, &[A, B, C]);
        cluster.wait_for_isr(topic, 0, &[A, B, C]);
        cluster.move_leader(topic, 0, A);
    }
}

/// A transactional producer whose methods retry until they succeed.
pub(crate) struct Producer {
    session: ProducerSession,
    /// The next sequence number on [`PARTITION`]. Any other partition gets one record.
    sequence: i32,
}

impl Producer {
    pub(crate) fn init(cluster: &mut SimCluster, uses_v2: bool) -> Self {
        let session = cluster.retry("init the producer", async move |client| {
            let node = client.find_coordinator(TRANSACTION_KEY).await?;
            let id = Some(TRANSACTIONAL_ID);
            client.init_producer(node, id, uses_v2).await
        });
        Self {
            session,
            sequence: 0,
        }
    }

    pub(crate) fn send(
        &mut self,
        cluster: &mut SimCluster,
        to: PartitionName<'static>,
        value: &'static str,
    ) {
        let session = self.session.clone();
        let sequence = if to == PARTITION { self.sequence } else { 0 };
        self.sequence += i32::from(to == PARTITION);
        cluster.retry(&format!("produce {value}"), async move |client| {
            if !session.uses_v2 {
                let node = client.find_coordinator(TRANSACTION_KEY).await?;
                client.add_partition_to_txn(node, &session, to).await?;
            }
            let node = client.find_leader(to.0, to.1).await?.node;
            let batch = build_batch(session.batch(sequence), [("key", value)]);
            client.produce(node, to, -1, Some(&session), batch).await
        });
    }

    /// Sends one EndTxn request to `node`, and waits until the decision is in that node's log.
    fn begin_commit(
        &self,
        cluster: &mut SimCluster,
        node: i32,
    ) -> ClientTask<Result<ProducerSession, RequestError>> {
        let log_end =
            |cluster: &SimCluster| cluster.replica(node, TRANSACTIONS, 0).unwrap().log_end;
        let before = log_end(cluster);
        let session = self.session.clone();
        let task = cluster.spawn(async move |client| client.end_txn(node, &session, true).await);
        cluster.wait_until("the decision", WAIT_MAX, |cluster| {
            log_end(cluster) > before
        });
        task
    }

    pub(crate) fn end(&mut self, cluster: &mut SimCluster, commits: bool) {
        let session = self.session.clone();
        self.session = cluster.retry("end the transaction", async move |client| {
            let node = client.find_coordinator(TRANSACTION_KEY).await?;
            client.end_txn(node, &session, commits).await
        });
        if self.session.uses_v2 {
            self.sequence = 0;
        }
    }
}

pub(crate) fn wait_for_markers(cluster: &mut SimCluster, (topic, partition): PartitionName<'_>) {
    cluster.wait_until("the markers", WAIT_MAX, |cluster| {
        let leader = cluster.leader(topic, partition);
        let replica = leader.and_then(|node| cluster.replica(node, topic, partition));
        replica.is_some_and(|of| of.last_stable_offset == of.log_end)
    });
}

async fn commit_offset(client: &mut KafkaClient, offset: i64) -> Result<(), RequestError> {
    client
        .commit_offset(A, GROUP, ("", -1), PARTITION, offset)
        .await
}

async fn committed_offset(client: &mut KafkaClient) -> Result<i64, RequestError> {
    let node = client.find_coordinator(GROUP_KEY).await?;
    client.fetch_offset(node, GROUP, PARTITION).await
}

/// KIP-890 and KAFKA-17754.
#[test]
fn delayed_produce_or_end_txn_does_not_affect_a_later_transaction() {
    let mut cluster = start_with_coordinators();
    let mut producer = Producer::init(&mut cluster, true);
    producer.send(&mut cluster, PARTITION, "aborted");
    let old = producer.session.clone();
    producer.end(&mut cluster, false);
    producer.send(&mut cluster, PARTITION, "second");
    cluster.kill(A);
    producer.send(&mut cluster, PARTITION, "third");
    assert_eq!(cluster.leader(TRANSACTIONS, 0), Some(B));

    let (produced, ended) = cluster.run(async move |client| {
        let batch = build_batch(old.batch(1), [("key", "delayed")]);
        let produced = client.produce(B, PARTITION, -1, Some(&old), batch).await;
        (produced, client.end_txn(B, &old, false).await)
    });
    assert!(matches!(produced, Err(RequestError::Code(_))));
    assert_eq!(ended, error(ResponseError::ProducerFenced));
    assert_eq!(cluster.values(PARTITION), ["first"]);
    producer.end(&mut cluster, true);
    wait_for_markers(&mut cluster, PARTITION);
    cluster.check_log(&["first", "second", "third"]);
}

/// Jepsen's analysis of Redpanda, issue 3036.
#[test]
fn read_committed_shows_no_aborted_or_open_transaction_across_a_leader_change() {
    for uses_v2 in [false, true] {
        let mut cluster = start_with_coordinators();
        let mut producer = Producer::init(&mut cluster, uses_v2);
        for (value, commits) in [("aborted", false), ("committed", true)] {
            producer.send(&mut cluster, PARTITION, value);
            producer.end(&mut cluster, commits);
        }
        producer.send(&mut cluster, PARTITION, "open");
        cluster.produce(TOPIC, 0, "last");
        cluster.kill(A);
        assert_eq!(cluster.values(PARTITION), ["first", "committed"]);
        assert_eq!(cluster.view(B).high_watermark, 7);
        producer.end(&mut cluster, false);
        wait_for_markers(&mut cluster, PARTITION);
        cluster.check_log(&["first", "committed", "last"]);
    }
}

/// Redpanda issue 5090.
#[test]
pub(crate) fn new_coordinator_waits_until_the_inherited_tail_is_committed() {
    let mut cluster = start_with_coordinators();
    cluster.retry("commit", async |client| commit_offset(client, 1).await);
    cluster.cut_off(C);
    let committed = cluster.replica(A, OFFSETS, 0).unwrap().high_watermark;
    let pending = cluster.spawn(async |client| commit_offset(client, 2).await);
    cluster.wait_until("B to have the tail", WAIT_MAX, |cluster| {
        cluster.replica(B, OFFSETS, 0).unwrap().stored_end > committed
    });
    assert!(!pending.is_done());
    cluster.kill(A);
    assert_eq!(cluster.wait_for_leader(OFFSETS, 0, &[A]), B);
    cluster.run_for(ms(300));
    let fetched = cluster.run(async |client| client.fetch_offset(B, GROUP, PARTITION).await);
    let is_loading = fetched == error(ResponseError::CoordinatorLoadInProgress);
    cluster.require(is_loading, "the coordinator is still loading");
    cluster.heal();
    assert_eq!(cluster.retry("fetch the offset", committed_offset), 2);
}

/// Redpanda issue 6018.
#[test]
fn transaction_is_atomic_when_its_coordinator_and_leaders_change() {
    for uses_v2 in [false, true] {
        let mut cluster = start_with_coordinators();
        cluster.create_topic(OTHER.0, &[&[CONTROLLER]], &[]);
        let mut producer = Producer::init(&mut cluster, uses_v2);
        producer.send(&mut cluster, PARTITION, "second");
        cluster.kill(A);
        producer.send(&mut cluster, OTHER, "other");
        cluster.start(A);
        cluster.wait_until_in_sync();

        // The second coordinator fails after it has written only one of the two markers.
        cluster.partition(B, CONTROLLER);
        let _commit = producer.begin_commit(&mut cluster, B);
        wait_for_markers(&mut cluster, PARTITION);
        let other = cluster.replica(CONTROLLER, OTHER.0, 0).unwrap();
        assert_eq!((other.last_stable_offset, other.log_end), (0, 1));
        cluster.power_off(B);
        wait_for_markers(&mut cluster, OTHER);
        assert_eq!(cluster.values(OTHER), ["other"]);
        cluster.check_log(&["first", "second"]);
    }
}

/// Redpanda issue 9571.
#[test]
fn offset_fetch_after_a_failover_returns_the_offset_of_a_committed_transaction() {
    let mut cluster = start_with_coordinators();
    cluster.move_leader(TRANSACTIONS, 0, C);
    cluster.retry("commit", async |client| commit_offset(client, 1).await);
    let mut producer = Producer::init(&mut cluster, true);
    let session = producer.session.clone();
    cluster.retry("commit in the transaction", async move |client| {
        client
            .commit_offset_in_txn(A, &session, GROUP, PARTITION, 5)
            .await
    });
    // The group's coordinator fails before it has the marker.
    cluster.power_off(A);
    producer.end(&mut cluster, true);
    assert_eq!(cluster.retry("fetch the offset", committed_offset), 5);
    assert_eq!(cluster.leader(OFFSETS, 0), Some(B));
    cluster.end_faults();
    cluster.wait_until_in_sync();
    cluster.kill(B);
    assert_eq!(cluster.retry("fetch the offset", committed_offset), 5);
}

/// Jepsen's analysis of Bufstream: lost transaction writes, and records hidden by the fetch size
/// limit.
#[test]
fn commit_is_not_taken_for_an_earlier_abort_and_small_fetches_skip_nothing() {
    let mut cluster = start_with_coordinators();
    let mut producer = Producer::init(&mut cluster, false);
    for (value, commits) in [("a", false), ("b", true), ("c", false), ("d", true)] {
        producer.send(&mut cluster, PARTITION, value);
        producer.send(&mut cluster, PARTITION, value);
        producer.end(&mut cluster, commits);
        if value == "c" {
            cluster.kill(A);
        }
    }
    wait_for_markers(&mut cluster, PARTITION);
    let end = cluster.view(B).log_end;
    for bytes_max in [1, 150, 250, 400] {
        let values = cluster.run(async move |client| {
            let mut from = FetchFrom::new(0, Isolation::ReadCommitted);
            let mut values = Vec::new();
            from.bytes_max = bytes_max;
            while from.offset < end {
                let fetched = client.fetch(any_epoch(B), PARTITION, from).await.unwrap();
                assert!((1..13).contains(&fetched.batches.len()));
                from.offset = fetched.next_offset;
                values.extend(fetched.records.into_iter().map(|of| of.value));
            }
            values
        });
        assert_eq!(values, ["first", "b", "b", "d", "d"]);
    }
}

/// Our design: a coordinator writes markers only when its decision is committed.
#[test]
pub(crate) fn marker_never_outlives_its_decision() {
    let mut cluster = start_with_coordinators();
    cluster.create_topic(OTHER.0, &[&[CONTROLLER]], &[]);
    let mut producer = Producer::init(&mut cluster, true);
    producer.send(&mut cluster, OTHER, "aborted");
    cluster.cut_off(A);
    let commit = producer.begin_commit(&mut cluster, A);
    cluster.require_for(ms(500), "no marker is written", |cluster| {
        cluster.replica(CONTROLLER, OTHER.0, 0).unwrap().log_end == 1 && !commit.is_done()
    });
    cluster.power_off(A);
    cluster.wait_for_leader(TRANSACTIONS, 0, &[A]);
    Producer::init(&mut cluster, true);
    wait_for_markers(&mut cluster, OTHER);
    cluster.check_log(&["first"]);
    assert_eq!(cluster.values(OTHER), [""; 0]);
}

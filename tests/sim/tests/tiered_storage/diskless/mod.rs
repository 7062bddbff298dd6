//! Diskless topics. `tailwater-sim --cluster --diskless` runs random histories.

mod configuration;
pub(crate) mod journals;
pub(crate) mod losses;
mod outages;
mod racks;
mod restarts;
mod stragglers;
pub(crate) mod takeovers;

use std::collections::BTreeMap;

use tailwater_record::BatchBuilder;
use tailwater_shards::sim::ClientTask;
use tailwater_sim::cluster::{
    ClusterSpec, CoordinatorKey, PartitionName, ProducerSession, RequestError, build_batch,
};

use crate::fixture::{A, BROKER, PARTITION, TOPIC, Tiered, cluster_spec, ms};
use crate::pausing_store::PausingStore;

const DISKLESS: (&str, &str) = ("storage.mode", "diskless");

/// Starts encrypted nodes that neither roll segments nor sweep, and writes one record to a diskless
/// [`TOPIC`] on `leader`.
fn start(spec: ClusterSpec, leader: i32) -> (Tiered, BTreeMap<i32, PausingStore>) {
    start_with(spec, leader, true)
}

/// Like [`start`], without journal marks, so that only the fence stops an old leader.
fn start_without_marks(spec: ClusterSpec, leader: i32) -> (Tiered, BTreeMap<i32, PausingStore>) {
    start_with(spec, leader, false)
}

fn start_with(
    spec: ClusterSpec,
    leader: i32,
    records_marks: bool,
) -> (Tiered, BTreeMap<i32, PausingStore>) {
    let mut tiered = Tiered::new(spec, true);
    let mut stores = BTreeMap::new();
    for node in tiered.node_ids() {
        stores.insert(node, PausingStore::install(&mut tiered, node));
        let remote = tiered.config_mut(node).remote.as_mut().unwrap();
        remote.roll_ms = 1 << 32;
        remote.sweep_interval_ms = 1 << 32;
        remote.records_journal_marks = records_marks;
    }
    let mut tiered = tiered.started();
    tiered.create_topic(TOPIC, &[&[leader]], &[DISKLESS]);
    tiered.write();
    (tiered, stores)
}

fn cluster() -> (Tiered, BTreeMap<i32, PausingStore>) {
    start(cluster_spec(), A)
}

fn standalone() -> (Tiered, PausingStore) {
    let spec = ClusterSpec {
        shards: vec![1],
        ..ClusterSpec::standalone()
    };
    let (tiered, stores) = start(spec, BROKER);
    (tiered, stores[&BROKER].clone())
}

/// Sends one record with acks=1 on a new connection, without retries.
fn begin_send(
    tiered: &mut Tiered,
    node: i32,
    partition: PartitionName<'static>,
    value: &str,
) -> ClientTask<Result<i64, RequestError>> {
    let value = value.to_owned();
    tiered.spawn(async move |client| {
        let batch = build_batch(BatchBuilder::new(), [("key", value)]);
        client.timeout = ms(40_000);
        client.produce(node, partition, 1, None, batch).await
    })
}

/// Writes one record in a new transaction on a standalone broker.
fn begin_transaction(tiered: &mut Tiered, value: &'static str) -> (ProducerSession, i64) {
    let producer = tiered.retry("initialize a producer", async |client| {
        let node = client
            .find_coordinator(CoordinatorKey::Transaction("id"))
            .await?;
        client.init_producer(node, Some("id"), true).await
    });
    tiered.retry("produce in a transaction", async move |client| {
        let batch = build_batch(producer.batch(0), [("key", value)]);
        let offset = client
            .produce(BROKER, PARTITION, -1, Some(&producer), batch)
            .await?;
        Ok((producer.clone(), offset))
    })
}

fn end_transaction(tiered: &mut Tiered, producer: ProducerSession, commits: bool) {
    tiered.retry("end the transaction", async move |client| {
        client.end_txn(BROKER, &producer, commits).await
    });
    wait_for_markers(tiered);
}

fn wait_for_markers(tiered: &mut Tiered) {
    tiered.wait_for("all markers", |tiered| {
        tiered.inspect(BROKER, |partition| {
            partition.is_leader() && partition.last_stable_offset().0 == partition.log_end()
        }) == Some(true)
    });
}

fn journal_objects(tiered: &Tiered) -> Vec<String> {
    let mut names = tiered.store().names();
    names.retain(|name| name.contains("/data/"));
    names
}

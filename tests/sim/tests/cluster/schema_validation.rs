//! Schema ID validation. Node 1 leads the validated topic; in a cluster, `_schemas` is on another
//! node only.

use std::time::Duration;

use tailwater_record::BatchBuilder;
use tailwater_sim::cluster::{
    ClusterSpec, CoordinatorKey, ProducerSession, RequestError, ResponseError, SimCluster,
    build_batch,
};

const TOPIC: &str = "events";
const SCHEMAS: &str = "_schemas";
const INVALID: Result<(), RequestError> = Err(RequestError::Code(ResponseError::InvalidRecord));
const RETRIABLE: Result<(), RequestError> =
    Err(RequestError::Code(ResponseError::NotEnoughReplicas));

fn start(mut spec: ClusterSpec) -> SimCluster {
    spec.shards[0] = 2;
    let mut cluster = SimCluster::started(1, spec.with("min.insync.replicas", "1"));
    let configs = [("confluent.value.schema.validation", "true")];
    cluster.create_topic(TOPIC, &[&[1]], &configs);
    cluster
}

/// Returns the record that registers `id`, as the version with the same number.
fn schema_record(id: u8, deleted: bool) -> [(String, String); 1] {
    let fields = format!(r#""subject":"{TOPIC}-value","version":{id}"#);
    [(
        format!(r#"{{"keytype":"SCHEMA",{fields},"magic":1}}"#),
        format!(r#"{{{fields},"id":{id},"schema":"\"int\"","deleted":{deleted}}}"#),
    )]
}

fn write_schema(cluster: &mut SimCluster, node: i32, id: u8, deleted: bool) {
    cluster.retry("write a schema", async move |client| {
        let batch = build_batch(BatchBuilder::new(), schema_record(id, deleted));
        client.produce(node, (SCHEMAS, 0), -1, None, batch).await
    });
}

/// Registers `id` in a transaction that stays open. Returns the coordinator and the producer.
fn begin_registration(cluster: &mut SimCluster, node: i32, id: u8) -> (i32, ProducerSession) {
    cluster.retry("begin a registration", async move |client| {
        let key = CoordinatorKey::Transaction("registry");
        let coordinator = client.find_coordinator(key).await?;
        let producer = client.init_producer(coordinator, Some("registry"), true);
        let producer = producer.await?;
        let batch = build_batch(producer.batch(0), schema_record(id, false));
        let produce = client.produce(node, (SCHEMAS, 0), -1, Some(&producer), batch);
        produce.await?;
        Ok((coordinator, producer))
    })
}

/// Ends the transaction, and produces a record with `id` as soon as that is acknowledged.
fn end_and_send(
    cluster: &mut SimCluster,
    (coordinator, producer): (i32, ProducerSession),
    commits: bool,
    id: u8,
) -> Result<(), RequestError> {
    cluster.run(async move |client| {
        let ended = client.end_txn(coordinator, &producer, commits).await;
        ended.unwrap();
        let batch = build_batch(BatchBuilder::new(), [("key", [0, 0, 0, 0, id])]);
        let sent = client.produce(1, (TOPIC, 0), -1, None, batch).await;
        sent.map(drop)
    })
}

fn send_batch(cluster: &mut SimCluster, builder: BatchBuilder, id: u8) -> Result<(), RequestError> {
    cluster.run(async move |client| {
        let batch = build_batch(builder, [("key", [0, 0, 0, 0, id])]);
        let sent = client.produce(1, (TOPIC, 0), -1, None, batch).await;
        sent.map(drop)
    })
}

fn send(cluster: &mut SimCluster, id: u8) -> Result<(), RequestError> {
    send_batch(cluster, BatchBuilder::new(), id)
}

fn check_validation(spec: ClusterSpec, node: i32) {
    let is_cluster = spec.voters > 0;
    let cluster = &mut start(spec);
    assert_eq!(send(cluster, 1), INVALID, "there is no _schemas");
    cluster.create_topic(SCHEMAS, &[&[node]], &[("cleanup.policy", "compact")]);
    write_schema(cluster, node, 1, false);
    assert_eq!([1, 2].map(|id| send(cluster, id)), [Ok(()), INVALID]);

    let aborted = begin_registration(cluster, node, 2);
    assert_eq!([1, 2].map(|id| send(cluster, id)), [Ok(()), RETRIABLE]);
    assert_eq!(end_and_send(cluster, aborted, false, 2), INVALID);
    let committed = begin_registration(cluster, node, 3);
    assert_eq!(end_and_send(cluster, committed, true, 3), Ok(()));

    write_schema(cluster, node, 1, true);
    cluster.run_for(Duration::from_secs(1));
    assert_eq!(send(cluster, 1), INVALID, "the version is soft-deleted");

    cluster.kill(1);
    cluster.start(1);
    cluster.wait_until_ready();
    if is_cluster {
        cluster.wait_for_leader(TOPIC, 0, &[]);
    }
    let results = [1, 2, 3].map(|id| send(cluster, id));
    assert_eq!(results, [INVALID, INVALID, Ok(())]);

    cluster.retry("delete _schemas", async |client| {
        client.delete_topic(1, SCHEMAS).await
    });
    cluster.create_topic(SCHEMAS, &[&[node]], &[]);
    write_schema(cluster, node, 4, false);
    assert_eq!([3, 4].map(|id| send(cluster, id)), [INVALID, Ok(())]);
}

#[test]
fn standalone_broker_accepts_only_registered_ids() {
    check_validation(ClusterSpec::standalone(), 1);
}

#[test]
fn node_without_a_replica_of_schemas_accepts_only_registered_ids() {
    check_validation(ClusterSpec::new(3), 2);
}

#[test]
fn unknown_id_is_retriable_and_keeps_its_order_while_schemas_is_unreachable() {
    let cluster = &mut start(ClusterSpec::new(3));
    cluster.create_topic(SCHEMAS, &[&[2]], &[]);
    write_schema(cluster, 2, 1, false);
    assert_eq!(send(cluster, 1), Ok(()));
    let producer = cluster.retry("init the producer", async |client| {
        client.init_producer(1, None, false).await
    });
    cluster.kill(2);
    assert_eq!(send(cluster, 1), Ok(()));
    assert_eq!(send_batch(cluster, producer.batch(0), 2), RETRIABLE);
    let early = send_batch(cluster, producer.batch(1), 1);
    assert_eq!(
        early,
        Err(RequestError::Code(ResponseError::NotEnoughReplicas))
    );

    cluster.start(2);
    cluster.wait_until_ready();
    write_schema(cluster, 2, 2, false);
    // A read that began during the outage may take this long to time out.
    cluster.run_for(Duration::from_secs(5));
    assert_eq!(send_batch(cluster, producer.batch(0), 2), Ok(()));
    assert_eq!(send_batch(cluster, producer.batch(1), 1), Ok(()));
}

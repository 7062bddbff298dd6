//! A broker that forges counts and sizes causes an error, never an abort. Errors that only other
//! brokers return are reported.
#![allow(clippy::unwrap_used, missing_docs)]

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tailwater_client::{
    Address, Client, Codec, Compression, Config, Consumer, Error, Frame, Producer, ProducerConfig,
    Record, Runtime, Stream, TopicPartition, block_on,
};
use tailwater_record::{BatchBuilder, NewRecord};

const FETCH: i16 = 1;
const METADATA: i16 = 3;
const FIND_COORDINATOR: i16 = 10;
const DESCRIBE_GROUPS: i16 = 15;
const API_VERSIONS: i16 = 18;
const DELETE_ACLS: i16 = 31;
const OFFSET_DELETE: i16 = 47;

const NOT_COORDINATOR: i16 = 16;

/// A fake broker with one fixed response body for each API. The same type also serves as a
/// connection to that broker.
#[derive(Debug, Clone, Default)]
struct ScriptedBroker {
    bodies: BTreeMap<i16, Vec<u8>>,
    /// Bodies that are sent once, before the fixed body of their API.
    first_bodies: Arc<Mutex<BTreeMap<i16, Vec<u8>>>>,
    unread: bytes::Bytes,
}

impl Runtime for ScriptedBroker {
    type Stream = Self;

    async fn connect(&self, _: &Address, _: Duration) -> io::Result<Self> {
        Ok(self.clone())
    }

    async fn sleep(&self, _: Duration) {}

    fn now(&self) -> Duration {
        Duration::ZERO
    }
}

impl Stream for ScriptedBroker {
    async fn send(&mut self, request: &[u8], _: Duration) -> io::Result<()> {
        let api = i16::from_be_bytes([request[4], request[5]]);
        let first_body = self.first_bodies.lock().unwrap().remove(&api);
        let body = first_body.as_ref().unwrap_or(&self.bodies[&api]);

        let header = Frame::bare().count(body.len() + 4).raw(&request[8..12]);
        self.unread = header.raw(body).end().into();
        Ok(())
    }

    async fn receive(&mut self, into: &mut [u8], _: Duration) -> io::Result<usize> {
        let count = into.len().min(self.unread.len());
        into[..count].copy_from_slice(&self.unread.split_to(count));
        Ok(count)
    }
}

/// Metadata v1 with one broker and the topic `t`.
fn metadata(partitions: usize) -> Frame {
    let brokers = Frame::bare().count(1).i32(1).text("host").i32(1).i16(-1);
    let topic = brokers.i32(1).count(1).i16(0).text("t").i8(0);
    (0..partitions).fold(topic.count(partitions), |frame, index| {
        frame.i16(0).count(index).i32(1).count(0).count(0)
    })
}

/// Returns a broker that responds with `body` to `api`.
fn broker_with(api: i16, body: Frame) -> ScriptedBroker {
    let versions = [
        (FETCH, 4),
        (METADATA, 1),
        (FIND_COORDINATOR, 0),
        (DESCRIBE_GROUPS, 0),
        (DELETE_ACLS, 1),
        (OFFSET_DELETE, 0),
    ];
    let advertised = Frame::bare().i16(0).count(versions.len());
    let advertised = versions.iter().fold(advertised, |frame, (api, version)| {
        frame.i16(*api).i16(*version).i16(*version)
    });
    let coordinator = Frame::bare().i16(0).i32(1).text("host").i32(1);
    let mut broker = ScriptedBroker::default();
    broker.bodies.insert(API_VERSIONS, advertised.end());
    broker.bodies.insert(METADATA, metadata(1).end());
    broker.bodies.insert(FIND_COORDINATOR, coordinator.end());
    broker.bodies.insert(api, body.end());
    broker
}

/// Connects to a broker that responds with `body` to `api`. The client does not retry.
fn connect(api: i16, body: Frame) -> Result<Client<ScriptedBroker>, Error> {
    let mut config = Config::new(vec!["host".parse().unwrap()]);
    config.timeout = Duration::ZERO;
    block_on(Client::connect(broker_with(api, body), config))
}

#[test]
fn forged_api_versions_count_is_an_error() {
    let error = connect(API_VERSIONS, Frame::bare().i16(0).i32(i32::MAX)).unwrap_err();
    assert!(matches!(error, Error::NotKafka { .. }), "{error}");
}

#[test]
fn forged_metadata_count_is_an_error() {
    let mut client = connect(METADATA, Frame::bare().i32(i32::MAX)).unwrap();
    let error = block_on(client.describe(None)).unwrap_err();
    assert!(matches!(error, Error::Malformed { .. }), "{error}");
}

#[test]
fn forged_count_in_a_member_assignment_reads_as_empty() {
    let group = Frame::bare().count(1).i16(0).text("g").text("Stable");
    let group = group.text("consumer").text("range").count(1);
    let member = group.text("m").text("client").text("host").bytes(&[]);
    let assignment = Frame::bare().i16(0).i32(i32::MAX).end();
    let mut client = connect(DESCRIBE_GROUPS, member.bytes(&assignment)).unwrap();
    let group = block_on(client.describe_group("g")).unwrap();
    assert_eq!(group.members[0].assigned, []);
}

#[test]
fn producing_to_a_topic_without_partitions_is_an_error() {
    let client = connect(METADATA, metadata(0)).unwrap();
    let mut producer = Producer::new(client, ProducerConfig::default());
    let sent = block_on(producer.send(&Arc::from("t"), None, &Record::default()));
    assert!(sent.is_err());
}

fn consumer(batches: &[u8]) -> Consumer<ScriptedBroker> {
    let topic = Frame::bare().i32(0).count(1).text("t").count(1);
    let partition = topic.i32(0).i16(0).i64(i64::MAX).i64(i64::MAX).i32(-1);
    let mut consumer = Consumer::new(connect(FETCH, partition.bytes(batches)).unwrap());
    consumer.assign(&Arc::from("t"), 0, 0);
    consumer
}

#[test]
fn poll_limits_decompressed_bytes_and_resumes_where_it_stopped() {
    let value = vec![0; 8 << 20];
    let record = || NewRecord {
        value: Some(&value),
        ..NewRecord::default()
    };
    let batch = |index: i64| {
        let builder = BatchBuilder::new().base_offset(3 * index);
        let builder = builder.compression(Compression::of(Codec::Zstd));
        let builder = builder.record(record()).record(record()).record(record());
        builder.build()
    };
    let mut consumer = consumer(&(0..4).map(batch).collect::<Vec<_>>().concat());
    for expected in [0..8, 8..12] {
        let fetched = block_on(consumer.poll(Duration::ZERO)).unwrap();
        let offsets = fetched[0].records.iter().map(|record| record.offset);
        assert_eq!(offsets.collect::<Vec<_>>(), expected.collect::<Vec<_>>());
    }
}

#[test]
fn offsets_near_the_maximum_do_not_overflow() {
    let batch = BatchBuilder::new().base_offset(i64::MAX);
    let batch = batch.record(NewRecord::default());
    let mut consumer = consumer(&batch.record(NewRecord::default()).build());
    let _ = block_on(consumer.poll(Duration::ZERO));
}

#[test]
fn error_of_one_matching_acl_fails_the_removal() {
    const UNKNOWN_SERVER_ERROR: i16 = -1;
    // DeleteAcls v1: one filter without an error, which matches one ACL with an error.
    let filter = Frame::bare().i32(0).count(1).i16(0).i16(-1);
    let error = filter
        .count(1)
        .i16(UNKNOWN_SERVER_ERROR)
        .text("not deleted");
    let resource = error.i8(2).text("t").i8(3);
    let body = resource.text("User:a").text("*").i8(3).i8(3);
    let mut client = connect(DELETE_ACLS, body).unwrap();
    let error = block_on(client.remove_acls(&[])).unwrap_err();
    assert_eq!(error.code(), Some(UNKNOWN_SERVER_ERROR), "{error}");
}

#[test]
fn deleting_offsets_follows_a_coordinator_that_has_moved() {
    let moved = Frame::bare().i16(NOT_COORDINATOR).i32(0).count(0).end();
    let topic = Frame::bare().i16(0).i32(0).count(1).text("t");
    let broker = broker_with(OFFSET_DELETE, topic.count(1).i32(0).i16(0));
    *broker.first_bodies.lock().unwrap() = BTreeMap::from([(OFFSET_DELETE, moved)]);
    let config = Config::new(vec!["host".parse().unwrap()]);
    let mut client = block_on(Client::connect(broker, config)).unwrap();

    let partitions = [TopicPartition::new(Arc::from("t"), 0)];
    let codes = block_on(client.delete_offsets("g", &partitions)).unwrap();
    assert_eq!(codes, BTreeMap::from([(partitions[0].clone(), 0)]));
}

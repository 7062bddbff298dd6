//! A thousand clients send requests and never read the responses. The broker's resident memory must
//! stay within `--memory` plus a small overhead per connection, and a normal consumer must keep
//! making progress.

use std::io::Write;
use std::net::TcpStream;
use std::time::{Duration, Instant};

use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::topic_partition_list::{Offset, TopicPartitionList};
use tailwater_client::Frame;

use crate::common::clients::{Admin, EPOCH_MS, Producer, Record, consumer};
use crate::common::raw::{self, Numbers};
use crate::common::watch::PeakMemoryMonitor;
use crate::common::{Broker, DEADLINE, Options, eventually, scratch};

const MIB: u64 = 1 << 20;
const MEMORY_BYTES: u64 = 64 * MIB;

/// The allowed memory per connection outside `--memory`, for its task and allocator buffers. See
/// `docs/tuning.md`.
const CONNECTION_BYTES: u64 = 32 * 1024;

const READERS: usize = 1_000;
const RECORDS: usize = 80;

/// Fills a topic of two partitions with incompressible records of 900 kB.
fn fill(bootstrap: &str, topic: &str) {
    Admin::new(bootstrap).create(topic, 2, &[]);
    let settings = [
        ("message.max.bytes", "2000000"),
        ("compression.type", "none"),
    ];
    let records: Vec<_> = (0..RECORDS)
        .map(|n| Record {
            value: Some(Numbers(n as u64 + 1).bytes(900_000)),
            timestamp: EPOCH_MS,
            ..Record::default()
        })
        .collect();
    Producer::new(bootstrap, &settings).send_all(topic, 2, &records);
}

/// A consumer that reads the whole topic repeatedly.
struct Reader {
    consumer: BaseConsumer,
    topic: &'static str,
}

impl Reader {
    fn new(bootstrap: &str, topic: &'static str) -> Self {
        let consumer = consumer(bootstrap, &[]);
        Self { consumer, topic }
    }

    /// Reads the whole topic and returns the longest wait for a record.
    fn read_all(&self) -> Duration {
        let mut from = TopicPartitionList::new();
        for partition in 0..2 {
            from.add_partition_offset(self.topic, partition, Offset::Beginning)
                .expect("an offset");
        }
        self.consumer.assign(&from).expect("assigned");
        let mut longest = Duration::ZERO;
        for read in 0..RECORDS {
            let asked = Instant::now();
            let message = self.consumer.poll(DEADLINE);
            let message = message.unwrap_or_else(|| panic!("record {read} was not received"));
            assert_eq!(message.expect("readable").payload_len(), 900_000);
            longest = longest.max(asked.elapsed());
        }
        longest
    }
}

/// Opens connections that pipeline fetches from offsets across the topic, far more than fits in
/// memory, and never read.
fn never_read(broker: &Broker, topic: &str) -> Vec<TcpStream> {
    let connect = |number: usize| {
        let mut stream = broker.connect();
        let asks: Vec<u8> = (0..20)
            .flat_map(|ask| {
                let offset = (number * 7 + ask * 3) % (RECORDS / 2);
                let offset = i64::try_from(offset).expect("value fits");
                raw::fetch(topic, i32::from(number % 2 == 1), offset, 0)
            })
            .collect();
        stream.write_all(&asks).expect("sent");
        stream
    };
    (0..READERS).map(connect).collect()
}

#[test]
fn unread_fetches_stay_within_budget_without_starving_consumers() {
    let dir = scratch();
    let broker = Options::new(dir.path()).flag("--memory", "64MiB").start();
    let bootstrap = broker.bootstrap();
    let before = broker.resident_bytes();
    fill(&bootstrap, "large");
    let reader = Reader::new(&bootstrap, "large");
    let alone = reader.read_all();
    let full = broker.resident_bytes();
    let watched = PeakMemoryMonitor::new(&broker);
    let stuck = never_read(&broker, "large");
    let attacked = (0..3).map(|_| reader.read_all()).max().expect("three");
    let peak = watched.peak();
    let bound = before + MEMORY_BYTES + READERS as u64 * CONNECTION_BYTES;
    println!(
        "resident: {} MiB at startup, {} with full caches, {} at most under attack (limit {}); \
         longest wait for a record: {alone:?} alone, {attacked:?} under attack",
        before / MIB,
        full / MIB,
        peak / MIB,
        bound / MIB,
    );
    assert!(
        peak <= bound,
        "{} MiB, limit {} MiB",
        peak / MIB,
        bound / MIB
    );
    drop(stuck);
    let left = before + MEMORY_BYTES;
    let mut last = 0;
    eventually("the memory is released", || {
        last = broker.resident_bytes();
        (last <= left).then_some(())
    });
    println!("{} MiB after the clients disconnected", last / MIB);
    reader.read_all();
    broker.stop_cleanly();
}

/// Enough topics for a Metadata response of about 300 kB.
const TOPICS: usize = 1_000;

/// Creates topics with names close to the maximum length.
fn many_topics(broker: &Broker) {
    let body = (0..TOPICS).fold(Frame::bare().count(TOPICS), |body, number| {
        let body = body.text(&format!("{number:x>240}"));
        body.i32(1).i16(1).raw(&[0; 8])
    });
    let body = body.i32(30_000).i8(0).end();
    let mut stream = broker.connect();
    raw::call(&mut stream, &raw::request(19, 2, 1, &body)).expect("a response");
}

/// Builds a Metadata v8 request for all topics.
fn all_topics() -> Vec<u8> {
    let mut body = (-1i32).to_be_bytes().to_vec();
    body.extend([0; 3]);
    raw::request(raw::METADATA, 8, 1, &body)
}

#[test]
fn unread_metadata_stays_within_budget_without_starving_clients() {
    let dir = scratch();
    let broker = Options::new(dir.path()).flag("--memory", "64MiB").start();
    many_topics(&broker);
    let before = broker.resident_bytes();
    let watched = PeakMemoryMonitor::new(&broker);
    let asks = all_topics().repeat(40);
    let connect = |_| {
        let mut stream = broker.connect();
        stream.write_all(&asks).expect("sent");
        stream
    };
    let stuck: Vec<TcpStream> = (0..500).map(connect).collect();
    let mut reader = broker.connect();
    for _ in 0..20 {
        let response = raw::call(&mut reader, &all_topics()).expect("a response");
        assert!(response.len() > TOPICS * 240, "{} bytes", response.len());
    }
    let peak = watched.peak();
    // Allow a quarter of `--memory`, two in-flight responses per shard, and the per-connection
    // overhead.
    let bound = before + MEMORY_BYTES / 4 + 8 * MIB + 500 * CONNECTION_BYTES;
    println!(
        "resident: {} MiB before, {} at most under attack (limit {})",
        before / MIB,
        peak / MIB,
        bound / MIB,
    );
    assert!(
        peak <= bound,
        "{} MiB, limit {} MiB",
        peak / MIB,
        bound / MIB
    );
    drop(stuck);
    broker.stop_cleanly();
}

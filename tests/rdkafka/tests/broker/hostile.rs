//! Malformed and hostile input. Each case must get Kafka's error code or a closed connection, use
//! little memory, and leave other clients unaffected.

use std::collections::BTreeMap;
use std::fs;
use std::io::Write;
use std::net::TcpStream;

use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::topic_partition_list::{Offset, TopicPartitionList};
use tailwater_record::{Codec, Compression};

use crate::common::clients::{Admin, EPOCH_MS, Producer, Record, consumer};
use crate::common::raw::{self, Numbers};
use crate::common::{Broker, DEADLINE, Options, eventually, lines_without_cpu_warnings, scratch};

const MIB: u64 = 1 << 20;

/// A well-behaved client that keeps its connections open throughout an attack.
struct HealthyClient {
    producer: Producer,
    consumer: BaseConsumer,
    seen: usize,
}

impl HealthyClient {
    fn new(broker: &Broker) -> Self {
        let bootstrap = broker.bootstrap();
        Admin::new(&bootstrap).create("witness", 2, &[]);
        let consumer = consumer(&bootstrap, &[]);
        let mut from = TopicPartitionList::new();
        for partition in 0..2 {
            from.add_partition_offset("witness", partition, Offset::Beginning)
                .expect("an offset");
        }
        consumer.assign(&from).expect("assigned");
        let mut healthy_client = Self {
            producer: Producer::new(&bootstrap, &[]),
            consumer,
            seen: 0,
        };
        healthy_client.is_served();
        healthy_client
    }

    /// Asserts that a record can be produced and consumed on each shard.
    fn is_served(&mut self) {
        for partition in 0..2 {
            let record = Record::numbered(self.seen);
            self.producer.send("witness", partition, 0, &record);
            self.producer.outcomes(1)[&0].expect("acknowledged");
            let message = self
                .consumer
                .poll(DEADLINE)
                .expect("the record")
                .expect("readable");
            assert_eq!(Record::of(&message), record);
        }
        self.seen += 1;
    }
}

/// A broker under attack, a well-behaved client, and the broker's resident memory before the
/// attack.
struct Target {
    _dir: tempfile::TempDir,
    broker: Broker,
    healthy_client: HealthyClient,
    resident_before: u64,
}

impl Target {
    fn new() -> Self {
        Self::with(|options| options)
    }

    fn with(change: impl FnOnce(Options) -> Options) -> Self {
        let dir = scratch();
        let broker = change(Options::new(dir.path())).start();
        let healthy_client = HealthyClient::new(&broker);
        let resident_before = broker.resident_bytes();
        Self {
            _dir: dir,
            broker,
            healthy_client,
            resident_before,
        }
    }

    /// Asserts that the well-behaved client is served and that resident memory has grown by at most
    /// `grown_max` bytes.
    fn assert_healthy(&mut self, grown_max: u64) {
        self.healthy_client.is_served();
        let grown = self
            .broker
            .resident_bytes()
            .saturating_sub(self.resident_before);
        assert!(grown <= grown_max, "grew by {} KiB", grown / 1024);
    }

    /// Sends `bytes` on a new connection and returns everything received until it closes.
    fn response_to(&self, bytes: &[u8]) -> Vec<u8> {
        raw::send_and_finish(self.broker.connect(), bytes)
    }

    /// Returns the APIs and version ranges that the broker advertises.
    fn apis(&self) -> Vec<(i16, i16, i16)> {
        let request = raw::request(raw::API_VERSIONS, 0, 1, &[]);
        let response = raw::call(&mut self.broker.connect(), &request).expect("a response");
        let (error, apis) = raw::api_versions(&response);
        assert_eq!(error, 0);
        assert!(apis.len() > 10, "{apis:?}");
        apis
    }
}

#[test]
fn invalid_frame_length_closes_connection() {
    let mut target = Target::new();
    let too_long = 100 * 1024 * 1024 + 1;
    for length in [-1, i32::MIN, i32::MIN + 1, i32::MAX, too_long, 0, 1, 7] {
        // The client keeps the connection open, so the broker must close it.
        let mut stream = target.broker.connect();
        stream.write_all(&length.to_be_bytes()).expect("sent");
        stream.write_all(&[0; 7]).expect("sent");
        assert_eq!(raw::read_to_close(&mut stream), b"", "length {length}");
    }
    target.assert_healthy(8 * MIB);
}

#[test]
fn unsupported_request_closes_connection_except_api_versions() {
    let mut target = Target::new();
    for (api, version) in [
        (999, 0),
        (-1, 0),
        (i16::MAX, i16::MAX),
        (raw::METADATA, 99),
        (raw::METADATA, -1),
    ] {
        let response = target.response_to(&raw::request(api, version, 1, &[0; 20]));
        assert_eq!(response, b"", "api {api} version {version}");
    }
    for version in [99, i16::MAX, -1] {
        let mut stream = target.broker.connect();
        let request = raw::request(raw::API_VERSIONS, version, 77, b"\x00anything");
        let response = raw::call(&mut stream, &request).expect("a response");
        let (error, apis) = raw::api_versions(&response);
        assert_eq!(
            (raw::correlation(&response), error),
            (77, raw::UNSUPPORTED_VERSION)
        );
        // The response lists the supported versions, and the client can retry on the same
        // connection.
        assert!(
            apis.iter().any(|(api, ..)| *api == raw::API_VERSIONS),
            "{apis:?}"
        );
        let again = raw::call(&mut stream, &raw::request(raw::API_VERSIONS, 0, 78, &[]));
        assert_eq!(raw::api_versions(&again.expect("a response")).0, 0);
    }
    target.assert_healthy(8 * MIB);
}

#[test]
fn huge_metadata_topic_count_does_not_crash_broker() {
    let mut target = Target::new();
    for version in 0..=8 {
        let response = target.response_to(&raw::request(
            raw::METADATA,
            version,
            1,
            &i32::MAX.to_be_bytes(),
        ));
        assert_eq!(response, b"", "version {version}");
    }
    for version in 9..=13 {
        let mut bytes = raw::header(raw::METADATA, version, 1, true);
        bytes.extend([0xff, 0xff, 0xff, 0xff, 0x07]);
        assert_eq!(
            target.response_to(&raw::frame(&bytes)),
            b"",
            "version {version}"
        );
    }
    target.assert_healthy(8 * MIB);
}

/// Returns a request header for every API and version, in both flexible and non-flexible form.
fn each_version(apis: &[(i16, i16, i16)]) -> impl Iterator<Item = (i16, i16, Vec<u8>)> {
    let versions = apis
        .iter()
        .flat_map(|(api, least, most)| (*least..=*most).map(|v| (*api, v)));
    versions.flat_map(|(api, version)| {
        [false, true].map(|flexible| (api, version, raw::header(api, version, 1, flexible)))
    })
}

#[test]
fn truncated_bodies_are_handled_at_every_version() {
    let mut target = Target::new();
    for (_, _, header) in each_version(&target.apis()) {
        for body in [
            &b""[..],
            &[0],
            &[0, 0, 0],
            &[0; 6],
            &[0, 1, b't', 0, 0, 0, 1, 0],
        ] {
            let mut bytes = header.clone();
            bytes.extend(body);
            target.response_to(&raw::frame(&bytes));
        }
    }
    // Also send truncated headers.
    for end in 0..16 {
        let header = raw::header(raw::METADATA, 9, 1, true);
        target.response_to(&raw::frame(&header[..end.min(header.len())]));
    }
    target.assert_healthy(16 * MIB);
}

#[test]
fn oversized_counts_do_not_allocate_at_any_version() {
    let mut target = Target::new();
    let large = [
        i32::MAX.to_be_bytes().repeat(16),
        vec![0xff; 64],
        [0xff, 0xff, 0xff, 0xff, 0x0f].repeat(12),
        [&[0; 8][..], &i32::MAX.to_be_bytes().repeat(14)].concat(),
        [0x7f; 200].to_vec(),
    ];
    for (_, _, header) in each_version(&target.apis()) {
        for body in &large {
            let mut bytes = header.clone();
            bytes.extend(body);
            target.response_to(&raw::frame(&bytes));
        }
    }
    target.assert_healthy(16 * MIB);
}

#[test]
fn survives_random_bytes() {
    let mut target = Target::new();
    let apis = target.apis();
    let mut numbers = Numbers(0x7a11_3a7e);
    for round in 0..1_500 {
        let count = usize::try_from(numbers.below(300)).expect("value fits");
        let mut bytes = match round % 3 {
            0 => Vec::new(),
            _ => {
                let at = usize::try_from(numbers.below(apis.len() as u64)).expect("value fits");
                let (api, least, most) = apis[at];
                let span = u64::try_from(most - least + 1).expect("a range");
                let version = least + i16::try_from(numbers.below(span)).expect("value fits");
                raw::header(api, version, 1, round % 3 == 1)
            }
        };
        bytes.extend(numbers.bytes(count));
        // Omit the length prefix from one in four inputs.
        let bytes = if round % 4 == 0 {
            bytes
        } else {
            raw::frame(&bytes)
        };
        target.response_to(&bytes);
    }
    target.assert_healthy(32 * MIB);
}

#[test]
fn partial_frame_uses_memory_only_for_received_bytes() {
    let mut target = Target::new();
    let half = |broker: &Broker, announced: usize, sent: usize| {
        let mut stream = broker.connect();
        stream
            .write_all(&i32::try_from(announced).expect("fits").to_be_bytes())
            .expect("sent");
        stream.write_all(&vec![0; sent]).expect("sent");
        stream
    };
    // The frames' length prefixes announce 6 GB in total.
    let open: Vec<TcpStream> = (0..64)
        .map(|_| half(&target.broker, 100_000_000, 1_000))
        .collect();
    target.assert_healthy(8 * MIB);
    drop(open);
    for (announced, sent) in [(1_000, 500), (100_000, 99_999), (4, 3), (50_000_000, 0)] {
        drop(half(&target.broker, announced, sent));
    }
    target.assert_healthy(8 * MIB);
}

#[test]
fn closed_connections_release_descriptors_and_memory() {
    let mut target = Target::new();
    let before = target.broker.descriptors();
    let request = raw::request(raw::API_VERSIONS, 0, 1, &[]);
    let mut open = Vec::new();
    for number in 0..1_000 {
        let mut stream = target.broker.connect();
        match number % 4 {
            0 => {}
            1 => drop(raw::call(&mut stream, &request).expect("a response")),
            2 => stream.write_all(&request[..5]).expect("sent"),
            _ => open.push(stream),
        }
    }
    for stream in &mut open {
        raw::call(stream, &request).expect("a response");
    }
    assert!(target.broker.descriptors() >= before + open.len());
    drop(open);
    eventually("every descriptor is closed", || {
        (target.broker.descriptors() <= before + 2).then_some(())
    });
    target.assert_healthy(24 * MIB);
}

#[test]
fn unread_responses_use_bounded_memory() {
    let mut target = Target::with(|options| options.flag("--memory", "64MiB"));
    let bootstrap = target.broker.bootstrap();
    Admin::new(&bootstrap).create("large", 2, &[]);
    let settings = [
        ("message.max.bytes", "2000000"),
        ("compression.type", "none"),
    ];
    let large: Vec<_> = (0..40)
        .map(|n| Record {
            value: Some(Numbers(n + 1).bytes(900_000)),
            timestamp: EPOCH_MS,
            ..Record::default()
        })
        .collect();
    Producer::new(&bootstrap, &settings).send_all("large", 2, &large);
    // Request about 70 GB in total.
    let ask = raw::fetch("large", 0, 0, 0).repeat(50);
    let ask_other = raw::fetch("large", 1, 0, 0).repeat(50);
    let mut slow = Vec::new();
    for number in 0..40 {
        let mut stream = target.broker.connect();
        stream
            .write_all(if number % 2 == 0 { &ask } else { &ask_other })
            .expect("sent");
        slow.push(stream);
        target.assert_healthy(200 * MIB);
    }
    for _ in 0..20 {
        target.assert_healthy(200 * MIB);
    }
    // A slow client still gets a valid response when it finally reads.
    let response = raw::read_frame(&mut slow[0]).expect("a response");
    assert_eq!(raw::fetch_error(&response, "large"), 0);
    drop(slow);
    target.assert_healthy(200 * MIB);
}

#[test]
fn rejects_compression_bomb_with_bounded_memory() {
    let mut target = Target::new();
    Admin::new(&target.broker.bootstrap()).create("t", 2, &[]);
    // Two payloads: one record with a value of 256 MiB of zeros, and raw zeros that are not
    // records.
    let value = 256usize << 20;
    let record = zigzag_record(value);
    let zeros = vec![0; value];
    for codec in [Codec::Gzip, Codec::Zstd] {
        for payload in [&record, &zeros] {
            let batch = raw::batch_of_payload(Compression::of(codec), payload);
            assert!(
                batch.len() < 1_000_000,
                "the batch must fit in a request: {} bytes",
                batch.len()
            );
            let mut stream = target.broker.connect();
            let request = raw::produce("t", 0, -1, &batch);
            let response = raw::call(&mut stream, &request).expect("a response");
            assert_ne!(raw::produce_error(&response, "t"), 0, "{}", codec.name());
        }
        target.assert_healthy(24 * MIB);
    }
}

/// Returns a v2 record whose value is `value` zero bytes.
fn zigzag_record(value: usize) -> Vec<u8> {
    // Attributes, timestamp delta, offset delta and a null key.
    let mut body = vec![0, 0, 0, 1];
    varint(&mut body, value);
    body.resize(body.len() + value, 0);
    body.push(0);
    let mut record = Vec::with_capacity(body.len() + 10);
    varint(&mut record, body.len());
    record.extend(body);
    record
}

fn varint(into: &mut Vec<u8>, number: usize) {
    let mut left = number << 1;
    while left >= 0x80 {
        into.push(left as u8 | 0x80);
        left >>= 7;
    }
    into.push(left as u8);
}

#[test]
fn rejects_invalid_batches_with_kafka_error_codes() {
    let mut target = Target::new();
    Admin::new(&target.broker.bootstrap()).create("t", 1, &[]);
    const CORRUPT_MESSAGE: i16 = 2;
    const UNKNOWN_TOPIC_OR_PARTITION: i16 = 3;
    const MESSAGE_TOO_LARGE: i16 = 10;
    const INVALID_RECORD: i16 = 87;
    let good = raw::batch(b"a value");
    let with = |at: usize, byte: u8| {
        let mut batch = good.clone();
        batch[at] = byte;
        batch
    };
    let garbage = raw::batch_of_payload(Compression::of(Codec::None), &[0xff; 40]);
    let large = raw::batch(&vec![1; 1_100_000]);
    let cases: BTreeMap<&str, (&str, i32, Vec<u8>, i16)> = BTreeMap::from([
        ("valid batch", ("t", 0, good.clone(), 0)),
        (
            "a wrong checksum",
            ("t", 0, with(good.len() - 2, b'x'), CORRUPT_MESSAGE),
        ),
        ("magic 1", ("t", 0, with(16, 1), INVALID_RECORD)),
        ("magic 9", ("t", 0, with(16, 9), CORRUPT_MESSAGE)),
        (
            "truncated batch",
            ("t", 0, good[..good.len() - 3].to_vec(), INVALID_RECORD),
        ),
        (
            "garbage with a valid checksum",
            ("t", 0, garbage, INVALID_RECORD),
        ),
        ("two batches", ("t", 0, good.repeat(2), INVALID_RECORD)),
        ("oversized batch", ("t", 0, large, MESSAGE_TOO_LARGE)),
        (
            "no such partition",
            ("t", 5, good.clone(), UNKNOWN_TOPIC_OR_PARTITION),
        ),
        (
            "negative partition",
            ("t", -1, good.clone(), UNKNOWN_TOPIC_OR_PARTITION),
        ),
    ]);
    let mut stream = target.broker.connect();
    for (what, (topic, partition, batch, expected)) in cases {
        let response = raw::call(&mut stream, &raw::produce(topic, partition, -1, &batch));
        let response = response.unwrap_or_else(|error| panic!("{what}: {error}"));
        assert_eq!(raw::produce_error(&response, topic), expected, "{what}");
    }
    const OFFSET_OUT_OF_RANGE: i16 = 1;
    for offset in [-5, 2, i64::MAX] {
        let response =
            raw::call(&mut stream, &raw::fetch("t", 0, offset, 60_000)).expect("a response");
        assert_eq!(
            raw::fetch_error(&response, "t"),
            OFFSET_OUT_OF_RANGE,
            "offset {offset}"
        );
    }
    let response = raw::call(&mut stream, &raw::fetch("t", 7, 0, 60_000)).expect("a response");
    assert_eq!(raw::fetch_error(&response, "t"), UNKNOWN_TOPIC_OR_PARTITION);
    target.assert_healthy(16 * MIB);
}

#[test]
fn failed_acks_0_produce_closes_connection() {
    let mut target = Target::new();
    Admin::new(&target.broker.bootstrap()).create("t", 1, &[]);
    let mut bad = raw::batch(b"a value");
    *bad.last_mut().expect("bytes") ^= 1;
    // The client keeps the connection open, so the broker must close it.
    let mut stream = target.broker.connect();
    stream
        .write_all(&raw::produce("t", 0, 0, &bad))
        .expect("sent");
    assert_eq!(raw::read_to_close(&mut stream), b"");
    // A valid acks=0 produce gets no response, but the next request does.
    let mut stream = target.broker.connect();
    stream
        .write_all(&raw::produce("t", 0, 0, &raw::batch(b"a value")))
        .expect("sent");
    let response = raw::call(&mut stream, &raw::request(raw::API_VERSIONS, 0, 9, &[]));
    assert_eq!(raw::correlation(&response.expect("a response")), 9);
    target.assert_healthy(8 * MIB);
}

/// Opens a connection and returns it if the broker serves it instead of closing it.
fn try_connect(broker: &Broker) -> Option<TcpStream> {
    let mut stream = broker.connect();
    let response = raw::call(&mut stream, &raw::request(raw::API_VERSIONS, 0, 1, &[]));
    response.is_ok().then_some(stream)
}

#[test]
fn enforces_total_and_per_ip_connection_limits() {
    for key in ["max.connections", "max.connections.per.ip"] {
        let dir = scratch();
        let broker = Options::new(dir.path()).set(key, "3").start();
        let mut open: Vec<_> = (0..3)
            .map(|_| try_connect(&broker).expect("the connection is accepted"))
            .collect();
        for _ in 0..5 {
            assert!(
                try_connect(&broker).is_none(),
                "{key}: a connection over the limit was accepted"
            );
        }
        open.pop();
        open.push(eventually("a new connection is accepted", || {
            try_connect(&broker)
        }));
        assert!(
            try_connect(&broker).is_none(),
            "{key}: the limit was exceeded after a slot was reused"
        );
    }
}

#[test]
fn closes_idle_connections_but_not_waiting_fetches() {
    let dir = scratch();
    let broker = Options::new(dir.path())
        .set("connections.max.idle.ms", "300")
        .start();
    Admin::new(&broker.bootstrap()).create("t", 1, &[]);
    let mut waiting = broker.connect();
    waiting
        .write_all(&raw::fetch("t", 0, 0, 250_000))
        .expect("sent");
    let mut half = broker.connect();
    half.write_all(&[0, 0]).expect("sent");
    for mut idle in [broker.connect(), half] {
        assert_eq!(raw::read_to_close(&mut idle), b"");
    }
    // The connection with the waiting fetch is older than the idle connections that were closed,
    // and must still be open.
    let mut stream = broker.connect();
    let request = raw::produce("t", 0, -1, &raw::batch(b"a value"));
    raw::call(&mut stream, &request).expect("acknowledged");
    let response = raw::read_frame(&mut waiting).expect("a fetch response");
    assert_eq!(raw::fetch_error(&response, "t"), 0);
}

#[test]
fn enforces_socket_request_max_bytes() {
    let dir = scratch();
    let broker = Options::new(dir.path())
        .set("socket.request.max.bytes", "10000")
        .start();
    let of = |bytes: usize| {
        let header = raw::header(raw::API_VERSIONS, 0, 1, false).len();
        // Like Kafka, the broker ignores bytes after the request body.
        raw::request(raw::API_VERSIONS, 99, 1, &vec![0; bytes - header])
    };
    let mut stream = broker.connect();
    let response =
        raw::call(&mut stream, &of(10_000)).expect("a request at the limit gets a response");
    assert_eq!(raw::api_versions(&response).0, raw::UNSUPPORTED_VERSION);
    let mut stream = broker.connect();
    let _ = stream.write_all(&of(10_001));
    assert_eq!(raw::read_to_close(&mut stream), b"");
}

#[test]
fn logs_one_debug_line_per_invalid_connection() {
    let dir = scratch();
    let log = dir.path().join("log");
    let options = Options::new(&dir.path().join("data")).log(&log, "debug");
    let broker = options.start();
    let bad = [
        (-1i32).to_be_bytes().to_vec(),
        raw::request(999, 0, 1, &[]),
        raw::request(raw::METADATA, 1, 1, &i32::MAX.to_be_bytes()),
        vec![0, 0, 1],
    ];
    let good = [raw::request(raw::API_VERSIONS, 0, 1, &[]), Vec::new()];
    let port_of = |bytes: &Vec<u8>| {
        let stream = broker.connect();
        let port = stream.local_addr().expect("an address").port();
        raw::send_and_finish(stream, bytes);
        port
    };
    let good_ports: Vec<_> = good.iter().cycle().take(10).map(port_of).collect();
    let bad_ports: Vec<_> = bad.iter().cycle().take(20).map(port_of).collect();
    let lines_of = |port: &u16| {
        let output = fs::read_to_string(&log).expect("a log");
        let of_it = format!("127.0.0.1:{port}");
        output
            .lines()
            .filter(|line| line.contains(&of_it) && line.contains("DEBUG"))
            .count()
    };
    for port in &bad_ports {
        eventually("a log line for the connection", || {
            (lines_of(port) > 0).then_some(())
        });
    }
    broker.stop_cleanly();
    assert_eq!(bad_ports.iter().map(lines_of).collect::<Vec<_>>(), [1; 20]);
    assert_eq!(good_ports.iter().map(lines_of).collect::<Vec<_>>(), [0; 10]);
    let output = fs::read_to_string(&log).expect("a log");
    for line in lines_without_cpu_warnings(&output) {
        for loud in [" WARN ", "ERROR", "panicked", "\u{1b}"] {
            assert!(!line.contains(loud), "{loud:?} in {line}");
        }
    }
}

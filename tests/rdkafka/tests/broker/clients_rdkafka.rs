//! Tests the built binary with librdkafka: common client operations on two shards, across
//! shutdowns, kills and configuration changes.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rdkafka::ClientConfig;
use rdkafka::client::ClientContext;
use rdkafka::consumer::{BaseConsumer, Consumer, ConsumerContext};
use rdkafka::message::Message;
use rdkafka::statistics::Statistics;
use rdkafka::topic_partition_list::{Offset, TopicPartitionList};
use rdkafka::types::RDKafkaErrorCode;
use rustix::process::Signal;

use crate::common::clients::{
    Admin, EPOCH_MS, Producer, Record, assert_holds, consumer, produce_one, read, read_partition,
    watermarks,
};
use crate::common::{self, Broker, DEADLINE, Options, eventually, scratch};

const PARTITIONS: i32 = 4;

#[test]
fn records_round_trip_with_every_codec_and_acks_level() {
    let dir = scratch();
    let broker = Options::new(dir.path()).set("num.partitions", "4").start();
    let bootstrap = broker.bootstrap();
    let records = Record::series(60);
    let mut topics = Vec::new();
    for codec in ["none", "gzip", "snappy", "lz4", "zstd"] {
        for acks in ["0", "1", "all"] {
            let topic = format!("{codec}-{acks}");
            let settings = [("compression.type", codec), ("acks", acks)];
            let producer = Producer::new(&bootstrap, &settings);
            for (number, record) in records.iter().enumerate() {
                producer.send(&topic, partition_of(number), number, record);
            }
            for (number, outcome) in producer.outcomes(records.len()) {
                let (partition, offset) = outcome.expect("acknowledged");
                assert_eq!(partition, partition_of(number), "{topic}");
                let known = i64::try_from(number).expect("value fits") / i64::from(PARTITIONS);
                assert!(
                    offset == known || acks == "0",
                    "{topic}: {number} is at {offset}"
                );
            }
            topics.push(topic);
        }
    }
    let from: Vec<_> = topics
        .iter()
        .flat_map(|t| (0..PARTITIONS).map(move |p| (t.as_str(), p, Offset::Beginning)))
        .collect();
    let found = read(&bootstrap, &from, records.len() * topics.len());
    assert_eq!(found.len(), from.len());
    for ((topic, partition), found) in &found {
        let sent = records
            .iter()
            .enumerate()
            .filter(|(n, _)| partition_of(*n) == *partition);
        let sent: Vec<_> = (0..).zip(sent.map(|(_, record)| record.clone())).collect();
        assert_eq!(found, &sent, "{topic} {partition}");
    }
}

fn partition_of(number: usize) -> i32 {
    i32::try_from(number).expect("value fits") % PARTITIONS
}

#[test]
fn a_partition_is_read_by_offset_and_by_time() {
    let dir = scratch();
    let broker = Options::new(dir.path()).start();
    let bootstrap = broker.bootstrap();
    let records = Record::series(100);
    // Use small batches, so that lookups land in the middle of a batch.
    let producer = Producer::new(&bootstrap, &[("batch.num.messages", "7")]);
    producer.send_all("t", 1, &records);

    let from_37 = read_partition(&bootstrap, "t", 0, Offset::Offset(37), 63);
    assert_eq!(from_37.first(), Some(&(37, records[37].clone())));
    assert_eq!(from_37.len(), 63);
    let tail = read_partition(&bootstrap, "t", 0, Offset::OffsetTail(3), 3);
    assert_eq!(tail.first().map(|(offset, _)| *offset), Some(97));
    assert_eq!(watermarks(&bootstrap, "t", 0), (0, 100));

    let consumer = consumer(&bootstrap, &[]);
    let at = |ms: i64| {
        let mut times = TopicPartitionList::new();
        times
            .add_partition_offset("t", 0, Offset::Offset(ms))
            .expect("a time");
        let found = consumer
            .offsets_for_times(times, DEADLINE)
            .expect("a response");
        found
            .find_partition("t", 0)
            .expect("the partition is in the response")
            .offset()
    };
    assert_eq!(at(EPOCH_MS), Offset::Offset(0));
    assert_eq!(at(EPOCH_MS + 41_500), Offset::Offset(42));
    assert_eq!(at(EPOCH_MS + 99_000), Offset::Offset(99));
    assert_eq!(at(EPOCH_MS + 99_001), Offset::End);
}

#[test]
fn out_of_range_offset_is_an_error() {
    let dir = scratch();
    let broker = Options::new(dir.path()).start();
    produce_one(&broker.bootstrap(), "t", "only");
    let consumer = consumer(&broker.bootstrap(), &[]);
    let mut from = TopicPartitionList::new();
    from.add_partition_offset("t", 0, Offset::Offset(1_000))
        .expect("an offset");
    consumer.assign(&from).expect("assigned");
    let error = consumer
        .poll(DEADLINE)
        .expect("a response")
        .expect_err("the offset is out of range");
    // With `auto.offset.reset=error`, librdkafka reports its own error code.
    assert_eq!(
        error.rdkafka_error_code(),
        Some(RDKafkaErrorCode::AutoOffsetReset)
    );
}

#[test]
fn an_idempotent_producer_keeps_order_and_leaves_no_gap() {
    let dir = scratch();
    let broker = Options::new(dir.path()).start();
    let bootstrap = broker.bootstrap();
    Admin::new(&bootstrap).create("t", PARTITIONS, &[]);
    let settings = [("enable.idempotence", "true"), ("batch.num.messages", "10")];
    let producer = Producer::new(&bootstrap, &settings);
    let records = Record::series(2_000);
    let places = producer.send_all("t", PARTITIONS, &records);
    for (number, (_, offset)) in &places {
        assert_eq!(
            *offset,
            i64::try_from(*number).expect("value fits") / i64::from(PARTITIONS)
        );
    }
    assert_holds(&bootstrap, "t", PARTITIONS, &records, &places);
}

/// A client context whose flag is set once librdkafka has a fetch in flight.
#[derive(Default)]
struct FetchInFlight(AtomicBool);

impl ClientContext for FetchInFlight {
    fn stats(&self, statistics: Statistics) {
        let out = statistics.brokers.values().any(|broker| {
            broker.req.get("Fetch").is_some_and(|sent| *sent > 0) && broker.waitresp_cnt > 0
        });
        if out {
            self.0.store(true, Ordering::Release);
        }
    }
}
impl ConsumerContext for FetchInFlight {}

#[test]
fn a_parked_fetch_is_woken_by_the_record_it_waits_for() {
    let dir = scratch();
    let broker = Options::new(dir.path()).start();
    let bootstrap = broker.bootstrap();
    Admin::new(&bootstrap).create("t", PARTITIONS, &[]);
    let producer = Producer::new(&bootstrap, &[]);
    // Adjacent partitions are on different shards, so one of these fetches waits on a remote shard.
    for partition in 0..2 {
        let consumer = parked_consumer(&bootstrap, partition);
        for number in [1, 2, 3] {
            let record = Record::numbered(number);
            producer.send("t", partition, 0, &record);
            producer.outcomes(1)[&0].expect("acknowledged");
            let message = consumer
                .poll(DEADLINE)
                .expect("the fetch is woken")
                .expect("readable");
            assert_eq!(
                (message.partition(), Record::of(&message)),
                (partition, record)
            );
        }
    }
}

/// Returns a consumer of one partition of `t` with a fetch in flight. With several partitions,
/// librdkafka's first fetch might cover only some of them.
fn parked_consumer(bootstrap: &str, partition: i32) -> BaseConsumer<FetchInFlight> {
    let consumer: BaseConsumer<FetchInFlight> = ClientConfig::new()
        .set("bootstrap.servers", bootstrap)
        .set("group.id", "unused")
        .set("enable.auto.commit", "false")
        // The fetch wait is longer than any test timeout, so the record arrives in time only if the
        // append wakes the fetch.
        .set("fetch.wait.max.ms", "250000")
        .set("socket.timeout.ms", "300000")
        .set("statistics.interval.ms", "5")
        .create_with_context(FetchInFlight::default())
        .expect("a consumer");
    let mut from = TopicPartitionList::new();
    from.add_partition_offset("t", partition, Offset::Beginning)
        .expect("an offset");
    consumer.assign(&from).expect("assigned");
    eventually("a fetch waits", || {
        assert!(
            consumer.poll(Duration::from_millis(1)).is_none(),
            "the partition should still be empty"
        );
        consumer.context().0.load(Ordering::Acquire).then_some(())
    });
    consumer
}

#[test]
fn shutdown_is_fast_and_restarts_lose_no_records() {
    let dir = scratch();
    let options = Options::new(dir.path());
    let broker = options.start();
    let address = broker.bootstrap();
    Admin::new(&address).create("t", PARTITIONS, &[]);
    let mut records = Record::series(500);
    let producer = Producer::new(&address, &[("enable.idempotence", "true")]);
    let mut places = producer.send_all("t", PARTITIONS, &records);

    let (status, took) = broker.stop();
    assert!(status.success(), "stopped with {status}");
    assert!(took < Duration::from_secs(1), "shutdown took {took:?}");
    common::verify(dir.path());

    // The same producer continues its sequence numbers after each restart.
    let broker = options.start_on(&address);
    assert_holds(&address, "t", PARTITIONS, &records, &places);
    add(&producer, &mut records, &mut places);
    broker.kill();
    common::verify(dir.path());

    let broker = options.start_on(&address);
    assert_holds(&address, "t", PARTITIONS, &records, &places);
    add(&producer, &mut records, &mut places);
    broker.kill();
    let broker = options.start_on(&address);
    assert_holds(&address, "t", PARTITIONS, &records, &places);
    let (status, took) = broker.stop_by(Signal::INT);
    assert!(status.success(), "stopped with {status}");
    assert!(took < Duration::from_secs(1), "shutdown took {took:?}");
    let broker = options.start();
    // A clean shutdown flushes and checkpoints everything, so there is nothing to replay.
    assert!(broker.block.contains(" 0 KiB replayed"), "{}", broker.block);
    broker.stop_cleanly();
}

/// Produces 100 more records and adds them to `records` and `places`.
fn add(
    producer: &Producer,
    records: &mut Vec<Record>,
    places: &mut std::collections::BTreeMap<usize, (i32, i64)>,
) {
    let more: Vec<_> = (0..100)
        .map(|n| Record::numbered(records.len() + n))
        .collect();
    let at = records.len();
    places.extend(
        producer
            .send_all("t", PARTITIONS, &more)
            .into_iter()
            .map(|(n, p)| (at + n, p)),
    );
    records.extend(more);
}

#[test]
fn shutdown_is_fast_with_waiting_fetches_and_active_producers() {
    let dir = scratch();
    let broker = Options::new(dir.path()).start();
    let bootstrap = broker.bootstrap();
    Admin::new(&bootstrap).create("t", PARTITIONS, &[]);
    let parked = consumer(&bootstrap, &[("fetch.wait.max.ms", "250000")]);
    let mut from = TopicPartitionList::new();
    from.add_partition_offset("t", 0, Offset::End)
        .expect("an offset");
    parked.assign(&from).expect("assigned");
    let producer = Producer::new(&bootstrap, &[]);
    for number in 0..20_000 {
        producer.send(
            "t",
            1 + partition_of(number) % 3,
            number,
            &Record::numbered(number),
        );
    }
    producer.outcomes(1_000);
    let (status, took) = broker.stop();
    assert!(status.success(), "stopped with {status}");
    assert!(took < Duration::from_secs(1), "shutdown took {took:?}");
    common::verify(dir.path());
}

#[test]
fn recreated_topic_never_returns_old_records() {
    let dir = scratch();
    let options = Options::new(dir.path());
    let broker = options.start();
    let address = broker.bootstrap();
    let admin = Admin::new(&address);
    let old = Record::series(200);
    let new: Vec<_> = (1_000..1_040).map(Record::numbered).collect();
    admin.create("t", PARTITIONS, &[]);
    Producer::new(&address, &[]).send_all("t", PARTITIONS, &old);
    admin.delete("t");
    admin.create("t", PARTITIONS, &[]);
    for partition in 0..PARTITIONS {
        assert_eq!(
            watermarks(&address, "t", partition),
            (0, 0),
            "partition {partition}"
        );
    }
    let places = Producer::new(&address, &[]).send_all("t", PARTITIONS, &new);
    assert_holds(&address, "t", PARTITIONS, &new, &places);
    broker.kill();
    let broker = options.start_on(&address);
    assert_holds(&address, "t", PARTITIONS, &new, &places);
    Admin::new(&address).delete("t");
    broker.kill();

    let broker = options.start_on(&address);
    Admin::new(&address).create("t", PARTITIONS, &[]);
    assert_eq!(watermarks(&address, "t", 0), (0, 0));
    broker.stop_cleanly();
    common::verify(dir.path());
}

#[test]
fn deleted_records_stay_deleted() {
    let dir = scratch();
    let options = Options::new(dir.path());
    let broker = options.start();
    let address = broker.bootstrap();
    let records = Record::series(100);
    Producer::new(&address, &[]).send_all("t", 1, &records);
    assert_eq!(
        Admin::new(&address).delete_records("t", 0, Offset::Offset(40)),
        40
    );
    let holds = |address: &str| {
        assert_eq!(watermarks(address, "t", 0), (40, 100));
        let found = read_partition(address, "t", 0, Offset::Beginning, 60);
        assert_eq!(found.first(), Some(&(40, records[40].clone())));
        assert_eq!(found.len(), 60);
    };
    holds(&address);
    broker.kill();
    let broker = options.start_on(&address);
    holds(&address);
    assert_eq!(
        Admin::new(&address).delete_records("t", 0, Offset::End),
        100,
        "all of them"
    );
    broker.stop_cleanly();
    let _broker = options.start_on(&address);
    assert_eq!(watermarks(&address, "t", 0), (100, 100));
}

#[test]
fn time_and_size_retention_advance_log_start_offset() {
    let dir = scratch();
    let broker = Options::new(dir.path())
        .set("log.retention.check.interval.ms", "50")
        .start();
    let bootstrap = broker.bootstrap();
    let admin = Admin::new(&bootstrap);
    // The records' timestamps are from 2023, so they have expired.
    admin.create("by-time", 1, &[("retention.ms", "3600000")]);
    admin.create("kept", 1, &[("retention.ms", "-1")]);
    let by_size = [
        ("retention.ms", "-1"),
        ("retention.bytes", "2000000"),
        ("segment.bytes", "1048576"),
    ];
    admin.create("by-size", 1, &by_size);
    let producer = Producer::new(&bootstrap, &[]);
    let records = Record::series(100);
    for topic in ["by-time", "kept"] {
        producer.send_all(topic, 1, &records);
    }
    let large = vec![
        Record {
            value: Some(vec![7; 10_000]),
            ..Record::numbered(1)
        };
        500
    ];
    let small_batches = Producer::new(&bootstrap, &[("batch.num.messages", "2")]);
    small_batches.send_all("by-size", 1, &large);
    eventually("time-based retention deletes the records", || {
        (watermarks(&bootstrap, "by-time", 0).0 == 100).then_some(())
    });
    let (start, end) = eventually("size-based retention deletes the oldest records", || {
        // After retention, the log exceeds its size limit by less than one segment.
        Some(watermarks(&bootstrap, "by-size", 0)).filter(|(start, _)| *start > 190)
    });
    assert_eq!(end, 500);
    assert!(
        start <= 300,
        "200 records (2,000,000 bytes) must be retained, but the log starts at {start}"
    );
    let left = usize::try_from(end - start).expect("value fits");
    let found = read_partition(&bootstrap, "by-size", 0, Offset::Beginning, left);
    assert_eq!(found.first().map(|(offset, _)| *offset), Some(start));
    assert_eq!(watermarks(&bootstrap, "kept", 0), (0, 100));
}

#[test]
fn a_write_cached_topic_survives_a_kill() {
    let dir = scratch();
    let options = Options::new(dir.path());
    let broker = options.start();
    let address = broker.bootstrap();
    Admin::new(&address).create("cached", PARTITIONS, &[("write.caching", "true")]);
    let producer = Producer::new(&address, &[("acks", "1"), ("batch.num.messages", "5")]);
    let records = Record::series(1_000);
    let places = producer.send_all("cached", PARTITIONS, &records);
    broker.kill();
    let broker = options.start_on(&address);
    assert_holds(&address, "cached", PARTITIONS, &records, &places);
    broker.stop_cleanly();
    common::verify(dir.path());
}

#[test]
fn a_batch_of_100_mb_survives_a_kill_with_the_default_wal_size() {
    const LIMIT: &str = "100000000";
    let dir = scratch();
    let options = Options::new(dir.path())
        .flag("--wal-size", "256MiB")
        .set("message.max.bytes", LIMIT);
    let broker = options.start();
    let address = broker.bootstrap();
    Admin::new(&address).create("t", 1, &[]);
    let mut records = Record::series(3);
    records[1].value = Some(common::raw::Numbers(1).bytes(99_999).repeat(1_000));
    let producer = Producer::new(&address, &[("message.max.bytes", LIMIT)]);
    producer.send_all("t", 1, &records);
    broker.kill();
    let broker = options.start_on(&address);

    let found = read_partition(&address, "t", 0, Offset::Beginning, records.len());
    // `assert_eq!` would print the records.
    assert!(found.iter().map(|(_, record)| record).eq(&records));
    let mut times = TopicPartitionList::new();
    let time = Offset::Offset(records[1].timestamp);
    times.add_partition_offset("t", 0, time).expect("a time");
    let offsets = consumer(&address, &[]).offsets_for_times(times, DEADLINE);
    let offsets = offsets.expect("a response");
    assert_eq!(offsets.elements()[0].offset(), Offset::Offset(1));
    broker.stop_cleanly();
    common::verify(dir.path());
}

#[test]
fn changing_shard_count_keeps_every_record() {
    keeps_every_record(&[("--shards", "1"), ("--shards", "3"), ("--shards", "2")]);
}

#[test]
fn changing_wal_size_keeps_every_record() {
    keeps_every_record(&[("--wal-size", "32MiB"), ("--wal-size", "128MiB")]);
}

/// Restarts the broker with each flag in turn, alternating kills and clean shutdowns, and checks
/// that no record is lost.
fn keeps_every_record(starts: &[(&str, &str)]) {
    let dir = scratch();
    let options = Options::new(dir.path());
    let mut broker = options.start();
    let address = broker.bootstrap();
    let admin = Admin::new(&address);
    let topics: Vec<String> = (0..3).map(|n| format!("t{n}")).collect();
    let producer = Producer::new(&address, &[("enable.idempotence", "true")]);
    let records = Record::series(300);
    let mut places = Vec::new();
    for topic in &topics {
        admin.create(topic, PARTITIONS, &[]);
        places.push(producer.send_all(topic, PARTITIONS, &records));
    }
    for (start, (flag, value)) in starts.iter().enumerate() {
        if start % 2 == 0 {
            broker.kill()
        } else {
            broker.stop_cleanly()
        }
        common::verify(dir.path());
        broker = options.clone().flag(flag, value).start_on(&address);
        for (topic, places) in topics.iter().zip(&places) {
            assert_holds(&address, topic, PARTITIONS, &records, places);
        }
        let one_more = format!("after-{start}");
        produce_one(&address, &one_more, value);
        for before in 0..=start {
            assert_eq!(watermarks(&address, &format!("after-{before}"), 0), (0, 1));
        }
    }
    broker.stop_cleanly();
    common::verify(dir.path());
}

#[test]
fn serves_more_data_than_fits_in_memory() {
    let dir = scratch();
    let options = Options::new(dir.path()).flag("--memory", "32MiB");
    let broker: Broker = options.start();
    let bootstrap = broker.bootstrap();
    Admin::new(&bootstrap).create("t", PARTITIONS, &[]);
    let producer = Producer::new(&bootstrap, &[("enable.idempotence", "true")]);
    let records: Vec<_> = (0..800)
        .map(|number| {
            let value = Some(common::raw::Numbers(number + 1).bytes(100_000));
            Record {
                value,
                timestamp: EPOCH_MS,
                ..Record::default()
            }
        })
        .collect();
    let places = producer.send_all("t", PARTITIONS, &records);
    assert_holds(&bootstrap, "t", PARTITIONS, &records, &places);
    let resident = broker.resident_bytes();
    assert!(resident < 160 << 20, "{} MiB resident", resident >> 20);
    broker.stop_cleanly();
    common::verify(dir.path());
}

#[test]
fn rejects_invalid_requests_with_kafka_error_codes() {
    let dir = scratch();
    let broker = Options::new(dir.path())
        .set("auto.create.topics.enable", "false")
        .start();
    let bootstrap = broker.bootstrap();
    let admin = Admin::new(&bootstrap);
    admin.create("t", 1, &[]);
    let rejected = |topic: &str, partitions, configs: &[(&str, &str)]| {
        admin
            .try_create(topic, partitions, configs)
            .expect_err("refused")
    };
    assert_eq!(rejected("t", 1, &[]), RDKafkaErrorCode::TopicAlreadyExists);
    assert_eq!(rejected("no/slash", 1, &[]), RDKafkaErrorCode::InvalidTopic);
    assert_eq!(rejected("..", 1, &[]), RDKafkaErrorCode::InvalidTopic);
    assert_eq!(
        rejected("zero", 0, &[]),
        RDKafkaErrorCode::InvalidPartitions
    );
    assert_eq!(
        rejected("c", 1, &[("no.such.key", "1")]),
        RDKafkaErrorCode::InvalidConfig
    );
    assert_eq!(
        rejected("c", 1, &[("retention.ms", "soon")]),
        RDKafkaErrorCode::InvalidConfig
    );
    assert_eq!(
        rejected("c", 1, &[("remote.storage.enable", "true")]),
        RDKafkaErrorCode::InvalidConfig
    );

    let producer = Producer::new(&bootstrap, &[("message.timeout.ms", "30000")]);
    producer.send("t", 7, 0, &Record::numbered(1));
    assert_eq!(
        producer.outcomes(1)[&0],
        Err(RDKafkaErrorCode::UnknownPartition)
    );
    let settings = [("topic.metadata.propagation.max.ms", "0")];
    let producer = Producer::new(&bootstrap, &settings);
    producer.send("unknown", 0, 0, &Record::numbered(1));
    assert_eq!(
        producer.outcomes(1)[&0],
        Err(RDKafkaErrorCode::UnknownTopicOrPartition)
    );
    let large = Record {
        value: Some(vec![0; 2_000_000]),
        ..Record::numbered(1)
    };
    let producer = Producer::new(&bootstrap, &[("message.max.bytes", "3000000")]);
    producer.send("t", 0, 0, &large);
    assert_eq!(
        producer.outcomes(1)[&0],
        Err(RDKafkaErrorCode::MessageSizeTooLarge)
    );
}

#[test]
fn starts_with_kafka_default_properties_and_kubernetes_env() {
    let dir = scratch();
    let file = concat!(env!("CARGO_MANIFEST_DIR"), "/../kafka/server.properties");
    let mut options = Options::new(dir.path()).flag("--config", file);
    options = options.flag("--advertise", "127.0.0.1:0");
    let of_service = [
        ("SERVICE_HOST", "10.0.0.7"),
        ("PORT", "tcp://10.0.0.7:9092"),
    ];
    let of_service = of_service.map(|(name, value)| (format!("TAILWATER_{name}"), value.into()));
    options.environment.extend(of_service);
    let broker = options.start();
    let lines = broker.block.lines();
    let reported: Vec<&str> = lines
        .filter(|line| line.contains("num.io.threads"))
        .collect();
    assert!(matches!(reported[..], [line] if line.starts_with("  no effect ")));
    // The topic configuration that Kafka Streams 2.2 uses.
    let configs = [
        ("segment.index.bytes", "52428800"),
        ("min.insync.replicas", "2"),
    ];
    Admin::new(&broker.bootstrap()).create("t", 1, &configs);
    assert_eq!(produce_one(&broker.bootstrap(), "t", "a value"), (0, 0));
    broker.stop_cleanly();
}

//! Tests shard-direct routing, in which each shard is advertised as a separate broker on its own
//! port. librdkafka clients must reach the right shard by themselves, also across restarts with a
//! different shard count. Also covers invalid shard-direct settings.

use std::fs;
use std::net::TcpListener;
use std::path::Path;

use rdkafka::ClientConfig;
use rdkafka::consumer::{BaseConsumer, CommitMode, Consumer};
use rdkafka::message::Message;
use rdkafka::topic_partition_list::Offset;
use rustix::process::{Signal, kill_process};

use crate::common::clients::{Admin, Producer, Record, read};
use crate::common::{
    Broker, DEADLINE, Options, counted, eventually, lines_without_cpu_warnings, scratch,
};

const PARTITIONS: i32 = 9;
const TOPIC: &str = "t";

fn direct(dir: &Path, shards: &str) -> Options {
    Options::new(&dir.join("data"))
        .flag("--shards", shards)
        .flag("--shard-direct", "true")
}

/// Returns the first of `count` consecutive free ports below the ephemeral port range.
fn ports_in_a_row(count: u16) -> u16 {
    let first = 20_000 + u16::try_from(std::process::id() % 1_500).expect("value fits") * 8;
    let free = |base: &u16| {
        let taken = (*base..base + count).map(|port| TcpListener::bind(("127.0.0.1", port)));
        taken.collect::<Result<Vec<_>, _>>().is_ok()
    };
    let bases = (0..100).map(|step| 20_000 + (first - 20_000 + step * count) % 12_000);
    bases.into_iter().find(free).expect("free ports in a row")
}

fn partition_of(number: usize) -> i32 {
    i32::try_from(number).expect("value fits") % PARTITIONS
}

fn send(producer: &Producer, numbers: std::ops::Range<usize>) {
    let count = numbers.len();
    for number in numbers {
        let record = Record::numbered(number);
        producer.send(TOPIC, partition_of(number), number, &record);
    }
    for outcome in producer.outcomes(count).into_values() {
        outcome.expect("acknowledged");
    }
}

/// Consumes `count` records as a group member and commits the offsets.
fn read_in_group(bootstrap: &str, protocol: &str, count: usize) {
    let group = format!("group-{protocol}");
    let consumer: BaseConsumer = ClientConfig::new()
        .set("bootstrap.servers", bootstrap)
        .set("group.id", &group)
        .set("group.protocol", protocol)
        .set("auto.offset.reset", "earliest")
        .set("enable.auto.commit", "false")
        .create()
        .expect("a consumer");
    consumer.subscribe(&[TOPIC]).expect("subscribed");
    let mut got = 0;
    eventually("all records", || {
        if let Some(message) = consumer.poll(DEADLINE / 60) {
            let message = message.expect("a record");
            assert_eq!(message.topic(), TOPIC);
            got += 1;
        }
        (got >= count).then_some(())
    });
    consumer
        .commit_consumer_state(CommitMode::Sync)
        .expect("committed");
}

/// Produces, then consumes by assignment and in groups. Returns a lookup function for the broker's
/// counters.
fn counted_after_use(options: Options, dir: &Path) -> impl Fn(&str) -> Option<u64> {
    let log = dir.join("log");
    let broker = options.log(&log, "tailwater::counters=info").start();
    let bootstrap = broker.bootstrap();
    Admin::new(&bootstrap).create(TOPIC, PARTITIONS, &[]);
    let producer = Producer::new(&bootstrap, &[("enable.idempotence", "true")]);
    send(&producer, 0..90);
    drop(producer);
    let from: Vec<_> = (0..PARTITIONS)
        .map(|index| (TOPIC, index, Offset::Beginning))
        .collect();
    read(&bootstrap, &from, 90);
    for protocol in ["classic", "consumer"] {
        read_in_group(&bootstrap, protocol, 90);
    }
    kill_process(broker.pid(), Signal::USR1).expect("the broker is running");
    let reported = eventually("the counters", || {
        let reported = fs::read_to_string(&log).expect("a log");
        counted(&reported, "wal_writes").map(|_| reported)
    });
    broker.stop_cleanly();
    move |name| counted(&reported, name)
}

#[test]
fn shard_direct_eliminates_cross_shard_requests() {
    let dir = scratch();
    let counted = counted_after_use(direct(dir.path(), "3"), dir.path());
    assert_eq!(counted("cross_shard_requests"), None, "zeros are not shown");

    // Without shard-direct routing, the same workload must be counted. How many requests it takes
    // depends on how the clients batch.
    let dir = scratch();
    let as_one = Options::new(&dir.path().join("data")).flag("--shards", "3");
    let counted = counted_after_use(as_one, dir.path());
    assert!(counted("cross_shard_requests").is_some());
}

#[test]
fn a_client_follows_its_partitions_when_the_number_of_shards_changes() {
    let dir = scratch();
    // Use fixed ports, because clients reconnect to the ports that they know.
    let base = ports_in_a_row(3).to_string();
    let on_ports = |shards| direct(dir.path(), shards).flag("--shard-port-base", &base);
    let first = on_ports("3").start();
    let listen = first.addr.to_string();
    let block = |broker: &Broker| {
        let lines = broker.block.lines();
        lines.filter(|line| line.contains(" broker 100")).count()
    };
    assert_eq!(block(&first), 3, "{}", first.block);
    Admin::new(&listen).create(TOPIC, PARTITIONS, &[]);
    let settings = [
        ("enable.idempotence", "true"),
        ("reconnect.backoff.max.ms", "500"),
    ];
    let producer = Producer::new(&listen, &settings);
    send(&producer, 0..45);
    first.kill();
    let second = on_ports("2").start_on(&listen);
    assert_eq!(block(&second), 2, "{}", second.block);
    send(&producer, 45..90);
    second.stop_cleanly();
    // Restart without shard-direct. The shard ports are gone, so clients must bootstrap again.
    let third = Options::new(&dir.path().join("data")).start_on(&listen);
    drop(producer);
    let producer = Producer::new(&listen, &settings);
    send(&producer, 90..135);
    let from: Vec<_> = (0..PARTITIONS)
        .map(|index| (TOPIC, index, Offset::Beginning))
        .collect();
    let found = read(&listen, &from, 135);
    for index in 0..PARTITIONS {
        let sent = (0..135).filter(|number| partition_of(*number) == index);
        let sent: Vec<_> = (0..).zip(sent.map(Record::numbered)).collect();
        assert_eq!(found[&(TOPIC.to_owned(), index)], sent, "partition {index}");
    }
    third.stop_cleanly();
}

#[test]
fn rejects_invalid_shard_direct_settings() {
    let dir = scratch();
    let assert_startup_fails = |flags: &[(&str, &str)], says: &[&str]| {
        let mut options = Options::new(&dir.path().join("data"));
        for (name, value) in flags {
            options = options.flag(name, value);
        }
        let (status, output) = options.refused();
        assert!(!status.success());
        assert_eq!(lines_without_cpu_warnings(&output).len(), 1, "{output}");
        for word in says {
            assert!(output.contains(word), "{word:?} is missing in: {output}");
        }
        assert!(
            !dir.path().join("data").exists(),
            "the data directory must not be created"
        );
    };
    let on = ("--shard-direct", "true");
    assert_startup_fails(
        &[("--shard-port-base", "9100")],
        &["shard-port-base", "9100", "requires shard-direct"],
    );
    assert_startup_fails(
        &[("--advertise-shards", "h:9100")],
        &["advertise-shards", "requires shard-direct"],
    );
    assert_startup_fails(&[("--shard-direct", "maybe")], &["shard-direct", "maybe"]);
    assert_startup_fails(
        &[on, ("--shard-port-base", "65535")],
        &["shard-port-base", "65535", "2 shards"],
    );
    assert_startup_fails(
        &[on, ("--advertise-shards", "h")],
        &["--advertise-shards", "HOST:PORT"],
    );
    assert_startup_fails(
        &[
            on,
            ("--shard-port-base", "0"),
            ("--advertise-shards", "h:9100"),
        ],
        &["advertise-shards", "9100", "shard-port-base=0"],
    );
    assert_startup_fails(
        &[on, ("--advertise", "h:9092")],
        &["advertise-shards in place of advertise"],
    );
    assert_startup_fails(
        &[on, ("--node-id", "2147484")],
        &["node-id=2147484", "2147483"],
    );
}

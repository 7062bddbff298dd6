//! Tests the metrics that the broker reports on SIGUSR1, at shutdown and over the admin API.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;

use rdkafka::Offset;
use rustix::process::{Signal, kill_process};

use crate::common::clients::{Admin, EPOCH_MS, Producer, Record};
use crate::common::raw::Numbers;
use crate::common::{self, Options, counted, eventually, scratch};

#[test]
fn logs_counters_on_sigusr1_and_at_shutdown() {
    let dir = scratch();
    let log = dir.path().join("log");
    let read = || fs::read_to_string(&log).expect("a log");
    let options = Options::new(&dir.path().join("data")).log(&log, "tailwater::counters=info");
    let broker = options.set("max.connections", "40").start();
    Admin::new(&broker.bootstrap()).create("counted", 2, &[]);
    let producer = Producer::new(&broker.bootstrap(), &[]);
    producer.send("counted", 0, 0, &Record::numbered(0));
    producer.outcomes(1)[&0].expect("acknowledged");

    // Send a frame length above the request size limit.
    let mut mad = broker.connect();
    mad.write_all(&[0x7f, 0xff, 0xff, 0xff]).expect("sent");
    assert_eq!(mad.read(&mut [0]).expect("closed"), 0);

    kill_process(broker.pid(), Signal::USR1).expect("the broker is running");
    let closed = eventually("the counters", || {
        counted(&read(), "connections_closed_bad_request")
    });
    assert_eq!(closed, 1);
    assert_eq!(
        counted(&read(), "connections_rejected_max_connections"),
        None,
        "zeros are not shown"
    );
    let commits = counted(&read(), "wal_writes").expect("some");
    assert!(commits >= 1 && counted(&read(), "wal_fsyncs").expect("some") >= 1);

    // Exceed `max.connections`.
    let many: Vec<_> = (0..50).map(|_| broker.connect()).collect();
    let of_stop = || counted(&read(), "connections_rejected_max_connections");
    eventually("rejected connections", || {
        kill_process(broker.pid(), Signal::USR1).expect("the broker is running");
        of_stop().filter(|rejected| *rejected >= 10)
    });
    drop(many);
    fs::write(&log, "").expect("emptied");
    drop(producer);
    broker.stop_cleanly();
    assert!(
        of_stop().is_some_and(|rejected| rejected >= 10),
        "{}",
        read()
    );
    assert!(counted(&read(), "wal_writes").expect("some") >= commits);
}

/// Sends a GET request to the admin API, asserts status 200 and returns the body.
fn http_get(at: &str, path: &str) -> String {
    let mut stream = TcpStream::connect(at).expect("the admin API is listening");
    let request = format!("GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).expect("sent");
    let mut response = String::new();
    stream.read_to_string(&mut response).expect("text");
    let (head, body) = response.split_once("\r\n\r\n").expect("a head and a body");
    assert!(head.starts_with("HTTP/1.1 200 "), "{path}: {head}");
    body.to_owned()
}

/// Returns the sum of a metric's samples whose labels contain `with`.
fn sum(metrics: &str, name: &str, with: &str) -> f64 {
    let series = metrics.lines().filter(|line| {
        let rest = line.strip_prefix(name);
        rest.is_some_and(|rest| rest.starts_with('{') && rest.contains(with))
    });
    let values = series.filter_map(|line| line.rsplit_once(' ')?.1.parse::<f64>().ok());
    values.sum()
}

#[test]
fn admin_api_serves_metrics_and_latency_breakdown() {
    let dir = scratch();
    let options = Options::new(&dir.path().join("data"));
    let broker = options.flag("--admin", "127.0.0.1:0").start();
    let line = broker
        .block
        .lines()
        .find_map(|line| line.split_once("http://"));
    let at = line
        .expect("the banner shows the admin address")
        .1
        .to_owned();
    assert_eq!(http_get(&at, "/readyz"), "ready\n");

    Admin::new(&broker.bootstrap()).create("told", 4, &[]);
    let producer = Producer::new(&broker.bootstrap(), &[]);
    for (partition, number) in (0..4).zip(0..) {
        producer.send("told", partition, number, &Record::numbered(number));
    }
    for (number, outcome) in producer.outcomes(4) {
        outcome.unwrap_or_else(|error| panic!("{number}: {error}"));
    }

    // A request is recorded just after its response is sent, so poll for it.
    let metrics = eventually("the produces", || {
        let metrics = http_get(&at, "/metrics");
        let name = "tailwater_request_seconds_count";
        (sum(&metrics, name, "api=\"Produce\"") >= 1.0).then_some(metrics)
    });
    assert!(sum(&metrics, "tailwater_wal_writes_total", "shard") >= 1.0);
    assert!(sum(&metrics, "tailwater_shard_busy_seconds_total", "shard") > 0.0);
    for stage in [
        "append",
        "wal_queue",
        "wal_write",
        "wal_fsync",
        "wakeup",
        "response_send",
    ] {
        let name = "tailwater_request_stage_seconds_sum";
        let took = sum(
            &metrics,
            name,
            &format!("api=\"Produce\",stage=\"{stage}\""),
        );
        assert!(took > 0.0, "{stage}:\n{metrics}");
    }
    let latency = http_get(&at, "/v1/latency?api=Produce&percentile=100");
    for word in [
        "\"wal_fsync\": ",
        "\"percentile\": 100",
        "\"api\": \"Produce\"",
    ] {
        assert!(latency.contains(word), "{word}: {latency}");
    }
    drop(producer);
    broker.stop_cleanly();
    assert!(
        TcpStream::connect(&at).is_err(),
        "the admin API should stop with the broker"
    );
}

#[test]
fn admin_api_is_disabled_by_default() {
    let dir = scratch();
    let broker = Options::new(&dir.path().join("data")).start();
    assert!(!broker.block.contains("http://"), "{}", broker.block);
    let mut threads = fs::read_dir(format!("/proc/{}/task", broker.pid().as_raw_nonzero()))
        .expect("threads")
        .map(|task| fs::read_to_string(task.expect("a thread").path().join("comm")));
    assert!(!threads.any(|name| name.is_ok_and(|name| name.trim() == "admin")));
    broker.stop_cleanly();
}

#[test]
fn large_fetches_from_segments_copy_no_records() {
    const PARTITIONS: i32 = 8;
    const RECORDS: usize = 240;
    let dir = scratch();
    let log = dir.path().join("log");
    let options = Options::new(&dir.path().join("data")).log(&log, "tailwater::counters=info");
    let options = options.flag("--memory", "1GiB");
    let broker = options.start();
    Admin::new(&broker.bootstrap()).create("history", PARTITIONS, &[("shard.width", "2")]);
    let record = Record {
        value: Some(Numbers(1).bytes(90_000)),
        timestamp: EPOCH_MS,
        ..Record::default()
    };
    let settings = [("compression.type", "none"), ("batch.size", "100000")];
    let records = vec![record; RECORDS];
    Producer::new(&broker.bootstrap(), &settings).send_all("history", PARTITIONS, &records);
    broker.stop_cleanly();

    // The fetches span shards, and nearly every partition's read starts and ends inside a chunk.
    let broker = options.start();
    let from: Vec<_> = (0..PARTITIONS)
        .map(|partition| ("history", partition, Offset::Beginning))
        .collect();
    common::clients::read(&broker.bootstrap(), &from, RECORDS);
    fs::write(&log, "").expect("emptied");
    broker.stop_cleanly();
    let reported = fs::read_to_string(&log).expect("a log");
    assert!(counted(&reported, "cross_shard_requests").is_some());
    assert_eq!(counted(&reported, "fetch_bytes_copied"), None, "{reported}");
}

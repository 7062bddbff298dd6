//! Tests of the admin API over real sockets, with metrics from a simulated process.

use std::cell::{Cell, RefCell};
use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::rc::Rc;
use std::time::Duration;

use tailwater_shards::sim::Simulation;
use tailwater_shards::{
    Counter, ShardMetrics, Snapshot, Stage, StageTimes, count, count_many,
    metrics as shard_metrics, record_latency, record_slow,
};
use tailwater_wire::ApiKey;

use crate::broker_state::BrokerState;
use crate::limits::{
    CONNECTION_LIFETIME_MAX, CONNECTIONS_MAX, HEADERS_MAX, PERCENTILES_MAX, REQUEST_BYTES_MAX,
    SELECTIONS_MAX,
};
use crate::{Admin, AdminAuth, StatusHandle};

const PRODUCE: usize = ApiKey::Produce as usize;

/// Returns metrics of two shards: 100 produce requests of 102 us on the first, one of 50 ms on the
/// second.
fn two_shard_metrics() -> ShardMetrics {
    let mut simulation = Simulation::new(1);
    let seen = Rc::new(RefCell::new(None));
    let slot = Rc::clone(&seen);
    simulation.boot(2, move |me| {
        *slot.borrow_mut() = Some(shard_metrics());
        async move {
            let mut times = StageTimes::default();
            if me.0 == 0 {
                times.add(Stage::Validate, 2_000);
                times.add(Stage::WalFsync, 100_000);
                (0..100).for_each(|_| record_latency(PRODUCE, &times));
                count_many(Counter::WalWrites, 7);
            } else {
                times.add(Stage::WalFsync, 50_000_000);
                record_latency(PRODUCE, &times);
                record_slow(PRODUCE, times, "slow one".into(), "t-3".to_owned(), false);
                count(Counter::ClosedBadRequest);
            }
        }
    });
    simulation.run(tailwater_shards::sleep(Duration::from_secs(1)));
    let stats = seen.borrow_mut().take();
    stats.expect("the shard has started")
}

/// Returns the state of a one-shard broker, and a function that records a given number of produce
/// requests on it.
pub(crate) fn serving_with() -> (BrokerState, impl Fn(u64)) {
    let simulation = Rc::new(RefCell::new(Simulation::new(1)));
    let todo = Rc::new(Cell::new(0));
    let done = Rc::new(RefCell::new(None));
    let requested = Rc::clone(&todo);
    let slot = Rc::clone(&done);
    simulation.borrow_mut().boot(1, move |_| {
        *slot.borrow_mut() = Some(shard_metrics());
        let requested = Rc::clone(&requested);
        async move {
            let mut times = StageTimes::default();
            times.add(Stage::WalFsync, 1_000);
            loop {
                (0..requested.take()).for_each(|_| record_latency(PRODUCE, &times));
                tailwater_shards::sleep(Duration::from_millis(1)).await;
            }
        }
    });
    let run = move || simulation.borrow_mut().run_for(Duration::from_millis(10));
    run();
    let state = BrokerState::new("1");
    state.set_serving(done.borrow_mut().take().expect("the shard has started"), 1);
    let record = move |count| {
        todo.set(count);
        run();
    };
    (state, record)
}

/// Returns the histograms of `count` requests that each spent `millis` in `stage`.
pub(crate) fn requests_in(stage: Stage, millis: u64, count: u64) -> Snapshot {
    let mut times = StageTimes::default();
    times.add(stage, millis * 1_000_000);

    let mut requests = Snapshot::empty();
    for _ in 0..count {
        requests.record(&times);
    }
    requests
}

fn started() -> Admin {
    let any: SocketAddr = "127.0.0.1:0".parse().expect("an address");
    Admin::start(any, "1.2.3", AdminAuth::default()).expect("a port is free")
}

fn serving() -> (Admin, StatusHandle) {
    let admin = started();
    let status = admin.status();
    status.set_serving(two_shard_metrics(), 2);
    (admin, status)
}

fn connected(admin: &Admin) -> TcpStream {
    let stream = TcpStream::connect(admin.addr()).expect("connect");
    let timeout = Some(Duration::from_secs(60));
    stream.set_read_timeout(timeout).expect("a socket");
    stream
}

/// Reads until the connection is closed or reset.
fn rest(mut stream: TcpStream) -> String {
    let mut all = Vec::new();
    let mut piece = [0; 4096];
    loop {
        match stream.read(&mut piece) {
            Ok(0) => break,
            Ok(count) => all.extend_from_slice(&piece[..count]),
            Err(error) if error.kind() == ErrorKind::ConnectionReset => break,
            Err(error) => panic!("{error}"),
        }
    }
    String::from_utf8(all).expect("text")
}

/// Sends a GET request and returns the response's status and body.
fn get(admin: &Admin, path: &str) -> (u16, String) {
    let mut stream = connected(admin);
    let request = format!("GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n");
    stream
        .write_all(request.as_bytes())
        .expect("write the request");
    parse_response(&rest(stream))
}

fn parse_response(response: &str) -> (u16, String) {
    let (head, body) = response.split_once("\r\n\r\n").expect("a head and a body");
    let status = head.split(' ').nth(1).expect("a status");
    (status.parse().expect("a number"), body.to_owned())
}

#[test]
fn readyz_follows_lifecycle_and_healthz_stays_ok() {
    let admin = started();
    assert_eq!(get(&admin, "/healthz"), (200, "ok\n".to_owned()));
    assert_eq!(get(&admin, "/readyz"), (503, "starting\n".to_owned()));
    assert_eq!(get(&admin, "/ready"), (503, "starting\n".to_owned()));
    assert_eq!(get(&admin, "/v1/latency").0, 503);
    let (code, early) = get(&admin, "/metrics");
    assert_eq!(code, 200);
    assert!(early.contains("tailwater_ready 0\n"), "{early}");
    let status = admin.status();
    status.set_serving(two_shard_metrics(), 2);
    assert_eq!(get(&admin, "/readyz"), (200, "ready\n".to_owned()));
    status.set_stopping();
    assert_eq!(get(&admin, "/readyz"), (503, "stopping\n".to_owned()));
    assert_eq!(get(&admin, "/healthz").0, 200);
    assert_eq!(get(&admin, "/nothing").0, 404);
}

#[test]
fn measurements_of_a_topic_are_limited() {
    let (admin, status) = serving();
    let permits = &status.state.selection_permits;
    let _running = permits.try_acquire_many(SELECTIONS_MAX as u32).unwrap();
    assert_eq!(get(&admin, "/v1/latency?topic=t").0, 429);
    assert_eq!(get(&admin, "/v1/latency").0, 200);
    assert_eq!(get(&admin, "/v1/diagnosis?topic=t").0, 400);
}

#[test]
fn metrics_include_per_shard_counters_and_merged_histograms() {
    let (admin, _status) = serving();
    let (code, text) = get(&admin, "/metrics");
    assert_eq!(code, 200);
    for line in [
        &format!(
            "tailwater_info{{version=\"1.2.3\",optimized=\"{}\"}} 1",
            !cfg!(debug_assertions)
        ),
        "tailwater_ready 1",
        "tailwater_wal_writes_total{shard=\"0\"} 7",
        "tailwater_wal_writes_total{shard=\"1\"} 0",
        "tailwater_connections_closed_total{reason=\"bad_request\",shard=\"1\"} 1",
        "tailwater_connections_closed_total{reason=\"idle\",shard=\"1\"} 0",
        "tailwater_authentications_total{result=\"failure\",shard=\"0\"} 0",
        "tailwater_backpressure_waits_total{resource=\"wal_space\",shard=\"0\"} 0",
        "# TYPE tailwater_request_seconds histogram",
        "tailwater_request_seconds_bucket{le=\"0.000065536\",api=\"Produce\"} 0",
        "tailwater_request_seconds_bucket{le=\"0.000131072\",api=\"Produce\"} 100",
        "tailwater_request_seconds_bucket{le=\"+Inf\",api=\"Produce\"} 101",
        "tailwater_request_seconds_count{api=\"Produce\"} 101",
        "tailwater_request_seconds_sum{api=\"Produce\"} 0.0602",
        "tailwater_request_stage_seconds_count{api=\"Produce\",stage=\"validate\"} 100",
        "tailwater_shard_utilization_ratio{shard=\"1\"} 0.0",
        "tailwater_shard_busy_seconds_total{shard=\"0\"} 0.0",
    ] {
        let found = text.lines().any(|output| output == line);
        assert!(found, "{line}\nis not in\n{text}");
    }
    assert!(!text.contains("api=\"Fetch\""), "unused APIs are omitted");
    assert!(
        !text.contains("stage=\"cross_shard\""),
        "unused stages are omitted"
    );
    assert_well_formed(&text);
}

#[test]
fn link_metrics_escape_topic_names_and_omit_unknown_values() {
    let (admin, status) = serving();
    let topic = serde_json::json!({"link": "l", "topic": "a\"} 1\nb\t\\", "lag_records": 3, "lag_seconds": null});
    status.set_views(crate::BrokerViews {
        check_login: Box::new(|_| unreachable!("no client is a Kafka user")),
        metrics: Box::new(Vec::new),
        cluster_gauges: Box::new(serde_json::Value::default),
        is_fenced: Box::new(|| false),
        in_sync_wait: Box::new(|| None),
        connections: Box::new(Vec::new),
        partitions: Box::new(Vec::new),
        partition_counts: Box::new(std::collections::BTreeMap::new),
        links: Box::new(move || vec![topic.clone()]),
    });
    let (_, text) = get(&admin, "/metrics");
    let samples = text
        .lines()
        .filter(|line| line.starts_with("tailwater_link_l"));
    assert_eq!(
        samples.collect::<Vec<_>>(),
        [r#"tailwater_link_lag_records{link="l",topic="a\"} 1?b?\\"} 3.0"#]
    );
}

#[test]
fn health_checks_do_not_wait_for_a_scrape() {
    let (admin, status) = serving();
    let barrier = std::sync::Arc::new(std::sync::Barrier::new(2));
    let in_scrape = std::sync::Arc::clone(&barrier);
    status.set_views(crate::BrokerViews {
        check_login: Box::new(|_| unreachable!("no client is a Kafka user")),
        metrics: Box::new(move || {
            in_scrape.wait();
            in_scrape.wait();
            vec![crate::MetricFamily::gauge("slow", "Slow.").value(Some(7_u64))]
        }),
        cluster_gauges: Box::new(serde_json::Value::default),
        is_fenced: Box::new(|| false),
        in_sync_wait: Box::new(|| None),
        connections: Box::new(Vec::new),
        partitions: Box::new(Vec::new),
        partition_counts: Box::new(std::collections::BTreeMap::new),
        links: Box::new(Vec::new),
    });
    std::thread::scope(|scope| {
        let scrape = scope.spawn(|| get(&admin, "/metrics").1);
        barrier.wait();
        assert_eq!(get(&admin, "/healthz").0, 200);
        status.set_stopping();
        barrier.wait();
        assert!(scrape.join().expect("a response").contains("\nslow 7\n"));
    });
}

/// Asserts that every sample has a type, that no series is duplicated and that histogram buckets
/// are cumulative.
fn assert_well_formed(text: &str) {
    assert!(text.ends_with("\n# EOF\n"));
    let mut typed: Vec<&str> = Vec::new();
    let mut seen = std::collections::BTreeSet::new();
    let mut before = ("", 0);
    for line in text.lines() {
        if let Some(rest) = line.strip_prefix("# TYPE ") {
            typed.push(rest.split(' ').next().expect("a name"));
            continue;
        }
        if line.starts_with('#') {
            continue;
        }
        let (series, value) = line.rsplit_once(' ').expect("a series and a value");
        value.parse::<f64>().expect("a number");
        assert!(seen.insert(series), "duplicate series {series}");
        let name = series.split('{').next().expect("a name");
        assert!(typed.iter().any(|known| name.starts_with(known)), "{name}");
        if let Some((_, labels)) = series.split_once("{le=") {
            let (_, of) = labels.split_once(',').expect("labels after `le`");
            let count: u64 = value.parse().expect("a count");
            assert!(before.0 != of || before.1 <= count, "{line}");
            before = (of, count);
        }
    }
}

#[test]
fn latency_reports_stages_per_percentile() {
    let (admin, _status) = serving();
    let requested = |query: &str| {
        let (code, body) = get(&admin, &format!("/v1/latency{query}"));
        assert_eq!(code, 200, "{body}");
        serde_json::from_str::<serde_json::Value>(&body).expect("JSON")
    };
    let both = requested("?api=Produce&percentile=50,99.9");
    assert_eq!(both["apis"][0]["requests"], 101);
    assert_eq!(both["optimized"], !cfg!(debug_assertions));
    let rows = &both["apis"][0]["percentiles"];
    assert_eq!(rows[0]["stages"]["validate"], 2_000);
    assert_eq!(rows[0]["stages"]["wal_fsync"], 100_000);
    assert_eq!(rows[1]["percentile"], 99.9);
    assert_eq!(rows[1]["stages"]["wal_fsync"], 50_000_000);
    assert_eq!(rows[1]["requests"], 1);
    let first = requested("?shard=0");
    assert_eq!(first["apis"][0]["requests"], 100);
    assert_eq!(
        first["apis"][0]["percentiles"].as_array().map(Vec::len),
        Some(3)
    );
    assert_eq!(
        requested("?api=Fetch")["apis"].as_array().map(Vec::len),
        Some(0)
    );
}

#[test]
fn invalid_latency_query_gets_one_line_error() {
    let (admin, _status) = serving();
    let many = vec!["1"; PERCENTILES_MAX + 1].join(",");
    for query in [
        "api=Prduce".to_owned(),
        "percentile=101".to_owned(),
        "percentile=nan".to_owned(),
        "percentile=".to_owned(),
        format!("percentile={many}"),
        "shard=2".to_owned(),
        "shard=-1".to_owned(),
        "percentil=50".to_owned(),
    ] {
        let (code, body) = get(&admin, &format!("/v1/latency?{query}"));
        assert_eq!(code, 400, "{query}: {body}");
        assert_eq!(body.lines().count(), 1, "{body}");
    }
}

#[test]
fn oversized_request_is_rejected_early() {
    let admin = started();
    let mut long = connected(&admin);
    let head = format!("GET /{}", "x".repeat(4 * REQUEST_BYTES_MAX));
    // The server may close the connection before the write completes.
    let _taken = long.write_all(head.as_bytes());
    let response = rest(long);
    assert!(
        response.is_empty() || !response.contains(" 200 "),
        "{response}"
    );
    let mut many = connected(&admin);
    let headers: String = (0..=HEADERS_MAX).map(|n| format!("a{n}: b\r\n")).collect();
    let head = format!("GET /healthz HTTP/1.1\r\n{headers}\r\n");
    many.write_all(head.as_bytes()).expect("write the request");
    assert_eq!(parse_response(&rest(many)).0, 431);
    assert_eq!(get(&admin, "/healthz").0, 200);
}

#[test]
fn request_body_is_not_read_and_closes_connection() {
    let admin = started();
    let mut stream = connected(&admin);
    let head = "GET /healthz HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1000000000\r\n\r\n";
    stream
        .write_all(head.as_bytes())
        .expect("write the request");
    assert_eq!(parse_response(&rest(stream)).0, 200);
}

#[test]
fn idle_connections_are_evicted_and_time_out() {
    let admin = started();
    let began = std::time::Instant::now();
    let silent: Vec<_> = (0..4 * CONNECTIONS_MAX)
        .map(|_| connected(&admin))
        .collect();
    for _ in 0..8 {
        assert_eq!(get(&admin, "/healthz").0, 200);
    }
    assert!(
        began.elapsed() < CONNECTION_LIFETIME_MAX,
        "requests must not wait for idle connections to expire"
    );
    for stream in silent {
        let output = rest(stream);
        assert!(!output.contains(" 200 "), "{output}");
    }
}

#[test]
fn bind_fails_while_address_is_in_use_and_drop_frees_it() {
    let admin = started();
    let addr = admin.addr();
    let rejected =
        Admin::start(addr, "1.2.3", AdminAuth::default()).expect_err("the address is in use");
    assert_eq!(rejected.kind(), ErrorKind::AddrInUse);
    drop(admin);
    assert!(TcpStream::connect(addr).is_err(), "the listener is closed");
}

#[test]
fn slow_requests_include_client_and_partition() {
    let (admin, _status) = serving();
    let (code, text) = get(&admin, "/v1/slow");
    let output: serde_json::Value = serde_json::from_str(&text).expect("JSON");
    let [slow] = output["slowest"].as_array().expect("a list").as_slice() else {
        panic!("expected one slow request: {text}");
    };
    assert_eq!(
        (code, &slow["shard"], &slow["duration_ns"]),
        (200, &1.into(), &50_000_000.into())
    );
    assert_eq!(
        (&slow["client"], &slow["partition"]),
        (&"slow one".into(), &"t-3".into())
    );
    assert_eq!(slow["stages"]["wal_fsync"], 50_000_000);
}

#[test]
fn loopback_request_with_foreign_host_header_is_rejected() {
    let (admin, _status) = serving();
    let of_host = |host: &str| {
        let mut stream = connected(&admin);
        let request = format!("GET /v1/slow HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n");
        stream
            .write_all(request.as_bytes())
            .expect("write the request");
        parse_response(&rest(stream)).0
    };
    for local_host in ["localhost", "localhost:9644", "127.0.0.1:1", "[::1]:9644"] {
        assert_eq!(of_host(local_host), 200, "{local_host}");
    }
    for foreign in [
        "evil.example",
        "localhost.evil.example:9644",
        "10.0.0.1",
        "[fe80::1]:1",
        "",
    ] {
        assert_eq!(of_host(foreign), 403, "{foreign}");
    }
}

//! Benchmarks of the analytics service: SQL queries, Iceberg sinks and full-text search. The broker
//! needs the feature `full`.
//!
//! Each benchmark starts the service as a separate process with [`Service::start`], which first
//! fills a topic with 5 million JSON orders, and then times requests to the service's HTTP API. The
//! baselines for comparison need Python libraries, and are in the script `perf/drivers/analytics`.

use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rustix::net::{self, AddressFamily, SocketType};
use serde_json::{Value, json};
use tailwater_record::{BatchBuilder, NewRecord};

use super::services::native_produce;
use crate::client::check;
use crate::clock::{Timed, now_ns, retry, timed, unix_ms, wait_until};
use crate::deployment::process::{Process, command, free_addr, output, script};
use crate::deployment::{Deployment, s3_server};
use crate::histogram::LatencyHistogram;
use crate::http;
use crate::load::frames::SplitMix64;
use crate::machine::{alongside, join};
use crate::sample::{ELAPSED, END_TO_END, RECORD_RATE, Sample};

pub(crate) const READ_AMPLIFICATION: &str = "records scanned per record in range";
pub(crate) const PYTHON_RATE: &str = "Python sink, records/s";
pub(super) const TOPIC: &str = "orders";
const RECORDS: usize = 5_000_000;
const PARTITIONS: usize = 4;
/// The records' timestamps are spread evenly over six hours that end at this time. The topic has no
/// retention.
const END_MS: i64 = 1_750_000_000_000;
const SPAN_MS: i64 = 6 * 3600 * 1000;
const PYTHON_SINK_ROWS: usize = 500_000;
const JOB_TIMEOUT: Duration = Duration::from_secs(1800);

fn aggregate(source: &str) -> String {
    format!("SELECT item, count(*), avg(price) FROM {source} GROUP BY item ORDER BY item")
}

/// Returns the timestamp of order `number` out of `records`.
fn timestamp_ms(number: usize, records: usize) -> i64 {
    END_MS - SPAN_MS + SPAN_MS * (number as i64 + 1) / records as i64
}

/// Generates an order as JSON.
fn order(id: usize, noise: &mut SplitMix64) -> String {
    let [item, count, euros, cents, status, door] =
        [128, 8, 512, 64, 4, 1024].map(|limit| noise.next_u64() % limit);
    let status = ["new", "paid", "shipped", "failed"][status as usize];
    let customer = id % 10_000;
    let count = count + 1;
    format!(
        r#"{{"id":{id},"customer":"user{customer}","item":"item{item}","count":{count},"price":{euros}.{cents:02},"status":"{status}","note":"leave at door {door}"}}"#
    )
}

/// A record of the topic of orders.
struct OrderRecord {
    key: usize,
    timestamp_ms: i64,
    /// The order, as JSON.
    value: String,
}

/// Produces one batch of records.
fn produce(
    deployment: &Deployment,
    partition: usize,
    records: impl IntoIterator<Item = OrderRecord>,
) -> Result<()> {
    let mut batch = BatchBuilder::new();
    for record in records {
        batch.push(NewRecord {
            timestamp: record.timestamp_ms,
            key: Some(record.key.to_string().as_bytes()),
            value: Some(record.value.as_bytes()),
            headers: &[],
        });
    }

    let batch = batch.build().to_vec().into();
    let results = deployment
        .client()
        .produce(TOPIC, &[partition as i32], &batch)?;
    for result in results {
        check(result.error_code, "Produce")?;
    }
    Ok(())
}

fn create_orders(deployment: &mut Deployment) -> Result<()> {
    const STEP: usize = 10_000;
    let configs = [("retention.ms", "-1"), ("segment.ms", "9000000000000")];
    deployment.create_named(TOPIC, PARTITIONS, &configs)?;

    let records = deployment.scaled(RECORDS);
    let mut noise = SplitMix64::new(1);
    for first in (0..records).step_by(STEP) {
        for partition in 0..PARTITIONS {
            let ids = (first + partition..records.min(first + STEP)).step_by(PARTITIONS);
            let orders = ids.map(|id| OrderRecord {
                key: id,
                timestamp_ms: timestamp_ms(id, records),
                value: order(id, &mut noise),
            });
            produce(deployment, partition, orders)?;
        }
    }
    Ok(())
}

/// An analytics process for a broker that has the orders.
pub(super) struct Service {
    pub(super) addr: SocketAddr,
    url: String,
    pub(super) records: usize,
    secrets_dir: PathBuf,
    pub(super) process: Process,
}

impl Service {
    pub(super) fn start(deployment: &mut Deployment) -> Result<Self> {
        deployment.prepare_once(TOPIC, create_orders)?;
        let service = Self::spawn(deployment)?;
        let count = &service.query("SELECT count(*) FROM orders")?["rows"][0][0];
        ensure!(*count == service.records, "the topic has {count} records");
        Ok(service)
    }

    /// Starts the process without the orders.
    pub(super) fn spawn(deployment: &Deployment) -> Result<Self> {
        let broker = deployment.addrs[0];
        let addr = free_addr()?;
        let dir = deployment.dir();
        let mut command = deployment.tailwater(&format!(
            "services -b {broker} --services analytics --analytics {addr} --analytics-postgres \
             none"
        ));
        command.arg("--analytics-dir").arg(dir.join("analytics"));
        command.arg("--analytics-secrets-dir").arg(dir);

        let mut process = deployment.testbed.spawn("analytics", command)?;
        process.retry(|| http::get(&format!("http://{addr}/ready")))?;
        Ok(Self {
            addr,
            url: format!("http://{addr}/v1"),
            records: deployment.scaled(RECORDS),
            secrets_dir: dir.to_owned(),
            process,
        })
    }

    fn post(&self, path: &str, body: Value) -> Result<Value> {
        http::post(&format!("{}/{path}", self.url), &body)
    }

    fn query(&self, sql: &str) -> Result<Value> {
        self.post("query", json!({"sql": sql}))
    }

    /// Returns the number of matches, of which the service also fetches 20.
    fn search(&self, query: &str) -> Result<u64> {
        let response = self.post("search", json!({"topic": TOPIC, "query": query}))?;
        response["total"].as_u64().context("no total")
    }

    /// Creates a job in `sinks` or `indexes`, and returns the records per second until it has
    /// committed all of them.
    fn run_job(&self, kind: &str, name: &str, mut spec: Value) -> Result<f64> {
        spec["name"] = name.into();
        spec["topic"] = TOPIC.into();
        let began = Instant::now();
        self.post(kind, spec)?;

        // Poll the job's status until its committed offsets cover the whole topic.
        loop {
            let job = retry(|| http::get(&format!("{}/{kind}/{name}", self.url)))?;
            let status = &serde_json::from_str::<Value>(&job)?["status"];
            let committed = items(&status["partitions"])
                .iter()
                .filter_map(|partition| partition["committed_offset"].as_u64());
            if committed.sum::<u64>() == self.records as u64 {
                return Ok(self.records as f64 / began.elapsed().as_secs_f64());
            }
            ensure!(
                status["state"] != "failed" && began.elapsed() < JOB_TIMEOUT,
                "the job did not finish: {status}"
            );
            std::thread::sleep(Duration::from_millis(50));
        }
    }
}

fn items(array: &Value) -> &[Value] {
    array.as_array().map_or(&[], Vec::as_slice)
}

/// Returns the command that runs one baseline of the script `perf/drivers/analytics`.
pub(super) fn driver(baseline: &str) -> Command {
    let mut driver = command(script("drivers/analytics"), &[]);
    driver.arg(baseline);
    driver
}

/// Runs a baseline, and returns its milliseconds and its result.
pub(super) fn run_driver(driver: &mut Command) -> Result<Timed<Value>> {
    // A driver prints the JSON array `[milliseconds, result]`.
    let (elapsed_ms, value) = serde_json::from_str(&output(driver)?)?;
    Ok(Timed { elapsed_ms, value })
}

/// Measures an aggregation of the whole topic.
pub(crate) fn scan(deployment: &mut Deployment) -> Result<Sample> {
    let service = Service::start(deployment)?;
    let ms = timed(|| service.query(&aggregate(TOPIC)))?.elapsed_ms;
    Ok(Sample::of(ELAPSED, ms))
}

/// Measures the aggregation of [`scan`] with `tailwater consume` to a file and DuckDB. Fails unless
/// the results agree.
pub(crate) fn duckdb_scan(deployment: &mut Deployment) -> Result<Sample> {
    let ours = Service::start(deployment)?.query(&aggregate(TOPIC))?;

    let dir = deployment.testbed.temp_dir()?;
    let addr = deployment.addrs[0];
    let mut consume = deployment.tailwater(&format!("consume {TOPIC} --decode never -b {addr}"));
    consume.stdout(File::create(dir.path().join("orders.jsonl"))?);
    let consume_ms = timed(|| output(&mut consume))?.elapsed_ms;
    let sql = aggregate("read_ndjson('orders.jsonl')");
    let query = run_driver(driver("duckdb").arg(sql).current_dir(&dir))?;

    // A row has an item, a count and an average, which may differ by rounding.
    let agree = |(a, b): (&Value, &Value)| {
        let averages = a[2].as_f64().zip(b[2].as_f64());
        a[0] == b[0] && a[1] == b[1] && averages.is_some_and(|(a, b)| (a / b - 1.0).abs() < 1e-9)
    };
    let ours = items(&ours["rows"]);
    let theirs = items(&query.value);
    ensure!(
        ours.len() == theirs.len() && ours.iter().zip(theirs).all(agree),
        "DuckDB has a different result"
    );
    Ok(Sample::of(ELAPSED, consume_ms + query.elapsed_ms).with("consuming alone, ms", consume_ms))
}

/// Measures an aggregation of the last minute.
pub(crate) fn recent(deployment: &mut Deployment) -> Result<Sample> {
    let service = Service::start(deployment)?;

    let since_ms = END_MS - 60_000;
    let source = format!("{TOPIC} WHERE _timestamp > to_timestamp_millis({since_ms})");
    let Timed {
        elapsed_ms,
        value: result,
    } = timed(|| service.query(&aggregate(&source)))?;

    let is_recent = |id: &usize| timestamp_ms(*id, service.records) > since_ms;
    let expected = (0..service.records).filter(is_recent).count() as f64;
    let found: f64 = items(&result["rows"])
        .iter()
        .filter_map(|row| row[1].as_f64())
        .sum();
    ensure!(found == expected, "found {found} of {expected} records");
    let scanned = result["statistics"]["records_read"].as_f64();
    Ok(Sample::of(ELAPSED, elapsed_ms)
        .with(READ_AMPLIFICATION, scanned.map(|count| count / expected)))
}

/// Measures `SELECT 1`, and a query of the last minute.
pub(crate) fn short_queries(deployment: &mut Deployment) -> Result<Sample> {
    time_short_queries(&Service::start(deployment)?)
}

fn time_short_queries(service: &Service) -> Result<Sample> {
    let source = format!(
        "{TOPIC} WHERE _timestamp > to_timestamp_millis({})",
        END_MS - 60_000
    );
    let mut trivial = LatencyHistogram::default();
    let mut recent = LatencyHistogram::default();
    for _ in 0..100 {
        trivial.time(|| service.query("SELECT 1"))?;
        recent.time(|| service.query(&aggregate(&source)))?;
    }
    Ok(Sample::of_latency(&trivial).with_percentiles(END_TO_END, &recent))
}

/// Measures [`short_queries`] beside a user who keeps 16 endless queries open. Half of those
/// queries time out quickly, which restarts their workers.
pub(crate) fn short_queries_beside_hostile(deployment: &mut Deployment) -> Result<Sample> {
    let service = Service::start(deployment)?;
    let is_done = AtomicBool::new(false);
    let attack = |timeout_ms: u64| -> Result<()> {
        let body = json!({"sql": "SELECT sum(value % 7) FROM range(1000000000000000)", "timeout_ms": timeout_ms}).to_string();
        while !is_done.load(Ordering::Relaxed) {
            // Connect from another address. Without SASL, the service treats each address as a
            // user.
            let socket = net::socket(AddressFamily::INET, SocketType::STREAM, None)?;
            net::bind(&socket, &SocketAddr::from(([127, 0, 0, 2], 0)))?;
            net::connect(&socket, &service.addr)?;
            let mut stream = TcpStream::from(socket);
            write!(
                stream,
                "POST /v1/query HTTP/1.1\r\nHost: localhost\r\nContent-Length: {}\r\n\r\n{body}",
                body.len()
            )?;
            stream.read_exact(&mut [0])?;
        }
        Ok(())
    };

    std::thread::scope(|scope| {
        // Run eight attackers with a timeout of 150 ms, and eight with 5 s.
        let attackers = Vec::from_iter(
            [150, 5000]
                .repeat(8)
                .into_iter()
                .map(|timeout_ms| scope.spawn(move || attack(timeout_ms))),
        );
        let sample = time_short_queries(&service);
        is_done.store(true, Ordering::Relaxed);
        attackers.into_iter().try_for_each(join).and(sample)
    })
}

/// Measures the Iceberg sink, then a Python consumer that writes the same columns with pyiceberg.
pub(crate) fn sink(deployment: &mut Deployment) -> Result<Sample> {
    let service = Service::start(deployment)?;
    let lake = deployment.testbed.s3()?;
    let environment = s3_server::environment(lake.addr);
    let secret = environment
        .each_ref()
        .map(|(key, value)| format!("{key}={value}\n"));
    fs::write(service.secrets_dir.join("storage"), secret.concat())?;

    // Run the sink until it has written the whole topic.
    let name = format!("orders{}", now_ns());
    let table = format!("shop.{name}");
    let spec = json!({"sink": {
        "iceberg": lake.catalog_url, "table": table, "storage_secret": "storage", "commit_interval_ms": 1000,
    }});

    let rate = service.run_job("sinks", &name, spec)?;
    http::send("DELETE", &format!("{}/sinks/{name}", service.url), &[], &[])?;

    // Run the Python baseline, which also reports the row count of the sink's table.
    let rows = service.records.min(PYTHON_SINK_ROWS);
    let addr = deployment.addrs[0];
    let words = format!("{addr} {TOPIC} {} {table} {rows}", lake.catalog_url);
    let python = run_driver(driver("sink").args(words.split(' ')).envs(environment))?;
    let written = python.value;
    ensure!(written == service.records, "the sink wrote {written} rows");
    Ok(Sample::of(RECORD_RATE, rate).with(PYTHON_RATE, rows as f64 * 1e3 / python.elapsed_ms))
}

/// Measures produce latency during back-to-back scans.
pub(crate) fn produce_during_scans(deployment: &mut Deployment) -> Result<Sample> {
    let service = Service::start(deployment)?;
    let is_done = AtomicBool::new(false);
    let produce = || {
        let sample = native_produce(deployment);
        is_done.store(true, Ordering::Relaxed);
        sample
    };
    let scan = || {
        while !is_done.load(Ordering::Relaxed) {
            service.query(&aggregate(TOPIC))?;
        }
        Ok(())
    };
    Ok(alongside(produce, scan)?.0)
}

/// Measures indexing, term queries for one customer in 10,000, and the time until a new record is
/// found.
pub(crate) fn search(deployment: &mut Deployment) -> Result<Sample> {
    let service = Service::start(deployment)?;
    let rate = service.run_job("indexes", TOPIC, json!({"index": {}}))?;

    let mut rare = LatencyHistogram::default();
    let mut common = LatencyHistogram::default();
    let mut visible = LatencyHistogram::default();
    for number in 0..30 {
        rare.time(|| service.search(&format!("customer:user{number}")))?;
        common.time(|| service.search("status:failed"))?;
    }

    // Check one search result against SQL.
    let sql = "SELECT count(*) FROM orders WHERE customer = 'user100'";
    let scan = timed(|| service.query(sql))?;

    let found = service.search("customer:user100")?;
    ensure!(scan.value["rows"][0][0] == found, "SQL and search disagree");
    // Measure the time until a new record is found. Each record is produced just after a commit of
    // the index, which is the worst case.
    for number in 0..10 {
        let value = json!({"customer": format!("new{number}")}).to_string();
        visible.time(|| {
            let record = OrderRecord {
                key: number,
                timestamp_ms: unix_ms(),
                value,
            };
            produce(deployment, 0, [record])?;
            wait_until("the record is found", || {
                Ok(service.search(&format!("customer:new{number}"))? > 0)
            })
        })?;
    }

    Ok(Sample::of_latency(&rare)
        .with_histogram("query for a quarter of the topic", &common)
        .with_percentiles(END_TO_END, &visible)
        .with("indexed records/s", rate)
        .with("the same query in SQL, ms", scan.elapsed_ms))
}

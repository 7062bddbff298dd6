//! Benchmarks of stream processing in the analytics service, compared with Flink and with a Python
//! client.
//!
//! A *view* keeps the result of an SQL query up to date, and a *transform* maps each record to
//! records of other topics with jq or WebAssembly. Both are *jobs*, which run in a worker process
//! of the service. The input is the topic of JSON orders that the `analytics` benchmarks generate.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Context as _, Result};
use serde_json::json;

use super::analytics::{Service, TOPIC, driver, run_driver};
use super::services::start_bare_axum;
use crate::clock::now_ns;
use crate::deployment::Deployment;
use crate::deployment::process::{command, output, script};
use crate::histogram::LatencyHistogram;
use crate::sample::{RECORD_RATE, RESIDENT, Sample};
use crate::{http, machine};

pub(crate) const CPU_RATE: &str = "records per CPU second";
pub(crate) const FLINK_CPU_RATE: &str = "Flink, records per CPU second";
pub(crate) const BARE_CPU_RATE: &str = "bare Wasmtime, records per CPU second";
pub(crate) const STATE_WRITES: &str = "bytes written for each record";
pub(crate) const WINDOW: &str = "SELECT item, window_start, window_end, count(*) AS n, sum(price) \
                                 AS total FROM tumble(orders, _timestamp, interval '1 minute') \
                                 GROUP BY 1, 2, 3";
/// Joins each order with one of the first 10,000 orders, which all have different customers.
pub(crate) const JOIN: &str = "SELECT o.id, o.price, c.item FROM orders o JOIN orders c ON \
                               o.customer = c.customer WHERE c.id < 10000";
/// Query 5 of the Nexmark benchmark: the most frequent of 1,024 keys in each hopping window.
pub(crate) const HOT_KEYS: &str = "WITH counts AS (SELECT note, window_start, window_end, count(*) \
                                   AS n FROM hop(orders, _timestamp, interval '1 minute', interval \
                                   '5 minutes') GROUP BY 1, 2, 3) SELECT c.note, c.n FROM counts c \
                                   JOIN (SELECT window_start, window_end, max(n) AS n FROM counts \
                                   GROUP BY 1, 2) m ON c.window_start = m.window_start AND \
                                   c.window_end = m.window_end AND c.n >= m.n";
const TWO_KEYS_PER_ORDER: &str = "SELECT id, count(*) FROM (SELECT id FROM orders UNION ALL \
                                  SELECT -1 - id FROM orders) GROUP BY id";
const PYTHON_RECORDS_MAX: usize = 500_000;

/// A job that has processed all orders. The job is deleted on drop.
struct Job<'a> {
    deployment: &'a Deployment,
    service: Service,
    kind: &'static str,
    name: String,
    records_per_second: f64,
}

impl<'a> Job<'a> {
    /// Creates a job of the kind `views` or `transforms`, with further flags.
    fn run(deployment: &'a mut Deployment, kind: &'static str, flags: &[&str]) -> Result<Self> {
        let service = Service::start(deployment)?;
        let name = format!("job{}", now_ns());
        let mut job = Self {
            deployment,
            service,
            kind,
            name: name.clone(),
            records_per_second: 0.0,
        };

        let began = Instant::now();
        let topics = if kind == "views" {
            &[][..]
        } else {
            &["--input", TOPIC, "--output", &name]
        };
        job.command("create", &[flags, topics, &["--wait"]].concat())?;
        job.records_per_second = job.service.records as f64 / began.elapsed().as_secs_f64();
        Ok(job)
    }

    /// Runs a `tailwater` subcommand on this job, and returns its output.
    fn command(&self, action: &str, flags: &[&str]) -> Result<String> {
        output(
            self.deployment
                .tailwater(&format!(
                    "{} {action} {} --analytics-url http://{}",
                    self.kind, self.name, self.service.addr
                ))
                .args(flags),
        )
    }

    /// Returns the records per CPU second of the job's worker and the service together.
    fn cpu_rate(&self) -> Result<f64> {
        let worker_ns = machine::cpu_ns(self.worker_pid()?);
        let service_ns = machine::cpu_ns(self.service.process.pid()?);
        Ok(self.service.records as f64 * 1e9 / (worker_ns + service_ns) as f64)
    }

    fn worker_pid(&self) -> Result<u32> {
        let parent = self.service.process.pid()?.to_string();
        Ok(
            output(command("pgrep", &[]).args(["-P", &parent, "tailwater-job"]))?
                .trim()
                .parse()?,
        )
    }
}

impl Drop for Job<'_> {
    fn drop(&mut self) {
        // If the service has failed, the workload reports that.
        let _ = self.command("delete", &["-y"]);
    }
}

/// Measures the CPU time of a view, and then that of the exported view on Flink, after one warm-up
/// run.
pub(crate) fn view(deployment: &mut Deployment, sql: &str) -> Result<Sample> {
    let job = Job::run(deployment, "views", &["--sql", sql])?;
    let cpu_rate = job.cpu_rate()?;
    let file = job.deployment.dir().join("flink.sql");
    let records = job.service.records as f64;
    // Export the view as Flink SQL. The input has no tombstones, so drop the `UNION ALL` line,
    // which would make Flink read the input a second time for them.
    let exported = job.command("export", &["--flink"])?;
    let lines = exported.trim_end().lines().map(|line| {
        if line.starts_with("UNION ALL") {
            ";"
        } else {
            line
        }
    });
    fs::write(&file, Vec::from_iter(lines).join("\n") + "\n")?;

    // The script gets the file twice, and its last line is the time of the second run.
    let printed =
        output(command(script("../tests/system/analytics/flink/run"), &[]).args([&file, &file]))?;
    let flink_ms: f64 = printed
        .lines()
        .last()
        .context("Flink printed no time")?
        .parse()?;
    Ok(Sample::of(CPU_RATE, cpu_rate)
        .with(FLINK_CPU_RATE, records * 1e3 / flink_ms)
        .with(RECORD_RATE, job.records_per_second))
}

/// Measures [`HOT_KEYS`] as a view that writes each window once, when it closes, as Flink does.
pub(crate) fn final_hot_keys(deployment: &mut Deployment) -> Result<Sample> {
    let sql = format!("{HOT_KEYS} EMIT ON WINDOW CLOSE");
    let job = Job::run(deployment, "views", &["--sql", &sql])?;
    Ok(Sample::of(CPU_RATE, job.cpu_rate()?).with(RECORD_RATE, job.records_per_second))
}

/// Measures the peak memory of a view with 10 million keys.
pub(crate) fn many_keys(deployment: &mut Deployment) -> Result<Sample> {
    let job = Job::run(deployment, "views", &["--sql", TWO_KEYS_PER_ORDER])?;
    Ok(Sample::of(
        RESIDENT,
        machine::status_bytes(job.worker_pid()?, "VmHWM") as f64 / 1e6,
    )
    .with(RECORD_RATE, job.records_per_second))
}

/// Measures what a view writes to the disk for each record, while it counts by a key in random
/// order. Each order whose ID `divisor` divides is one record, with a new key.
pub(crate) fn state_writes(deployment: &mut Deployment, divisor: u32) -> Result<Sample> {
    let sql = format!(
        "SELECT substr(md5(id::text), 1, 16) AS k, count(*) FROM orders WHERE id % {divisor} = 0 \
         GROUP BY 1"
    );
    let job = Job::run(deployment, "views", &["--sql", &sql])?;
    let records = job.service.records as f64 / f64::from(divisor);
    let written_bytes = machine::disk_write_bytes(job.worker_pid()?);
    Ok(Sample::of(STATE_WRITES, written_bytes as f64 / records))
}

fn sequential_gets(deployment: &Deployment, url: &str) -> Result<Sample> {
    let mut times = LatencyHistogram::default();
    times.repeat_for(deployment.duration, || http::get(url).map(drop))?;
    Ok(Sample::of_latency(&times))
}

/// Measures the latency of looking up one key of a view over HTTP.
pub(crate) fn lookup(deployment: &mut Deployment) -> Result<Sample> {
    let job = Job::run(
        deployment,
        "views",
        &[
            "--sql",
            "SELECT customer, sum(price) FROM orders GROUP BY customer",
        ],
    )?;
    sequential_gets(
        job.deployment,
        &format!(
            "http://{}/v1/views/{}/lookup?key=user7",
            job.service.addr, job.name
        ),
    )
}

/// Measures the latency of an HTTP server with a constant response, as the baseline for [`lookup`].
pub(crate) fn bare_lookup(deployment: &mut Deployment) -> Result<Sample> {
    let (_server, addr) = start_bare_axum(deployment)?;
    sequential_gets(deployment, &format!("http://{addr}/schemas/ids/1"))
}

/// Measures a transform with these flags.
fn transform(deployment: &mut Deployment, flags: &[&str]) -> Result<Sample> {
    let job = Job::run(deployment, "transforms", flags)?;
    Ok(Sample::of(CPU_RATE, job.cpu_rate()?).with(RECORD_RATE, job.records_per_second))
}

/// Measures a jq transform that copies each record.
pub(crate) fn jq_copy(deployment: &mut Deployment) -> Result<Sample> {
    transform(deployment, &["--jq", "."])
}

/// Creates a project in `dir` with `transforms init`, and returns its directory.
fn init_project(deployment: &Deployment, dir: &Path, language: &str) -> Result<PathBuf> {
    let init = format!("transforms init guest --language {language}");
    output(deployment.tailwater(&init).current_dir(dir))?;
    Ok(dir.join("guest"))
}

/// Measures the Rust template, which copies each record. It needs Cargo with the target
/// `wasm32-unknown-unknown`.
pub(crate) fn wasm_copy(deployment: &mut Deployment) -> Result<Sample> {
    let dir = deployment.testbed.temp_dir()?;
    let project = init_project(deployment, dir.path(), "rust")?;
    let mut cargo = command("cargo", &[]);
    cargo.args("build --release --target wasm32-unknown-unknown --target-dir ..".split(' '));
    output(cargo.current_dir(project))?;

    let module = dir.path().join("wasm32-unknown-unknown/release/guest.wasm");
    transform(deployment, &["--wasm", &module.to_string_lossy()])
}

/// Measures the Go template, which masks a field, and then the same module with the same values in
/// `$BARE_WASMTIME_BIN` or the example next to the broker. Both include compiling the module.
pub(crate) fn go_mask(deployment: &mut Deployment) -> Result<Sample> {
    let dir = deployment.testbed.temp_dir()?;
    let project = init_project(deployment, dir.path(), "go")?;

    // The baseline has no variables, so name the orders' field in the source instead.
    let source = project.join("main.go");
    fs::write(
        &source,
        fs::read_to_string(&source)?.replace("\"email\"", "\"customer\""),
    )?;
    let module = dir.path().join("mask.wasm");
    let mut go = command("go", &[]);
    go.args(["build", "-buildvcs=false", "-o"]).arg(&module);
    output(
        go.env("GOOS", "wasip1")
            .env("GOARCH", "wasm")
            .current_dir(project),
    )?;

    let sample = transform(deployment, &["--wasm", &module.to_string_lossy()])?;

    let values = dir.path().join("orders.jsonl");
    let addr = deployment.addrs[0];
    let mut consume = deployment.tailwater(&format!("consume {TOPIC} --decode never -b {addr}"));
    output(consume.stdout(fs::File::create(&values)?))?;

    let example = deployment
        .testbed
        .settings
        .broker
        .with_file_name("examples/bare_wasmtime");
    let program = std::env::var_os("BARE_WASMTIME_BIN").unwrap_or(example.into());
    let bare = run_driver(command(program, &[]).args([&module, &values]))?;
    let results = bare
        .value
        .as_f64()
        .context("the baseline printed no count")?;
    Ok(sample.with(BARE_CPU_RATE, results * 1e3 / bare.elapsed_ms))
}

/// Measures a Python client that copies records in transactions.
pub(crate) fn python_copy(deployment: &mut Deployment) -> Result<Sample> {
    let records = Service::start(deployment)?.records.min(PYTHON_RECORDS_MAX);
    let run = run_driver(driver("transactions").args([
        &deployment.addrs[0].to_string(),
        TOPIC,
        &records.to_string(),
    ]))?;

    let cpu_ms = run
        .value
        .as_f64()
        .context("the client printed no CPU time")?;
    let rate = |ms: f64| records as f64 * 1e3 / ms;
    Ok(Sample::of(CPU_RATE, rate(cpu_ms)).with(RECORD_RATE, rate(run.elapsed_ms)))
}

/// Measures the time from a produce request until a `read_committed` consumer has the result of a
/// transform.
pub(crate) fn latency(deployment: &mut Deployment) -> Result<Sample> {
    let service = Service::start(deployment)?;
    let name = format!("pings{}", now_ns());
    let url = format!("http://{}/v1/transforms", service.addr);
    let copies = format!("{name}-copies");
    deployment.create_named(&name, 1, &[])?;

    http::post(
        &url,
        &json!({"name": name, "topic": name, "transform": {"jq": ".", "outputs": [copies]}}),
    )?;
    let delays_ns =
        run_driver(driver("delays").args([&deployment.addrs[0].to_string(), &name, &copies]))?
            .value;
    http::send("DELETE", &format!("{url}/{name}"), &[], &[])?;

    let mut times = LatencyHistogram::default();
    for ns in serde_json::from_value::<Vec<u64>>(delays_ns)? {
        times.record(ns);
    }
    Ok(Sample::of_latency(&times))
}

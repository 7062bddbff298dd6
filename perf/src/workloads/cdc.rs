//! Benchmarks of change data capture from PostgreSQL, compared with Debezium on Kafka Connect.
//!
//! The script `perf/drivers/cdc.py`, the *driver*, runs the database and the load, and prints its
//! result as JSON. `system` is `capture` for Tailwater's analytics service, or `debezium`. CPU time
//! and memory are those of the service with its worker process, or of Debezium's JVM.

use anyhow::Result;
use serde::de::DeserializeOwned;

use super::analytics::{Service, driver, run_driver};
use crate::deployment::Deployment;
use crate::histogram::LatencyHistogram;
use crate::sample::{RESIDENT, Sample};

pub(crate) const CPU_RATE: &str = "rows per CPU time, 1/s";
pub(crate) const WRITTEN: &str = "written for 1,000 updates, kB";
pub(crate) const UPDATE_CPU: &str = "CPU time for 1,000 updates, ms";
pub(crate) const LOAD_SLOWDOWN: &str = "CPU time of the last tenth over the first";
pub(crate) const SMALL_TABLE_ROWS: usize = 250_000;
pub(crate) const LARGE_TABLE_ROWS: usize = 10_000_000;
const ROWS: usize = 1_000_000;
const TRANSACTION_ROWS: usize = 5_000_000;
const COMMITS: usize = 2000;

/// Runs one workload of the driver on `size` rows or commits, and parses its JSON result.
fn run<T: DeserializeOwned>(
    deployment: &mut Deployment,
    workload: &str,
    system: &str,
    size: usize,
) -> Result<T> {
    for topic in ["shop.public.orders", "shop.public.pings"] {
        deployment.create_named(topic, 1, &[])?;
    }
    let service = Service::spawn(deployment)?;
    let dir = deployment.testbed.temp_dir()?;

    let run = run_driver(
        driver("cdc")
            .current_dir(&dir)
            .args([workload, system])
            .args([
                deployment.scaled(size).to_string(),
                deployment.addrs[0].to_string(),
                format!("http://{}/v1", service.addr),
                service.process.pid()?.to_string(),
            ]),
    )?;
    Ok(serde_json::from_value(run.value)?)
}

/// Measures the `snapshot` of a table, or `streaming` of transactions with 100 inserts.
pub(crate) fn cpu_rate(
    deployment: &mut Deployment,
    workload: &str,
    system: &str,
) -> Result<Sample> {
    Ok(Sample::of(
        CPU_RATE,
        run(deployment, workload, system, ROWS)?,
    ))
}

/// Measures the time from an insert until a `read_committed` consumer has it, at 50 commits per
/// second.
pub(crate) fn latency(deployment: &mut Deployment, system: &str) -> Result<Sample> {
    let mut times = LatencyHistogram::default();
    for ns in run::<Vec<u64>>(deployment, "latency", system, COMMITS)? {
        times.record(ns);
    }
    Ok(Sample::of_latency(&times))
}

/// Measures the peak memory during one large transaction.
pub(crate) fn transaction(deployment: &mut Deployment, system: &str) -> Result<Sample> {
    Ok(Sample::of(
        RESIDENT,
        run::<f64>(deployment, "transaction", system, TRANSACTION_ROWS)? / 1e6,
    ))
}

/// Measures commits of 1,000 scattered updates to a local Delta table of `rows` rows.
pub(crate) fn merge_updates(deployment: &mut Deployment, rows: usize) -> Result<Sample> {
    let [bytes, cpu_seconds, resident_bytes]: [f64; 3] =
        run(deployment, "merge_updates", "capture", rows)?;
    Ok(Sample::of(WRITTEN, bytes / 1e3)
        .with(UPDATE_CPU, cpu_seconds * 1e3)
        .with(RESIDENT, resident_bytes / 1e6))
}

/// Measures how much a merge slows down while it loads a local Delta table with UUID keys.
pub(crate) fn merge_load(deployment: &mut Deployment) -> Result<Sample> {
    let (cpu_seconds, resident_bytes): ([f64; 10], f64) =
        run(deployment, "merge_load", "capture", LARGE_TABLE_ROWS)?;
    Ok(Sample::of(LOAD_SLOWDOWN, cpu_seconds[9] / cpu_seconds[0])
        .with(RESIDENT, resident_bytes / 1e6))
}

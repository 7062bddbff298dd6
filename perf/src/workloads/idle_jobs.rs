//! Benchmarks of what transforms and views cost while their inputs have no new records.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use super::analytics::Service;
use super::idle::CPU_SHARE;
use crate::deployment::Deployment;
use crate::deployment::process::{command, output};
use crate::sample::{ELAPSED, RESIDENT, Sample};
use crate::{http, machine};

const JOBS: usize = 50;
const INPUT: &str = "quiet";
/// Longer than the default of `--analytics-suspend-after`.
const SETTLING_TIME: Duration = Duration::from_secs(15);
/// Covers two of the fetches with which the service waits for records.
const MEASURED_TIME: Duration = Duration::from_secs(30);

/// Measures the memory of the service with 50 idle jobs, the CPU use of the service and the broker
/// together, and the duration of the first lookup afterwards.
pub(crate) fn measure(deployment: &mut Deployment) -> Result<Sample> {
    let service = Service::spawn(deployment)?;
    let url = format!("http://{}/v1", service.addr);
    let pid = service.process.pid()?;

    // Create as many transforms as views, over a topic with one record.
    deployment.create_named(INPUT, 1, &[])?;
    let broker = deployment.addrs[0];
    let mut produce = deployment.tailwater(&format!("produce -b {broker} {INPUT}"));
    output(produce.arg(r#"{"n": 1}"#))?;

    let sql = format!("SELECT n, count(*) FROM {INPUT} GROUP BY n");
    for index in 0..JOBS / 2 {
        let name = format!("copy{index}");
        let transform = json!({"jq": ".", "outputs": [name]});
        let job = json!({"name": name, "topic": INPUT, "transform": transform});
        http::post(&format!("{url}/transforms"), &job)?;

        let job = json!({"name": format!("count{index}"), "view": {"sql": sql}});
        http::post(&format!("{url}/views"), &job)?;
    }
    sleep(SETTLING_TIME);

    let service_before_ns = family_total(pid, machine::cpu_ns);
    let ((), broker_usage) = deployment.usage_during(|| {
        sleep(MEASURED_TIME);
        Ok(())
    })?;
    let service_ns = family_total(pid, machine::cpu_ns).saturating_sub(service_before_ns);
    let cpu_seconds = service_ns as f64 / 1e9 + broker_usage.cpu_seconds;
    let resident_bytes = family_total(pid, |pid| machine::status_bytes(pid, "VmRSS"));

    let began = Instant::now();
    let response = http::get(&format!("{url}/views/count0/lookup?key=1"))?;
    let lookup_time = began.elapsed();
    let response: Value = serde_json::from_str(&response)?;
    ensure!(response["rows"][0]["count"] == 1, "wrong row: {response}");

    Ok(Sample::of(RESIDENT, resident_bytes as f64 / 1e6)
        .with(CPU_SHARE, cpu_seconds / MEASURED_TIME.as_secs_f64() * 100.0)
        .with(ELAPSED, lookup_time.as_secs_f64() * 1e3))
}

/// Returns the sum of `measure` over a process and its children.
fn family_total(pid: u32, measure: impl Fn(u32) -> u64) -> u64 {
    let children = output(command("pgrep", &[]).args(["-P", &pid.to_string()]));

    // pgrep fails if there are no children.
    let children = children.unwrap_or_default();
    let child_pids = children.lines().filter_map(|line| line.parse().ok());
    child_pids.chain([pid]).map(measure).sum()
}

//! Benchmarks of the *gateways*, which serve MQTT, AMQP, Redis, gRPC and GraphQL clients from Kafka
//! topics. Mosquitto, RabbitMQ and Redis get the same loads for comparison.
//!
//! The load comes from the Go program in `perf/drivers/gateways`. [`drive`] builds and runs the
//! program, and parses its JSON output.

use std::net::SocketAddr;

use anyhow::{Result, ensure};
use rustix::process::{Resource, getrlimit};
use serde::Deserialize;

use super::{queues, services, traffic};
use crate::clock::wait_until;
use crate::deployment::process::{command, free_addr, output, script};
use crate::deployment::{Deployment, System};
use crate::histogram::LatencyHistogram;
use crate::http;
use crate::sample::{CLIENT_CPUS, CONNECTIONS, RECORD_RATE, Sample};

pub(crate) const CONNECTION_MEMORY: &str = "per connection, KiB";
pub(crate) const RECONNECT: &str = "time for all to reconnect, ms";
/// The name of the topic, stream and queue. The default route stores MQTT messages there.
const TOPIC: &str = "messages";
const SHARE_GROUP: &str = "amqp.messages";
const IDLE_CONNECTIONS: usize = 20_000;
/// The file descriptors that a process needs besides those of the idle connections.
const SPARE_FILES: usize = 500;

/// The output of the load generator. Each workload sets only its own fields, and leaves the others
/// at zero.
#[derive(Deserialize)]
struct DriverResult {
    acknowledged: i64,
    #[serde(default)]
    latencies_ns: Vec<u64>,
    per_second: f64,
    cpus: f64,
    connection_bytes: f64,
    reconnect_ms: f64,
}

/// The server under test.
struct Server {
    addr: SocketAddr,
    pid: u32,
}

/// Replaces the broker with one that supervises a gateway, and returns the gateway.
fn enable(deployment: &mut Deployment, protocol: &str) -> Result<Server> {
    let addr = free_addr()?;

    // `wipe` kills the broker, deletes its data and returns its command, which gets the new flags.
    deployment.wipe()?.args([
        format!("--services={protocol}"),
        format!("--{protocol}={addr}"),
    ]);
    deployment.start_nodes()?;
    traffic::warm_up(deployment)?;
    deployment.create_named(TOPIC, 1, &[])?;

    // The AMQP gateway consumes a queue through a share group.
    if protocol == "amqp" {
        queues::create_group(deployment, SHARE_GROUP, TOPIC, 1)?;
    }
    let broker = deployment.process(1);
    broker.retry(|| http::get(&format!("http://{addr}/ready")))?;
    let pid = services::child_of(broker.pid()?)?;
    Ok(Server { addr, pid })
}

/// Runs the load generator. Fails if Tailwater has acknowledged more records than it has stored.
fn drive(deployment: &mut Deployment, protocol: &str, flags: &str) -> Result<DriverResult> {
    // Build the load generator.
    let dir = deployment.testbed.temp_dir()?;
    let program = dir.path().join("gateways");
    output(
        command("go", &[])
            .current_dir(script("drivers/gateways"))
            .args(["build", "-buildvcs=false", "-o"])
            .arg(&program),
    )?;

    // Find the server under test, and wait until it is ready.
    let Server { addr, pid } = if deployment.system.is_tailwater() {
        enable(deployment, protocol)?
    } else {
        Server {
            addr: deployment.addrs[0],
            pid: deployment.process(1).pid()?,
        }
    };
    if deployment.system == System::RabbitMq {
        let server = deployment.process(1);
        wait_until("the queue exists", || {
            Ok(server.log()?.contains("declared /queues/"))
        })?;
    }

    let duration = deployment.duration;
    let flags = format!(
        "{flags} -target={TOPIC} -protocol={protocol} -address={addr} -pid={pid} \
         -duration={duration:?}"
    );
    deployment.testbed.sync()?;
    let result: DriverResult =
        serde_json::from_str(&output(command(&program, &[]).args(flags.split(' ')))?)?;

    if deployment.system.is_tailwater() {
        let stored = deployment.control()?.log_ends(TOPIC, 1)?;
        let acknowledged = result.acknowledged;
        ensure!(
            stored >= acknowledged,
            "{acknowledged} records were acknowledged, but only {stored} are stored"
        );
    }
    Ok(result)
}

/// Measures one Kafka producer of 1 KiB records, after the same warm-up as for a gateway.
pub(crate) fn native_latency(deployment: &mut Deployment) -> Result<Sample> {
    traffic::warm_up(deployment)?;
    services::native_produce(deployment)
}

/// Measures one publisher of 1 KiB messages, which waits for each acknowledgement.
pub(crate) fn latency(deployment: &mut Deployment, protocol: &str) -> Result<Sample> {
    let mut times = LatencyHistogram::default();
    for ns in drive(deployment, protocol, "-workload=latency -bytes=1024")?.latencies_ns {
        times.record(ns);
    }
    Ok(Sample::of_latency(&times))
}

/// Measures publishers that each send `depth` messages of 100 bytes and wait for the
/// acknowledgements. The workload `publish` counts those, and `deliver` the messages that one
/// consumer receives.
pub(crate) fn throughput(
    deployment: &mut Deployment,
    protocol: &str,
    workload: &str,
    connections: usize,
    depth: usize,
) -> Result<Sample> {
    let flags = format!(
        "-workload={workload} -connections={} -depth={depth}",
        deployment.scaled(connections)
    );
    let result = drive(deployment, protocol, &flags)?;
    Ok(Sample::of(RECORD_RATE, result.per_second).with(CLIENT_CPUS, result.cpus))
}

/// Measures idle MQTT connections with a persistent session and a subscription each, as many as the
/// file limit allows.
pub(crate) fn idle_connections(deployment: &mut Deployment) -> Result<Sample> {
    let files_max = getrlimit(Resource::Nofile)
        .current
        .map_or(usize::MAX, |limit| limit as usize);
    let count = deployment
        .scaled(IDLE_CONNECTIONS)
        .min(files_max.saturating_sub(SPARE_FILES));
    let result = drive(
        deployment,
        "mqtt",
        &format!("-workload=idle -connections={count}"),
    )?;
    Ok(Sample::of(CONNECTIONS, count as f64)
        .with(CONNECTION_MEMORY, result.connection_bytes / 1024.0)
        .with(RECONNECT, result.reconnect_ms))
}

//! Benchmarks of the schema registry and the HTTP API.
//!
//! Both are *services*, which run in a child process of the broker or in a separate `tailwater
//! services` process. Each benchmark takes a `Deployment`, which is the running broker, and returns
//! a `Sample` of named results. The registry's load comes from the HTTP load generator wrk, and a
//! bare axum server is its baseline.

use std::fs;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};

use anyhow::{Context, Result, ensure};
use serde_json::json;
use tailwater_record::{BatchBuilder, NewRecord};

use crate::client::{SyncProducer, check};
use crate::clock::{WAIT_MAX, nanos, now_ns, timed, unix_ms};
use crate::deployment::Deployment;
use crate::deployment::process::{Process, command, free_addr, output, script};
use crate::histogram::LatencyHistogram;
use crate::load::{Poller, WaitMode};
use crate::sample::{ELAPSED, END_TO_END, REQUEST_RATE, RESIDENT, Sample};
use crate::{http, machine};

/// The addresses of the services.
struct Endpoints {
    registry: SocketAddr,
    api: SocketAddr,
}

/// Replaces the broker with one that supervises the services, and waits until they are ready.
fn enable(deployment: &mut Deployment) -> Result<Endpoints> {
    let console = free_addr()?;
    let registry = free_addr()?;
    let api = free_addr()?;
    let flags = format!(
        "--services=console,registry,http --console={console} --registry={registry} --http={api}"
    );

    // `wipe` kills the broker, deletes its data and returns its command, which gets the new flags.
    deployment.wipe()?.args(flags.split(' '));
    deployment.start_nodes()?;

    for addr in [registry, api] {
        deployment
            .process(1)
            .retry(|| http::get(&format!("http://{addr}/ready")))?;
    }
    Ok(Endpoints { registry, api })
}

/// Sends the requests of a wrk script, or else lookups of schema 1, on 32 connections.
fn wrk(deployment: &Deployment, addr: SocketAddr, requests: Option<&str>) -> Result<Sample> {
    let mut wrk = command("wrk", &[]);
    let seconds = deployment.duration.as_secs_f64().ceil();
    wrk.args(["-t1", "-c32", &format!("-d{seconds}s")]);
    if let Some(name) = requests {
        wrk.arg("-s").arg(script(name));
    }

    let printed = output(wrk.arg(format!("http://{addr}/schemas/ids/1")))?;
    ensure!(!printed.contains("Non-2xx"), "requests failed: {printed}");
    let rate = printed
        .lines()
        .find_map(|line| line.strip_prefix("Requests/sec:")?.trim().parse().ok());
    Ok(Sample::of(REQUEST_RATE, rate.context(printed)?))
}

/// Registers schema 1, and measures the registry's requests per second. `requests` is the path of a
/// wrk script; without one, every request looks up that schema.
pub(crate) fn registry(deployment: &mut Deployment, requests: Option<&str>) -> Result<Sample> {
    let addr = enable(deployment)?.registry;
    let url = format!("http://{addr}/subjects/s/versions");
    http::post(&url, &json!({"schema": "\"int\""}))?;
    wrk(deployment, addr, requests)
}

/// Sends the load of [`registry`] to a server that does no work, which shows the limit of the HTTP
/// stack.
pub(crate) fn bare_axum(deployment: &Deployment, requests: Option<&str>) -> Result<Sample> {
    let (_server, addr) = start_bare_axum(deployment)?;
    wrk(deployment, addr, requests)
}

/// Starts a server with one constant response: `$BARE_AXUM_BIN`, or the example next to the broker.
pub(super) fn start_bare_axum(deployment: &Deployment) -> Result<(Process, SocketAddr)> {
    let broker = &deployment.testbed.settings.broker;
    let example = broker.with_file_name("examples/bare_axum");
    let program = std::env::var_os("BARE_AXUM_BIN").unwrap_or(example.into());
    let mut command = command(program, &[]);
    let addr = free_addr()?;
    command.arg(addr.to_string());
    let mut server = deployment.testbed.spawn("bare-axum", command)?;
    server.retry(|| Ok(TcpStream::connect(addr)?))?;
    Ok((server, addr))
}

/// Measures the time from exec until a registry serves the last of 100,000 schemas.
pub(crate) fn registry_startup(deployment: &mut Deployment) -> Result<Sample> {
    let topic = deployment.create_named("_schemas", 1, &[("cleanup.policy", "compact")])?;
    let count = deployment.scaled(100_000);
    let mut client = deployment.client();

    // Write the schemas directly to the registry's topic, 1,000 in each batch.
    let fields = Vec::from_iter(
        (0..8).map(|index| json!({"name": format!("field{index}"), "type": "string"})),
    );
    for ids in Vec::from_iter(1..=count).chunks(1000) {
        let mut batch = BatchBuilder::new();
        for id in ids {
            let subject = format!("s{id}");
            let schema = json!({"type": "record", "name": format!("R{id}"), "fields": fields});
            let key = json!({"keytype": "SCHEMA", "subject": subject, "version": 1, "magic": 1});
            let value =
                json!({"subject": subject, "version": 1, "id": id, "schema": schema.to_string()});
            batch.push(NewRecord {
                timestamp: unix_ms(),
                key: Some(key.to_string().as_bytes()),
                value: Some(value.to_string().as_bytes()),
                headers: &[],
            });
        }
        for result in client.produce(&topic.name, &[0], &batch.build().to_vec().into())? {
            check(result.error_code, "Produce")?;
        }
    }

    let start = || {
        let broker = topic.leader;
        let addr = free_addr()?;
        let words = format!("services -b {broker} --services registry --registry {addr}");
        let mut registry = deployment
            .testbed
            .spawn("registry", deployment.tailwater(&words))?;
        registry.retry(|| http::get(&format!("http://{addr}/schemas/ids/{count}")))?;
        Ok(registry)
    };
    // Start the registry once without measuring, because its first startup also makes the broker
    // create internal topics. The returned process is dropped at once, which kills it.
    start()?;
    let started = timed(start)?;
    Ok(Sample::of(ELAPSED, started.elapsed_ms).with(RESIDENT, resident_mb(started.value.pid()?)))
}

fn resident_mb(pid: u32) -> f64 {
    machine::status_bytes(pid, "VmRSS") as f64 / 1e6
}

/// Measures sequential calls of `produce`, after one that opens its connections.
fn closed_loop(deployment: &Deployment, mut produce: impl FnMut() -> Result<()>) -> Result<Sample> {
    produce()?;
    let mut times = LatencyHistogram::default();
    times.repeat_for(deployment.duration, produce)?;
    Ok(Sample::of_latency(&times))
}

/// Measures one unpinned producer of 1 KiB records.
pub(crate) fn native_produce(deployment: &mut Deployment) -> Result<Sample> {
    let mut producer = SyncProducer::new(&deployment.create_topics(1, &[])?[0], 1024)?;
    closed_loop(deployment, || producer.produce())
}

/// Measures [`native_produce`] while the services are running but idle.
pub(crate) fn native_produce_with_services(deployment: &mut Deployment) -> Result<Sample> {
    enable(deployment)?;
    native_produce(deployment)
}

fn post_record(api: SocketAddr, topic: &str, value: &[u8]) -> Result<()> {
    let url = format!("http://{api}/v1/topics/{topic}/records");
    http::send("POST", &url, &[], value)?.read_to_vec()?;
    Ok(())
}

/// Measures one producer of 1 KiB records that uses the HTTP API.
pub(crate) fn http_produce(deployment: &mut Deployment) -> Result<Sample> {
    let api = enable(deployment)?.api;
    let topic = &deployment.create_topics(1, &[])?[0].name;
    closed_loop(deployment, || post_record(api, topic, &[b'x'; 1024]))
}

/// Measures the delivery of 50 records to each of 5,000 subscribers of server-sent events, and the
/// memory of the services process.
pub(crate) fn subscribers(deployment: &mut Deployment) -> Result<Sample> {
    let api = enable(deployment)?.api;
    let topic = &deployment.create_topics(1, &[])?[0].name;
    let services = child_of(deployment.process(1).pid()?)?;
    let count = deployment.scaled(5000);
    let before_mb = resident_mb(services);

    // Connect the subscribers, and wait until each has its starting position.
    let mut poller = Poller::new(WaitMode::Park, count)?;
    let mut streams = Vec::new();
    let request = format!("GET /v1/topics/{topic}/events HTTP/1.1\r\nHost: localhost\r\n\r\n");
    for index in 0..count {
        let mut stream = TcpStream::connect(api)?;
        stream.write_all(request.as_bytes())?;
        poller.add(&stream, index)?;
        streams.push(stream);
    }
    receive_everywhere(&mut poller, &streams, "event: position")?;

    // Post one record at a time, and wait until all subscribers have it.
    let mut times = LatencyHistogram::default();
    for number in 0..50 {
        let began_ns = now_ns();
        let marker = format!("record-{number}-");

        // Pad the marker with `x`, so that every record has 210 bytes. Nothing depends on the exact
        // size.
        post_record(api, topic, format!("{marker:x<210}").as_bytes())?;
        for arrived_ns in receive_everywhere(&mut poller, &streams, &marker)? {
            times.record(arrived_ns - began_ns);
        }
    }

    Ok(Sample::of(RESIDENT, resident_mb(services))
        .with("resident memory before, MB", before_mb)
        .with_percentiles(END_TO_END, &times))
}

/// Returns the time at which each stream has received `marker`.
fn receive_everywhere(
    poller: &mut Poller,
    streams: &[TcpStream],
    marker: &str,
) -> Result<Vec<u64>> {
    let mut times = Vec::new();
    let mut received = vec![String::new(); streams.len()];
    let deadline_ns = now_ns() + nanos(WAIT_MAX);
    let mut buffer = [0; 4096];

    while times.len() < streams.len() {
        ensure!(
            now_ns() < deadline_ns,
            "only {} subscribers were served",
            times.len()
        );
        for &index in poller.ready(deadline_ns)? {
            let count = (&streams[index]).read(&mut buffer)?;
            ensure!(count > 0, "a subscriber was disconnected");
            received[index] += &String::from_utf8_lossy(&buffer[..count]);
            if received[index].contains(marker) {
                received[index].clear();
                times.push(now_ns());
            }
        }
    }
    Ok(times)
}

/// Returns the ID of a child process of `parent`.
pub(super) fn child_of(parent: u32) -> Result<u32> {
    fs::read_dir("/proc")?
        .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok())
        .find(|pid| machine::field(&format!("/proc/{pid}/status"), "PPid") == parent.to_string())
        .context("the broker has no services process")
}

//! Benchmarks of the CPU time and memory that a broker spends on connections and partitions without
//! traffic, and on opening connections.

use std::fs;
use std::net::TcpStream;
use std::sync::Arc;
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Result, ensure};
use rustix::process::Signal;
use rustls::ClientConnection;
use rustls::client::Resumption;

use super::startup;
use crate::client::SyncConsumer;
use crate::clock::timed;
use crate::deployment::Deployment;
use crate::sample::{RESIDENT, Sample};

pub(crate) const CPU_SHARE: &str = "CPU use, % of a core";
pub(crate) const PARTITION_MEMORY: [&str; 3] = [
    "per empty partition, KiB",
    "per partition with a record, KiB",
    "per partition after a restart, KiB",
];
pub(crate) const CONNECTION_CPU: &str = "broker CPU per connection, us";
pub(crate) const CONNECTION_RATE: &str = "connections/s";
const PARTITIONS: usize = 100;
const SETTLE: Duration = Duration::from_secs(3);

/// Measures CPU use with `count` idle connections.
pub(crate) fn connections(deployment: &mut Deployment, count: usize) -> Result<Sample> {
    deployment.create_topics(PARTITIONS, &[])?;
    let connections = (0..count).map(|_| TcpStream::connect(deployment.addrs[0]));
    let _open = connections.collect::<Result<Vec<_>, _>>()?;
    cpu_use(deployment)
}

/// Measures CPU use with `count` long-polling fetches.
pub(crate) fn fetches(deployment: &mut Deployment, count: usize) -> Result<Sample> {
    let topic = &deployment.create_topics(PARTITIONS, &[])?[0];
    let open = |index| SyncConsumer::new(topic.leader, &topic.name, index % PARTITIONS, 120_000);
    let mut consumers: Vec<_> = (0..count).map(open).collect();
    consumers.iter_mut().try_for_each(SyncConsumer::send)?;
    let sample = cpu_use(deployment)?;

    // Check that the fetches were waiting all along: a new record must complete one.
    startup::touch(topic)?;
    ensure!(consumers[0].receive()?, "the fetches were not waiting");
    Ok(sample)
}

/// Waits for the broker to settle, and then measures its CPU use and context switches for five
/// times the usual duration of a measurement.
fn cpu_use(deployment: &Deployment) -> Result<Sample> {
    sleep(SETTLE);
    let duration = deployment.duration * 5;
    let before = deployment.total(switches);
    let (switched, usage) = deployment.usage_during(|| {
        sleep(duration);
        Ok(deployment.total(switches) - before)
    })?;
    let seconds = duration.as_secs_f64();
    Ok(Sample::of(CPU_SHARE, usage.cpu_seconds / seconds * 100.0)
        .with("context switches per second", switched / seconds))
}

/// Returns the voluntary and involuntary context switches of all threads of a process.
fn switches(pid: u32) -> u64 {
    let tasks = fs::read_dir(format!("/proc/{pid}/task")).into_iter();
    let of = |task: fs::DirEntry| {
        let text = fs::read_to_string(task.path().join("status")).unwrap_or_default();
        let lines = text.lines().filter(|line| line.contains("ctxt_switches"));
        let counts = lines.filter_map(|line| line.split_whitespace().last()?.parse::<u64>().ok());
        counts.sum::<u64>()
    };
    tasks.flatten().flatten().map(of).sum()
}

/// Measures resident memory after startup, and its growth with 10,000 partitions.
pub(crate) fn memory(deployment: &mut Deployment) -> Result<Sample> {
    sleep(SETTLE);
    let mut sample = startup::memory(deployment);
    let idle_mb = sample.values[RESIDENT];

    let topics = startup::create_partitions(deployment)?;
    let partitions: usize = topics.iter().map(|topic| topic.partitions).sum();
    let kib_each = |deployment: &Deployment| {
        sleep(SETTLE);
        (deployment.memory_mb("VmRSS") - idle_mb) * 1e6 / 1024.0 / partitions as f64
    };

    // Measure the growth per partition three times: empty, with one record each (`touch`), and
    // after a restart.
    let [empty, filled, restarted] = PARTITION_MEMORY;
    sample = sample.with(empty, kib_each(deployment));
    topics.iter().try_for_each(startup::touch)?;
    sample = sample.with(filled, kib_each(deployment));

    let files = fs::read_dir(format!("/proc/{}/fd", deployment.process(1).pid()?))?.count();
    deployment.restart(Signal::TERM)?;
    Ok(sample
        .with(restarted, kib_each(deployment))
        .with("open files with records", files as f64))
}

/// Opens and closes connections one after another. With TLS, each has a full handshake.
pub(crate) fn handshakes(deployment: &mut Deployment) -> Result<Sample> {
    const CONNECTIONS: u32 = 400;
    let topic = &deployment.create_topics(1, &[])?[0];
    let mut tls = topic.security.tls.clone();
    if let Some(config) = &mut tls {
        Arc::make_mut(config).resumption = Resumption::disabled();
    }

    let connect = |_| {
        let mut stream = TcpStream::connect(topic.leader)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(Duration::from_secs(30)))?;
        if let Some(config) = &tls {
            ClientConnection::new(Arc::clone(config), topic.leader.ip().into())?
                .complete_io(&mut stream)?;
        }
        Ok(())
    };

    let (ms, usage) = deployment.usage_during(|| {
        let ms = deployment
            .as_client(|| timed(|| (0..CONNECTIONS).try_for_each(connect)))?
            .elapsed_ms;
        // Let the broker close the last connections, so that their cost is counted.
        sleep(Duration::from_millis(100));
        Ok(ms)
    })?;

    let count = f64::from(CONNECTIONS);
    Ok(Sample::of(CONNECTION_RATE, count * 1e3 / ms)
        .with(CONNECTION_CPU, usage.cpu_seconds * 1e6 / count))
}

//! Benchmarks of the broker's cost per record from producer to consumer, with default Java clients:
//! CPU time, system calls and allocations.
//!
//! The clients are in `perf/drivers/Through.java`. Four producers with `linger.ms=0` send a total
//! of 1,000 records/s of 1 KiB over 16 partitions to a group of four consumers.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::process::{Command, Stdio};
use std::thread::sleep;

use anyhow::{Context, Result, ensure};

use super::clients::{ClientProcess, java};
use crate::clock::wait_until;
use crate::deployment::Deployment;
use crate::deployment::process::output;
use crate::histogram::LatencyHistogram;
use crate::sample::{END_TO_END, RECORD_CPU, Sample};

const RECORDS_PER_SECOND: f64 = 1000.0;

/// Runs `work` while warmed-up clients are running. Also returns the latencies of the records
/// consumed meanwhile.
fn with_clients<T>(
    deployment: &mut Deployment,
    work: impl FnOnce(&Deployment) -> Result<T>,
) -> Result<(T, LatencyHistogram)> {
    let topic = &deployment.create_topics(16, &[])?[0];
    let mut command = java("Through", &[]);
    command.arg(topic.leader.to_string()).arg(&topic.name);
    let mut clients = ClientProcess::spawn(command.stdin(Stdio::piped()))?;
    let mut requests = clients.0.stdin.take().context("stdin is piped")?;
    let mut lines = BufReader::new(clients.0.stdout.take().context("stdout is piped")?).lines();

    // An empty line makes the clients print the latencies since the previous request.
    let mut take_latencies = || {
        writeln!(requests)?;
        let line = lines
            .next()
            .with_context(|| format!("the clients exited{}", clients.error_output()))??;
        let mut times = LatencyHistogram::default();
        for ns in line.split_whitespace() {
            times.record(ns.parse()?);
        }
        anyhow::Ok(times)
    };

    // Discard the latencies of the startup and the warm-up.
    wait_until("records arrive", || Ok(take_latencies()?.len() > 0))?;
    sleep(deployment.testbed.settings.warm_up);
    take_latencies()?;

    let result = work(deployment)?;
    let times = take_latencies()?;
    ensure!(times.len() > 0, "no record was consumed");
    Ok((result, times))
}

/// Measures CPU time and end-to-end latency.
pub(crate) fn cost(deployment: &mut Deployment) -> Result<Sample> {
    let (((), usage), times) = with_clients(deployment, |deployment| {
        deployment.usage_during(|| {
            sleep(deployment.duration);
            Ok(())
        })
    })?;
    Ok(
        Sample::of(RECORD_CPU, usage.cpu_seconds * 1e6 / times.len() as f64)
            .with_percentiles(END_TO_END, &times),
    )
}

/// Counts system calls and allocations, which needs `perf` and permission to add probes. Inlined
/// calls of Rust's allocator are not counted.
pub(crate) fn counts(deployment: &mut Deployment) -> Result<Sample> {
    let pid = deployment.process(1).pid()?;
    let seconds = deployment.duration.as_secs_f64();
    let group = format!("through_{pid}");
    let stat = |events: &str| {
        let words = format!("stat -x, --log-fd 1 -p {pid} -e {events} sleep {seconds}");
        output(Command::new("perf").args(words.split(' ')))
    };

    let (printed, _) = with_clients(deployment, |_| {
        // System calls are counted first, because probes slow the broker down.
        let calls = stat("raw_syscalls:sys_enter")?;
        let probes = format!("{group}:*");
        let allocations = add_probes(pid, &group).and_then(|()| stat(&probes));
        let removed = output(Command::new("perf").args(["probe", "-d", &probes]));
        let printed = format!("{calls}\n{}", allocations?);
        removed.map(|_| printed)
    })?;

    // A line has a count, a unit, and the event as GROUP:NAME.
    let mut sample = Sample::default();
    for line in printed.lines() {
        if let [count, _, _, event, ..] = line.split([',', ':']).collect::<Vec<_>>()[..] {
            let count: f64 = count.parse().with_context(|| line.to_owned())?;
            let each = count / seconds / RECORDS_PER_SECOND;
            sample = sample.with(&format!("{event} per record"), each);
        }
    }
    Ok(sample)
}

/// Adds `perf` probes, in the event group `group`, to the allocation functions of libc and of Rust.
fn add_probes(pid: u32, group: &str) -> Result<()> {
    let maps = fs::read_to_string(format!("/proc/{pid}/maps"))?;
    let libc = maps
        .split_whitespace()
        .find(|path| path.contains("/libc.so"));
    let libc = libc.context("the broker does not use libc.so")?;
    let program = fs::read_link(format!("/proc/{pid}/exe"))?
        .display()
        .to_string();
    let symbols = output(Command::new("nm").arg(&program))?;
    let mut probes = Vec::from(["malloc", "posix_memalign"].map(|name| (libc, name, name)));
    for symbol in symbols.split_whitespace() {
        if let Some((_, name @ ("alloc" | "alloc_zeroed" | "realloc"))) =
            symbol.rsplit_once("__rust_")
        {
            probes.push((&program, name, symbol));
        }
    }

    for (file, name, symbol) in probes {
        let probe = format!("{group}:calls_of_{name}={symbol}");
        output(Command::new("perf").args(["probe", "-x", file, "--no-demangle", &probe]))?;
    }
    Ok(())
}

//! The baselines of [`crate::references`] and [`crate::bare`], on a deployment's CPUs and file system.

use anyhow::Result;

use crate::bare::RuntimeBenchmark;
use crate::clock::nanos;
use crate::deployment::Deployment;
use crate::load::WaitMode;
use crate::references::{self, RawDisk, RoundTripSpec};
use crate::sample::{READ_RATE, Sample, WRITE_RATE};

/// Returns the broker's CPU, the client's CPU and the duration in nanoseconds.
fn parameters(deployment: &Deployment) -> (usize, usize, u64) {
    let duration_ns = nanos(deployment.duration);
    (
        deployment.broker_cpu,
        deployment.client_cpus[0],
        duration_ns,
    )
}

/// Measures a 4 KiB O_DIRECT write and fdatasync on `cpu`.
pub(crate) fn raw_disk(deployment: &Deployment, cpu: usize) -> Result<Sample> {
    let (_, client, ns) = parameters(deployment);
    let times = RawDisk::new(deployment.dir())?.run(cpu, client, ns)?;
    Ok(Sample::of_latency(&times))
}

/// Measures group commit of `rate` records per second.
pub(crate) fn group_commit(deployment: &Deployment, rate: u64) -> Result<Sample> {
    let (cpu, client, ns) = parameters(deployment);
    let times = RawDisk::new(deployment.dir())?.run_at(rate, cpu, client, ns)?;
    Ok(Sample::of_latency(&times))
}

/// Measures a durable 4 KiB write through the broker's I/O engine alone.
pub(crate) fn engine_disk(deployment: &Deployment, wait: WaitMode) -> Result<Sample> {
    let (cpu, client, ns) = parameters(deployment);
    let disk = RawDisk::new(deployment.dir())?;
    let path = disk.path().to_owned();
    let write = RuntimeBenchmark::Write { path, cpu, wait };
    let times = references::with_spinning_client(cpu, client, || write.run_in_subprocess(ns))?;
    Ok(Sample::of_latency(&times))
}

pub(crate) fn direct_reads(deployment: &mut Deployment) -> Result<Sample> {
    let (cpu, _, ns) = parameters(deployment);
    let rate = RawDisk::new(deployment.dir())?.reads(cpu, ns)?;
    Ok(Sample::of(READ_RATE, rate / 1e6))
}

pub(crate) fn bulk_writes(deployment: &mut Deployment) -> Result<Sample> {
    let (cpu, _, ns) = parameters(deployment);
    let rate = references::bulk_writes(deployment.dir(), cpu, ns)?;
    Ok(Sample::of(WRITE_RATE, rate / 1e6))
}

pub(crate) fn round_trips(deployment: &Deployment, wait: WaitMode) -> Result<Sample> {
    let (cpu, client, ns) = parameters(deployment);
    let times = references::round_trips(RoundTripSpec::of_a_produce(wait), cpu, client, ns)?;
    Ok(Sample::of_latency(&times))
}

pub(crate) fn stream(deployment: &mut Deployment) -> Result<Sample> {
    let (cpu, client, ns) = parameters(deployment);
    let rate = references::stream(cpu, client, ns)?;
    Ok(Sample::of(READ_RATE, rate / 1e6))
}

pub(crate) fn cross_shard(deployment: &mut Deployment) -> Result<Sample> {
    let (from_cpu, to_cpu, ns) = parameters(deployment);
    let times = RuntimeBenchmark::Hop { from_cpu, to_cpu }.run_in_subprocess(ns)?;
    Ok(Sample::of_latency(&times))
}

pub(crate) fn redis_sets(deployment: &mut Deployment) -> Result<Sample> {
    let (_, client, ns) = parameters(deployment);
    let times = references::redis_sets(deployment.addrs[0], 1024, client, ns)?;
    Ok(Sample::of_latency(&times))
}

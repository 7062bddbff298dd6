//! Benchmarks of the machine itself: its disk, loopback TCP, the broker's runtime alone, and Redis.
//! The report compares the broker's results with these baselines.
//!
//! The measurements are in [`crate::references`] and [`crate::bare`]. The functions here run them
//! on the CPUs and the file system that a broker would get.

use anyhow::Result;

use crate::bare::RuntimeBenchmark;
use crate::clock::nanos;
use crate::deployment::Deployment;
use crate::load::WaitMode;
use crate::references::{self, RawDisk, RoundTripSpec};
use crate::sample::{READ_RATE, Sample, WRITE_RATE};

/// The parts of a deployment that the baselines need.
struct Parameters {
    broker_cpu: usize,
    client_cpu: usize,
    duration_ns: u64,
}

fn parameters(deployment: &Deployment) -> Parameters {
    Parameters {
        broker_cpu: deployment.broker_cpu,
        client_cpu: deployment.client_cpus[0],
        duration_ns: nanos(deployment.duration),
    }
}

/// Measures a 4 KiB O_DIRECT write and fdatasync on `cpu`.
pub(crate) fn raw_disk(deployment: &Deployment, cpu: usize) -> Result<Sample> {
    let Parameters {
        client_cpu,
        duration_ns,
        ..
    } = parameters(deployment);
    let times = RawDisk::new(deployment.dir())?.run(cpu, client_cpu, duration_ns)?;
    Ok(Sample::of_latency(&times))
}

/// Measures group commit of `rate` records per second.
pub(crate) fn group_commit(deployment: &Deployment, rate: u64) -> Result<Sample> {
    let host = parameters(deployment);
    let disk = RawDisk::new(deployment.dir())?;
    let times = disk.run_at(rate, host.broker_cpu, host.client_cpu, host.duration_ns)?;
    Ok(Sample::of_latency(&times))
}

/// Measures a durable 4 KiB write through the broker's I/O engine alone.
pub(crate) fn engine_disk(deployment: &Deployment, wait: WaitMode) -> Result<Sample> {
    let host = parameters(deployment);
    let disk = RawDisk::new(deployment.dir())?;
    let write = RuntimeBenchmark::Write {
        path: disk.path().to_owned(),
        cpu: host.broker_cpu,
        wait,
    };
    let times = references::with_spinning_client(host.broker_cpu, host.client_cpu, || {
        write.run_in_subprocess(host.duration_ns)
    })?;
    Ok(Sample::of_latency(&times))
}

pub(crate) fn direct_reads(deployment: &mut Deployment) -> Result<Sample> {
    let host = parameters(deployment);
    let rate = RawDisk::new(deployment.dir())?.reads(host.broker_cpu, host.duration_ns)?;
    Ok(Sample::of(READ_RATE, rate / 1e6))
}

pub(crate) fn bulk_writes(deployment: &mut Deployment) -> Result<Sample> {
    let host = parameters(deployment);
    let rate = references::bulk_writes(deployment.dir(), host.broker_cpu, host.duration_ns)?;
    Ok(Sample::of(WRITE_RATE, rate / 1e6))
}

pub(crate) fn round_trips(deployment: &Deployment, wait: WaitMode) -> Result<Sample> {
    let host = parameters(deployment);
    let trip = RoundTripSpec::of_a_produce(wait);
    let times = references::round_trips(trip, host.broker_cpu, host.client_cpu, host.duration_ns)?;
    Ok(Sample::of_latency(&times))
}

pub(crate) fn stream(deployment: &mut Deployment) -> Result<Sample> {
    let host = parameters(deployment);
    let rate = references::stream(host.broker_cpu, host.client_cpu, host.duration_ns)?;
    Ok(Sample::of(READ_RATE, rate / 1e6))
}

pub(crate) fn cross_shard(deployment: &mut Deployment) -> Result<Sample> {
    let host = parameters(deployment);
    let hop = RuntimeBenchmark::Hop {
        from_cpu: host.broker_cpu,
        to_cpu: host.client_cpu,
    };
    let times = hop.run_in_subprocess(host.duration_ns)?;
    Ok(Sample::of_latency(&times))
}

pub(crate) fn redis_sets(deployment: &mut Deployment) -> Result<Sample> {
    let host = parameters(deployment);
    let times =
        references::redis_sets(deployment.addrs[0], 1024, host.client_cpu, host.duration_ns)?;
    Ok(Sample::of_latency(&times))
}

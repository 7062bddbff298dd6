//! Benchmarks of a broker's startup time, from exec to the first response: with an empty directory,
//! after a kill under load, and with many partitions.

use std::time::Duration;

use anyhow::{Result, ensure};
use rustix::process::Signal;

use super::traffic::Traffic;
use crate::client::SyncProducer;
use crate::clock::timed;
use crate::deployment::{Deployment, Topic};
use crate::machine::alongside;
use crate::sample::{ELAPSED, RESIDENT, Sample};

pub(crate) const SHUTDOWN: &str = "SIGTERM to exit, ms";

/// Returns the memory of a broker. The pinned part is registered with io_uring, and included in the
/// resident size.
pub(super) fn memory(deployment: &Deployment) -> Sample {
    Sample::of(RESIDENT, deployment.memory_mb("VmRSS"))
        .with("anonymous memory, MB", deployment.memory_mb("RssAnon"))
        .with("locked memory, MB", deployment.memory_mb("VmLck"))
        .with("pinned memory, MB", deployment.memory_mb("VmPin"))
}

/// Measures a startup on an empty directory, the memory after one idle second, a shutdown and a
/// second startup.
pub(crate) fn empty(deployment: &mut Deployment) -> Result<Sample> {
    // Kill the running broker and delete its data.
    deployment.wipe()?;
    deployment.testbed.sync()?;
    let first_ms = timed(|| deployment.start_nodes())?.elapsed_ms;
    std::thread::sleep(Duration::from_secs(1));
    let sample = memory(deployment).with(ELAPSED, first_ms);

    let shutdown_ms = timed(|| deployment.process(1).stop(Signal::TERM))?.elapsed_ms;
    let second_ms = timed(|| deployment.start_nodes())?.elapsed_ms;
    Ok(sample
        .with(SHUTDOWN, shutdown_ms)
        .with("second startup, ms", second_ms))
}

/// Kills a broker after 1.5 seconds of load, and measures its restart.
pub(crate) fn after_kill_under_load(deployment: &mut Deployment) -> Result<Sample> {
    let topics = deployment.create_topics(100, &[])?;

    let kill = || {
        std::thread::sleep(Duration::from_millis(1500));
        deployment.process(1).signal(Signal::KILL)
    };
    let load = || Ok(Traffic::closed(16, 1).run(&topics, Duration::from_secs(60)));
    let ((), outcome) = alongside(kill, load)?;
    ensure!(outcome.is_err(), "the load outlasted its broker");
    let ms = deployment.restart(Signal::KILL)?;
    Ok(memory(deployment).with(ELAPSED, ms))
}

/// Creates ten topics of 1,000 partitions.
pub(super) fn create_partitions(deployment: &Deployment) -> Result<Vec<Topic>> {
    let create = |index| deployment.create_named(&format!("many-{index}"), 1000, &[]);
    (0..deployment.scaled(10)).map(create).collect()
}

/// Produces one record to every partition.
pub(super) fn touch(topic: &Topic) -> Result<()> {
    SyncProducer::new(topic, 100)?.produce()
}

/// Measures a restart with 10,000 partitions that hold one record each, until a topic is described.
pub(crate) fn with_partitions(deployment: &mut Deployment, signal: Signal) -> Result<Sample> {
    let topics = create_partitions(deployment)?;
    topics.iter().try_for_each(touch)?;

    // Shut down cleanly once, so that only one record is new at the measured restart.
    let shutdown_ms = timed(|| deployment.process(1).stop(Signal::TERM))?.elapsed_ms;
    deployment.start_nodes()?;
    let first = deployment.topic(&topics[0].name, 1, 0);
    touch(&first)?;

    let responded_ms = deployment.restart(signal)?;
    let described_ms = timed(|| deployment.client().partitions(&first.name))?.elapsed_ms;
    // A responding broker must also accept records.
    touch(&first)?;
    Ok(Sample::of(ELAPSED, responded_ms + described_ms)
        .with("first response, ms", responded_ms)
        .with("first shutdown, ms", shutdown_ms))
}

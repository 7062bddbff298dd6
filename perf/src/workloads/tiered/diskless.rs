//! Benchmarks of *diskless* topics, with 50 ms added to each request to the S3 bucket.
//!
//! A diskless topic acknowledges a record once it is in the bucket. The broker collects the batches
//! of all such partitions in shared *journal* objects, so the number of puts should not grow with
//! the number of partitions.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use super::{RECORD_BYTES, prefix, use_bucket};
use crate::client::SyncProducer;
use crate::clock::{nanos, timed, wait_until};
use crate::deployment::s3_server::{self, BUCKET};
use crate::deployment::{Deployment, METRICS_REUSE, Topic};
use crate::machine::{alongside, in_parallel};
use crate::sample::Sample;
use crate::workloads::traffic::{Traffic, latencies, warm_up};
use crate::{http, load};

pub(crate) const PUT_RATE: &str = "journal puts/s";
const REQUEST_DELAY: Duration = Duration::from_millis(50);
const DURATION: Duration = Duration::from_secs(5);
/// The list price of one put and one get in S3 Standard, us-east-1.
const JOURNAL_OBJECT_DOLLARS: f64 = (0.005 + 0.0004) / 1000.0;
const MONTH_SECONDS: f64 = 30.0 * 86_400.0;
/// The producers beside a local topic. Each sends a record of [`RECORD_BYTES`] per put, so together
/// about 8 MB/s.
const NEIGHBOR_PRODUCERS: usize = 8;

/// The diskless traffic beside a local topic.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Neighbor {
    None,
    Writing,
    /// The producers wait for a bucket that does not respond.
    BucketDown,
}

/// Gives the broker the slow bucket, and creates a diskless topic whose partitions all accept
/// records.
fn create(deployment: &mut Deployment, partitions: usize) -> Result<Topic> {
    let proxy = s3_server::start_proxy(deployment.testbed.s3()?.addr, REQUEST_DELAY)?;
    deployment
        .process(1)
        .command
        .envs(s3_server::environment(proxy));
    use_bucket(deployment, &format!("s3://{BUCKET}/{}", prefix(deployment)))?;

    let topic = deployment.create_named("diskless", partitions, &[("storage.mode", "diskless")])?;
    let mut producer = SyncProducer::new(&topic, 100)?;
    wait_until("all partitions accept records", || {
        sleep(REQUEST_DELAY);
        Ok(producer.produce().is_ok())
    })?;
    Ok(topic)
}

fn journal_puts(deployment: &Deployment) -> Result<f64> {
    sleep(METRICS_REUSE);
    http::metric_sum(
        &deployment.metrics()?,
        "tailwater_diskless_journal_puts_total",
    )
}

/// Measures 1,000 small requests per second that go to the partitions in turn, and the puts that
/// they cause.
pub(crate) fn produce(deployment: &mut Deployment, partitions: usize) -> Result<Sample> {
    let topic = create(deployment, partitions)?;
    let before = journal_puts(deployment)?;
    let load = Traffic::open(16, 1000).parked().load(&topic, DURATION);
    let run = timed(|| load::run(&load))?;

    let rate = (journal_puts(deployment)? - before) * 1e3 / run.elapsed_ms;
    ensure!(rate > 0.0, "no journal object was stored");
    let dollars = rate * MONTH_SECONDS * JOURNAL_OBJECT_DOLLARS;
    Ok(latencies(&run.value)
        .with(PUT_RATE, rate)
        .with("journal requests, $ per month", dollars))
}

/// Measures 1,000 small requests per second to an ordinary topic, while a diskless topic on the
/// same broker has the traffic `neighbor`.
pub(crate) fn beside(deployment: &mut Deployment, neighbor: Neighbor) -> Result<Sample> {
    let diskless = create(deployment, 1)?;
    warm_up(deployment)?;
    let local = deployment.create_named("local", 1, &[])?;
    let mut load = Traffic::open(4, 1000)
        .parked()
        .load(&local, DURATION * 7 / 8);
    load.warm_up_ns = nanos(DURATION / 8);

    let server = deployment.testbed.s3()?;
    let began = Instant::now();
    let write = |_: usize| -> Result<usize> {
        let mut producer = SyncProducer::new(&diskless, RECORD_BYTES)?;
        let mut records = 0;
        while neighbor != Neighbor::None && began.elapsed() < DURATION {
            match producer.produce() {
                Ok(()) => records += 1,
                Err(_) if neighbor == Neighbor::BucketDown => sleep(REQUEST_DELAY),
                Err(error) => return Err(error),
            }
        }
        Ok(records)
    };

    let measure = || match neighbor {
        Neighbor::BucketDown => server.while_suspended(|| load::run(&load)),
        Neighbor::None | Neighbor::Writing => load::run(&load),
    };
    let background = || deployment.as_client(|| in_parallel(0..NEIGHBOR_PRODUCERS, write));
    let (result, records) = alongside(measure, background)?;

    ensure!(
        neighbor != Neighbor::BucketDown || records.iter().all(|count| *count <= 1),
        "the bucket acknowledged records while it was suspended"
    );
    let megabytes = (records.iter().sum::<usize>() * RECORD_BYTES) as f64 / 1e6;
    Ok(latencies(&result).with("diskless MB/s", megabytes / DURATION.as_secs_f64()))
}

//! The producers and consumers from which the workloads are built. All producers use `acks=all`.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;

use super::deployment::{Deployment, Topic};
use super::metric::{self, Sample};
use crate::clock::now_ns;
use crate::frames::RequestShape;
use crate::histogram::LatencyHistogram;
use crate::load::{self, Load, LoadMode};
use crate::machine::{self, in_parallel};
use crate::poller::{Poller, WaitMode};
use crate::reader::{ReadMode, Reader, ReaderPlan};
use crate::recorder::{LoadRecorder, LoadResult};
use crate::schedule::Window;

pub(super) const RECORD_BYTES: usize = 1024;
pub(super) const MIB: f64 = 1024.0 * 1024.0;

/// A closed loop runs in steps of at most this length, between which its disk space is checked.
const STEP: Duration = Duration::from_secs(2);
/// The disk space at which a closed loop ends early. One more step at 3 GB/s stays below 10 GB.
const STORED_BYTES_MAX: u64 = 3_500_000_000;
/// The unmeasured load that opens the files of a new topic.
const RAMP_UP: Duration = Duration::from_millis(300);
/// The wait after a load, so that its cost includes work that a broker defers.
const DEFERRED_WORK: Duration = Duration::from_secs(1);
/// More than the tail cache of a Tailwater node with `--memory 1GiB`.
const TAIL_CACHE_BYTES: f64 = 400.0 * MIB;

/// Identical producers, each with one connection to every node.
#[derive(Clone, Copy)]
pub(super) struct Producers {
    pub(super) count: usize,
    pub(super) shape: RequestShape,
    /// The rate of an open loop is the total for all nodes.
    pub(super) mode: LoadMode,
}

impl Producers {
    /// Returns `count` producers whose requests have one batch of `records` records of 1 KiB.
    pub(super) const fn new(count: usize, records: usize, mode: LoadMode) -> Self {
        let shape = RequestShape {
            value_bytes: RECORD_BYTES,
            key_bytes: 0,
            records,
            batches: 1,
        };
        Self { count, shape, mode }
    }

    /// Returns the size of the keys and values of `records` records.
    pub(super) fn bytes(self, records: u64) -> f64 {
        records as f64 * (self.shape.key_bytes + self.shape.value_bytes) as f64
    }

    /// Produces to all `topics` at the same time, and returns the merged results.
    pub(super) fn run(self, topics: &[Topic], duration: Duration) -> anyhow::Result<LoadResult> {
        let duration_ns = u64::try_from(duration.as_nanos())?;
        let mode = match self.mode {
            LoadMode::Open { rate } => LoadMode::Open {
                rate: rate.div_ceil(topics.len() as u64),
            },
            closed => closed,
        };
        let results = in_parallel(topics, |topic| {
            load::run(&Load {
                addr: topic.leader,
                security: topic.security.clone(),
                topic: topic.name.clone(),
                partitions: topic.partitions,
                acks: -1,
                shape: self.shape,
                connections: self.count,
                mode,
                // Clients share their CPU with each other, and in a cluster with the brokers.
                wait: WaitMode::Park,
                readers: Vec::new(),
                cpus: vec![topic.client_cpu],
                warm_up_ns: 0,
                duration_ns,
            })
        })?;
        let mut merged = LoadResult {
            duration_ns,
            ..LoadResult::default()
        };
        results.iter().for_each(|result| merged.merge(result));
        ensure!(merged.handled > 0, "no record was acknowledged");
        Ok(merged)
    }

    /// Writes at least `bytes`, spread evenly over `topics`.
    fn write(self, topics: &[Topic], bytes: f64) -> anyhow::Result<()> {
        let write_share = |topic: &[Topic]| {
            let mut written = 0.0;
            while written < bytes / topics.len() as f64 {
                written += self.bytes(self.run(topic, Duration::from_millis(100))?.handled);
            }
            Ok(())
        };
        in_parallel(topics.chunks(1), write_share).map(drop)
    }

    /// Runs a closed loop for `duration` or until [`STORED_BYTES_MAX`], and returns its throughput, latency and cost.
    pub(super) fn saturate(
        self,
        deployment: &Deployment,
        topics: &[Topic],
        duration: Duration,
    ) -> anyhow::Result<Sample> {
        self.run(topics, RAMP_UP)?;
        let (mut total, mut elapsed, mut stored_bytes) = (LoadResult::default(), Duration::ZERO, 0);
        let ((), usage) = deployment.usage_during(|| {
            let steps = duration.div_duration_f64(STEP).ceil() as u32;
            let step = duration / steps;
            for _ in 0..steps {
                let result = self.run(topics, step)?;
                total.merge(&result);
                // The requests in flight at the end of a step count, and so does the time that they take.
                elapsed += step.max(Duration::from_nanos(result.last_response_ns));
                stored_bytes = deployment.stored_bytes().max(stored_bytes);
                if stored_bytes >= STORED_BYTES_MAX {
                    break;
                }
            }
            std::thread::sleep(DEFERRED_WORK);
            Ok(())
        })?;
        let produced_bytes = self.bytes(total.handled);
        Ok(vec![
            (
                metric::PRODUCE_RATE,
                produced_bytes / 1e6 / elapsed.as_secs_f64(),
            ),
            (metric::P99, total.latency.us(0.99) / 1e3),
            (
                metric::PRODUCE_CPU,
                usage.cpu_seconds * 1e9 / produced_bytes,
            ),
            (
                metric::WRITE_AMPLIFICATION,
                usage.written_bytes / produced_bytes / topics.len() as f64,
            ),
            (metric::DISK_SPACE, stored_bytes as f64 / 1e6),
        ])
    }
}

/// Returns the latency of the requests of an open loop that were due in `period`.
pub(super) fn latency_in(result: &LoadResult, period: &Range<u64>) -> LatencyHistogram {
    let mut latency = LatencyHistogram::default();
    for span in result
        .spans
        .iter()
        .filter(|span| period.contains(&span.start))
    {
        latency.record(span.end.saturating_sub(span.start));
    }
    latency
}

/// Writes at least `bytes` in large batches, spread evenly over `topics`.
pub(super) fn fill(topics: &[Topic], bytes: f64) -> anyhow::Result<()> {
    Producers::new(4, 200, LoadMode::Closed { depth: 2 }).write(topics, bytes)
}

/// Makes later reads of all existing records go to the disk. Newer records displace them from Tailwater's tail cache.
pub(super) fn evict_caches(deployment: &mut Deployment) -> anyhow::Result<()> {
    fill(&deployment.create_topics(3, &[])?, TAIL_CACHE_BYTES)?;
    deployment.evict_page_cache()
}

/// Sends small requests, large requests and fetches, so that a JVM compiles the code for each.
pub(super) fn warm_up_kafka(deployment: &mut Deployment, duration: Duration) -> anyhow::Result<()> {
    let topics = deployment.create_topics(6, &[])?;
    let closed = LoadMode::Closed { depth: 2 };
    Producers::new(8, 1, closed).saturate(deployment, &topics, duration.mul_f64(0.6))?;
    Producers::new(4, 64, closed).saturate(deployment, &topics, duration.mul_f64(0.25))?;
    Consumer::REREADING.run(&topics, duration.mul_f64(0.15).max(STEP))?;
    deployment.delete_topics()
}

/// Writes more than a default WAL holds, so that the one-time cost of initializing it is in no measurement.
pub(super) fn warm_up_tailwater(deployment: &mut Deployment) -> anyhow::Result<()> {
    // Batches of this size go through the WAL.
    let producers = Producers::new(4, 32, LoadMode::Closed { depth: 8 });
    producers.write(&deployment.create_topics(3, &[])?, 300.0 * MIB)?;
    deployment.delete_topics()
}

/// A consumer that starts at the beginning of a topic and has one fetch of 1 MiB in flight.
#[derive(Clone, Copy)]
pub(super) struct Consumer {
    pub(super) reads: ReadMode,
    pub(super) wait: WaitMode,
    pub(super) bytes_per_second_max: f64,
}

/// The amount that consumers read, and when.
pub(super) struct Consumed {
    pub(super) bytes: f64,
    pub(super) period: Range<u64>,
}

impl Consumed {
    pub(super) fn mb_per_second(&self) -> f64 {
        self.bytes * 1e3 / (self.period.end - self.period.start) as f64
    }
}

impl Consumer {
    /// Reads a topic over and over, as fast as possible.
    pub(super) const REREADING: Self = Self {
        reads: ReadMode::Repeat,
        wait: WaitMode::Park,
        bytes_per_second_max: f64::INFINITY,
    };

    /// Reads a topic once, as fast as possible.
    pub(super) const DRAINING: Self = Self {
        reads: ReadMode::Backlog,
        ..Self::REREADING
    };

    /// Runs one consumer for each of `topics`, for `duration` or until all have drained their backlog.
    pub(super) fn run(self, topics: &[Topic], duration: Duration) -> anyhow::Result<Consumed> {
        let window = Window::of(now_ns(), 0, u64::try_from(duration.as_nanos())?);
        let bytes: u64 = in_parallel(topics, |topic| self.read(topic, window))?
            .iter()
            .sum();
        ensure!(bytes > 0, "no record was consumed");
        Ok(Consumed {
            bytes: bytes as f64,
            period: window.begin_ns..now_ns().min(window.end_ns),
        })
    }

    fn read(self, topic: &Topic, window: Window) -> anyhow::Result<u64> {
        machine::pin(topic.client_cpu)?;
        let plan = ReaderPlan {
            topic: topic.name.clone(),
            partitions: topic.partitions,
            reads: self.reads,
        };
        let mut reader = Reader::open(topic.leader, &topic.security, &plan)?;
        let mut poller = Poller::new(self.wait, 1)?;
        poller.add(&reader.connection.stream, 0)?;
        let mut recorder = LoadRecorder::new(window, window.begin_ns, Arc::default(), false, false);
        reader.send_request()?;
        while now_ns() < window.end_ns && recorder.progress().caught_up_ns.is_none() {
            // The reader sends its next fetch when it receives a response, so delaying that limits its rate.
            let due_ns = recorder.progress().read_bytes as f64 * 1e9 / self.bytes_per_second_max;
            let early_ns = (window.begin_ns + due_ns as u64).saturating_sub(now_ns());
            std::thread::sleep(Duration::from_nanos(early_ns));
            poller.ready(window.end_ns)?;
            reader.pump()?;
            reader.receive(&mut recorder)?;
        }
        Ok(recorder.progress().read_bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_counts_in_period_in_which_it_was_due() {
        let result = LoadResult {
            spans: vec![5..15, 10..110, 19..20, 20..21],
            ..LoadResult::default()
        };
        let latency = latency_in(&result, &(10..20));
        assert_eq!((latency.len(), latency.ns(1.0)), (2, 100));
    }
}

//! The load generator: producers and consumers on non-blocking connections, driven by a few
//! threads.
//!
//! [`run`] divides the clients among one `Worker` per thread. Each worker sends the requests that
//! are due and polls its sockets, and records latencies from the *scheduled* send time, so that a
//! stalled broker cannot hide its delay. The workers' results are merged at the end.
//!
//! ```text
//!   start ---- warm-up ----|---- measurement window ----|---- drain ----
//!   requests are sent      | requests are sent, counted | responses only
//! ```
//!
//! After a retriable error or a lost connection, a worker looks up the leaders again and retries.
//! The records keep their scheduled times, so a leader change shows as latency. The producers are
//! not idempotent, so a retry may write a record twice.
//!
//! Correcting a closed loop afterwards for the requests that it did not send (coordinated omission)
//! would invent samples. A thread per connection would measure the kernel's scheduler, and a client
//! library would add its queues and threads to every result. Idempotence would need ordered
//! retries.

mod connection;
pub mod frames;
mod host_pauses;
mod poller;
mod producer;
mod reader;
mod recorder;
pub mod responses;
mod router;
mod schedule;
mod worker;

use std::ops::ControlFlow;
use std::sync::atomic::Ordering;
use std::thread::ScopedJoinHandle;
use std::time::Duration;

use anyhow::{bail, ensure};
use tailwater_client::{Address, Codec, Config};

pub use self::connection::Connection;
pub use self::frames::RequestShape;
pub use self::host_pauses::HostPauses;
pub use self::poller::{Poller, WaitMode};
pub use self::reader::{ReadMode, Reader, ReaderPlan};
use self::recorder::Shared;
pub use self::recorder::{Interval, LoadRecorder, LoadResult, RecordCounts};
pub use self::schedule::{Schedule, Window};
use self::worker::Worker;
use crate::clock::{self, SECOND_NS};
use crate::host;

/// The usual time to wait for responses after the measurement window ends.
pub const DRAIN_NS: u64 = 5 * SECOND_NS;
/// Delay between opening the sockets and sending the first request.
const LEAD_NS: u64 = 20_000_000;
/// The interval at which the observer of a load is called.
const OBSERVER_INTERVAL: Duration = Duration::from_millis(50);

/// The rule that decides when requests are sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LoadMode {
    /// Closed loop: each producer sends a request whenever a response arrives.
    Closed {
        /// The number of requests that each producer keeps in flight.
        depth: usize,
    },
    /// Open loop: the producers take turns, regardless of outstanding responses.
    Open {
        /// Requests per second.
        rate: u64,
    },
    /// The producers collect the records that are due into batches, as Kafka's clients do.
    Batching(Batching),
}

/// The settings of batching producers. Each request has one batch without keys, and
/// [`RequestShape::records`] is the most that it may hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Batching {
    /// Records per second over all producers, or `None` if a full batch is always due.
    pub rate: Option<u64>,
    /// The number of a producer's records that are due at the same time.
    pub burst: u64,
    /// How long a batch that is not full waits for more records.
    pub linger_ns: u64,
    /// The most requests that a producer has in flight. Records wait for a response beyond that.
    pub in_flight_max: usize,
    /// The compression of the batches.
    pub codec: Codec,
}

/// The threads of the generator. A load uses at most one for each producer.
#[derive(Clone, Debug)]
pub enum Threads {
    /// One thread on each of these CPUs.
    Pinned(Vec<usize>),
    /// This many threads, which the kernel places.
    Unpinned(usize),
}

/// The specification of one load.
#[derive(Clone, Debug)]
pub struct Load {
    /// The bootstrap servers, credentials and timeouts.
    pub client: Config,
    /// The leader of each partition at the start. If this is empty, the first bootstrap server
    /// leads all partitions.
    pub leaders: Vec<Address>,
    /// The topic to produce to. It must be new, because the consumers that follow the producers
    /// start at offset 0.
    pub topic: String,
    /// The topic's partition count.
    pub partitions: usize,
    /// The producers' `acks`: 0, 1, or -1 for all.
    pub acks: i16,
    /// The contents of a request.
    pub shape: RequestShape,
    /// Number of producers, each with a connection to every leader.
    pub connections: usize,
    /// The rule that decides when requests are sent.
    pub mode: LoadMode,
    /// The way in which the threads wait.
    pub wait: WaitMode,
    /// The consumers.
    pub readers: Vec<ReaderPlan>,
    /// The threads.
    pub threads: Threads,
    /// The time before the measurement window.
    pub warm_up_ns: u64,
    /// The length of the measurement window.
    pub duration_ns: u64,
    /// The longest wait for responses and records after the measurement window.
    pub drain_ns: u64,
    /// The number of equal parts of the window that get results of their own. It may be 0.
    pub intervals: usize,
}

/// The state of a running load. The counts lag by up to 50 ms.
#[derive(Clone, Copy, Debug)]
pub struct LoadProgress {
    /// The measurement window.
    pub window: Window,
    /// The current time.
    pub now_ns: u64,
    /// Records acknowledged so far, including the warm-up.
    pub handled: u64,
    /// Records of the measurement window that have failed so far.
    pub failed: u64,
}

impl Load {
    /// Waits until every partition of the topic has a leader, and sets [`Load::leaders`].
    pub fn find_leaders(&mut self) -> anyhow::Result<()> {
        self.leaders = router::wait_for_leaders(&self.client, &self.topic, self.partitions)?;
        Ok(())
    }

    fn check(&self) -> anyhow::Result<()> {
        ensure!(self.thread_count() > 0, "a load needs at least one CPU");
        ensure!(
            self.partitions > 0 && self.shape.batches <= self.partitions,
            "a load needs at least one partition, and no more batches per request than partitions"
        );
        ensure!(
            self.shape.batches == 1 || self.leaders.windows(2).all(|pair| pair[0] == pair[1]),
            "several batches per request need one leader for all partitions"
        );
        ensure!(
            self.acks != 0 || !matches!(self.mode, LoadMode::Closed { .. }),
            "acks=0 requires --rate: a closed loop needs responses"
        );
        ensure!(
            !matches!(self.mode, LoadMode::Open { rate: 0 }),
            "the rate must be greater than 0"
        );
        Ok(())
    }

    fn thread_count(&self) -> usize {
        let available = match &self.threads {
            Threads::Pinned(cpus) => cpus.len(),
            Threads::Unpinned(count) => *count,
        };
        available.min(self.connections.max(1))
    }

    fn tail_readers(&self) -> usize {
        let modes = self.readers.iter().map(|plan| plan.reads);
        modes.filter(|reads| *reads == ReadMode::Tail).count()
    }
}

/// Runs a load and returns its results. With [`LoadMode::Open`], it also watches for times in which
/// the hypervisor pauses the whole machine.
///
/// # Errors
/// Fails like [`run_observed`], and also if any record failed or retries did not succeed in time.
pub fn run(load: &Load) -> anyhow::Result<LoadResult> {
    let mut pauses = Ok(None);
    let mut result = run_beside(load, |window, _, _| {
        if matches!(load.mode, LoadMode::Open { .. }) {
            pauses = HostPauses::watch(window);
        }
    })?;
    result.pauses = pauses?;

    if !result.is_complete() && !result.errors.is_empty() {
        let messages = Vec::from_iter(result.errors.into_keys());
        bail!("requests failed: {}", messages.join("; "));
    }
    Ok(result)
}

/// Runs a load, and calls `observe` at its start and then regularly. If `observe` breaks, the load
/// ends early and the results have no meaning. Records that fail are counted in the results.
///
/// # Errors
/// Fails if a client cannot connect at the start, if records are rejected before any was accepted,
/// if a consumer meets a permanent error, or if a response is malformed.
pub fn run_observed(
    load: &Load,
    mut observe: impl FnMut(LoadProgress) -> ControlFlow<()>,
) -> anyhow::Result<LoadResult> {
    run_beside(load, |window, shared, threads| {
        loop {
            let progress = LoadProgress {
                window,
                now_ns: clock::now_ns(),
                handled: shared.handled.load(Ordering::Relaxed),
                failed: shared.failed.load(Ordering::Relaxed),
            };
            if observe(progress).is_break() {
                shared.is_stopped.store(true, Ordering::Relaxed);
                return;
            }
            std::thread::sleep(OBSERVER_INTERVAL);
            if threads.iter().all(ScopedJoinHandle::is_finished) {
                return;
            }
        }
    })
}

type WorkerThread<'scope> = ScopedJoinHandle<'scope, anyhow::Result<LoadResult>>;

/// Runs the workers' threads, and `meanwhile` on the calling thread.
fn run_beside(
    load: &Load,
    meanwhile: impl FnOnce(Window, &Shared, &[WorkerThread<'_>]),
) -> anyhow::Result<LoadResult> {
    load.check()?;

    // Open all connections before the clock starts.
    let shared = &Shared::default();
    let workers = host::in_parallel(0..load.thread_count(), |thread| Worker::open(load, thread))?;

    let start_ns = clock::now_ns() + LEAD_NS;
    let window = Window::of(start_ns, load.warm_up_ns, load.duration_ns);
    let results: Vec<anyhow::Result<LoadResult>> = std::thread::scope(|scope| {
        let mut running = Vec::new();
        for worker in workers {
            running.push(scope.spawn(move || {
                let result = worker.run(start_ns, shared);
                result.inspect_err(|_| shared.is_stopped.store(true, Ordering::Relaxed))
            }));
        }
        meanwhile(window, shared, &running);
        running.into_iter().map(host::join).collect()
    });

    let mut outcome = LoadResult {
        duration_ns: load.duration_ns,
        ..LoadResult::default()
    };
    for result in results {
        outcome.merge(&result?);
    }

    // Records that never reached a tail consumer count with their current age.
    outcome.give_up_reading(load.tail_readers() as u64, window, clock::now_ns());
    Ok(outcome)
}

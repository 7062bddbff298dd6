//! The load generator: open- or closed-loop producer connections and consumer connections, driven
//! by threads pinned to the client's cores.
//!
//! [`run`] divides the connections among one `Worker` per CPU. Each worker sends the requests that
//! are due and polls its sockets, and records latencies from the *scheduled* send time, so that a
//! stalled broker cannot hide its delay. The workers' results are merged at the end.
//!
//! ```text
//!   start ---- warm-up ----|---- measurement window ----|---- drain ----
//!   requests are sent      | requests are sent, counted | responses only
//! ```

mod connection;
pub(crate) mod frames;
mod host_pauses;
mod poller;
mod producer;
mod reader;
mod recorder;
pub(crate) mod responses;
mod schedule;
mod security;

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use anyhow::{Context, ensure};

pub(crate) use self::connection::Connection;
pub(crate) use self::frames::RequestShape;
use self::host_pauses::HostPauses;
pub(crate) use self::poller::{Poller, WaitMode};
use self::producer::Producer;
pub(crate) use self::reader::{ReadMode, Reader, ReaderPlan};
use self::recorder::Shared;
pub(crate) use self::recorder::{LoadRecorder, LoadResult};
pub(crate) use self::schedule::{Schedule, Window};
pub(crate) use self::security::{ClientSecurity, SecurityArgs};
use crate::clock::{self, SECOND_NS};
use crate::machine;

/// The rule that decides when requests are sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LoadMode {
    /// Closed loop: each connection keeps `depth` requests in flight and sends the next when a
    /// response arrives.
    Closed { depth: usize },
    /// Open loop: `rate` requests per second, round-robin over all connections, regardless of
    /// outstanding responses.
    Open { rate: u64 },
}

/// The specification of one load.
#[derive(Clone, Debug)]
pub(crate) struct Load {
    pub(crate) addr: SocketAddr,
    pub(crate) security: ClientSecurity,
    /// The topic to produce to. It must be new, because the consumers that follow the producers
    /// start at offset 0.
    pub(crate) topic: String,
    pub(crate) partitions: usize,
    pub(crate) acks: i16,
    pub(crate) shape: RequestShape,
    /// Number of producer connections.
    pub(crate) connections: usize,
    pub(crate) mode: LoadMode,
    pub(crate) wait: WaitMode,
    pub(crate) readers: Vec<ReaderPlan>,
    /// CPUs to run on, with one thread per CPU.
    pub(crate) cpus: Vec<usize>,
    pub(crate) warm_up_ns: u64,
    pub(crate) duration_ns: u64,
}

/// Delay between opening the sockets and sending the first request.
const LEAD_NS: u64 = 20_000_000;
/// Time to wait for responses after the measurement window ends.
const DRAIN_NS: u64 = 5 * SECOND_NS;

/// Runs a load and returns its results.
pub(crate) fn run(load: &Load) -> anyhow::Result<LoadResult> {
    ensure!(!load.cpus.is_empty(), "a load needs at least one CPU");
    ensure!(
        load.partitions > 0 && load.shape.batches <= load.partitions,
        "a load needs at least one partition, and no more batches per request than partitions"
    );
    let closed = matches!(load.mode, LoadMode::Closed { .. });
    ensure!(
        load.acks != 0 || !closed,
        "acks=0 requires --rate: a closed loop needs responses"
    );
    ensure!(
        !matches!(load.mode, LoadMode::Open { rate: 0 }),
        "the rate must be greater than 0"
    );

    // Open all connections before the clock starts.
    let threads = load.cpus.len().min(load.connections.max(1));
    let shared = Arc::new(Shared::default());
    let mut workers = Vec::new();
    for thread in 0..threads {
        workers.push(Worker::open(load, thread, threads, Arc::clone(&shared))?);
    }

    let start_ns = clock::now_ns() + LEAD_NS;
    let window = Window::of(start_ns, load.warm_up_ns, load.duration_ns);
    let mut pauses = Ok(None);
    let results: Vec<anyhow::Result<LoadResult>> = std::thread::scope(|scope| {
        let mut running = Vec::new();
        for (worker, cpu) in workers.into_iter().zip(&load.cpus) {
            running.push(scope.spawn(move || {
                machine::pin(*cpu)?;
                worker.run(start_ns)
            }));
        }

        // This thread meanwhile watches for times in which the hypervisor pauses the whole machine.
        if !closed {
            pauses = HostPauses::watch(window);
        }
        running.into_iter().map(machine::join).collect()
    });

    let mut outcome = LoadResult {
        duration_ns: load.duration_ns,
        ..LoadResult::default()
    };
    for result in results {
        outcome.merge(&result?);
    }
    outcome.pauses = pauses?;

    // Records that never reached a tail consumer count with their current age.
    let tails = load
        .readers
        .iter()
        .filter(|plan| plan.reads == ReadMode::Tail);
    outcome.give_up_reading(tails.count() as u64, window, clock::now_ns());
    Ok(outcome)
}

/// One thread's connections.
struct Worker {
    producers: Vec<Producer>,
    readers: Vec<Reader>,
    poller: Poller,
    mode: LoadMode,
    thread: usize,
    threads: usize,
    warm_up_ns: u64,
    duration_ns: u64,
    /// Whether any thread has a tail consumer, which reads records as they are produced.
    reads_tail: bool,
    expects_responses: bool,
    shared: Arc<Shared>,
}

impl Worker {
    /// Opens producer connections `thread`, `thread + threads` and so on. Thread 0 also opens all
    /// consumers.
    fn open(
        load: &Load,
        thread: usize,
        threads: usize,
        shared: Arc<Shared>,
    ) -> anyhow::Result<Self> {
        let own = (thread..load.connections).step_by(threads);
        let producers = own
            .map(|index| Producer::open(load, index))
            .collect::<anyhow::Result<Vec<_>>>()?;

        let plans = if thread == 0 {
            load.readers.as_slice()
        } else {
            &[]
        };
        let readers = plans
            .iter()
            .map(|plan| Reader::open(load.addr, &load.security, plan))
            .collect::<anyhow::Result<Vec<_>>>()?;

        // The poller numbers the producers first, and then the consumers.
        let poller = Poller::new(load.wait, producers.len() + readers.len())?;
        for (number, producer) in producers.iter().enumerate() {
            poller.add(&producer.connection.stream, number)?;
        }
        for (number, reader) in readers.iter().enumerate() {
            poller.add(&reader.connection.stream, producers.len() + number)?;
        }

        let warm_up_ns = load.warm_up_ns;
        let duration_ns = load.duration_ns;
        let is_tail = |plan: &ReaderPlan| plan.reads == ReadMode::Tail;
        Ok(Self {
            producers,
            readers,
            poller,
            mode: load.mode,
            thread,
            threads,
            warm_up_ns,
            duration_ns,
            reads_tail: load.readers.iter().any(is_tail),
            expects_responses: load.acks != 0,
            shared,
        })
    }

    /// Runs this thread's part of the load, from `start_ns` until the responses are drained.
    fn run(mut self, start_ns: u64) -> anyhow::Result<LoadResult> {
        let window = Window::of(start_ns, self.warm_up_ns, self.duration_ns);
        let shared = Arc::clone(&self.shared);
        let reads_tail = self.reads_tail;
        let expects_responses = self.expects_responses;
        let mut recorder =
            LoadRecorder::new(window, start_ns, shared, reads_tail, expects_responses);
        if matches!(self.mode, LoadMode::Open { .. }) {
            recorder.keep_spans();
        }

        // Send the first fetches, then wait for the start time that all threads share.
        for reader in &mut self.readers {
            reader.send_request()?;
        }
        while clock::now_ns() < start_ns {
            std::hint::spin_loop();
        }

        let mut schedule = self.schedule(start_ns);
        self.begin_closed_loops(&mut recorder)?;
        let mut index = 0;
        let mut has_finished_sending = false;
        loop {
            let now_ns = clock::now_ns();
            let mut next_ns = window.end_ns;
            if let Some(schedule) = &mut schedule {
                next_ns = self.send_due(schedule, &mut index, now_ns, &mut recorder)?;
            }

            // After the window, wait for the remaining responses and records, up to `DRAIN_NS`.
            if now_ns >= window.end_ns {
                let idle = self.producers.iter().all(Producer::is_idle);
                if idle && !has_finished_sending {
                    has_finished_sending = true;
                    self.shared.finished_threads.fetch_add(1, Ordering::Release);
                }
                if (idle && self.readers_are_done()) || now_ns >= window.end_ns + DRAIN_NS {
                    for producer in &self.producers {
                        producer.give_up(&mut recorder);
                    }
                    return Ok(recorder.outcome());
                }
                next_ns = window.end_ns + DRAIN_NS;
            }

            self.poll_sockets(next_ns, window, &mut recorder)?;
        }
    }

    /// Returns this thread's share of an open loop's schedule, if the thread has producers.
    fn schedule(&self, start_ns: u64) -> Option<Schedule> {
        let first = self.thread as u64;
        let step = self.threads as u64;
        match self.mode {
            LoadMode::Open { rate } if !self.producers.is_empty() => Some(Schedule {
                start_ns,
                rate,
                first,
                step,
            }),
            LoadMode::Open { .. } | LoadMode::Closed { .. } => None,
        }
    }

    /// Sends the first `depth` requests of each connection of a closed loop.
    fn begin_closed_loops(&mut self, recorder: &mut LoadRecorder) -> anyhow::Result<()> {
        if let LoadMode::Closed { depth } = self.mode {
            for number in 0..self.producers.len() {
                for _ in 0..depth {
                    self.producers[number].push(clock::now_ns());
                }
                self.pump(number, recorder)?;
            }
        }
        Ok(())
    }

    /// Sends every request that is due and returns the time of the next one.
    fn send_due(
        &mut self,
        schedule: &Schedule,
        index: &mut u64,
        now_ns: u64,
        recorder: &mut LoadRecorder,
    ) -> anyhow::Result<u64> {
        let count = self.producers.len() as u64;
        loop {
            let due_ns = schedule.due_ns(*index);
            if due_ns >= recorder.window.end_ns || due_ns > now_ns {
                return Ok(due_ns.min(recorder.window.end_ns));
            }
            let number =
                usize::try_from(*index % count).context("connection index out of range")?;
            self.producers[number].push(due_ns);
            self.pump(number, recorder)?;
            *index += 1;
        }
    }

    /// Writes a producer's queued requests, and polls for writability while its socket is full.
    fn pump(&mut self, number: usize, recorder: &mut LoadRecorder) -> anyhow::Result<()> {
        let producer = &mut self.producers[number];
        let was_blocked = producer.blocked;
        producer.pump(recorder)?;
        if producer.blocked != was_blocked {
            self.poller
                .blocked(&producer.connection.stream, number, producer.blocked)?;
        }
        Ok(())
    }

    /// Processes received responses and resumes blocked writes. Does not wait beyond `until_ns`,
    /// which may have passed.
    fn poll_sockets(
        &mut self,
        until_ns: u64,
        window: Window,
        recorder: &mut LoadRecorder,
    ) -> anyhow::Result<()> {
        let count = self.poller.ready(until_ns)?.len();
        for at in 0..count {
            let number = self.poller.nth(at);
            let Some(reader) = number.checked_sub(self.producers.len()) else {
                // The socket is a producer's. In a closed loop, each response schedules a request.
                let closed = matches!(self.mode, LoadMode::Closed { .. });
                self.producers[number].receive(recorder, |now_ns| {
                    (closed && now_ns < window.end_ns).then_some(now_ns)
                })?;
                self.pump(number, recorder)?;
                continue;
            };

            let reader = &mut self.readers[reader];
            let was_blocked = reader.blocked;
            if was_blocked {
                reader.pump()?;
            }
            reader.receive(recorder)?;
            if reader.blocked != was_blocked {
                self.poller
                    .blocked(&reader.connection.stream, number, reader.blocked)?;
            }
        }
        Ok(())
    }

    /// Returns whether the tail consumers have received every record sent by any thread.
    fn readers_are_done(&self) -> bool {
        let all_sent = self.shared.finished_threads.load(Ordering::Acquire) == self.threads;
        let sent = self.shared.sent_records.load(Ordering::Relaxed);
        let mut tails = self.readers.iter().filter(|reader| reader.is_tail());
        self.readers.is_empty() || (all_sent && tails.all(|reader| reader.records >= sent))
    }
}

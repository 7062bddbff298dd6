//! The event loop of one thread of the load generator.
//!
//! Each turn sends what is due and polls the sockets. A *tick* every 50 ms publishes the counts,
//! applies the timeouts, and retries what has failed.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::num::NonZeroU64;
use std::sync::atomic::Ordering;

use super::frames::BatchEncoder;
use super::poller::Poller;
use super::producer::Producer;
use super::reader::Consumer;
use super::recorder::{LoadRecorder, LoadResult, Shared};
use super::router::Router;
use super::schedule::{Schedule, Window};
use super::{Load, LoadMode, Threads};
use crate::clock::{self, SECOND_NS};
use crate::host;

/// The interval between ticks, and so the backoff before a retry.
const TICK_NS: u64 = 50_000_000;
/// How long the consumers keep reading after the last acknowledgement if a request was retried.
/// Duplicates may then make up for records that have yet to arrive.
const DUPLICATES_GRACE_NS: u64 = SECOND_NS;

/// One connection of one of a thread's clients. The producers are numbered first, and then the
/// consumers.
#[derive(Clone, Copy)]
pub(super) struct SocketId {
    pub(super) client: usize,
    pub(super) connection: usize,
}

impl SocketId {
    const CONNECTION_BITS: u32 = 16;

    /// Returns the socket's number in the poller.
    pub(super) fn number(self) -> usize {
        (self.client << Self::CONNECTION_BITS) | self.connection
    }

    fn of(number: usize) -> Self {
        Self {
            client: number >> Self::CONNECTION_BITS,
            connection: number & ((1 << Self::CONNECTION_BITS) - 1),
        }
    }
}

/// What a thread's clients need to open connections.
pub(super) struct Network<'a> {
    pub(super) load: &'a Load,
    pub(super) router: Router,
    pub(super) poller: Poller,
}

/// What a thread's clients share while the load runs.
pub(super) struct Context<'a> {
    pub(super) network: Network<'a>,
    pub(super) recorder: LoadRecorder,
    /// The builder of the batches, exactly if the producers are batching.
    pub(super) encoder: Option<BatchEncoder>,
}

/// One thread's clients, connected but not yet running.
pub(super) struct Worker<'a> {
    thread: usize,
    network: Network<'a>,
    producers: Vec<Producer>,
    consumers: Vec<Consumer<'a>>,
}

impl<'a> Worker<'a> {
    /// Opens the producers and the consumers `thread`, `thread + threads` and so on.
    pub(super) fn open(load: &'a Load, thread: usize) -> anyhow::Result<Self> {
        let threads = load.thread_count();
        let indexes = (thread..load.connections).step_by(threads);
        let plans = load.readers.iter().skip(thread).step_by(threads);
        let mut network = Network {
            load,
            router: Router::new(load),
            poller: Poller::new(load.wait, indexes.len() + plans.len())?,
        };

        let mut producers = Vec::new();
        for index in indexes {
            producers.push(Producer::open(index, producers.len(), &mut network)?);
        }
        let mut consumers = Vec::new();
        for (number, plan) in (producers.len()..).zip(plans) {
            consumers.push(Consumer::open(plan, number, &mut network)?);
        }

        Ok(Self {
            thread,
            network,
            producers,
            consumers,
        })
    }

    /// Runs this thread's part of the load, from `start_ns` until the responses are drained.
    pub(super) fn run(self, start_ns: u64, shared: &Shared) -> anyhow::Result<LoadResult> {
        let load = self.network.load;
        if let Threads::Pinned(cpus) = &load.threads {
            host::pin(cpus[self.thread])?;
        }

        let window = Window::of(start_ns, load.warm_up_ns, load.duration_ns);
        let mut recorder = LoadRecorder::new(window, start_ns, load.tail_readers() > 0);
        recorder.keep_intervals(load.intervals);
        let mut encoder = None;
        match load.mode {
            LoadMode::Closed { .. } => {}
            LoadMode::Open { .. } => recorder.keep_spans(),
            LoadMode::Batching(batching) => {
                encoder = Some(BatchEncoder::new(load.shape, batching.codec));
                // By default the kernel may prolong a sleep by 50 µs, which would count as latency.
                // A failure only makes the measurement less exact.
                let _ = rustix::thread::set_current_timer_slack(Some(NonZeroU64::MIN));
            }
        }

        let event_loop = EventLoop {
            shared,
            context: Context {
                network: self.network,
                recorder,
                encoder,
            },
            has_timer: vec![false; self.producers.len()],
            producers: self.producers,
            consumers: self.consumers,
            schedule: None,
            next_request: 0,
            timers: BinaryHeap::new(),
            has_finished_sending: false,
            all_sent_ns: None,
        };
        event_loop.run(start_ns, self.thread)
    }
}

/// The time at which a batching producer's next batch is ready.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Timer {
    ready_ns: u64,
    producer: usize,
}

/// A running thread.
struct EventLoop<'a> {
    shared: &'a Shared,
    context: Context<'a>,
    producers: Vec<Producer>,
    consumers: Vec<Consumer<'a>>,
    /// This thread's share of an open loop, and the number of its next request.
    schedule: Option<Schedule>,
    next_request: u64,
    /// At most one timer for each batching producer.
    timers: BinaryHeap<Reverse<Timer>>,
    has_timer: Vec<bool>,
    has_finished_sending: bool,
    /// The time at which this thread saw that all threads have finished sending.
    all_sent_ns: Option<u64>,
}

impl EventLoop<'_> {
    fn run(mut self, start_ns: u64, thread: usize) -> anyhow::Result<LoadResult> {
        let window = self.context.recorder.window;
        let give_up_ns = window.end_ns + self.context.network.load.drain_ns;

        // Wait for the start time that all threads share.
        while clock::now_ns() < start_ns {
            std::hint::spin_loop();
        }
        let runnable_before_ns = host::thread_runnable_ns();
        self.begin(start_ns, thread)?;

        let mut busy_share = None;
        let mut tick_ns = start_ns + TICK_NS;
        loop {
            let now_ns = clock::now_ns();
            if now_ns >= tick_ns {
                if self.shared.is_stopped.load(Ordering::Relaxed) {
                    break;
                }
                self.tick(now_ns)?;
                tick_ns = clock::now_ns() + TICK_NS;
            }
            let mut next_ns = self.send_due(now_ns)?.min(tick_ns);

            // After the window, wait for the remaining responses and records.
            if now_ns < window.end_ns {
                next_ns = next_ns.min(window.end_ns);
            } else {
                busy_share.get_or_insert_with(|| {
                    let runnable_ns = host::thread_runnable_ns() - runnable_before_ns;
                    runnable_ns as f64 / (now_ns - start_ns).max(1) as f64
                });
                if self.is_drained(now_ns) || now_ns >= give_up_ns {
                    break;
                }
            }
            self.poll_sockets(next_ns)?;
        }

        let mut recorder = self.context.recorder;
        for producer in &self.producers {
            producer.give_up(&mut recorder);
        }
        Ok(LoadResult {
            busy_share: busy_share.unwrap_or_default(),
            ..recorder.outcome()
        })
    }

    /// Starts the schedules, or sends the first requests of a closed loop.
    fn begin(&mut self, start_ns: u64, thread: usize) -> anyhow::Result<()> {
        let load = self.context.network.load;
        for number in 0..self.producers.len() {
            let producer = &mut self.producers[number];
            match load.mode {
                LoadMode::Closed { depth } => {
                    for _ in 0..depth {
                        producer.send_full(clock::now_ns(), &mut self.context)?;
                    }
                }
                LoadMode::Open { rate } => {
                    self.schedule = Some(Schedule {
                        start_ns,
                        rate,
                        first: thread as u64,
                        step: load.thread_count() as u64,
                    });
                }
                LoadMode::Batching(batching) => {
                    if let Some(rate) = batching.rate {
                        let producers = load.connections as u64;
                        producer.start_schedule(start_ns, rate, batching.burst, producers);
                    }
                    self.send_ready_batch(number)?;
                }
            }
        }
        Ok(())
    }

    /// Sends everything that is due at `now_ns`, and returns the time at which more will be due.
    fn send_due(&mut self, now_ns: u64) -> anyhow::Result<u64> {
        if let Some(schedule) = self.schedule {
            loop {
                let due_ns = schedule.due_ns(self.next_request);
                if due_ns >= self.context.recorder.window.end_ns {
                    return Ok(u64::MAX);
                }
                if due_ns > now_ns {
                    return Ok(due_ns);
                }
                let number = (self.next_request % self.producers.len() as u64) as usize;
                self.producers[number].send_full(due_ns, &mut self.context)?;
                self.next_request += 1;
            }
        }

        while let Some(&Reverse(Timer { ready_ns, producer })) = self.timers.peek() {
            if ready_ns > now_ns {
                return Ok(ready_ns);
            }
            self.timers.pop();
            self.has_timer[producer] = false;
            self.context.recorder.delayed(ready_ns, clock::now_ns());
            self.send_ready_batch(producer)?;
        }
        Ok(u64::MAX)
    }

    /// Sends a batching producer's next batch if it is ready, and sets a timer for the one after.
    fn send_ready_batch(&mut self, number: usize) -> anyhow::Result<()> {
        let LoadMode::Batching(batching) = self.context.network.load.mode else {
            return Ok(());
        };
        let producer = &mut self.producers[number];

        let now_ns = clock::now_ns();
        let ready_ns = producer.batch_ready_ns(&batching, now_ns, &self.context);
        if ready_ns.is_some_and(|ready_ns| ready_ns <= now_ns) {
            producer.send_batch(now_ns, &mut self.context)?;
        }

        // A timer is always in the future, so that the sockets are polled between two batches.
        let now_ns = clock::now_ns();
        if !self.has_timer[number]
            && let Some(ready_ns) = producer.batch_ready_ns(&batching, now_ns, &self.context)
        {
            self.has_timer[number] = true;
            self.timers.push(Reverse(Timer {
                ready_ns: ready_ns.max(now_ns + 1),
                producer: number,
            }));
        }
        Ok(())
    }

    /// Processes received responses and resumes blocked writes. Does not wait beyond `until_ns`,
    /// which may have passed.
    fn poll_sockets(&mut self, until_ns: u64) -> anyhow::Result<()> {
        let count = self.context.network.poller.ready(until_ns)?.len();
        for at in 0..count {
            let SocketId { client, connection } = SocketId::of(self.context.network.poller.nth(at));
            match client.checked_sub(self.producers.len()) {
                Some(consumer) => self.consumers[consumer].poll(connection, &mut self.context)?,
                None => {
                    self.producers[client].poll(connection, &mut self.context)?;
                    self.send_ready_batch(client)?;
                }
            }
        }
        Ok(())
    }

    fn tick(&mut self, now_ns: u64) -> anyhow::Result<()> {
        let context = &mut self.context;
        context.recorder.publish(self.shared);
        for producer in &mut self.producers {
            producer.close_stalled_links(now_ns, context)?;
        }
        for consumer in &mut self.consumers {
            consumer.close_stalled_readers(now_ns, context)?;
        }

        let needs_retry = self.producers.iter().any(Producer::needs_retry)
            || self.consumers.iter().any(Consumer::needs_retry);
        if !needs_retry {
            return Ok(());
        }

        // If the lookup fails, retry with the leaders that are known.
        if let Err(error) = context.network.router.refresh() {
            context.recorder.error(&error.into());
        }
        for consumer in &mut self.consumers {
            if let Err(error) = consumer.retry(&mut context.network) {
                context.recorder.error(&error);
            }
        }
        for number in 0..self.producers.len() {
            self.producers[number].retry(now_ns, &mut self.context)?;
            self.send_ready_batch(number)?;
        }
        Ok(())
    }

    /// Returns whether this thread's requests are complete, and its tail consumers have received
    /// the records of all threads.
    fn is_drained(&mut self, now_ns: u64) -> bool {
        let end_ns = self.context.recorder.window.end_ns;
        if !self.has_finished_sending {
            if !self
                .producers
                .iter()
                .all(|producer| producer.is_idle(end_ns))
            {
                return false;
            }
            self.has_finished_sending = true;
            self.context.recorder.publish(self.shared);
            self.shared.finished_threads.fetch_add(1, Ordering::Release);
        }

        let tails = self.consumers.iter().filter_map(Consumer::tail_records);
        let Some(received) = tails.min() else {
            return true;
        };
        let threads = self.context.network.load.thread_count();
        if self.shared.finished_threads.load(Ordering::Acquire) < threads {
            return false;
        }

        let all_sent_ns = *self.all_sent_ns.get_or_insert(now_ns);
        let may_miss_records = self.shared.has_retried.load(Ordering::Relaxed)
            && now_ns < all_sent_ns + DUPLICATES_GRACE_NS;
        !may_miss_records && received >= self.shared.handled.load(Ordering::Relaxed)
    }
}

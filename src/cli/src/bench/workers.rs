//! The producer and consumer threads of a benchmark.
//!
//! Each thread connects, increments [`Run::ready`], and then waits until [`Run::start`] is set. A
//! producer has one request in flight, like a Kafka producer with `linger.ms=0` and
//! `max.in.flight.requests.per.connection=1`: each request carries the records that have become due
//! since the previous request. If there are consumers, each value starts with the record's due
//! time, from which the consumer computes the end-to-end latency.
//!
//! A record is *due* at the time at which the schedule says that it should be sent. The threads add
//! their counts and latencies to two shared *tallies*, one for producers and one for consumers.

use std::num::NonZeroU64;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::thread::sleep;
use std::time::{Duration, Instant};

use bytes::Bytes;
use tailwater_client::security::random_bytes;
use tailwater_client::{
    Acks, Client, Config, Consumer, Error, Producer, ProducerConfig, Record, Thread, Topic,
    block_on, now_ms,
};
use tailwater_settings::client::BlockingClient;

use super::profiles::Load;
use super::schedule::Schedule;
use super::tally::Tally;
use crate::{NoResponse, TOPIC_UNKNOWN};

/// The size limit of a batch, well below Kafka's default `max.message.bytes`. A larger record is
/// sent alone.
const BATCH_BYTES_MAX: usize = 512 << 10;
/// An upper bound on what a record adds to a batch besides its value.
const RECORD_OVERHEAD_BYTES: usize = 24;
/// The size of the due time at the start of each value, if there are consumers.
pub(super) const STAMP_BYTES: usize = size_of::<u64>();
/// The due time of a record that is never measured.
const NOT_MEASURED: u64 = u64::MAX;
const FETCH_WAIT: Duration = Duration::from_millis(500);
const RETRY_BACKOFF: Duration = Duration::from_millis(50);

/// The state that the threads of one benchmark share.
pub(super) struct Run {
    pub(super) load: Load,
    config: Config,
    topic: Arc<str>,
    value: Bytes,
    /// The measured time, in nanoseconds since `start`.
    pub(super) window: Range<u64>,
    /// The start of the warm-up, set once all threads are ready.
    pub(super) start: OnceLock<Instant>,
    /// The number of threads that have connected.
    pub(super) ready: AtomicUsize,
    /// The first error that kept a thread from getting ready.
    setup_error: Mutex<Option<anyhow::Error>>,
    pub(super) is_stopped: AtomicBool,
    produced: Mutex<Tally>,
    consumed: Mutex<Tally>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Run {
    pub(super) fn new(load: Load, config: Config, topic: &str) -> Self {
        let window =
            load.warm_up.as_nanos() as u64..(load.warm_up + load.duration).as_nanos() as u64;
        let random = std::iter::repeat_with(random_bytes::<256>).flatten();
        Self {
            load,
            config,
            topic: topic.into(),
            value: random.take(load.record_bytes).collect(),
            start: OnceLock::new(),
            ready: AtomicUsize::new(0),
            setup_error: Mutex::new(None),
            is_stopped: AtomicBool::new(false),
            produced: Mutex::new(Tally::new(window.clone())),
            consumed: Mutex::new(Tally::new(window.clone())),
            window,
        }
    }

    pub(super) fn produced(&self) -> MutexGuard<'_, Tally> {
        lock(&self.produced)
    }

    pub(super) fn consumed(&self) -> MutexGuard<'_, Tally> {
        lock(&self.consumed)
    }

    pub(super) fn take_setup_error(&self) -> Option<anyhow::Error> {
        lock(&self.setup_error).take()
    }

    /// Returns the nanoseconds since the start of the warm-up. Blocks until that has started.
    pub(super) fn now_ns(&self) -> u64 {
        self.start.wait().elapsed().as_nanos() as u64
    }

    /// Runs `work` on a new thread. An error from `work` means that the thread could not get ready.
    pub(super) fn spawn(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> anyhow::Result<()> + Send + 'static,
    ) -> std::io::Result<std::thread::JoinHandle<()>> {
        let run = Arc::clone(self);
        std::thread::Builder::new()
            .name("bench".to_owned())
            .spawn(move || {
                if let Err(error) = work(&run) {
                    lock(&run.setup_error).get_or_insert(error);
                }
            })
    }

    /// Connects, and waits until the broker knows a leader for each partition of the new topic.
    fn connect(&self) -> anyhow::Result<(BlockingClient, Arc<Topic>)> {
        let mut client = block_on(Client::connect(Thread::default(), self.config.clone()))?;

        let began = Instant::now();
        while began.elapsed() <= self.config.timeout {
            let cluster = block_on(client.describe(Some(&[&self.topic])))?;
            if let Some(topic) = cluster.topics.get(&self.topic) {
                let led = topic
                    .partitions
                    .iter()
                    .filter(|partition| partition.leader.is_some());
                if led.count() == self.load.partitions as usize {
                    return Ok((client, Arc::clone(topic)));
                }

                // A new topic may be unknown to the broker at first, so fail only on a permanent
                // error.
                match Error::check(topic.error, None, || format!("topic {}", self.topic)) {
                    Err(error) if topic.error != TOPIC_UNKNOWN && !error.is_retriable() => {
                        return Err(error.into());
                    }
                    _ => {}
                }
            }
            sleep(RETRY_BACKOFF);
        }

        let message = "the benchmark's topic has partitions without a leader; check `tailwater \
                       cluster status`";
        Err(NoResponse(message.to_owned()).into())
    }

    /// Runs producer number `index` until it has sent its last record.
    pub(super) fn produce(&self, index: u32) -> anyhow::Result<()> {
        let Load {
            rate,
            acks,
            producers,
            partitions,
            ..
        } = self.load;

        // Minimize the timer slack. By default the kernel may prolong a sleep by 50 us, which would
        // count as latency. A failure only makes the measurement less exact.
        let _ = rustix::thread::set_current_timer_slack(Some(NonZeroU64::MIN));

        let config = ProducerConfig {
            acks,
            is_idempotent: acks == Acks::All,
            ..ProducerConfig::default()
        };
        let (client, _) = self.connect()?;
        let mut producer = Producer::new(client, config);
        let mut partition = index.cast_signed() % partitions;

        // Send one unmeasured record before the clock starts. It obtains a producer ID, and reveals
        // a missing permission or an oversized record.
        self.send(&mut producer, partition, &[NOT_MEASURED])?;
        self.ready.fetch_add(1, Ordering::SeqCst);

        // Send each batch to the next partition in turn.
        let mut schedule = rate.map(|rate| Schedule::new(rate, index, producers));
        while let Some(due_ns) = self.next_batch(schedule.as_mut()) {
            let measured = {
                let mut produced = self.produced();
                let measured = produced.measured(&due_ns);
                produced.sent += measured;
                measured
            };

            partition = (partition + 1) % partitions;
            let sent = self.send(&mut producer, partition, &due_ns);
            let now_ns = self.now_ns();
            match sent {
                Ok(()) => self.produced().complete(&due_ns, now_ns),
                Err(error) => {
                    self.produced().fail(measured, error.to_string());
                    sleep(RETRY_BACKOFF);
                }
            }
        }
        Ok(())
    }

    /// Waits until records are due and returns their due times, or `None` at the end. Without a
    /// schedule, a full batch is always due.
    fn next_batch(&self, schedule: Option<&mut Schedule>) -> Option<Vec<u64>> {
        let limit = (BATCH_BYTES_MAX / (self.load.record_bytes + RECORD_OVERHEAD_BYTES)).max(1);
        let now_ns = self.now_ns();
        let due_ns = match schedule {
            None if now_ns < self.window.end => vec![now_ns; limit],
            Some(schedule) if schedule.next_due_ns() < self.window.end => {
                sleep(Duration::from_nanos(
                    schedule.next_due_ns().saturating_sub(now_ns),
                ));

                // `take_due` excludes its limit, so add 1 ns to include a record that is due right
                // now.
                schedule.take_due((self.now_ns() + 1).min(self.window.end), limit)
            }
            _ => return None,
        };

        if self.is_stopped.load(Ordering::SeqCst) {
            return None;
        }
        Some(due_ns)
    }

    /// Sends one batch and waits for its acknowledgement.
    fn send(
        &self,
        producer: &mut Producer<Thread>,
        partition: i32,
        due_ns: &[u64],
    ) -> Result<(), Error> {
        // Without cached metadata, `Producer::send` could auto-create the topic again after its
        // deletion.
        block_on(producer.client().topic(&self.topic))?;

        let mut record = Record {
            timestamp: now_ms(),
            value: Some(self.value.clone()),
            ..Record::default()
        };
        for due_ns in due_ns {
            if self.load.consumes {
                let stamped = [&due_ns.to_be_bytes()[..], &self.value[STAMP_BYTES..]].concat();
                record.value = Some(stamped.into());
            }
            block_on(producer.send(&self.topic, Some(partition), &record))?;
        }
        block_on(producer.flush()).map(drop)
    }

    /// Consumes the partitions that broker `leader` leads now, until the benchmark stops. Each
    /// broker has its own consumer, because a fetch that waits at one broker would delay the
    /// records of the others.
    pub(super) fn consume(&self, leaders: &[i32], leader: i32) -> anyhow::Result<()> {
        let (client, _) = self.connect()?;
        let mut consumer = Consumer::new(client);
        for (partition, _) in (0..).zip(leaders).filter(|(_, id)| **id == leader) {
            consumer.assign(&self.topic, partition, 0);
        }
        block_on(consumer.poll(Duration::ZERO))?;
        self.ready.fetch_add(1, Ordering::SeqCst);
        self.start.wait();

        while !self.is_stopped.load(Ordering::SeqCst) {
            let polled = block_on(consumer.poll(FETCH_WAIT));
            let now_ns = self.now_ns();
            match polled {
                Ok(fetched) => {
                    let records = fetched.iter().flat_map(|fetched| &fetched.records);
                    let stamps = records.filter_map(|record| record.value.as_ref()?.first_chunk());
                    let due_ns = stamps.map(|stamp| u64::from_be_bytes(*stamp));
                    let due_ns: Vec<u64> = due_ns.filter(|ns| *ns != NOT_MEASURED).collect();
                    self.consumed().complete(&due_ns, now_ns);
                }
                Err(error) => {
                    // Errors during the warm-up are not counted.
                    if now_ns >= self.window.start {
                        self.consumed().fail(1, error.to_string());
                    }
                    sleep(RETRY_BACKOFF);
                }
            }
        }
        Ok(())
    }

    /// Returns the leader of each partition, once all have one.
    pub(super) fn leaders(&self) -> anyhow::Result<Vec<i32>> {
        let (_, topic) = self.connect()?;
        Ok(topic
            .partitions
            .iter()
            .filter_map(|partition| partition.leader)
            .collect())
    }
}

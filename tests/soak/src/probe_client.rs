//! The well-behaved client: one idempotent acks=all producer and one tail consumer per partition.
//!
//! Each producer sends one record at a time, a few hundred per second, and measures acknowledgement
//! latency. Each consumer measures end-to-end latency. It reads from offset 0 and checks that every
//! record appears exactly once, in order, at its acknowledged offset.

use std::io;
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use tailwater_record::{HEADER_BYTES, RecordIter, batches};

use crate::frames::{self, PARTITIONS, PROBE_TOPIC, ResponseReader};
use crate::latencies::Latencies;
use crate::stall::PendingRequest;
use crate::{Failure, lock};

/// Send interval. A producer also waits for the previous acknowledgement.
const INTERVAL: Duration = Duration::from_millis(4);
/// Name of the client's threads.
pub(crate) const CLIENT_THREADS: &str = "probe-client";
const FETCH_WAIT_MS: i32 = 500;
/// Timeout for a consumer to read the remaining records when the run finishes.
const END_MAX: Duration = Duration::from_secs(60);

/// The client's measurements since they were last taken.
#[derive(Debug, Default)]
pub(crate) struct ClientStats {
    pub(crate) acknowledged: u64,
    pub(crate) produce: Latencies,
    pub(crate) consume: Latencies,
}

/// State shared by the client's threads.
struct Shared {
    began: Instant,
    stop: AtomicBool,
    stats: Mutex<ClientStats>,
    /// For each partition, the acknowledged offsets, indexed by record number.
    acknowledged: [Mutex<Vec<i64>>; PARTITIONS as usize],
    total: AtomicU64,
}

/// The running well-behaved client.
pub(crate) struct ProbeClient {
    shared: Arc<Shared>,
    producers: Vec<JoinHandle<Result<(), Failure>>>,
    consumers: Vec<JoinHandle<Result<u64, Failure>>>,
    waits: Vec<Arc<PendingRequest>>,
    /// The entries of `waits` that belong to producers.
    unacknowledged: Vec<Arc<PendingRequest>>,
}

fn named<T: Send + 'static>(
    run: impl FnOnce() -> T + Send + 'static,
) -> Result<JoinHandle<T>, Failure> {
    let thread = thread::Builder::new().name(CLIENT_THREADS.to_owned());
    thread
        .spawn(run)
        .map_err(|error| format!("spawning a thread: {error}"))
}

impl ProbeClient {
    pub(crate) fn start(addr: SocketAddr) -> Result<Self, Failure> {
        let shared = Arc::new(Shared {
            began: Instant::now(),
            stop: AtomicBool::new(false),
            stats: Mutex::default(),
            acknowledged: Default::default(),
            total: AtomicU64::new(0),
        });
        let mut producers = Vec::new();
        let mut consumers = Vec::new();
        let mut waits = Vec::new();
        let mut unacknowledged = Vec::new();
        for partition in 0..PARTITIONS {
            let producer = Producer::new(addr, partition, Arc::clone(&shared))
                .map_err(|error| format!("starting the well-behaved producer: {error}"))?;
            waits.push(Arc::clone(&producer.waits));
            unacknowledged.push(Arc::clone(&producer.waits));
            producers.push(named(move || producer.run())?);
            let consumer = Consumer::new(addr, partition, Arc::clone(&shared))
                .map_err(|error| format!("starting the well-behaved consumer: {error}"))?;
            waits.push(Arc::clone(&consumer.waits));
            consumers.push(named(move || consumer.run())?);
        }
        Ok(Self {
            shared,
            producers,
            consumers,
            waits,
            unacknowledged,
        })
    }

    /// Returns the pending-request state of each connection.
    pub(crate) fn waits(&self) -> Vec<Arc<PendingRequest>> {
        self.waits.clone()
    }

    /// Returns the measurements since the last call, including the current age of unacknowledged
    /// produce requests.
    pub(crate) fn take(&self) -> ClientStats {
        let mut stats = std::mem::take(&mut *lock(&self.shared.stats));
        for since in self.unacknowledged.iter().filter_map(|waits| waits.since()) {
            stats.produce.push(since.elapsed());
        }
        stats
    }

    /// Stops the client and checks that every acknowledged record was read back.
    pub(crate) fn stop(self) -> Result<ClientStats, Failure> {
        self.shared.stop.store(true, Ordering::Relaxed);
        for producer in self.producers {
            producer.join().map_err(|_| "a producer panicked")??;
        }
        let mut read = 0;
        for consumer in self.consumers {
            read += consumer.join().map_err(|_| "a consumer panicked")??;
        }
        let acknowledged = self.shared.total.load(Ordering::Relaxed);
        if read != acknowledged || acknowledged == 0 {
            return Err(format!("{acknowledged} acknowledged, {read} read back"));
        }
        Ok(ClientStats {
            acknowledged,
            ..ClientStats::default()
        })
    }
}

struct Producer {
    stream: TcpStream,
    partition: i32,
    id: i64,
    epoch: i16,
    shared: Arc<Shared>,
    waits: Arc<PendingRequest>,
}

impl Producer {
    fn new(addr: SocketAddr, partition: i32, shared: Arc<Shared>) -> io::Result<Self> {
        let mut stream = frames::connect(addr)?;
        let response = frames::call(&mut stream, &frames::init_producer_id())?;
        let mut response = ResponseReader(&response);
        response.i32()?;
        let code = response.i16()?;
        if code != 0 {
            return Err(io::Error::other(format!(
                "InitProducerId failed with error code {code}"
            )));
        }
        let id = response.i64()?;
        let epoch = response.i16()?;
        let name = format!("the producer of partition {partition}");
        let waits = PendingRequest::new(name, stream.local_addr()?);
        Ok(Self {
            stream,
            partition,
            id,
            epoch,
            shared,
            waits,
        })
    }

    fn run(mut self) -> Result<(), Failure> {
        let of = self.partition;
        let mut number = 0u32;
        let mut due = Instant::now();
        while !self.shared.stop.load(Ordering::Relaxed) {
            let sent = Instant::now();
            let offset = self
                .send(number, sent)
                .map_err(|error| format!("record {number} of partition {of}: {error}"))?;
            let index = usize::try_from(of).unwrap_or(0);
            lock(&self.shared.acknowledged[index]).push(offset);
            self.shared.total.fetch_add(1, Ordering::Relaxed);
            let mut stats = lock(&self.shared.stats);
            stats.acknowledged += 1;
            stats.produce.push(sent.elapsed());
            drop(stats);
            number += 1;
            due = (due + INTERVAL).max(Instant::now());
            thread::sleep(due.saturating_duration_since(Instant::now()).min(INTERVAL));
        }
        Ok(())
    }

    /// Sends a record that contains its number and send time, and returns its offset.
    fn send(&mut self, number: u32, sent: Instant) -> io::Result<i64> {
        let at = sent.duration_since(self.shared.began).as_nanos();
        let at = u64::try_from(at).unwrap_or(u64::MAX);
        let mut value = [0x5a; 100];
        value[..4].copy_from_slice(&number.to_be_bytes());
        value[4..12].copy_from_slice(&at.to_be_bytes());
        let sequence = i32::try_from(number).map_err(io::Error::other)?;
        let batch = frames::batch(&value, Some((self.id, self.epoch, sequence)));
        let request = frames::produce(PROBE_TOPIC, self.partition, &batch);
        let response = self
            .waits
            .during(|| frames::call(&mut self.stream, &request));
        frames::produced(&response?)
    }
}

struct Consumer {
    stream: TcpStream,
    partition: i32,
    shared: Arc<Shared>,
    waits: Arc<PendingRequest>,
    next: u32,
}

impl Consumer {
    fn new(addr: SocketAddr, partition: i32, shared: Arc<Shared>) -> io::Result<Self> {
        let stream = frames::connect(addr)?;
        let name = format!("the consumer of partition {partition}");
        let waits = PendingRequest::new(name, stream.local_addr()?);
        Ok(Self {
            stream,
            partition,
            shared,
            waits,
            next: 0,
        })
    }

    /// Consumes until the client stops and returns the number of records read.
    fn run(mut self) -> Result<u64, Failure> {
        let index = usize::try_from(self.partition).unwrap_or(0);
        let mut ends = None;
        loop {
            let request =
                frames::fetch(PROBE_TOPIC, self.partition, self.next.into(), FETCH_WAIT_MS);
            let response = self
                .waits
                .during(|| frames::call(&mut self.stream, &request))
                .map_err(|error| format!("fetching record {}: {error}", self.next))?;
            let records = frames::fetched(&response).map_err(|error| error.to_string())?;
            self.check(records)?;
            if !self.shared.stop.load(Ordering::Relaxed) {
                continue;
            }
            let sent = lock(&self.shared.acknowledged[index]).len();
            // The producer's last record may still be in flight.
            let until = *ends.get_or_insert_with(|| Instant::now() + END_MAX);
            if records.is_empty() && self.next as usize == sent {
                break;
            }
            if Instant::now() > until {
                return Err(format!("{sent} acknowledged, {} read", self.next));
            }
        }
        self.compare(&lock(&self.shared.acknowledged[index]))?;
        Ok(u64::from(self.next))
    }

    /// Checks that the records have consecutive numbers and offsets, and records their latency.
    fn check(&mut self, records: &[u8]) -> Result<(), Failure> {
        let broken = |what: String, next: u32| format!("expected record {next}, got: {what}");
        for batch in batches(records) {
            let batch = batch.map_err(|error| broken(error.to_string(), self.next))?;
            let payload = &records[batch.range.start + HEADER_BYTES..batch.range.end];
            for record in RecordIter::new(payload, batch.header.record_count) {
                let record = record.map_err(|error| broken(error.to_string(), self.next))?;
                let value = record.value.unwrap_or_default();
                let mut fields = ResponseReader(value);
                let number = fields.i32().map_err(|error| error.to_string())?;
                let at = fields.i64().map_err(|error| error.to_string())?;
                let offset = batch.header.base_offset + i64::from(record.offset_delta);
                if i64::from(number) != i64::from(self.next) || offset != i64::from(self.next) {
                    let found = format!("record {number} at offset {offset}");
                    return Err(broken(found, self.next));
                }
                let sent = Duration::from_nanos(u64::try_from(at).unwrap_or(0));
                let took = self.shared.began.elapsed().saturating_sub(sent);
                lock(&self.shared.stats).consume.push(took);
                self.next += 1;
            }
        }
        Ok(())
    }

    /// Checks that each record was acknowledged at the offset where it was read, which equals its
    /// number.
    fn compare(&self, acknowledged: &[i64]) -> Result<(), Failure> {
        for (number, offset) in acknowledged.iter().enumerate() {
            if i64::try_from(number) != Ok(*offset) {
                return Err(format!(
                    "record {number} was acknowledged at unexpected offset {offset}"
                ));
            }
        }
        Ok(())
    }
}

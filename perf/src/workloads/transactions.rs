//! Benchmarks transactions on Tailwater and on Kafka with and without an fsync per message. Measures transactions per
//! second, commit latency, and latency to a `read_committed` consumer.
//!
//! Clients use `transaction.version` 2, in which the first Produce adds its partition to the transaction. After
//! CONCURRENT_TRANSACTIONS they retry in 20 ms.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use tailwater_record::{BatchBuilder, NewRecord};

use super::blocking_connection::BlockingConnection;
use super::groups::{await_coordinator, make_topic};
use super::target::Target;
use super::transaction_frames as frames;
use super::{PartsPlan, ns};
use crate::clock::{now_ns, unix_ms};
use crate::frames::SplitMix64;
use crate::histogram::LatencyHistogram;
use crate::peers::Peer;
use crate::report::{number, percentiles};
use crate::table::Table;

const PRODUCERS: [usize; 2] = [1, 50];
const RECORDS: [usize; 3] = [1, 10, 100];
const VALUE_BYTES: usize = 100;
const PARTITIONS: usize = 8;
/// Number of interleaved rounds.
const ROUNDS: usize = 3;
const ROUND_S: u64 = 2;
/// The topic name that [`make_topic`] produces.
const TOPIC: &str = "parts-transactions";
/// The partition that the consumer reads.
const READ: i32 = 0;
/// COORDINATOR_LOAD_IN_PROGRESS, COORDINATOR_NOT_AVAILABLE, NOT_COORDINATOR, CONCURRENT_TRANSACTIONS.
const RETRIABLE_ERRORS: [i16; 4] = [14, 15, 16, 51];
const READY_MAX: Duration = Duration::from_secs(60);
const RETRY_BACKOFF: Duration = Duration::from_millis(20);

/// A broker and its name in the result tables.
struct Side {
    name: &'static str,
    addr: SocketAddr,
}

#[derive(Default)]
struct Measured {
    count: u64,
    seconds: f64,
    ends: LatencyHistogram,
}

/// Benchmarks all brokers in interleaved rounds.
pub fn measure(plan: &PartsPlan) {
    let (flushed, plain) = (plan.scratch(), plan.scratch());
    let flushing = ["log.flush.interval.messages=1"];
    let kafka = |dir: &tempfile::TempDir, configs: &[&str]| {
        Peer::kafka(dir.path(), plan.broker_cpu, configs).expect("Kafka starts")
    };
    let (flushed, plain) = (kafka(&flushed, &flushing), kafka(&plain, &[]));
    let ours = Target::one_shard(plan);
    let side = |name, addr| Side { name, addr };
    let sides = [
        side("Tailwater", ours.broker.addr),
        side("Kafka, flush.messages=1", flushed.addr),
        side("Kafka, no fsync", plain.addr),
    ];
    plan.as_client(|| {
        for side in &sides {
            await_coordinator(side.addr);
            make_topic(side.addr, "transactions", PARTITIONS);
            // The first transactions create the transaction state topic and warm up the JVM.
            rate(side, 1, 1, plan.duration(5));
        }
        rates(plan, &sides);
        readers(plan, &sides);
    });
}

fn rates(plan: &PartsPlan, sides: &[Side]) {
    println!(
        "\nAll on core {}; records of {VALUE_BYTES} bytes",
        plan.broker_cpu
    );
    let names = sides.iter().map(|side| side.name);
    let mut columns = vec!["producers", "records"];
    columns.extend(names.clone());
    columns.extend([
        "vs Kafka with fsync",
        "vs Kafka",
        "commit, us: p50 / p99 / p99.9",
    ]);
    let mut table = Table::new(&columns);
    for producers in PRODUCERS {
        for records in RECORDS {
            let mut all: Vec<Measured> = sides.iter().map(|_| Measured::default()).collect();
            for _ in 0..ROUNDS {
                for (side, sum) in sides.iter().zip(&mut all) {
                    let round = rate(side, producers, records, plan.duration(ROUND_S));
                    sum.count += round.count;
                    sum.seconds += round.seconds;
                    sum.ends.merge(&round.ends);
                }
            }
            let rates: Vec<f64> = all
                .iter()
                .map(|one| one.count as f64 / one.seconds)
                .collect();
            let mut cells = vec![producers.to_string(), records.to_string()];
            cells.extend(rates.iter().map(|rate| number(*rate)));
            cells.extend(rates.iter().skip(1).map(|other| number(rates[0] / other)));
            cells.push(percentiles(&all[0].ends));
            table.row(&cells);
        }
    }
}

/// Runs `producers` concurrent producers, each committing transactions back to back.
fn rate(side: &Side, producers: usize, records: usize, duration: Duration) -> Measured {
    let began = Instant::now();
    let mut sum = Measured::default();
    std::thread::scope(|scope| {
        let own = |index: usize| {
            scope.spawn(move || {
                let name = format!("perf-{index}");
                let mut producer = Producer::begin(side.addr, &name, index as u64);
                let partition =
                    i32::try_from(index % PARTITIONS).expect("the count fits the integer type");
                let mut ends = LatencyHistogram::default();
                while began.elapsed() < duration {
                    producer.produce(partition, records);
                    let requested = Instant::now();
                    producer.commit();
                    ends.record(ns(requested.elapsed()));
                }
                ends
            })
        };
        let running: Vec<_> = (0..producers).map(own).collect();
        for producer in running {
            sum.ends.merge(&producer.join().expect("a producer"));
        }
    });
    sum.count = sum.ends.len();
    sum.seconds = began.elapsed().as_secs_f64();
    sum
}

/// Measures the time from sending a record until a `read_committed` consumer receives it, with one record per
/// transaction.
fn readers(plan: &PartsPlan, sides: &[Side]) {
    let mut table = Table::new(&[
        "",
        "from send to a read_committed reader, us: p50 / p99 / p99.9",
    ]);
    let mut all: Vec<LatencyHistogram> =
        sides.iter().map(|_| LatencyHistogram::default()).collect();
    for _ in 0..ROUNDS {
        for (side, times) in sides.iter().zip(&mut all) {
            times.merge(&read(side, plan.duration(ROUND_S)));
        }
    }
    for (side, times) in sides.iter().zip(&all) {
        table.row(&[side.name.to_owned(), percentiles(times)]);
    }
}

fn read(side: &Side, duration: Duration) -> LatencyHistogram {
    let mut producer = Producer::begin(side.addr, "perf-read", 0);
    let mut reader =
        BlockingConnection::open(side.addr).expect("the broker accepts the connection or request");
    let (began, mut times, mut offset) = (Instant::now(), LatencyHistogram::default(), 0);
    while began.elapsed() < duration {
        let sent = now_ns();
        // Send the fetch first, so that it is already waiting when the record arrives.
        reader
            .send(&mut frames::fetch(TOPIC, READ, offset))
            .expect("the fetch is sent");
        producer.produce(READ, 1);
        producer.commit();
        loop {
            let response = reader.receive().expect("the broker responds");
            let fetched = frames::fetched(&response);
            offset = fetched.next.unwrap_or(offset);
            if fetched.has_records {
                break;
            }
            // The response was empty or had only transaction markers.
            reader
                .send(&mut frames::fetch(TOPIC, READ, offset))
                .expect("the fetch is sent");
        }
        times.record(now_ns() - sent);
    }
    times
}

/// A transactional producer.
struct Producer {
    line: BlockingConnection,
    id: String,
    given: (i64, i16),
    noise: SplitMix64,
}

impl Producer {
    fn begin(addr: SocketAddr, id: &str, seed: u64) -> Self {
        let mut producer = Self {
            line: BlockingConnection::open(addr)
                .expect("the broker accepts the connection or request"),
            id: id.to_owned(),
            given: (-1, -1),
            noise: SplitMix64::new(seed),
        };
        let find = frames::find_coordinator(id);
        producer.until_ready(find, |response| (frames::found(response), ()));
        producer.given = producer.until_ready(frames::init(id), frames::initialised);
        producer
    }

    /// Sends a request, retrying while it fails with a retriable error.
    fn until_ready<T>(&mut self, frame: Vec<u8>, read: impl Fn(&[u8]) -> (i16, T)) -> T {
        let began = Instant::now();
        loop {
            let response = self.line.call(frame.clone()).expect("the broker responds");
            match read(&response) {
                (0, value) => return value,
                (error, _) if RETRIABLE_ERRORS.contains(&error) && began.elapsed() < READY_MAX => {
                    std::thread::sleep(RETRY_BACKOFF);
                }
                (error, _) => panic!(
                    "request for transactional id {} failed with error code {error}",
                    self.id
                ),
            }
        }
    }

    /// Produces one batch, which starts the transaction.
    fn produce(&mut self, partition: i32, records: usize) {
        let (id, epoch) = self.given;
        let mut batch = BatchBuilder::new();
        for _ in 0..records {
            batch.push(NewRecord {
                timestamp: unix_ms(),
                value: Some(&self.noise.bytes(VALUE_BYTES)),
                ..NewRecord::default()
            });
        }
        let batch = batch.producer(id, epoch, 0).transactional(true).build();
        let frame = frames::produce(&self.id, TOPIC, partition, &batch);
        self.until_ready(frame, |response| (frames::produced(response), ()));
    }

    fn commit(&mut self) {
        let frame = frames::end(&self.id, self.given);
        self.given = self.until_ready(frame, frames::ended);
    }
}

//! Memory limits of the built broker under overload. Resident memory must stay within `--memory`
//! plus the overhead documented in `docs/tuning.md`, backpressure must show in the
//! counters, and well-behaved clients must not be rejected.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::{Resource, Signal, getrlimit, kill_process, setrlimit};
use socket2::{Domain, Socket, Type};

use crate::common::clients::Admin;
use crate::common::raw::{self, Numbers};
use crate::common::watch::PeakMemoryMonitor;
use crate::common::{Broker, DEADLINE, Options, eventually, scratch};

const MIB: u64 = 1 << 20;
const MEMORY_BYTES: u64 = 64 * MIB;

/// The allowed memory per idle connection.
const IDLE_CONNECTION_BYTES: u64 = 8 * 1024;
/// The allowed memory per active connection: a partial small frame, read-ahead, a small response
/// and its task.
const CONNECTION_BYTES: u64 = 48 * 1024;
/// The allowed memory per non-empty partition.
const PARTITION_BYTES: u64 = 4 * 1024;

/// A broker with a small memory limit that logs its counters.
struct Target {
    _dir: tempfile::TempDir,
    broker: Broker,
    log: PathBuf,
    at_start: u64,
}

impl Target {
    fn new(change: impl FnOnce(Options) -> Options) -> Self {
        let mut limit = getrlimit(Resource::Nofile);
        limit.current = limit.maximum;
        setrlimit(Resource::Nofile, limit).expect("the open file limit can be raised");
        let dir = scratch();
        let log = dir.path().join("log");
        let options = Options::new(&dir.path().join("data"))
            .flag("--memory", "64MiB")
            .log(&log, "warn,tailwater::counters=info");
        let broker = change(options).start();
        let at_start = broker.resident_bytes();
        Self {
            _dir: dir,
            broker,
            log,
            at_start,
        }
    }

    /// Returns the current value of the named counter.
    fn counted(&self, name: &str) -> u64 {
        fs::write(&self.log, "").expect("emptied");
        kill_process(self.broker.pid(), Signal::USR1).expect("the broker is running");
        let reported = eventually("the counters", || {
            let text = fs::read_to_string(&self.log).ok()?;
            let (_, reported) = text.split_once("counters since startup:\n")?;
            reported.contains("wal_writes").then(|| reported.to_owned())
        });
        let mut lines = reported.lines().filter_map(|line| line.split_once(' '));
        let line = lines.find(|(said, _)| *said == name);
        line.and_then(|(_, number)| number.parse().ok())
            .unwrap_or(0)
    }

    /// Opens a connection on which the kernel buffers few unread bytes. With loopback's segment
    /// size it would buffer megabytes, which the broker has to generate before a response stays in
    /// its own memory.
    fn connect_with_small_buffers(&self) -> TcpStream {
        let address = self.broker.addr;
        let socket =
            Socket::new(Domain::for_address(address), Type::STREAM, None).expect("a socket");
        socket.set_tcp_mss(1460).expect("a segment size");
        socket.set_recv_buffer_size(4096).expect("a buffer size");
        socket.set_read_timeout(Some(DEADLINE)).expect("a timeout");
        socket
            .connect(&address.into())
            .expect("the broker accepts the connection");
        socket.into()
    }

    /// Asserts that a produce on a new connection is acknowledged.
    fn serves(&self, topic: &str) {
        let request = raw::produce(topic, 0, -1, &raw::batch(b"a value"));
        let response = raw::call(&mut self.broker.connect(), &request).expect("a response");
        assert_eq!(raw::produce_error(&response, topic), 0);
    }

    /// Asserts that the peak resident memory `peak` exceeds the resident memory at startup by at
    /// most `--memory` plus `more` bytes.
    fn bounded(&self, what: &str, peak: u64, more: u64) {
        let bound = self.at_start + MEMORY_BYTES + more;
        let peak = peak / MIB;
        let bound = bound / MIB;
        println!(
            "{what}: {} MiB at startup, peak {peak}, limit {bound}",
            self.at_start / MIB
        );
        assert!(peak <= bound, "{what}: {peak} MiB, limit {bound}");
    }
}

#[test]
fn fast_producers_get_backpressure_and_all_acks() {
    let target = Target::new(|options| options.flag("--wal-size", "32MiB"));
    Admin::new(&target.broker.bootstrap()).create("t", 2, &[]);
    let watched = PeakMemoryMonitor::new(&target.broker);
    const PRODUCERS: usize = 24;
    const EACH: usize = 12;
    // Each producer pipelines 12 MB without waiting for responses: 288 MB in total, against 16 MB
    // of request memory.
    let produce = |number: usize| {
        let mut stream = target.broker.connect();
        thread::spawn(move || {
            let value = Numbers(number as u64 + 1).bytes(1_000_000);
            let partition = i32::from(number % 2 == 1);
            let request = raw::produce("t", partition, -1, &raw::batch(&value));
            let mut writer = stream.try_clone().expect("a clone");
            let sends = thread::spawn(move || {
                for _ in 0..EACH {
                    writer.write_all(&request).expect("sent");
                }
            });
            for _ in 0..EACH {
                let response = raw::read_frame(&mut stream).expect("a response");
                assert_eq!(raw::produce_error(&response, "t"), 0);
            }
            sends.join().expect("sent");
        })
    };
    let producers: Vec<_> = (0..PRODUCERS).map(produce).collect();
    for producer in producers {
        producer.join().expect("all acknowledged");
    }
    target.bounded(
        "faster than the disk",
        watched.peak(),
        PRODUCERS as u64 * CONNECTION_BYTES,
    );
    let waits = target.counted("backpressure_waits_request_memory");
    assert!(waits > 0, "backpressure should be counted");
    println!(
        "{waits} requests waited for memory, {} appends waited for WAL space",
        target.counted("backpressure_waits_wal_space")
    );
    target.broker.stop_cleanly();
}

/// Writes as much of `bytes` as the socket accepts without blocking.
fn send_some(stream: &mut TcpStream, bytes: &[u8]) {
    stream
        .set_nonblocking(true)
        .expect("the blocking mode can be set");
    let _ = stream.write(bytes);
    stream
        .set_nonblocking(false)
        .expect("the blocking mode can be set");
}

#[test]
fn partial_large_frames_stay_within_budget_without_starving_clients() {
    let mut target = Target::new(|options| options);
    Admin::new(&target.broker.bootstrap()).create("t", 1, &[]);
    let watched = PeakMemoryMonitor::new(&target.broker);
    const WRITERS: usize = 3_000;
    let writer = |number: usize| {
        let mut stream = target.broker.connect();
        let announced = [7_000_000i32, 1_000_000, 100_000, 16_000][number % 4];
        let sent = [1, 4_000, 15_000, 40_000][number / 4 % 4];
        let mut bytes = announced.to_be_bytes().to_vec();
        bytes.resize(4 + sent.min(announced as usize - 1), 0);
        send_some(&mut stream, &bytes);
        stream
    };
    let half: Vec<TcpStream> = (0..WRITERS).map(writer).collect();
    for _ in 0..20 {
        target.serves("t");
    }
    // A large request must also be served, however many connections are queued before it.
    let request = raw::produce("t", 0, -1, &raw::batch(&Numbers(1).bytes(900_000)));
    let response = raw::call(&mut target.broker.connect(), &request).expect("a response");
    assert_eq!(raw::produce_error(&response, "t"), 0);
    target.bounded(
        "partial frames",
        watched.peak(),
        WRITERS as u64 * CONNECTION_BYTES,
    );
    assert!(target.counted("backpressure_waits_request_memory") > 0);
    assert!(
        target.counted("connections_closed_request_memory") > 0,
        "stalled connections should have been closed"
    );
    drop(half);
    assert!(target.broker.is_running());
    target.broker.stop_cleanly();
}

#[test]
fn slow_consumers_wait_for_memory_without_blocking_producer() {
    let target = Target::new(|options| options);
    Admin::new(&target.broker.bootstrap()).create("t", 1, &[]);
    let request = raw::produce("t", 0, -1, &raw::batch(&Numbers(1).bytes(900_000)));
    let mut producer = target.broker.connect();
    let mut produce = || {
        let response = raw::call(&mut producer, &request).expect("a response");
        assert_eq!(raw::produce_error(&response, "t"), 0);
    };
    (0..20).for_each(|_| produce());
    let watched = PeakMemoryMonitor::new(&target.broker);
    const CONSUMERS: usize = 200;
    let asks: Vec<u8> = (0..20)
        .flat_map(|offset| raw::fetch("t", 0, offset, 0))
        .collect();
    let consumer = |_| {
        let mut stream = target.broker.connect();
        stream.write_all(&asks).expect("sent");
        stream
            .set_nonblocking(true)
            .expect("the blocking mode can be set");
        stream
    };
    let mut consumers: Vec<TcpStream> = (0..CONSUMERS).map(consumer).collect();
    // Each consumer reads only 4 kB for every 900 kB batch produced.
    for _ in 0..60 {
        produce();
        for stream in &mut consumers {
            let _ = stream.read(&mut [0; 4096]);
        }
    }
    target.bounded(
        "slower than the producer",
        watched.peak(),
        CONSUMERS as u64 * CONNECTION_BYTES,
    );
    assert!(target.counted("backpressure_waits_response_memory") > 0);
    drop(consumers);
    target.broker.stop_cleanly();
}

#[test]
fn large_metadata_responses_stay_within_budget() {
    let target = Target::new(|options| options);
    let admin = Admin::new(&target.broker.bootstrap());
    for number in 0..5 {
        admin.create(&format!("wide-{number}"), 2_000, &[]);
    }
    let before = target.broker.resident_bytes() - target.at_start;
    let watched = PeakMemoryMonitor::new(&target.broker);
    // Each response is about 300 kB, so these requests total 30 GB.
    const ASKERS: usize = 1_000;
    let all = raw::request(raw::METADATA, 1, 1, &(-1i32).to_be_bytes()).repeat(100);
    let ask = |_| {
        let mut stream = target.connect_with_small_buffers();
        send_some(&mut stream, &all);
        stream
    };
    let mut stuck: Vec<TcpStream> = (0..ASKERS).map(ask).collect();
    for _ in 0..20 {
        target.serves("wide-0");
    }
    // Small requests have priority, so the Metadata requests may not have reached the memory limit
    // yet.
    eventually("responses wait for memory", || {
        (target.counted("backpressure_waits_response_memory") > 0).then_some(())
    });
    target.bounded(
        "unread Metadata responses",
        watched.peak(),
        before + ASKERS as u64 * CONNECTION_BYTES,
    );
    // A client that does read eventually gets its full response.
    let one = raw::request(raw::METADATA, 1, 1, &(-1i32).to_be_bytes());
    // The responses ahead of it take an unoptimized broker about half a minute of CPU time.
    let mut reader = target.broker.connect();
    reader
        .set_read_timeout(Some(10 * DEADLINE))
        .expect("a timeout");
    let response = raw::call(&mut reader, &one).expect("a response");
    assert!(response.len() > 200_000, "{}", response.len());
    let _ = stuck[0].read(&mut [0; 100]);
    drop(stuck);
    target.broker.stop_cleanly();
}

#[test]
fn five_thousand_connections_stay_within_documented_memory() {
    let target = Target::new(|options| options);
    Admin::new(&target.broker.bootstrap()).create("t", 2, &[]);
    const CONNECTIONS: usize = 5_000;
    let before = target.broker.resident_bytes();
    let mut open: Vec<TcpStream> = (0..CONNECTIONS).map(|_| target.broker.connect()).collect();
    target.serves("t");
    let idle = target.broker.resident_bytes().saturating_sub(before);
    println!("an idle connection: {} bytes", idle / CONNECTIONS as u64);
    assert!(idle <= CONNECTIONS as u64 * IDLE_CONNECTION_BYTES);
    let watched = PeakMemoryMonitor::new(&target.broker);
    for round in 0..2 {
        for (number, stream) in open.iter_mut().enumerate() {
            let partition = i32::from((number + round) % 2 == 1);
            let request = raw::produce("t", partition, -1, &raw::batch(&[7; 500]));
            stream.write_all(&request).expect("sent");
        }
        for stream in &mut open {
            let response = raw::read_frame(stream).expect("a response");
            assert_eq!(raw::produce_error(&response, "t"), 0);
        }
    }
    target.bounded(
        "5,000 connections",
        watched.peak(),
        CONNECTIONS as u64 * IDLE_CONNECTION_BYTES,
    );
    drop(open);
    target.broker.stop_cleanly();
}

#[test]
fn ten_thousand_partitions_stay_within_documented_memory() {
    let target = Target::new(|options| options);
    let admin = Admin::new(&target.broker.bootstrap());
    const TOPICS: usize = 10;
    const EACH: i32 = 1_000;
    for topic in 0..TOPICS {
        admin.create(&format!("many-{topic}"), EACH, &[]);
    }
    let watched = PeakMemoryMonitor::new(&target.broker);
    let batch = raw::batch(&[7; 1_000]);
    let writers: Vec<_> = (0..TOPICS)
        .map(|topic| {
            let mut stream = target.broker.connect();
            let batch = batch.clone();
            thread::spawn(move || {
                let name = format!("many-{topic}");
                for _ in 0..2 {
                    for first in (0..EACH).step_by(50) {
                        let request: Vec<u8> = (first..first + 50)
                            .flat_map(|partition| raw::produce(&name, partition, -1, &batch))
                            .collect();
                        stream.write_all(&request).expect("sent");
                        for _ in 0..50 {
                            let response = raw::read_frame(&mut stream).expect("a response");
                            assert_eq!(raw::produce_error(&response, &name), 0);
                        }
                    }
                }
            })
        })
        .collect();
    for writer in writers {
        writer.join().expect("all acknowledged");
    }
    let partitions = TOPICS as u64 * u64::try_from(EACH).expect("positive");
    target.bounded(
        "10,000 partitions",
        watched.peak(),
        partitions * PARTITION_BYTES,
    );
    target.broker.stop_cleanly();
}

/// Sends requests on all `streams` and discards the responses until `stop` is set.
fn flood(mut streams: Vec<TcpStream>, stop: &AtomicBool) {
    let requests = raw::request(raw::API_VERSIONS, 0, 1, &[]).repeat(100);
    let mut sent = vec![0; streams.len()];
    let mut responses = vec![0; 64 * 1024];
    for stream in &streams {
        stream
            .set_nonblocking(true)
            .expect("the blocking mode can be set");
    }
    while !stop.load(Ordering::Relaxed) {
        for (stream, sent) in streams.iter_mut().zip(&mut sent) {
            *sent += stream.write(&requests[*sent..]).unwrap_or(0);
            *sent %= requests.len();
            let _ = stream.read(&mut responses);
        }
    }
}

/// Regression test. The executor polls for I/O when its tasks are idle, or else every 100 ms. A
/// connection task that kept waking itself used to delay every I/O step of all other clients by 100
/// ms.
#[test]
fn request_flood_does_not_starve_io_polling() {
    let target = Target::new(|options| options);
    Admin::new(&target.broker.bootstrap()).create("t", 2, &[]);
    let stop = Arc::new(AtomicBool::new(false));
    let streams = (0..40).map(|_| target.broker.connect()).collect();
    let sender = {
        let stop = Arc::clone(&stop);
        thread::spawn(move || flood(streams, &stop))
    };
    let mut stream = target.broker.connect();
    let times = (0..30).map(|number| {
        let request = raw::produce("t", number % 2, -1, &raw::batch(b"a value"));
        let began = Instant::now();
        let response = raw::call(&mut stream, &request).expect("a response");
        assert_eq!(raw::produce_error(&response, "t"), 0);
        began.elapsed()
    });
    let mut times: Vec<_> = times.collect();
    times.sort_unstable();
    stop.store(true, Ordering::Relaxed);
    sender.join().expect("the thread finishes");
    println!(
        "fastest, median, slowest: {:?}, {:?}, {:?}",
        times[0], times[15], times[29]
    );
    // A produce needs several I/O polls, so when polling was starved even the fastest produce took
    // at least 300 ms on an idle machine.
    assert!(times[0] < Duration::from_millis(100), "{times:?}");
    target.broker.stop_cleanly();
}

#[test]
fn connections_cannot_exhaust_descriptors_reserved_for_logs() {
    let target = Target::new(|mut options| {
        options.runner = &["prlimit", "--nofile=664:664"];
        options
    });
    Admin::new(&target.broker.bootstrap()).create("t", 2, &[]);
    let request = raw::request(raw::API_VERSIONS, 0, 1, &[]);
    let mut open = Vec::new();
    let mut rejected = 0;
    for _ in 0..300 {
        let mut stream = target.broker.connect();
        match raw::call(&mut stream, &request) {
            Ok(_) => open.push(stream),
            Err(_) => rejected += 1,
        }
    }
    // With two shards, the broker reserves 514 file descriptors for itself.
    assert!(
        (100..=150).contains(&open.len()),
        "{} connections accepted",
        open.len()
    );
    assert!(rejected >= 150);
    assert!(target.broker.descriptors() < 300);
    // Accepted connections are served while others are rejected, and closing some frees their
    // slots.
    let produce = raw::produce("t", 0, -1, &raw::batch(b"a value"));
    let response = raw::call(&mut open[0], &produce).expect("a response");
    assert_eq!(raw::produce_error(&response, "t"), 0);
    open.truncate(10);
    eventually("a free connection slot", || {
        raw::call(&mut target.broker.connect(), &request).ok()
    });
    assert!(target.counted("connections_rejected_max_connections") >= 150);
    drop(open);
    target.broker.stop_cleanly();
}

//! Prints diagnostics when the well-behaved client waits too long for a response: the socket queues
//! (an unread request or an unsent response), the broker's counters and its shards' CPU use. They
//! are printed immediately, because that state is gone by the time the run fails.

use std::fs;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use crate::broker::CounterReader;
use crate::lock;
use crate::scheduler::SchedulerStats;

/// Wait time after which a stall is reported.
const STALL: Duration = Duration::from_secs(10);
/// Interval between checks.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of stall reports, so that a broken run does not flood the output.
const REPORTS_MAX: usize = 4;

/// One connection of the well-behaved client, with the start time of its pending request.
pub(crate) struct PendingRequest {
    name: String,
    local: SocketAddr,
    since: Mutex<Option<Instant>>,
}

impl PendingRequest {
    pub(crate) fn new(name: String, local: SocketAddr) -> Arc<Self> {
        Arc::new(Self {
            name,
            local,
            since: Mutex::default(),
        })
    }

    /// Runs `call` and marks the connection as waiting meanwhile.
    pub(crate) fn during<T>(&self, call: impl FnOnce() -> T) -> T {
        self.set(Some(Instant::now()));
        let done = call();
        self.set(None);
        done
    }

    fn set(&self, since: Option<Instant>) {
        *lock(&self.since) = since;
    }

    /// Returns when the pending request started, if there is one.
    pub(crate) fn since(&self) -> Option<Instant> {
        *lock(&self.since)
    }
}

/// A thread that checks all connections for stalls until it is dropped.
pub(crate) struct StallMonitor {
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl StallMonitor {
    pub(crate) fn start(counter_reader: CounterReader, all: Vec<Arc<PendingRequest>>) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let thread = thread::spawn(move || {
            // Report each stall once, identified by its connection and start time.
            let mut reported: Vec<(usize, Instant)> = Vec::new();
            while !stopped.load(Ordering::Relaxed) && reported.len() < REPORTS_MAX {
                for (index, waits) in all.iter().enumerate() {
                    let Some(since) = waits.since() else { continue };
                    if since.elapsed() >= STALL && !reported.contains(&(index, since)) {
                        reported.push((index, since));
                        print_diagnostics(&counter_reader, waits, since);
                    }
                }
                thread::park_timeout(POLL_INTERVAL);
            }
        });
        Self {
            stop,
            thread: Some(thread),
        }
    }
}

impl Drop for StallMonitor {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            thread.thread().unpark();
            let _ = thread.join();
        }
    }
}

fn print_diagnostics(counter_reader: &CounterReader, waits: &PendingRequest, since: Instant) {
    let shards = || SchedulerStats::of(counter_reader.process(), "shard-");
    let before = shards();
    thread::sleep(Duration::from_secs(1));
    let ran = shards().since(before);
    println!(
        "\nNO RESPONSE for {:.0} s: {} at {}",
        since.elapsed().as_secs_f64(),
        waits.name,
        waits.local
    );
    println!("the broker's shards during one second of the stall: {ran}");
    let sockets = fs::read_to_string("/proc/net/tcp").unwrap_or_default();
    for socket in queues(&sockets, waits.local.port()) {
        println!("{socket}");
    }
    let counters = counter_reader.counters().unwrap_or_else(|failure| failure);
    println!("broker counters: {counters}");
    println!("still waiting: {}", waits.since() == Some(since));
}

/// Describes the socket queues at both ends of the connection with client port `port`, from the
/// contents of `/proc/net/tcp`.
fn queues(listed: &str, port: u16) -> Vec<String> {
    let port_of = |address: &str| {
        let (_, port) = address.split_once(':')?;
        u16::from_str_radix(port, 16).ok()
    };
    let bytes = |hex: &str| u64::from_str_radix(hex, 16).ok();
    let line = |line: &str| {
        let mut words = line.split_whitespace().skip(1);
        let local = port_of(words.next()?)?;
        let remote = port_of(words.next()?)?;
        let state = words.next()?;
        let queued = words.next()?;
        let (unsent, unread) = queued.split_once(':')?;
        let end = match (local == port, remote == port) {
            (true, _) => "the client's end",
            (false, true) => "the broker's end",
            (false, false) => return None,
        };
        let unsent = bytes(unsent)?;
        let unread = bytes(unread)?;
        let state = if state == "01" { "established" } else { state };
        Some(format!(
            "{end}: {state}, {unsent} bytes in the send queue, {unread} bytes in the receive queue"
        ))
    };
    listed.lines().filter_map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_queues_of_both_ends_of_one_connection() {
        let listed = "\
  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode
   0: 0100007F:2384 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 1 1
   1: 0100007F:2384 0100007F:A001 01 00000000:000000B4 00:00000000 00000000     0        0 2 1
   2: 0100007F:A001 0100007F:2384 01 00000010:00000000 00:00000000 00000000     0        0 3 1
   3: 0100007F:2384 0100007F:A002 01 00000000:00000000 00:00000000 00000000     0        0 4 1
";
        assert_eq!(
            queues(listed, 0xa001),
            [
                "the broker's end: established, 0 bytes in the send queue, 180 bytes in the receive queue",
                "the client's end: established, 16 bytes in the send queue, 0 bytes in the receive queue",
            ]
        );
    }
}

//! Measures startup time, from exec to the first response.

use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

use super::blocking_connection::BlockingConnection;
use super::target::Target;
use super::{PartsPlan, frames, ns, options, responses};
use crate::control::ControlClient;
use crate::histogram::LatencyHistogram;
use crate::report::number;
use crate::table::Table;

const STARTS: usize = 21;
const RESTARTS: usize = 5;
/// Number of topics, each with `PARTITIONS` partitions.
const TOPICS: usize = 10;
const PARTITIONS: i32 = 1000;
const STARTED: Duration = Duration::from_millis(50);
const START_MAX: Duration = Duration::from_secs(60);

const TWO_SHARDS: [(&str, &str); 1] = [("--shards", "2")];

/// A started broker process, with the times to its first response and to its first topic metadata.
struct Started {
    child: Child,
    responded: Duration,
    described: Duration,
}

/// Starts a broker on `dir` and polls it until it responds.
fn start(dir: &Path, addr: SocketAddr, topic: Option<&str>) -> Started {
    let mut command = options(dir, &TWO_SHARDS).command(&addr.to_string());
    command.stdout(Stdio::null());
    let began = Instant::now();
    let mut child = command.spawn().expect("the binary starts");
    loop {
        let asked = ControlClient::open(addr).and_then(|mut control| {
            let responded = began.elapsed();
            if let Some(topic) = topic {
                control.leaders(topic)?;
            }
            Ok((responded, began.elapsed()))
        });
        if let Ok((responded, described)) = asked {
            return Started {
                child,
                responded,
                described,
            };
        }
        assert!(
            began.elapsed() < START_MAX,
            "timed out waiting for the broker"
        );
        assert!(
            matches!(child.try_wait(), Ok(None)),
            "the broker exited during startup"
        );
        std::thread::sleep(Duration::from_micros(200));
    }
}

/// Sends `signal` to the broker and returns how long it took to exit.
fn end(mut child: Child, signal: Signal) -> Duration {
    let asked = Instant::now();
    kill_process(Pid::from_child(&child), signal).expect("the broker is running");
    child.wait().expect("the process exits");
    asked.elapsed()
}

pub fn free_addr() -> SocketAddr {
    let listener = TcpListener::bind(SocketAddr::from(([127, 0, 0, 1], 0))).expect("a port");
    listener.local_addr().expect("an address")
}

/// Measures startup on an empty directory, and on an initialized directory with no data.
pub fn measure(plan: &PartsPlan) {
    let (addr, mut empty, mut again) = (
        free_addr(),
        LatencyHistogram::default(),
        LatencyHistogram::default(),
    );
    let mut stops = LatencyHistogram::default();
    for _ in 0..plan.count(STARTS) {
        let scratch = plan.scratch();
        let dir = scratch.path().join("data");
        let started = start(&dir, addr, None);
        empty.record(ns(started.responded));
        // Let startup finish first: a broker that is signalled during startup exits immediately.
        std::thread::sleep(STARTED);
        stops.record(ns(end(started.child, Signal::TERM)));
        let started = start(&dir, addr, None);
        again.record(ns(started.responded));
        end(started.child, Signal::KILL);
    }
    println!(
        "\nexec to first client connection, two shards, {} runs",
        empty.len()
    );
    let mut table = Table::new(&["", "median ms", "max ms", "goal ms"]);
    let mut row = |name: &str, times: &LatencyHistogram, goal: &str| {
        table.row(&[
            name.into(),
            number(times.us(0.5) / 1e3),
            number(times.max_us() / 1e3),
            goal.into(),
        ]);
    };
    row("on an empty directory", &empty, "50");
    row("on an initialized directory", &again, "");
    row("SIGTERM to exit", &stops, "1,000");
}

/// Measures restart time with 10,000 partitions that hold one record each.
pub fn restart(plan: &PartsPlan) {
    let topics: Vec<(String, i32)> = (0..TOPICS)
        .map(|index| (format!("restart-{index}"), PARTITIONS))
        .collect();
    let mut target = Target::start(plan, &TWO_SHARDS);
    for (name, partitions) in &topics {
        target.topic(name, *partitions, &[]);
    }
    fill(target.broker.addr, &topics);
    let (dir, _scratch) = (target.data(), target.scratch);
    let (status, took) = target.broker.stop();
    println!("\nfirst shutdown: {status}, {} ms", took.as_millis());
    let (addr, name) = (free_addr(), topics[0].0.as_str());
    println!(
        "{} partitions, one record each: exec to first response, {RESTARTS} times",
        TOPICS as i32 * PARTITIONS
    );
    let mut table = Table::new(&[
        "after",
        "connected, ms",
        "topic described, ms, median",
        "max",
        "goal ms",
    ]);
    for (how, signal) in [("SIGTERM", Signal::TERM), ("kill -9", Signal::KILL)] {
        let (mut responded, mut described) =
            (LatencyHistogram::default(), LatencyHistogram::default());
        end(start(&dir, addr, Some(name)).child, signal);
        for _ in 0..RESTARTS {
            let started = start(&dir, addr, Some(name));
            responded.record(ns(started.responded));
            described.record(ns(started.described));
            produce_one(addr, name);
            end(started.child, signal);
        }
        table.row(&[
            how.into(),
            number(responded.us(0.5) / 1e3),
            number(described.us(0.5) / 1e3),
            number(described.max_us() / 1e3),
            "1,000".into(),
        ]);
    }
}

/// Produces one record to every partition, with one request per topic.
pub fn fill(addr: SocketAddr, topics: &[(String, i32)]) {
    let mut line =
        BlockingConnection::open(addr).expect("the broker accepts the connection or request");
    let batch = frames::batch(100);
    for (name, partitions) in topics {
        let indexes: Vec<i32> = (0..*partitions).collect();
        let response = line.call(frames::produce(name, &indexes, &batch));
        responses::produced(&response.expect("the broker responds"));
    }
}

/// Checks that a responding broker also accepts records.
fn produce_one(addr: SocketAddr, topic: &str) {
    fill(addr, &[(topic.to_owned(), 1)]);
}

//! Measures group coordinator load time: from exec until every coordinator serves its groups. Runs after a clean
//! shutdown and after kill -9, with a long history of offset commits.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use tailwater_kit::Broker;

use super::blocking_connection::BlockingConnection;
use super::{PartsPlan, group_frames, groups, ns, options};
use crate::histogram::LatencyHistogram;
use crate::machine;
use crate::report::number;
use crate::table::Table;

const GROUPS: usize = 1000;
/// Every group commits an offset for each of these partitions.
const PARTITIONS: usize = 100;
/// Number of times that every offset is committed.
const ROUNDS: i64 = 10;
const CONNECTIONS: usize = 16;
const STARTS: usize = 5;
const LOAD_MAX: Duration = Duration::from_secs(120);
/// The topic name that [`groups::make_topic`] produces.
const TOPIC: &str = "parts-loads";

/// Runs the benchmark with the default number of coordinator partitions, and with one.
pub fn measure(plan: &PartsPlan) {
    let count = plan.count(GROUPS);
    let distinct = count * PARTITIONS;
    println!(
        "\n{} offsets committed in {} requests, {distinct} distinct, of {count} groups; two shards, {STARTS} restarts",
        distinct as i64 * ROUNDS,
        count as i64 * ROUNDS,
    );
    let mut table = Table::new(&[
        "coordinators",
        "after",
        "listening, ms",
        "all groups served, ms, median",
        "max",
        "CPU until then, ms",
        "snapshots, MiB",
    ]);
    for coordinators in [50, 1] {
        let scratch = plan.scratch();
        let dir = scratch.path().join("data");
        let set = format!("offsets.topic.num.partitions={coordinators}");
        let options = options(&dir, &[("--shards", "2"), ("--set", &set)]);
        let broker = options.start();
        let names: Vec<String> = (0..count).map(|at| format!("load-{at}")).collect();
        commit(broker.addr, &names);
        // Querying one group per coordinator shows when that coordinator has loaded.
        let requested: BTreeMap<i32, &String> = names
            .iter()
            .map(|name| (coordinator(name, coordinators), name))
            .collect();
        let requested: Vec<&String> = requested.into_values().collect();
        let mut running = broker;
        for clean in [true, false] {
            let (mut listens, mut served) =
                (LatencyHistogram::default(), LatencyHistogram::default());
            let mut cpu = LatencyHistogram::default();
            for _ in 0..STARTS {
                end(running, clean);
                let began = Instant::now();
                running = options.start();
                listens.record(ns(began.elapsed()));
                await_all(running.addr, &requested);
                served.record(ns(began.elapsed()));
                let pid = running.pid().as_raw_nonzero().get().unsigned_abs();
                cpu.record(machine::cpu_ns(pid));
            }
            table.row(&[
                coordinators.to_string(),
                if clean { "SIGTERM" } else { "kill -9" }.into(),
                number(listens.us(0.5) / 1e3),
                number(served.us(0.5) / 1e3),
                number(served.max_us() / 1e3),
                number(cpu.us(0.5) / 1e3),
                number(snapshots(&dir) as f64 / f64::from(1 << 20)),
            ]);
        }
        check(running.addr, &names);
    }
}

fn end(broker: Broker, clean: bool) {
    if clean {
        broker.stop_cleanly();
    } else {
        broker.kill();
    }
}

/// Commits all offsets of every group, `ROUNDS` times.
fn commit(addr: SocketAddr, names: &[String]) {
    let mut lines: Vec<BlockingConnection> = (0..CONNECTIONS)
        .map(|_| {
            BlockingConnection::open(addr).expect("the broker accepts the connection or request")
        })
        .collect();
    let topic = groups::make_topic(addr, "loads", PARTITIONS);
    groups::await_coordinator(addr);
    // Coordinators also go through loading on first startup, although they have no state yet.
    await_all(addr, &names.iter().collect::<Vec<_>>());
    for round in 1..=ROUNDS {
        for some in names.chunks(CONNECTIONS) {
            for (name, line) in some.iter().zip(&mut lines) {
                let mut frame = group_frames::commit(name, &topic, PARTITIONS, round);
                line.send(&mut frame)
                    .expect("the broker accepts the connection or request");
            }
            for line in lines.iter_mut().take(some.len()) {
                let response = line.receive().expect("the broker responds");
                assert_eq!(
                    group_frames::committed(&response),
                    0,
                    "offset commit failed"
                );
            }
        }
    }
}

/// Waits until OffsetFetch succeeds for each of these groups.
fn await_all(addr: SocketAddr, names: &[&String]) {
    let began = Instant::now();
    let mut line =
        BlockingConnection::open(addr).expect("the broker accepts the connection or request");
    for name in names {
        loop {
            let frame = group_frames::fetch(name, TOPIC, 0);
            let response = line.call(frame).expect("the broker responds");
            if group_frames::fetched(&response).0 == 0 {
                break;
            }
            assert!(
                began.elapsed() < LOAD_MAX,
                "timed out waiting for group {name} to load"
            );
            std::thread::sleep(Duration::from_micros(500));
        }
    }
}

/// Asserts that the broker returns the last committed offsets.
fn check(addr: SocketAddr, names: &[String]) {
    let mut line =
        BlockingConnection::open(addr).expect("the broker accepts the connection or request");
    for name in names {
        for partition in [0, PARTITIONS - 1] {
            let frame = group_frames::fetch(name, TOPIC, partition);
            let response = line.call(frame).expect("the broker responds");
            assert_eq!(group_frames::fetched(&response), (0, ROUNDS), "{name}");
        }
    }
}

/// Returns a group's coordinator partition, from Java's `hashCode` of the group id.
fn coordinator(group: &str, coordinators: i32) -> i32 {
    let hash = group.bytes().fold(0_i32, |hash, byte| {
        hash.wrapping_mul(31).wrapping_add(i32::from(byte))
    });
    (hash & i32::MAX) % coordinators
}

/// Returns the total size of all coordinator snapshots in `dir`.
fn snapshots(dir: &Path) -> u64 {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    entries
        .map(|entry| match entry.file_type() {
            Ok(kind) if kind.is_dir() => snapshots(&entry.path()),
            _ if entry.file_name() == "snapshot" => entry.metadata().map_or(0, |it| it.len()),
            _ => 0,
        })
        .sum()
}

//! Benchmarks many small groups and one large group, with the classic and KIP-848 protocols, on Tailwater and on Kafka.
//! Measures the time to form and rebalance, heartbeat cost and memory use.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use super::blocking_connection::BlockingConnection;
use super::members::{Protocol, SimulatedMembers};
use super::target::Target;
use super::{PartsPlan, group_frames};
use crate::control::{ControlClient, NewTopic};
use crate::machine;
use crate::peers::Peer;
use crate::report::number;
use crate::table::Table;

/// Number of single-member groups, or of members in the large group. Also the partition count of the large group's
/// topic.
const MEMBERS: usize = 1000;
const INTERVAL: Duration = Duration::from_secs(1);
const SETTLE: Duration = Duration::from_secs(1);
const COORDINATOR_MAX: Duration = Duration::from_secs(60);

/// A broker under test.
struct Side {
    addr: SocketAddr,
    pid: u32,
}

/// The named results of one broker. Both brokers have the same names in the same order.
type Results = Vec<(String, Option<f64>)>;

/// Benchmarks Kafka, then Tailwater, and prints the comparison.
pub fn measure(plan: &PartsPlan) {
    let scratch = plan.scratch();
    let kafka = {
        let configs = [
            "group.consumer.min.heartbeat.interval.ms=1000",
            "group.consumer.heartbeat.interval.ms=1000",
        ];
        let kafka = Peer::kafka(scratch.path(), plan.broker_cpu, &configs);
        let kafka = kafka.expect("Kafka starts");
        let (addr, pid) = (kafka.addr, kafka.pid);
        plan.as_client(|| all(plan, &Side { addr, pid }))
    };
    let ours = {
        let cpu = plan.broker_cpu.to_string();
        let flags = [
            ("--cpus", cpu.as_str()),
            ("--poll", "park"),
            ("--set", "group.initial.rebalance.delay.ms=0"),
            ("--set", "group.consumer.heartbeat.interval.ms=1000"),
        ];
        let target = Target::start(plan, &flags);
        let (addr, pid) = (target.broker.addr, target.id());
        plan.as_client(|| all(plan, &Side { addr, pid }))
    };
    println!(
        "\nTailwater (one shard) and Kafka on core {}",
        plan.broker_cpu
    );
    println!("members send one heartbeat per second, so they notice a rebalance within a second");
    let mut table = Table::new(&["", "Tailwater", "Kafka", "ratio"]);
    let cell = |value: Option<f64>| value.map_or("timed out".to_owned(), number);
    for ((name, ours), (_, kafka)) in ours.into_iter().zip(kafka) {
        let ratio = ours.zip(kafka).map(|(ours, kafka)| ours / kafka);
        let ratio = ratio.map_or(String::new(), |ratio| format!("{ratio:.2}"));
        table.row(&[name, cell(ours), cell(kafka), ratio]);
    }
}

fn all(plan: &PartsPlan, side: &Side) -> Results {
    await_coordinator(side.addr);
    let mut results = Results::new();
    for (name, protocol) in [
        ("classic", Protocol::Classic),
        ("consumer", Protocol::Consumer),
    ] {
        many_groups(plan, side, name, protocol, &mut results);
        one_group(plan, side, name, protocol, &mut results);
    }
    results
}

/// Benchmarks `MEMBERS` groups with one member each.
fn many_groups(
    plan: &PartsPlan,
    side: &Side,
    name: &str,
    protocol: Protocol,
    results: &mut Results,
) {
    let count = plan.count(MEMBERS);
    let topic = make_topic(side.addr, &format!("many-{name}"), 1);
    let before = resident(side);
    let mut swarm = SimulatedMembers::new(side.addr, protocol, (topic, 1), INTERVAL);
    for index in 0..count {
        swarm.add(&format!("{name}-{index}"));
    }
    let began = Instant::now();
    let formed = swarm.wait_until_stable(began, count, false);
    let label = format!("{name}: {count} groups of one");
    results.push((format!("{label}, formed, ms"), formed.map(ms)));
    heartbeats(plan, side, &mut swarm, &label, results);
    results.push((format!("{label}, RSS growth, MiB"), mib_since(side, before)));
}

/// Benchmarks one group with `MEMBERS` members and as many partitions.
fn one_group(plan: &PartsPlan, side: &Side, name: &str, protocol: Protocol, results: &mut Results) {
    let count = plan.count(MEMBERS);
    let topic = make_topic(side.addr, &format!("one-{name}"), count);
    let before = resident(side);
    let mut swarm = SimulatedMembers::new(side.addr, protocol, (topic, count), INTERVAL);
    let label = format!("{name}: one group of {count}");
    let group = format!("{name}-one");
    for _ in 0..count {
        swarm.add(&group);
    }
    let began = Instant::now();
    let mut rebalance = |what: &str, took: Option<Duration>| {
        results.push((format!("{label}, {what}, ms"), took.map(ms)));
    };
    rebalance("formed", swarm.wait_until_stable(began, count, true));
    let (cpu, began) = (cpu(side), Instant::now());
    swarm.leave();
    rebalance(
        "rebalance after a leave",
        swarm.wait_until_stable(began, count, true),
    );
    swarm.add(&group);
    let began = Instant::now();
    rebalance(
        "rebalance after a join",
        swarm.wait_until_stable(began, count, true),
    );
    let spent = self::cpu(side) - cpu;
    let name = format!("{label}, CPU of both rebalances, ms");
    results.push((name, Some(ms(spent))));
    heartbeats(plan, side, &mut swarm, &label, results);
    results.push((format!("{label}, RSS growth, MiB"), mib_since(side, before)));
}

/// Measures heartbeat latency and CPU cost while all groups are stable.
fn heartbeats(
    plan: &PartsPlan,
    side: &Side,
    swarm: &mut SimulatedMembers,
    label: &str,
    results: &mut Results,
) {
    swarm.run_heartbeats(SETTLE);
    let before = cpu(side);
    let times = swarm.run_heartbeats(plan.duration(6).max(INTERVAL * 2));
    let spent = cpu(side) - before;
    let each = spent.as_secs_f64() * 1e6 / times.len() as f64;
    for (name, value) in [
        ("heartbeat p50, us", times.us(0.5)),
        ("heartbeat p99, us", times.us(0.99)),
        ("CPU per heartbeat, us", each),
    ] {
        results.push((format!("{label}, {name}"), Some(value)));
    }
}

fn cpu(side: &Side) -> Duration {
    Duration::from_nanos(machine::cpu_ns(side.pid))
}

fn resident(side: &Side) -> u64 {
    machine::resident_kib(side.pid)
}

fn mib_since(side: &Side, before: u64) -> Option<f64> {
    Some((resident(side) as f64 - before as f64) / 1024.0)
}

fn ms(took: Duration) -> f64 {
    took.as_secs_f64() * 1e3
}

pub fn make_topic(addr: SocketAddr, name: &str, partitions: usize) -> String {
    let name = format!("parts-{name}");
    let topic = NewTopic {
        name: &name,
        partitions,
        configs: &[],
    };
    let made = ControlClient::open(addr).and_then(|mut control| control.create(&topic));
    made.expect("the topic is created");
    name
}

/// Waits until FindCoordinator succeeds. The first FindCoordinator request makes the broker create the offsets topic.
pub fn await_coordinator(addr: SocketAddr) {
    let began = Instant::now();
    let mut line =
        BlockingConnection::open(addr).expect("the broker accepts the connection or request");
    loop {
        let frame = group_frames::find_coordinator("classic-0");
        if group_frames::found(&line.call(frame).expect("the broker responds")) == 0 {
            return;
        }
        assert!(
            began.elapsed() < COORDINATOR_MAX,
            "timed out waiting for the group coordinator"
        );
        std::thread::sleep(Duration::from_millis(50));
    }
}

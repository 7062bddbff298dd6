//! Measures an idle broker: CPU use with long-polling fetches, and memory use with and without partitions.

use std::fs;
use std::time::Duration;

use super::blocking_connection::BlockingConnection;
use super::target::Target;
use super::{PartsPlan, frames, options, responses, start};
use crate::machine;
use crate::report::number;
use crate::table::Table;

const FETCHES: usize = 1000;
const RECORD_BYTES: usize = 100;
const PARTITIONS: i32 = 100;
const SETTLE: Duration = Duration::from_secs(3);

const TWO_SHARDS: [(&str, &str); 1] = [("--shards", "2")];

/// Measures CPU use with no connections, with idle connections and with long-polling fetches.
pub fn measure(plan: &PartsPlan) {
    let duration = plan.duration(10);
    let mut target = Target::start(plan, &TWO_SHARDS);
    target.topic("idle", PARTITIONS, &[]);
    println!(
        "\ntwo shards, park mode, over {} s each",
        duration.as_secs()
    );
    let mut table = Table::new(&["", "% of a core", "context switches/s", "goal %"]);
    let mut row = |name: &str, goal: &str| {
        std::thread::sleep(SETTLE);
        let (cpu, switches) = (target.cpu_ns(), switches(target.id()));
        std::thread::sleep(duration);
        let seconds = duration.as_secs_f64();
        let percent = (target.cpu_ns() - cpu) as f64 / 1e9 / seconds * 100.0;
        let switches = (self::switches(target.id()) - switches) as f64 / seconds;
        table.row(&[
            name.into(),
            format!("{percent:.3}"),
            number(switches),
            goal.into(),
        ]);
    };
    row("no connections", "");
    let open = |_| {
        BlockingConnection::open(target.broker.addr)
            .expect("the broker accepts the connection or request")
    };
    let mut connections: Vec<BlockingConnection> = (0..FETCHES).map(open).collect();
    row(&format!("{FETCHES} idle connections"), "");
    for (index, connection) in connections.iter_mut().enumerate() {
        let partition = i32::try_from(index).expect("index fits in i32") % PARTITIONS;
        let mut frame = frames::fetch("idle", partition, 0, 120_000);
        connection
            .send(&mut frame)
            .expect("the broker accepts the connection or request");
    }
    row(&format!("{FETCHES} long-polling fetches"), "1");
    // Check that the fetches were really waiting: a new record must complete those on its partition.
    let mut producer = BlockingConnection::open(target.broker.addr)
        .expect("the broker accepts the connection or request");
    let frame = frames::produce("idle", &[0], &frames::batch(RECORD_BYTES));
    responses::produced(&producer.call(frame).expect("the broker responds"));
    let woken = connections[0]
        .receive()
        .expect("the waiting fetch completes");
    assert!(
        woken.len() > RECORD_BYTES,
        "the fetch response must contain the record"
    );
}

/// Returns the voluntary and involuntary context switches of all threads of a process.
fn switches(pid: u32) -> u64 {
    let tasks = fs::read_dir(format!("/proc/{pid}/task")).into_iter();
    let of = |task: fs::DirEntry| {
        let text = fs::read_to_string(task.path().join("status")).unwrap_or_default();
        let lines = text.lines().filter(|line| line.contains("ctxt_switches"));
        let counts = lines.filter_map(|line| line.split_whitespace().last()?.parse::<u64>().ok());
        counts.sum::<u64>()
    };
    tasks.flatten().flatten().map(of).sum()
}

/// Measures resident memory when idle and per partition.
pub fn memory(plan: &PartsPlan) {
    let mut target = Target::start(plan, &TWO_SHARDS);
    std::thread::sleep(SETTLE);
    let id = target.id();
    println!("\ntwo shards, KiB");
    let mut table = Table::new(&[
        "",
        "resident",
        "anonymous",
        "locked",
        "pinned",
        "open files",
        "goal",
    ]);
    let mut row = |name: &str, goal: &str| {
        let of = |field| machine::status_kib(id, field);
        let files = open_files(id).to_string();
        let cells = [of("VmRSS"), of("RssAnon"), of("VmLck"), of("VmPin")];
        let [resident, private, locked, pinned] = cells.map(|kib| number(kib as f64));
        table.row(&[
            name.into(),
            resident,
            private,
            locked,
            pinned,
            files,
            goal.into(),
        ]);
        of("VmRSS")
    };
    let idle = row("just started", "30,720");
    let topics: Vec<(String, i32)> = (0..10)
        .map(|index| (format!("memory-{index}"), 1000))
        .collect();
    for (name, partitions) in &topics {
        target.topic(name, *partitions, &[]);
    }
    std::thread::sleep(SETTLE);
    let empty = row("10,000 empty partitions", "");
    start::fill(target.broker.addr, &topics);
    std::thread::sleep(SETTLE);
    let filled = row("one record per partition", "");
    let (data, _scratch) = (target.data(), target.scratch);
    target.broker.stop_cleanly();
    let again = options(&data, &TWO_SHARDS).start();
    std::thread::sleep(SETTLE);
    let restarted = again.resident_bytes() >> 10;
    drop(table);
    println!(
        "\nafter a restart with these partitions: {} KiB resident",
        number(restarted as f64)
    );
    let mut table = Table::new(&["KiB per partition (of 10,000)", "", "goal"]);
    for (name, kib) in [
        ("empty", empty),
        ("with a record", filled),
        ("restarted", restarted),
    ] {
        let each = kib.saturating_sub(idle) as f64 / 10_000.0;
        table.row(&[name.into(), format!("{each:.2}"), "4".into()]);
    }
}

fn open_files(pid: u32) -> usize {
    fs::read_dir(format!("/proc/{pid}/fd")).map_or(0, Iterator::count)
}

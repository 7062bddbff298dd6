//! Measures device flushes per produce request as the partition count grows. One WAL batch serves all partitions of a
//! shard, so a request should cost one flush. The device's counter includes other processes' flushes.

use std::fs;
use std::time::{Duration, Instant};

use super::blocking_connection::BlockingConnection;
use super::target::Target;
use super::{PartsPlan, frames, ns, responses};
use crate::histogram::LatencyHistogram;
use crate::machine;
use crate::report::number;
use crate::table::Table;

const PARTITIONS: [i32; 4] = [1, 10, 100, 1000];
const ROUNDS: usize = 1200;

pub fn measure(plan: &PartsPlan) {
    let mut target = Target::one_shard(plan);
    let device = machine::block_device(&plan.dir);
    let flushes = || device.as_deref().and_then(device_flushes);
    let rounds = plan.count(ROUNDS);
    println!("\n{rounds} produce requests, one 1 KiB batch to every partition, acks=all");
    let mut table = Table::new(&[
        "partitions per request",
        "device flushes/request",
        "us p50",
        "us/partition",
    ]);
    // Measure the background flush rate of other processes.
    let idle = (flushes(), Instant::now());
    std::thread::sleep(Duration::from_secs(2));
    let others = rate(idle.0, flushes(), idle.1.elapsed());
    for partitions in PARTITIONS {
        let topic = format!("flushes-{partitions}");
        target.topic(&topic, partitions, &[]);
        let indexes: Vec<i32> = (0..partitions).collect();
        let mut frame = frames::produce(&topic, &indexes, &frames::batch(1024));
        let before = (flushes(), Instant::now());
        let times = plan.as_client(|| {
            let line = BlockingConnection::open(target.broker.addr)
                .expect("the broker accepts the connection or request");
            let mut line = line.spinning();
            let mut times = LatencyHistogram::default();
            for _ in 0..rounds {
                let began = Instant::now();
                line.send(&mut frame)
                    .expect("the broker accepts the connection or request");
                responses::produced(&line.receive().expect("the broker responds"));
                times.record(ns(began.elapsed()));
            }
            times
        });
        let took = before.1.elapsed();
        let each = rate(before.0, flushes(), took) * took.as_secs_f64() / rounds as f64;
        let p50 = times.us(0.5);
        table.row(&[
            partitions.to_string(),
            number(each),
            number(p50),
            number(p50 / f64::from(partitions)),
        ]);
    }
    drop(table);
    println!(
        "\n(background rate before the benchmark: {} device flushes/s)",
        number(others)
    );
}

fn rate(before: Option<u64>, after: Option<u64>, took: Duration) -> f64 {
    let (Some(before), Some(after)) = (before, after) else {
        return f64::NAN;
    };
    (after - before) as f64 / took.as_secs_f64()
}

/// Returns the number of flushes that the block device has completed, for all processes.
fn device_flushes(device: &str) -> Option<u64> {
    let stat = fs::read_to_string(format!("/sys/block/{device}/stat")).ok()?;
    stat.split_whitespace().nth(15)?.parse().ok()
}

//! Measures how long a scrape of `/metrics` takes with 10,000 partitions, and produce latency while it runs.

use std::time::{Duration, Instant};

use super::blocking_connection::BlockingConnection;
use super::start::free_addr;
use super::target::Target;
use super::{PartsPlan, frames, group_frames, ns, responses};
use crate::histogram::LatencyHistogram;
use crate::metrics_page;
use crate::report::{number, percentiles};
use crate::table::Table;

const TOPICS: usize = 100;
const PARTITIONS_PER_TOPIC: i32 = 100;
const SCRAPES: usize = 30;
/// The time between scrapes. It exceeds the time for which the broker reuses a result.
const PAUSE: Duration = Duration::from_millis(1100);
const GROUP: &str = "lagging";
const MEASURED_TOPIC: &str = "measured";

pub fn measure(plan: &PartsPlan) {
    let (cpu, admin) = (plan.broker_cpu.to_string(), free_addr());
    let mut target = Target::start(plan, &[("--cpus", &cpu), ("--admin", &admin.to_string())]);
    let mut connection =
        BlockingConnection::open(target.broker.addr).expect("the broker accepts the connection");
    let topics = plan.count(TOPICS);
    create_lagging_topics(&mut target, &mut connection, topics);
    target.topic(MEASURED_TOPIC, 1, &[]);
    let mut frame = frames::produce(MEASURED_TOPIC, &[0], &frames::batch(1024));
    let mut produce = |latencies: &mut LatencyHistogram| {
        let sent = Instant::now();
        responses::produced(&call(&mut connection, &mut frame));
        latencies.record(ns(sent.elapsed()));
    };
    let [mut between, mut during, mut scrapes]: [LatencyHistogram; 3] = Default::default();
    let mut page = String::new();
    plan.as_client(|| {
        for _ in 0..plan.count(SCRAPES) {
            let due = Instant::now() + PAUSE;
            while Instant::now() < due {
                produce(&mut between);
            }
            let scraper = std::thread::spawn(move || metrics_page::get(admin));
            while !scraper.is_finished() {
                produce(&mut during);
            }
            scrapes.record(ns(due.elapsed()));
            page = scraper
                .join()
                .expect("the scraper does not panic")
                .expect("the scrape succeeds");
            assert!(page.contains(GROUP), "the page has no consumer lag");
        }
    });
    println!(
        "\n{topics} topics of {PARTITIONS_PER_TOPIC} partitions, a group that lags on all of them, {} lines per scrape",
        page.lines().count()
    );
    println!("produce: 1 KiB, acks=all, closed loop, one connection");
    let mut table = Table::new(&["operation", "count", "us p50 / p99 / p99.9", "max, us"]);
    for (name, times) in [
        ("scrape", scrapes),
        ("produce between scrapes", between),
        ("produce during a scrape", during),
    ] {
        table.row(&[
            name.to_owned(),
            times.len().to_string(),
            percentiles(&times),
            number(times.max_us()),
        ]);
    }
}

/// Creates topics with one record in each partition, and commits offset 0 for all of them.
fn create_lagging_topics(target: &mut Target, connection: &mut BlockingConnection, count: usize) {
    let partitions: Vec<i32> = (0..PARTITIONS_PER_TOPIC).collect();
    call(connection, &mut group_frames::find_coordinator(GROUP));
    for index in 0..count {
        let topic = format!("scraped-{index}");
        target.topic(&topic, PARTITIONS_PER_TOPIC, &[]);
        let mut produce = frames::produce(&topic, &partitions, &frames::batch(100));
        responses::produced(&call(connection, &mut produce));
        let mut commit = group_frames::commit(GROUP, &topic, partitions.len(), 0);
        tailwater_kit::eventually("the offsets are committed", || {
            (group_frames::committed(&call(connection, &mut commit)) == 0).then_some(())
        });
    }
}

fn call(connection: &mut BlockingConnection, frame: &mut [u8]) -> Vec<u8> {
    connection.send(frame).expect("the request is sent");
    connection.receive().expect("the broker responds")
}

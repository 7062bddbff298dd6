//! The throughput and latency of remote reads, and the number of bucket requests.

use std::time::{Duration, Instant};

use anyhow::Context;

use super::broker::{TieredBroker, gigabytes};
use super::s3_server::{self, S3Server};
use super::{RatioTable, interleave};
use crate::compare::statistics::Goal;
use crate::machine;
use crate::parts::PartsPlan;
use crate::report::{median, number};
use crate::table::Table;

const TOPIC: &str = "remote";
const OPERATIONS: [&str; 4] = ["put", "get", "list", "delete"];
const PARALLEL_DOWNLOADS: usize = 8;
const ADDED_LATENCY: Duration = Duration::from_millis(50);

/// Compares one consumer, after a restart of the broker, with a parallel download of the same objects.
pub fn sequential(plan: &PartsPlan) -> anyhow::Result<()> {
    let (server, records) = (S3Server::shared(plan), plan.count(2000));
    let mut broker = TieredBroker::on_s3(plan, server.addr, &[]);
    let requests = |broker: &TieredBroker| {
        broker.metrics(
            OPERATIONS.map(|it| format!("tailwater_remote_requests_total{{operation=\"{it}\"")),
        )
    };
    broker.create_remote(TOPIC, records)?;
    let written = requests(&broker)?;
    let objects = server.objects(&broker.url, ".log")?;
    let download = |thread: usize| {
        let names = objects.iter().skip(thread).step_by(PARALLEL_DOWNLOADS);
        names
            .map(|name| s3_server::download(server.addr, name))
            .sum::<anyhow::Result<u64>>()
    };
    let [consumed, downloaded] = interleave(plan, [true, false], |is_consumer| {
        if *is_consumer {
            broker.restart();
        }
        let began = Instant::now();
        let megabytes = if *is_consumer {
            plan.as_client(|| broker.read(TOPIC, 0..records, Duration::ZERO))?;
            gigabytes(records) * 1e3
        } else {
            let bytes = machine::in_parallel(0..PARALLEL_DOWNLOADS, download)?;
            bytes.iter().sum::<u64>() as f64 / 1e6
        };
        Ok(megabytes / began.elapsed().as_secs_f64())
    })?;
    println!(
        "\n{} GB in four segments; {PARALLEL_DOWNLOADS} parallel downloads",
        gigabytes(records)
    );
    RatioTable::new("consumer", "download").row("MB/s", &consumed, &downloaded, Goal::AtLeast(0.7));
    let mut table = Table::new(&[
        "requests, including startup",
        "per GB written",
        "per GB read",
    ]);
    let per_gigabyte = |count: f64| number(count / gigabytes(records));
    for ((name, written), read) in OPERATIONS.into_iter().zip(written).zip(requests(&broker)?) {
        table.row(&[name.to_owned(), per_gigabyte(written), per_gigabyte(read)]);
    }
    Ok(())
}

/// Measures the first fetch after a restart, from the middle of a segment, with and without added latency.
pub fn first_record(plan: &PartsPlan) -> anyhow::Result<()> {
    const RECORDS: usize = 160;
    const OFFSET: usize = 60;
    /// The time that a broker gets for the bucket requests of its startup.
    const SETTLE: Duration = Duration::from_millis(800);
    let server = S3Server::shared(plan);
    let mut broker = TieredBroker::on_s3(plan, server.addr, &[]);
    broker.create_remote(TOPIC, RECORDS)?;
    let small_object = server
        .objects(&broker.url, "/index")?
        .pop()
        .context("no index was uploaded")?;
    let proxy = |delay| s3_server::start_proxy(server.addr, delay);
    let elapsed_ms = |began: Instant| began.elapsed().as_secs_f64() * 1e3;
    let [slow, fast] = interleave(
        plan,
        [proxy(ADDED_LATENCY)?, proxy(Duration::ZERO)?],
        |proxy| {
            broker
                .options
                .environment
                .extend(s3_server::environment(*proxy));
            broker.restart();
            std::thread::sleep(SETTLE);
            let began = Instant::now();
            s3_server::download(*proxy, &small_object)?;
            let (request_ms, began) = (elapsed_ms(began), Instant::now());
            broker.read(TOPIC, OFFSET..OFFSET + 1, Duration::ZERO)?;
            Ok((elapsed_ms(began), request_ms))
        },
    )?;
    // The transfer takes the same time on both sides. A count is rounded, or noise would decide whether 3 is at most 3.
    let round_trips: Vec<f64> = slow
        .iter()
        .zip(&fast)
        .map(|(slow, fast)| ((slow.0 - fast.0) / (slow.1 - fast.1)).round())
        .collect();
    let (record_ms, request_ms): (Vec<f64>, Vec<f64>) = slow.into_iter().unzip();
    println!(
        "\nwith {ADDED_LATENCY:?} added to each request, the first record takes {} ms, and one small request {} ms",
        number(median(&record_ms)),
        number(median(&request_ms))
    );
    let one_each = vec![1.0; round_trips.len()];
    let mut table = RatioTable::new("first record", "one small request");
    table.row("round trips", &round_trips, &one_each, Goal::AtMost(3.0));
    Ok(())
}

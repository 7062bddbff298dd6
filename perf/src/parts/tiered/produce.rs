//! The effect of tiering on produce latency, and of encryption on CPU time.

use std::time::{Duration, Instant};

use anyhow::ensure;

use super::broker::{TieredBroker, gigabytes};
use super::s3_server::S3Server;
use super::{RatioTable, interleave};
use crate::compare::statistics::Goal;
use crate::frames::RequestShape;
use crate::load::{self, Load, LoadMode};
use crate::machine;
use crate::parts::{PartsPlan, ns};
use crate::poller::WaitMode;
use crate::security::ClientSecurity;

/// The time between the records of a background writer or reader: 25 MB/s.
const BULK_INTERVAL: Duration = Duration::from_millis(10);
/// The time that background work gets to finish after a measurement.
const SETTLE: Duration = Duration::from_millis(300);

fn small_records(plan: &PartsPlan, broker: &TieredBroker, duration: Duration) -> Load {
    Load {
        addr: broker.process.addr,
        security: ClientSecurity::default(),
        topic: "measured".to_owned(),
        partitions: 1,
        acks: -1,
        shape: RequestShape {
            value_bytes: 1024,
            key_bytes: 0,
            records: 1,
            batches: 1,
        },
        connections: 4,
        mode: LoadMode::Open { rate: 1000 },
        wait: WaitMode::Park,
        readers: Vec::new(),
        cpus: vec![plan.client_cpu],
        warm_up_ns: ns(duration / 8),
        duration_ns: ns(duration * 7 / 8),
    }
}

/// Measures produce latency while another producer writes to a local or a tiered topic, and with a remote reader.
pub fn latency(plan: &PartsPlan) -> anyhow::Result<()> {
    const BULK_RECORDS: usize = 160;
    const SEGMENT_RECORDS: usize = 64;
    let server = S3Server::shared(plan);
    let broker = TieredBroker::on_s3(plan, server.addr, &[]);
    let duration = BULK_INTERVAL * u32::try_from(BULK_RECORDS)?;
    let load = small_records(plan, &broker, duration);
    broker.create(&load.topic, false, 4000)?;
    broker.create("local", false, SEGMENT_RECORDS)?;
    broker.create("tiered", true, SEGMENT_RECORDS)?;
    // Each round reads other records, so that they are not in the cache.
    broker.create_remote("remote", BULK_RECORDS * plan.count(super::ROUNDS_MIN))?;
    let (mut read_from, mut longest) = (0, duration);
    let sides = [("local", 0), ("tiered", 0), ("tiered", BULK_RECORDS)];
    let [without, uploading, reading] = interleave(plan, sides, |&mut (topic, read_records)| {
        let offsets = read_from..read_from + read_records;
        read_from = offsets.end;
        let background = || {
            machine::pin(plan.client_cpu)?;
            let began = Instant::now();
            machine::alongside(
                || broker.write(topic, BULK_RECORDS, BULK_INTERVAL),
                || broker.read("remote", offsets, BULK_INTERVAL),
            )?;
            Ok(began.elapsed())
        };
        let (result, took) = machine::alongside(|| load::run(&load), background)?;
        longest = longest.max(took);
        let mut control = broker.control()?;
        tailwater_kit::eventually("the uploads finish", || {
            std::thread::sleep(SETTLE);
            (control.remote_status("tiered").ok()?.upload_lag_bytes == 0).then_some(())
        });
        Ok(result.latency.us(0.99))
    })?;
    ensure!(
        broker.control()?.remote_status("tiered")?.size_bytes > 0,
        "nothing was uploaded"
    );
    println!(
        "\n1 KiB, acks=all, 1,000 requests/s; every side also writes 25 MB/s in segments of 16 MB"
    );
    let percent = 100.0 * duration.div_duration_f64(longest);
    println!("the background load reached at least {percent:.0}% of its rate");
    let mut table = RatioTable::new("p99, us", "without tiering");
    table.row("uploading", &uploading, &without, Goal::AtMost(1.3));
    table.row(
        "uploading, and reading 25 MB/s",
        &reading,
        &without,
        Goal::AtMost(1.3),
    );
    Ok(())
}

/// Measures the broker's CPU time to write records and to read them once, from the disk or the bucket.
pub fn encryption(plan: &PartsPlan) -> anyhow::Result<()> {
    const TOPIC: &str = "measured";
    let (server, records) = (S3Server::shared(plan), plan.count(400));
    let key = format!("command:echo {}", "0123456789abcdef".repeat(4));
    let mut encrypted = TieredBroker::on_s3(plan, server.addr, &[("--encryption-key", &key)]);
    let mut plain = TieredBroker::on_s3(plan, server.addr, &[]);
    let cpu_ns = |broker: &TieredBroker| {
        machine::cpu_ns(broker.process.pid().as_raw_nonzero().get().unsigned_abs())
    };
    let mut table = RatioTable::new("CPU ms per GB, encrypted", "not encrypted");
    for (name, is_tiered) in [
        ("write, read from disk", false),
        ("write, upload, read from the bucket", true),
    ] {
        let [with, without] = interleave(plan, [&mut encrypted, &mut plain], |broker| {
            let before_ns = cpu_ns(broker);
            if is_tiered {
                broker.create_remote(TOPIC, records)?;
            } else {
                broker.create(TOPIC, false, records / 4)?;
                broker.write(TOPIC, records, Duration::ZERO)?;
                std::thread::sleep(SETTLE);
            }
            let write_ns = cpu_ns(broker).saturating_sub(before_ns);
            broker.restart();
            let before_ns = cpu_ns(broker);
            broker.read(TOPIC, 0..records, Duration::ZERO)?;
            let read_ns = cpu_ns(broker).saturating_sub(before_ns);
            broker.control()?.delete(TOPIC)?;
            Ok((write_ns + read_ns) as f64 / 1e6 / gigabytes(records))
        })?;
        table.row(name, &with, &without, Goal::AtMost(1.4));
    }
    Ok(())
}

//! Benchmarks of a steady producer's latency while the broker does other work, and of loads that
//! reach the limits of a cloud volume.
//!
//! [`Disturbance::measure`] prepares the other work, and then runs it on a second thread for as
//! long as the producer runs.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use bytes::Bytes;
use tailwater_record::{BatchBuilder, Codec, Compression, NewRecord};
use tailwater_shards::sim::VolumeLimits;

use super::bulk::{SMALL_REQUESTS, history};
use super::consumer::Consumer;
use super::storage::keyed_batch;
use super::traffic::{Traffic, fill, latencies};
use crate::client::{BrokerClient, NewTopic, check};
use crate::clock::unix_ms;
use crate::deployment::{Deployment, Topic};
use crate::machine::{alongside, on_cpu};
use crate::sample::{Sample, WRITE_RATE};

pub(crate) const BANDWIDTH_SHARE: &str = "written MB/s over the volume's MB/s";

/// The work beside the steady producer.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Disturbance {
    None,
    /// Deleting a topic of 1 GiB.
    Deletion,
    /// 100 MiB/s in batches of 256 KiB.
    Bulk,
    /// A consumer that reads 512 MiB again and again, as fast as it can.
    Backlog,
    /// Ten gzip batches a second, each with 900 kB of text.
    Gzip,
    /// 10 MiB/s to partitions that keep one segment of 4 MiB.
    Retention,
    /// 5 MB/s to a compacted topic with 100,000 keys.
    Compaction,
    /// A KIP-848 group with 1,000 partitions, which 100 members join every second.
    Rebalance,
    /// Creating and deleting topics of 100 partitions, up to five a second.
    Topics,
    /// 10 MiB/s in batches of 16 KiB, to 500 partitions.
    Partitions,
    /// Five Metadata requests a second for 5,000 partitions.
    Metadata,
}

/// Runs a disturbance for the given time.
pub(super) type Background = Box<dyn FnOnce(Duration) -> Result<()> + Send>;

impl Disturbance {
    /// Describes the steady producer's situation, for charts.
    pub(crate) fn caption(self) -> &'static str {
        match self {
            Self::None => "Alone",
            Self::Deletion => "Beside the deletion of 1 GiB",
            Self::Bulk => "Beside a bulk producer",
            Self::Backlog => "Beside a backlog reader",
            Self::Gzip => "Beside gzip batches",
            Self::Retention => "Beside retention",
            Self::Compaction => "Beside compaction",
            Self::Rebalance => "Beside a large rebalance",
            Self::Topics => "Beside short-lived topics",
            Self::Partitions => "Beside 500 busy partitions",
            Self::Metadata => "Beside metadata requests",
        }
    }

    /// Measures 2,000 unbatched records per second, with `write.caching` if `is_cached`.
    pub(crate) fn measure(self, deployment: &mut Deployment, is_cached: bool) -> Result<Sample> {
        let steady = if is_cached {
            SMALL_REQUESTS.cached()
        } else {
            SMALL_REQUESTS
        };
        let topics = steady.create_topics(deployment)?;
        let duration = deployment.duration;
        let background = self.prepare(deployment)?;
        // Let the work that the preparation and the last measurement's cleanup left behind finish.
        deployment.testbed.sync()?;
        steady.run(&topics, duration / 2)?;

        let (result, ()) = alongside(|| steady.run(&topics, duration), || background(duration))?;
        Ok(latencies(&result))
    }

    /// Creates the topics and the data that the disturbance needs, and returns its function.
    fn prepare(self, deployment: &mut Deployment) -> Result<Background> {
        Ok(match self {
            Self::None => Box::new(|_| Ok(())),
            Self::Deletion => {
                fill(
                    &[deployment.create_named("deleted", 4, &[])?],
                    deployment.scaled(1024),
                )?;
                let mut control = deployment.control()?;
                Box::new(move |duration| {
                    std::thread::sleep(duration / 10);
                    control.delete("deleted")
                })
            }
            Self::Bulk => {
                let topics = deployment.create_topics(8, &[])?;
                let traffic = Traffic::open(4, 400).parked().bytes(256 << 10);
                traffic.run(&topics, deployment.duration / 2)?;
                Box::new(move |duration| traffic.run(&topics, duration).map(drop))
            }
            Self::Backlog => {
                let topics = history(deployment)?;
                Box::new(move |duration| Consumer::REREADING.run(&topics, duration).map(drop))
            }
            Self::Gzip => repeat(
                deployment.create_topics(1, &[])?.remove(0),
                vec![gzip_batch()],
                10,
            ),
            Self::Retention => {
                let topics = deployment.create_topics(
                    2,
                    &[("segment.bytes", "4194304"), ("retention.bytes", "4194304")],
                )?;
                fill(&topics, 16)?;
                let mut control = deployment.control()?;
                Box::new(move |duration| {
                    let before = control.log_start(&topics[0].name)?;
                    Traffic::open(2, 640)
                        .parked()
                        .records(16)
                        .run(&topics, duration)?;
                    ensure!(
                        control.log_start(&topics[0].name)? > before,
                        "retention deleted no segment; measure for longer"
                    );
                    Ok(())
                })
            }
            Self::Rebalance => super::groups::churn(deployment)?,
            Self::Topics => {
                let mut control = deployment.control()?;
                Box::new(move |duration| {
                    let began = Instant::now();
                    while began.elapsed() < duration {
                        let name = &format!("short-lived-{}", unix_ms());
                        control.create(&NewTopic {
                            name,
                            partitions: 100,
                            configs: &[],
                        })?;
                        std::thread::sleep(Duration::from_millis(200));
                        control.delete(name)?;
                    }
                    Ok(())
                })
            }
            Self::Partitions => {
                let topics = deployment.create_topics(500, &[])?;
                let traffic = Traffic::open(2, 640).parked().records(16);
                // One second writes to every partition, which creates its files.
                traffic.run(&topics, Duration::from_secs(1))?;
                Box::new(move |duration| traffic.run(&topics, duration).map(drop))
            }
            Self::Metadata => {
                let topics = deployment.create_topics(deployment.scaled(5000), &[])?;
                Box::new(move |duration| request_metadata(&topics[0], duration))
            }
            Self::Compaction => {
                let configs = [
                    ("cleanup.policy", "compact"),
                    ("segment.bytes", "4194304"),
                    ("min.cleanable.dirty.ratio", "0.1"),
                ];
                repeat(
                    deployment.create_topics(1, &configs)?.remove(0),
                    (0..500).map(keyed_batch).collect(),
                    80,
                )
            }
        })
    }
}

/// Returns a producer that sends `batches` in turn, up to `per_second` of them.
fn repeat(topic: Topic, batches: Vec<Bytes>, per_second: u32) -> Background {
    Box::new(move |duration| {
        on_cpu(topic.client_cpus[0], || {
            let mut client = BrokerClient::new(topic.leader);
            let began = Instant::now();
            for (sent, batch) in (1..).zip(batches.iter().cycle()) {
                if began.elapsed() >= duration {
                    break;
                }
                for result in client.produce(&topic.name, &[0], batch)? {
                    check(result.error_code, "Produce")?;
                }
                std::thread::sleep(
                    (Duration::from_secs(sent) / per_second).saturating_sub(began.elapsed()),
                );
            }
            Ok(())
        })
    })
}

/// Requests the metadata of `topic` up to five times a second.
fn request_metadata(topic: &Topic, duration: Duration) -> Result<()> {
    on_cpu(topic.client_cpus[0], || {
        let mut client = BrokerClient::new(topic.leader);
        let began = Instant::now();
        while began.elapsed() < duration {
            client.partitions(&topic.name)?;
            std::thread::sleep(Duration::from_millis(200));
        }
        Ok(())
    })
}

fn gzip_batch() -> Bytes {
    let mut builder = BatchBuilder::new().compression(Compression::of(Codec::Gzip));
    for line in 0..5000 {
        let value = format!("request {line:05} took {:03} ms; ", line * 37 % 991).repeat(7);
        builder.push(NewRecord {
            timestamp: unix_ms(),
            value: Some(&value.as_bytes()[..180]),
            ..NewRecord::default()
        });
    }
    builder.build()
}

/// Measures the latency of an open loop, after a longer run in which the broker zeroes its WAL
/// files and finds the volume's limits.
pub(crate) fn settled(deployment: &mut Deployment, traffic: Traffic) -> Result<Sample> {
    let topics = traffic.create_topics(deployment)?;
    traffic.run(&topics, 3 * deployment.duration)?;
    Ok(latencies(&traffic.run(&topics, deployment.duration)?))
}

/// Measures how much of a cloud volume's bandwidth 64 producers get for batches of `kib` KiB, once
/// the WAL is in use.
pub(crate) fn bandwidth_share(deployment: &mut Deployment, kib: usize) -> Result<Sample> {
    let traffic = Traffic::closed(64, 1).parked().partitions(8).records(kib);
    let topics = traffic.create_topics(deployment)?;
    traffic.run(&topics, 2 * deployment.duration)?;
    let sample = traffic.saturate_topics(deployment, &topics, deployment.duration)?;
    let share = sample.values[WRITE_RATE] * 1e6 / VolumeLimits::GP3.bytes_per_s as f64;
    Ok(sample.with(BANDWIDTH_SHARE, share))
}

//! A broker with a bucket, and bulk writes and reads of one-partition topics.

use std::net::SocketAddr;
use std::ops::Range;
use std::time::{Duration, Instant};

use anyhow::Context;
use rustix::process::{Signal, kill_process};
use tailwater_kit::{Broker, Options, eventually};
use tempfile::TempDir;

use super::s3_server::{self, BUCKET};
use crate::control::{ControlClient, NewTopic};
use crate::parts::blocking_connection::BlockingConnection;
use crate::parts::start::free_addr;
use crate::parts::{PartsPlan, frames, options};
use crate::{metrics_page, responses};

/// The size of a record. Each is a batch of its own.
pub const RECORD_BYTES: usize = 250_000;
/// Slightly more than the time for which the broker reuses a page of metrics.
const METRICS_REUSE: Duration = Duration::from_millis(1100);

/// Returns the size of this many records in GB.
pub fn gigabytes(records: usize) -> f64 {
    (records * RECORD_BYTES) as f64 / 1e9
}

pub struct TieredBroker {
    pub process: Broker,
    /// The options of the next startup.
    pub options: Options,
    /// The URL of its bucket.
    pub url: String,
    admin: SocketAddr,
    _scratch: TempDir,
}

impl TieredBroker {
    /// Starts a broker that uses the S3 server at `endpoint`.
    pub fn on_s3(plan: &PartsPlan, endpoint: SocketAddr, flags: &[(&str, &str)]) -> Self {
        let url = format!("s3://{BUCKET}/{}", crate::clock::now_ns());
        Self::start(plan, &url, &s3_server::environment(endpoint), flags)
    }

    pub fn start(
        plan: &PartsPlan,
        url: &str,
        environment: &[(String, String)],
        flags: &[(&str, &str)],
    ) -> Self {
        let (scratch, admin) = (plan.scratch(), free_addr());
        let mut options = options(&scratch.path().join("data"), flags)
            .flag("--cpus", &plan.broker_cpu.to_string())
            .flag("--admin", &admin.to_string())
            .flag("--remote-storage", url)
            .flag("--remote-task-interval", "100ms")
            .set("log.retention.check.interval.ms", "100");
        options.environment.extend_from_slice(environment);
        Self {
            process: options.start(),
            options,
            url: url.to_owned(),
            admin,
            _scratch: scratch,
        }
    }

    /// Stops the broker if it is running.
    pub fn stop(&mut self) {
        if self.process.is_running() {
            kill_process(self.process.pid(), Signal::TERM).expect("the broker is running");
            eventually("the broker exits", || {
                (!self.process.is_running()).then_some(())
            });
        }
    }

    /// Restarts the broker, which empties its caches.
    pub fn restart(&mut self) {
        self.stop();
        self.process = self.options.start();
    }

    pub fn control(&self) -> anyhow::Result<ControlClient> {
        ControlClient::open(self.process.addr)
    }

    /// Creates a topic with `segment_records` records in each segment. If tiered, it deletes them locally once uploaded.
    pub fn create(
        &self,
        name: &str,
        is_tiered: bool,
        segment_records: usize,
    ) -> anyhow::Result<()> {
        let segment_bytes = (segment_records * RECORD_BYTES + RECORD_BYTES / 2).to_string();
        let configs = &[
            ("segment.bytes", segment_bytes.as_str()),
            (
                "remote.storage.enable",
                if is_tiered { "true" } else { "false" },
            ),
            ("local.retention.bytes", "1"),
        ];
        self.control()?.create(&NewTopic {
            name,
            partitions: 1,
            configs,
        })
    }

    /// Creates a tiered topic whose first `records` records, in four segments, are only in the bucket.
    pub fn create_remote(&self, topic: &str, records: usize) -> anyhow::Result<()> {
        self.create(topic, true, records / 4)?;
        // One more record closes the last segment.
        self.write(topic, records + 1, Duration::ZERO)?;
        let mut control = self.control()?;
        eventually("the local segments are deleted", || {
            std::thread::sleep(Duration::from_millis(50));
            let status = control.remote_status(topic).ok()?;
            (status.local_log_start >= records as i64).then_some(())
        });
        Ok(())
    }

    /// Produces records with acks=all, at most one per `interval` on average.
    pub fn write(&self, topic: &str, records: usize, interval: Duration) -> anyhow::Result<()> {
        let mut connection = BlockingConnection::open(self.process.addr)?;
        let mut frame = frames::produce(topic, &[0], &frames::batch(RECORD_BYTES));
        let began = Instant::now();
        for sent in 0..u32::try_from(records)? {
            std::thread::sleep((interval * sent).saturating_sub(began.elapsed()));
            connection.send(&mut frame)?;
            responses::produced(&connection.receive()?)?;
        }
        Ok(())
    }

    /// Fetches these offsets 1 MiB at a time, as a default consumer does, and at most one per `interval` on average.
    pub fn read(
        &self,
        topic: &str,
        offsets: Range<usize>,
        interval: Duration,
    ) -> anyhow::Result<()> {
        let mut connection = BlockingConnection::open(self.process.addr)?;
        let (began, mut next) = (Instant::now(), offsets.start as i64);
        while next < offsets.end as i64 {
            anyhow::ensure!(
                began.elapsed() < tailwater_kit::DEADLINE,
                "timed out reading {topic}"
            );
            let received = u32::try_from(next - offsets.start as i64)?;
            std::thread::sleep((interval * received).saturating_sub(began.elapsed()));
            let response = connection.call(frames::fetch(topic, 0, next, 500))?;
            responses::fetched(&response, |fetched| {
                next = crate::frames::next_offset(fetched.records).unwrap_or(next);
                Ok(())
            })?;
        }
        Ok(())
    }

    /// Returns the current values of the series whose name and labels begin with these texts.
    pub fn metrics<const N: usize>(
        &self,
        series: [impl AsRef<str>; N],
    ) -> anyhow::Result<[f64; N]> {
        std::thread::sleep(METRICS_REUSE);
        let page = metrics_page::get(self.admin)?;
        let mut values = [0.0; N];
        for (value, name) in values.iter_mut().zip(series) {
            let name = name.as_ref();
            let line = page.lines().find(|line| line.starts_with(name));
            let text = line.and_then(|line| line.rsplit(' ').next());
            *value = text
                .with_context(|| format!("/metrics lacks {name}"))?
                .parse()?;
        }
        Ok(values)
    }
}

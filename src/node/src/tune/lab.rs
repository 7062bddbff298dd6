//! Runs the trials of `tailwater tune` on scratch brokers.
//!
//! Each trial starts a broker, creates a topic, runs the workload, deletes the topic and stops the
//! broker. A new write-ahead log (WAL) is zero-filled in the background, which would disturb a
//! short trial. The WALs are therefore small, and trials with the same numbers of shards reuse
//! their directories.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{anyhow, bail, ensure};
use tailwater_client::{Client, Thread, block_on};
use tailwater_load::generator::{self, LoadResult};
use tailwater_load::host;
use tailwater_load::statistics::median;
use tailwater_load::workload::{Timing, Workload};
use tailwater_server::ESTIMATED_IOPS_FILE_NAME;
use tailwater_shards::space_of;
use tailwater_terminal::{Progress, one_line};

use super::scratch::{ScratchBroker, ScratchDir};
use super::sweep::{Lab, TrialError};
use super::verdict::{BrokerFlags, Trial};
use crate::machine::usable_cpus;

/// The size of a scratch broker's WALs, unless the user has set one.
const WAL_SIZE: &str = "32MiB";
/// The limit for a broker's startup, and for its shutdown.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The wait for a trial's last records. Later ones count with their age.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// The free space above `--disk-reserve` at which the experiments stop.
const FREE_BYTES_MARGIN: u64 = 64 << 20;
/// A trial does not count if other processes use more than this much of one CPU, and also more than
/// this share of all CPUs.
const FOREIGN_CPUS_MAX: f64 = 0.4;
const FOREIGN_SHARE_MAX: f64 = 0.1;

/// The place and the limits of the experiments.
pub(super) struct LabSetup {
    /// The directory in which the scratch brokers' data directories are created.
    pub(super) data_location: PathBuf,
    /// The same for their WALs, if those are on a volume of their own.
    pub(super) wal_location: Option<PathBuf>,
    /// The flags of every scratch broker.
    pub(super) flags: BrokerFlags,
    pub(super) disk_reserve_bytes: u64,
    pub(super) deadline: Instant,
    /// The number of the signal that has arrived, or 0.
    pub(super) signal: Arc<AtomicUsize>,
}

/// A [`Lab`] on this host. Dropping it deletes all its files.
pub(super) struct HostLab {
    setup: LabSetup,
    pub(super) workload: Workload,
    data_dir: ScratchDir,
    wal_dir: Option<ScratchDir>,
    /// The name of the directories for each combination of the flags that determine the WALs.
    layouts: BTreeMap<Vec<Option<String>>, usize>,
    /// The time of each successful trial besides its load, in seconds.
    overheads_s: Vec<f64>,
    trials: u32,
    is_busy: bool,
    progress: Progress,
    began: Instant,
}

/// The CPU time that has been used up to some moment, in nanoseconds.
struct CpuSample {
    taken: Instant,
    /// The broker's exact CPU time.
    broker_ns: u64,
    /// The CPU time of all processes, as the kernel has sampled it.
    all_ns: u64,
    /// The part of `all_ns` that the kernel has charged to the broker and to this process.
    own_ns: u64,
}

impl CpuSample {
    fn take(broker: &ScratchBroker) -> Self {
        Self {
            taken: Instant::now(),
            broker_ns: host::cpu_ns(broker.pid()),
            all_ns: host::busy_ns(&usable_cpus()),
            own_ns: host::sampled_cpu_ns(broker.pid()) + host::sampled_cpu_ns(std::process::id()),
        }
    }
}

impl HostLab {
    pub(super) fn new(setup: LabSetup, workload: Workload) -> anyhow::Result<Self> {
        let began = Instant::now();
        let budget = setup.deadline.saturating_duration_since(began);
        Ok(Self {
            data_dir: ScratchDir::create(&setup.data_location)?,
            wal_dir: setup
                .wal_location
                .as_deref()
                .map(ScratchDir::create)
                .transpose()?,
            setup,
            workload,
            layouts: BTreeMap::new(),
            overheads_s: Vec::new(),
            trials: 0,
            is_busy: false,
            progress: Progress::steps("tune", budget.as_millis() as u64),
            began,
        })
    }

    /// Moves the progress bar, and returns the reason why no trial can continue, if there is one.
    fn stop_reason(&self) -> Option<String> {
        self.progress
            .set_position(self.began.elapsed().as_millis() as u64);
        if self.setup.signal.load(Ordering::SeqCst) != 0 {
            return Some("interrupted".to_owned());
        }

        let needed = self.setup.disk_reserve_bytes + FREE_BYTES_MARGIN;
        let is_full = |dir: &&Path| space_of(dir).is_ok_and(|space| space.free_bytes < needed);
        let mut dirs = self
            .wal_dir
            .iter()
            .chain([&self.data_dir])
            .map(ScratchDir::path);
        dirs.find(is_full)
            .map(|_| format!("the disk is full, with less than {} MiB free", needed >> 20))
    }

    /// Returns all flags of a broker, including its directories.
    fn broker_flags(&mut self, extra: &BrokerFlags) -> BrokerFlags {
        let mut flags = BrokerFlags::from([("wal-size".to_owned(), WAL_SIZE.to_owned())]);
        flags.extend(self.setup.flags.clone());
        flags.extend(extra.clone());

        // `--poll spin` lowers the default number of shards.
        let keys = ["shards", "log-shards", "cpus", "disk-iops", "wal-size"];
        let mut layout = Vec::from(keys.map(|key| flags.get(key).cloned()));
        layout.push(flags.get("poll").filter(|mode| *mode == "spin").cloned());
        let count = self.layouts.len();
        let name = self.layouts.entry(layout).or_insert(count).to_string();

        // An earlier trial's estimate of the disk's limit would change the number of log shards.
        // The file is usually missing.
        let data_dir = self.data_dir.path().join(&name);
        let _ = std::fs::remove_file(data_dir.join(ESTIMATED_IOPS_FILE_NAME));

        flags.insert("data-dir".to_owned(), data_dir.display().to_string());
        if let Some(wal_dir) = &self.wal_dir {
            let path = wal_dir.path().join(&name);
            flags.insert("wal-dir".to_owned(), path.display().to_string());
        }
        flags
    }

    /// Polls `attempt` until it has a value. Fails after [`STARTUP_TIMEOUT`], or at a stop.
    fn wait_for<T>(
        &self,
        event: &str,
        mut attempt: impl FnMut() -> anyhow::Result<Option<T>>,
    ) -> anyhow::Result<T> {
        let began = Instant::now();
        while began.elapsed() < STARTUP_TIMEOUT && self.stop_reason().is_none() {
            if let Some(value) = attempt()? {
                return Ok(value);
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        bail!("the broker did not {event} within {STARTUP_TIMEOUT:?}")
    }

    /// Runs one trial. `stop` receives the reason if the load was stopped.
    fn measure(
        &self,
        flags: &BrokerFlags,
        timing: Timing,
        stop: &mut Option<String>,
    ) -> anyhow::Result<Trial> {
        let mut broker = ScratchBroker::spawn(flags)?;
        let mut client = self.wait_for("start", || {
            if let Some(reason) = broker.exit_reason() {
                bail!(reason);
            }
            Ok(block_on(Client::connect(Thread::default(), broker.client.clone())).ok())
        })?;

        let topic = format!("trial-{}", self.trials);
        block_on(client.create_topic(&self.workload.topic(&topic), false))?;
        let load = self
            .workload
            .load(&broker.client, &topic, timing, DRAIN_TIMEOUT)?;

        let mut before = None;
        let result = generator::run_observed(&load, |_| {
            before.get_or_insert_with(|| CpuSample::take(&broker));
            *stop = self.stop_reason();
            if stop.is_some() {
                return ControlFlow::Break(());
            }
            ControlFlow::Continue(())
        });
        let after = CpuSample::take(&broker);
        if let Some(reason) = stop.clone().or_else(|| broker.exit_reason()) {
            bail!(reason);
        }

        // No error is expected of a broker on the same host, not even a retriable one.
        let result = result?;
        if let Some(message) = result.errors.keys().next() {
            bail!("{message}");
        }
        ensure!(
            result.handled > 0,
            "the broker acknowledged no record in time"
        );
        let before = before.ok_or_else(|| anyhow!("the load ended before it started"))?;

        block_on(client.delete_topic(&topic))?;
        broker.terminate();
        self.wait_for("stop", || Ok(broker.exit_reason()))?;
        Ok(self.summarize(result, &before, &after))
    }

    fn summarize(&self, result: LoadResult, before: &CpuSample, after: &CpuSample) -> Trial {
        let elapsed_ns = (after.taken - before.taken).as_nanos() as f64;
        let broker_ns = after.broker_ns.saturating_sub(before.broker_ns) as f64;
        let own_ns = after.own_ns.saturating_sub(before.own_ns) as f64;
        let all_ns = after.all_ns.saturating_sub(before.all_ns) as f64;
        let foreign_cpus = (all_ns - own_ns) / elapsed_ns;
        let foreign_cpus_max = FOREIGN_CPUS_MAX.max(FOREIGN_SHARE_MAX * usable_cpus().len() as f64);

        let latencies = if self.workload.consumers > 0 {
            &result.consume
        } else {
            &result.latency
        };
        Trial {
            latencies: latencies.clone(),
            p99_us: latencies.us(0.99),
            records_per_s: result.per_second(),
            cpu_us_per_record: broker_ns / 1e3 / result.handled as f64,
            cpus: broker_ns / elapsed_ns,
            is_overloaded: !self.workload.is_sustained_in(&result),
            is_generator_saturated: result.is_generator_saturated(),
            is_generator_late: 2 * result.send_delay.ns(0.99) > latencies.ns(0.99),
            is_disturbed: foreign_cpus > foreign_cpus_max,
        }
    }
}

impl Lab for HostLab {
    fn trial(&mut self, flags: &BrokerFlags, timing: Timing) -> Result<Trial, TrialError> {
        let began = Instant::now();
        self.trials += 1;
        let status = format!("trial {}: {}", self.trials, super::verdict::label(flags));
        self.progress.set_status(&status);

        let flags = self.broker_flags(flags);
        let mut stop = None;
        match self.measure(&flags, timing, &mut stop) {
            Ok(trial) => {
                let overhead = began
                    .elapsed()
                    .saturating_sub(timing.warm_up + timing.duration);
                self.overheads_s.push(overhead.as_secs_f64());
                self.is_busy = trial.is_disturbed;
                Ok(trial)
            }
            Err(error) => Err(match stop.or_else(|| self.stop_reason()) {
                Some(reason) => TrialError::Stopped(reason),
                None => TrialError::Failed(one_line(&format!("{error:#}"))),
            }),
        }
    }

    fn overhead(&self) -> Duration {
        // The first trial also creates the WALs.
        match self.overheads_s.get(1..) {
            None | Some([]) => Duration::ZERO,
            Some(later) => Duration::from_secs_f64(median(later)),
        }
    }

    fn is_busy(&self) -> bool {
        self.is_busy
    }

    fn remaining(&self) -> Duration {
        self.setup
            .deadline
            .saturating_duration_since(Instant::now())
    }
}

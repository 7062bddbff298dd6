//! `tailwater tune`: finds the settings that suit this host and a workload, by experiment.
//!
//! [`Tune::run`] first measures the [`disk`], which may show provisioned limits. It then runs a
//! [`sweep`] of each setting, in which the [`lab`] tries the workload on [`scratch`] brokers and
//! [`verdict`] judges the results. The workload may come from a running cluster ([`like`]). The
//! [`report`] has the outcome, and [`host`] adds the kernel settings, which are not measured.

mod disk;
mod host;
mod lab;
mod like;
mod report;
mod scratch;
mod sweep;
mod verdict;

use std::collections::BTreeSet;
use std::fs::TryLockError;
use std::net::ToSocketAddrs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{anyhow, bail, ensure};
use clap::{Args, value_parser};
use signal_hook::consts::{SIGHUP, SIGINT, SIGQUIT, SIGTERM};
use tailwater_load::workload::{Profile, Workload, WorkloadArgs};
use tailwater_server::ServerConfig;
use tailwater_settings::client::Target;
use tailwater_settings::{CommandLine, ValueError, duration};
use tailwater_terminal::{Progress, counted, notice};

use crate::doctor::nearest_existing_dir;
use crate::doctor::system::System;
use crate::report_format::{ReportFormat, print_line, print_output};
use crate::{boot, machine};
use disk::DiskSpeed;
use lab::{HostLab, LabSetup};
pub use like::ProducerCounter;
use report::{FILE_HEADER, RoundTrip, TuneReport};
use scratch::SPEED_KEYS;
use sweep::{Findings, Lab as _, Sweep, TrialError};
use verdict::{BrokerFlags, Experiment, TuneGoal};

/// The number of round trips to each voter, of which the median is reported.
const ROUND_TRIPS: usize = 9;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const DISK_SECONDS_DEFAULT: u64 = 20;
const REPORT_DEFAULT: &str = "tailwater-tune.html";
/// The broker's CPU use from which it would spread a topic over more shards after some seconds.
const SPREAD_FROM_CPUS: f64 = 0.7;

#[derive(Debug, Args)]
pub(crate) struct Tune {
    /// Result to optimize. The default LOAD is `many-producers`, or `throughput` for that goal
    #[arg(long, value_enum, default_value = "p99")]
    goal: TuneGoal,
    /// Time for all measurements, such as 90s or 20m. 0s measures only the disk and the network
    #[arg(long, value_name = "TIME", default_value = "5m", value_parser = parse_budget)]
    budget: Duration,
    /// Write the configuration file here instead of to standard output
    #[arg(short, long, value_name = "FILE")]
    out: Option<PathBuf>,
    /// Write the HTML report here [default: --out with the extension .html, or tailwater-tune.html]
    #[arg(long, value_name = "FILE")]
    report: Option<PathBuf>,
    /// Try these values of a setting instead of the usual sweeps, as in wal-max-in-flight=1,4.
    /// Repeatable
    #[arg(long, value_name = "KEY=VALUE,...", value_parser = parse_sweep)]
    sweep: Vec<Sweep>,
    /// Take the load from the current traffic of this cluster: its rate, batch sizes, partitions,
    /// connections and compression
    #[arg(long, value_name = "HOST:PORT,...", conflicts_with = "load")]
    like: Option<String>,
    /// Client properties file for --like
    #[arg(short = 'F', long, value_name = "FILE", requires = "like")]
    command_config: Option<PathBuf>,
    /// Kafka client property for --like
    #[arg(short = 'X', long, value_name = "KEY=VALUE", requires = "like")]
    command_property: Vec<String>,
    #[command(flatten)]
    workload: WorkloadArgs,
    /// Directory for the scratch brokers' files, on the volume of the data directory. Repeat it for
    /// a WAL on another volume [default: the data directory if it is empty, or else its parent]
    #[arg(long, value_name = "DIR")]
    scratch_dir: Vec<PathBuf>,
    /// Seconds to measure each disk for. On a volume with burst credit, measure long enough to use
    /// the credit up [default: 20, or a tenth of a smaller budget]
    #[arg(long, value_name = "N", value_parser = value_parser!(u64).range(1..=86_400))]
    seconds: Option<u64>,
    /// Also apply the host settings until the next reboot, after saving the current ones to this
    /// new file. Needs root
    #[arg(long, value_name = "FILE")]
    apply_host: Option<PathBuf>,
    /// Restore the host settings that --apply-host saved to this file, without measuring anything
    #[arg(long, value_name = "FILE", conflicts_with = "apply_host")]
    revert_host: Option<PathBuf>,
    #[command(flatten)]
    format: ReportFormat,
}

fn parse_budget(text: &str) -> Result<Duration, ValueError> {
    duration(text, Duration::ZERO, Duration::from_hours(24))
}

fn parse_sweep(text: &str) -> anyhow::Result<Sweep> {
    match text.split_once('=') {
        Some((key, values)) if SPEED_KEYS.contains(&key) => Ok(Sweep::of(key, values.split(','))),
        _ => bail!(
            "expected KEY=VALUE,... with one of: {}",
            SPEED_KEYS.join(", ")
        ),
    }
}

impl Tune {
    /// Runs the command.
    pub(crate) fn run(
        &self,
        line: &CommandLine,
        count_producers: Option<ProducerCounter>,
    ) -> anyhow::Result<()> {
        let system = System::this();
        if let Some(saved) = &self.revert_host {
            let count = host::revert(&system, saved)?;
            notice!("restored {}", counted(count, "host setting"));
            return Ok(());
        }

        // Find every mistake in the arguments before measuring.
        let deadline = Instant::now() + self.budget;
        let settings = boot::settings(line)?;
        let config = boot::server_config(&settings)?;
        ensure!(
            !is_in_use(&config.data_dir),
            "a broker is using {}; stop it first, because the measurement saturates its disk",
            config.data_dir.display()
        );
        let swept = BTreeSet::from_iter(self.sweep.iter().map(|sweep| &sweep.name));
        ensure!(
            swept.len() == self.sweep.len(),
            "give all values of a key in one --sweep"
        );
        self.check_outputs()?;
        let workload = self.workload(count_producers)?;
        let locate = |dir: &Path| self.scratch_location(dir);
        let data_location = locate(&config.data_dir)?;
        let wal_location = config.wal_dir.as_deref().map(locate).transpose()?;

        let data = self.measure_disk(&data_location)?;
        let wal = wal_location
            .as_deref()
            .map_or(Ok(data), |dir| self.measure_disk(dir))?;
        let round_trips = round_trips(&config);

        let mut given = scratch::given(&settings, &SPEED_KEYS);
        let mut flags = report::limit_flags(&data);
        flags.extend(given.clone());
        if swept.iter().any(|name| *name == "wal-size") {
            // Compare with the real default instead of a scratch broker's small WAL.
            flags.insert("wal-size".to_owned(), config.wal_bytes.to_string());
        }

        let signal = Arc::new(AtomicUsize::new(0));
        let setup = LabSetup {
            data_location,
            wal_location,
            flags,
            disk_reserve_bytes: config.disk_reserve_bytes,
            deadline,
            signal: Arc::clone(&signal),
        };
        let findings = self.experiment(setup, &workload, config.cpus.len())?;

        // The host settings are for the CPUs of the shards that remain.
        let shards = findings
            .chosen
            .get("shards")
            .and_then(|count| count.parse().ok());
        let cpus = config
            .cpus
            .iter()
            .copied()
            .take(shards.unwrap_or(usize::MAX));
        let cpus = Vec::from_iter(BTreeSet::from_iter(cpus));
        given.extend(scratch::given(&settings, &["data-dir", "wal-dir"]));
        let report = TuneReport {
            goal: self.goal,
            workload,
            given,
            data,
            wal,
            round_trips,
            findings,
            host_changes: host::plan(&system, &cpus),
        };

        // After a signal, show what is known but replace no file.
        let signal = signal.load(Ordering::SeqCst) as i32;
        if signal != 0 {
            print_lines_as_notices(&report.to_text());
            signal_hook::low_level::emulate_default_handler(signal)?;
        }
        self.write_outputs(&report)?;
        self.check_complete(&report.findings)?;
        self.finish_host(&system, &report.host_changes, config.is_pinned)
    }

    fn report_path(&self) -> PathBuf {
        let beside_out = self.out.as_ref().map(|out| out.with_extension("html"));
        self.report
            .clone()
            .or(beside_out)
            .unwrap_or(REPORT_DEFAULT.into())
    }

    /// Fails if an output file has no directory, or would replace a file of the user's own.
    fn check_outputs(&self) -> anyhow::Result<()> {
        let report = self.report_path();
        ensure!(
            self.out.as_ref() != Some(&report),
            "--out and --report are the same file"
        );
        let report = (!self.budget.is_zero()).then_some(&report);
        for path in self.out.iter().chain(report) {
            let dir = std::path::absolute(path)?.with_file_name("");
            rustix::fs::access(&dir, rustix::fs::Access::WRITE_OK)
                .map_err(|error| anyhow!("cannot write {}: {error}", path.display()))?;
        }

        if let Some(out) = self.out.as_ref().filter(|out| out.is_file()) {
            let text = std::fs::read(out)?;
            ensure!(
                text.is_empty() || text.starts_with(FILE_HEADER.as_bytes()),
                "{} exists and was not written by tune; choose another --out",
                out.display()
            );
        }
        Ok(())
    }

    fn workload(&self, count_producers: Option<ProducerCounter>) -> anyhow::Result<Workload> {
        let is_throughput = self.goal == TuneGoal::Throughput;
        let default = if is_throughput {
            "throughput"
        } else {
            "many-producers"
        };
        let mut base = Profile::named(self.workload.load.as_deref().unwrap_or(default)).workload();

        if let Some(servers) = &self.like {
            let file = self.command_config.as_deref();
            let target = Target::named(servers, file, &self.command_property);
            base = like::observe(&target, count_producers, base)?;
        }
        if is_throughput {
            // Without a rate every batch is full, so limit it to the size that the cluster has.
            if self.like.is_some() {
                base.batch_size = base.burst_bytes();
            }
            base.rate = None;
        }

        let workload = self.workload.apply(base)?;
        ensure!(
            !is_throughput || workload.rate.is_none(),
            "--goal throughput sends as fast as it can; remove --rate, or choose another goal"
        );
        ensure!(
            self.goal != TuneGoal::P99 || workload.rate.is_some(),
            "--goal p99 needs a fixed --rate, because a saturated broker's latency is only queueing"
        );
        Ok(workload)
    }

    fn scratch_location(&self, dir: &Path) -> anyhow::Result<PathBuf> {
        // The measurement of the disk alone uses only an unnamed file.
        if self.budget.is_zero() {
            return Ok(nearest_existing_dir(dir));
        }
        let location = scratch::location(dir, &self.scratch_dir)?;
        scratch::warn_of_leftovers(&location);
        Ok(location)
    }

    fn measure_disk(&self, dir: &Path) -> anyhow::Result<DiskSpeed> {
        let mut default = DISK_SECONDS_DEFAULT;
        if !self.budget.is_zero() {
            default = (self.budget.as_secs() / 10).clamp(1, default);
        }
        let seconds = self.seconds.unwrap_or(default);

        notice!("saturating the disk of {} for {seconds} s", dir.display());
        let _progress = Progress::waiting("measuring the disk");
        DiskSpeed::measure(dir, Duration::from_secs(seconds))
            .map_err(|error| anyhow!("cannot measure the disk of {}: {error}", dir.display()))
    }

    /// Runs the sweeps for a broker that has `shards` shards by default.
    fn experiment(
        &self,
        setup: LabSetup,
        workload: &Workload,
        shards: usize,
    ) -> anyhow::Result<Findings> {
        if self.budget.is_zero() {
            return Ok(Findings::default());
        }
        let mut sweeps = self.sweep.clone();
        if sweeps.is_empty() {
            sweeps = Sweep::standard(&setup.flags, shards);
        }

        // From here on there are files and processes to clean up after a signal.
        for number in [SIGINT, SIGTERM, SIGHUP, SIGQUIT] {
            signal_hook::flag::register_usize(number, Arc::clone(&setup.signal), number as usize)?;
        }
        let time_left = setup.deadline.saturating_duration_since(Instant::now());
        let seconds = time_left.as_secs();
        notice!("experimenting for up to {seconds} s with {workload}");
        let mut lab = HostLab::new(setup, workload.clone())?;

        // Two first trials show whether the workload runs at all, and how long a trial takes once
        // its directory exists. A trial is too short for the broker to spread a busy topic over its
        // shards, so do that for it.
        let mut pilot = || lab.trial(&BrokerFlags::new(), sweep::timing_of(sweep::LOAD_TIME_MIN));
        let needs_shards = match pilot().and_then(|_| pilot()) {
            Ok(trial) => trial.cpus >= SPREAD_FROM_CPUS || workload.rate.is_none(),
            Err(TrialError::Failed(reason)) => bail!("cannot run the workload: {reason}"),
            Err(TrialError::Stopped(reason)) => {
                return Ok(sweep::run(&mut lab, self.goal, &sweeps, Some(reason)));
            }
        };
        if needs_shards {
            let width = lab.workload.topic_config.entry("shard.width".to_owned());
            width.or_insert_with(|| shards.to_string());
        }
        Ok(sweep::run(&mut lab, self.goal, &sweeps, None))
    }

    fn write_outputs(&self, report: &TuneReport) -> anyhow::Result<()> {
        // Standard output has the configuration file, unless that goes elsewhere.
        if self.format.is_json() {
            print_line!("{:#}", report.to_json());
        } else if self.out.is_some() {
            print_output(&report.to_text());
        } else {
            print_lines_as_notices(&report.to_text());
            print_output(&report.to_toml());
        }

        let write = |path: &Path, text: String| {
            std::fs::write(path, text)
                .map_err(|error| anyhow!("cannot write {}: {error}", path.display()))?;
            notice!("wrote {}", path.display());
            anyhow::Ok(())
        };

        // An incomplete run must not replace the result of an earlier one.
        if let Some(out) = &self.out
            && self.check_complete(&report.findings).is_ok()
        {
            write(out, report.to_toml())?;
        }
        if !report.findings.experiments.is_empty() {
            write(&self.report_path(), report.to_html(&machine::host_name()))?;
        }
        Ok(())
    }

    /// Fails if the experiments were stopped or have compared nothing.
    fn check_complete(&self, findings: &Findings) -> anyhow::Result<()> {
        if let Some(reason) = &findings.stopped {
            bail!("the experiments ended early: {reason}");
        }
        let experiments = &findings.experiments;
        ensure!(
            experiments.is_empty() || experiments.iter().any(Experiment::is_measured),
            "no setting could be measured; the verdicts say why. Run `tune` again when the host is \
             idle, or with a --budget above {:?}",
            self.budget
        );
        Ok(())
    }

    /// Applies the host settings if that is asked for.
    fn finish_host(
        &self,
        system: &System,
        changes: &[host::Change],
        is_pinned: bool,
    ) -> anyhow::Result<()> {
        if !is_pinned && !changes.is_empty() {
            notice!(
                "warning: the host settings are meant for pinned shards; remove --no-cpu-pinning \
                 to benefit from them"
            );
        }
        if let Some(saved) = &self.apply_host {
            host::apply(system, changes, saved)?;
            notice!(
                "applied {}; undo with `tailwater tune --revert-host {}`",
                counted(changes.len(), "host setting"),
                saved.display()
            );
        }
        Ok(())
    }
}

fn print_lines_as_notices(text: &str) {
    for line in text.lines() {
        notice!("{line}");
    }
}

/// Returns whether a process holds the lock of a data directory.
fn is_in_use(data_dir: &Path) -> bool {
    std::fs::File::open(data_dir.join(tailwater_storage::LOCK_NAME))
        .is_ok_and(|lock| matches!(lock.try_lock_shared(), Err(TryLockError::WouldBlock)))
}

fn round_trips(config: &ServerConfig) -> Vec<RoundTrip> {
    let voters = config.cluster.iter().flat_map(|cluster| &cluster.voters);
    voters
        .filter(|voter| voter.node_id != config.node_id)
        .map(|voter| RoundTrip {
            node_id: voter.node_id,
            time: round_trip(&voter.address.to_string()),
        })
        .collect()
}

/// Returns the median time of a TCP handshake. A refused connection also takes one round trip, so
/// the other node need not be running.
#[expect(clippy::disallowed_types, reason = "this runs outside the shards")]
fn round_trip(address: &str) -> std::io::Result<Duration> {
    let address = address
        .to_socket_addrs()?
        .next()
        .ok_or(std::io::ErrorKind::NotFound)?;

    let mut times = Vec::new();
    for _ in 0..ROUND_TRIPS {
        let began = Instant::now();
        match std::net::TcpStream::connect_timeout(&address, CONNECT_TIMEOUT) {
            Err(error) if error.kind() != std::io::ErrorKind::ConnectionRefused => {
                return Err(error);
            }
            _ => times.push(began.elapsed()),
        }
    }

    times.sort_unstable();
    Ok(times[ROUND_TRIPS / 2])
}

//! `bench`: runs a workload against any Kafka-compatible broker, on a temporary topic.
//!
//! [`Bench::run`] chooses the workload, and a [`Runner`] runs it once, or at several rates for
//! `--max-p99` (`search`). The result is printed (`report`), and saved or compared (`baseline`).
//! The load generator is that of `tailwater_load`.

mod baseline;
mod brokers;
mod report;
mod runner;
mod search;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use clap::{Args, value_parser};
use jiff::SignedDuration;
use tailwater_load::workload::{Profile, Timing, Workload, WorkloadArgs};
use tailwater_settings::client::Target;
use tailwater_terminal::{Usage, notice};

use super::interrupt::Interrupt;
use super::output::Output;
use crate::unoptimized;
pub(crate) use baseline::Regression;
use baseline::SavedRun;
pub use brokers::producer_connections;
use runner::{BenchRun, Runner};
use search::RateSearch;

const PROFILE_DEFAULT: &str = "latency";
const TIMING_DEFAULT: Timing = Timing {
    warm_up: Duration::from_secs(2),
    duration: Duration::from_secs(10),
};
const TIME_MAX: Duration = Duration::from_hours(24);

/// How long after the measured time the outstanding records may take to complete.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
/// The rate at which `--max-p99` starts if the workload has none.
const SEARCH_RATE_DEFAULT: u64 = 10_000;

/// Arguments of `bench`.
#[derive(Debug, Args)]
pub(crate) struct Bench {
    #[command(flatten)]
    workload: WorkloadArgs,
    /// List the load profiles with their settings. The default profile is `latency`
    #[arg(long, conflicts_with = "load")]
    list: bool,
    /// Replication factor of the temporary topic [default: the cluster's]
    #[arg(short, long, value_name = "N", value_parser = value_parser!(i16).range(1..))]
    replication_factor: Option<i16>,
    /// Measured time, such as 30s or 5m [default: 10s]
    #[arg(short, long, value_name = "TIME", value_parser = parse_time)]
    duration: Option<Duration>,
    /// Time under load before the measurement starts [default: 2s]
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    warm_up: Option<Duration>,
    /// Find the highest rate at which the p99 latency is at most this, such as 5ms. With consumers,
    /// the limit is for end-to-end latency
    #[arg(long, value_name = "TIME", value_parser = parse_time, conflicts_with = "baseline")]
    max_p99: Option<Duration>,
    /// Save the results, with the brokers' settings, CPU use and latency stages, as JSON
    #[arg(long, value_name = "FILE")]
    save: Option<PathBuf>,
    /// Compare with the results that --save wrote, and exit with status 4 if they have become
    /// worse. Without LOAD, repeat their workload
    #[arg(long, value_name = "FILE")]
    baseline: Option<PathBuf>,
    /// Smallest difference from the baseline that counts, in percent [default: 20]
    #[arg(long, value_name = "PERCENT", requires = "baseline", value_parser = value_parser!(u16))]
    tolerance: Option<u16>,
    /// Write the latencies as an HdrHistogram interval log, in nanoseconds
    #[arg(long, value_name = "FILE")]
    hdr_log: Option<PathBuf>,
    #[command(flatten)]
    output: Output,
    #[command(flatten)]
    target: Target,
}

/// What to run.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
struct BenchPlan {
    /// The name of the profile from which the workload started.
    profile: String,
    workload: Workload,
    timing: Timing,
    replication_factor: Option<i16>,
}

fn parse_time(text: &str) -> anyhow::Result<Duration> {
    let time = text.parse::<SignedDuration>().ok();
    time.and_then(|time| Duration::try_from(time).ok())
        .filter(|time| *time <= TIME_MAX)
        .context("expected a time such as 500ms, 30s or 5m, at most 24h")
}

impl Bench {
    pub(super) fn run(&self) -> anyhow::Result<()> {
        if self.list {
            return report::print_profiles(&self.output);
        }
        if self.output.is_help() {
            return report::print_help(&self.output);
        }

        // Find every mistake in the arguments before the load starts.
        let baseline = self.baseline.as_deref().map(SavedRun::read).transpose()?;
        let plan = self.plan(baseline.as_ref())?;
        if let Some(baseline) = &baseline {
            baseline.check_comparable(&plan)?;
        }
        for path in self.save.iter().chain(&self.hdr_log) {
            check_writable(path)?;
        }
        self.target.connect()?;

        // Warn if this program or a broker is a debug build, whose results are not representative.
        unoptimized::warn_of_client_and_brokers(self.target.config()?);
        let runner = Runner::new(&self.target, Interrupt::catch()?)?;
        let run = match self.max_p99 {
            Some(limit) => search(&runner, plan, limit)?,
            None => runner.run(plan, DRAIN_TIMEOUT)?,
        };

        // Results that omit records are printed, but neither compared nor saved.
        let saved = SavedRun::of(&run);
        let comparison = baseline
            .filter(|_| run.result.is_complete())
            .map(|baseline| baseline.compare(&saved, self.tolerance));
        report::print(&self.output, &run, comparison.as_ref())?;
        if let Some(path) = &self.hdr_log {
            write(path, &report::hdr_log(&run)?)?;
        }
        report::check(&run)?;

        if let Some(path) = &self.save {
            write(path, &serde_json::to_vec_pretty(&saved)?)?;
        }
        ensure!(
            !runner.has_left_topic.get(),
            "a temporary topic was left behind"
        );
        comparison.map_or(Ok(()), |comparison| comparison.check())
    }

    /// Applies the flags to the named profile, or else to the plan of the baseline.
    fn plan(&self, baseline: Option<&SavedRun>) -> Result<BenchPlan, Usage> {
        let base = match (self.workload.load.as_deref(), baseline) {
            (None, Some(baseline)) => baseline.plan.clone(),
            (name, _) => {
                let profile = Profile::named(name.unwrap_or(PROFILE_DEFAULT));
                BenchPlan {
                    profile: profile.name.to_owned(),
                    workload: profile.workload(),
                    timing: TIMING_DEFAULT,
                    replication_factor: None,
                }
            }
        };

        let timing = Timing {
            warm_up: self.warm_up.unwrap_or(base.timing.warm_up).min(TIME_MAX),
            duration: self.duration.unwrap_or(base.timing.duration).min(TIME_MAX),
        };
        if timing.duration.is_zero() {
            return Err(Usage("--duration must be greater than 0".to_owned()));
        }
        Ok(BenchPlan {
            profile: base.profile,
            workload: self.workload.apply(base.workload)?,
            timing,
            replication_factor: self.replication_factor.or(base.replication_factor),
        })
    }
}

/// Runs the plan at several rates, and returns the run with the highest rate that meets `limit`.
fn search(runner: &Runner<'_>, mut plan: BenchPlan, limit: Duration) -> anyhow::Result<BenchRun> {
    // A record that takes longer than the limit has missed it, so there is no need to wait longer.
    let drain = limit.max(Duration::from_secs(1));
    let mut search = RateSearch::new(plan.workload.rate.unwrap_or(SEARCH_RATE_DEFAULT));
    let mut best = None;
    let mut is_generator_the_limit = false;

    while let Some(rate) = search.next_rate() {
        plan.workload.rate = Some(rate);
        let run = runner.run(plan.clone(), drain)?;
        if run.result.failed > 0 {
            report::check(&run)?;
        }

        let p99 = run.p99();
        let is_sustained = plan.workload.is_sustained_in(&run.result);
        let is_met = is_sustained && p99 <= limit && run.result.completed > 0;
        let verdict = if is_met {
            "met"
        } else if p99 > limit {
            "missed"
        } else {
            "not sustained"
        };
        notice!("  p99 {p99:.1?} at {rate} records/s: {verdict}");

        search.record(rate, is_met);
        if is_met {
            best = Some(run);
        } else {
            is_generator_the_limit = run.is_limited_by_generator();
        }
    }

    let Some(best) = best else {
        bail!("no rate meets a p99 of {limit:?}");
    };
    let rate = best.plan.workload.rate.unwrap_or_default();
    notice!("the highest rate with a p99 of at most {limit:?} is {rate} records/s");
    if is_generator_the_limit {
        notice!("warning: this client was the limit above that rate, so the broker may do more");
    }
    Ok(best)
}

/// Checks that a file can be written, without changing it or leaving a new one behind.
fn check_writable(path: &Path) -> anyhow::Result<()> {
    let existed = path.exists();
    let opened = std::fs::File::options()
        .append(true)
        .create(true)
        .open(path);
    opened.with_context(|| format!("cannot write {}", path.display()))?;
    if !existed {
        std::fs::remove_file(path)?;
    }
    Ok(())
}

fn write(path: &Path, bytes: &[u8]) -> anyhow::Result<()> {
    std::fs::write(path, bytes).with_context(|| format!("cannot write {}", path.display()))
}

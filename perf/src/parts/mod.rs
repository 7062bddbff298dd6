//! Component benchmarks that the suites do not cover: idle cost, startup, compaction, transactions, thousands of
//! groups, and requests with many partitions. Each starts its own brokers and prints a Markdown table. Timings are
//! never asserted, but an incorrect response aborts the benchmark.
#![allow(
    missing_docs,
    unreachable_pub,
    reason = "standalone benchmarks that no other code calls"
)]

mod blocking_connection;
mod compaction;
mod flushes;
mod frames;
mod group_frames;
mod groups;
mod idle;
mod loads;
mod members;
mod responses;
mod scrape;
mod start;
mod target;
mod tiered;
mod transaction_frames;
mod transactions;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::ensure;
use rustix::process::{Resource, getrlimit, setrlimit};

use crate::machine::{self, Machine};

/// Options of a `parts` run.
pub struct PartsPlan {
    /// Working directory, on the file system to measure.
    pub dir: PathBuf,
    pub broker_cpu: usize,
    pub client_cpu: usize,
    /// Runs at a tenth of the size and duration, as a smoke test.
    pub quick: bool,
    /// Benchmarks to run. Empty means all.
    pub names: Vec<String>,
}

type Part = fn(&PartsPlan);

const PARTS: &[(&str, Part)] = &[
    ("flushes", flushes::measure),
    ("idle", idle::measure),
    ("memory", idle::memory),
    ("start", start::measure),
    ("restart", start::restart),
    ("compaction", compaction::measure),
    ("scrape", scrape::measure),
    ("groups", groups::measure),
    ("transactions", transactions::measure),
    ("loads", loads::measure),
    ("tiered-produce", |plan| {
        succeed(tiered::produce::latency(plan))
    }),
    ("tiered-read", |plan| {
        succeed(tiered::reads::sequential(plan))
    }),
    ("tiered-first-record", |plan| {
        succeed(tiered::reads::first_record(plan))
    }),
    ("tiered-startup", |plan| {
        succeed(tiered::startup::measure(plan))
    }),
    ("tiered-encryption", |plan| {
        succeed(tiered::produce::encryption(plan))
    }),
];

fn succeed(result: anyhow::Result<()>) {
    result.expect("the benchmark succeeds");
}

/// Returns whether `argument` is a benchmark's name, or the first word of it.
fn selects(argument: &str, name: &str) -> bool {
    name == argument || name.split('-').next() == Some(argument)
}

/// Runs the selected benchmarks in sequence.
pub fn run(plan: &PartsPlan) -> anyhow::Result<()> {
    let known = |name: &String| PARTS.iter().any(|(known, _)| selects(name, known));
    if let Some(name) = plan.names.iter().find(|name| !known(name)) {
        let names: Vec<&str> = PARTS.iter().map(|(name, _)| *name).collect();
        anyhow::bail!(
            "unknown benchmark {name}; expected one of: {}",
            names.join(", ")
        );
    }
    let binary = tailwater_kit::binary();
    ensure!(
        binary.exists(),
        "no broker at {}: build it, or set BROKER_BIN",
        binary.display()
    );
    std::fs::create_dir_all(&plan.dir)?;
    // A thousand connections need as many file descriptors.
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    setrlimit(Resource::Nofile, limit)?;
    println!("{}", Machine::describe(&plan.dir)?.line());
    let chosen =
        |name: &str| plan.names.is_empty() || plan.names.iter().any(|one| selects(one, name));
    for (name, measure) in PARTS.iter().filter(|(name, _)| chosen(name)) {
        println!("\n## {name}");
        measure(plan);
        println!("\n(load average afterwards: {})", machine::load());
    }
    Ok(())
}

impl PartsPlan {
    /// Returns `count`, or a tenth of it in quick mode.
    fn count(&self, count: usize) -> usize {
        if self.quick {
            count.div_ceil(10)
        } else {
            count
        }
    }

    fn duration(&self, seconds: u64) -> Duration {
        Duration::from_secs(seconds) / if self.quick { 10 } else { 1 }
    }

    /// Runs `client` on the client's core.
    fn as_client<T: Send>(&self, client: impl FnOnce() -> T + Send) -> T {
        machine::on_cpu(self.client_cpu, || Ok(client())).expect("the client CPU is available")
    }

    fn scratch(&self) -> tempfile::TempDir {
        tempfile::tempdir_in(&self.dir).expect("a scratch directory")
    }
}

fn ns(took: Duration) -> u64 {
    u64::try_from(took.as_nanos()).unwrap_or(u64::MAX)
}

/// Returns broker options with the default configuration plus `flags`.
fn options(dir: &Path, flags: &[(&str, &str)]) -> tailwater_kit::Options {
    let plain = tailwater_kit::Options::plain(dir);
    flags
        .iter()
        .fold(plain, |options, (name, value)| options.flag(name, value))
}

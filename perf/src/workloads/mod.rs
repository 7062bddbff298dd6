//! `tailwater-perf workloads` and `tailwater-perf targets`: the workloads on which brokers are usually compared, and
//! the targets for large batches, both beside Apache Kafka. `docs/performance.md` describes the method.

mod catalog;
mod deployment;
mod kafka_tools;
mod long_run;
mod metric;
mod results;
mod session;
mod summary;
mod targets;
mod targets_summary;
mod traffic;

use std::path::PathBuf;
use std::time::Duration;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Args, value_parser};

use self::catalog::Workload;
use self::results::Results;
use self::session::Session;
use crate::cluster::interleaved;
use crate::machine::Machine;
use crate::store::{Configuration, ResultStore};

pub(crate) use self::targets::{TargetsArgs, run_targets};

/// The [`Configuration::suite`] of a results directory of `workloads`.
pub(crate) const WORKLOADS_SUITE: &str = "workloads";
/// The [`Configuration::suite`] of a results directory of `targets`.
pub(crate) const TARGETS_SUITE: &str = "targets";

/// The options that `workloads` and `targets` share.
#[derive(Args)]
struct CommonArgs {
    /// Tailwater binary to start.
    #[arg(
        long,
        value_name = "PROGRAM",
        default_value = "target/release/tailwater"
    )]
    broker: PathBuf,
    /// Extra flag for every Tailwater process, such as `--broker-flag=--engine=epoll`. Repeatable.
    #[arg(long = "broker-flag", value_name = "FLAG", allow_hyphen_values = true)]
    broker_flags: Vec<String>,
    /// Skip Apache Kafka.
    #[arg(long)]
    no_kafka: bool,
    /// Duration of each measurement in each round.
    #[arg(long = "seconds", value_name = "SECONDS", default_value = "5", value_parser = positive_seconds)]
    duration: Duration,
    /// Number of interleaved rounds.
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u32).range(1..))]
    rounds: u32,
    /// Duration of the load that warms up Kafka's JVMs after they have started.
    #[arg(long = "warm-up-seconds", value_name = "SECONDS", default_value = "30", value_parser = positive_seconds)]
    warm_up: Duration,
    /// CPU for a single-node broker. Default: the first CPU available to this process.
    #[arg(long)]
    broker_cpu: Option<usize>,
    /// CPU for the clients of a single-node broker. Default: the last CPU available to this process.
    #[arg(long)]
    client_cpu: Option<usize>,
}

/// The options of `tailwater-perf workloads`.
#[derive(Args)]
pub(crate) struct WorkloadsArgs {
    #[command(flatten)]
    common: CommonArgs,
    /// Output directory, on the file system to measure. A rerun replaces the results of the workloads that it runs,
    /// and keeps the others.
    #[arg(long, value_name = "DIR", default_value = "target/perf-workloads")]
    out: PathBuf,
    /// Workloads to run, separated by commas. Default: all.
    #[arg(long, value_enum, value_delimiter = ',')]
    only: Vec<Workload>,
    /// Numbers of nodes, separated by commas.
    #[arg(
        long,
        value_delimiter = ',',
        default_value = "1,3",
        value_parser = PossibleValuesParser::new(["1", "3"]).try_map(|text| text.parse::<usize>())
    )]
    nodes: Vec<usize>,
    /// Duration of the `long` workload, which has a single round. 0 skips it.
    #[arg(long, value_name = "SECONDS", default_value_t = 600, value_parser = value_parser!(u64).range(..=3600))]
    long_seconds: u64,
    /// Records per second of the `long` workload.
    #[arg(long, value_name = "RATE", default_value_t = 5000, value_parser = value_parser!(u64).range(300..=100_000))]
    long_rate: u64,
    /// Run the `long` workload on Tailwater and Kafka at the same time. It takes half as long, but they compete for
    /// the CPUs and the disk.
    #[arg(long)]
    long_concurrent: bool,
}

fn positive_seconds(text: &str) -> Result<Duration, String> {
    let seconds = text
        .parse()
        .ok()
        .filter(|seconds| (0.1..=3600.0).contains(seconds));
    seconds
        .map(Duration::from_secs_f64)
        .ok_or_else(|| "expected a number of seconds from 0.1 to 3600".to_owned())
}

/// Runs the selected workloads and prints all saved results. Fails afterwards if any measurement failed.
pub(crate) fn run(args: &WorkloadsArgs) -> anyhow::Result<()> {
    let common = &args.common;
    let mut session = Session::open(WORKLOADS_SUITE, common, None, &args.out)?;
    let systems = session.systems();
    let is_selected = |workload: &Workload| args.only.is_empty() || args.only.contains(workload);
    for &nodes in &args.nodes {
        session.set_nodes(nodes);
        for (workload, measurement) in catalog::IN_ROUNDS
            .into_iter()
            .filter(|(it, _)| is_selected(it))
        {
            for (round, system) in interleaved(&systems, common.rounds) {
                session.measure(&workload.name(), system, round, |deployment| {
                    measurement(deployment, common.duration)
                })?;
            }
        }
        if is_selected(&Workload::Long) && args.long_seconds > 0 {
            long_run::run(&mut session, args)?;
        }
    }
    session.finish()
}

/// Prints saved results as Markdown, and writes their charts to the results directory.
pub(crate) fn render(
    store: &ResultStore,
    configuration: &Configuration,
    machine: &Machine,
) -> anyhow::Result<()> {
    let results = Results::new(&store.records()?)?;
    println!("\nMachine: {}.", machine.line());
    println!(
        "\nTailwater fsyncs before it acknowledges a record. Kafka, with its defaults, does not fsync. Values are \
         medians, with the range of the rounds in parentheses (--rounds {} --seconds {}).",
        configuration.rounds,
        configuration.slice_ms as f64 / 1e3
    );
    if configuration.suite == TARGETS_SUITE {
        targets_summary::print(&results);
    } else {
        summary::write(&results, store.dir())?;
    }
    results
        .failures()
        .for_each(|(id, reason)| println!("\n`{id}` failed: {reason}"));
    Ok(())
}

//! The command line of `tailwater-perf`, the benchmark program.
//!
//! Without a subcommand, [`run`] measures a *group* of *scenarios*, which are named benchmarks, and
//! writes a report. The subcommands rewrite a report, send one custom load, or start a fake broker.
//! The hidden subcommands are the entry points of this program's own subprocesses.

use std::io::{self, Write};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::{Args, Parser, Subcommand, value_parser};

use crate::bare::RuntimeBenchmark;
use crate::client::{ControlClient, NewTopic};
use crate::clock::SECOND_NS;
use crate::histogram::{LatencyHistogram, QUANTILES};
use crate::load::{
    self, Load, LoadMode, LoadResult, ReadMode, ReaderPlan, RequestShape, Threads, WaitMode,
};
use crate::machine::{self, Machine};
use crate::scenarios::{Group, Selection};
use crate::security::SecurityArgs;
use crate::settings::{BrokerKind, Settings};
use crate::sink::{Sink, SinkPlan};
use crate::store::ResultStore;
use crate::workloads::clients;
use crate::{report, runner};

/// Benchmark Kafka-compatible brokers.
#[derive(Parser)]
#[command(
    name = "tailwater-perf",
    version,
    args_conflicts_with_subcommands = true,
    subcommand_negates_reqs = true,
    arg_required_else_help = true
)]
struct Cli {
    #[command(subcommand)]
    command: Option<Command>,
    #[command(flatten)]
    run: RunArgs,
}

#[derive(Subcommand)]
enum Command {
    /// Regenerate the report from a run's saved results.
    Report {
        /// Output directory of the run.
        #[arg(default_value = "target/perf")]
        dir: PathBuf,
    },
    /// Run a single custom workload.
    Load(Box<LoadArgs>),
    /// Run a fake broker that acknowledges and discards all records, to find a client's maximum
    /// throughput.
    Discard(DiscardArgs),
    /// Internal: the librdkafka producer subprocess of the `librdkafka` scenarios.
    #[command(hide = true)]
    Librdkafka {
        against: SocketAddr,
        topic: String,
        warm_up_ms: u64,
        duration_ms: u64,
    },
    /// Internal: the subprocess that benchmarks the shard runtime without a broker.
    #[command(hide = true)]
    Bare { asked: String, duration_ns: u64 },
}

#[derive(Args)]
struct RunArgs {
    /// Group of scenarios to run.
    #[arg(value_enum, required = true)]
    group: Option<Group>,
    #[command(flatten)]
    selection: Selection,
    /// Print the selected scenarios and their systems instead of running them.
    #[arg(long)]
    list: bool,
    /// Tailwater binary to start. Default: `$BROKER_BIN`, or target/release/tailwater.
    #[arg(long, value_name = "PROGRAM")]
    broker: Option<PathBuf>,
    /// Extra flag for every Tailwater broker, such as `--broker-flag=--engine=epoll`. Repeatable.
    #[arg(long = "broker-flag", value_name = "FLAG", allow_hyphen_values = true)]
    broker_flags: Vec<String>,
    /// An earlier Tailwater binary to measure in the same rounds.
    #[arg(long, value_name = "PROGRAM")]
    baseline: Option<PathBuf>,
    /// Address of a running broker to measure instead. Skips the scenarios that need a special
    /// setup.
    #[arg(long, value_name = "HOST:PORT", conflicts_with_all = ["broker", "broker_flags", "baseline"])]
    against: Option<SocketAddr>,
    /// Type of the running broker. Selects the scenarios and the durability that the report states
    /// for them.
    #[arg(long, value_enum, default_value = "tailwater", requires = "against")]
    kind: BrokerKind,
    /// Output directory, on the file system to measure. A rerun takes only the missing and failed
    /// measurements. Default: target/perf for `run`, otherwise target/perf-GROUP.
    #[arg(long, alias = "dir", value_name = "DIR")]
    out: Option<PathBuf>,
    /// Keep the brokers' data on a new file system of this type, on a loop device whose image is in
    /// the output directory. Needs root.
    #[arg(long, value_name = "TYPE", value_parser = ["xfs", "ext4"], conflicts_with = "against")]
    file_system: Option<String>,
    /// CPUs for the broker's shards; a single shard uses the first. Default: all but the client's.
    #[arg(long, alias = "broker-cpu", value_delimiter = ',')]
    broker_cpus: Vec<usize>,
    /// CPUs for the client. Default: the last CPU available to this process.
    #[arg(long, alias = "client-cpu", value_delimiter = ',')]
    client_cpus: Vec<usize>,
    /// Size of `run`. `full` has more data and rates, and repeats every scenario with swapped CPUs
    /// and sleeping clients.
    #[arg(long, default_value = "quick", value_parser = ["quick", "full"])]
    suite: String,
    /// Number of interleaved rounds. The default depends on the scenario.
    #[arg(long, alias = "repetitions", value_parser = value_parser!(u16).range(1..))]
    rounds: Option<u16>,
    /// Duration of each measurement. The default depends on the group.
    #[arg(long, value_parser = positive_seconds)]
    seconds: Option<Duration>,
    /// The same as --seconds, in milliseconds.
    #[arg(long, conflicts_with = "seconds", value_parser = value_parser!(u64).range(100..=3_600_000))]
    slice_ms: Option<u64>,
    /// Duration of one pass of the load that warms up a JVM. It is repeated, up to eight times,
    /// until the JIT compilers are mostly idle. 0 also skips Tailwater's first pass through its
    /// WAL.
    #[arg(long, value_name = "SECONDS", default_value_t = 30)]
    warm_up_seconds: u16,
    /// Size of the prepared data (records, partitions, groups), in percent. The targets are for the
    /// default.
    #[arg(long, value_name = "PERCENT", default_value_t = 100, value_parser = value_parser!(u16).range(1..))]
    size_percent: u16,
    /// Run one round with a tenth of the data and no warm-up, as a smoke test.
    #[arg(long, conflicts_with_all = ["rounds", "size_percent", "warm_up_seconds"])]
    quick: bool,
    /// Duration of the `long` scenario of `workloads`. 0 skips it.
    #[arg(long, value_name = "SECONDS", default_value_t = 600, value_parser = value_parser!(u64).range(..=3600))]
    long_seconds: u64,
    /// Records per second of the `long` scenario.
    #[arg(long, value_name = "RATE", default_value_t = 5000, value_parser = value_parser!(u64).range(300..=100_000))]
    long_rate: u64,
}

fn positive_seconds(text: &str) -> Result<Duration> {
    let seconds = text
        .parse()
        .ok()
        .filter(|seconds| (0.1..=3600.0).contains(seconds));
    seconds
        .map(Duration::from_secs_f64)
        .context("expected a number of seconds from 0.1 to 3600")
}

#[derive(Args)]
struct LoadArgs {
    /// Address of the broker.
    #[arg(long, value_name = "HOST:PORT")]
    against: SocketAddr,
    #[command(flatten)]
    security: SecurityArgs,
    /// Requests per second, sent on schedule regardless of outstanding responses (open loop).
    /// Default: closed loop.
    #[arg(long)]
    rate: Option<u64>,
    /// Requests in flight per connection in a closed loop.
    #[arg(long, default_value_t = 1)]
    depth: usize,
    /// Producer acks: 0, 1 or -1 (all).
    #[arg(long, default_value_t = -1, allow_hyphen_values = true, value_parser = clap::value_parser!(i16).range(-1..=1))]
    acks: i16,
    /// Size of each record value in bytes, including an 8-byte timestamp.
    #[arg(long, default_value_t = 1024)]
    bytes: usize,
    /// Size of each record key in bytes.
    #[arg(long, default_value_t = 0)]
    key_bytes: usize,
    /// Records per batch.
    #[arg(long, default_value_t = 1)]
    records: usize,
    /// Batches per request, each for a different partition.
    #[arg(long, default_value_t = 1)]
    batches: usize,
    #[arg(long, default_value_t = 1)]
    partitions: usize,
    #[arg(long, default_value_t = 1)]
    connections: usize,
    /// Number of consumers that long-poll for new records.
    #[arg(long, default_value_t = 0)]
    tail_readers: usize,
    /// Wait mode of the client.
    #[arg(long, value_enum, default_value = "spin")]
    wait: WaitMode,
    /// CPUs for the client. Default: the last CPU available to this process.
    #[arg(long, value_delimiter = ',')]
    client_cpus: Vec<usize>,
    /// Topic configuration, such as `write.caching=true`. Repeatable.
    #[arg(long = "config", value_name = "KEY=VALUE")]
    configs: Vec<String>,
    #[arg(long, default_value_t = 10)]
    seconds: u64,
    /// Write the raw histograms to this file, one per line, in base64-encoded HdrHistogram V2
    /// format.
    #[arg(long, value_name = "FILE")]
    histograms: Option<PathBuf>,
}

#[derive(Args)]
struct DiscardArgs {
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:9092")]
    listen: SocketAddr,
    /// CPU to pin the server to.
    #[arg(long)]
    cpu: Option<usize>,
    /// Wait mode of the server.
    #[arg(long, value_enum, default_value = "park")]
    wait: WaitMode,
}

/// Parses the command line and runs the subcommand.
pub(crate) fn run() -> Result<()> {
    let cli = Cli::parse();
    let Some(command) = cli.command else {
        return run_group(cli.run);
    };

    match command {
        Command::Report { dir } => {
            print!("{}", report::write(&ResultStore::read(&dir)?)?);
            Ok(())
        }
        Command::Load(args) => run_custom_load(&args),
        Command::Librdkafka {
            against,
            topic,
            warm_up_ms,
            duration_ms,
        } => {
            let warm_up = Duration::from_millis(warm_up_ms);
            let duration = Duration::from_millis(duration_ms);
            clients::librdkafka(against, &topic, warm_up, duration)
        }
        Command::Bare { asked, duration_ns } => {
            println!(
                "{}",
                RuntimeBenchmark::measure(&asked, duration_ns)?.encode()?
            );
            Ok(())
        }
        Command::Discard(args) => {
            let sink = Sink::start(SinkPlan {
                listen: args.listen,
                cpu: args.cpu,
                wait: args.wait,
                stall: None,
            })?;
            println!("discarding on {}", sink.addr);
            sink.serve()
        }
    }
}

/// Resolves the defaults of `args`, then runs or lists the selected scenarios.
fn run_group(mut args: RunArgs) -> Result<()> {
    let group = args.group.context("expected a group of scenarios")?;
    if args.quick {
        args.rounds = Some(1);
        args.size_percent = 10;
        args.warm_up_seconds = 0;
    }

    // By default, the client gets the last CPU and the broker gets all other CPUs.
    let usable = machine::usable_cpus()?;
    let client_cpus = client_cpus(&args.client_cpus, &usable);
    let mut broker_cpus = args.broker_cpus;
    if broker_cpus.is_empty() {
        broker_cpus.clone_from(&usable);
        broker_cpus.retain(|cpu| !client_cpus.contains(cpu));
    }
    if broker_cpus.is_empty() {
        // The client uses every CPU, so the broker has to share them.
        broker_cpus = usable;
    }

    let broker = args
        .broker
        .or(std::env::var_os("BROKER_BIN").map(PathBuf::from));
    let duration = args.seconds.or(args.slice_ms.map(Duration::from_millis));
    let is_full = args.suite == "full";
    let settings = Settings {
        group,
        is_full,
        broker: std::path::absolute(broker.unwrap_or("target/release/tailwater".into()))?,
        baseline: args.baseline.map(std::path::absolute).transpose()?,
        against: args.against,
        kind: args.kind,
        broker_flags: args.broker_flags,
        file_system: args.file_system,
        broker_cpus,
        client_cpus,
        rounds: args.rounds.map(usize::from),
        duration: duration.unwrap_or(group.defaults(is_full).duration),
        warm_up: Duration::from_secs(args.warm_up_seconds.into()),
        size_percent: args.size_percent.into(),
        long_seconds: args.long_seconds,
        long_rate: args.long_rate,
    };

    let scenarios = args.selection.apply(&settings)?;
    if args.list {
        for scenario in scenarios {
            let systems: Vec<_> = scenario
                .systems
                .iter()
                .map(|system| system.label())
                .collect();

            // A closed pipe, as with `--list | head`, ends the list without an error.
            match writeln!(io::stdout(), "{}: {}", scenario.id, systems.join(", ")) {
                Err(error) if error.kind() == io::ErrorKind::BrokenPipe => break,
                written => written?,
            }
        }
        return Ok(());
    }

    let out = args.out.unwrap_or_else(|| match group {
        Group::Run => "target/perf".into(),
        _ => format!("target/perf-{}", group.name()).into(),
    });
    runner::run(settings, &scenarios, &out)
}

/// Returns the `chosen` CPUs, or the last usable CPU if none were chosen.
fn client_cpus(chosen: &[usize], usable: &[usize]) -> Vec<usize> {
    match chosen {
        [] => usable.last().copied().into_iter().collect(),
        cpus => cpus.to_vec(),
    }
}

/// Runs the `load` subcommand on a temporary topic, and prints the result.
fn run_custom_load(args: &LoadArgs) -> Result<()> {
    let topic = format!("perf-load-{}", std::process::id());
    let cpus = client_cpus(&args.client_cpus, &machine::usable_cpus()?);
    let reader = ReaderPlan {
        topic: topic.clone(),
        partitions: args.partitions,
        reads: ReadMode::Tail,
    };
    let security = args.security.read()?;
    let mut load = Load {
        client: security.config(args.against),
        leaders: Vec::new(),
        topic: topic.clone(),
        partitions: args.partitions,
        acks: args.acks,
        shape: RequestShape {
            value_bytes: args.bytes,
            key_bytes: args.key_bytes,
            records: args.records,
            batches: args.batches,
        },
        connections: args.connections,
        mode: args
            .rate
            .map_or(LoadMode::Closed { depth: args.depth }, |rate| {
                LoadMode::Open { rate }
            }),
        wait: args.wait,
        readers: vec![reader; args.tail_readers],
        threads: Threads::Pinned(cpus),
        warm_up_ns: SECOND_NS / 2,
        duration_ns: args.seconds * SECOND_NS,
        drain_ns: load::DRAIN_NS,
        intervals: 0,
    };

    let reads = args.tail_readers > 0;
    let configs = args.configs.iter().map(|config| {
        config
            .split_once('=')
            .ok_or_else(|| anyhow::anyhow!("invalid --config {config}: expected KEY=VALUE"))
    });
    let configs = configs.collect::<Result<Vec<_>>>()?;

    let mut control = ControlClient::open_with_security(args.against, &security)?;
    for warning in report::builds::warnings_for(&mut control)? {
        println!("{warning}");
    }

    // Check that the broker supports the request versions that the load generator sends.
    control.check_versions(reads)?;

    control.create(&NewTopic {
        name: &topic,
        partitions: args.partitions,
        configs: &configs,
    })?;

    // Delete the topic even if the load fails.
    let result = load.find_leaders().and_then(|()| load::run(&load));
    control.delete(&topic)?;

    println!("{}", Machine::describe(std::path::Path::new("."))?.line());
    let outcome = result?;
    print_outcome(&outcome);
    if let Some(path) = &args.histograms {
        let lines = named_histograms(&outcome)
            .map(|(name, times)| Ok(format!("{name} {}\n", times.encode()?)));
        std::fs::write(path, lines.into_iter().collect::<Result<String>>()?)?;
    }
    Ok(())
}

fn print_outcome(outcome: &LoadResult) {
    println!(
        "{:.0} records/s acknowledged, {} requests without a response, {} records unread",
        outcome.per_second(),
        outcome.outstanding,
        outcome.unread
    );
    for (message, count) in &outcome.errors {
        println!("retried {count} times after: {message}");
    }
    for (name, times) in named_histograms(outcome) {
        if !times.is_empty() {
            println!("{name:18} {}", format_percentiles(times));
        }
    }

    // Report the times in which the hypervisor paused this machine, and the latency of the requests
    // outside those times.
    if let Some(pauses) = &outcome.pauses {
        println!("{pauses}");
    }
    let unpaused = outcome.latency_excluding_pauses();
    if !unpaused.is_empty() {
        println!(
            "{:18} {}",
            "excl. host pauses",
            format_percentiles(&unpaused)
        );
    }
}

/// Returns the histograms of a load with their names. All latencies are measured from the scheduled
/// send time.
fn named_histograms(outcome: &LoadResult) -> [(&'static str, &LatencyHistogram); 3] {
    [
        ("latency", &outcome.latency),
        ("send-delay", &outcome.send_delay),
        ("produce-to-consume", &outcome.consume),
    ]
}

/// Formats the percentiles and the maximum in microseconds, and the count.
fn format_percentiles(times: &LatencyHistogram) -> String {
    let cells = QUANTILES.map(|(name, part)| format!("{name} {:.1}", times.us(part)));
    format!(
        "{}  max {:.1}  count {}",
        cells.join("  "),
        times.max_us(),
        times.len()
    )
}

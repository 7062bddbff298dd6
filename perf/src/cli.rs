//! The command line.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Parser, Subcommand};

use crate::bare::RuntimeBenchmark;
use crate::clients;
use crate::clock::SECOND_NS;
use crate::cluster::{self, ClusterArgs};
use crate::compare::{self, ComparePlan};
use crate::control::{ControlClient, NewTopic};
use crate::driver::{self, RunPlan};
use crate::frames::RequestShape;
use crate::histogram::{LatencyHistogram, QUANTILES};
use crate::load::{self, Load, LoadMode};
use crate::machine::{self, Machine};
use crate::parts::{self, PartsPlan};
use crate::peers;
use crate::poller::WaitMode;
use crate::reader::{ReadMode, ReaderPlan};
use crate::recorder::LoadResult;
use crate::report;
use crate::security::SecurityArgs;
use crate::sink::{Sink, SinkPlan};
use crate::store::ResultStore;
use crate::suite::{BrokerKind, SuiteSize};
use crate::tune::{self, TunePlan};
use crate::workloads::{self, TargetsArgs, WorkloadsArgs};

/// Benchmark Kafka-compatible brokers.
#[derive(Parser)]
#[command(name = "tailwater-perf", version)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run a benchmark suite and write a report.
    Run(RunArgs),
    /// Check the performance goals: measure the broker, hardware baselines and Kafka in interleaved rounds, and print
    /// ratios with confidence intervals.
    Compare(CompareArgs),
    /// Measure failover times, latency and cost of a three-node cluster beside three Kafka nodes.
    Cluster(ClusterArgs),
    /// Run the workloads on which brokers are usually compared, beside Kafka, on one node and on three.
    Workloads(WorkloadsArgs),
    /// Check the targets for large batches: write amplification, throughput, CPU time, cold reads, TLS and the latency
    /// of small requests beside them.
    Targets(TargetsArgs),
    /// Sweep each tuning knob (shards, polling, engine, batch size, memory and others), chart the results, and
    /// recommend `--shards` and `--poll`.
    Tune(TuneArgs),
    /// Run component benchmarks that the suites do not cover: `flushes`, `idle`, `memory`, `start`, `restart`,
    /// `compaction`, `scrape`, `groups`, `transactions`, `loads`, and `tiered`, which is all of `tiered-produce`,
    /// `tiered-read`, `tiered-first-record`, `tiered-startup` and `tiered-encryption`. Uses `$BROKER_BIN`, or the broker
    /// binary next to this program.
    Parts(PartsArgs),
    /// Regenerate the report from a run's saved results. For `workloads` and `targets`, print Markdown tables and
    /// write the SVG charts to the directory.
    Report {
        /// Output directory of the run.
        #[arg(default_value = "target/perf")]
        dir: PathBuf,
    },
    /// Run a single custom workload.
    Load(LoadArgs),
    /// Run a fake broker that acknowledges and discards all records, to find a client's maximum throughput.
    Discard(DiscardArgs),
    /// Internal: the librdkafka producer subprocess that `compare` starts.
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
#[group(id = "broker-to-measure", required = true, args = ["against", "broker"])]
struct RunArgs {
    /// Suite size: `quick` takes at most 8 minutes, `full` at most an hour. Rerun with the same `--out` to measure the
    /// scenarios that are still missing.
    #[arg(long, value_enum, default_value = "quick")]
    suite: SuiteSize,
    /// Address of a running broker. Pin it to `--broker-cpu`, so that the baselines are measured on the same core.
    #[arg(long, value_name = "HOST:PORT")]
    against: Option<SocketAddr>,
    /// Tailwater binary to start for the run, with one shard on `--broker-cpu`. Adds the placement, shards and restart
    /// scenarios.
    #[arg(long, value_name = "PROGRAM")]
    broker: Option<PathBuf>,
    /// Extra broker flag, such as `--broker-flag=--memory=1GiB`. Repeatable.
    #[arg(long = "broker-flag", value_name = "FLAG", allow_hyphen_values = true)]
    broker_flags: Vec<String>,
    /// Type of broker under test. Selects the scenarios and the durability that the report states for them.
    #[arg(long, value_enum, default_value = "tailwater")]
    kind: BrokerKind,
    /// Output directory for results and the report. Disk benchmarks run on its file system.
    #[arg(long, value_name = "DIR", default_value = "target/perf")]
    out: PathBuf,
    /// CPU for the broker. Default: the first CPU available to this process.
    #[arg(long)]
    broker_cpu: Option<usize>,
    /// CPUs for the client. Default: the last CPU available to this process.
    #[arg(long, value_delimiter = ',')]
    client_cpus: Vec<usize>,
    /// Skip the Apache Kafka scenarios.
    #[arg(long)]
    no_kafka: bool,
    /// Run only scenarios whose id contains this text, such as `rate` or `reference-raw`.
    #[arg(long, default_value = "")]
    only: String,
}

#[derive(Args)]
struct CompareArgs {
    /// Tailwater binary to start, with one shard on `--broker-cpu`.
    #[arg(
        long,
        value_name = "PROGRAM",
        default_value = "target/release/tailwater"
    )]
    broker: PathBuf,
    /// Extra broker flag. Repeatable.
    #[arg(long = "broker-flag", value_name = "FLAG", allow_hyphen_values = true)]
    broker_flags: Vec<String>,
    /// Number of rounds. A rerun with the same `--out` measures only the missing ones.
    #[arg(long, default_value_t = 10)]
    rounds: usize,
    /// Duration of each scenario in each round, in milliseconds.
    #[arg(long, default_value_t = 3000)]
    slice_ms: u64,
    /// Output directory for results and the comparison table.
    #[arg(long, value_name = "DIR", default_value = "target/perf-compare")]
    out: PathBuf,
    /// CPU for the broker. Default: the first CPU available to this process.
    #[arg(long)]
    broker_cpu: Option<usize>,
    /// CPUs for the client. Default: the last CPU available to this process.
    #[arg(long, value_delimiter = ',')]
    client_cpus: Vec<usize>,
    /// Skip the Apache Kafka scenarios.
    #[arg(long)]
    no_kafka: bool,
    /// Check only goals whose description contains this text, such as `64 clients`.
    #[arg(long, default_value = "")]
    only: String,
}

#[derive(Args)]
struct TuneArgs {
    /// Tailwater binary. A new broker is started for each knob value.
    #[arg(
        long,
        value_name = "PROGRAM",
        default_value = "target/release/tailwater"
    )]
    broker: PathBuf,
    /// Extra broker flag. Repeatable.
    #[arg(long = "broker-flag", value_name = "FLAG", allow_hyphen_values = true)]
    broker_flags: Vec<String>,
    /// Number of rounds. A rerun with the same `--out` measures only the missing ones.
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Duration of each measurement in each round, in milliseconds.
    #[arg(long, default_value_t = 2500)]
    slice_ms: u64,
    /// Output directory for results, the report and charts.
    #[arg(long, value_name = "DIR", default_value = "target/perf-tune")]
    out: PathBuf,
    /// CPUs for the broker's shards; a single shard uses the first. Default: all but the client's.
    #[arg(long, value_delimiter = ',')]
    broker_cpus: Vec<usize>,
    /// CPUs for the client. Default: the last CPU available to this process.
    #[arg(long, value_delimiter = ',')]
    client_cpus: Vec<usize>,
    /// Sweep only knobs whose name contains this text, such as `poll`.
    #[arg(long, default_value = "")]
    only: String,
}

#[derive(Args)]
struct PartsArgs {
    /// Benchmarks to run. Default: all.
    names: Vec<String>,
    /// Working directory, on the file system to measure.
    #[arg(long, value_name = "DIR", default_value = "target/perf-parts")]
    dir: PathBuf,
    /// CPU for the broker. Default: the first CPU available to this process.
    #[arg(long)]
    broker_cpu: Option<usize>,
    /// CPU for the client. Default: the last CPU available to this process.
    #[arg(long)]
    client_cpu: Option<usize>,
    /// Run at a tenth of the size and duration, as a smoke test.
    #[arg(long)]
    quick: bool,
}

#[derive(Args)]
struct LoadArgs {
    /// Address of the broker.
    #[arg(long, value_name = "HOST:PORT")]
    against: SocketAddr,
    #[command(flatten)]
    security: SecurityArgs,
    /// Requests per second, sent on schedule regardless of outstanding responses (open loop). Default: closed loop.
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
    /// Write the raw histograms to this file, one per line, in base64-encoded HdrHistogram V2 format.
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
pub(crate) fn run() -> anyhow::Result<()> {
    match Cli::parse().command {
        Command::Run(args) => {
            peers::install_cleanup_handlers()?;
            driver::run(run_plan(args)?)
        }
        Command::Compare(args) => {
            peers::install_cleanup_handlers()?;
            compare::run(compare_plan(args)?)
        }
        Command::Cluster(args) => {
            peers::install_cleanup_handlers()?;
            cluster::run(args)
        }
        Command::Workloads(args) => {
            peers::install_cleanup_handlers()?;
            workloads::run(&args)
        }
        Command::Targets(args) => {
            peers::install_cleanup_handlers()?;
            workloads::run_targets(&args)
        }
        Command::Tune(args) => {
            peers::install_cleanup_handlers()?;
            tune::run(tune_plan(args)?)
        }
        Command::Parts(args) => {
            let usable = machine::usable_cpus()?;
            parts::run(&PartsPlan {
                dir: args.dir,
                broker_cpu: args.broker_cpu.unwrap_or(usable[0]),
                client_cpu: args.client_cpu.unwrap_or(usable[usable.len() - 1]),
                quick: args.quick,
                names: args.names,
            })
        }
        Command::Report { dir } => {
            let (store, configuration, machine) = ResultStore::read(&dir)?;
            match configuration.suite.as_str() {
                workloads::WORKLOADS_SUITE | workloads::TARGETS_SUITE => {
                    workloads::render(&store, &configuration, &machine)
                }
                _ => report::write(&store, &configuration, &machine),
            }
        }
        Command::Load(args) => one_load(&args),
        Command::Librdkafka {
            against,
            topic,
            warm_up_ms,
            duration_ms,
        } => {
            let [warm_up, duration] = [warm_up_ms, duration_ms].map(Duration::from_millis);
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

fn run_plan(args: RunArgs) -> anyhow::Result<RunPlan> {
    let usable = machine::usable_cpus()?;
    Ok(RunPlan {
        size: args.suite,
        kind: args.kind,
        against: args.against,
        broker: args.broker,
        broker_flags: args.broker_flags,
        out: args.out,
        broker_cpu: args.broker_cpu.unwrap_or(usable[0]),
        client_cpus: client_cpus(&args.client_cpus, &usable),
        with_kafka: !args.no_kafka,
        only: args.only,
    })
}

fn compare_plan(args: CompareArgs) -> anyhow::Result<ComparePlan> {
    let usable = machine::usable_cpus()?;
    Ok(ComparePlan {
        broker: args.broker,
        broker_flags: args.broker_flags,
        out: args.out,
        broker_cpu: args.broker_cpu.unwrap_or(usable[0]),
        client_cpus: client_cpus(&args.client_cpus, &usable),
        with_kafka: !args.no_kafka,
        rounds: args.rounds,
        slice: Duration::from_millis(args.slice_ms),
        only: args.only,
    })
}

fn tune_plan(args: TuneArgs) -> anyhow::Result<TunePlan> {
    let usable = machine::usable_cpus()?;
    let client_cpus = client_cpus(&args.client_cpus, &usable);
    let others = usable.iter().filter(|cpu| !client_cpus.contains(cpu));
    let others: Vec<usize> = others.copied().collect();
    Ok(TunePlan {
        broker: args.broker,
        broker_flags: args.broker_flags,
        out: args.out,
        broker_cpus: match args.broker_cpus.as_slice() {
            [] if others.is_empty() => vec![usable[0]],
            [] => others,
            cpus => cpus.to_vec(),
        },
        client_cpus,
        rounds: args.rounds,
        slice: Duration::from_millis(args.slice_ms),
        only: args.only,
    })
}

fn client_cpus(chosen: &[usize], usable: &[usize]) -> Vec<usize> {
    match chosen {
        [] => usable.last().copied().into_iter().collect(),
        cpus => cpus.to_vec(),
    }
}

fn one_load(args: &LoadArgs) -> anyhow::Result<()> {
    let topic = format!("perf-load-{}", std::process::id());
    let cpus = client_cpus(&args.client_cpus, &machine::usable_cpus()?);
    let reader = ReaderPlan {
        topic: topic.clone(),
        partitions: args.partitions,
        reads: ReadMode::Tail,
    };
    let load = Load {
        addr: args.against,
        security: args.security.read()?,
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
        cpus,
        warm_up_ns: SECOND_NS / 2,
        duration_ns: args.seconds * SECOND_NS,
    };
    let reads = args.tail_readers > 0;
    let configs = args.configs.iter().map(|config| {
        config
            .split_once('=')
            .ok_or_else(|| anyhow::anyhow!("invalid --config {config}: expected KEY=VALUE"))
    });
    let configs = configs.collect::<anyhow::Result<Vec<_>>>()?;
    let mut control = ControlClient::open_with_security(args.against, &load.security)?;
    control.check_versions(reads)?;
    control.create(&NewTopic {
        name: &topic,
        partitions: args.partitions,
        configs: &configs,
    })?;
    let ran = load::run(&load);
    control.delete(&topic)?;
    println!("{}", Machine::describe(std::path::Path::new("."))?.line());
    let outcome = ran?;
    print_outcome(&outcome);
    if let Some(path) = &args.histograms {
        let lines =
            kinds(&outcome).map(|(name, times)| Ok(format!("{name} {}\n", times.encode()?)));
        std::fs::write(path, lines.into_iter().collect::<anyhow::Result<String>>()?)?;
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
    for (name, times) in kinds(outcome) {
        if times.len() > 0 {
            println!("{name:18} {}", line(times));
        }
    }
    if let Some(pauses) = &outcome.pauses {
        println!("{pauses}");
    }
    let between = outcome.latency_excluding_pauses();
    if between.len() > 0 {
        println!("{:18} {}", "excl. host pauses", line(&between));
    }
}

/// Returns the histograms of a load with their names. All latencies are measured from the scheduled send time.
fn kinds(outcome: &LoadResult) -> [(&'static str, &LatencyHistogram); 3] {
    [
        ("latency", &outcome.latency),
        ("send-delay", &outcome.send_delay),
        ("produce-to-consume", &outcome.consume),
    ]
}

fn line(times: &LatencyHistogram) -> String {
    let cells = QUANTILES.map(|(name, part)| format!("{name} {:.1}", times.us(part)));
    format!(
        "{}  max {:.1}  count {}",
        cells.join("  "),
        times.max_us(),
        times.len()
    )
}

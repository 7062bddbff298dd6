//! `tailwater-perf cluster`: failover times, latency and cost of three Tailwater nodes beside three Kafka nodes.
//! `docs/performance.md` describes the method.

mod disk;
mod faults;
mod loads;
mod local_cluster;
mod node;
mod probe_state;
mod prober;
mod requests;
mod results;

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use clap::{Args, ValueEnum, value_parser};

use self::faults::NodeFault;
use self::results::{Metric, Results, Samples};
use crate::control::{ControlClient, NewTopic};
use crate::machine::{self, Machine};
use crate::peers::{Peer, TailwaterPlan};

pub(crate) use self::local_cluster::{
    ClusterPlan, LocalCluster, balanced_replicas, sync_file_system,
};

/// The time for which a new cluster is idle before its memory is read.
const IDLE: Duration = Duration::from_secs(3);

/// The options of `tailwater-perf cluster`.
#[derive(Args)]
pub(crate) struct ClusterArgs {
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
    /// Working directory, on the file system to measure. Its `cluster-data` and `cluster-logs` are replaced.
    #[arg(long, value_name = "DIR", default_value = "target/perf-cluster")]
    dir: PathBuf,
    /// Measurements to run, separated by commas. Default: all.
    #[arg(long, value_enum, value_delimiter = ',')]
    only: Vec<Row>,
    /// Skip Apache Kafka.
    #[arg(long)]
    no_kafka: bool,
    /// Number of times that each fault is injected into Tailwater.
    #[arg(long, default_value_t = 2)]
    repetitions: u32,
    /// Number of times that each fault is injected into Kafka. One of each takes over two minutes.
    #[arg(long, default_value_t = 1)]
    kafka_repetitions: u32,
    /// Partitions of the failover topic. The targets are for the default.
    #[arg(long, default_value_t = 1000, value_parser = value_parser!(u16).range(3..))]
    partitions: u16,
    /// Number of interleaved rounds for latency and CPU time.
    #[arg(long, default_value_t = 3)]
    rounds: u32,
    /// Duration of each measurement in each round, in milliseconds.
    #[arg(long, default_value_t = 2500, value_parser = value_parser!(u64).range(100..))]
    slice_ms: u64,
    /// Records per second for the latency measurement.
    #[arg(long, default_value_t = 300, value_parser = value_parser!(u64).range(10..))]
    rate: u64,
    /// Duration of the saturating load, in seconds.
    #[arg(long, default_value_t = 12, value_parser = value_parser!(u64).range(1..))]
    saturation_seconds: u64,
}

/// A measurement that `--only` can select.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Row {
    Memory,
    Latency,
    Cpu,
    Saturation,
    Silent,
    Kill,
    KillController,
    Shutdown,
    DiskHang,
}

/// The measurements in which a node fails. The pause is first because it needs no restart.
const NODE_FAULTS: [(Row, NodeFault, Metric); 4] = [
    (Row::Silent, NodeFault::Pause, Metric::Pause),
    (Row::Kill, NodeFault::KillBroker, Metric::KillBroker),
    (
        Row::KillController,
        NodeFault::KillController,
        Metric::KillController,
    ),
    (
        Row::Shutdown,
        NodeFault::ControlledShutdown,
        Metric::ControlledShutdown,
    ),
];

/// A column of the results.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum System {
    Tailwater,
    Kafka,
    /// One Tailwater broker without replication, as a reference for latency.
    Standalone,
}

impl ClusterArgs {
    fn data_dir(&self) -> PathBuf {
        self.dir.join("cluster-data")
    }

    fn log_dir(&self) -> PathBuf {
        self.dir.join("cluster-logs")
    }

    fn plan(&self) -> ClusterPlan {
        ClusterPlan {
            broker: self.broker.clone(),
            broker_flags: self.broker_flags.clone(),
            kafka_configs: Vec::new(),
            data_dir: self.data_dir(),
            log_dir: self.log_dir(),
        }
    }

    fn has(&self, row: Row) -> bool {
        self.only.is_empty() || self.only.contains(&row)
    }

    fn clusters(&self) -> Vec<System> {
        let kafka = (!self.no_kafka).then_some(System::Kafka);
        [System::Tailwater].into_iter().chain(kafka).collect()
    }

    fn repetitions(&self, system: System) -> u32 {
        match system {
            System::Kafka => self.kafka_repetitions,
            _ => self.repetitions,
        }
    }

    fn slice(&self) -> Duration {
        Duration::from_millis(self.slice_ms)
    }
}

/// Runs the selected measurements and prints their table. Fails afterwards if any of them failed.
pub(crate) fn run(mut args: ClusterArgs) -> anyhow::Result<()> {
    ensure!(
        args.broker.is_file(),
        "{} does not exist; build it or set --broker",
        args.broker.display()
    );
    args.broker = args.broker.canonicalize()?;
    args.dir = std::path::absolute(&args.dir)?;
    for dir in [args.data_dir(), args.log_dir()] {
        if dir.exists() {
            fs::remove_dir_all(&dir).with_context(|| format!("removing {}", dir.display()))?;
        }
        fs::create_dir_all(dir)?;
    }
    println!("{}", Machine::describe(&args.dir)?.line());
    let mut benchmark = Benchmark {
        args: &args,
        results: Results::new(),
        running: BTreeMap::new(),
        startup_errors: BTreeMap::new(),
        with_freezable_disk: false,
    };
    benchmark.healthy_cluster();
    benchmark.node_faults();
    benchmark.disk_hang();
    benchmark.results.print_table();
    println!(
        "\nAll samples are listed. Failover with {} partitions; latency at {} records/s.",
        args.partitions, args.rate
    );
    let failures = benchmark.results.failures();
    ensure!(
        failures == 0,
        "{failures} measurements failed; the logs are in {}",
        args.log_dir().display()
    );
    Ok(())
}

/// A run in progress. Clusters are started when a measurement needs them.
struct Benchmark<'a> {
    args: &'a ClusterArgs,
    results: Results,
    running: BTreeMap<System, LocalCluster>,
    /// The clusters that did not start, and are not tried again.
    startup_errors: BTreeMap<System, String>,
    with_freezable_disk: bool,
}

impl Benchmark<'_> {
    fn take_cluster(&mut self, system: System) -> anyhow::Result<LocalCluster> {
        if let Some(error) = self.startup_errors.get(&system) {
            bail!("{error}");
        }
        if let Some(cluster) = self.running.remove(&system) {
            return Ok(cluster);
        }
        LocalCluster::start(&self.args.plan(), system, self.with_freezable_disk).inspect_err(
            |error| {
                self.startup_errors.insert(system, format!("{error:#}"));
            },
        )
    }

    /// Takes one measurement, unless an earlier one of `metric` failed. A failure discards the cluster, so that the
    /// next measurement gets a new one.
    fn measure(
        &mut self,
        system: System,
        metric: Metric,
        measurement: impl FnOnce(&mut LocalCluster) -> anyhow::Result<Samples>,
    ) {
        if self.results.has_failed(system, metric) {
            return;
        }
        let outcome = self.take_cluster(system).and_then(|mut cluster| {
            sync_file_system(&self.args.dir)?;
            let samples = measurement(&mut cluster)?;
            self.running.insert(system, cluster);
            Ok(samples)
        });
        self.results.record(system, metric, outcome);
    }

    /// Runs the measurements without faults, for which both clusters are up.
    fn healthy_cluster(&mut self) {
        let args = self.args;
        if args.has(Row::Memory) {
            for system in args.clusters() {
                self.measure(system, Metric::IdleRss, |cluster| {
                    std::thread::sleep(IDLE);
                    loads::memory(cluster)
                });
            }
        }
        if args.has(Row::Latency) {
            self.latency();
        }
        if args.has(Row::Cpu) {
            for (round, system) in interleaved(&args.clusters(), args.rounds) {
                self.measure(system, Metric::CpuPerMb, |cluster| {
                    if round == 0 && system == System::Kafka {
                        loads::cpu(cluster, args.slice() * 2)?;
                    }
                    loads::cpu(cluster, args.slice())
                });
            }
        }
        if args.has(Row::Saturation) {
            let duration = Duration::from_secs(args.saturation_seconds);
            for system in args.clusters() {
                self.measure(system, Metric::Fencings, |cluster| {
                    loads::saturation(cluster, duration)
                });
            }
        }
    }

    fn latency(&mut self) {
        let args = self.args;
        let mut systems = args.clusters();
        let standalone = start_standalone(args);
        systems.push(System::Standalone);
        for (round, system) in interleaved(&systems, args.rounds) {
            if system == System::Standalone {
                let outcome = match &standalone {
                    Ok(broker) => sync_file_system(&args.dir)
                        .and_then(|()| loads::latency(broker.addr, args.rate, args.slice())),
                    Err(error) => Err(anyhow::anyhow!("{error:#}")),
                };
                self.results.record(system, Metric::LatencyP50, outcome);
                continue;
            }
            self.measure(system, Metric::LatencyP50, |cluster| {
                if round == 0 && system == System::Kafka {
                    loads::warm_up(loads::prepare_latency(cluster)?, args.slice() * 5)?;
                }
                loads::latency(loads::prepare_latency(cluster)?, args.rate, args.slice())
            });
        }
        drop(standalone);
        // A remainder is removed by the next run.
        let _ = fs::remove_dir_all(args.data_dir().join("standalone"));
    }

    /// Runs the failovers, with one cluster up at a time. Kafka is first, to keep its warmed-up JVMs.
    fn node_faults(&mut self) {
        let args = self.args;
        self.running.remove(&System::Tailwater);
        self.running.values_mut().for_each(loads::delete_topics);
        for system in args.clusters().into_iter().rev() {
            for (_, fault, metric) in NODE_FAULTS.into_iter().filter(|(row, ..)| args.has(*row)) {
                for _ in 0..args.repetitions(system) {
                    self.measure(system, metric, |cluster| {
                        let ms = faults::failover_ms(cluster, fault, args.partitions.into())?;
                        Ok(vec![(metric, ms)])
                    });
                }
            }
            self.running.clear();
        }
    }

    /// Runs the disk hang on new clusters, because a loop device would distort the other measurements.
    fn disk_hang(&mut self) {
        if !self.args.has(Row::DiskHang) {
            return;
        }
        self.with_freezable_disk = true;
        for system in self.args.clusters() {
            for _ in 0..self.args.repetitions(system) {
                self.measure(system, Metric::DiskHang, |cluster| {
                    Ok(vec![(Metric::DiskHang, faults::disk_hang_ms(cluster)?)])
                });
            }
            self.running.clear();
        }
    }
}

/// Starts a standalone broker with the latency topic, on the CPU of the cluster's node 1.
fn start_standalone(args: &ClusterArgs) -> anyhow::Result<Peer> {
    let broker = Peer::tailwater(&TailwaterPlan {
        binary: args.broker.clone(),
        data_dir: args.data_dir().join("standalone"),
        cpus: vec![machine::usable_cpus()?[0]],
        shards: 1,
        poll: "park".to_owned(),
        flags: args.broker_flags.clone(),
    })?;
    ControlClient::open(broker.addr)?.create(&NewTopic {
        name: loads::LATENCY_TOPIC,
        partitions: 1,
        configs: &[],
    })?;
    Ok(broker)
}

/// Returns every system once per round, starting each round with the next system.
pub(crate) fn interleaved<T: Copy>(systems: &[T], rounds: u32) -> Vec<(u32, T)> {
    let round = |round: u32| {
        let rotated = systems
            .iter()
            .cycle()
            .skip(round as usize)
            .take(systems.len());
        rotated.map(move |system| (round, *system))
    };
    (0..rounds).flat_map(round).collect()
}

#[cfg(test)]
mod tests {
    use super::System::{Kafka, Tailwater};
    use super::*;

    #[test]
    fn rounds_rotate_order_of_systems() {
        let expected = [(0, Tailwater), (0, Kafka), (1, Kafka), (1, Tailwater)];
        assert_eq!(interleaved(&[Tailwater, Kafka], 2), expected);
    }
}

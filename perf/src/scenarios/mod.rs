//! Defines what is benchmarked, and selects the benchmarks that the command line asks for.
//!
//! A [`Scenario`] is one benchmark. It has a *workload*, which takes one measurement, the *systems*
//! to measure, such as Tailwater and Kafka, and *targets*, the limits that its results should meet.
//! The scenarios are the rows of a table, and [`Selection::apply`] picks the rows to run.

mod builder;
mod table;
mod target;

use std::rc::Rc;
use std::time::Duration;

use anyhow::{Result, ensure};
use clap::ValueEnum;
use serde::{Deserialize, Serialize};

pub(crate) use self::table::table;
pub(crate) use self::target::Target;
use crate::deployment::{Deployment, Setup, System};
use crate::sample::Sample;
use crate::settings::{BrokerKind, Settings};
use crate::store::MetricKey;
use crate::workloads::traffic::Traffic;

/// A part of the table that one command runs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
pub(crate) enum Group {
    /// Latency and throughput of one shard, beside the disk, loopback, Redis and Kafka.
    #[default]
    Run,
    /// The scenarios of `run` that have targets, with enough rounds for confidence intervals.
    Compare,
    /// Common workloads beside Kafka, at equal durability and with both brokers' defaults, on one
    /// node and on three.
    Workloads,
    /// Large batches: write amplification, throughput, cold reads, and small requests beside them.
    Targets,
    /// A steady producer beside other work, on the local disk and on emulated cloud volumes.
    /// Needs root.
    Disks,
    /// An overview: `disks`, `workloads` on one node, and two sweeps of `tune`. Needs root.
    Summary,
    /// Failover times, latency and cost of three nodes, beside Kafka.
    Cluster,
    /// Flushes, idle cost, startup, compaction, scrapes, groups, transactions and tiered storage.
    Parts,
    /// A sweep of each tuning setting.
    Tune,
    /// The cost of TLS, beside Kafka.
    Tls,
    /// The cost of a record from Java producers to Java consumers, beside Kafka.
    Through,
    /// Share groups, beside Kafka.
    Queues,
    /// Mirroring beside MirrorMaker, and switchovers.
    Links,
    /// The schema registry and the HTTP API.
    Services,
    /// SQL, sinks and search.
    Analytics,
    /// Change data capture beside Debezium, and merging.
    Cdc,
    /// The gateways, beside Mosquitto, RabbitMQ and Redis.
    Gateways,
}

/// The settings of a group that the command line can override.
pub(crate) struct GroupDefaults {
    pub(crate) rounds: usize,
    /// The duration of one measurement.
    pub(crate) duration: Duration,
}

impl Group {
    /// Returns the name on the command line.
    pub(crate) fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }

    /// Returns the default number of rounds and duration of a measurement.
    pub(crate) fn defaults(self, is_full: bool) -> GroupDefaults {
        let (rounds, ms) = match self {
            Self::Run if is_full => (1, 8000),
            Self::Run => (2, 2500),
            Self::Compare => (10, 3000),
            Self::Cluster | Self::Tune => (3, 2500),
            Self::Parts | Self::Tls => (3, 2000),
            Self::Services | Self::Queues => (5, 2000),
            Self::Analytics | Self::Cdc | Self::Gateways | Self::Summary => (3, 3000),
            Self::Workloads | Self::Targets | Self::Disks | Self::Through => (3, 5000),
            Self::Links => (3, 10_000),
        };
        GroupDefaults {
            rounds,
            duration: Duration::from_millis(ms),
        }
    }
}

type Measure = dyn Fn(&mut Deployment) -> Result<Sample>;

/// The way to take one measurement of a deployment.
#[derive(Clone)]
pub(crate) enum Workload {
    /// A load from the generator.
    Traffic(Traffic),
    Function(Rc<Measure>),
    /// A function that takes the latest result of an earlier scenario.
    Derived(MetricKey, fn(&mut Deployment, f64) -> Result<Sample>),
}

/// The chart of a section of the report.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum ChartKind {
    /// The latency distribution of each scenario.
    Percentiles,
    /// These metrics against the last part of the scenarios' IDs.
    Curve(&'static [&'static str]),
    /// Throughput, latency and CPU time of each system, under this title.
    Bars(&'static str),
    /// End-to-end latency beside Kafka's at equal durability, under a title that states the result.
    Headline,
}

/// One row of the table.
#[derive(Clone)]
pub(crate) struct Scenario {
    /// A path that is unique in its group. Its first part is the section of the report.
    pub(crate) id: String,
    /// The workload in plain words, for charts. Without it, they show the ID.
    pub(crate) caption: Option<&'static str>,
    pub(crate) workload: Workload,
    /// The systems to measure. Targets apply to the first.
    pub(crate) systems: Vec<System>,
    pub(crate) setup: Setup,
    pub(crate) rounds: usize,
    pub(crate) targets: Vec<Target>,
    pub(crate) chart: ChartKind,
}

impl Scenario {
    pub(crate) fn section(&self) -> &str {
        self.id.split('/').next().unwrap_or_default()
    }

    /// Returns the name in charts: the caption, or else the ID without its section.
    pub(crate) fn name(&self) -> &str {
        let short_id = self.id.split_once('/').unwrap_or_default().1;
        self.caption.unwrap_or(short_id)
    }

    /// Returns the key of one of this scenario's results.
    pub(crate) fn key(&self, system: System, metric: &str) -> MetricKey {
        MetricKey::new(&self.id, system, metric)
    }

    /// Returns whether a target or the workload uses the results of `other`.
    fn depends_on(&self, other: &Scenario) -> bool {
        let mut references = self.targets.iter().flat_map(|target| &target.scenario);
        references.any(|id| *id == other.id)
            || matches!(&self.workload, Workload::Derived(input, _) if input.id == other.id)
    }

    /// Returns whether `name` is a part of the ID. The name `Kafka` also matches every scenario
    /// that measures Kafka.
    fn is_named(&self, name: &str) -> bool {
        format!("/{}/", self.id).contains(&format!("/{name}/"))
            || (name == "Kafka" && self.systems.iter().any(|system| system.is_kafka()))
    }

    /// Returns whether the running broker of `--against` can take Tailwater's place. Its setup
    /// cannot be changed, and only Tailwater has the topic configuration `write.caching`.
    fn suits_running_broker(&self, kind: BrokerKind) -> bool {
        let is_cached = matches!(self.workload, Workload::Traffic(traffic) if traffic.has_config("write.caching"));
        self.setup == Setup::default() && (kind == BrokerKind::Tailwater || !is_cached)
    }
}

/// The options that choose among a group's scenarios.
#[derive(Default, clap::Args)]
pub(crate) struct Selection {
    /// Scenarios to run, each given by a part of its ID. `Kafka` selects those beside Kafka.
    /// Default: all.
    names: Vec<String>,
    /// The same as NAMES, separated by commas.
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    only: Vec<String>,
    /// Run only the scenarios with these numbers of nodes: 1 or 3.
    #[arg(long, value_delimiter = ',')]
    nodes: Vec<usize>,
    /// Skip Apache Kafka.
    #[arg(long)]
    no_kafka: bool,
    /// Skip the additional measurements on the `uring` engine.
    #[arg(long)]
    no_uring: bool,
}

impl Selection {
    /// Returns the chosen scenarios and those that they depend on, in table order. Fails if a name
    /// matches none.
    pub(crate) fn apply(&self, settings: &Settings) -> Result<Vec<Scenario>> {
        let all = table(settings);
        let mut chosen: Vec<&Scenario> = Vec::new();
        for name in self.names.iter().chain(&self.only) {
            // `kill` does not also select `kill-controller`, but `tiered` selects `tiered-read`.
            let mut matching: Vec<_> = all.iter().filter(|row| row.is_named(name)).collect();
            if matching.is_empty() {
                matching.extend(all.iter().filter(|row| row.id.contains(name)));
            }
            ensure!(
                !matching.is_empty(),
                "no scenario matches {name}; see --list"
            );
            chosen.extend(matching);
        }
        if chosen.is_empty() {
            chosen.extend(&all);
        }
        chosen.retain(|row| self.nodes.is_empty() || self.nodes.contains(&row.setup.nodes));

        // Add the references of the chosen scenarios, then remove what this run cannot measure.
        let mut scenarios = with_dependencies(&all, &chosen);
        let is_available = |system: &System| match system {
            System::Baseline => settings.baseline.is_some(),
            System::Uring => !self.no_uring,
            _ => !(self.no_kafka && system.is_kafka()),
        };
        scenarios.retain_mut(|row| {
            row.systems.retain(is_available);
            let lacks_input =
                matches!(&row.workload, Workload::Derived(input, _) if !is_available(&input.system));
            let is_possible = settings.against.is_none() || row.suits_running_broker(settings.kind);
            is_possible && !lacks_input && !row.systems.is_empty()
        });

        ensure!(
            !scenarios.is_empty(),
            "these options exclude every scenario"
        );
        Ok(scenarios)
    }
}

/// Returns the `chosen` scenarios and those whose results they use, in the order of `all`.
fn with_dependencies(all: &[Scenario], chosen: &[&Scenario]) -> Vec<Scenario> {
    let is_needed = |candidate: &&Scenario| {
        chosen
            .iter()
            .any(|row| row.id == candidate.id || row.depends_on(candidate))
    };
    all.iter().filter(is_needed).cloned().collect()
}

#[cfg(test)]
pub(crate) mod tests {
    use std::collections::BTreeSet;

    use super::*;

    pub(crate) fn settings_of(group: Group) -> Settings {
        Settings {
            group,
            size_percent: 100,
            long_seconds: 1,
            ..Settings::default()
        }
    }

    pub(crate) fn table_of(group: Group) -> Vec<Scenario> {
        table(&settings_of(group))
    }

    fn all_tables() -> impl Iterator<Item = Vec<Scenario>> {
        let full = Settings {
            is_full: true,
            ..settings_of(Group::Run)
        };
        let groups = Group::value_variants().iter().copied();
        groups.map(table_of).chain([table(&full)])
    }

    #[test]
    fn scenarios_have_unique_ids_and_every_section_is_contiguous() {
        for table in all_tables() {
            let mut ids = BTreeSet::new();
            let mut sections = BTreeSet::new();
            for Scenario { id, .. } in &table {
                let is_plain = |c: char| c.is_ascii_alphanumeric() || "-/".contains(c);
                assert!(ids.insert(id) && id.chars().all(is_plain), "{id}");
            }
            for section in table.chunk_by(|a, b| a.section() == b.section()) {
                assert!(sections.insert(section[0].section()), "{}", section[0].id);
            }
        }
    }

    #[test]
    fn targets_and_inputs_refer_to_measured_scenarios() {
        let measures = |rows: &[Scenario], key: &MetricKey| {
            rows.iter()
                .any(|it| it.id == key.id && it.systems.contains(&key.system))
        };
        for table in all_tables() {
            for (index, row) in table.iter().enumerate() {
                for key in row
                    .targets
                    .iter()
                    .filter_map(|it| it.reference(row, &table))
                {
                    assert!(measures(&table, &key), "{}: {key:?}", row.id);
                }
                if let Workload::Derived(input, _) = &row.workload {
                    assert!(measures(&table[..index], input), "{}", row.id);
                }
            }
        }
    }

    #[test]
    fn equal_durability_pairs_fsync_with_fsync() {
        let mut compared = 0;
        for row in table_of(Group::Workloads) {
            let expected = match row.id.split('/').nth(1) {
                Some("fsync") => System::KafkaFsync,
                Some("no-fsync") => System::Kafka,
                _ => continue,
            };
            assert_eq!(row.systems, [System::Tailwater, System::Uring, expected]);
            compared += 1;
        }
        assert!(compared > 0);
    }

    #[test]
    fn every_knob_runs_the_same_loads_at_each_value() {
        for knob in table_of(Group::Tune).chunk_by(|a, b| a.section() == b.section()) {
            let (loads, values): (BTreeSet<_>, BTreeSet<_>) = knob
                .iter()
                .map(|it| it.id.rsplit_once('/').unwrap())
                .unzip();
            assert!(values.len() >= 2, "{loads:?}");
            assert_eq!(knob.len(), loads.len() * values.len(), "{loads:?}");
            assert!(knob.iter().all(|it| it.chart == knob[0].chart), "{loads:?}");
        }
    }

    #[test]
    fn name_selects_whole_parts_of_ids_first_and_adds_references() {
        let ids = |group, name: &str| -> Result<Vec<String>> {
            let selection = Selection {
                names: vec![name.to_owned()],
                ..Selection::default()
            };
            let chosen = selection.apply(&settings_of(group))?;
            Ok(chosen.into_iter().map(|it| it.id).collect())
        };
        assert_eq!(ids(Group::Cluster, "kill").unwrap(), ["failover/kill"]);
        assert_eq!(ids(Group::Cluster, "kil").unwrap().len(), 2);
        assert_eq!(
            ids(Group::Targets, "cold-read").unwrap(),
            ["disk/reads", "cold-read"]
        );
        assert!(ids(Group::Cluster, "unknown").is_err());
    }
}

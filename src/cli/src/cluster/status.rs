//! `cluster status`: shows the brokers, the controller, unhealthy partitions and reassignments.
//!
//! [`Report::read`] needs only one broker to respond. It reads the metadata from that broker, and
//! then *probes* every unfenced broker for its state and its replicas' end offsets. Any part that
//! cannot be read is reported as a warning. `check cluster` uses the same report.
//!
//! - A *damaged* replica has records that cannot be read.
//! - A *cordoned* broker gets no new replicas.
//! - A broker in *maintenance* leads no partitions.
//! - The *bucket* is the object store of tiered storage.
//! - A *diskless* partition writes its records directly to the bucket.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use serde_json::json;
use tailwater_client::{
    Client, Config, Error, Partition, Quorum, Thread, TopicPartition, block_on,
};
use tailwater_metadata::config::BrokerProblem;
use tailwater_settings::client::{BlockingClient, Target};
use tailwater_terminal::notice;
use tailwater_terminal::table::{Column, Row};

use super::controller::{self, NO_CONTROLLER};
use super::snapshot::{CORDONED, MAINTENANCE, Snapshot, without};
use crate::output::{Output, Section};

/// The default timeout of each request, which is short because brokers or the controller may be
/// down.
const TIMEOUT: Duration = Duration::from_secs(2);
/// The most brokers that are queried at a time, each by its own thread.
const PROBES_MAX: usize = 64;
/// The most partitions in a table, unless `--all` is given.
const TABLE_ROWS_MAX: usize = 20;
const REPLICATION_FACTOR: &str = "default.replication.factor";

/// The explanation of each problem that a broker can report.
const WARNINGS: [(BrokerProblem, &str); 9] = [
    (
        BrokerProblem::JournalStalled,
        "diskless partitions reject records until the bucket responds, or they move to a broker \
         that can reach it",
    ),
    (
        BrokerProblem::TakeoverPending,
        "diskless partitions are unavailable until they are loaded from the bucket; the broker's \
         log shows any failure",
    ),
    (
        BrokerProblem::DiskFull,
        "free disk space is below --disk-reserve, so writes are rejected",
    ),
    (
        BrokerProblem::BalancerBlocked,
        "the balancer is blocked; see `tailwater cluster balancer`",
    ),
    (
        BrokerProblem::ClockSkewed,
        "the clock is over a minute from that of most nodes, so nothing expires there; correct it",
    ),
    (
        BrokerProblem::ClockUnconfirmed,
        "no majority of the nodes confirms the clock, so nothing expires there; check that most \
         nodes are running and their clocks are synchronized",
    ),
    (
        BrokerProblem::BucketFailing,
        "requests to the bucket fail, or an object is missing or corrupt; the broker's log has \
         details",
    ),
    (
        BrokerProblem::BucketConflict,
        "another copy of this cluster has written to the bucket, so nothing is uploaded, and \
         partitions that are behind it reject writes; see `tailwater cluster bucket --help`",
    ),
    (
        BrokerProblem::BucketDetached,
        "the cluster is detached from its bucket, so nothing is uploaded",
    ),
];

/// Arguments of `cluster status`.
#[derive(Debug, Args)]
pub(crate) struct Status {
    /// List all unhealthy partitions and reassignments, not only the first 20
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    output: Output,
    #[command(flatten)]
    target: Target,
}

const SUMMARY: [Column; 8] = [
    Column("cluster", "cluster ID"),
    Column("controller", "node ID of the active controller"),
    Column("epoch", "the controller's epoch (Raft term)"),
    Column("partitions", "number of partitions"),
    Column(
        "under_replicated",
        "number of partitions that have a leader, and a replica outside the ISR other than one \
         being added",
    ),
    Column(
        "under_min_isr",
        "number of partitions that have a leader, and fewer in-sync replicas than \
         min.insync.replicas; null if that setting cannot be read",
    ),
    Column("offline", "number of partitions without a leader"),
    Column(
        "damaged",
        "number of partitions with unreadable records and no intact replica in sync",
    ),
];

const BROKERS: [Column; 8] = [
    Column("broker", "node ID"),
    Column("rack", "rack ID"),
    Column("address", "advertised address"),
    Column(
        "state",
        "active, maintenance, cordoned, fenced or unreachable; null for a node that is not a \
         broker",
    ),
    Column("role", "controller, voter or observer"),
    Column("replicas", "number of replicas"),
    Column("leaders", "number of partitions that this broker leads"),
    Column(
        "metadata_lag",
        "number of metadata log entries that this node lacks",
    ),
];

const UNHEALTHY: [Column; 8] = [
    Column("topic", "topic name"),
    Column("partition", "partition number"),
    Column(
        "state",
        "damaged, offline, under-min-isr or under-replicated",
    ),
    Column("leader", "leader's broker ID"),
    Column("replicas", "broker IDs of the replicas"),
    Column("isr", "broker IDs of the in-sync replicas"),
    Column("lagging", "broker IDs of the replicas outside the ISR"),
    Column(
        "lag",
        "number of offsets by which each lagging replica is behind the leader, or null if its \
         broker is down",
    ),
];

const REASSIGNMENTS: [Column; 6] = [
    Column("topic", "topic name"),
    Column("partition", "partition number"),
    Column("replicas", "broker IDs of the replicas"),
    Column("adding", "broker IDs of the replicas being added"),
    Column("removing", "broker IDs of the replicas being removed"),
    Column(
        "lag",
        "number of offsets by which each added replica is behind the leader",
    ),
];

/// A partition's problem, worst first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Problem {
    /// The leader's replica is damaged, or there is no leader and some replica is damaged.
    Damaged,
    Offline,
    UnderMinIsr,
    UnderReplicated,
}

impl Problem {
    pub(super) fn name(self) -> &'static str {
        match self {
            Problem::Damaged => "damaged",
            Problem::Offline => "offline",
            Problem::UnderMinIsr => "under-min-isr",
            Problem::UnderReplicated => "under-replicated",
        }
    }
}

/// A partition that has a problem.
pub(super) struct UnhealthyPartition<'a> {
    pub(super) problem: Problem,
    name: TopicPartition,
    partition: &'a Partition,
}

/// The numbers of a broker's replicas and leaders.
#[derive(Clone, Copy, Default)]
struct ReplicaCounts {
    replicas: usize,
    leaders: usize,
}

/// The state of an unfenced broker.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    Active,
    Maintenance,
    Cordoned,
    Unreachable,
}

impl State {
    fn name(self) -> &'static str {
        match self {
            State::Active => "active",
            State::Maintenance => "maintenance",
            State::Cordoned => "cordoned",
            State::Unreachable => "unreachable",
        }
    }
}

/// The result of probing a broker.
pub(super) struct Probe {
    pub(super) state: State,
    /// Whether the broker has responded to every request, and for every partition that it leads.
    pub(super) is_complete: bool,
    /// The values of the keys that were requested.
    configs: BTreeMap<String, String>,
    /// The log end offsets of the probed replicas. The offset is `None` for a damaged replica.
    end_offsets: BTreeMap<TopicPartition, Option<i64>>,
}

/// The state of the cluster, as far as `status` could read it.
pub(super) struct Report {
    pub(super) snapshot: Snapshot,
    pub(super) quorum: Option<Quorum>,
    /// Whether the quorum is unknown because no controller responded.
    pub(super) lacks_controller: bool,
    /// Whether the quorum, the reassignments and `min_isr` could all be read.
    pub(super) is_complete: bool,
    pub(super) probes: BTreeMap<i32, Probe>,
    /// `min.insync.replicas` of the topics that have a replica outside the ISR.
    min_isr: BTreeMap<String, String>,
}

impl Status {
    pub(super) fn run(&self) -> anyhow::Result<()> {
        let report = if self.output.is_help() {
            None
        } else {
            Some(Report::read(&self.target)?)
        };

        let rows = |rows: fn(&Report) -> Vec<Row>| report.as_ref().map_or(Vec::new(), rows);
        let summary = rows(|report| vec![report.summary()]);
        let sections = [
            Section {
                name: "brokers",
                columns: &BROKERS,
                rows: rows(Report::brokers),
            },
            Section {
                name: "unhealthy",
                columns: &UNHEALTHY,
                rows: rows(Report::unhealthy),
            },
            Section {
                name: "reassignments",
                columns: &REASSIGNMENTS,
                rows: rows(Report::reassignments),
            },
        ];
        let rows_max = |name: &str| (!self.all && name != "brokers").then_some(TABLE_ROWS_MAX);
        self.output
            .print_sections(&SUMMARY, summary, sections, rows_max)
    }
}

/// Returns the value of `result`, or prints a warning that `what` is unknown.
fn or_warn<T>(result: Result<T, Error>, what: &str) -> Option<T> {
    let warn = |error: &Error| notice!("warning: {what}: {error}");
    result.inspect_err(warn).ok()
}

fn has_replica_outside_isr(partition: &Partition) -> bool {
    partition.isr.len() < partition.replicas.len()
}

/// Queries a broker for its state, and for the end offsets of its replicas that are leaders or
/// belong to a partition with a replica outside the ISR.
fn probe(config: &Config, snapshot: &Snapshot, id: i32) -> Probe {
    let mut config = config.clone();
    config.bootstrap = vec![snapshot.cluster.brokers[&id].addr.clone()];
    let Ok(mut client) = block_on(Client::connect(Thread::default(), config)) else {
        return Probe {
            state: State::Unreachable,
            is_complete: false,
            configs: BTreeMap::new(),
            end_offsets: BTreeMap::new(),
        };
    };

    // A broker reports its problems as a configuration value, which is a comma-separated list of
    // their names.
    let mut read = |keys: &[&str]| block_on(client.broker_configs(id, keys));
    let configs = read(&[MAINTENANCE, CORDONED, REPLICATION_FACTOR]).and_then(|mut configs| {
        configs.extend(read(&[BrokerProblem::CONFIG])?);
        Ok(configs)
    });
    let configs = or_warn(
        configs,
        &format!("the configuration of broker {id} is unknown"),
    );
    let has = |key: &str, expected: &str| {
        configs
            .as_ref()
            .and_then(|configs| configs.get(key))
            .is_some_and(|value| value == expected)
    };
    let state = if has(MAINTENANCE, "true") {
        State::Maintenance
    } else if has(CORDONED, "*") {
        State::Cordoned
    } else {
        State::Active
    };

    // The leaders' offsets reveal damage, and the other replicas' offsets give their lag.
    let hosted = snapshot.partitions().filter(|(_, partition)| {
        partition.leader == Some(id)
            || (has_replica_outside_isr(partition) && partition.replicas.contains(&id))
    });
    let names: Vec<TopicPartition> = hosted.map(|(name, _)| name).collect();
    let end_offsets = or_warn(
        block_on(client.replica_end_offsets(id, &names)),
        &format!("the state of the replicas on broker {id} is unknown"),
    );

    let has_all_leaders = |ends: &BTreeMap<TopicPartition, _>| {
        snapshot
            .partitions()
            .all(|(name, partition)| partition.leader != Some(id) || ends.contains_key(&name))
    };
    Probe {
        state,
        is_complete: configs.is_some() && end_offsets.as_ref().is_some_and(has_all_leaders),
        configs: configs.unwrap_or_default(),
        end_offsets: end_offsets.unwrap_or_default(),
    }
}

/// Probes all unfenced brokers in parallel, so that their timeouts overlap.
fn probe_all(config: &Config, snapshot: &Snapshot) -> BTreeMap<i32, Probe> {
    let ids: Vec<i32> = snapshot.cluster.brokers.keys().copied().collect();
    let mut probes = BTreeMap::new();
    for ids in ids.chunks(PROBES_MAX) {
        std::thread::scope(|scope| {
            let spawn = |&id| scope.spawn(move || (id, probe(config, snapshot, id)));
            let threads: Vec<_> = ids.iter().map(spawn).collect();
            probes.extend(threads.into_iter().filter_map(|thread| thread.join().ok()));
        });
    }
    probes
}

/// Removes unreachable brokers from the leaders and ISRs, as a controller would have done.
fn discount_unreachable(snapshot: &mut Snapshot, probes: &BTreeMap<i32, Probe>) {
    let is_reachable = |id: &i32| {
        probes
            .get(id)
            .is_some_and(|probe| probe.state != State::Unreachable)
    };
    for topic in snapshot.cluster.topics.values_mut() {
        for partition in &mut Arc::make_mut(topic).partitions {
            partition.leader = partition.leader.filter(is_reachable);
            partition.isr.retain(is_reachable);
        }
    }
}

/// Reads `min.insync.replicas` of the topics that have a replica outside the ISR.
fn read_min_isr(
    client: &mut BlockingClient,
    snapshot: &Snapshot,
) -> Option<BTreeMap<String, String>> {
    let topics = snapshot.cluster.topics.values();
    let topics = topics.filter(|topic| topic.partitions.iter().any(has_replica_outside_isr));
    let names: Vec<&str> = topics.map(|topic| &*topic.name).collect();
    let values = block_on(client.topic_config_values(&names, "min.insync.replicas"));
    or_warn(values, "min.insync.replicas is unknown")
}

impl Report {
    /// Reads the state of the cluster, and prints a warning for each problem and each part that is
    /// unknown.
    pub(super) fn read(target: &Target) -> anyhow::Result<Self> {
        let config = target.with_default_timeout(TIMEOUT).config()?;
        let mut client = block_on(Client::connect(Thread::default(), config.clone()))?;

        // Only the metadata is required. Everything after it may be unavailable.
        let cluster = block_on(client.describe(None))?;
        let fenced = block_on(client.fenced_brokers())?;
        let reassignments = or_warn(
            block_on(client.reassignments()),
            "reassignments are unknown",
        );
        let has_reassignments = reassignments.is_some();
        let mut snapshot = Snapshot {
            cluster,
            fenced,
            reassignments: reassignments.unwrap_or_default(),
        };

        // Query the quorum while the brokers are probed, so that their timeouts overlap.
        let (quorum, probes) = std::thread::scope(|scope| {
            let probes = scope.spawn(|| probe_all(&config, &snapshot));
            (block_on(client.quorum()), probes.join().unwrap_or_default())
        });

        // Without a controller, failed brokers stay in the metadata.
        let lacks_controller = quorum.as_ref().is_err_and(|error| {
            // A user who may not describe the quorum can still ask the broker.
            error.is_retriable() || controller::lacks_controller(&mut client)
        });
        if lacks_controller {
            discount_unreachable(&mut snapshot, &probes);
        }
        let min_isr = read_min_isr(&mut client, &snapshot);
        if !lacks_controller {
            super::upgrade::warn_of_unfinished_upgrade(&mut client);
        }

        let quorum = if lacks_controller {
            notice!(
                "warning: {NO_CONTROLLER}; LEADER may be a replica that only serves reads; start a \
                 majority of the voters, or see `tailwater cluster recover --help`"
            );
            None
        } else {
            or_warn(quorum, "the controller is unknown")
        };
        let report = Self {
            lacks_controller,
            is_complete: quorum.is_some() && has_reassignments && min_isr.is_some(),
            quorum,
            snapshot,
            probes,
            min_isr: min_isr.unwrap_or_default(),
        };

        for (problem, warning) in WARNINGS {
            if let Some(brokers) = report.brokers_with(problem) {
                notice!("warning: {brokers}: {warning}");
            }
        }
        if report
            .problems()
            .first()
            .is_some_and(|worst| worst.problem == Problem::Damaged)
        {
            notice!(
                "warning: a partition is damaged and has no intact replica in sync; its broker's \
                 log says what is missing, and \"Damaged partitions\" in docs/cluster.md says \
                 what to do"
            );
        }
        Ok(report)
    }

    /// Names the brokers that report `problem`, as in "brokers 1, 3".
    pub(super) fn brokers_with(&self, problem: BrokerProblem) -> Option<String> {
        let probes = self.probes.iter();
        let affected = probes.filter(|(_, probe)| problem.is_in(&probe.configs));
        match &*Vec::from_iter(affected.map(|(id, _)| id.to_string())) {
            [] => None,
            [id] => Some(format!("broker {id}")),
            ids => Some(format!("brokers {}", ids.join(", "))),
        }
    }

    /// Returns the highest default replication factor that a broker reports.
    pub(super) fn default_replication_factor(&self) -> Option<usize> {
        let probes = self.probes.values();
        probes
            .filter_map(|probe| probe.configs.get(REPLICATION_FACTOR)?.parse().ok())
            .max()
    }

    /// Returns the worst problem of a partition, or `None` if the partition is healthy.
    fn problem(&self, name: &TopicPartition, partition: &Partition) -> Option<Problem> {
        // Replicas that a reassignment is adding do not count towards the replication factor. The
        // exception is a replica on an unregistered broker, as after `cluster recover`, which
        // counts as missing.
        let ongoing = self.snapshot.reassignments.get(name);
        let adding = ongoing
            .iter()
            .flat_map(|ongoing| &ongoing.adding)
            .filter(|id| self.snapshot.brokers().any(|(known, _)| known == *id))
            .count();
        let factor = partition.replicas.len().saturating_sub(adding);
        let min_isr: Option<usize> = self
            .min_isr
            .get(&*name.topic)
            .and_then(|value| value.parse().ok());

        // A probe reports a damaged replica with an end offset of `None`.
        let is_damaged = |id| {
            self.probes
                .get(id)
                .is_some_and(|probe| probe.end_offsets.get(name) == Some(&None))
        };
        let is_partition_damaged = match &partition.leader {
            Some(leader) => is_damaged(leader),
            None => partition.replicas.iter().any(is_damaged),
        };

        let in_sync = partition.isr.len();
        if is_partition_damaged {
            Some(Problem::Damaged)
        } else if partition.leader.is_none() {
            Some(Problem::Offline)
        } else if in_sync >= factor {
            None
        } else if in_sync < min_isr.unwrap_or(1) {
            Some(Problem::UnderMinIsr)
        } else {
            Some(Problem::UnderReplicated)
        }
    }

    /// Returns the unhealthy partitions, worst first.
    pub(super) fn problems(&self) -> Vec<UnhealthyPartition<'_>> {
        let mut found = Vec::new();
        for (name, partition) in self.snapshot.partitions() {
            if let Some(problem) = self.problem(&name, partition) {
                found.push(UnhealthyPartition {
                    problem,
                    name,
                    partition,
                });
            }
        }
        found.sort_by_key(|unhealthy| unhealthy.problem);
        found
    }

    /// Returns how far each of `replicas` is behind the leader.
    fn lags(
        &self,
        name: &TopicPartition,
        leader: Option<i32>,
        replicas: &[i32],
    ) -> Vec<Option<i64>> {
        let end = |id| *self.probes.get(&id)?.end_offsets.get(name)?;
        let lag = |id: &i32| Some(end(leader?)?.saturating_sub(end(*id)?).max(0));
        replicas.iter().map(lag).collect()
    }

    /// Returns the summary's numbers of unhealthy partitions, by column. As in Kafka, one partition
    /// can count in several. A number is `None` if it is unknown.
    pub(super) fn counts(&self) -> [(&'static str, Option<usize>); 4] {
        let problems = self.problems();
        let count = |problem| {
            problems
                .iter()
                .filter(|found| found.problem == problem)
                .count()
        };
        let offline = problems
            .iter()
            .filter(|found| found.partition.leader.is_none());
        let knows_min_isr = problems.iter().all(|found| {
            found.problem != Problem::UnderReplicated
                || self.min_isr.contains_key(&*found.name.topic)
        });
        let under_min_isr = count(Problem::UnderMinIsr);
        [
            (
                "under_replicated",
                Some(count(Problem::UnderReplicated) + under_min_isr),
            ),
            ("under_min_isr", knows_min_isr.then_some(under_min_isr)),
            ("offline", Some(offline.count())),
            ("damaged", Some(count(Problem::Damaged))),
        ]
    }

    fn summary(&self) -> Row {
        let mut row = vec![
            json!(self.snapshot.cluster.id),
            json!(self.quorum.as_ref().map(|quorum| quorum.leader)),
            json!(self.quorum.as_ref().map(|quorum| quorum.epoch)),
            json!(self.snapshot.partitions().count()),
        ];
        row.extend(self.counts().map(|(_, count)| json!(count)));
        row
    }

    fn brokers(&self) -> Vec<Row> {
        let mut counts: BTreeMap<i32, ReplicaCounts> = BTreeMap::new();
        for (_, partition) in self.snapshot.partitions() {
            for id in &partition.replicas {
                let count = counts.entry(*id).or_default();
                count.replicas += 1;
                if partition.leader == Some(*id) {
                    count.leaders += 1;
                }
            }
        }

        // List every node that is registered, has a replica, or is a member of the quorum.
        let registered: BTreeMap<_, _> = self.snapshot.brokers().collect();
        let members = self.quorum.iter().flat_map(|quorum| &quorum.members);
        let ids = registered.keys().copied().chain(counts.keys());
        let ids: BTreeSet<i32> = ids
            .copied()
            .chain(members.map(|member| member.id))
            .collect();

        let row = |id: i32| {
            let broker = registered.get(&id);
            let is_broker = broker.is_some() || counts.contains_key(&id);
            let state = self.probes.get(&id).map(|probe| probe.state.name());
            let member = self.quorum.as_ref().and_then(|quorum| quorum.member(id));
            let is_controller = self
                .quorum
                .as_ref()
                .is_some_and(|quorum| quorum.leader == id);
            let role = member.map(|member| {
                if !member.is_voter {
                    "observer"
                } else if is_controller {
                    "controller"
                } else {
                    "voter"
                }
            });
            let ReplicaCounts { replicas, leaders } = counts.get(&id).copied().unwrap_or_default();

            vec![
                json!(id),
                json!(broker.and_then(|broker| broker.rack.as_ref())),
                json!(broker.map(|broker| broker.addr.to_string())),
                json!(state.or(is_broker.then_some("fenced"))),
                json!(role),
                json!(replicas),
                json!(leaders),
                json!(member.and_then(|member| member.lag)),
            ]
        };
        ids.into_iter().map(row).collect()
    }

    fn unhealthy(&self) -> Vec<Row> {
        let row = |UnhealthyPartition {
                       problem,
                       name,
                       partition,
                   }: UnhealthyPartition<'_>| {
            let lagging = without(&partition.replicas, &partition.isr);
            vec![
                json!(&*name.topic),
                json!(name.partition),
                json!(problem.name()),
                json!(partition.leader),
                json!(partition.replicas),
                json!(partition.isr),
                json!(lagging),
                json!(self.lags(&name, partition.leader, &lagging)),
            ]
        };
        self.problems().into_iter().map(row).collect()
    }

    fn reassignments(&self) -> Vec<Row> {
        let row = |(name, partition): (TopicPartition, &Partition)| {
            let ongoing = self.snapshot.reassignments.get(&name)?;
            Some(vec![
                json!(&*name.topic),
                json!(name.partition),
                json!(ongoing.replicas),
                json!(ongoing.adding),
                json!(ongoing.removing),
                json!(self.lags(&name, partition.leader, &ongoing.adding)),
            ])
        };
        self.snapshot.partitions().filter_map(row).collect()
    }
}

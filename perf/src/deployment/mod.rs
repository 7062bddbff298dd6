//! The brokers of one system under test: a standalone broker or a cluster of three.

use std::fs::{self, File};
use std::net::{SocketAddr, TcpListener};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use rustix::fs::{Advice, fadvise};
use tailwater_client::security::tls::{ClientTls, Keystore, Secret};
use tempfile::TempDir;

use crate::cluster::{self, ClusterPlan, LocalCluster, balanced_replicas, sync_file_system};
use crate::control::{ControlClient, NewTopic};
use crate::machine;
use crate::peers::{Paused, Peer, TailwaterPlan};
use crate::security::ClientSecurity;

/// Settings of both systems, because a measurement is shorter than their default delays.
const SETTINGS: [&str; 2] = [
    "log.retention.check.interval.ms=1000",
    "group.initial.rebalance.delay.ms=0",
];
/// Settings that make Kafka start retention and remove deleted files promptly, which limits its disk space.
const KAFKA_SETTINGS: [&str; 2] = [
    "log.initial.task.delay.ms=1000",
    "log.segment.delete.delay.ms=100",
];
/// Keeps the session of a standalone Kafka alive while it is suspended.
const KAFKA_SUSPENDABLE: &str = "broker.session.timeout.ms=1000000000";
/// The wait for brokers to remove the files of deleted topics.
const DELETION_DELAY: Duration = Duration::from_millis(300);

/// A system under test.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum System {
    Tailwater,
    /// The Tailwater binary of `--baseline`.
    Baseline,
    Kafka,
}

/// The options with which every system is started.
pub(super) struct DeploymentPlan {
    /// 1 or 3.
    pub(super) nodes: usize,
    pub(super) broker_flags: Vec<String>,
    /// The CPU of a standalone broker. A cluster and its clients share all CPUs.
    pub(super) broker_cpu: usize,
    pub(super) client_cpu: usize,
    pub(super) scratch: PathBuf,
    /// The directory for the output of a cluster's nodes.
    pub(super) log_dir: PathBuf,
}

/// A topic whose partitions all have the same leader, because a load connects to a single broker.
#[derive(Clone)]
pub(super) struct Topic {
    pub(super) name: String,
    pub(super) partitions: usize,
    pub(super) leader: SocketAddr,
    pub(super) security: ClientSecurity,
    /// The CPU on which the topic's clients run.
    pub(super) client_cpu: usize,
}

/// Topic configuration keys and values.
pub(super) type TopicConfigs = &'static [(&'static str, &'static str)];

/// Resource usage, summed over all nodes.
#[derive(Clone, Copy)]
pub(super) struct Usage {
    pub(super) cpu_seconds: f64,
    pub(super) read_bytes: f64,
    pub(super) written_bytes: f64,
}

enum Brokers {
    Standalone(Peer),
    Cluster(LocalCluster),
}

/// Running brokers, which are killed on drop.
pub(super) struct Deployment {
    brokers: Brokers,
    /// The TLS listener of a standalone Tailwater, and a client configuration that trusts it.
    tls: Option<(SocketAddr, ClientSecurity)>,
    /// The CPU for the clients of each node.
    pub(super) client_cpus: Vec<usize>,
    /// A topic that [`Deployment::delete_topics`] keeps, so that several measurements can read it.
    pub(super) history: Option<Topic>,
    topics: Vec<String>,
    topics_created: usize,
    /// Declared after `brokers`, so that they have stopped when it is removed.
    dir: TempDir,
}

impl Deployment {
    /// Starts empty brokers. `binary` is unused for Kafka.
    pub(super) fn start(
        system: System,
        binary: &Path,
        plan: &DeploymentPlan,
    ) -> anyhow::Result<Self> {
        let dir = tempfile::tempdir_in(&plan.scratch)?;
        let mut flags = SETTINGS.map(|setting| format!("--set={setting}")).to_vec();
        if !plan
            .broker_flags
            .iter()
            .any(|flag| flag.starts_with("--memory"))
        {
            // The size of Kafka's heap.
            flags.push("--memory=1GiB".to_owned());
        }
        flags.extend_from_slice(&plan.broker_flags);
        let kafka_settings = [SETTINGS, KAFKA_SETTINGS].concat();
        let (mut tls, mut client_cpus) = (None, vec![plan.client_cpu]);
        let brokers = if plan.nodes > 1 {
            let cpus = machine::usable_cpus()?;
            client_cpus = cpus.into_iter().rev().cycle().take(plan.nodes).collect();
            let cluster = ClusterPlan {
                broker: binary.to_owned(),
                broker_flags: flags,
                kafka_configs: kafka_settings.into_iter().map(str::to_owned).collect(),
                data_dir: dir.path().to_owned(),
                log_dir: plan.log_dir.clone(),
            };
            let system = match system {
                System::Kafka => cluster::System::Kafka,
                System::Tailwater | System::Baseline => cluster::System::Tailwater,
            };
            Brokers::Cluster(LocalCluster::start(&cluster, system, false)?)
        } else if system == System::Kafka {
            let settings = [&kafka_settings[..], &[KAFKA_SUSPENDABLE]].concat();
            Brokers::Standalone(Peer::kafka(dir.path(), plan.broker_cpu, &settings)?)
        } else {
            tls = Some(add_tls_listener(&mut flags, dir.path())?);
            Brokers::Standalone(Peer::tailwater(&TailwaterPlan {
                binary: binary.to_owned(),
                data_dir: dir.path().join("data"),
                cpus: vec![plan.broker_cpu],
                shards: 1,
                poll: "park".to_owned(),
                flags,
            })?)
        };
        Ok(Self {
            brokers,
            tls,
            client_cpus,
            history: None,
            topics: Vec::new(),
            topics_created: 0,
            dir,
        })
    }

    /// Returns the client address of each node, in the order of their IDs.
    pub(super) fn addrs(&self) -> Vec<SocketAddr> {
        match &self.brokers {
            Brokers::Standalone(peer) => vec![peer.addr],
            Brokers::Cluster(cluster) => cluster
                .brokers()
                .into_iter()
                .map(|(_, addr)| addr)
                .collect(),
        }
    }

    pub(super) fn pids(&self) -> anyhow::Result<Vec<u32>> {
        match &self.brokers {
            Brokers::Standalone(peer) => Ok(vec![peer.pid]),
            Brokers::Cluster(cluster) => cluster.pids(),
        }
    }

    /// Suspends a standalone broker, unless it has exited. A cluster keeps running, or its nodes would be fenced.
    pub(super) fn suspend(&self) -> Option<Paused> {
        match &self.brokers {
            Brokers::Standalone(peer) => peer.paused().ok(),
            Brokers::Cluster(_) => None,
        }
    }

    /// Creates one topic for each node, with `partitions` partitions in total.
    pub(super) fn create_topics(
        &mut self,
        partitions: usize,
        configs: TopicConfigs,
    ) -> anyhow::Result<Vec<Topic>> {
        let addrs = self.addrs();
        let partitions = partitions / addrs.len();
        let mut topics = Vec::new();
        for (node, replicas) in balanced_replicas(addrs.len()).into_iter().enumerate() {
            topics.push(Topic {
                name: self.create_topic(&vec![replicas; partitions], configs)?,
                partitions,
                leader: addrs[node],
                security: ClientSecurity::default(),
                client_cpu: self.client_cpus[node],
            });
        }
        Ok(topics)
    }

    /// Creates a topic with a partition for each item of `replicas`, and returns its name. Only a cluster uses the
    /// node IDs.
    pub(super) fn create_topic(
        &mut self,
        replicas: &[[i32; 3]],
        configs: TopicConfigs,
    ) -> anyhow::Result<String> {
        self.topics_created += 1;
        let name = format!("workload-{}", self.topics_created);
        self.topics.push(name.clone());
        match &mut self.brokers {
            Brokers::Standalone(peer) => ControlClient::open(peer.addr)?.create(&NewTopic {
                name: &name,
                partitions: replicas.len(),
                configs,
            })?,
            Brokers::Cluster(cluster) => cluster.prepare_topic(&name, replicas, configs)?,
        }
        Ok(name)
    }

    /// Returns `topic` as seen through the TLS listener.
    pub(super) fn over_tls(&self, topic: &Topic) -> anyhow::Result<Topic> {
        let (leader, security) = self.tls.clone().context("the broker has no TLS listener")?;
        Ok(Topic {
            leader,
            security,
            ..topic.clone()
        })
    }

    /// Deletes all topics except [`Deployment::history`]. Fails if the brokers do not respond.
    pub(super) fn delete_topics(&mut self) -> anyhow::Result<()> {
        let mut control = ControlClient::open(self.addrs()[0])?;
        for name in self.topics.drain(..) {
            if self.history.as_ref().is_none_or(|kept| kept.name != name) {
                control.delete(&name)?;
            }
        }
        std::thread::sleep(DELETION_DELAY);
        Ok(())
    }

    /// Runs `work`, and returns its result with the resources that the brokers used meanwhile.
    pub(super) fn usage_during<T>(
        &self,
        work: impl FnOnce() -> anyhow::Result<T>,
    ) -> anyhow::Result<(T, Usage)> {
        let pids = self.pids()?;
        let counters: [fn(u32) -> u64; 3] = [
            machine::cpu_ns,
            machine::disk_read_bytes,
            machine::disk_write_bytes,
        ];
        let totals = || counters.map(|counter| pids.iter().copied().map(counter).sum::<u64>());
        let before = totals();
        let result = work()?;
        let after = totals();
        let [cpu_ns, read_bytes, written_bytes] =
            std::array::from_fn(|at| after[at].saturating_sub(before[at]) as f64);
        Ok((
            result,
            Usage {
                cpu_seconds: cpu_ns / 1e9,
                read_bytes,
                written_bytes,
            },
        ))
    }

    /// Returns the disk space that all nodes occupy.
    pub(super) fn stored_bytes(&self) -> u64 {
        let files = files_below(self.dir.path());
        let blocks = files
            .iter()
            .filter_map(|path| Some(fs::metadata(path).ok()?.blocks()));
        blocks.sum::<u64>() * 512
    }

    /// Writes back the brokers' segment files and evicts them from the page cache.
    pub(super) fn evict_page_cache(&self) -> anyhow::Result<()> {
        sync_file_system(self.dir.path())?;
        let files = files_below(self.dir.path());
        let segments = files
            .iter()
            .filter(|path| path.extension().is_some_and(|it| it == "log"));
        for file in segments.filter_map(|path| File::open(path).ok()) {
            fadvise(&file, 0, None, Advice::DontNeed)?;
        }
        Ok(())
    }
}

/// Adds the flags for a TLS listener with a new certificate in `dir`. Returns its address and a client configuration.
fn add_tls_listener(
    flags: &mut Vec<String>,
    dir: &Path,
) -> anyhow::Result<(SocketAddr, ClientSecurity)> {
    let identity = rcgen::generate_simple_self_signed(vec!["127.0.0.1".to_owned()])?;
    let path = dir.join("broker.pem");
    fs::write(
        &path,
        identity.signing_key.serialize_pem() + &identity.cert.pem(),
    )?;
    let addr = TcpListener::bind("127.0.0.1:0")?.local_addr()?;
    flags.push(format!("--listen=PLAINTEXT://127.0.0.1:0,SSL://{addr}"));
    flags.push(format!("--tls-cert={}", path.display()));
    let client = ClientTls {
        trust: Some(Keystore::Text(Secret(identity.cert.pem()))),
        ..ClientTls::default()
    };
    let tls = Some(client.load().map_err(anyhow::Error::msg)?);
    Ok((addr, ClientSecurity { tls, sasl: None }))
}

/// Returns the files below `dir`. Skips what it cannot read, because the brokers delete files meanwhile.
fn files_below(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let files = entries.flat_map(|entry| match entry.file_type() {
        Ok(kind) if kind.is_dir() => files_below(&entry.path()),
        _ => vec![entry.path()],
    });
    files.collect()
}

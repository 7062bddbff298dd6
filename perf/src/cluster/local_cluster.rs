//! Three nodes on loopback.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use rustix::process::Signal;
use tempfile::TempDir;

use super::System;
use super::disk::FreezableDisk;
use super::node::{Listeners, Node};
use super::prober::Prober;
use super::requests::{BrokerClient, LONG_TIMEOUT};

pub(super) const NODE_IDS: [i32; 3] = [1, 2, 3];
/// The node that has the [`FreezableDisk`], if there is one.
pub(super) const FREEZABLE_NODE: i32 = 3;

/// The longest wait for a cluster to start or to become healthy.
const WAIT_MAX: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const POLL_TIMEOUT: Duration = Duration::from_secs(2);

/// Options for starting a cluster.
pub(crate) struct ClusterPlan {
    /// The Tailwater binary.
    pub(crate) broker: PathBuf,
    /// Extra flags for every Tailwater node.
    pub(crate) broker_flags: Vec<String>,
    /// Extra `KEY=VALUE` lines for every Kafka node.
    pub(crate) kafka_configs: Vec<String>,
    pub(crate) data_dir: PathBuf,
    /// The directory for the nodes' output.
    pub(crate) log_dir: PathBuf,
}

/// A cluster of Tailwater or Kafka nodes, all of which are brokers and voters.
pub(crate) struct LocalCluster {
    pub(super) system: System,
    // Dropped in this order: a node cannot exit while its disk is frozen, and its files are removed last.
    pub(super) disk: Option<FreezableDisk>,
    pub(super) nodes: Vec<Node>,
    _dir: TempDir,
}

impl LocalCluster {
    /// Starts an empty cluster and waits until every node knows all three.
    pub(crate) fn start(
        plan: &ClusterPlan,
        system: System,
        with_freezable_disk: bool,
    ) -> anyhow::Result<Self> {
        let dir = tempfile::tempdir_in(&plan.data_dir)?;
        let node_dir = |id: i32| dir.path().join(format!("node-{id}"));
        let disk = with_freezable_disk.then(|| FreezableDisk::mount(&node_dir(FREEZABLE_NODE)));
        let disk = disk.transpose()?;
        // Below the ephemeral range, where an outgoing connection could take the port of a stopped node.
        let mut ports = 10_000 + u16::try_from(crate::clock::now_ns() / 1000 % 20_000)?..32_768;
        let mut members = Vec::new();
        for id in NODE_IDS {
            members.push((id, Listeners::pick(&mut ports)?));
        }
        let voters = members
            .iter()
            .map(|(id, listeners)| format!("{id}@{}", listeners.quorum));
        let voters = voters.collect::<Vec<_>>().join(",");
        let nodes = members
            .into_iter()
            .map(|member| Node::new(plan, system, member, &voters, &node_dir(member.0)))
            .collect::<anyhow::Result<_>>()?;
        let mut cluster = Self {
            system,
            disk,
            nodes,
            _dir: dir,
        };
        cluster.start_nodes()?;
        Ok(cluster)
    }

    /// Starts the nodes that were stopped, and waits until every node knows all three.
    fn start_nodes(&mut self) -> anyhow::Result<()> {
        self.nodes.iter_mut().try_for_each(Node::start)?;
        for id in NODE_IDS {
            self.retry(id, POLL_TIMEOUT, |client| {
                let live = client.live_brokers()?;
                ensure!(live == NODE_IDS.len(), "node {id} knows {live} brokers");
                Ok(())
            })?;
        }
        Ok(())
    }

    pub(super) fn node(&mut self, id: i32) -> &mut Node {
        let node = self.nodes.iter_mut().find(|node| node.id == id);
        node.expect("the ID is one of NODE_IDS")
    }

    /// Returns the process ID of each node.
    pub(crate) fn pids(&self) -> anyhow::Result<Vec<u32>> {
        self.nodes.iter().map(Node::pid).collect()
    }

    /// Returns the ID and the client address of each node.
    pub(crate) fn brokers(&self) -> Vec<(i32, SocketAddr)> {
        self.nodes
            .iter()
            .map(|node| (node.id, node.listeners.clients))
            .collect()
    }

    /// Repeats `attempt` against node `id` until it succeeds. Fails at once if any node has exited.
    pub(super) fn retry<T>(
        &mut self,
        id: i32,
        timeout: Duration,
        mut attempt: impl FnMut(&mut BrokerClient) -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        let mut client = BrokerClient::new(self.node(id).listeners.clients, timeout);
        let began = Instant::now();
        loop {
            self.nodes.iter_mut().try_for_each(Node::ensure_running)?;
            let result = attempt(&mut client);
            if result.is_ok() || began.elapsed() > WAIT_MAX {
                return result.with_context(|| format!("gave up after {WAIT_MAX:?}"));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Creates a topic with `min.insync.replicas=2` unless it exists, and waits until the cluster is healthy: all
    /// nodes run, and each partition has a full ISR and its first replica as leader.
    pub(crate) fn prepare_topic(
        &mut self,
        topic: &str,
        replicas: &[[i32; 3]],
        configs: &[(&'static str, &'static str)],
    ) -> anyhow::Result<()> {
        self.start_nodes()?;
        let configs = [&[("min.insync.replicas", "2")], configs].concat();
        self.retry(1, LONG_TIMEOUT, |client| {
            client.create_topic(topic, replicas, &configs)
        })?;
        for id in NODE_IDS {
            self.retry(id, LONG_TIMEOUT, |client| restore_leaders(client, topic))?;
        }
        // Kafka advertises leaders before they are ready to serve.
        Prober::start(&self.brokers(), topic, replicas.len())?;
        // A follower that was still creating its replicas may have left the ISR during those writes.
        self.retry(1, LONG_TIMEOUT, |client| restore_leaders(client, topic))
    }

    pub(super) fn controller(&mut self) -> anyhow::Result<i32> {
        self.retry(1, POLL_TIMEOUT, BrokerClient::controller)
    }

    /// Makes another node the controller if `id` is, by pausing it until there has been an election.
    pub(super) fn move_controller_from(&mut self, id: i32) -> anyhow::Result<()> {
        if self.controller()? != id {
            return Ok(());
        }
        self.node(id).signal(Signal::STOP)?;
        self.retry(next_node(id), POLL_TIMEOUT, |client| {
            ensure!(
                client.controller()? != id,
                "node {id} is still the controller"
            );
            Ok(())
        })?;
        self.node(id).signal(Signal::CONT)
    }

    /// Waits until a node that was told to stop has exited.
    pub(super) fn wait_for_exit(&mut self, id: i32) -> anyhow::Result<()> {
        let began = Instant::now();
        while !self.node(id).has_exited()? {
            ensure!(
                began.elapsed() < WAIT_MAX,
                "node {id} did not exit within {WAIT_MAX:?}"
            );
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }
}

/// Returns the node after `id`, in a cycle.
pub(super) fn next_node(id: i32) -> i32 {
    id % 3 + 1
}

/// Returns an assignment that spreads leaders, and the successors of each leader, evenly over the nodes.
pub(crate) fn balanced_replicas(partitions: usize) -> Vec<[i32; 3]> {
    let orders = [
        [1, 2, 3],
        [2, 3, 1],
        [3, 1, 2],
        [1, 3, 2],
        [2, 1, 3],
        [3, 2, 1],
    ];
    orders.into_iter().cycle().take(partitions).collect()
}

/// Writes back the dirty pages of the file system of `dir`, so that one measurement does not pay for the previous one.
pub(crate) fn sync_file_system(dir: &Path) -> anyhow::Result<()> {
    Ok(rustix::fs::syncfs(std::fs::File::open(dir)?)?)
}

/// Succeeds if all ISRs are full and all leaders are the preferred ones. Requests elections if only those are missing.
fn restore_leaders(client: &mut BrokerClient, topic: &str) -> anyhow::Result<()> {
    let partitions = client.partitions(topic)?;
    let short = partitions
        .iter()
        .filter(|one| one.isr_nodes.len() < NODE_IDS.len())
        .count();
    ensure!(
        short == 0,
        "{short} partitions of {topic} are under-replicated"
    );
    let moved = partitions
        .iter()
        .filter(|one| one.replica_nodes.first() != Some(&one.leader_id));
    let moved: Vec<i32> = moved.map(|one| one.partition_index).collect();
    let count = moved.len();
    if count > 0 {
        client.elect_preferred(topic, moved)?;
    }
    ensure!(
        count == 0,
        "{count} partitions of {topic} lack their preferred leader"
    );
    Ok(())
}

//! The cluster fixture: starting nodes, running virtual time, and reporting failures.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::net::SocketAddr;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use tailwater_broker::Broker;
use tailwater_metadata::MetadataImage;
use tailwater_server::{ServerConfig, Voter};
use tailwater_shards::sim::{ClientTask, Machine, Process, ProcessExit, Simulation};
use tailwater_shards::{Counter, Instant};
use tracing::subscriber::DefaultGuard;

use super::client::{Addresses, KafkaClient};
use super::monitor::Monitor;
use super::node::{CLIENT_PORT, Node, voter};
use super::trace::{self, seconds};
use crate::SimBucket;
use crate::moves::ALL_SHARDS;

/// The virtual time within which a healthy cluster must start, stop a node or complete a request.
pub const WAIT_MAX: Duration = Duration::from_secs(60);

/// The shape of a new cluster.
#[derive(Clone, Debug)]
pub struct ClusterSpec {
    /// The number of shards of each node. Node IDs are counted from 1.
    pub shards: Vec<u16>,
    /// The number of voters, which are the first nodes. With none, each node is a standalone
    /// broker.
    pub voters: usize,
    /// The racks, which are assigned to the nodes in turn. May be empty.
    pub racks: Vec<&'static str>,
    /// The Kafka broker configuration of every node.
    pub broker: BTreeMap<String, String>,
}

impl ClusterSpec {
    /// Describes `nodes` nodes with one shard each, of which up to three vote.
    /// `min.insync.replicas` is 2, the internal topics have two partitions, and topics are not
    /// created automatically. Every topic uses all shards, so that requests span shards.
    pub fn new(nodes: usize) -> Self {
        let spec = Self {
            shards: vec![1; nodes],
            voters: nodes.min(3),
            racks: Vec::new(),
            broker: BTreeMap::new(),
        };
        spec.with("auto.create.topics.enable", "false")
            .with("log.shard.width", ALL_SHARDS)
            .with("min.insync.replicas", "2")
            .with("offsets.topic.num.partitions", "2")
            .with("transaction.state.log.num.partitions", "2")
            .with("group.initial.rebalance.delay.ms", "0")
    }

    /// Describes one standalone broker with one shard. It has no [replicas](SimCluster::replicas)
    /// or partition states.
    pub fn standalone() -> Self {
        let spec = Self {
            voters: 0,
            ..Self::new(1)
        };
        spec.with("min.insync.replicas", "1")
    }

    /// Sets a broker configuration on every node.
    #[must_use]
    pub fn with(mut self, key: &str, value: &str) -> Self {
        self.broker.insert(key.to_owned(), value.to_owned());
        self
    }
}

/// Whole servers on simulated machines. See the [module documentation](super) for an example.
///
/// Time passes only in `run_for`, `run` and the `wait` methods, which check the replication
/// invariants every [`check_interval`](Self::check_interval). A failure panics with the seed, the
/// events and every node's partitions.
pub struct SimCluster {
    /// The simulation, for controls that the fixture does not wrap. Running it directly skips the
    /// checks.
    pub sim: Simulation,
    /// The virtual time between two checks of the invariants and of a wait's condition. The default
    /// is 2 ms; long or large tests should raise it.
    pub check_interval: Duration,
    pub(super) nodes: Vec<Node>,
    pub(super) monitor: Monitor,
    pub(super) bucket: Option<SimBucket>,
    spec: ClusterSpec,
    voters: Vec<Voter>,
    addresses: Addresses,
    start: Instant,
    events: Vec<String>,
    checked_at_step: u64,
    _log: Option<DefaultGuard>,
}

impl SimCluster {
    /// Creates the machines of a cluster, without starting any node.
    pub fn new(seed: u64, spec: ClusterSpec) -> Self {
        let mut sim = Simulation::new(seed);
        let machines: Vec<Machine> = spec.shards.iter().map(|_| sim.add_machine()).collect();
        let voters = (1..).zip(&machines).take(spec.voters);
        let mut cluster = Self {
            check_interval: Duration::from_millis(2),
            nodes: Vec::new(),
            monitor: Monitor::default(),
            bucket: None,
            voters: voters.map(|(id, machine)| voter(id, machine)).collect(),
            addresses: Addresses::default(),
            start: sim.now(),
            events: Vec::new(),
            checked_at_step: 0,
            _log: trace::enable_from_environment(sim.now()),
            spec,
            sim,
        };
        for (machine, shards) in machines.into_iter().zip(cluster.spec.shards.clone()) {
            cluster.add_node_on(machine, shards);
        }
        cluster
    }

    /// Creates a cluster, starts all nodes and waits until they are ready.
    pub fn started(seed: u64, spec: ClusterSpec) -> Self {
        let mut cluster = Self::new(seed, spec);
        cluster.start_all();
        cluster.wait_until_ready();
        cluster
    }

    /// Adds a stopped node that does not vote, and returns its ID.
    pub fn add_node(&mut self, shards: u16) -> i32 {
        let machine = self.sim.add_machine();
        self.add_node_on(machine, shards)
    }

    fn add_node_on(&mut self, machine: Machine, shards: u16) -> i32 {
        let id = self.node_ids().end;
        let address = SocketAddr::new(machine.ip(), CLIENT_PORT);
        self.addresses.borrow_mut().insert(id, address);
        let mut node = Node::new(id, machine, shards, self.voters.clone());
        node.config.broker.clone_from(&self.spec.broker);
        if let Some(rack) = self.spec.racks.iter().cycle().nth(self.nodes.len()) {
            node.config
                .broker
                .insert("broker.rack".to_owned(), (*rack).to_owned());
        }
        if let Some(bucket) = &self.bucket {
            bucket.configure(&mut node.config);
        }
        self.nodes.push(node);
        id
    }

    /// Gives every node `bucket` and its master keys from the next startup on, and adds
    /// [`SimBucket::check_changes`] to the invariants.
    pub fn use_bucket(&mut self, bucket: &SimBucket) {
        for node in &mut self.nodes {
            bucket.configure(&mut node.config);
        }
        self.bucket = Some(bucket.clone());
    }

    /// Returns the sum of a counter over all shards and all processes that a node has run.
    pub fn counter(&self, node: i32, counter: Counter) -> u64 {
        let processes = self.node(node).counters.iter();
        processes.map(|counters| counters.total(counter)).sum()
    }

    /// Returns the IDs of all nodes.
    pub fn node_ids(&self) -> std::ops::Range<i32> {
        1..i32::try_from(self.nodes.len() + 1).expect("few nodes")
    }

    pub(super) fn node(&self, node: i32) -> &Node {
        &self.nodes[usize::try_from(node - 1).expect("node IDs start at 1")]
    }

    pub(super) fn node_mut(&mut self, node: i32) -> &mut Node {
        &mut self.nodes[usize::try_from(node - 1).expect("node IDs start at 1")]
    }

    /// Returns a node's machine: its disk faults, clock, files and traffic counts.
    pub fn machine(&self, node: i32) -> &Machine {
        &self.node(node).machine
    }

    /// Returns the configuration of a node's next startup. The fixture keeps its number for the
    /// node even if `node_id` is changed, for example to a duplicate.
    pub fn config_mut(&mut self, node: i32) -> &mut ServerConfig {
        &mut self.node_mut(node).config
    }

    /// Starts a stopped node, and powers its machine on. Does not wait.
    pub fn start(&mut self, node: i32) {
        assert!(!self.is_running(node), "node {node} is already running");
        self.note(format!("start node {node}"));
        let index = usize::try_from(node - 1).expect("node IDs start at 1");
        if let Err(error) = self.nodes[index].start(&mut self.sim) {
            self.fail(&format!(
                "node {node} has an invalid configuration: {error}"
            ));
        }
    }

    /// Starts every stopped node. Does not wait.
    pub fn start_all(&mut self) {
        for node in self.node_ids() {
            if !self.is_running(node) {
                self.start(node);
            }
        }
    }

    /// Returns a node's process, if it is running or paused.
    pub fn process(&self, node: i32) -> Option<Process> {
        self.node(node)
            .process()
            .filter(|process| self.sim.is_running(*process))
    }

    /// Returns whether a node's process is running or paused.
    pub fn is_running(&self, node: i32) -> bool {
        self.process(node).is_some()
    }

    /// Returns whether a node accepts clients and, as far as it knows, is not fenced.
    pub fn is_ready(&self, node: i32) -> bool {
        if self.node(node).config.cluster.is_none() {
            return self.is_running(node) && self.node(node).has_started();
        }
        let status = self
            .node(node)
            .context()
            .and_then(|context| context.node_status());
        self.is_running(node) && status.is_some_and(|status| status.is_ready())
    }

    /// Returns the error with which a node's latest process failed to start or exited.
    pub fn failure(&self, node: i32) -> Option<String> {
        self.node(node).failure(&self.sim)
    }

    /// Sets whether a node may exit by itself, for example with a startup error. By default that
    /// fails the test.
    pub fn allow_exit(&mut self, node: i32, is_allowed: bool) {
        self.node_mut(node).may_exit = is_allowed;
    }

    /// Calls `visit` for the broker of each of a node's shards, in that shard's context. It may
    /// `spawn` tasks there.
    pub fn for_each_broker(&self, node: i32, visit: impl FnMut(&Broker)) {
        self.node(node).for_each_broker(&self.sim, visit);
    }

    /// Returns the metadata of a running node's first shard.
    pub fn image(&self, node: i32) -> Option<Arc<MetadataImage>> {
        let mut image = None;
        self.for_each_broker(node, |broker| {
            image.get_or_insert_with(|| broker.image());
        });
        image
    }

    /// Returns the virtual time since the cluster was created.
    pub fn elapsed(&self) -> Duration {
        self.sim.now() - self.start
    }

    /// Adds an event to the list that a failure reports.
    pub fn note(&mut self, event: impl AsRef<str>) {
        let event = format!("{} {}", seconds(self.elapsed()), event.as_ref());
        tracing::warn!("{event}");
        self.events.push(event);
    }

    /// Creates a client, to be moved into a task.
    pub fn client(&self) -> KafkaClient {
        KafkaClient::new(self.addresses.clone())
    }

    /// Starts a client task, which runs whenever virtual time passes.
    pub fn spawn<T: 'static>(
        &mut self,
        task: impl AsyncFnOnce(&mut KafkaClient) -> T + 'static,
    ) -> ClientTask<T> {
        let mut client = self.client();
        self.sim
            .spawn("client", async move { task(&mut client).await })
    }

    /// Waits up to [`WAIT_MAX`] for a client task, and returns its output.
    pub fn join<T>(&mut self, task: &ClientTask<T>) -> T {
        self.wait_until("a client task to finish", WAIT_MAX, |_| task.is_done());
        task.take().expect("the task is done")
    }

    /// Runs a client task to completion, for at most [`WAIT_MAX`].
    pub fn run<T: 'static>(
        &mut self,
        task: impl AsyncFnOnce(&mut KafkaClient) -> T + 'static,
    ) -> T {
        let task = self.spawn(task);
        self.join(&task)
    }

    /// Lets `duration` of virtual time pass.
    pub fn run_for(&mut self, duration: Duration) {
        self.try_wait_until(duration, |_| false);
    }

    /// Runs until `is_done` returns true, for at most `limit`. Returns whether it did.
    pub fn try_wait_until(
        &mut self,
        limit: Duration,
        mut is_done: impl FnMut(&Self) -> bool,
    ) -> bool {
        let end = self.sim.now() + limit;
        while !is_done(self) {
            if self.sim.now() >= end {
                return false;
            }
            self.advance(self.check_interval.min(end - self.sim.now()));
        }
        true
    }

    /// Runs until `is_done` returns true, and fails the test after `limit`. Returns the time taken.
    pub fn wait_until(
        &mut self,
        what: &str,
        limit: Duration,
        is_done: impl FnMut(&Self) -> bool,
    ) -> Duration {
        let start = self.sim.now();
        if !self.try_wait_until(limit, is_done) {
            self.fail(&format!("timed out after {limit:?} waiting for {what}"));
        }
        self.sim.now() - start
    }

    /// Waits until every running node is ready, and is unfenced in the metadata of all of them.
    pub fn wait_until_ready(&mut self) -> Duration {
        self.wait_until(
            "all running nodes to be ready",
            WAIT_MAX,
            Self::are_all_ready,
        )
    }

    /// Waits until the bucket, if there is one, passes [`SimBucket::check_clean`]. A node must be
    /// running.
    pub fn wait_for_clean_bucket(&mut self) {
        let Some(bucket) = self.bucket.clone() else {
            return;
        };
        let end = self.elapsed() + WAIT_MAX;
        let mut pause = Duration::from_millis(50);
        loop {
            let image = self.newest_image().expect("a node is running");
            match bucket.check_clean(&image) {
                Ok(()) => return,
                Err(violation) if self.elapsed() > end => self.fail(&violation),
                Err(_) => self.run_for(pause),
            }
            pause += pause / 2;
        }
    }

    /// Returns whether every running node has each movable partition on the shard where the newest
    /// metadata places it.
    pub fn are_partitions_placed(&self) -> bool {
        let Some(image) = self.newest_image() else {
            return true;
        };

        let mut are_placed = true;
        for node in self.node_ids() {
            self.for_each_broker(node, |broker| {
                let table = broker.shard_table();
                let log_shards = broker.log_shards();
                let slots = image.slots(log_shards);
                for topic in image.topics().filter(|topic| !topic.is_pinned()) {
                    let placed = (0..topic.partitions)
                        .map(|partition| topic.placed_shard(partition, slots, log_shards));
                    are_placed &= placed.eq(table.owners_of(topic.id).iter().copied());
                }
            });
        }
        are_placed
    }

    pub(super) fn are_all_ready(&self) -> bool {
        let running = || self.node_ids().filter(|node| self.is_running(*node));
        let knows_all = |image: Arc<MetadataImage>| {
            let broker = |node| image.cluster()?.broker(node);
            let mut members = running().filter(|node| self.node(*node).config.cluster.is_some());
            image.cluster().is_none()
                || members.all(|node| broker(node).is_some_and(|broker| broker.is_active()))
        };
        running().all(|node| self.is_ready(node) && self.image(node).is_some_and(knows_all))
    }

    fn advance(&mut self, by: Duration) {
        let result = catch_unwind(AssertUnwindSafe(|| {
            self.sim.run_for(by);
            self.check()
        }));
        match result {
            Ok(Ok(())) => {}
            Ok(Err(violation)) => self.fail(&violation),
            Err(payload) => self.fail(&panic_message(&*payload)),
        }
    }

    fn check(&mut self) -> Result<(), String> {
        let step = self.sim.trace_steps();
        if std::mem::replace(&mut self.checked_at_step, step) == step {
            return Ok(());
        }
        for (id, node) in (1..).zip(&self.nodes) {
            let is_expected = match node.exit(&self.sim) {
                None | Some(ProcessExit::Killed | ProcessExit::PowerCut) => true,
                Some(ProcessExit::Returned) => node.may_exit || node.is_stopping,
                Some(ProcessExit::Fatal(_)) => node.may_exit,
                Some(ProcessExit::Panicked(_)) => false,
            };
            if !is_expected {
                let reason = node.failure(&self.sim).unwrap_or_default();
                return Err(format!("node {id} exited unexpectedly: {reason}"));
            }
        }
        if let Some(bucket) = &self.bucket {
            for image in self.node_ids().filter_map(|node| self.image(node)) {
                bucket.mark_deleted(image.remote_deletions());
            }
            bucket.check_changes()?;
        }
        self.monitor.check(&self.sim, &self.nodes)
    }

    /// Fails the test with `message`, the seed, the events so far and every node's partitions.
    pub fn fail(&self, message: &str) -> ! {
        let nodes = catch_unwind(AssertUnwindSafe(|| self.describe()));
        panic!(
            "cluster seed {} at {} s: {message}\nevents:\n{}\n{}",
            self.sim.seed(),
            seconds(self.elapsed()).trim_start(),
            self.events.join("\n"),
            nodes.unwrap_or_default(),
        )
    }

    /// Describes every node's process, brokers and replicas.
    pub fn describe(&self) -> String {
        let mut out = String::new();
        for node in self.node_ids() {
            let status = match (self.process(node), self.node(node).exit(&self.sim)) {
                (Some(process), _) if self.sim.is_paused(process) => "paused".to_owned(),
                (Some(_), _) if self.is_ready(node) => "ready".to_owned(),
                (Some(_), _) => "not ready".to_owned(),
                (None, exit) => format!("down: {exit:?} {:?}", self.failure(node)),
            };
            let _ = writeln!(out, "node {node}: {status}");
            if let Some(image) = self.image(node) {
                let brokers = image
                    .cluster()
                    .into_iter()
                    .flat_map(|cluster| cluster.brokers());
                let brokers: Vec<_> = brokers
                    .map(|of| (of.identity.id, of.epoch, of.is_active()))
                    .collect();
                let _ = writeln!(
                    out,
                    "  metadata version {}, brokers (ID, epoch, active) {brokers:?}",
                    image.version()
                );
            }
            for replica in self.replicas(node) {
                let _ = writeln!(out, "  {replica}");
            }
        }
        out
    }
}

pub(super) fn panic_message(payload: &(dyn std::any::Any + Send)) -> String {
    let text = payload.downcast_ref::<String>().map(String::as_str);
    let text = text.or_else(|| payload.downcast_ref::<&str>().copied());
    text.unwrap_or("a panic without a message").to_owned()
}

//! Helpers for scenarios that control each step of one partition's replication.

use std::path::PathBuf;
use std::time::Duration;

use tailwater_record::BatchBuilder;
use tailwater_shards::sim::ClientTask;
use tailwater_sim::cluster::{
    ClusterSpec, Isolation, Leader, PartitionName, ReplicaView, RequestError, ResponseError,
    SimCluster, WAIT_MAX, build_batch,
};
use tailwater_storage::TopicPartition;

pub(crate) const TOPIC: &str = "events";
pub(crate) const PARTITION: PartitionName<'static> = (TOPIC, 0);

/// The only voter. It has no replica, so faults of the controller and of replicas are independent.
pub(crate) const CONTROLLER: i32 = 1;
/// The replicas, in the order of preference.
pub(crate) const A: i32 = 2;
pub(crate) const B: i32 = 3;
pub(crate) const C: i32 = 4;

pub(crate) const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

pub(crate) fn error<T>(code: ResponseError) -> Result<T, RequestError> {
    Err(RequestError::Code(code))
}

/// Addresses a node without a leader epoch.
pub(crate) fn any_epoch(node: i32) -> Leader {
    Leader { node, epoch: -1 }
}

/// Describes a controller and three brokers. A follower that is cut off from its leader stays in
/// the ISR for 30 s.
pub(crate) fn spec() -> ClusterSpec {
    let spec = ClusterSpec {
        voters: 1,
        ..ClusterSpec::new(4)
    };
    spec.with("replica.stall.time.max.ms", "0")
        .with("auto.leader.rebalance.enable", "false")
        .with("offsets.topic.num.partitions", "1")
        .with("transaction.state.log.num.partitions", "1")
        .with("transaction.state.log.min.isr", "2")
}

/// Starts the cluster of [`spec`] with [`Scenario::add_topic`].
pub(crate) fn start() -> SimCluster {
    start_with(spec(), &[])
}

pub(crate) fn start_with(spec: ClusterSpec, configs: &[(&str, &str)]) -> SimCluster {
    let mut cluster = SimCluster::started(seed(), spec);
    cluster.add_topic(configs);
    cluster
}

/// Returns the seed in `SCENARIO_SEED`, or 1.
pub(crate) fn seed() -> u64 {
    std::env::var("SCENARIO_SEED").map_or(1, |seed| seed.parse().unwrap())
}

/// Steps and checks on [`PARTITION`].
pub(crate) trait Scenario {
    /// Creates the topic on A, B and C, with the committed record `first`.
    fn add_topic(&mut self, configs: &[(&str, &str)]);
    /// Returns a node's replica.
    fn view(&self, node: i32) -> ReplicaView;
    fn wait_for_view(&mut self, node: i32, what: &str, is_done: impl Fn(&ReplicaView) -> bool);
    /// Returns the sorted ISR in the newest metadata.
    fn isr(&self) -> Vec<i32>;
    /// Returns whether a leader has an ISR change that it does not know to be committed.
    fn has_isr_proposal(&self, node: i32) -> bool;
    /// Returns a node's broker epoch in the newest metadata.
    fn broker_epoch(&self, node: i32) -> i64;
    /// Sends one produce request, which may wait for 20 s.
    fn send(&mut self, node: i32, acks: i16, value: &str) -> ClientTask<Result<i64, RequestError>>;
    /// Makes a record durable on the leader, without waiting for its followers.
    fn append(&mut self, node: i32, value: &str);
    /// Partitions a replica from the other two, but not from the controller.
    fn cut_off(&mut self, node: i32);
    fn heal_link(&mut self, a: i32, b: i32);
    /// Blocks a node's heartbeats, so that it is fenced within a second. It still gets metadata.
    fn block_heartbeats(&mut self, node: i32);
    /// Makes C an active broker that is outside the ISR because it cannot reach the other replicas.
    fn restart_c_outside_isr(&mut self);
    /// Flips a bit in each occurrence of `text` in the files whose path contains `path_part`.
    fn corrupt_text(&mut self, node: i32, path_part: &str, text: &str);
    /// Fails the test, with the cluster's state, unless `holds`.
    fn require(&self, holds: bool, what: &str);
    /// Requires `holds` throughout `duration`.
    fn require_for(&mut self, duration: Duration, what: &str, holds: impl Fn(&Self) -> bool);
    /// Ends all faults, and starts all nodes.
    fn end_faults(&mut self);
    /// Ends all faults, and checks that the replicas agree and that a `read_committed` consumer
    /// gets `expected`.
    fn check_log(&mut self, expected: &[&str]);
    /// Returns the values that a `read_committed` consumer gets.
    fn values(&mut self, partition: PartitionName<'static>) -> Vec<String>;
}

impl Scenario for SimCluster {
    fn add_topic(&mut self, configs: &[(&str, &str)]) {
        self.create_topic(TOPIC, &[&[A, B, C]], configs);
        assert_eq!(self.produce(TOPIC, 0, "first"), 0);
        for node in [B, C] {
            self.wait_for_view(node, "the first commit", |of| of.high_watermark == 1);
        }
    }

    fn view(&self, node: i32) -> ReplicaView {
        let replica = self.replica(node, TOPIC, 0);
        replica.unwrap_or_else(|| self.fail(&format!("node {node} has no replica")))
    }

    fn wait_for_view(&mut self, node: i32, what: &str, is_done: impl Fn(&ReplicaView) -> bool) {
        self.wait_until(&format!("{what} on node {node}"), WAIT_MAX, |cluster| {
            let replica = cluster.replica(node, TOPIC, 0);
            replica.is_some_and(|of| is_done(&of))
        });
    }

    fn isr(&self) -> Vec<i32> {
        let mut isr = self.partition_state(TOPIC, 0).unwrap().isr.to_vec();
        isr.sort_unstable();
        isr
    }

    fn has_isr_proposal(&self, node: i32) -> bool {
        let mut has_proposal = false;
        self.for_each_broker(node, |broker| {
            let tp = TopicPartition::new(broker.image().topic(TOPIC).unwrap().id, 0);
            has_proposal |= broker
                .replica(tp)
                .and_then(|of| of.isr_proposal())
                .is_some();
        });
        has_proposal
    }

    fn broker_epoch(&self, node: i32) -> i64 {
        let image = self.newest_image().unwrap();
        image.cluster().unwrap().broker(node).unwrap().epoch
    }

    fn send(&mut self, node: i32, acks: i16, value: &str) -> ClientTask<Result<i64, RequestError>> {
        self.note(format!("send {value} to node {node} with acks={acks}"));
        let value = value.to_owned();
        self.spawn(async move |client| {
            client.timeout = ms(40_000);
            let batch = build_batch(BatchBuilder::new(), [("key", value)]);
            client.produce(node, PARTITION, acks, None, batch).await
        })
    }

    fn append(&mut self, node: i32, value: &str) {
        let sent = self.send(node, 1, value);
        let offset = self.join(&sent).unwrap();
        self.wait_for_view(node, "a durable record", |of| of.stored_end > offset);
    }

    fn cut_off(&mut self, node: i32) {
        for other in [A, B, C].into_iter().filter(|other| *other != node) {
            self.partition(node, other);
        }
    }

    fn heal_link(&mut self, a: i32, b: i32) {
        self.note(format!("heal {a} <-> {b}"));
        self.sim.network().heal(self.party(a), self.party(b));
    }

    fn block_heartbeats(&mut self, node: i32) {
        self.block_connections(node, CONTROLLER);
    }

    fn restart_c_outside_isr(&mut self) {
        self.kill(C);
        self.wait_for_isr(TOPIC, 0, &[A, B]);
        self.cut_off(C);
        self.start(C);
        self.wait_until_ready();
    }

    fn corrupt_text(&mut self, node: i32, path_part: &str, text: &str) {
        let machine = self.machine(node).clone();
        let mut places: Vec<(PathBuf, usize)> = Vec::new();
        for (path, _) in machine.files() {
            if path.to_string_lossy().contains(path_part) {
                let bytes = machine.read_file(&path).unwrap();
                let found = memchr::memmem::find_iter(&bytes, text);
                places.extend(found.map(|at| (path.clone(), at)));
            }
        }
        let what = format!("{text} is in one of {:?}", machine.files());
        self.require(!places.is_empty(), &what);
        for (path, at) in places {
            self.corrupt(node, &path, at as u64);
        }
    }

    fn require(&self, holds: bool, what: &str) {
        if !holds {
            self.fail(&format!("expected that {what}"));
        }
    }

    fn require_for(&mut self, duration: Duration, what: &str, holds: impl Fn(&Self) -> bool) {
        let is_violated = self.try_wait_until(duration, |cluster| !holds(cluster));
        self.require(!is_violated, what);
    }

    fn end_faults(&mut self) {
        self.heal();
        for node in self.node_ids() {
            self.resume(node);
            self.repair_disk(node);
        }
        self.start_all();
    }

    fn check_log(&mut self, expected: &[&str]) {
        self.end_faults();
        self.check_replicas_agree();
        let values = self.values(PARTITION);
        let what = format!("the log is {expected:?}, not {values:?}");
        self.require(values == expected, &what);
    }

    fn values(&mut self, (topic, partition): PartitionName<'static>) -> Vec<String> {
        let records = self.consume(topic, partition, Isolation::ReadCommitted);
        let values = records.iter().map(|of| String::from_utf8_lossy(&of.value));
        values.map(String::from).collect()
    }
}

//! A standalone broker or a cluster with a simulated bucket, and steps and checks on one tiered
//! partition.

use std::ops::{Deref, DerefMut};
use std::rc::Rc;
use std::time::Duration;

use tailwater_metadata::DELETION_GRACE_CONFIG;
use tailwater_partition::Partition;
use tailwater_record::BatchBuilder;
use tailwater_shards::Counter;
use tailwater_shards::sim::SimObjectStore;
use tailwater_sim::SimBucket;
use tailwater_sim::cluster::{
    ClusterSpec, Isolation, Leader, PartitionName, RequestError, SimCluster, WAIT_MAX, build_batch,
};
use tailwater_storage::TopicPartition;
use tailwater_tiered::Manifest;

pub(crate) const TOPIC: &str = "events";
pub(crate) const PARTITION: PartitionName<'static> = (TOPIC, 0);

/// The node ID of a standalone broker.
pub(crate) const BROKER: i32 = 1;
/// The replicas in a cluster, in the order of preference. Node 1 is the only voter and has no
/// replica.
pub(crate) const A: i32 = 2;
pub(crate) const B: i32 = 3;
pub(crate) const C: i32 = 4;

/// The configuration of [`TOPIC`]: a segment is deleted locally as soon as it has been uploaded.
pub(crate) const TIERED: [(&str, &str); 3] = [
    ("remote.storage.enable", "true"),
    ("segment.ms", "100"),
    ("local.retention.ms", "1"),
];

/// A local retention that is too long to close a segment between the batches of
/// [`Tiered::write_segments`].
pub(crate) const WHOLE_SEGMENTS: (&str, &str) = ("local.retention.ms", "90");

pub(crate) const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// Addresses a node without a leader epoch.
pub(crate) fn any_epoch(node: i32) -> Leader {
    Leader { node, epoch: -1 }
}

/// Describes a controller and the brokers [`A`], [`B`] and [`C`].
pub(crate) fn cluster_spec() -> ClusterSpec {
    let spec = ClusterSpec {
        voters: 1,
        ..ClusterSpec::new(4)
    };
    spec.with("auto.leader.rebalance.enable", "false")
        .with("offsets.topic.num.partitions", "1")
        .with("transaction.state.log.num.partitions", "1")
}

/// Simulated servers that share a bucket. [`SimBucket::config`] has the sizes and intervals.
pub(crate) struct Tiered {
    pub(crate) cluster: SimCluster,
    pub(crate) bucket: SimBucket,
    /// The offset and value of each record that [`Self::check_log`] expects.
    pub(crate) written: Vec<(i64, String)>,
}

impl Deref for Tiered {
    type Target = SimCluster;

    fn deref(&self) -> &SimCluster {
        &self.cluster
    }
}

impl DerefMut for Tiered {
    fn deref_mut(&mut self) -> &mut SimCluster {
        &mut self.cluster
    }
}

impl Tiered {
    /// Creates stopped nodes and an empty bucket, with the seed in `SCENARIO_SEED` or 1.
    pub(crate) fn new(spec: ClusterSpec, is_encrypted: bool) -> Self {
        crate::log_capture::start();
        let seed = std::env::var("SCENARIO_SEED").map_or(1, |seed| seed.parse().unwrap());
        let mut spec = spec.with("log.retention.check.interval.ms", "100");
        let grace = spec.broker.entry(DELETION_GRACE_CONFIG.to_owned());
        grace.or_insert_with(|| "0".to_owned());
        let mut cluster = SimCluster::new(seed, spec);
        let bucket = SimBucket::new(is_encrypted);
        cluster.use_bucket(&bucket);
        Self {
            cluster,
            bucket,
            written: Vec::new(),
        }
    }

    /// Starts all nodes, and waits until they are ready.
    pub(crate) fn started(mut self) -> Self {
        self.start_all();
        self.wait_until_ready();
        self
    }

    /// Starts a standalone broker without topics or encryption.
    pub(crate) fn standalone() -> Self {
        Self::new(ClusterSpec::standalone(), false).started()
    }

    /// Starts the nodes of [`cluster_spec`] without topics or encryption.
    pub(crate) fn cluster() -> Self {
        Self::new(cluster_spec(), false).started()
    }

    /// Kills a node if it is running, starts it and waits until it is ready.
    pub(crate) fn restart(&mut self, node: i32) {
        self.kill(node);
        self.start(node);
        self.wait_until_ready();
    }

    /// Gives a node `--remote-new-cluster`, from its next startup on.
    pub(crate) fn allow_new_cluster(&mut self, node: i32) {
        let remote = self.config_mut(node).remote.as_mut().unwrap();
        remote.allows_new_cluster = true;
    }

    /// Moves the wall clocks of all nodes and clients forward.
    pub(crate) fn jump_clocks(&mut self, by_ms: i64) {
        self.sim.jump_wall_clock(by_ms);
        for node in self.node_ids() {
            self.machine(node).set_wall_clock_offset_ms(0);
            let behind_ms = self.sim.wall_clock_ms() - self.machine(node).wall_clock_ms();
            self.set_clock_offset_ms(node, behind_ms);
        }

        // The nodes of a cluster believe their clocks once they have compared them.
        if self.node_ids().len() > 1 {
            self.run_for(ms(2_500));
        }
    }

    /// Returns the sorted names of the objects of [`TOPIC`]'s partitions.
    pub(crate) fn objects(&self) -> Vec<String> {
        let mut names = self.store().names();
        let prefix = format!("/topics/{}/", self.tp().topic);
        names.retain(|name| name.contains(&prefix));
        names
    }

    pub(crate) fn store(&self) -> &SimObjectStore {
        self.bucket.store()
    }

    /// Creates [`TOPIC`] with one partition, and with `configs` in addition to or instead of those
    /// of [`TIERED`].
    pub(crate) fn create(&mut self, configs: &[(&str, &str)]) {
        let is_cluster = self.config_mut(1).cluster.is_some();
        self.create_on(if is_cluster { &[A, B, C] } else { &[BROKER] }, configs);
    }

    pub(crate) fn create_on(&mut self, replicas: &[i32], configs: &[(&str, &str)]) {
        let mut all = TIERED.to_vec();
        all.retain(|(key, _)| configs.iter().all(|(other, _)| other != key));
        all.extend(configs);
        self.create_topic(TOPIC, &[replicas], &all);
    }

    /// Sets configurations of [`TOPIC`] in one request.
    pub(crate) fn set_config(&mut self, configs: &[(&'static str, &'static str)]) {
        let configs = configs.to_vec();
        self.retry(&format!("set {configs:?}"), async move |client| {
            let node = client.any_node();
            client.alter_topic(node, TOPIC, &configs).await
        });
    }

    /// Appends a record of 1,000 bytes with acks=all, exactly once, and adds it to
    /// [`Self::written`].
    pub(crate) fn write(&mut self) -> i64 {
        let value = format!(
            "{:.<1000}",
            format!("record-{}", self.elapsed().as_micros())
        );
        let offset = self.produce(TOPIC, 0, &value);
        self.written.push((offset, value));
        offset
    }

    /// Writes `count` segments of three batches each.
    pub(crate) fn write_segments(&mut self, count: usize) {
        for _ in 0..count {
            for _ in 0..3 {
                self.write();
            }
            self.run_for(ms(110));
        }
    }

    /// Sends one record to one node, without retries. Does not add it to [`Self::written`].
    pub(crate) fn send(&mut self, node: i32, acks: i16, value: &str) -> Result<i64, RequestError> {
        let value = value.to_owned();
        self.run(async move |client| {
            let batch = build_batch(BatchBuilder::new(), [("key", value)]);
            client.produce(node, PARTITION, acks, None, batch).await
        })
    }

    /// Deletes the records before `offset`, also from [`Self::written`].
    pub(crate) fn delete_records(&mut self, offset: i64) {
        self.retry("delete records", async move |client| {
            let leader = client.find_leader(TOPIC, 0).await?;
            client.delete_records(leader.node, PARTITION, offset).await
        });
        self.written.retain(|(at, _)| *at >= offset);
    }

    /// Returns the leader's ListOffsets result for `timestamp`.
    pub(crate) fn list_offset(&mut self, timestamp: i64) -> i64 {
        self.retry("list an offset", async move |client| {
            let leader = client.find_leader(TOPIC, 0).await?;
            client
                .list_offset(leader, PARTITION, timestamp, Isolation::ReadUncommitted)
                .await
        })
    }

    /// Returns the ID of [`PARTITION`]. A node must be running.
    pub(crate) fn tp(&self) -> TopicPartition {
        TopicPartition::new(self.newest_image().unwrap().topic(TOPIC).unwrap().id, 0)
    }

    /// Inspects a node's replica of [`PARTITION`], if it has one open.
    pub(crate) fn inspect<T>(&self, node: i32, read: impl Fn(&Partition) -> T) -> Option<T> {
        let mut result = None;
        self.for_each_broker(node, |broker| {
            let id = broker.image().topic(TOPIC).map(|topic| topic.id);
            if let Some(replica) = id.and_then(|id| broker.replica(TopicPartition::new(id, 0))) {
                result = Some(read(&replica));
            }
        });
        result
    }

    /// Returns the newest manifest of [`PARTITION`]. Takes no virtual time and is unaffected by
    /// injected errors.
    pub(crate) fn manifest(&self) -> Option<Rc<Manifest>> {
        self.bucket.manifest(self.tp())
    }

    /// Runs until `is_done`, and fails the test after [`WAIT_MAX`].
    pub(crate) fn wait_for(&mut self, what: &str, is_done: impl Fn(&Self) -> bool) {
        let end = self.elapsed() + WAIT_MAX;
        while !is_done(self) {
            if self.elapsed() > end {
                self.fail(&format!("timed out waiting for {what}"));
            }
            self.run_for(ms(10));
        }
    }

    /// Waits until a node has counted an event.
    pub(crate) fn wait_for_counter(&mut self, node: i32, counter: Counter) {
        self.wait_for(counter.name(), |tiered| tiered.counter(node, counter) > 0);
    }

    /// Waits until all records are in the bucket, and on the disk of no running node.
    pub(crate) fn wait_until_offloaded(&mut self) {
        let end = self.list_offset(-1);
        self.wait_for("all records to be remote only", |tiered| {
            let start = |node| tiered.inspect(node, Partition::local_log_start);
            tiered
                .node_ids()
                .filter_map(start)
                .all(|start| start >= end)
        });
    }

    /// Checks that a `read_committed` consumer gets exactly [`Self::written`].
    pub(crate) fn check_log(&mut self) {
        let records = self.consume(TOPIC, 0, Isolation::ReadCommitted);
        let found = records.iter().map(|of| (of.offset, &of.value[..]));
        if !found.eq(self
            .written
            .iter()
            .map(|(at, value)| (*at, value.as_bytes())))
        {
            let found: Vec<_> = records.iter().map(|of| of.offset).collect();
            let expected: Vec<_> = self.written.iter().map(|(at, _)| at).collect();
            self.fail(&format!(
                "the log differs: found offsets {found:?}, expected {expected:?}"
            ));
        }
    }

    /// Fails the test, with the cluster's state, unless `holds`.
    pub(crate) fn require(&self, holds: bool, what: &str) {
        if !holds {
            self.fail(&format!("expected that {what}"));
        }
    }

    /// Returns how often the nodes have reported that another cluster writes to their prefix.
    pub(crate) fn alarms(&self) -> u64 {
        let counters = [
            Counter::RemoteManifestMismatches,
            Counter::RemoteMetadataBackupConflicts,
        ];
        self.node_ids()
            .flat_map(|node| counters.map(|counter| self.counter(node, counter)))
            .sum()
    }

    pub(crate) fn check_no_alarm(&self) {
        self.require(self.alarms() == 0, "no node reports a conflict");
    }

    /// Waits until all records are only in the bucket, and then checks the log, the bucket and the
    /// alarms.
    pub(crate) fn check_offloaded(&mut self) {
        self.wait_until_offloaded();
        self.check_log();
        self.check_bucket();
        self.check_no_alarm();
    }

    /// Waits until the bucket verifies and has no orphans.
    pub(crate) fn check_bucket(&mut self) {
        self.cluster.wait_for_clean_bucket();
    }
}

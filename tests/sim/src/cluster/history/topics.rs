//! The topics of every history.

use crate::Features;
use crate::choices::Rng;
use crate::cluster::{PartitionName, SimCluster};

pub(super) type Tp = PartitionName<'static>;

pub(super) const PLAIN: Tp = ("plain", 0);
/// The partition on which DeleteRecords is used.
pub(super) const TRIMMED: Tp = ("plain", 1);
pub(super) const TRANSACTIONAL: [Tp; 2] = [("transactional", 0), ("transactional", 1)];
pub(super) const COMPACTED: Tp = ("compacted", 0);
pub(super) const CACHED: Tp = ("cached", 0);
pub(super) const ALL: [Tp; 6] = [
    PLAIN,
    TRIMMED,
    TRANSACTIONAL[0],
    TRANSACTIONAL[1],
    COMPACTED,
    CACHED,
];

/// The dead letters of the share groups.
pub(super) const DEAD_LETTERS: Tp = ("dlq.letters", 0);
/// The partition on which tiered storage is disabled and enabled. Only histories with tiered
/// storage have it.
pub(super) const TOGGLED: Tp = ("toggled", 0);

/// Returns the configuration that makes a topic tiered, or nothing if the cluster has no bucket.
pub(super) fn tiered_configs(
    cluster: &SimCluster,
    rng: &mut Rng,
) -> Vec<(&'static str, &'static str)> {
    if cluster.bucket.is_none() {
        return Vec::new();
    }
    // With -2, which is the default, only a lack of disk space deletes a local segment.
    let local_bytes = rng.pick(&["0", "1", "20000", "-2"]);
    vec![
        ("remote.storage.enable", "true"),
        ("local.retention.bytes", local_bytes),
    ]
}

/// The configuration that [diskless topics](is_diskless) have in addition to [`tiered_configs`].
pub(super) const DISKLESS: (&str, &str) = ("storage.mode", "diskless");
/// The topic that is repeatedly created and deleted.
pub(super) const SCRATCH: &str = "scratch";

pub(super) fn is_diskless(features: Features, topic: &str) -> bool {
    features.is_diskless && [PLAIN.0, TRANSACTIONAL[0].0, SCRATCH].contains(&topic)
}

pub(super) fn replication_factor(features: Features, topic: &str) -> usize {
    if is_diskless(features, topic) { 1 } else { 3 }
}

/// Returns three different nodes in random order.
pub(super) fn pick_replicas(rng: &mut Rng, nodes: &[i32]) -> [i32; 3] {
    let mut left = nodes.to_vec();
    std::array::from_fn(|_| {
        let node = rng.pick(&left);
        left.retain(|other| *other != node);
        node
    })
}

pub(super) fn create(cluster: &mut SimCluster, rng: &mut Rng, features: Features) {
    let nodes: Vec<i32> = cluster.node_ids().collect();
    let rolling = ("segment.ms", "1000");
    let compacting = [
        rolling,
        ("cleanup.policy", "compact"),
        ("min.cleanable.dirty.ratio", "0.01"),
        ("max.compaction.lag.ms", "1000"),
    ];
    let topics: [(&str, &[(&str, &str)]); 4] = [
        (PLAIN.0, &[rolling]),
        (TRANSACTIONAL[0].0, &[]),
        (COMPACTED.0, &compacting),
        (CACHED.0, &[("write.caching", "true")]),
    ];
    for (topic, configs) in topics {
        let partitions = ALL.iter().filter(|tp| tp.0 == topic);
        let assignment: Vec<_> = partitions.map(|_| pick_replicas(rng, &nodes)).collect();
        let assignment: Vec<&[i32]> = assignment
            .iter()
            .map(|replicas| &replicas[..replication_factor(features, topic)])
            .collect();
        let mut configs = configs.to_vec();
        if topic != COMPACTED.0 {
            configs.extend(tiered_configs(cluster, rng));
        }
        configs.extend(is_diskless(features, topic).then_some(DISKLESS));
        cluster.create_topic(topic, &assignment, &configs);
    }
    // A dead letter has the time of its source's leader, and the nodes' clocks differ by up to two
    // hours.
    let skew = ("message.timestamp.after.max.ms", "10800000");
    let configs = [skew, ("errors.deadletterqueue.group.enable", "true")];
    cluster.create_topic(DEAD_LETTERS.0, &[&pick_replicas(rng, &nodes)], &configs);
    if cluster.bucket.is_some() {
        let configs = tiered_configs(cluster, rng);
        cluster.create_topic(TOGGLED.0, &[&pick_replicas(rng, &nodes)], &configs);
    }
}

//! The configuration of followers' fetches, of fetching from followers, and of replication
//! throttles.

use std::collections::BTreeSet;
use std::time::Duration;

use super::BrokerSettings;
use super::broker_keys::{BrokerKey, dynamic, read_only};
use super::key::{ANY, INT, Key, LONG, STRING, at_least};

const RACK_AWARE_SELECTOR: &str = "org.apache.kafka.common.replica.RackAwareReplicaSelector";

/// The keys. Their names, types, defaults and valid values follow Apache Kafka 4.4.0 (Apache
/// License 2.0).
pub(super) const REPLICA_FETCH_KEYS: &[BrokerKey] = &[
    throttle_key(
        "follower.replication.throttled.rate",
        "Bytes per second that this broker fetches for replicas that are outside the ISR and \
         listed in follower.replication.throttled.replicas.",
    ),
    throttle_key(
        "leader.replication.throttled.rate",
        "Bytes per second that this broker sends to followers outside the ISR, for partitions \
         listed in leader.replication.throttled.replicas.",
    ),
    read_only(Key::works(
        "replica.fetch.max.bytes",
        INT,
        "1048576",
        at_least(0),
        "Record bytes that a follower requests per partition in one fetch. A larger batch is \
         still replicated.",
    )),
    read_only(Key::works(
        "replica.fetch.response.max.bytes",
        INT,
        "10485760",
        at_least(0),
        "Record bytes that a follower requests in one fetch, if its memory allows. A larger batch \
         is still replicated.",
    )),
    read_only(Key::works(
        "replica.fetch.wait.max.ms",
        INT,
        "500",
        ANY,
        "Milliseconds for which a leader holds a follower's fetch while there are no new records.",
    )),
    read_only(Key::works_null(
        "replica.selector.class",
        STRING,
        ANY,
        "With org.apache.kafka.common.replica.RackAwareReplicaSelector, consumers that set \
         client.rack read from an in-sync replica in that rack (KIP-392). With any other value \
         they read from the leader.",
    )),
];

/// Defines an unlisted dynamic key for a rate in bytes per second. Its default, `i64::MAX`, means
/// unlimited.
const fn throttle_key(name: &'static str, doc: &'static str) -> BrokerKey {
    let mut key = dynamic(Key::works(
        name,
        LONG,
        "9223372036854775807",
        at_least(0),
        doc,
    ));
    key.listed = false;
    key
}

/// The broker's settings for fetches by and from followers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplicaFetchConfig {
    /// `replica.fetch.wait.max.ms`, but at least 1 ms, so that an idle follower does not spin.
    pub wait_max: Duration,
    /// `replica.fetch.max.bytes`.
    pub partition_bytes_max: i32,
    /// `replica.fetch.response.max.bytes`.
    pub response_bytes_max: i32,
    /// Whether `replica.selector.class` lets consumers fetch from followers (KIP-392).
    pub is_rack_aware: bool,
    /// `leader.replication.throttled.rate`, or `None` if it is unlimited.
    pub leader_bytes_per_s: Option<u64>,
    /// `follower.replication.throttled.rate`, or `None` if it is unlimited.
    pub follower_bytes_per_s: Option<u64>,
}

impl ReplicaFetchConfig {
    pub(super) fn resolve(settings: &BrokerSettings) -> Self {
        let rate = |name| Some(settings.number(name)).filter(|rate| *rate < i64::MAX as u64);
        let wait_ms: i64 = settings.number("replica.fetch.wait.max.ms");
        Self {
            wait_max: Duration::from_millis(wait_ms.max(1).unsigned_abs()),
            partition_bytes_max: settings.number("replica.fetch.max.bytes"),
            response_bytes_max: settings.number("replica.fetch.response.max.bytes"),
            is_rack_aware: settings.value("replica.selector.class") == Some(RACK_AWARE_SELECTOR),
            leader_bytes_per_s: rate("leader.replication.throttled.rate"),
            follower_bytes_per_s: rate("follower.replication.throttled.rate"),
        }
    }
}

/// The replicas of a topic to which a replication throttle applies (KIP-73).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ThrottledReplicas {
    /// Every replica: `*`.
    All,
    /// These pairs of partition index and broker ID.
    Listed(BTreeSet<(i32, i32)>),
}

impl ThrottledReplicas {
    /// The value of a topic without a throttle.
    pub const NONE: Self = Self::Listed(BTreeSet::new());

    /// Parses a validated value. A number that is too large names no replica, and is skipped.
    pub(super) fn parse(value: &str) -> Self {
        let pair = |word: &str| {
            let (partition, broker_id) = word.trim().split_once(':')?;
            Some((partition.parse().ok()?, broker_id.parse().ok()?))
        };
        match value.trim() {
            "*" => Self::All,
            list => Self::Listed(list.split(',').filter_map(pair).collect()),
        }
    }

    /// Returns whether the replica of `partition` on a broker is throttled.
    pub fn contains(&self, partition: i32, broker_id: i32) -> bool {
        match self {
            Self::All => true,
            Self::Listed(replicas) => replicas.contains(&(partition, broker_id)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn throttled_replicas_are_a_wildcard_or_partition_and_broker_pairs() {
        let listed = ThrottledReplicas::parse("0:1,2:3,99999999999:1");
        assert!(listed.contains(0, 1) && listed.contains(2, 3) && !listed.contains(0, 3));
        assert!(ThrottledReplicas::parse("*").contains(7, 7));
        assert_eq!(ThrottledReplicas::parse(""), ThrottledReplicas::NONE);
    }
}

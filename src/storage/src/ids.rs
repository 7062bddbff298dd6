//! Persistent identifiers: partitions, generations and timelines.

use std::fmt;
use std::path::{Path, PathBuf};

use tailwater_shards::ShardId;
use uuid::Uuid;

/// A partition, identified by topic ID because topic names can be reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TopicPartition {
    /// The topic ID.
    pub topic: Uuid,
    /// The partition index.
    pub partition: i32,
}

impl TopicPartition {
    /// Creates a partition identifier.
    #[must_use]
    pub const fn new(topic: Uuid, partition: i32) -> Self {
        Self { topic, partition }
    }

    /// Returns the partition's directory under the data directory.
    pub(crate) fn directory(&self, data_dir: &Path) -> PathBuf {
        data_dir
            .join(self.topic.as_hyphenated().to_string())
            .join(self.partition.to_string())
    }
}

impl fmt::Display for TopicPartition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.topic.as_hyphenated(), self.partition)
    }
}

/// Number of broker startups on a data directory, beginning at 1. Each startup makes its new
/// generation durable before it writes any new data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Generation(pub u64);

impl fmt::Display for Generation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The identity of a write-ahead log (WAL) and of the checkpoints that belong to it. Each run of
/// the broker has one WAL per shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct WalId {
    /// The run of the broker.
    pub(crate) generation: Generation,
    /// The shard's index in that run.
    pub(crate) shard: u16,
}

impl WalId {
    pub(crate) const fn new(generation: Generation, shard: u16) -> Self {
        Self { generation, shard }
    }
}

/// A counter that increases when a log is truncated, or replaced by a new log of the same
/// partition. Offsets are then reused, but never within one timeline. See
/// docs/internals/storage.md.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Timeline(pub(crate) u32);

impl Timeline {
    /// The timeline of a log that was never truncated.
    pub(crate) const FIRST: Self = Self(0);

    pub(crate) fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }
}

/// Returns the shard to which recovery gives a partition's log, unless its caller
/// [places](crate::Recovered::place_logs) the logs. A topic's partitions are assigned round-robin,
/// starting at a shard derived from the topic ID.
///
/// A broker always places its logs, and routes by its shard table. This default serves the callers
/// that use storage without a broker.
#[must_use]
pub fn owner(tp: TopicPartition, shards: u16) -> ShardId {
    assert!(shards > 0, "a broker has at least one shard");
    let (high, low) = tp.topic.as_u64_pair();
    // Random UUIDs are already well mixed; the multiplication helps with hand-written IDs.
    let hash = (high ^ low.rotate_left(32)).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 33;
    let index = hash.wrapping_add(u64::from(tp.partition.unsigned_abs())) % u64::from(shards);
    ShardId(u16::try_from(index).expect("a remainder of a u16 fits"))
}

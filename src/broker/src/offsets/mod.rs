//! Offset requests: ListOffsets, OffsetForLeaderEpoch, DeleteRecords and DescribeLogDirs.
//!
//! `requests` runs on the shard that received a request, and splits its partitions by owning shard.
//! `handlers` and `list` (for ListOffsets) run on the owning shards.

mod handlers;
mod list;
mod requests;

use crate::BrokerError;
use std::collections::BTreeMap;
use std::sync::Arc;
use tailwater_metadata::TopicTarget;
use tailwater_partition::RemoteStats;

/// One partition of a ListOffsets request.
#[derive(Clone, Copy, Debug)]
pub struct OffsetQuery {
    /// The topic, already looked up.
    pub topic: TopicTarget,
    /// The partition's index.
    pub partition: i32,
    /// The leader epoch that the caller knows, -1 for none.
    pub current_leader_epoch: i32,
    /// A time in ms, or -1 latest, -2 earliest, -3 maximal timestamp, -4 earliest local,
    /// -5 latest tiered.
    pub timestamp: i64,
}

/// One partition of an OffsetForLeaderEpoch request.
#[derive(Clone, Copy, Debug)]
pub struct EpochQuery {
    /// The topic, already looked up.
    pub topic: TopicTarget,
    /// The partition's index.
    pub partition: i32,
    /// The leader epoch that the caller knows, -1 for none.
    pub current_leader_epoch: i32,
    /// The epoch whose end offset is requested.
    pub leader_epoch: i32,
}

/// One partition of a DeleteRecords request.
#[derive(Clone, Copy, Debug)]
pub struct DeleteRecords {
    /// The topic, already looked up.
    pub topic: TopicTarget,
    /// The partition's index.
    pub partition: i32,
    /// The new log start offset, or -1 for the high watermark.
    pub offset: i64,
}

/// The partitions of a DescribeLogDirs request; `None` means all.
pub type LogDirQuery = Option<Vec<(Arc<str>, Vec<i32>)>>;

/// The local sizes of a topic's partitions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopicSizes {
    /// The topic name.
    pub name: Arc<str>,
    /// The requested partitions that exist.
    pub partitions: Vec<PartitionSize>,
}

/// The local size of one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PartitionSize {
    /// The partition index.
    pub index: i32,
    /// The size in bytes.
    pub bytes: i64,
}

/// The broker's single log directory.
#[derive(Clone, Debug)]
pub struct LogDir {
    /// The directory's path.
    pub path: String,
    /// The size of the directory's volume.
    pub total_bytes: i64,
    /// The free space on the volume.
    pub usable_bytes: i64,
    /// The sizes of the requested partitions that exist.
    pub topics: Vec<TopicSizes>,
    /// The remote part of each requested partition that is tiered and led by this broker, by topic
    /// name and partition index.
    pub remote: BTreeMap<(Arc<str>, i32), RemoteStats>,
}

/// The DeleteRecords result of one partition: the new low watermark.
pub type LowWatermark = Result<i64, BrokerError>;

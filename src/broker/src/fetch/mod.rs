//! Fetch handling: fetch sessions, reads across shards, and long polling.

mod delayed_fetch;
mod fetches;
mod read;
mod session;

use crate::{BrokerError, Parts};
use bytes::Bytes;
use std::time::Duration;
use tailwater_metadata::TopicKey;
use tailwater_partition::Isolation;
use tailwater_storage::AbortedTransaction;

/// A Fetch request of a consumer.
#[derive(Clone, Debug)]
pub struct FetchRequest {
    /// The longest wait for `min_bytes`.
    pub max_wait: Duration,
    /// The bytes, over all partitions, at which the response is sent.
    pub min_bytes: i32,
    /// The response's byte limit, which only its first batch may exceed.
    pub max_bytes: i32,
    /// The isolation level.
    pub isolation: Isolation,
    /// The fetch session ID (KIP-227), or 0 for none.
    pub session_id: i32,
    /// 0 creates a session, -1 closes `session_id` and uses none; any other value must be the session's next epoch.
    pub session_epoch: i32,
    /// Whether the request identifies topics by ID (version 13 and above).
    pub uses_topic_ids: bool,
    /// The partitions to fetch, or those that changed since the session's last request.
    pub partitions: Parts<FetchPartition>,
    /// The partitions to remove from the session.
    pub forgotten: Vec<(TopicKey, i32)>,
}

/// One partition of a Fetch request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FetchPartition {
    /// The topic's name or ID, as in the request.
    pub topic: TopicKey,
    /// The partition's index.
    pub partition: i32,
    /// The leader epoch that the caller knows, -1 for none.
    pub current_leader_epoch: i32,
    /// The first offset to read.
    pub fetch_offset: i64,
    /// The epoch of the client's last fetched record, which enables the log divergence check; -1 for none.
    pub last_fetched_epoch: i32,
    /// The partition's byte limit, which only the response's first batch may exceed.
    pub max_bytes: i32,
}

/// The result of a Fetch request.
#[derive(Debug, Default)]
pub struct FetchOutcome {
    /// The top-level error. If set, the other fields are meaningless.
    pub error: Option<BrokerError>,
    /// The fetch session ID, or 0 for none.
    pub session_id: i32,
    /// The partitions in request order. An incremental fetch includes only those with records or changes.
    pub partitions: Parts<FetchedPartition>,
    /// The time spent waiting for reads on other shards.
    pub cross_shard_time: Duration,
}

/// The fetch result of one partition.
#[derive(Debug)]
pub struct FetchedPartition {
    /// The topic's name or ID, as in the request.
    pub topic: TopicKey,
    /// The partition's index.
    pub partition: i32,
    /// The partition's error. If set, nothing was read.
    pub error: Option<BrokerError>,
    /// The high watermark, or -1 if unknown.
    pub high_watermark: i64,
    /// The last stable offset, or -1 if unknown.
    pub last_stable_offset: i64,
    /// The log start offset, or -1 if unknown.
    pub log_start_offset: i64,
    /// If the client's log diverges: this broker's epoch and end offset for the client's `last_fetched_epoch`.
    pub diverging_epoch: Option<(i32, i64)>,
    /// The current leader epoch; set with leader and epoch errors.
    pub leader_epoch: Option<i32>,
    /// Whole batches, as slices to be sent in order without copying.
    pub records: Parts<Bytes>,
    /// The aborted transactions in `records`, which a `read_committed` consumer must skip.
    pub aborted: Vec<AbortedTransaction>,
}

impl FetchedPartition {
    /// Creates the result for a partition that failed with `error`.
    pub fn refused(topic: TopicKey, partition: i32, error: BrokerError) -> Self {
        Self {
            topic,
            partition,
            error: Some(error),
            high_watermark: -1,
            last_stable_offset: -1,
            log_start_offset: -1,
            diverging_epoch: None,
            leader_epoch: None,
            records: Parts::new(),
            aborted: Vec::new(),
        }
    }

    /// Returns the total record bytes.
    pub fn bytes(&self) -> usize {
        self.records.iter().map(Bytes::len).sum()
    }
}

impl From<BrokerError> for FetchOutcome {
    /// Creates the result of a fetch that failed as a whole.
    fn from(error: BrokerError) -> Self {
        Self {
            error: Some(error),
            ..Self::default()
        }
    }
}

#[cfg(test)]
pub(crate) use fetches::FORWARDED_FETCHES_MAX;
pub(crate) use fetches::{Fetches, fetch};
pub(crate) use read::{ReadOutcome, ReadRequest, read};
#[cfg(test)]
pub(crate) use session::SessionCache;

//! What a replica tells the controller before a leader is elected.
//!
//! The controller lists [`ReportRequest`]s in a heartbeat response, and the broker's next heartbeat
//! carries the [`ReplicaReport`]s. A partition without a leader needs a [`LogSummary`] from each
//! replica. A partition whose leader is to be replaced needs that leader's resignation.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::BrokerIds;

/// The most requests in one heartbeat response, and the most reports in one heartbeat.
pub const REPORTS_MAX: usize = 1000;
/// The most leader epochs in a [`LogSummary`].
pub const SUMMARY_EPOCHS_MAX: usize = 8;

/// The controller's request for a report about one replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportRequest {
    /// The topic's ID.
    pub topic_id: Uuid,
    /// The partition index.
    pub partition: i32,
    /// The leader epoch in which the replica must be.
    pub leader_epoch: i32,
}

/// The response to a [`ReportRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaReport {
    /// The request.
    pub request: ReportRequest,
    /// What the replica has or has done.
    pub status: ReplicaStatus,
}

/// The content of a [`ReplicaReport`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplicaStatus {
    /// The epoch has no leader, so the log does not change before the next one.
    Leaderless(LogSummary),
    /// The leader acknowledges nothing more in this epoch that is not committed.
    Resigned {
        /// The followers that have every record that the leader has acknowledged.
        successors: BrokerIds,
    },
}

/// The elections that have lacked a report, for the controller's log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ElectionNotices {
    /// The partitions that have heard from all running replicas, and now wait for another.
    pub waiting: Vec<String>,
    /// The partitions that have elected a leader on one restarted copy of the log. Nothing has
    /// confirmed that this copy has all committed records.
    pub unconfirmed: Vec<String>,
    /// The brokers whose reports those elections lack.
    pub absent_brokers: BTreeSet<i32>,
}

/// The end of a replica's log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogSummary {
    /// The log end offset.
    pub end_offset: i64,
    /// The last leader epochs that have records, oldest first.
    pub epochs: Vec<SummaryEpoch>,
    /// Whether the replica has been in sync since its process started. Neither a torn write nor an
    /// old copy of the disk can then have shortened its log.
    pub has_been_in_sync: bool,
}

/// One leader epoch of a [`LogSummary`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SummaryEpoch {
    /// The leader epoch.
    pub leader_epoch: i32,
    /// The offset of its first record.
    pub start_offset: i64,
}

impl LogSummary {
    /// Returns the leader epoch of the last record, or `None` if the log has no records.
    pub fn last_epoch(&self) -> Option<i32> {
        self.epochs.last().map(|epoch| epoch.leader_epoch)
    }

    /// Returns whether this log ends in a later epoch than `other`, or else at a higher offset.
    pub fn is_ahead_of(&self, other: &Self) -> bool {
        match (self.last_epoch(), other.last_epoch()) {
            (Some(own), Some(others)) if own != others => own > others,
            _ => self.end_offset > other.end_offset,
        }
    }

    /// Returns whether this log has all records of `other`.
    ///
    /// Two logs that have the same epoch at an offset are equal up to that offset (KIP-101). If the
    /// summary does not reach back to the end of `other`, then that log is far behind, and the
    /// result is true.
    pub fn contains(&self, other: &Self) -> bool {
        let mut epochs = self.epochs.iter();
        let shared = epochs.rfind(|epoch| epoch.start_offset < other.end_offset);
        let agrees = shared.is_none_or(|epoch| Some(epoch.leader_epoch) == other.last_epoch());
        agrees && self.end_offset >= other.end_offset && !other.is_ahead_of(self)
    }
}

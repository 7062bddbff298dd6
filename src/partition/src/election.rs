//! A replica's part in the election of another leader: the
//! [reports](tailwater_metadata::replica_report) that the controller asks for.
//!
//! A replica without a leader reports the end of its log. A leader *hands over*:
//!
//! 1. It rejects produce requests.
//! 2. Its followers fetch the records that it has acknowledged, from memory if the leader's disk has stalled.
//! 3. It resigns, and names those followers as its possible successors.
//!
//! A resignation can reach the controller at any later time. So for the rest of its epoch, the
//! leader acknowledges only committed records, even with acks=1.

use std::time::Duration;

use tailwater_metadata::replica_report::{
    LogSummary, ReplicaStatus, SUMMARY_EPOCHS_MAX, SummaryEpoch,
};
use tailwater_metadata::{BrokerIds, NO_LEADER};
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::{Instant, now};

use crate::Partition;

/// The longest that a handover rejects produce requests. A slow follower or a lost controller must
/// not keep the partition from accepting writes.
const APPEND_PAUSE_MAX: Duration = Duration::from_millis(500);
/// The longest that a handover waits for all followers to have the records that are not
/// acknowledged yet. A stalled leader may be unable to send those.
const COMMIT_WAIT_MAX: Duration = Duration::from_millis(100);

/// A leader's handover.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Handover {
    began_at: Instant,
}

impl Handover {
    fn begin() -> Self {
        Self { began_at: now() }
    }

    pub(crate) fn rejects_appends(self) -> bool {
        self.began_at.elapsed() < APPEND_PAUSE_MAX
    }
}

/// The result of [`Partition::report`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReportProgress {
    /// The report, if the replica can give one.
    pub status: Option<ReplicaStatus>,
    /// Whether a later report would say no more.
    pub is_final: bool,
}

impl Partition {
    /// Reports this replica for the election that ends `leader_epoch`. If the replica leads that
    /// epoch, the first call begins its handover.
    pub fn report(&self, leader_epoch: i32) -> ReportProgress {
        let Some(mut replica) = self.replica() else {
            return ReportProgress::default();
        };
        if replica.state.leader_epoch != leader_epoch || self.check_available().is_err() {
            return ReportProgress::default();
        }
        if replica.state.leader == NO_LEADER {
            let summary = self.log_summary(replica.has_been_in_sync);
            return ReportProgress {
                status: Some(ReplicaStatus::Leaderless(summary)),
                is_final: true,
            };
        }

        let own_id = replica.context.broker_id();
        if replica.state.leader != own_id {
            return ReportProgress::default();
        }
        let handover = replica
            .early_acks
            .handover
            .get_or_insert_with(Handover::begin);
        let has_waited = handover.began_at.elapsed() >= COMMIT_WAIT_MAX;
        let required_end = replica.uncommitted_acks_end(self.log_end());
        let mut members = replica.state.isr.clone();
        members.retain(|id| *id != own_id);
        drop(replica);

        // Resign at once if all members have the whole log, so that no waiting request fails.
        // Otherwise, after a while, those with the acknowledged records will do.
        let complete = self.followers_with(self.log_end(), &members);
        if members.iter().all(|id| complete.contains(id)) {
            return ReportProgress {
                status: Some(ReplicaStatus::Resigned {
                    successors: complete,
                }),
                is_final: true,
            };
        }
        let successors = self.followers_with(required_end, &members);
        let can_resign = has_waited && !successors.is_empty();
        ReportProgress {
            status: can_resign.then_some(ReplicaStatus::Resigned { successors }),
            is_final: false,
        }
    }

    /// Returns the followers that have all records below `end_offset`. `members` are those in the
    /// ISR. The others count too, because the controller's ISR may be newer.
    fn followers_with(&self, end_offset: i64, members: &BrokerIds) -> BrokerIds {
        let mut found = BrokerIds::new();
        if end_offset <= self.high_watermark().0
            || mutant::is_injected(Mutant::ResignsBeforeFollowersCatchUp)
        {
            found.clone_from(members);
        }
        for follower in self.followers() {
            if follower.end_offset >= end_offset && !found.contains(&follower.broker_id) {
                found.push(follower.broker_id);
            }
        }
        found
    }

    fn log_summary(&self, has_been_in_sync: bool) -> LogSummary {
        let end_offset = self.log_end();
        let mut history = self.log().epochs();
        history.retain(|epoch| epoch.start_offset < end_offset);

        let skipped = history.len().saturating_sub(SUMMARY_EPOCHS_MAX);
        let epochs = history.into_iter().skip(skipped).map(|epoch| SummaryEpoch {
            leader_epoch: epoch.leader_epoch,
            start_offset: epoch.start_offset,
        });
        LogSummary {
            end_offset,
            epochs: epochs.collect(),
            has_been_in_sync,
        }
    }
}

//! Keeps the record counts in a job's status exact across crashes.
//!
//! A job commits records to its output, such as a table, but its status is in the jobs topic. The
//! two cannot change atomically. So the job first stores the counts of a commit beside its status,
//! in [`PendingCommits`], and then commits. Whichever process next finds that commit's offsets in
//! the output adds the counts to the status.

use serde::{Deserialize, Serialize};
use tailwater_analytics_api::JobStatus;
use tailwater_client::now_ms;
use tailwater_source::Offsets;
use uuid::Uuid;

/// The most pending commits of one topic and of one job. There can be several, because a commit
/// that has failed may still take effect. At a limit, the oldest commit is forgotten.
const PENDING_PER_TOPIC_MAX: usize = 4;
const PENDING_MAX: usize = 512;

/// What one commit adds to the counts of a [`JobStatus`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RecordCounts {
    pub(crate) written: u64,
    pub(crate) rejected: u64,
    pub(crate) overflowed: u64,
}

/// The identity of a commit: its topic's ID, and the sum of its offsets, which grows with each
/// commit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CommitId(Uuid, i64);

impl CommitId {
    fn topic_id(self) -> Uuid {
        self.0
    }

    pub(crate) fn new(topic_id: Uuid, offsets: &Offsets) -> Self {
        Self(
            topic_id,
            offsets.values().copied().fold(0, i64::wrapping_add),
        )
    }
}

/// The commits whose counts are stored, but which have not been seen in the output, oldest first.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PendingCommits(Vec<(CommitId, RecordCounts)>);

impl PendingCommits {
    /// Adds a commit, or replaces the counts of an earlier attempt at the same commit.
    pub(crate) fn insert(&mut self, id: CommitId, counts: RecordCounts) {
        let commits = &mut self.0;
        commits.retain(|(other, _)| *other != id);

        // Make room by forgetting the topic's oldest commit, or else the job's.
        let is_of_topic = |(other, _): &(CommitId, RecordCounts)| other.topic_id() == id.topic_id();
        let topic_count = commits.iter().filter(|commit| is_of_topic(commit)).count();
        if topic_count >= PENDING_PER_TOPIC_MAX
            && let Some(oldest) = commits.iter().position(is_of_topic)
        {
            commits.remove(oldest);
        } else if commits.len() >= PENDING_MAX {
            commits.remove(0);
        }

        commits.push((id, counts));
    }

    pub(crate) fn get(&self, id: CommitId) -> Option<RecordCounts> {
        let (_, counts) = self.0.iter().find(|(other, _)| *other == id)?;
        Some(*counts)
    }

    /// Adds the counts of a commit that is in the output to the status, unless that has been done.
    /// The topic's other commits can no longer succeed, so they are forgotten.
    pub(crate) fn complete(&mut self, id: CommitId, status: &mut JobStatus) {
        if let Some(counts) = self.get(id) {
            self.0
                .retain(|(other, _)| other.topic_id() != id.topic_id());
            status.records_written += counts.written;
            status.records_rejected += counts.rejected;
            status.records_overflowed += counts.overflowed;
            status.last_commit_ms = Some(now_ms());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_the_attempt_that_took_effect_once_and_stays_bounded() {
        let mut pending = PendingCommits::default();
        let mut status = JobStatus::default();
        for (topic, written) in (0..200).flat_map(|topic| (1..=9).map(move |it| (topic, it))) {
            let id = CommitId(Uuid::from_u128(topic), written as i64);
            pending.insert(
                id,
                RecordCounts {
                    written,
                    ..RecordCounts::default()
                },
            );
        }
        assert_eq!(pending.0.len(), PENDING_MAX);
        for (offset, expected) in [(0, 0), (7, 7), (7, 7), (9, 7)] {
            pending.complete(CommitId(Uuid::from_u128(199), offset), &mut status);
            assert_eq!(status.records_written, expected);
        }
        assert_eq!(pending.0.len(), PENDING_MAX - PENDING_PER_TOPIC_MAX);
    }
}

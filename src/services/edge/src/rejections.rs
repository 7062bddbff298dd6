//! Finds the record for which the central *upstream* cluster has rejected a commit.
//!
//! A broker rejects whole batches, and the site cannot predict every reason, such as a failed
//! schema validation. The records of a rejected commit therefore become *suspects*, of which the
//! next commit has only one partition, or else the first half. A record is skipped only after it
//! has been rejected alone:
//!
//! ```text
//!   0 1 2 3   rejected
//!   0 1       committed
//!       2     rejected alone, so the next commit skips it
//! ```

use std::collections::BTreeMap;

use tailwater_client::{Fetched, Record};

use crate::checkpoint::Fingerprint;

/// The state of the search in one topic.
#[derive(Debug, Clone, Default)]
pub(crate) enum RejectionSearch {
    /// No record is under suspicion.
    #[default]
    Idle,
    /// For each partition, the offset below which its records were in a rejected commit.
    Suspects(BTreeMap<i32, i64>),
    /// This record has been rejected alone.
    Found {
        partition: i32,
        record: Fingerprint,
        reason: String,
    },
}

impl RejectionSearch {
    /// Returns the state in which to continue if the commit of `fetched` is rejected. The reason is
    /// still to be [set](Self::with_reason).
    pub(crate) fn after_rejection_of(fetched: &[Fetched]) -> Self {
        if let [chunk] = fetched
            && let [record] = &chunk.records[..]
        {
            return Self::Found {
                partition: chunk.partition,
                record: Fingerprint::of(record),
                reason: String::new(),
            };
        }
        let ends = fetched
            .iter()
            .map(|chunk| (chunk.partition, chunk.next_offset));
        Self::Suspects(ends.collect())
    }

    pub(crate) fn with_reason(mut self, text: String) -> Self {
        if let Self::Found { reason, .. } = &mut self {
            *reason = text;
        }
        self
    }

    /// Returns the partition to which the next commit is limited.
    pub(crate) fn partition(&self) -> Option<i32> {
        match self {
            Self::Idle => None,
            Self::Suspects(ends) => ends.keys().next().copied(),
            Self::Found { partition, .. } => Some(*partition),
        }
    }

    /// Returns how many of the `fetched` records the next commit may have.
    pub(crate) fn count_max(&self, fetched: &Fetched) -> usize {
        match self {
            Self::Idle => fetched.records.len(),
            Self::Suspects(ends) => {
                let end = ends[&fetched.partition];
                let count = fetched
                    .records
                    .partition_point(|record| record.offset < end);
                let is_only_partition = ends.len() == 1;
                let count = if is_only_partition { count / 2 } else { count };
                count.max(1)
            }
            Self::Found { .. } => 1,
        }
    }

    /// Returns why a record of [`Self::partition`] was rejected, if it is the one that was found.
    /// The fingerprint rules out another record with the same offset, after a rollback of the log.
    pub(crate) fn reason_for(&self, candidate: &Record) -> Option<&str> {
        match self {
            Self::Found { record, reason, .. } if *record == Fingerprint::of(candidate) => {
                Some(reason)
            }
            _ => None,
        }
    }

    /// Clears the suspects below `position`, at which [`Self::partition`] now continues.
    pub(crate) fn handle_commit(&mut self, position: i64) {
        if let Self::Suspects(ends) = self {
            if ends.values().next().is_some_and(|end| *end <= position) {
                ends.pop_first();
            }
            if !ends.is_empty() {
                return;
            }
        }
        *self = Self::Idle;
    }
}

//! The position of a continuous reader in its topic, and what the reader does about lost records.
//!
//! *Jobs* (sinks, processors and indexes) and *edge sites* (brokers that forward their topics to
//! another cluster) follow a topic for months and store how far they have come. Meanwhile the log
//! can change in ways that a plain consumer would not notice:
//!
//! ```text
//!                          position
//!                             v
//! as it was read   |a b c d e|f g h|
//! Deleted                        |h|   retention has overtaken the reader
//! Truncated        |a b c|             the log was restored, or an unclean leader was elected
//! Diverged         |a b c x y|z|       the same, and the log has grown again
//! ```
//!
//! An [`InputCursor`] names such a change as a [`Loss`], and gives the [`Verdict`] of the reader's
//! [`LossPolicy`] on it. The cursor does no I/O. Its callers supply the log's offsets, and a
//! [`TopicReader`](crate::TopicReader) compares the log with the cursor's *fingerprints*, which
//! summarize the records that were read.

use std::ops::Range;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tailwater_client::Record;
use uuid::Uuid;

use crate::continuity::{self, FetchSummary};
use crate::{Fingerprints, Offsets, SourceError};

/// A change in a partition's log after which a reader cannot deliver each record exactly once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Loss {
    /// The topic was deleted and created again.
    Recreated,
    /// Retention or `DeleteRecords` has removed unread records.
    Deleted {
        /// The reader's position.
        position: i64,
        /// The first offset that still exists.
        log_start: i64,
    },
    /// The log ends before the reader's position.
    Truncated {
        /// The reader's position.
        position: i64,
        /// The end of the log.
        end: i64,
    },
    /// Other records have replaced some of the records that were read.
    Diverged {
        /// The offset below which the partition was read.
        position: i64,
    },
    /// The reader has found a gap while it lagged by more than `delete.retention.ms`, so compaction
    /// may have removed an unread tombstone.
    LaggedPastTombstones {
        /// The reader's position, from which it has read the offsets with the gap.
        position: i64,
        /// The Unix time in milliseconds before which tombstones may have been removed.
        horizon_ms: i64,
    },
    /// The reader was stopped for longer than `delete.retention.ms`, with the same risk.
    StoppedPastTombstones {
        /// The Unix time in milliseconds of the reader's last commit.
        stopped_ms: i64,
    },
}

impl Loss {
    /// Returns the loss of a reader whose `position` is outside the `available` offsets.
    pub(crate) fn out_of_range(position: i64, available: &Range<i64>) -> Option<Self> {
        if position < available.start {
            let log_start = available.start;
            Some(Self::Deleted {
                position,
                log_start,
            })
        } else if position > available.end {
            let end = available.end;
            Some(Self::Truncated { position, end })
        } else {
            None
        }
    }
}

/// How a reader treats each kind of [`Loss`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LossPolicy {
    /// The output must have every record, so a loss stops the reader until a user accepts it.
    /// Sinks and processors have this policy.
    Stop,
    /// The output holds only what the topic currently holds, and can be rebuilt. Indexes have this
    /// policy.
    Mirror,
    /// Nobody is there to accept a loss, so the reader reports it and continues. Edge sites have
    /// this policy.
    Report,
}

/// What a reader must do about a [`Loss`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// Continue. The output does not need the lost records.
    Ignore,
    /// Continue, and tell the user what the output lacks.
    Warn,
    /// Discard the position, which refers to a log that no longer exists, and read records again.
    Reset,
    /// Stop with an error.
    Fail,
}

/// The state of a topic when a user last resumed its job with `--skip-deleted`.
///
/// It covers the losses that had happened by then, and no later ones. The default covers none.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct AcceptedLoss {
    /// The time of the request, in Unix milliseconds.
    pub time_ms: i64,
    /// The topic's end offsets at that time.
    pub end_offsets: Offsets,
}

/// A reader's positions in one topic, the fingerprints of what it has read, and the losses that a
/// user has accepted.
///
/// ```
/// use tailwater_source::{InputCursor, Loss, LossPolicy, Verdict};
///
/// let id = uuid::Uuid::nil();
/// let mut cursor = InputCursor::new("orders".into(), id, LossPolicy::Stop);
/// cursor.seek(0, 10);
///
/// // The log now has only the offsets from 25 on.
/// let loss = cursor.check(0, id, Some(&(25..30))).unwrap();
/// assert_eq!(loss, Loss::Deleted { position: 10, log_start: 25 });
/// assert_eq!(cursor.judge(0, loss), Verdict::Fail);
/// ```
#[derive(Debug, Clone)]
pub struct InputCursor {
    topic: Arc<str>,
    topic_id: Uuid,
    policy: LossPolicy,
    /// The first offset of each partition that the reader has not processed.
    positions: Offsets,
    /// The fingerprints of the records before `positions`.
    pub(crate) fingerprints: Fingerprints,
    /// The offsets below which a user has accepted that records were deleted.
    skip_to: Offsets,
    accepted: AcceptedLoss,
}

impl InputCursor {
    /// Creates a cursor that has no positions yet, and for which no loss has been accepted.
    #[must_use]
    pub fn new(topic: Arc<str>, topic_id: Uuid, policy: LossPolicy) -> Self {
        Self {
            topic,
            topic_id,
            policy,
            positions: Offsets::new(),
            fingerprints: Fingerprints::new(),
            skip_to: Offsets::new(),
            accepted: AcceptedLoss::default(),
        }
    }

    /// Sets the fingerprints that an earlier reader has stored with its positions.
    #[must_use]
    pub fn with_fingerprints(self, fingerprints: Fingerprints) -> Self {
        Self {
            fingerprints,
            ..self
        }
    }

    /// Sets what a user has accepted: the deletion of records below the offsets `skip_to`, and the
    /// other losses that `accepted` covers.
    #[must_use]
    pub fn with_accepted(self, skip_to: Offsets, accepted: AcceptedLoss) -> Self {
        Self {
            skip_to,
            accepted,
            ..self
        }
    }

    /// Returns the topic's name.
    #[must_use]
    pub fn topic(&self) -> &Arc<str> {
        &self.topic
    }

    /// Returns the ID of the topic to which the positions refer.
    #[must_use]
    pub fn topic_id(&self) -> Uuid {
        self.topic_id
    }

    /// Returns the first offset of each partition that the reader has not processed.
    #[must_use]
    pub fn positions(&self) -> &Offsets {
        &self.positions
    }

    /// Returns the position in one partition. A partition that the cursor does not know is at 0.
    #[must_use]
    pub fn position(&self, partition: i32) -> i64 {
        self.positions.get(&partition).copied().unwrap_or(0)
    }

    /// Returns the fingerprints that must be stored together with the positions.
    #[must_use]
    pub fn fingerprints(&self) -> &Fingerprints {
        &self.fingerprints
    }

    /// Returns what a user has accepted of losses other than deleted records.
    #[must_use]
    pub fn accepted(&self) -> &AcceptedLoss {
        &self.accepted
    }

    /// Starts to follow a partition at `position`, unless the cursor already follows it.
    pub fn add_partition(&mut self, partition: i32, position: i64) {
        self.positions.entry(partition).or_insert(position);
    }

    /// Sets the position in a partition without changing its fingerprint.
    pub fn seek(&mut self, partition: i32, position: i64) {
        self.positions.insert(partition, position);
    }

    /// Moves a position past `records` to `next_offset`. The records are added to the partition's
    /// fingerprint if the reader keeps a summary of what it has `fetched`.
    pub(crate) fn advance(
        &mut self,
        partition: i32,
        records: &[Record],
        next_offset: i64,
        fetched: Option<FetchSummary>,
    ) {
        let offsets = self.position(partition)..next_offset;
        self.seek(partition, next_offset);
        if let Some(fetched) = fetched
            && !offsets.is_empty()
        {
            continuity::extend(&mut self.fingerprints, partition, offsets, records, fetched);
        }
    }

    /// Compares the position in a partition with the topic's current ID and with the partition's
    /// `available` offsets, which are `None` if the topic lacks the partition.
    ///
    /// Offsets cannot show [`Loss::Diverged`]. That takes a comparison of records.
    #[must_use]
    pub fn check(
        &self,
        partition: i32,
        topic_id: Uuid,
        available: Option<&Range<i64>>,
    ) -> Option<Loss> {
        match available {
            Some(available) if topic_id == self.topic_id => {
                Loss::out_of_range(self.position(partition), available)
            }
            // Partitions cannot be removed, so a topic that lacks one is another topic.
            _ => Some(Loss::Recreated),
        }
    }

    /// Returns what the reader must do about a loss in a partition.
    #[must_use]
    pub fn judge(&self, partition: i32, loss: Loss) -> Verdict {
        let is_rewritten = matches!(
            loss,
            Loss::Recreated | Loss::Truncated { .. } | Loss::Diverged { .. }
        );
        match self.policy {
            LossPolicy::Stop if self.is_accepted(partition, loss) => Verdict::Warn,
            LossPolicy::Stop => Verdict::Fail,
            LossPolicy::Mirror | LossPolicy::Report if is_rewritten => Verdict::Reset,
            LossPolicy::Mirror => Verdict::Ignore,
            LossPolicy::Report => Verdict::Warn,
        }
    }

    /// Returns the verdict on the loss that a [`TopicReader`](crate::TopicReader) has reported, or
    /// `None` if the error is not about a loss in a partition.
    #[must_use]
    pub fn judge_error(&self, error: &SourceError) -> Option<Verdict> {
        let (partition, loss) = match *error {
            SourceError::Deleted {
                partition,
                offset: position,
                log_start,
                ..
            } => (
                partition,
                Loss::Deleted {
                    position,
                    log_start,
                },
            ),
            SourceError::Truncated {
                partition,
                offset: position,
                end,
                ..
            } => (partition, Loss::Truncated { position, end }),
            SourceError::Diverged {
                partition,
                offset: position,
                ..
            } => (partition, Loss::Diverged { position }),
            _ => return None,
        };
        Some(self.judge(partition, loss))
    }

    /// Returns whether a user has accepted a loss in a partition.
    pub(crate) fn is_accepted(&self, partition: i32, loss: Loss) -> bool {
        let accepted_end = self.accepted.end_offsets.get(&partition);
        match loss {
            // There is no position from which the reader could continue.
            Loss::Recreated | Loss::Truncated { .. } => false,
            Loss::Deleted { position, .. } => self
                .skip_to
                .get(&partition)
                .is_some_and(|limit| position < *limit),
            Loss::Diverged { position } => accepted_end.is_some_and(|end| position <= *end),
            // The user has accepted any loss below the accepted offsets. Tombstones after those
            // offsets were written after the acceptance, so they cannot have been removed while the
            // horizon is still before that time.
            Loss::LaggedPastTombstones {
                position,
                horizon_ms,
            } => {
                accepted_end.is_some_and(|end| position < *end)
                    || self.accepted.time_ms > horizon_ms
            }
            Loss::StoppedPastTombstones { stopped_ms } => self.accepted.time_ms >= stopped_ms,
        }
    }

    /// Moves a position that is below `log_start` up to it, if the policy allows that. Returns the
    /// skipped offsets as a [`SourceError::Deleted`] if the user must be warned.
    ///
    /// A position that may not be moved stays where it is, so that the next fetch fails.
    pub fn skip_deleted(&mut self, partition: i32, log_start: i64) -> Option<SourceError> {
        let position = self.position(partition);
        if position >= log_start {
            return None;
        }

        match self.judge(
            partition,
            Loss::Deleted {
                position,
                log_start,
            },
        ) {
            Verdict::Reset | Verdict::Fail => None,
            Verdict::Ignore => {
                self.seek(partition, log_start);
                None
            }
            Verdict::Warn => {
                self.seek(partition, log_start);
                Some(SourceError::Deleted {
                    topic: Arc::clone(&self.topic),
                    partition,
                    offset: position,
                    log_start,
                })
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::LossPolicy::{Mirror, Report, Stop};
    use super::Verdict::{Fail, Ignore, Reset, Warn};
    use super::*;

    const ID: Uuid = Uuid::from_u128(1);
    const OTHER_ID: Uuid = Uuid::from_u128(2);

    /// What a reader learns about the log of partition 0.
    #[derive(Debug, Clone)]
    enum Finding {
        /// The topic's ID, and the partition's offsets if it exists.
        Log(Uuid, Option<Range<i64>>),
        /// A loss that a comparison of records or times has shown.
        Compared(Loss),
    }

    fn cursor(policy: LossPolicy, position: i64) -> InputCursor {
        let mut cursor = InputCursor::new("orders".into(), ID, policy);
        cursor.seek(0, position);
        cursor
    }

    /// Returns a job's cursor after a user has accepted losses at time 1000, when partition 0 had
    /// the offsets `20..50`.
    fn resumed(position: i64) -> InputCursor {
        let accepted = AcceptedLoss {
            time_ms: 1000,
            end_offsets: [(0, 50)].into(),
        };
        cursor(Stop, position).with_accepted([(0, 20)].into(), accepted)
    }

    #[test]
    fn each_reader_gets_the_verdict_of_its_policy() {
        let log = |available| Finding::Log(ID, Some(available));
        let diverged = |position| Finding::Compared(Loss::Diverged { position });
        let lagged = |position, horizon_ms| {
            Finding::Compared(Loss::LaggedPastTombstones {
                position,
                horizon_ms,
            })
        };
        let stopped = |stopped_ms| Finding::Compared(Loss::StoppedPastTombstones { stopped_ms });
        let recreated = |available| Finding::Log(OTHER_ID, Some(available));
        let no_partition = Finding::Log(ID, None);

        // The verdicts are those for a sink or a processor, for the same after `--skip-deleted`,
        // for an index, and for an edge site. "Earlier" and "later" refer to that acceptance.
        #[rustfmt::skip]
        let cases = [
            ("at the log start",    10, log(10..30),       None),
            ("at the log end",      30, log(10..30),       None),
            ("deleted earlier",     19, log(20..50),       Some([Fail, Warn, Ignore, Warn])),
            ("deleted later",       20, log(25..50),       Some([Fail, Fail, Ignore, Warn])),
            ("truncated",           31, log(10..30),       Some([Fail, Fail, Reset, Reset])),
            ("diverged earlier",    50, diverged(50),      Some([Fail, Warn, Reset, Reset])),
            ("diverged later",      51, diverged(51),      Some([Fail, Fail, Reset, Reset])),
            ("gap earlier",         49, lagged(49, 2000),  Some([Fail, Warn, Ignore, Warn])),
            ("gap a little later",  50, lagged(50, 999),   Some([Fail, Warn, Ignore, Warn])),
            ("gap much later",      50, lagged(50, 1000),  Some([Fail, Fail, Ignore, Warn])),
            ("stopped earlier",     10, stopped(1000),     Some([Fail, Warn, Ignore, Warn])),
            ("stopped later",       10, stopped(1001),     Some([Fail, Fail, Ignore, Warn])),
            ("partition is gone",   10, no_partition,      Some([Fail, Fail, Reset, Reset])),
            ("recreated, trimmed",  10, recreated(20..50), Some([Fail, Fail, Reset, Reset])),
        ];

        for (name, position, finding, verdicts) in cases {
            let readers = [
                cursor(Stop, position),
                resumed(position),
                cursor(Mirror, position),
                cursor(Report, position),
            ];
            for (index, reader) in readers.iter().enumerate() {
                let loss = match &finding {
                    Finding::Log(id, available) => reader.check(0, *id, available.as_ref()),
                    Finding::Compared(loss) => Some(*loss),
                };
                let verdict = loss.map(|loss| reader.judge(0, loss));
                let expected = verdicts.map(|verdicts| verdicts[index]);
                assert_eq!(verdict, expected, "{name}, reader {index}");
            }
        }
    }

    #[test]
    fn acceptance_covers_only_its_own_partition() {
        let deleted = Loss::Deleted {
            position: 10,
            log_start: 20,
        };
        for loss in [deleted, Loss::Diverged { position: 10 }] {
            assert_eq!(resumed(10).judge(0, loss), Warn);
            assert_eq!(resumed(10).judge(1, loss), Fail);
        }
    }

    #[test]
    fn deleted_records_are_skipped_only_if_the_verdict_allows_it() {
        let warning = "offsets 10 to 24 of orders-0 were deleted before they were read";
        let cases = [
            (cursor(Stop, 10), 10, None),
            (resumed(10), 25, Some(warning)),
            (resumed(20), 20, None),
            (cursor(Mirror, 10), 25, None),
            (cursor(Mirror, 30), 30, None),
        ];
        for (mut cursor, position, warning) in cases {
            let skipped = cursor.skip_deleted(0, 25).map(|error| error.to_string());
            assert_eq!(cursor.position(0), position);
            assert_eq!(skipped.as_deref(), warning);
        }
    }
}

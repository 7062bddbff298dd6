//! Decides whether the source may have removed a tombstone or a transaction marker that the mirror
//! still needs.
//!
//! Suppose the mirror has copied `k=1`, and the source then appends a tombstone for `k`. The
//! source's compaction removes `k=1`, and `delete.retention.ms` later the tombstone too. A mirror
//! that has not fetched the tombstone by then keeps `k=1` forever.
//!
//! The [`TombstoneClock`] therefore tracks a *safe time*: the latest time at which the source had
//! no record that the mirror lacks now. Every tombstone that the mirror needs was written after
//! that time, so none can be gone until `delete.retention.ms` has passed since. Record timestamps
//! cannot serve for this, because producers choose them.

use tailwater_broker::link::MirrorPartition;
use tailwater_metadata::link::{MirrorMarks, SourceEnd};
use tailwater_shards::{random_uuid, wall_clock_ms};
use uuid::{Builder, Uuid};

/// Progress is recorded this many times per `delete.retention.ms`, but at most once per minimum
/// interval.
const MARKS_PER_RETENTION: i64 = 16;
const MARK_INTERVAL_MIN_MS: i64 = 10_000;

/// After this time without a response, the source may have had a `delete.retention.ms` that the
/// link has not seen.
const OUTAGE_MIN_MS: i64 = 15_000;

/// Returns an ID for a new mirror that tells every later leader when the copy began (UUID version
/// 7, RFC 9562).
pub(crate) fn new_topic_id() -> Uuid {
    let random = *random_uuid().last_chunk().expect("a UUID has 16 bytes");
    Builder::from_unix_timestamp_millis(wall_clock_ms().cast_unsigned(), &random).into_uuid()
}

/// Returns the time in a [`new_topic_id`], in Unix ms.
fn created_ms(id: Uuid) -> Option<i64> {
    // The first 48 bits of a version 7 UUID are its time.
    (id.get_version_num() == 7).then(|| (id.as_u64_pair().0 >> 16).cast_signed())
}

/// Returns the safe time that the metadata proves for this replica, in Unix ms.
fn stored_safe_ms(replica: &MirrorPartition) -> i64 {
    // Each leader stores the source end that it has reached, as a *mark*. Ignore a mark beyond the
    // log's end, as after an unclean election. Without a mark, use the time at which the mirror was
    // created.
    let reached = replica
        .marks()
        .reached
        .filter(|reached| reached.offset <= replica.log_end());
    reached
        .map(|reached| reached.at_ms)
        .or_else(|| created_ms(replica.tp().topic))
        .unwrap_or(0)
}

/// Whether the source still has the tombstones that the mirror needs.
#[derive(Clone, Copy)]
pub(crate) enum Tombstones {
    Retained,
    /// Retained, unless `delete.retention.ms` was lower than it is now.
    Uncertain,
    Expired,
}

/// How far a compacted partition's mirror has come.
pub(crate) struct Progress {
    /// The source's end that the mirror has reached and replicated.
    pub(crate) reached: SourceEnd,
    /// Whether it is time to record that end in the metadata.
    pub(crate) is_due: bool,
}

impl Progress {
    /// Returns the marks that record this progress in the metadata.
    pub(crate) fn marks(&self) -> MirrorMarks {
        MirrorMarks {
            reached: Some(self.reached),
            ..MirrorMarks::default()
        }
    }
}

/// What one leader has observed of its mirror's progress. Times are in Unix ms.
#[derive(Clone, Copy, Default)]
pub(crate) struct TombstoneClock {
    /// The latest end of the source's log that the mirror has reached. The time at which the source
    /// had that end is the safe time.
    reached: Option<SourceEnd>,
    /// An end of the source's log that the mirror has yet to reach.
    target: Option<SourceEnd>,
    /// The time of the last response, and the `delete.retention.ms` at that time.
    last_response: Option<(i64, i64)>,
    /// The time until which the retention may have been lower, unless that has been reported.
    uncertain_until_ms: Option<i64>,
    /// Whether the copy began under this leader and has not reached its first target.
    pub(crate) is_initial_copy: bool,
}

impl TombstoneClock {
    /// Returns the clock of an empty log.
    pub(crate) fn start(replica: &MirrorPartition) -> Self {
        let offset = replica.log_end();
        let at_ms = wall_clock_ms();
        Self {
            reached: Some(SourceEnd { offset, at_ms }),
            last_response: Some((at_ms, replica.topic().config.delete_retention_ms)),
            is_initial_copy: true,
            ..Self::default()
        }
    }

    /// Records the source's latest end. The earlier target is checked first, so that the safe time
    /// advances even for a mirror that is always slightly behind.
    ///
    /// For example, the source ended at 100 at 12:00 and ends at 120 now. A mirror at 110 has
    /// reached the first end, so its safe time becomes 12:00, and 120 is its next target.
    pub(crate) fn observe(&mut self, replica: &MirrorPartition, latest: SourceEnd) {
        self.track_retention(replica);
        for end in self.target.take().into_iter().chain([latest]) {
            if end.offset <= replica.log_end() {
                self.reached = Some(end);
                self.is_initial_copy = false;
            } else {
                self.target.get_or_insert(end);
            }
        }
    }

    /// Notes when the source's retention may have been lower than it is now: after an outage, or
    /// after the setting was raised.
    fn track_retention(&mut self, replica: &MirrorPartition) {
        let now_ms = wall_clock_ms();
        let retention_ms = replica.topic().config.delete_retention_ms;
        let may_have_been_lower = match self.last_response.replace((now_ms, retention_ms)) {
            Some((last_ms, last_retention_ms)) => {
                now_ms - last_ms > OUTAGE_MIN_MS || last_retention_ms < retention_ms
            }
            None => true,
        };
        if may_have_been_lower {
            self.uncertain_until_ms = Some(now_ms);
        }
    }

    /// Returns whether tombstones may be missing from a response that shows signs of compaction.
    /// The log must not be empty.
    pub(crate) fn check(&mut self, replica: &MirrorPartition) -> Tombstones {
        self.track_retention(replica);
        let safe_ms = self
            .reached
            .map_or_else(|| stored_safe_ms(replica), |reached| reached.at_ms);
        if wall_clock_ms().saturating_sub(safe_ms) > replica.topic().config.delete_retention_ms {
            Tombstones::Expired
        } else if self.uncertain_until_ms > self.reached.map(|reached| reached.at_ms) {
            Tombstones::Uncertain
        } else {
            Tombstones::Retained
        }
    }

    /// Returns since when the mirror has been behind the source, if it is.
    pub(crate) fn behind_since_ms(&self) -> Option<i64> {
        self.target
            .map(|target| self.reached.unwrap_or(target).at_ms)
    }

    /// Ends [`Tombstones::Uncertain`], until there is a new cause.
    pub(crate) fn mark_reported(&mut self) {
        self.uncertain_until_ms = None;
    }

    /// Returns the reached end if it is replicated, so that any later leader has it too, and
    /// whether it is time to record that end in the metadata.
    pub(crate) fn progress(&self, replica: &MirrorPartition) -> Option<Progress> {
        let reached = self
            .reached
            .filter(|reached| reached.offset <= replica.high_watermark().0)?;
        let interval_ms = replica.topic().config.delete_retention_ms / MARKS_PER_RETENTION;
        let gain_ms = reached.at_ms.saturating_sub(stored_safe_ms(replica));
        Some(Progress {
            reached,
            is_due: gain_ms >= interval_ms.max(MARK_INTERVAL_MIN_MS),
        })
    }
}

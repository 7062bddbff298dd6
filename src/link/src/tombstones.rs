//! Decides whether the source may have removed a tombstone or a transaction marker that the mirror still needs.
//!
//! The source keeps one for `delete.retention.ms` from the compaction that removes the records it applies to. If the
//! mirror has those records, that compaction ran after the copy began, and after the source's log passed the mirror's end.
//! Record timestamps say nothing about these times, because producers choose them.

use tailwater_broker::link::MirrorPartition;
use tailwater_metadata::link::SourceEnd;
use tailwater_shards::{random_uuid, wall_clock_ms};
use uuid::{Builder, Uuid};

/// Progress is recorded this many times per `delete.retention.ms`, but at most once per minimum interval.
const MARKS_PER_RETENTION: i64 = 16;
const MARK_INTERVAL_MIN_MS: i64 = 10_000;

/// After this time without a response, the source may have had a `delete.retention.ms` that the link has not seen.
const OUTAGE_MIN_MS: i64 = 15_000;

/// Returns an ID for a new mirror that tells every later leader when the copy began (UUID version 7, RFC 9562).
pub(crate) fn new_topic_id() -> Uuid {
    let random = *random_uuid().last_chunk().expect("a UUID has 16 bytes");
    Builder::from_unix_timestamp_millis(wall_clock_ms().cast_unsigned(), &random).into_uuid()
}

/// Returns the time in a [`new_topic_id`], in Unix ms.
fn created_ms(id: Uuid) -> Option<i64> {
    (id.get_version_num() == 7).then(|| (id.as_u64_pair().0 >> 16).cast_signed())
}

/// Returns the safe time that the metadata proves for this replica, in Unix ms.
fn stored_safe_ms(replica: &MirrorPartition) -> i64 {
    // After an unclean election, the log may end before the mark.
    let reached = replica
        .marks()
        .reached
        .filter(|it| it.offset <= replica.log_end());
    reached
        .map(|it| it.at_ms)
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

/// What one leader has observed of its mirror's progress. Times are in Unix ms.
#[derive(Clone, Copy, Default)]
pub(crate) struct TombstoneClock {
    /// The last end that the mirror has reached. Its time is safe: the retention of no needed tombstone began earlier.
    reached: Option<SourceEnd>,
    /// An end that the mirror has yet to reach.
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

    /// Records the source's end. A mirror that is always slightly behind also makes progress.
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

    fn track_retention(&mut self, replica: &MirrorPartition) {
        let (now_ms, retention_ms) = (wall_clock_ms(), replica.topic().config.delete_retention_ms);
        let last = self.last_response.replace((now_ms, retention_ms));
        if last.is_none_or(|(at_ms, before_ms)| {
            now_ms - at_ms > OUTAGE_MIN_MS || before_ms < retention_ms
        }) {
            self.uncertain_until_ms = Some(now_ms);
        }
    }

    /// Judges a response whose records the source has compacted. The log must not be empty.
    pub(crate) fn check(&mut self, replica: &MirrorPartition) -> Tombstones {
        self.track_retention(replica);
        let safe_ms = self
            .reached
            .map_or_else(|| stored_safe_ms(replica), |it| it.at_ms);
        if wall_clock_ms().saturating_sub(safe_ms) > replica.topic().config.delete_retention_ms {
            Tombstones::Expired
        } else if self.uncertain_until_ms > self.reached.map(|it| it.at_ms) {
            Tombstones::Uncertain
        } else {
            Tombstones::Retained
        }
    }

    /// Returns since when the mirror has been behind the source, if it is.
    pub(crate) fn behind_since_ms(&self) -> Option<i64> {
        self.target.map(|it| self.reached.unwrap_or(it).at_ms)
    }

    /// Ends [`Tombstones::Uncertain`], until there is a new cause.
    pub(crate) fn mark_reported(&mut self) {
        self.uncertain_until_ms = None;
    }

    /// Returns the progress that every later leader has too, and whether it is time to record it.
    pub(crate) fn progress(&self, replica: &MirrorPartition) -> Option<(SourceEnd, bool)> {
        let reached = self
            .reached
            .filter(|it| it.offset <= replica.high_watermark().0)?;
        let interval_ms = replica.topic().config.delete_retention_ms / MARKS_PER_RETENTION;
        let gain_ms = reached.at_ms.saturating_sub(stored_safe_ms(replica));
        Some((reached, gain_ms >= interval_ms.max(MARK_INTERVAL_MIN_MS)))
    }
}

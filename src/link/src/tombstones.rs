//! Decides whether the source may have removed a tombstone or a transaction marker that the mirror still needs.
//!
//! The source keeps one for `delete.retention.ms` from the compaction that removes the records it applies to. If the
//! mirror has those records, that compaction ran after the copy began, and after the source's log passed the mirror's end.

use tailwater_broker::link::MirrorPartition;
use tailwater_shards::{random_uuid, wall_clock_ms};
use uuid::{Builder, Uuid};

use crate::error::LinkError;

/// Returns an ID for a new mirror that tells every later leader when the copy began (UUID version 7, RFC 9562).
pub(crate) fn new_topic_id() -> Uuid {
    let random = *random_uuid().last_chunk().expect("a UUID has 16 bytes");
    Builder::from_unix_timestamp_millis(wall_clock_ms().cast_unsigned(), &random).into_uuid()
}

/// Returns the time in a [`new_topic_id`], in Unix ms.
fn created_ms(id: Uuid) -> Option<i64> {
    (id.get_version_num() == 7).then(|| (id.as_u64_pair().0 >> 16).cast_signed())
}

/// What one leader has observed of its mirror's progress. Times are in Unix ms.
#[derive(Clone, Copy, Default)]
pub(crate) struct TombstoneClock {
    /// A time before which the retention of no needed tombstone began.
    safe_ms: Option<i64>,
    /// A high watermark of the source that the mirror has yet to reach, and its time.
    target: Option<(i64, i64)>,
    /// Whether the copy began under this leader and has not reached its first target.
    pub(crate) is_initial_copy: bool,
}

impl TombstoneClock {
    /// Returns the clock of an empty log.
    pub(crate) fn start() -> Self {
        Self {
            safe_ms: Some(wall_clock_ms()),
            target: None,
            is_initial_copy: true,
        }
    }

    /// Records the source's high watermark at `at_ms`. A mirror that is always slightly behind also makes progress.
    pub(crate) fn observe(&mut self, high_watermark: i64, at_ms: i64, log_end: i64) {
        for (offset, ms) in self
            .target
            .take()
            .into_iter()
            .chain([(high_watermark, at_ms)])
        {
            if offset <= log_end {
                (self.safe_ms, self.is_initial_copy) = (Some(ms), false);
            } else {
                self.target.get_or_insert((offset, ms));
            }
        }
    }

    /// Returns whether a needed tombstone may be gone. The log must not be empty.
    pub(crate) async fn has_expired(self, replica: &MirrorPartition) -> Result<bool, LinkError> {
        let safe_ms = match self.safe_ms {
            Some(ms) => ms,
            // The last append may be recent although the mirror is far behind, and a producer's clock may be ahead.
            None => {
                let last = replica.local_header_at(replica.log_end() - 1).await?;
                let produced_ms = last
                    .map(|it| it.max_timestamp)
                    .min(replica.last_append_ms());
                produced_ms.max(created_ms(replica.tp().topic)).unwrap_or(0)
            }
        };
        Ok(wall_clock_ms().saturating_sub(safe_ms) > replica.topic().config.delete_retention_ms)
    }
}

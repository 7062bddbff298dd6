//! The fetch's side of read-your-writes for acks=1.
//!
//! A partition with one replica acknowledges acks=1 before the fsync that makes the records
//! visible. A fetch that arrives in between would miss records that Kafka returns. Its first read
//! therefore notes how far each partition had acknowledged, and the fetch does not respond until
//! the high watermarks have reached those offsets, even if its `max_wait` has passed.

use std::time::Duration;

use tailwater_shards::{Instant, now};

use super::read::{ReadOutcome, ReadResults};

/// The longest wait for an fsync. After it, the fetch returns what is visible, so that a stalled
/// disk does not hide the records before the stall, or those of other shards.
const FSYNC_WAIT_MAX: Duration = Duration::from_secs(5);

/// A partition that had acknowledged records above its high watermark.
struct AwaitedPartition {
    slot_index: usize,
    acknowledged_end: i64,
}

/// The acknowledged records that a fetch must see.
pub(super) struct EarlyAcks {
    partitions: Vec<AwaitedPartition>,
    deadline: Instant,
}

impl EarlyAcks {
    /// Collects the early acknowledgements from the results of a fetch's first read. Returns `None`
    /// if there are none.
    #[inline]
    pub(super) fn of(results: &ReadResults) -> Option<Self> {
        if !results.values().any(ReadOutcome::has_early_acks) {
            return None;
        }

        let partitions = results
            .iter()
            .filter(|(_, outcome)| outcome.has_early_acks())
            .map(|(slot_index, outcome)| AwaitedPartition {
                slot_index: *slot_index,
                acknowledged_end: outcome.acknowledged_end,
            });
        Some(Self {
            partitions: partitions.collect(),
            deadline: now() + FSYNC_WAIT_MAX,
        })
    }

    /// Returns until when the fetch should wait instead of responding with `results`, or `None` if
    /// it may respond.
    ///
    /// A response does not wait if it has an error, or if its byte limits have cut it short. The
    /// client fetches again in both cases, and a consumer with a backlog would otherwise be limited
    /// to one fetch for each fsync.
    pub(super) fn wait_deadline(&self, results: &ReadResults) -> Option<Instant> {
        let is_incomplete = |outcome: &ReadOutcome| outcome.is_rejected() || outcome.has_more;
        let is_behind = |awaited: &AwaitedPartition| {
            let outcome = results.get(awaited.slot_index);
            outcome.is_some_and(|outcome| outcome.high_watermark < awaited.acknowledged_end)
        };

        let waits = self.partitions.iter().any(is_behind)
            && !results.values().any(is_incomplete)
            && now() < self.deadline;
        waits.then_some(self.deadline)
    }
}

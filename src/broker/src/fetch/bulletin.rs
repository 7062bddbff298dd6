//! What an owner posts of a partition's end, for readers on other shards that keep up.
//!
//! Without it each record costs such a reader two questions to the owner, each of which wakes both shards: one for
//! the record, and one to hear that there is no other.
//!
//! Invariants: the owner posts before it marks a watch or acknowledges a record, and takes the notice down while the
//! partition is out of service. A notice answers only what the owner would answer alike; anything else is asked.

use super::read::{ReadOutcome, ReadPart};
use crate::offsets::Isolation;
use crate::partition::Partition;
use arc_swap::ArcSwapOption;
use bytes::Bytes;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The most records that a notice holds: a copy, for each partition that another shard watches.
const RECORD_BYTES_MAX: usize = 2048;

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Bulletin {
    notice: ArcSwapOption<Notice>,
    /// For the partition's figures.
    pub(crate) read_bytes: AtomicU64,
}

#[derive(Debug)]
struct Notice {
    leader_epoch: i32,
    log_start: i64,
    last_stable_offset: i64,
    high_watermark: i64,
    /// All batches from this offset up to the high watermark.
    records: Option<(i64, Bytes)>,
    /// No transaction among them is open or aborted.
    are_committed: bool,
}

impl Bulletin {
    /// Posts where the partition stands. So many bytes have just become visible, from the offset `from` on.
    pub(crate) fn post(&self, partition: &Partition, from: i64, bytes: u64) {
        let (log, log_start) = (partition.log(), partition.log_start());
        let (end, stable) = (
            partition.high_watermark().0,
            partition.last_stable_offset().0,
        );
        let read = match (log_start..end).contains(&from) && bytes <= RECORD_BYTES_MAX as u64 {
            true => log.try_read(from, end, RECORD_BYTES_MAX, false),
            false => None,
        };
        let read = read.and_then(Result::ok);
        let read = read.filter(|read| read.next == end && read.bytes > 0);
        // Only now: the read may have found damage.
        if log.health().is_err() {
            return self.take_down();
        }
        self.notice.store(Some(Arc::new(Notice {
            leader_epoch: log.leader_epoch(),
            log_start,
            last_stable_offset: stable,
            high_watermark: end,
            are_committed: read.is_some()
                && stable == end
                && log.try_aborted(from, end).is_some_and(|all| all.is_empty()),
            records: read.map(|read| (from, read.slices.concat().into())),
        })));
    }

    /// Readers ask the owner until the next notice.
    pub(crate) fn take_down(&self) {
        self.notice.store(None);
    }

    /// What the owner would answer, if the notice says that within so many bytes.
    pub(super) fn read(
        &self,
        part: &ReadPart,
        isolation: Isolation,
        bytes_max: usize,
    ) -> Option<ReadOutcome> {
        let notice = self.notice.load();
        let notice = notice.as_deref()?;
        if part.last_fetched_epoch >= 0
            || ![-1, notice.leader_epoch].contains(&part.current_leader_epoch)
        {
            return None;
        }
        let mut outcome = ReadOutcome::empty(
            notice.log_start,
            notice.last_stable_offset,
            notice.high_watermark,
        );
        if part.fetch_offset == notice.high_watermark {
            return Some(outcome);
        }
        let (_, records) = notice.records.as_ref().filter(|(from, records)| {
            *from == part.fetch_offset
                && records.len() <= bytes_max.min(part.bytes_max)
                && (notice.are_committed || isolation == Isolation::ReadUncommitted)
        })?;
        self.read_bytes
            .fetch_add(records.len() as u64, Ordering::Relaxed);
        outcome.bytes = records.len();
        outcome.records.push(records.clone());
        Some(outcome)
    }
}

//! A lock-free snapshot of a partition's offsets and newest batches, for caught-up consumers on other shards.
//!
//! Without it, each record costs such a consumer two cross-shard requests, each of which wakes both shards: one to read
//! the record and one to learn that there are no more.
//!
//! Invariants: the owning shard publishes before it signals a watch or acknowledges a record, and invalidates the
//! snapshot while the partition is offline. The snapshot serves a read only if the owner would return the same result;
//! all other reads go to the owner.

use super::read::{ReadOutcome, ReadPart};
use crate::offsets::Isolation;
use crate::partition::Partition;
use arc_swap::ArcSwapOption;
use bytes::Bytes;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The most record bytes in a tail snapshot. The limit is small because the bytes are copied for each partition that
/// another shard watches.
const RECORD_BYTES_MAX: usize = 2048;

/// The shared slot in which a partition's owning shard publishes the latest tail snapshot: the partition's offsets and
/// newest batches.
#[derive(Debug, Default)]
pub(crate) struct TailSnapshotCell {
    snapshot: ArcSwapOption<TailSnapshot>,
    /// Bytes served from snapshots, for the partition's statistics.
    pub(crate) read_bytes: AtomicU64,
}

#[derive(Debug)]
struct TailSnapshot {
    leader_epoch: i32,
    log_start: i64,
    last_stable_offset: i64,
    high_watermark: i64,
    /// A start offset, and all batches from that offset up to the high watermark.
    records: Option<(i64, Bytes)>,
    /// Whether `records` contains no open or aborted transaction.
    are_committed: bool,
}

impl TailSnapshotCell {
    /// Publishes the partition's current offsets, after `bytes` bytes from offset `from` have become visible.
    pub(crate) fn publish(&self, partition: &Partition, from: i64, bytes: u64) {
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
        // Check health after the read, which may have detected corruption.
        if log.health().is_err() {
            return self.invalidate();
        }
        self.snapshot.store(Some(Arc::new(TailSnapshot {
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

    /// Invalidates the snapshot, so that reads go to the owner until the next one is published.
    pub(crate) fn invalidate(&self) {
        self.snapshot.store(None);
    }

    /// Serves a read of at most `bytes_max` bytes from the snapshot. Returns `None` if the owner must be asked.
    pub(super) fn read(
        &self,
        part: &ReadPart,
        isolation: Isolation,
        bytes_max: usize,
    ) -> Option<ReadOutcome> {
        let snapshot = self.snapshot.load();
        let snapshot = snapshot.as_deref()?;
        if part.last_fetched_epoch >= 0
            || ![-1, snapshot.leader_epoch].contains(&part.current_leader_epoch)
        {
            return None;
        }
        let mut outcome = ReadOutcome::empty(
            snapshot.log_start,
            snapshot.last_stable_offset,
            snapshot.high_watermark,
        );
        if part.fetch_offset == snapshot.high_watermark {
            return Some(outcome);
        }
        let (_, records) = snapshot.records.as_ref().filter(|(from, records)| {
            *from == part.fetch_offset
                && records.len() <= bytes_max.min(part.bytes_max)
                && (snapshot.are_committed || isolation == Isolation::ReadUncommitted)
        })?;
        self.read_bytes
            .fetch_add(records.len() as u64, Ordering::Relaxed);
        outcome.bytes = records.len();
        outcome.records.push(records.clone());
        Some(outcome)
    }
}

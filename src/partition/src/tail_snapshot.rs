//! A lock-free snapshot of a partition's offsets and newest batches, for caught-up consumers on
//! other shards.
//!
//! Without the snapshot, each record costs such a consumer two cross-shard requests, each of which
//! wakes both shards: one to read the record and one to learn that there are no more.
//!
//! A *shard* is one of the broker's per-core threads, and each partition has one *owning* shard.
//! Whenever the high watermark advances, the owner calls [`TailPublisher::publish`]. A fetch on
//! another shard tries [`TailSnapshotCell::read`] before it sends a request to the owner.
//!
//! # Invariants
//!
//! - The owning shard publishes a snapshot before it signals a watch or acknowledges a record.
//! - The owning shard invalidates the snapshot while the partition is offline, when its role
//!   changes, and while it has acknowledged records that are not visible yet.
//! - A snapshot serves a read only if the owner would return the same result. All other reads go to
//!   the owner.

use crate::{FetchPosition, Isolation, Partition, PartitionOffsets};
use arc_swap::ArcSwapOption;
use bytes::Bytes;
use std::cell::OnceCell;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The most record bytes in a tail snapshot. The limit is small because the bytes are copied for
/// each partition that another shard watches.
const RECORD_BYTES_MAX: usize = 2048;

/// The shared slot in which a partition's owning shard publishes the latest tail snapshot: the
/// partition's offsets and newest batches.
#[derive(Debug, Default)]
pub struct TailSnapshotCell {
    snapshot: ArcSwapOption<TailSnapshot>,
    /// Bytes served from snapshots, for the partition's statistics.
    read_bytes: AtomicU64,
}

#[derive(Debug)]
struct TailSnapshot {
    leader_epoch: i32,
    offsets: PartitionOffsets,
    /// A start offset, and all batches from that offset up to the high watermark.
    records: Option<(i64, Bytes)>,
    /// Whether `records` contains no open or aborted transaction.
    are_committed: bool,
}

/// The result of a read from a tail snapshot.
#[derive(Debug)]
pub struct TailRead {
    /// The partition's offsets.
    pub offsets: PartitionOffsets,
    /// All batches from the fetch offset up to the high watermark, or `None` if the fetch is caught
    /// up.
    pub records: Option<Bytes>,
}

impl TailSnapshotCell {
    /// Serves a read of at most `bytes_max` bytes. Returns `None` if the read must go to the owning
    /// shard.
    #[inline]
    pub fn read(
        &self,
        position: FetchPosition,
        isolation: Isolation,
        bytes_max: usize,
    ) -> Option<TailRead> {
        let snapshot = self.snapshot.load();
        let snapshot = snapshot.as_deref()?;

        // Leave divergence checks and epoch errors to the owner.
        if position.last_fetched_epoch >= 0
            || ![-1, snapshot.leader_epoch].contains(&position.current_leader_epoch)
        {
            return None;
        }

        let offsets = snapshot.offsets;
        if position.offset == offsets.high_watermark {
            return Some(TailRead {
                offsets,
                records: None,
            });
        }

        // The snapshot's batches are served whole or not at all.
        let (from, records) = snapshot.records.as_ref()?;
        let is_visible = snapshot.are_committed || isolation == Isolation::ReadUncommitted;
        if *from != position.offset || records.len() > bytes_max || !is_visible {
            return None;
        }

        self.read_bytes
            .fetch_add(records.len() as u64, Ordering::Relaxed);
        Some(TailRead {
            offsets,
            records: Some(records.clone()),
        })
    }
}

/// The owning shard's side of a [`TailSnapshotCell`]. The cell is created when another shard first
/// asks for it, and is updated only while a fetch holds a reference.
#[derive(Default)]
pub(crate) struct TailPublisher(OnceCell<Arc<TailSnapshotCell>>);

impl TailPublisher {
    pub(crate) fn subscribe(&self) -> Arc<TailSnapshotCell> {
        Arc::clone(self.0.get_or_init(Arc::default))
    }

    /// Returns the bytes that other shards have read from snapshots.
    pub(crate) fn read_bytes(&self) -> u64 {
        self.0
            .get()
            .map_or(0, |cell| cell.read_bytes.load(Ordering::Relaxed))
    }

    /// Invalidates the snapshot, so that reads go to the owner until the next one is published.
    pub(crate) fn invalidate(&self) {
        if let Some(cell) = self.0.get() {
            cell.snapshot.store(None);
        }
    }

    /// Publishes the partition's current offsets, after `bytes` bytes from offset `from` have
    /// become visible.
    pub(crate) fn publish(&self, partition: &Partition, from: i64, bytes: u64) {
        // Skip the work if only this publisher still holds the cell.
        let Some(cell) = self.0.get().filter(|cell| Arc::strong_count(cell) > 1) else {
            return self.invalidate();
        };
        // Whether a follower may serve a consumer depends on more than the snapshot holds. So does
        // the offset that a fetch must wait for while acknowledgements are ahead of the fsync.
        if partition.is_follower() || partition.has_early_acks() {
            return self.invalidate();
        }

        let log = partition.log();
        let offsets = partition.offsets();
        let end = offsets.high_watermark;

        // Include the new batches only if all of them are in memory and fit the limit.
        let read = if (offsets.log_start..end).contains(&from) && bytes <= RECORD_BYTES_MAX as u64 {
            log.try_read(from, end, RECORD_BYTES_MAX, 0)
        } else {
            None
        };
        let read = read.and_then(Result::ok);
        let read = read.filter(|read| read.next == end && read.bytes > 0);

        // Check health after the read, which may have detected corruption.
        if log.health().is_err() {
            return self.invalidate();
        }

        cell.snapshot.store(Some(Arc::new(TailSnapshot {
            leader_epoch: log.leader_epoch(),
            offsets,
            are_committed: read.is_some()
                && offsets.last_stable_offset == end
                && log
                    .try_aborted(from, end)
                    .is_some_and(|aborted| aborted.is_empty()),
            records: read.map(|read| (from, read.slices.concat().into())),
        })));
    }
}

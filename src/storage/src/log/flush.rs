//! Counts a log's data on its way from the append to the segment file. This module does no I/O.
//!
//! An append passes through two stages, and [`FlushState`] tracks both:
//!
//! 1. It is *pending* until its batch in the write-ahead log (WAL) is fsynced. The log remembers
//!    that batch's sequence number, so that a caller can wait for an offset.
//! 2. It is then *unflushed* until a *segment flush* copies it to its segment file. The log counts
//!    those bytes, to decide when a flush is worthwhile.
//!
//! A *write-cached* append (`write.caching`) is acknowledged before its fsync. Large appends wait
//! in a *bypass queue* and are written directly to their segment; they become pending only when a
//! WAL entry describes them.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use crate::config::{LogConfig, StorageConfig};
use crate::segment::SegmentName;
use crate::segment::index::MemIndex;
use crate::wal::WalSeq;

/// The byte range `from..upto` of a segment, to be flushed to its file.
pub(crate) struct FlushRange {
    pub(crate) name: SegmentName,
    pub(crate) from: u64,
    pub(crate) upto: u64,
    /// Whether `upto` is the end of a closed segment, so that the file is truncated to its exact
    /// length.
    pub(crate) completes: bool,
    /// Base offset of the next segment. Meaningful only if `completes` is set.
    pub(crate) end: i64,
    pub(crate) segment_bytes_max: u64,
    /// The segment's in-memory index, which is written to a file when the segment is completed.
    pub(crate) index: Option<Rc<RefCell<MemIndex>>>,
}

/// The capacity that an empty queue of pending appends may keep.
const IDLE_PENDING_CAPACITY_MAX: usize = 8;

/// The number of write-cached batches that share a segment flush. Its fsync costs two device
/// flushes on a journaling file system, which would otherwise be most of a large batch's cost.
const CACHED_BATCHES_PER_FLUSH: u64 = 48;

/// The largest factor by which write-cached batches raise `segment_flush_bytes`. By default, a
/// larger backlog would be written in larger steps, which delay other logs' acknowledgements.
const FLUSH_BYTES_FACTOR_MAX: u64 = 6;

/// A log's appends in one WAL batch that is not durable yet.
struct PendingAppends {
    /// The offset after their last record.
    end: i64,
    wal_seq: WalSeq,
    /// The size of their record batches in the WAL.
    bytes: usize,
}

/// A log's backlog: the appends that wait for a WAL fsync, and the durable bytes that wait for a
/// segment flush.
///
/// Invariant: the pending appends cover exactly the offsets from the durable offset to the start of
/// the bypass queue, or to the log end offset if that queue is empty. Both their end offsets and
/// their WAL sequence numbers are strictly increasing.
pub(super) struct FlushState {
    /// The appends that are not yet durable, one item per WAL batch.
    pending: RefCell<VecDeque<PendingAppends>>,
    /// Write-cached bytes appended since an fsync was last requested or completed.
    cached_bytes: Cell<u32>,
    /// The size of the last append through the WAL if it was write-cached, and otherwise 0.
    last_cached_len: Cell<u32>,
    unflushed_bytes: Cell<u64>,
}

impl FlushState {
    /// Creates the state of a log without pending appends.
    pub(super) fn new(unflushed_bytes: u64) -> Self {
        Self {
            pending: RefCell::default(),
            cached_bytes: Cell::new(0),
            last_cached_len: Cell::new(0),
            unflushed_bytes: Cell::new(unflushed_bytes),
        }
    }

    /// Returns the bytes that are durable in the WAL but not yet flushed to a segment.
    #[inline]
    pub(super) fn unflushed_bytes(&self) -> u64 {
        self.unflushed_bytes.get()
    }

    /// Returns whether the log has enough unflushed data to justify a write and an fsync.
    #[inline]
    pub(super) fn is_segment_flush_due(&self, config: &StorageConfig) -> bool {
        let bytes_min = config.segment_flush_bytes;
        let cached_bytes_min = CACHED_BATCHES_PER_FLUSH * u64::from(self.last_cached_len.get());
        let unflushed = self.unflushed_bytes();
        unflushed >= bytes_min
            && unflushed >= cached_bytes_min.min(FLUSH_BYTES_FACTOR_MAX * bytes_min)
    }

    /// Returns whether the last append through the WAL was write-cached.
    pub(super) fn is_write_cached(&self) -> bool {
        self.last_cached_len.get() > 0
    }

    /// Records an append through the WAL that is not write-cached.
    #[inline]
    pub(super) fn add_uncached(&self) {
        self.last_cached_len.set(0);
    }

    /// Returns the WAL sequence number of the first pending append that ends above `offset`.
    #[inline]
    pub(super) fn wal_seq_of(&self, offset: i64) -> Option<WalSeq> {
        let pending = self.pending.borrow();
        // Fast path: callers usually look up the most recently appended record.
        if let Some(last) = pending.back()
            && last.end == offset + 1
        {
            return Some(last.wal_seq);
        }

        let index = pending.partition_point(|appends| appends.end <= offset);
        pending.get(index).map(|appends| appends.wal_seq)
    }

    /// Counts a write-cached append of `len` bytes. Returns how long it may wait for an fsync:
    /// `flush.ms`, or zero once `flush.bytes` is reached.
    #[inline]
    pub(super) fn add_cached(&self, len: u64, config: &LogConfig) -> Duration {
        let len = u32::try_from(len).expect("a batch has at most 1 GiB");
        self.last_cached_len.set(len);

        let unsynced = self.cached_bytes.get().saturating_add(len);
        let is_at_limit = u64::from(unsynced) >= config.flush_bytes || unsynced == u32::MAX;
        if is_at_limit || config.flush_ms == 0 {
            self.cached_bytes.set(0);
            return Duration::ZERO;
        }
        self.cached_bytes.set(unsynced);
        Duration::from_millis(config.flush_ms)
    }

    /// Returns the size of the record batches that go through the WAL and are not yet durable.
    pub(super) fn pending_bytes(&self) -> usize {
        self.pending
            .borrow()
            .iter()
            .map(|appends| appends.bytes)
            .sum()
    }

    /// Records that an append that ends at offset `end` is queued for the WAL batch `wal_seq`.
    #[inline]
    pub(super) fn add_pending(&self, end: i64, bytes: usize, wal_seq: WalSeq) {
        let mut pending = self.pending.borrow_mut();
        match pending.back_mut() {
            Some(last) if last.wal_seq == wal_seq => {
                last.end = end;
                last.bytes += bytes;
            }
            _ => pending.push_back(PendingAppends {
                end,
                wal_seq,
                bytes,
            }),
        }
    }

    /// Records that the WAL is durable up to the batch `wal_seq`, which made `bytes` of the log's
    /// data durable.
    #[inline]
    pub(super) fn mark_durable(&self, wal_seq: WalSeq, bytes: u64) {
        self.cached_bytes.set(0);
        self.unflushed_bytes.update(|before| before + bytes);

        let mut pending = self.pending.borrow_mut();
        while pending
            .pop_front_if(|appends| appends.wal_seq <= wal_seq)
            .is_some()
        {}
        if pending.is_empty() && pending.capacity() > IDLE_PENDING_CAPACITY_MAX {
            pending.shrink_to(0);
        }
    }

    /// Records that `bytes` no longer depend on the WAL, because they were flushed or deleted.
    pub(super) fn release(&self, bytes: u64) {
        self.unflushed_bytes
            .update(|before| before.saturating_sub(bytes));
    }

    /// Asserts the invariant, given the log's durable offset and the end of its appends that have
    /// reached the WAL.
    pub(super) fn check_invariants(&self, durable: i64, in_wal: i64) {
        let pending = self.pending.borrow();
        assert!(
            pending
                .iter()
                .is_sorted_by(|a, b| a.end < b.end && a.wal_seq < b.wal_seq),
            "pending appends must be in offset and WAL order"
        );
        assert!(
            pending.front().is_none_or(|first| first.end > durable),
            "a durable append must not be pending"
        );
        assert_eq!(
            pending.back().map_or(durable, |last| last.end),
            in_wal,
            "every append that is not durable must be pending"
        );
    }
}

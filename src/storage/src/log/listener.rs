//! The callbacks through which the shard's write-ahead log (WAL) reports the progress of a log's
//! appends.
//!
//! The WAL calls them in this order for each *extent*, a run of the log's record batches:
//!
//! 1. `placed`: the extent has a position in the WAL. It joins the log's *tail*, the list of recent
//!    extents from which reads are served.
//! 2. `written`: it survives a process crash.
//! 3. `durable`: it is fsynced, and may be *flushed* (copied) to its segment file.
//!
//! Later, `evicted` says that the extent is no longer cached in memory, and `relocated` that it was
//! copied to a newer WAL file. `observe` passes changes on to the partition that owns the log.

use std::cell::Cell;

use bytes::Bytes;

use super::LogInner;
use crate::bypass::queue::WriteStage;
use crate::ids::{Timeline, TopicPartition};
use crate::wal::WalSeq;
use crate::wal::listener::{WalExtent, WalListener, WalPosition};
use crate::wal::write_queue::LogSpan;

impl WalListener for LogInner {
    fn topic_partition(&self) -> TopicPartition {
        self.tp
    }

    fn timeline(&self) -> Timeline {
        self.offsets.timeline()
    }

    fn entry_in_plan(&self) -> &Cell<usize> {
        &self.entry_in_plan
    }

    fn placed(&self, extent: WalExtent) {
        self.tail.borrow_mut().push(extent);
    }

    fn repositioned(&self, base: i64, position: u64) {
        self.tail.borrow_mut().set_wal_position(base, position);
    }

    fn is_replica(&self) -> bool {
        self.is_replica.get()
    }

    fn written(&self, end: i64) {
        if self.note_entry_stage(end, WriteStage::Written) {
            self.offsets.advance_written(end);
        }
    }

    fn durable(&self, end: i64, bytes: u64, wal_seq: WalSeq) {
        if self.note_entry_stage(end, WriteStage::Durable) {
            self.advance_durable(end, bytes, wal_seq);
        }
    }

    fn durable_log_start(&self, offset: i64) {
        self.offsets.advance_durable_start(offset);

        // Ask the segment flush task to delete the segments below the new offset.
        if let Some(shared) = self.shared.upgrade() {
            shared.trim_wanted.borrow_mut().insert(self.tp);
            shared.wal.signals.needs_segment_flush.notify_one();
        }
    }

    fn relocated(&self, span: &LogSpan, position: WalPosition, lsn: u64, mem: Bytes) {
        self.tail.borrow_mut().relocated(span, position, lsn, mem);
    }

    fn evicted(&self, base: i64, lsn: u64) {
        self.tail.borrow_mut().evict_memory(base, lsn);
    }

    fn observe(&self) {
        if let Some(observer) = self.observer.get() {
            observer.moved();
        }
    }
}

impl LogInner {
    /// Records that all data below offset `end` is durable. The parameters are those of
    /// [`WalListener::durable`].
    #[inline]
    pub(super) fn advance_durable(&self, end: i64, bytes: u64, wal_seq: WalSeq) {
        self.offsets.advance_durable(end);
        self.flush.mark_durable(wal_seq, bytes);
        let Some(shared) = self.shared.upgrade() else {
            return;
        };

        // Request a segment flush if enough data has accumulated. A large append is *external*: it
        // went directly to its segment file, and hardly counts as unflushed. After such an append,
        // request a flush if an earlier segment still has records only in the WAL.
        let is_external = self.commit_external(&shared, end);
        if self.flush.is_segment_flush_due(&shared.config)
            || (is_external && self.has_unflushed_segment_before_bypass())
        {
            shared.needs_segment_flush.borrow_mut().insert(self.tp);
            shared.wal.signals.needs_segment_flush.notify_one();
        }
    }
}

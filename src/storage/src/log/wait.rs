//! Waiting for a log's appends to be *written* (they survive a process crash) or *durable* (they
//! are fsynced). Produce requests wait here before they are acknowledged.
//!
//! Callers name offsets. This module finds the batch of the write-ahead log (WAL) that holds the
//! offset, and waits for that batch. A large append has no WAL batch at first: it waits in the
//! log's *bypass queue* to be written directly to its segment, and so do the log's later changes. A
//! wait for such an offset first waits for the item to leave that queue.

use super::Log;
use crate::wal::{WalSeq, WalWait};

impl Log {
    /// Waits until the records below `end_offset` survive a process crash, as acks=1 requires.
    ///
    /// # Errors
    /// The wait fails if the shard shuts down. While the data is in the bypass queue, it also fails
    /// if the log is dropped or goes offline.
    ///
    /// # Panics
    /// Panics if `end_offset` is above the log end offset.
    pub fn wait_written(&self, end_offset: i64) -> WalWait {
        let Ok(shared) = self.shared() else {
            return WalWait::stopped();
        };
        match self.queued_below(end_offset) {
            None => shared.wal.written(self.wal_seq_below(end_offset)),
            // `false`: wait only until the records are written.
            Some(count) => self.wait_behind_bypass(&shared, count, false),
        }
    }

    /// Waits until the records below `end_offset` survive a power loss. This call, not the first
    /// poll, requests the fsync of write-cached data.
    ///
    /// # Errors
    /// The wait fails if the shard shuts down. While the data is in the bypass queue, it also fails
    /// if the log is dropped or goes offline.
    ///
    /// # Panics
    /// Panics if `end_offset` is above the log end offset.
    pub fn wait_durable(&self, end_offset: i64) -> WalWait {
        let Ok(shared) = self.shared() else {
            return WalWait::stopped();
        };
        match self.queued_below(end_offset) {
            None => shared.wal.durable(self.wal_seq_below(end_offset)),
            // `true`: wait until the records are durable.
            Some(count) => self.wait_behind_bypass(&shared, count, true),
        }
    }

    /// Waits until the log start offset is durably at least `offset`, after
    /// [`Log::advance_log_start`]. A full disk does not block this wait.
    ///
    /// # Errors
    /// The wait fails if the shard shuts down. While the data is in the bypass queue, it also fails
    /// if the log is dropped or goes offline.
    pub fn wait_log_start_durable(&self, offset: i64) -> WalWait {
        let Ok(shared) = self.shared() else {
            return WalWait::stopped();
        };
        if self.has_queued_log_start(offset) {
            return self.wait_for_queued_marks(&shared);
        }
        let wal_seq = self.wal_seq_of_log_start(offset);
        shared.wal.durable(wal_seq.unwrap_or(WalSeq::NONE))
    }

    /// Returns whether the change of the log start offset to `offset` may be in the bypass queue.
    fn has_queued_log_start(&self, offset: i64) -> bool {
        self.inner.offsets.durable_start() < offset
            && self.open_queue().is_some_and(|queue| queue.has_log_start())
    }

    /// Returns the count of items to wait for, if records below `end_offset` are in the bypass
    /// queue.
    #[inline]
    fn queued_below(&self, end_offset: i64) -> Option<u64> {
        assert!(
            end_offset <= self.log_end_offset().0,
            "cannot wait for records that were not appended"
        );
        self.open_queue()?.count_for(end_offset)
    }

    /// Returns the WAL batch that completes the records below `end_offset`, or `WalSeq::NONE` if
    /// they are durable already. A wait for `NONE` ends at once.
    fn wal_seq_below(&self, end_offset: i64) -> WalSeq {
        if end_offset <= self.durable_offset().0 {
            return WalSeq::NONE;
        }
        let wal_seq = self.wal_seq_of(end_offset - 1);
        wal_seq.expect("a record that is not durable is in a pending WAL batch")
    }
}

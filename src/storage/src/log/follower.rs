//! Follower appends: batches keep the offsets and leader epochs that they have in the log being replicated.

use bytes::Bytes;
use tailwater_record::BatchHeader;

use super::{Appended, Durability, Log};
use crate::error::StorageError;
use crate::wal::WalWait;
use crate::wal::write_queue::{BatchStamp, Mark, PendingEntry};

impl Log {
    /// Appends a batch from another log unchanged. The batch is durable when its WAL batch is. It may start above the
    /// log end offset, leaving a gap.
    ///
    /// # Errors
    /// Fails like [`Log::append`], and with [`StorageError::OutOfOrderAppend`] if the batch starts below the log end offset or
    /// its epoch is older than the last one.
    ///
    /// # Panics
    /// Panics in the same cases as [`Log::append`].
    pub fn append_as_follower(
        &self,
        batch: Bytes,
        header: &BatchHeader,
    ) -> Result<Appended, StorageError> {
        let stamp = BatchStamp {
            base_offset: header.base_offset,
            epoch: header.partition_leader_epoch,
        };
        self.check_follows(stamp)?;
        let end = self.inner.appended.get();
        let now_ms = tailwater_shards::wall_clock_ms();
        let appended = self.append_stamped(batch, header, stamp, Durability::Durable, now_ms)?;
        self.observe_epoch(stamp.epoch);
        if stamp.base_offset > end {
            self.inner.gaps_upto.set(stamp.base_offset);
        }
        let stable_end = self.cleanable_end();
        let mut state = self.inner.state.borrow_mut();
        if let Some(begun) = state.segments.back_mut().filter(|last| last.base == end) {
            begun.stable_end = stable_end;
        }
        Ok(appended)
    }

    /// Starts a leader epoch at the log end offset. Once the returned wait has completed, recovery restores the
    /// epoch's start offset even if the epoch has no records.
    ///
    /// # Errors
    /// Fails if the epoch is older than the last one, or if the log is dropped, offline or being truncated.
    pub fn begin_epoch(&self, epoch: i32) -> Result<WalWait, StorageError> {
        let shared = self.shared()?;
        let offset = self.inner.appended.get();
        self.check_changeable()?;
        self.check_follows(BatchStamp {
            base_offset: offset,
            epoch,
        })?;
        self.inner.leader_epoch.set(epoch);
        self.inner.state.borrow_mut().epochs.begin(epoch, offset);
        self.mark_changed();
        let (log, mark) = (self.wal_listener(), Mark::EpochStart(epoch));
        let entry = PendingEntry::Mark { log, mark, offset };
        Ok(shared.wal.durable(shared.wal.push(entry, None)))
    }

    /// Records that the remote leader has reached this epoch. The epoch's first batch will determine its start offset.
    pub fn observe_epoch(&self, epoch: i32) {
        self.inner.leader_epoch.set(self.leader_epoch().max(epoch));
    }

    /// Returns the latest leader epoch that has a start offset in this log.
    #[must_use]
    pub fn last_epoch(&self) -> Option<i32> {
        self.inner.state.borrow().epochs.latest()
    }

    /// Returns the time of the last append in Unix milliseconds, or `None` if the log has no segments. After a restart
    /// the time may be earlier than the actual one.
    #[must_use]
    pub fn appended_ms(&self) -> Option<i64> {
        self.inner
            .state
            .borrow()
            .segments
            .back()
            .map(|last| last.modified_ms)
    }

    /// Returns the offset above which appended batches are contiguous.
    pub(crate) fn gaps_upto(&self) -> i64 {
        self.inner.gaps_upto.get()
    }

    fn check_follows(&self, stamp: BatchStamp) -> Result<(), StorageError> {
        let BatchStamp {
            base_offset: offset,
            epoch,
        } = stamp;
        let (end, last_epoch) = (self.inner.appended.get(), self.last_epoch().unwrap_or(-1));
        // The upper bound keeps offset arithmetic far from overflow.
        if (end..i64::MAX / 2).contains(&offset) && epoch >= last_epoch {
            return Ok(());
        }
        Err(StorageError::OutOfOrderAppend {
            offset,
            epoch,
            end,
            last_epoch,
        })
    }
}

//! A log that copies another: batches keep their offsets and epochs, and epochs are given, not counted.

use bytes::Bytes;
use tailwater_record::BatchHeader;

use super::{Appended, Log, Sync};
use crate::error::StorageError;
use crate::wal::Ticket;
use crate::wal::gather::{Item, Mark, Stamp};

impl Log {
    /// Appends a batch of another log byte for byte; it is durable when its commit is. It may leave a gap after the log's end.
    ///
    /// # Errors
    /// As of [`Log::append`], and [`StorageError::Misplaced`] for a batch that begins below the end or is of an
    /// earlier epoch than the last.
    ///
    /// # Panics
    /// As [`Log::append`].
    pub fn append_as_is(
        &self,
        batch: Bytes,
        header: &BatchHeader,
    ) -> Result<Appended, StorageError> {
        let stamp = Stamp {
            base_offset: header.base_offset,
            epoch: header.partition_leader_epoch,
        };
        self.check_follows(stamp)?;
        let end = self.inner.appended.get();
        let now_ms = tailwater_shards::wall_clock_ms();
        let appended = self.append_stamped(batch, header, stamp, Sync::Durable, now_ms)?;
        self.learn_epoch(stamp.epoch);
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

    /// Begins a leader epoch at the log's end. Once the ticket is durable a start knows where the epoch began,
    /// also if nothing is ever appended in it.
    ///
    /// # Errors
    /// An epoch before the last; a log that is dropped, out of service or being truncated.
    pub fn begin_epoch(&self, epoch: i32) -> Result<Ticket, StorageError> {
        let shared = self.shared()?;
        let offset = self.inner.appended.get();
        self.check_changeable()?;
        self.check_follows(Stamp {
            base_offset: offset,
            epoch,
        })?;
        self.inner.leader_epoch.set(epoch);
        self.inner.state.borrow_mut().epochs.begin(epoch, offset);
        self.mark_changed();
        let (log, mark) = (self.tenant(), Mark::EpochStart(epoch));
        Ok(shared.wal.push(Item::Mark { log, mark, offset }, None))
    }

    /// The leader, which is elsewhere, has come to this epoch. Where the epoch begins its first batch will say.
    pub fn learn_epoch(&self, epoch: i32) {
        self.inner.leader_epoch.set(self.leader_epoch().max(epoch));
    }

    /// The last epoch that has begun in this log.
    #[must_use]
    pub fn last_epoch(&self) -> Option<i32> {
        self.inner.state.borrow().epochs.latest()
    }

    /// When the last batch was appended, in Unix ms; after a start it may be an earlier time. None if it has none.
    #[must_use]
    pub fn appended_ms(&self) -> Option<i64> {
        self.inner
            .state
            .borrow()
            .segments
            .back()
            .map(|last| last.modified_ms)
    }

    /// Above this offset each appended batch begins where the one before ends.
    pub(crate) fn gaps_upto(&self) -> i64 {
        self.inner.gaps_upto.get()
    }

    fn check_follows(&self, stamp: Stamp) -> Result<(), StorageError> {
        let Stamp {
            base_offset: offset,
            epoch,
        } = stamp;
        let (end, last_epoch) = (self.inner.appended.get(), self.last_epoch().unwrap_or(-1));
        // Far from where sums of offsets overflow.
        if (end..i64::MAX / 2).contains(&offset) && epoch >= last_epoch {
            return Ok(());
        }
        Err(StorageError::Misplaced {
            offset,
            epoch,
            end,
            last_epoch,
        })
    }
}

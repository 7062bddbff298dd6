//! The append path. Assigns a batch's offsets, segment position and WAL order synchronously,
//! without copying data.
//!
//! [`Log::append`] and [`Log::append_as_follower`] both choose the batch's *stamp*: the base offset
//! and leader epoch that are written into its header when it is copied. A follower append keeps
//! those that the batch has in the log being replicated.
//!
//! `append_stamped` then queues the batch for the write-ahead log (WAL), which all logs of a shard
//! share. A large batch is instead queued for the *bypass*, which writes it directly to its segment
//! file. A *write-cached* append (`write.caching`) is acknowledged before its fsync, so that fsync
//! may be delayed.
//!
//! The `mutant::` calls inject deliberate bugs, which only the simulator's self-test enables.

use bytes::Bytes;
use tailwater_record::BatchHeader;
use tailwater_shards::mutant::{self, Mutant};

use super::segments::BatchPlacement;
use super::{AbortedTransaction, Appended, Durability, Log};
use crate::bypass::queue::{Queued, QueuedBatch};
use crate::config::BATCH_BYTES_MAX;
use crate::error::StorageError;
use crate::segment::Segment;
use crate::wal::WalWait;
use crate::wal::write_queue::{BatchStamp, LogSpan, Mark};

impl Log {
    /// Appends a validated record batch, assigning its offsets and WAL order.
    ///
    /// `batch` is retained until it is copied for its write, to the WAL or, if it is large,
    /// directly to its segment. Its base offset and leader epoch are patched in that copy. `now_ms`
    /// is the append time in Unix milliseconds.
    ///
    /// # Errors
    /// Fails if the disk is full, the log is dropped or offline, or the batch is larger than 1 GiB.
    ///
    /// # Panics
    /// Panics if `header` does not match `batch` or declares no records.
    pub fn append(
        &self,
        batch: Bytes,
        header: &BatchHeader,
        sync: Durability,
        now_ms: i64,
    ) -> Result<Appended, StorageError> {
        let stamp = BatchStamp {
            base_offset: self.inner.offsets.end(),
            epoch: self.inner.epochs.current(),
        };
        self.append_stamped(batch, header, stamp, sync, now_ms)
    }

    /// Appends a batch from another log unchanged. It may start above the log end offset, leaving a
    /// gap. Wait for it as for any append, with [`Log::wait_written`] or [`Log::wait_durable`].
    ///
    /// # Errors
    /// Fails like [`Log::append`], and with [`StorageError::OutOfOrderAppend`] if the batch starts
    /// below the log end offset or its epoch is older than the last one.
    ///
    /// # Panics
    /// Panics in the same cases as [`Log::append`].
    pub fn append_as_follower(
        &self,
        batch: Bytes,
        header: &BatchHeader,
        sync: Durability,
    ) -> Result<Appended, StorageError> {
        let stamp = BatchStamp {
            base_offset: header.base_offset,
            epoch: header.partition_leader_epoch,
        };
        self.check_follows(stamp)?;

        let previous_end = self.inner.offsets.end();
        let now_ms = tailwater_shards::wall_clock_ms();
        let appended = self.append_stamped(batch, header, stamp, sync, now_ms)?;

        // A compacted source log can lack offsets. Record the gap, so that reads do not take it for
        // corruption.
        if stamp.base_offset > previous_end {
            self.inner.offsets.record_gap(stamp.base_offset);
        }

        // If the append has rolled the segment, the new one starts at the previous log end offset.
        self.record_stable_end_if_rolled(previous_end);
        Ok(appended)
    }

    /// Records the last stable offset in the active segment, if that segment starts at `base`,
    /// which means that the latest append has created it. After a truncation, the replay of
    /// producer state can start at that offset.
    fn record_stable_end_if_rolled(&self, base: i64) {
        let stable_end = self.cleanable_end();
        let mut segments = self.inner.segments.borrow_mut();
        segments.set_stable_end(base, stable_end);
    }

    /// Starts a leader epoch at the log end offset. Once the returned wait has completed, recovery
    /// restores the epoch's start offset even if the epoch has no records.
    ///
    /// # Errors
    /// Fails if the epoch is older than the last one, or if the log is dropped, offline or being
    /// truncated.
    pub fn begin_epoch(&self, epoch: i32) -> Result<WalWait, StorageError> {
        let shared = self.shared()?;
        let offset = self.inner.offsets.end();
        self.inner.health.check_writable()?;
        self.check_follows(BatchStamp {
            base_offset: offset,
            epoch,
        })?;

        self.inner.epochs.begin(epoch, offset);
        self.mark_changed();

        // Persist the epoch's start with a *mark*, a WAL entry without records. The mark has no WAL
        // batch yet if it has to wait behind large appends in the bypass queue.
        let wait = match self.queue_mark(&shared, Mark::EpochStart(epoch), offset) {
            Some(wal_seq) => shared.wal.durable(wal_seq),
            None => self.wait_for_queued_marks(&shared),
        };
        Ok(wait)
    }

    /// Records that the remote leader has reached this epoch. The epoch's first batch will
    /// determine its start offset.
    pub fn observe_epoch(&self, epoch: i32) {
        self.inner.epochs.observe(epoch);
    }

    /// Records an aborted transaction whose marker was just appended or was found during recovery.
    pub fn record_aborted(&self, aborted: AbortedTransaction) {
        let inner = &self.inner;
        if inner.txn_index.insert(aborted, &inner.segments.borrow()) {
            self.mark_changed();
        }
    }

    /// Checks that a batch or epoch at `stamp` may follow the end of the log.
    fn check_follows(&self, stamp: BatchStamp) -> Result<(), StorageError> {
        let BatchStamp {
            base_offset: offset,
            epoch,
        } = stamp;
        let end = self.inner.offsets.end();
        let last_epoch = self.last_epoch().unwrap_or(-1);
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

    /// Appends a batch at the offset in `stamp`, which must not be below the log end offset.
    #[inline]
    fn append_stamped(
        &self,
        batch: Bytes,
        header: &BatchHeader,
        stamp: BatchStamp,
        sync: Durability,
        now_ms: i64,
    ) -> Result<Appended, StorageError> {
        assert_eq!(
            header.total_bytes(),
            batch.len(),
            "append takes exactly one complete batch"
        );
        assert!(header.last_offset_delta >= 0, "batch must contain records");

        // Make every check before changing the log, because an append cannot be undone.
        let shared = self.shared()?;
        self.inner.health.check_writable()?;
        if shared.rejects_appends() {
            return Err(disk_full(shared.config.in_memory_bytes));
        }
        if shared.wal.is_stopping() {
            return Err(StorageError::ShuttingDown);
        }
        let limit = BATCH_BYTES_MAX;
        if batch.len() > limit {
            return Err(StorageError::BatchTooLarge {
                bytes: batch.len(),
                limit,
            });
        }
        let len = batch.len() as u64;
        if shared.is_full() || !shared.disk_budget.take(len) {
            shared.set_full(true);
            if shared.rejects_appends() || !shared.disk_budget.overdraw(len) {
                return Err(disk_full(shared.config.in_memory_bytes));
            }
        }

        let span = self.assign_position(header, stamp, len, now_ms);
        let queued = QueuedBatch {
            body: batch,
            span,
            stamp,
            durability: sync,
        };

        // A large batch bypasses the WAL, if its producer waits for the disk anyway. So does any
        // batch behind one that is still queued for the bypass, to keep the log's order. While the
        // disk is short of bandwidth, a *run* of medium-sized batches also bypasses it together.
        let is_large =
            queued.body.len() >= shared.bypass.bytes_min && !shared.bypass.prefers_wal(&queued);
        let must_queue =
            self.is_bypassing_wal() && !mutant::is_injected(Mutant::AppendOvertakesBypass);
        if is_large || must_queue || self.is_part_of_run(&shared, &queued) {
            self.queue_batch(&shared, queued);
        } else {
            // Only a write-cached batch may delay its fsync. `None` requests the fsync at once.
            let fsync_within = if queued.is_cached() {
                Some(
                    self.inner
                        .flush
                        .add_cached(len, &self.inner.config.borrow()),
                )
            } else {
                self.inner.flush.add_uncached();
                None
            };
            self.push_to_wal(&shared, self.wal_entry(Queued::Batch(queued)), fsync_within);
        }

        // Position 0 means that the batch has started a new segment.
        if span.position == 0 && self.inner.is_replica.get() {
            self.record_stable_end_if_rolled(span.segment_base);
        }
        self.mark_changed();
        Ok(Appended {
            base_offset: stamp.base_offset,
            last_offset: span.end - 1,
        })
    }

    /// Assigns the batch a position in the active segment, rolling the segment first if needed.
    fn assign_position(
        &self,
        header: &BatchHeader,
        stamp: BatchStamp,
        len: u64,
        now_ms: i64,
    ) -> LogSpan {
        let inner = &self.inner;
        let timeline = inner.offsets.timeline();
        let base = inner.offsets.end();
        let end = stamp.base_offset + i64::from(header.last_offset_delta) + 1;
        inner.epochs.record_batch(stamp.epoch, stamp.base_offset);

        let mut segments = inner.segments.borrow_mut();
        let active_base = segments.active().map_or(0, |segment| segment.base);
        if segments.must_roll(&inner.config.borrow(), end, len, now_ms)
            || inner.txn_index.must_roll(active_base)
        {
            segments.roll(Segment::new(base, timeline, now_ms));
        }

        let BatchPlacement {
            segment_base,
            position,
        } = segments.append(stamp.base_offset, len, header.max_timestamp, now_ms);
        inner.offsets.advance_end(end);
        LogSpan {
            timeline,
            base,
            end,
            segment_base,
            position,
            max_timestamp: header.max_timestamp,
            appended_ms: now_ms,
        }
    }
}

/// Counts an append that is rejected for lack of space, and returns its error.
fn disk_full(in_memory_bytes: Option<u64>) -> StorageError {
    tailwater_shards::count(tailwater_shards::Counter::RejectedDiskFull);
    match in_memory_bytes {
        Some(limit_bytes) => StorageError::MemoryFull { limit_bytes },
        None => StorageError::DiskFull,
    }
}

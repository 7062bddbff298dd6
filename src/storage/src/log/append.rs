//! The append path. Assigns a batch's offsets, segment position and WAL order synchronously, without copying data.

use std::time::Duration;

use bytes::Bytes;
use tailwater_record::BatchHeader;

use super::{Appended, Durability, Log, LogState};
use crate::config::LogConfig;
use crate::deque::push_minimal_growth;
use crate::error::StorageError;
use crate::segment::Segment;
use crate::wal::write_queue::{BatchStamp, LogSpan, PendingEntry};

/// Maximum segment size, because the index stores positions in 32 bits.
const SEGMENT_BYTES_MAX: u64 = u32::MAX as u64;

impl Log {
    /// Appends a validated record batch, assigning its offsets and WAL order.
    ///
    /// `batch` is retained until it is copied into a WAL batch, at which point its base offset and leader epoch are
    /// patched. `now_ms` is the append time in Unix milliseconds.
    ///
    /// # Errors
    /// Fails if the disk is full, the log is dropped or offline, or the batch does not fit in a WAL file.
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
            base_offset: self.inner.appended.get(),
            epoch: self.inner.leader_epoch.get(),
        };
        self.append_stamped(batch, header, stamp, sync, now_ms)
    }

    /// Appends a batch at the offset in `stamp`, which must not be below the log end offset.
    #[inline]
    pub(super) fn append_stamped(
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
        let shared = self.shared()?;
        self.check_changeable()?;
        if shared.is_full() {
            return Err(disk_full());
        }
        if shared.wal.is_stopping() {
            return Err(StorageError::ShuttingDown);
        }
        let limit = shared.wal.limits.body_bytes_max;
        if batch.len() > limit {
            return Err(StorageError::BatchTooLarge {
                bytes: batch.len(),
                limit,
            });
        }
        let len = batch.len() as u64;
        if !shared.disk_budget.take(len) {
            shared.set_full(true);
            return Err(disk_full());
        }
        let span = self.place(header, stamp, len, now_ms);
        let cached = match sync {
            Durability::Durable => None,
            Durability::Cached => Some(self.cache_delay(len)),
        };
        let wal_seq = shared.wal.push(
            PendingEntry::Batch {
                log: self.wal_listener(),
                body: batch,
                span,
                stamp,
            },
            cached,
        );
        {
            let mut state = self.inner.state.borrow_mut();
            match state.wal_seqs.back_mut() {
                Some((end, last)) if *last == wal_seq => *end = span.end,
                _ => state.wal_seqs.push_back((span.end, wal_seq)),
            }
        }
        self.mark_changed();
        Ok(Appended {
            base_offset: stamp.base_offset,
            last_offset: span.end - 1,
        })
    }

    /// Assigns the batch a position in the active segment, rolling the segment first if needed.
    fn place(&self, header: &BatchHeader, stamp: BatchStamp, len: u64, now_ms: i64) -> LogSpan {
        let timeline = self.timeline();
        let base = self.inner.appended.get();
        let end = stamp.base_offset + i64::from(header.last_offset_delta) + 1;
        let mut state = self.inner.state.borrow_mut();
        state.epochs.begin(stamp.epoch, stamp.base_offset);
        let config = self.inner.config.borrow();
        let active = state.segments.back().map_or(0, |active| active.base);
        if must_roll(&state, &config, end, len, now_ms) || self.has_many_aborted(active) {
            if let Some(active) = state.segments.back_mut() {
                active.closed = true;
            }
            push_minimal_growth(&mut state.segments, Segment::new(base, timeline, now_ms));
        }
        let segment = state.segments.back_mut().expect("an active segment exists");
        let position = segment.len;
        segment.len += len;
        segment.max_timestamp = segment.max_timestamp.max(header.max_timestamp);
        segment.modified_ms = now_ms;
        if let Some(index) = &segment.index {
            let relative = stamp.base_offset - segment.base;
            index
                .borrow_mut()
                .note(relative, position, header.max_timestamp);
        }
        let segment = segment.base;
        self.inner.appended.set(end);
        LogSpan {
            timeline,
            base,
            end,
            segment,
            position,
            max_timestamp: header.max_timestamp,
            appended_ms: now_ms,
        }
    }

    /// Returns how long write-cached data may wait for an fsync: `flush.ms`, or zero once `flush.bytes` is reached.
    fn cache_delay(&self, len: u64) -> Duration {
        let config = self.inner.config.borrow();
        let unsynced = self.inner.cached_unsynced.get() + len;
        if unsynced >= config.flush_bytes || config.flush_ms == 0 {
            self.inner.cached_unsynced.set(0);
            return Duration::ZERO;
        }
        self.inner.cached_unsynced.set(unsynced);
        Duration::from_millis(config.flush_ms)
    }
}

fn must_roll(state: &LogState, config: &LogConfig, end: i64, len: u64, now_ms: i64) -> bool {
    let Some(active) = state.segments.back() else {
        return true;
    };
    if active.closed {
        return true;
    }
    if active.len == 0 {
        return false;
    }
    // The active segment cannot be compacted, so roll it no later than `max.compaction.lag.ms` after its creation.
    let lag_max_ms = config.compact.as_ref().map(|compact| compact.lag_max_ms);
    let segment_ms = lag_max_ms.map_or(config.segment_ms, |lag| lag.min(config.segment_ms));
    active.len + len > config.segment_bytes.min(SEGMENT_BYTES_MAX)
        || now_ms.saturating_sub(active.created_ms) >= segment_ms
        || end - 1 - active.base > i64::from(i32::MAX)
}

fn disk_full() -> StorageError {
    tailwater_shards::count(tailwater_shards::Counter::RejectedDiskFull);
    StorageError::DiskFull
}

//! The local side of tiered storage (KIP-405): what a log knows of its remote records, and the
//! deletion of local segments that have a remote copy. The log's owner talks to the bucket. See
//! docs/internals/bucket.md.
//!
//! The *owner*, which is the partition, uploads closed segments and lists them in a numbered
//! *manifest* in the bucket. It records each manifest that it has checked with [`Log::set_remote`],
//! and calls [`Log::apply_local_retention`] to delete the local copies:
//!
//! ```text
//!   log start       local log start        `RemoteSummary::end_offset`       log end
//!   |  only remote  |  remote and local    |  only local                     |
//! ```
//!
//! Segments whose local copies have expired are *offloaded*. A *checkpoint* stores the state of a
//! shard's logs, including these offsets, for recovery.
//!
//! Invariants:
//!
//! - The records from the log start offset to the local log start offset exist only remotely.
//! - A file is deleted only after a checkpoint with the new local log start offset is durable. That
//!   checkpoint still lists the segment, so recovery repeats an interrupted deletion.
//!
//! The `mutant::` calls inject deliberate bugs, which only the simulator's self-test enables.

use std::cell::Cell;

use tailwater_codec::DecodeError;
use tailwater_codec::disk::{Reader, Writer};
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::{Counter, count_many};

use super::eviction::SpaceRequests;
use super::segments::BoundedSegment;
use super::{EpochStart, Log};
use crate::checkpoint::checkpointer::checkpoint_with_retry;
use crate::error::StorageError;
use crate::segment::Segment;

/// The totals of the last manifest that a log's owner has compared with the log. A follower's may
/// be old.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RemoteSummary {
    /// The manifest's number.
    pub manifest: u64,
    /// The remote records below this offset are known to match the log. Never above the log end
    /// offset.
    pub end_offset: i64,
    /// The size of the remote segments.
    pub bytes: u64,
    /// The number of remote segments.
    pub segments: u64,
    /// The largest record timestamp in Unix ms, or a negative value if there is none.
    pub max_timestamp: i64,
}

/// The limits on the local part of a tiered log. A negative value means unlimited.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LocalRetention {
    /// `local.retention.ms`.
    pub ms: i64,
    /// `local.retention.bytes`.
    pub bytes: i64,
}

impl LocalRetention {
    /// Returns whether a segment exceeds the limits, if `later_bytes` follow it. A timestamp in the
    /// future does not keep it on disk: its age then counts from its last append.
    fn is_exceeded_by(self, segment: &Segment, later_bytes: u64, now_ms: i64) -> bool {
        let newest_ms = match segment.newest_ms() {
            newest_ms if newest_ms > now_ms => segment.modified_ms,
            newest_ms => newest_ms,
        };
        let is_too_old = self.ms >= 0 && now_ms.saturating_sub(newest_ms) > self.ms;
        let is_beyond_size = u64::try_from(self.bytes).is_ok_and(|keep| later_bytes >= keep);
        is_too_old || is_beyond_size
    }
}

/// How long the upload of a closed segment is delayed (KIP-1241). The segment is due as soon as
/// either limit is reached. A negative limit is never reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CopyLag {
    /// The age of the segment's newest record.
    pub ms: i64,
    /// The size of the segments that follow it.
    pub bytes: i64,
}

/// The closed segments that end above some offset.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UploadBacklog {
    /// The end offset of the first segment.
    pub first_end_offset: i64,
    /// The total size of the segments.
    pub bytes: u64,
    /// The approximate time at which the first segment was closed, in Unix ms.
    pub since_ms: i64,
}

/// The part of a tiered log's state that checkpoints store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RemoteCheckpoint {
    pub(crate) summary: RemoteSummary,
    /// The local segments below this segment boundary may have been deleted. It can be below the
    /// log start offset.
    pub(crate) local_start: i64,
}

impl RemoteCheckpoint {
    pub(super) fn encode(&self, w: &mut Writer) {
        w.i64(self.local_start);
        w.u64(self.summary.manifest);
        w.i64(self.summary.end_offset);
        w.u64(self.summary.bytes);
        w.u64(self.summary.segments);
        w.i64(self.summary.max_timestamp);
    }

    pub(super) fn decode(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(Self {
            local_start: r.i64()?,
            summary: RemoteSummary {
                manifest: r.u62()?,
                end_offset: r.i64()?,
                bytes: r.u62()?,
                segments: r.u62()?,
                max_timestamp: r.i64()?,
            },
        })
    }

    /// Limits the offsets to those of a log that ends at `end`.
    pub(crate) fn clamped(mut self, end: i64) -> Self {
        self.local_start = self.local_start.min(end).max(0);
        self.summary.end_offset = self.summary.end_offset.min(end).max(0);
        self
    }
}

/// The state of a log that is or was tiered.
#[derive(Default)]
pub(super) struct RemoteState {
    current: Cell<Option<RemoteCheckpoint>>,
    /// The local log start offset in the last durable checkpoint.
    durable_local_start: Cell<i64>,
    pub(super) space_requests: Cell<Option<SpaceRequests>>,
}

impl Log {
    /// Returns what is known of the remote records, or `None` if no manifest has been recorded.
    #[inline]
    #[must_use]
    pub fn remote(&self) -> Option<RemoteSummary> {
        Some(self.remote_checkpoint()?.summary)
    }

    /// Returns the lowest offset that can be read locally. It is at least the log start offset.
    #[inline]
    #[must_use]
    pub fn local_log_start(&self) -> i64 {
        self.offloaded_end().max(self.log_start())
    }

    /// Returns whether some records exist only remotely. Retention is then up to the log's owner,
    /// and compaction stops.
    #[must_use]
    pub fn has_remote_only_records(&self) -> bool {
        self.offloaded_end() > self.log_start()
    }

    /// Returns each leader epoch from the log start offset on with its start offset, oldest first.
    #[must_use]
    pub fn epochs(&self) -> Vec<EpochStart> {
        self.inner.epochs.to_vec()
    }

    /// Records a manifest. The next checkpoint makes it durable; see [`Log::sync_remote`].
    pub fn set_remote(&self, summary: RemoteSummary) {
        let local_start = self.offloaded_end();
        self.store_remote(RemoteCheckpoint {
            summary,
            local_start,
        });
        self.mark_changed();
    }

    /// Forgets the recorded manifest.
    ///
    /// # Panics
    /// Panics unless the log start offset has durably reached the local log start offset.
    pub fn clear_remote(&self) {
        assert!(
            self.offloaded_end() <= self.inner.offsets.durable_start(),
            "remote records are still needed"
        );
        self.reset_remote();
        self.mark_changed();
    }

    /// Waits until the recorded manifest is durable. Concurrent callers share a checkpoint.
    ///
    /// # Errors
    /// Fails if the shard shuts down.
    pub async fn sync_remote(&self) -> Result<(), StorageError> {
        checkpoint_with_retry(&self.shared()?).await
    }

    /// Closes the active segment, so that it can be uploaded, once it is `roll_ms` or `segment.ms`
    /// old or exceeds `retention`.
    pub fn roll_for_upload(&self, roll_ms: i64, retention: LocalRetention, now_ms: i64) {
        let roll_ms = roll_ms.min(self.inner.config.borrow().segment_ms);
        let is_due = self.inner.segments.borrow().active().is_some_and(|active| {
            if active.closed {
                return false;
            }
            // Use the absolute age. If the clock was set back, the upload must not wait until it
            // has caught up.
            let age_ms = now_ms.saturating_sub(active.created_ms).saturating_abs();
            // Records with old timestamps would make every new segment exceed `local.retention.ms`
            // at once. So the limits apply only if the segment itself is that old, or if nothing
            // may stay local.
            let may_expire = age_ms > retention.ms || retention.bytes == 0;
            age_ms >= roll_ms || (may_expire && retention.is_exceeded_by(active, 0, now_ms))
        });
        if is_due && self.inner.health.check_writable().is_ok() {
            self.close_active();
        }
    }

    /// Returns the closed segments that have offsets at or above `from`, if there are any.
    #[must_use]
    pub fn upload_backlog(&self, from: i64) -> Option<UploadBacklog> {
        let segments = self.inner.segments.borrow();
        let all = segments.with_ends(self.inner.offsets.end());
        let mut closed = all.filter(|bounded| bounded.segment.closed && bounded.end > from);
        let BoundedSegment {
            segment: first,
            end: first_end_offset,
        } = closed.next()?;

        // A segment was closed at about the time when the next one was created.
        let next = segments.by_base(first_end_offset);
        Some(UploadBacklog {
            first_end_offset,
            bytes: first.len + closed.map(|bounded| bounded.segment.len).sum::<u64>(),
            since_ms: next.map_or(first.modified_ms, |next| next.created_ms),
        })
    }

    /// Returns the approximate time in Unix ms since which the first segment of `backlog` has been
    /// due for its upload, or `None` if `lag` still delays it.
    #[must_use]
    pub fn upload_due_ms(&self, backlog: UploadBacklog, lag: CopyLag, now_ms: i64) -> Option<i64> {
        let is_requested = backlog.first_end_offset <= self.space_requests().upload_below;
        if lag.ms == 0 || lag.bytes == 0 || is_requested {
            return Some(backlog.since_ms);
        }

        // A timestamp in the future must not postpone the upload, so such a segment is due at once.
        let newest_ms = self.segment_newest_ms(backlog.first_end_offset - 1)?;
        let due_by_age_ms = if newest_ms > now_ms {
            backlog.since_ms
        } else {
            newest_ms.saturating_add(lag.ms)
        };
        let due_by_age_ms = (lag.ms > 0 && due_by_age_ms <= now_ms).then_some(due_by_age_ms);

        // The size was reached at the latest by the last append to the segment that completes it.
        let due_by_size_ms = u64::try_from(lag.bytes).ok().and_then(|mut missing_bytes| {
            let segments = self.inner.segments.borrow();
            for segment in segments.iter() {
                if segment.base < backlog.first_end_offset {
                    continue;
                }
                if segment.len >= missing_bytes {
                    return Some(segment.modified_ms);
                }
                missing_bytes -= segment.len;
            }
            None
        });

        let due_ms = due_by_age_ms.into_iter().chain(due_by_size_ms).min()?;
        Some(due_ms.max(backlog.since_ms))
    }

    /// Returns the size of the local segments that start at or above `offset`.
    #[must_use]
    pub fn bytes_from(&self, offset: i64) -> u64 {
        let segments = self.inner.segments.borrow();
        let above = segments.iter().filter(|segment| segment.base >= offset);
        above.map(|segment| segment.len).sum()
    }

    /// Returns the time in Unix ms from which retention measures the age of the local segment that
    /// contains `offset`.
    #[must_use]
    pub fn segment_newest_ms(&self, offset: i64) -> Option<i64> {
        let segments = self.inner.segments.borrow();
        segments.floor(offset).segment.map(Segment::newest_ms)
    }

    /// Returns the local log start offset that `retention` and a pending eviction call for if the
    /// records below `uploaded_end` are remote. Only closed segments whose records are durable and
    /// committed expire.
    #[must_use]
    pub fn locally_retained_from(
        &self,
        retention: LocalRetention,
        uploaded_end: i64,
        now_ms: i64,
    ) -> i64 {
        let upto = uploaded_end.min(self.committed_end());
        let evict_below = self.space_requests().evict_below;
        let segments = self.inner.segments.borrow();

        let mut from = self.local_log_start();
        let mut later_bytes = segments.bytes();
        for BoundedSegment { segment, end } in segments.with_ends(self.inner.offsets.end()) {
            later_bytes -= segment.len;
            if end <= from {
                continue;
            }
            let has_expired =
                end <= evict_below || retention.is_exceeded_by(segment, later_bytes, now_ms);
            if end > upto || !segment.closed || !has_expired {
                break;
            }
            from = end;
        }
        from
    }

    /// Deletes the local segments that exceed `retention` and that the recorded manifest covers.
    /// The new local log start offset is durable on return, and the files are removed in the
    /// background.
    ///
    /// # Errors
    /// Fails if the log is dropped, offline or being truncated, or if the shard shuts down.
    pub async fn apply_local_retention(
        &self,
        retention: LocalRetention,
        now_ms: i64,
    ) -> Result<(), StorageError> {
        self.inner.health.check_writable()?;
        let Some(summary) = self.remote() else {
            return Ok(());
        };
        let local_start = self.locally_retained_from(retention, summary.end_offset, now_ms);
        if local_start == self.local_log_start() {
            return Ok(());
        }

        // Make the new local log start offset durable before any file is deleted.
        let shared = self.shared()?;
        let evicted_bytes = self.evicted_bytes_below(local_start);
        count_many(Counter::RemoteEvictedBytes, evicted_bytes);
        let state = self.store_remote(RemoteCheckpoint {
            summary,
            local_start,
        });
        self.mark_changed();
        if !mutant::is_injected(Mutant::LocalDeletionBeforeCheckpoint) {
            checkpoint_with_retry(&shared).await?;
        }

        // Let the flush task delete the files. A truncation may have restarted the log meanwhile,
        // which lowers the limit.
        state
            .durable_local_start
            .set(local_start.min(self.offloaded_end()));
        shared.trim_wanted.borrow_mut().insert(self.inner.tp);
        shared.wal.signals.needs_segment_flush.notify_one();
        Ok(())
    }

    /// Replaces the log by one whose records, from `log_start` to `summary.end_offset`, are all
    /// remote. `epochs` are their leader epochs with start offsets. Atomic and durable like
    /// [`Log::truncate_to`], which also describes `on_replaced`.
    ///
    /// # Errors
    /// Fails like [`Log::truncate_to`], or if the offsets are negative or out of order.
    pub async fn attach_remote(
        &self,
        log_start: i64,
        epochs: &[EpochStart],
        summary: RemoteSummary,
        on_replaced: impl FnOnce(i64),
    ) -> Result<(), StorageError> {
        let end = summary.end_offset;

        let is_in_order = (0..=end).contains(&log_start);
        let is_near_overflow = end > i64::MAX / 2;
        if !is_in_order || is_near_overflow {
            return Err(StorageError::OffsetOutOfRange {
                offset: log_start,
                log_start: 0,
                end,
            });
        }

        // Restart the log, empty, at the end of the remote records, and then extend it back over
        // them.
        let attach = |end| {
            let inner = &self.inner;
            inner.offsets.extend_back_to(log_start);
            for entry in epochs.iter().filter(|entry| entry.start_offset < end) {
                inner
                    .epochs
                    .record_batch(entry.leader_epoch, entry.start_offset);
            }
            inner.epochs.trim_start(log_start);
            self.store_remote(RemoteCheckpoint {
                summary,
                local_start: end,
            });
            on_replaced(end);
        };
        self.restart_at(end, attach).await.map(drop)
    }

    #[inline]
    pub(super) fn remote_checkpoint(&self) -> Option<RemoteCheckpoint> {
        self.inner.remote.get()?.current.get()
    }

    /// Returns the offset below which local retention has released the segments, or 0.
    #[inline]
    pub(super) fn offloaded_end(&self) -> i64 {
        self.remote_checkpoint()
            .map_or(0, |remote| remote.local_start)
    }

    /// Returns the offset below which local retention allows files to be deleted, or 0.
    pub(super) fn durable_offloaded_end(&self) -> i64 {
        self.inner
            .remote
            .get()
            .map_or(0, |state| state.durable_local_start.get())
    }

    /// Installs the state that recovery found.
    pub(super) fn recover_remote(&self, remote: RemoteCheckpoint) {
        self.store_remote(remote)
            .durable_local_start
            .set(remote.local_start);
        // A crash can leave a file that the last checkpoint no longer lists.
        self.inner.cleaner.expect_orphans();
    }

    /// Replaces the state in memory, with its offsets clamped to the log end offset.
    pub(super) fn store_remote(&self, remote: RemoteCheckpoint) -> &RemoteState {
        let state = self.inner.remote.get_or_init(Box::default);
        state
            .current
            .set(Some(remote.clamped(self.inner.offsets.end())));
        state
    }

    /// Forgets the manifest and the local log start offset in memory.
    pub(super) fn reset_remote(&self) {
        if let Some(state) = self.inner.remote.get() {
            state.current.set(None);
            state.durable_local_start.set(0);
            state.space_requests.set(None);
        }
    }
}

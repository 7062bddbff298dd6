//! The log of one partition: its segments, tail, leader epochs and offsets.
//!
//! An append goes to the shard's write-ahead log (WAL) first, as part of an *extent*: a run of the
//! log's record batches. The extent joins the *tail*, the log's list of recent extents. It becomes
//! *written* (it survives a process crash) and then *durable* (fsynced), and the log reports each
//! step to its *observer*, the partition that owns it. The extent is *unflushed* until a *segment
//! flush* copies it to its segment file. A large append takes the *bypass* instead, and is written
//! directly to its segment file.
//!
//! A truncation lets offsets be reused, so it increments a counter, the log's *timeline*.
//!
//! A log tracks the order and location of its partition's batches. The high watermark does not
//! limit reads; callers pass the upper bound of each. Appends and offset updates are synchronous,
//! and reads await only when the data is no longer in memory.
//!
//! The state is divided among types that each maintain their own invariants and do not know
//! [`Log`]:
//!
//! | type | state |
//! |---|---|
//! | [`LogOffsets`] | the start, end, written and durable offsets, and the timeline |
//! | [`LeaderEpochs`] | the current leader epoch and the start offset of each epoch |
//! | [`SegmentList`] | the segments |
//! | [`Tail`] | the location of recent batches in the WAL and in memory |
//! | [`FlushState`] | the appends that wait for an fsync, and the bytes that wait for a segment flush |
//! | [`BypassQueue`] | the large appends, and the changes after them, that have not reached the WAL |
//! | [`TxnIndex`] | the aborted transactions |
//! | [`CleanerState`] | the progress of compaction |
//! | [`RemoteState`] | the local log start offset and the last known manifest of a tiered log |
//! | [`Health`] | whether the log is dropped, being truncated, moving or offline |
//! | [`ObserverSlot`] | the partition's callbacks, or the recovered producer state |
//!
//! [`Log`] coordinates them, in one module per activity: `append`, `bypass`, `listener` (WAL
//! completions), `wait`, `read`, `read_ahead`, `read_back`, `scan`, `scrub`, `timestamps`,
//! `truncate`, `shorten`, `moving`, `remote` and `maintenance`.
//!
//! Invariant: every byte from the start of the first segment to the log end offset is in the
//! durable part of a segment file, in the tail, or queued for a WAL batch or the bypass.

mod append;
mod bypass;
mod checkpoint;
mod cleaner;
mod cold;
mod epochs;
mod eviction;
mod flush;
mod health;
mod listener;
mod maintenance;
mod moving;
mod observer;
mod offsets;
mod read;
mod read_ahead;
mod read_back;
mod recovered;
mod remote;
mod retention;
mod scan;
pub(crate) mod scrub;
mod segments;
mod shorten;
mod tail;
mod timestamps;
mod truncate;
mod txn_index;
mod types;
mod wait;

use self::scrub::CheckRequest;
use std::cell::{Cell, OnceCell, RefCell};
use std::rc::{Rc, Weak};

pub(crate) use self::checkpoint::{LogCheckpoint, SegmentMetadata};
pub(crate) use self::cleaner::CleanSource;
use self::cleaner::CleanerState;
pub(crate) use self::epochs::Epochs;
use self::epochs::LeaderEpochs;
pub use self::epochs::{EpochEnd, EpochStart};
pub use self::eviction::{EvictableSegment, LocalUsage};
pub(crate) use self::flush::FlushRange;
use self::flush::FlushState;
use self::health::Health;
use self::observer::ObserverSlot;
pub use self::observer::{CheckpointScope, LastBatches, LogObserver, ProducerPieces};
use self::offsets::LogOffsets;
pub use self::read_ahead::Prefetch;
pub(crate) use self::read_ahead::ReadAhead;
pub(crate) use self::read_back::ReadBack;
pub(crate) use self::recovered::{RecoveredExtent, RecoveredExternal, RecoveredLog};
pub(crate) use self::remote::RemoteCheckpoint;
use self::remote::RemoteState;
pub use self::remote::{CopyLag, LocalRetention, RemoteSummary, UploadBacklog};
pub use self::scan::ScanStep;
pub(crate) use self::segments::ObsoleteSegment;
use self::segments::SegmentList;
pub(crate) use self::shorten::{WholeBatches, whole_batches_below};
use self::tail::Tail;
pub use self::txn_index::AbortedTransaction;
use self::txn_index::TxnIndex;
pub(crate) use self::txn_index::{Aborted, read as read_aborted};
pub use self::types::{Appended, BatchSummary, Durability, Read, RecoveredProducers, TimestampHit};
use crate::bypass::queue::BypassQueue;
use crate::config::LogConfig;
use crate::error::{Corrupt, StorageError};
use crate::ids::TopicPartition;
use crate::offsets::{DurableOffset, LogEndOffset, WrittenOffset};
use crate::storage::StorageShard;
use crate::wal::WalSeq;
use crate::wal::file::WalFile;
pub(crate) use crate::wal::listener::WalExtent;
use crate::wal::listener::WalListener;
use crate::wal::write_queue::Mark;
pub use maintenance::CompactionPause;

/// A partition's log. Clones are handles to the same log.
#[derive(Clone)]
pub struct Log {
    inner: Rc<LogInner>,
}

/// The state of a log, which all its handles share.
struct LogInner {
    tp: TopicPartition,
    shared: Weak<StorageShard>,
    /// Shared by all logs of a topic.
    config: RefCell<Rc<LogConfig>>,
    offsets: LogOffsets,
    epochs: LeaderEpochs,
    segments: RefCell<SegmentList>,
    tail: RefCell<Tail>,
    flush: FlushState,
    /// Created by the first append that bypasses the WAL.
    bypass: OnceCell<Rc<BypassQueue>>,
    /// Created when the first manifest is recorded.
    remote: OnceCell<Box<RemoteState>>,
    txn_index: TxnIndex,
    cleaner: CleanerState,
    health: Health,
    observer: ObserverSlot,
    /// The index of this log's last entry in the WAL batch that is being laid out. See
    /// [`WalListener::entry_in_plan`].
    entry_in_plan: Cell<usize>,
    /// Whether the log is in the list of logs changed since the last checkpoint.
    changed: Cell<bool>,
    /// Whether the log has an observer and is replicated, so that followers may read records before
    /// they are written.
    is_replica: Cell<bool>,
}

impl LogInner {
    /// Returns the end of the records that can be read. For a replica, these include the WAL
    /// batches that are built but not yet written, which stay in memory until they are.
    #[inline]
    fn readable(&self) -> i64 {
        let written = self.offsets.written();
        if self.is_replica.get() {
            self.tail.borrow().end_offset().unwrap_or(0).max(written)
        } else {
            written
        }
    }

    /// Marks the log for inclusion in the next checkpoint. See [`Log::mark_changed`].
    #[inline]
    fn mark_changed(&self) {
        if !self.changed.replace(true)
            && let Some(shared) = self.shared.upgrade()
        {
            shared.checkpoints.changed.borrow_mut().push(self.tp);
        }
    }

    /// Marks the oldest unflushed extents as flushed, as far as their segment files are durable.
    ///
    /// The caller must then include the log in the next checkpoint. That checkpoint may free the
    /// WAL entries of these extents, and the log's previous checkpoint entry still depends on them.
    fn release_flushed(&self) {
        let segments = self.segments.borrow();
        let mut tail = self.tail.borrow_mut();

        // Go through the segments in order. Stop when the same segment comes up twice, because it
        // still has unflushed extents.
        let mut previous_base = None;
        while let Some(base) = tail.first_unflushed_segment()
            && previous_base != Some(base)
            && let Some(segment) = segments.by_base(base)
        {
            previous_base = Some(base);
            let released = tail.mark_flushed(base, segment.durable_len, self.offsets.durable());
            self.flush.release(released);
        }
    }
}

impl Log {
    /// Creates a log from its recovered state, whose unflushed batches are in `old`, the WAL files
    /// of previous broker runs. `config` applies until the log is opened.
    pub(crate) fn new(
        tp: TopicPartition,
        shared: Weak<StorageShard>,
        config: Rc<LogConfig>,
        recovered: RecoveredLog,
        old: &[Rc<WalFile>],
    ) -> Self {
        // Rebuild the tail from the extents that recovery found in the old WAL files.
        let mut tail = Tail::default();
        let mut unflushed = 0;
        let cleaner = CleanerState::new(recovered.cleaned_upto, recovered.has_gaps);

        // A crash may have kept the file of a segment that retention had removed from the log.
        if recovered.log_start > 0 {
            cleaner.expect_orphans();
        }
        for extent in recovered.extents {
            let extent = extent.into_extent(old);

            // This extent bypassed the WAL. The bypass creates a segment file before the WAL
            // mentions it, so a crash may have left a file that belongs to no segment.
            if extent.is_external() {
                cleaner.expect_orphans();
            }
            unflushed += extent.wal_bytes();
            tail.push(extent);
        }

        let segments = recovered.segments.iter().map(SegmentMetadata::segment);
        let offsets = LogOffsets::new(
            recovered.log_start,
            recovered.end,
            recovered.gaps_upto,
            recovered.timeline,
        );
        offsets.record_high_watermark(recovered.high_watermark);

        let log = Self {
            inner: Rc::new(LogInner {
                tp,
                shared,
                config: RefCell::new(config),
                offsets,
                epochs: LeaderEpochs::new(recovered.epochs),
                segments: RefCell::new(segments.collect()),
                tail: RefCell::new(tail),
                flush: FlushState::new(unflushed),
                bypass: OnceCell::new(),
                remote: OnceCell::new(),
                txn_index: TxnIndex::new(recovered.aborted),
                cleaner,
                health: Health::new(recovered.corruption),
                observer: ObserverSlot::new(recovered.producers),
                // No WAL batch has an entry of this log yet.
                entry_in_plan: Cell::new(usize::MAX),
                changed: Cell::new(false),
                is_replica: Cell::new(false),
            }),
        };

        if let Some(remote) = recovered.remote {
            log.recover_remote(remote);
        }
        log.inner.release_flushed();
        log
    }

    /// Returns the log's partition.
    #[must_use]
    pub fn topic_partition(&self) -> TopicPartition {
        self.inner.tp
    }

    /// Applies the topic's configuration, and begins `leader_epoch` if it is newer than the current
    /// one.
    pub(crate) fn open(&self, config: Rc<LogConfig>, leader_epoch: i32) {
        self.configure(config);

        // Look for missing segment files in the background, so that another replica can replace a
        // damaged log.
        if self.is_replicated() && self.bytes() > 0 {
            self.request_check(CheckRequest::FilesExist);
        }
        if leader_epoch > self.inner.epochs.current() {
            self.inner
                .epochs
                .begin(leader_epoch, self.inner.offsets.end());
        }
    }

    /// Sets the topic configuration, effective from the next append.
    pub fn configure(&self, config: impl Into<Rc<LogConfig>>) {
        let previous = self.inner.config.replace(config.into());
        self.inner.cleaner.config_replaced(&previous);
        self.start_cleaner_if_needed();
    }

    fn start_cleaner_if_needed(&self) {
        // The cleaner task also deletes the files that belong to no segment.
        if self.wants_sweep()
            && let Ok(shared) = self.shared()
        {
            shared.ensure_cleaner_started();
        }
    }

    pub(crate) fn shared(&self) -> Result<Rc<StorageShard>, StorageError> {
        self.inner
            .shared
            .upgrade()
            .ok_or(StorageError::ShuttingDown)
    }

    /// Returns the log end offset: the next offset to be assigned.
    #[must_use]
    pub fn log_end_offset(&self) -> LogEndOffset {
        LogEndOffset(self.inner.offsets.end())
    }

    /// Returns the offset below which all data survives a process crash.
    #[must_use]
    pub fn written_offset(&self) -> WrittenOffset {
        WrittenOffset(self.inner.offsets.written())
    }

    /// Returns the offset below which all data survives power loss.
    #[must_use]
    pub fn durable_offset(&self) -> DurableOffset {
        DurableOffset(self.inner.offsets.durable())
    }

    /// Returns the offset up to which a follower can read now: at least the written offset.
    #[must_use]
    pub fn readable_offset(&self) -> i64 {
        self.inner.readable()
    }

    /// Returns whether the log belongs to a cluster node, whose logs are routinely truncated after
    /// elections.
    #[must_use]
    pub fn is_replicated(&self) -> bool {
        self.shared().is_ok_and(|shared| shared.is_cluster_node())
    }

    /// Returns the high watermark from the last checkpoint, clamped to the log's offsets. It may be
    /// stale.
    #[must_use]
    pub fn recovered_high_watermark(&self) -> i64 {
        self.inner
            .offsets
            .high_watermark()
            .max(self.local_log_start())
    }

    /// Returns the log start offset.
    #[must_use]
    pub fn log_start(&self) -> i64 {
        self.inner.offsets.start()
    }

    /// Returns the WAL sequence number of the append that contains `offset`, or `None` if the
    /// offset is already durable or not yet appended.
    fn wal_seq_of(&self, offset: i64) -> Option<WalSeq> {
        if offset < self.inner.offsets.durable() {
            return None;
        }
        self.inner.flush.wal_seq_of(offset)
    }

    /// Returns the WAL sequence number to wait for until the log start offset has durably advanced
    /// to `offset`, or `None` if it already has.
    ///
    /// # Panics
    /// Panics if the log's [`Storage`](crate::Storage) has been dropped.
    fn wal_seq_of_log_start(&self, offset: i64) -> Option<WalSeq> {
        let shared = self.shared().expect("storage outlives its logs");
        let is_pending = self.inner.offsets.durable_start() < offset;
        let wal_seq = shared.wal.wal_seq_of_marks();
        if is_pending { wal_seq } else { None }
    }

    /// Returns the producer state found by recovery. Replay it, then call [`Log::set_observer`].
    #[must_use]
    pub fn recovered_producers(&self) -> RecoveredProducers {
        self.inner.observer.recovered_producers()
    }

    /// Sets the log's observer and discards the recovered producer state.
    pub fn set_observer(&self, observer: Rc<dyn LogObserver>) {
        // Followers may read a replica's records before they are written, so the WAL has to notify
        // a replica earlier than other logs.
        if let Ok(shared) = self.shared()
            && (shared.is_cluster_node() || observer.high_watermark().is_some())
        {
            self.inner.is_replica.set(true);
            shared.wal.has_replicas.set(true);
        }
        self.inner.observer.set(observer);
    }

    /// Notifies the observer that the log's offsets or state have changed.
    pub(crate) fn observe(&self) {
        self.inner.observe();
    }

    /// Returns the callbacks through which the WAL reports progress to this log.
    pub(crate) fn wal_listener(&self) -> Rc<dyn WalListener> {
        self.inner.clone()
    }

    /// Returns the total size of all segments in bytes, including unflushed data.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.inner.segments.borrow().bytes()
    }

    /// Estimates the bytes of the local batches with `offsets`, from the average record size in the
    /// segment where they start. Reads nothing from the disk.
    #[must_use]
    pub fn estimate_bytes(&self, offsets: std::ops::Range<i64>) -> u64 {
        let segments = self.inner.segments.borrow();
        let floor = segments.floor(offsets.start);
        let Some(segment) = floor.segment else {
            return 0;
        };

        let segment_end = floor.next_base.unwrap_or_else(|| self.inner.offsets.end());
        let segment_records = segment_end.abs_diff(segment.base);
        let records = offsets.end.abs_diff(offsets.start);
        let scaled_bytes = segment.len.saturating_mul(records);
        scaled_bytes.div_ceil(segment_records.max(1))
    }

    /// Returns the offset above which appended batches are contiguous.
    pub(crate) fn gaps_upto(&self) -> i64 {
        self.inner.offsets.gaps_upto()
    }

    /// Returns the current leader epoch, or -1 if there is none yet.
    #[must_use]
    pub fn leader_epoch(&self) -> i32 {
        self.inner.epochs.current()
    }

    /// Returns the latest leader epoch that has a start offset in this log.
    #[must_use]
    pub fn last_epoch(&self) -> Option<i32> {
        self.inner.epochs.latest().map(|latest| latest.leader_epoch)
    }

    /// Returns the leader epoch of the record at `offset`.
    #[must_use]
    pub fn epoch_at(&self, offset: i64) -> Option<i32> {
        self.inner.epochs.at(offset)
    }

    /// Implements OffsetForLeaderEpoch: returns the largest epoch not above `epoch` and its end
    /// offset, which is `upto` for the latest epoch. Returns `None` if the result is undefined.
    #[must_use]
    pub fn epoch_end(&self, epoch: i32, upto: i64) -> Option<EpochEnd> {
        self.inner.epochs.end_of(epoch, upto)
    }

    /// Checks that the log is online.
    ///
    /// # Errors
    /// Returns the corruption that took the log offline.
    pub fn health(&self) -> Result<(), Corrupt> {
        self.inner.health.check_online()
    }

    /// Takes the log offline permanently. The next checkpoint persists the reason.
    pub(crate) fn take_offline(&self, corruption: Corrupt) {
        tailwater_shards::count(tailwater_shards::Counter::CorruptPartitions);
        tracing::error!(
            partition = %self.inner.tp,
            %corruption,
            "log is corrupt; taking partition offline"
        );
        self.inner.health.take_offline(corruption);
        self.mark_changed();
        self.observe();
    }

    /// Returns whether the log is neither dropped nor offline.
    pub(crate) fn is_available(&self) -> bool {
        self.inner.health.is_available()
    }

    pub(crate) fn is_dropped(&self) -> bool {
        self.inner.health.is_dropped()
    }

    pub(crate) fn set_dropped(&self) {
        self.inner.health.set_dropped();
    }

    /// Advances the log start offset. Reads see the change immediately, but the caller must await
    /// [`Log::wait_log_start_durable`] before acknowledging it. An offset at or below the current
    /// log start offset has no effect.
    ///
    /// # Errors
    /// Fails if `offset` is negative or above the log end offset, or if the log is dropped, offline
    /// or being truncated.
    pub fn advance_log_start(&self, offset: i64) -> Result<(), StorageError> {
        let shared = self.shared()?;
        let log_start = self.inner.offsets.start();
        let end = self.inner.offsets.end();
        self.inner.health.check_writable()?;
        if offset > end || offset < 0 {
            return Err(StorageError::OffsetOutOfRange {
                offset,
                log_start,
                end,
            });
        }
        if offset <= log_start {
            return Ok(());
        }

        // Queue a WAL entry that makes the new offset durable, and apply the offset in memory at
        // once.
        self.queue_mark(&shared, Mark::LogStart, offset);
        self.inner.offsets.advance_start(offset);
        self.inner.epochs.trim_start(offset);
        self.mark_changed();
        self.observe();
        Ok(())
    }

    /// Asserts the log's invariants.
    pub fn check_invariants(&self) {
        let inner = &self.inner;
        let durable = inner.offsets.durable();
        let end = inner.offsets.end();
        inner.offsets.check_invariants();
        inner.epochs.check_invariants();
        inner.segments.borrow().check_invariants();
        inner.tail.borrow().check_invariants();

        let queued_from = inner.bypass.get().and_then(|queue| queue.first_offset());
        let in_wal = queued_from.unwrap_or(end);
        inner.flush.check_invariants(durable, in_wal);
        inner.txn_index.check_invariants();
        // Recovery may end a corrupt log below records that were already compacted.
        if inner.health.is_available() {
            inner.cleaner.check_invariants(durable);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::segment::Segment;

    /// Limits the in-memory size of a log, because every partition pays that cost. Run
    /// `tailwater-perf parts memory` before raising the limit.
    #[test]
    fn minimal_log_fits_memory_limit() {
        let bytes = size_of::<LogInner>() + size_of::<Segment>() + size_of::<WalExtent>();
        assert!(bytes <= 664, "{bytes} bytes");
    }
}

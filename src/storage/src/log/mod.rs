//! The log of one partition: its segments, tail, leader epochs and offsets.
//!
//! A log tracks the order and location of its partition's batches. It does not know the high watermark; callers pass
//! the upper bound of each read. Appends and offset updates are synchronous, and reads await only when the data is no
//! longer in memory.
//!
//! Invariants:
//!
//! - log start offset <= log end offset, and durable offset <= written offset <= log end offset.
//! - Every byte from the start of the first segment to the log end offset is in the durable part of a segment file, in
//!   the tail, or queued for a WAL batch.

mod append;
mod checkpoint;
mod cold;
mod compact;
mod epochs;
mod follower;
mod listener;
mod observer;
mod read;
mod recovered;
mod retention;
mod tail;
mod timestamps;
mod truncate;
mod txn_index;
mod types;
mod unflushed;
mod wait;

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::{Rc, Weak};

pub(crate) use self::checkpoint::{LogCheckpoint, SegmentMetadata};
pub(crate) use self::compact::{CleanSource, ObsoleteSegment};
pub(crate) use self::epochs::Epochs;
pub use self::observer::LogObserver;
use self::observer::Observation;
pub(crate) use self::recovered::{RecoveredExtent, RecoveredLog};
pub(crate) use self::tail::Tail;
pub use self::txn_index::AbortedTransaction;
pub(crate) use self::txn_index::{Aborted, read as read_aborted};
pub use self::types::{Appended, BatchSummary, Durability, Read, RecoveredProducers, TimestampHit};
pub(crate) use self::unflushed::FlushRange;
use crate::config::LogConfig;
use crate::error::{Corrupt, StorageError};
use crate::ids::{Timeline, TopicPartition};
use crate::offsets::{DurableOffset, LogEndOffset, WrittenOffset};
use crate::segment::Segment;
use crate::storage::StorageShard;
use crate::wal::WalSeq;
use crate::wal::file::WalFile;
pub(crate) use crate::wal::listener::WalExtent;
use crate::wal::listener::WalListener;
use crate::wal::write_queue::{Mark, PendingEntry};

/// A partition's log. Clones are handles to the same log.
#[derive(Clone)]
pub struct Log {
    inner: Rc<LogInner>,
}

struct LogInner {
    tp: TopicPartition,
    shared: Weak<StorageShard>,
    /// Shared by all logs of a topic.
    config: RefCell<Rc<LogConfig>>,
    appended: Cell<i64>,
    written: Cell<i64>,
    durable: Cell<i64>,
    log_start: Cell<i64>,
    /// The log start offset that is durable in the WAL. No data above it may be deleted.
    durable_log_start: Cell<i64>,
    leader_epoch: Cell<i32>,
    /// Bytes that are durable in the WAL but not yet flushed to a segment.
    unflushed: Cell<u64>,
    cached_unsynced: Cell<u64>,
    /// Compaction has processed all records below this offset.
    cleaned_upto: Cell<i64>,
    /// Whether compaction has removed records. Only then may offsets be missing at the end of a segment.
    has_gaps: Cell<bool>,
    /// End of the last offset gap created by a follower append.
    gaps_upto: Cell<i64>,
    timeline: Cell<Timeline>,
    truncating: Cell<bool>,
    /// Whether compaction is known to have been enabled, in this broker run or an earlier one. If so, it may have left
    /// orphan files.
    was_compacted: Cell<bool>,
    /// Whether the sweep for orphan files has run.
    swept: Cell<bool>,
    /// Whether compaction skips this log because a segment is corrupt.
    uncleanable: Cell<bool>,
    entry_in_plan: Cell<usize>,
    /// Base offset of the last segment for which a warning was logged that a future timestamp blocks retention.
    future_warning_segment: Cell<i64>,
    /// Whether the log is in the list of logs changed since the last checkpoint.
    changed: Cell<bool>,
    dropped: Cell<bool>,
    /// Whether a caller has opened the log. `false` for a log that recovery restored but nobody has opened yet.
    opened: Cell<bool>,
    state: RefCell<LogState>,
    observation: RefCell<Observation>,
    aborted: RefCell<Aborted>,
    /// Incremented whenever aborted transactions are dropped together with their records.
    aborted_trims: Cell<u64>,
    corruption: RefCell<Option<Box<Corrupt>>>,
}

struct LogState {
    segments: VecDeque<Segment>,
    tail: Tail,
    epochs: Epochs,
    /// End offset and WAL sequence number of the appends that are not yet durable, one pair per WAL batch.
    wal_seqs: VecDeque<(i64, WalSeq)>,
}

impl Log {
    /// Creates a log from the recovered state `found`, whose unflushed batches are in `old`, the WAL files of previous
    /// broker runs. `config` applies until the log is opened.
    pub(crate) fn new(
        tp: TopicPartition,
        shared: Weak<StorageShard>,
        config: Rc<LogConfig>,
        found: RecoveredLog,
        old: &[Rc<WalFile>],
    ) -> Self {
        let mut tail = Tail::default();
        let mut unflushed = 0;
        for extent in found.extents {
            let extent = extent.into_extent(old);
            unflushed += u64::from(extent.len);
            extent.place.file.note(tp);
            tail.push(extent);
        }
        let state = LogState {
            segments: found
                .segments
                .iter()
                .map(SegmentMetadata::segment)
                .collect(),
            tail,
            epochs: found.epochs,
            wal_seqs: VecDeque::new(),
        };
        let epoch = state.epochs.latest().unwrap_or(-1);
        Self {
            inner: Rc::new(LogInner {
                tp,
                shared,
                config: RefCell::new(config),
                appended: Cell::new(found.end),
                written: Cell::new(found.end),
                durable: Cell::new(found.end),
                log_start: Cell::new(found.log_start),
                durable_log_start: Cell::new(found.log_start),
                leader_epoch: Cell::new(epoch),
                unflushed: Cell::new(unflushed),
                cached_unsynced: Cell::new(0),
                cleaned_upto: Cell::new(found.cleaned_upto),
                has_gaps: Cell::new(found.has_gaps),
                gaps_upto: Cell::new(found.gaps_upto),
                timeline: Cell::new(found.timeline),
                truncating: Cell::new(false),
                was_compacted: Cell::new(false),
                swept: Cell::new(false),
                uncleanable: Cell::new(false),
                entry_in_plan: Cell::new(usize::MAX),
                future_warning_segment: Cell::new(-1),
                changed: Cell::new(false),
                dropped: Cell::new(false),
                opened: Cell::new(false),
                state: RefCell::new(state),
                observation: RefCell::new(Observation::NotYet(Box::new(found.producers))),
                aborted: RefCell::new(found.aborted),
                aborted_trims: Cell::new(0),
                corruption: RefCell::new(found.corruption.map(Box::new)),
            }),
        }
    }

    /// Returns the log's partition.
    #[must_use]
    pub fn topic_partition(&self) -> TopicPartition {
        self.inner.tp
    }

    pub(crate) fn open(&self, config: Rc<LogConfig>, leader_epoch: i32) {
        self.configure(config);
        self.inner.opened.set(true);
        if leader_epoch > self.inner.leader_epoch.get() {
            self.inner.leader_epoch.set(leader_epoch);
            let end = self.inner.appended.get();
            self.inner
                .state
                .borrow_mut()
                .epochs
                .begin(leader_epoch, end);
        }
    }

    /// Sets the topic configuration, effective from the next append.
    pub fn configure(&self, config: impl Into<Rc<LogConfig>>) {
        let before = self.inner.config.replace(config.into());
        self.inner.was_compacted.set(
            self.inner.was_compacted.get() || self.inner.has_gaps.get() || before.compact.is_some(),
        );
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
        LogEndOffset(self.inner.appended.get())
    }

    /// Returns the offset below which all data survives a process crash.
    #[must_use]
    pub fn written_offset(&self) -> WrittenOffset {
        WrittenOffset(self.inner.written.get())
    }

    /// Returns the offset below which all data survives power loss.
    #[must_use]
    pub fn durable_offset(&self) -> DurableOffset {
        DurableOffset(self.inner.durable.get())
    }

    /// Returns the log start offset.
    #[must_use]
    pub fn log_start(&self) -> i64 {
        self.inner.log_start.get()
    }

    /// Returns the WAL sequence number of the append that contains `offset`, or `None` if the offset is already durable
    /// or not yet appended.
    fn wal_seq_of(&self, offset: i64) -> Option<WalSeq> {
        let state = self.inner.state.borrow();
        // Fast path: callers usually ask for the most recently appended record.
        if let Some((end, wal_seq)) = state.wal_seqs.back()
            && *end == offset + 1
            && offset >= self.inner.durable.get()
        {
            return Some(*wal_seq);
        }
        let index = state.wal_seqs.partition_point(|(end, _)| *end <= offset);
        let pending = offset >= self.inner.durable.get();
        state
            .wal_seqs
            .get(index)
            .filter(|_| pending)
            .map(|(_, wal_seq)| *wal_seq)
    }

    /// Returns the WAL sequence number to wait for until the log start offset has durably advanced to `offset`, or
    /// `None` if it already has.
    ///
    /// # Panics
    /// Panics if the log's [`Storage`](crate::Storage) has been dropped.
    fn wal_seq_of_log_start(&self, offset: i64) -> Option<WalSeq> {
        let shared = self.shared().expect("storage outlives its logs");
        let is_pending = self.inner.durable_log_start.get() < offset;
        shared.wal.wal_seq_of_marks().filter(|_| is_pending)
    }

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
        self.inner
            .state
            .borrow()
            .segments
            .iter()
            .map(|segment| segment.len)
            .sum()
    }

    /// Returns the current leader epoch, or -1 if there is none yet.
    #[must_use]
    pub fn leader_epoch(&self) -> i32 {
        self.inner.leader_epoch.get()
    }

    /// Returns the leader epoch of the record at `offset`.
    #[must_use]
    pub fn epoch_at(&self, offset: i64) -> Option<i32> {
        self.inner.state.borrow().epochs.at(offset)
    }

    /// Implements OffsetForLeaderEpoch: returns the largest epoch not above `epoch` and its end offset, which is `upto`
    /// for the latest epoch. Returns `None` if the result is undefined.
    #[must_use]
    pub fn epoch_end(&self, epoch: i32, upto: i64) -> Option<(i32, i64)> {
        let epochs = &self.inner.state.borrow().epochs;
        // A follower can know of epochs for which it has no records.
        let is_known = (0..=self.leader_epoch()).contains(&epoch);
        let last = is_known.then(|| (epochs.latest().unwrap_or(epoch), upto));
        epochs.end_of(epoch, upto).or(last)
    }

    /// Checks that the log is online.
    ///
    /// # Errors
    /// Returns the corruption that took the log offline.
    pub fn health(&self) -> Result<(), Corrupt> {
        match self.inner.corruption.borrow().as_deref() {
            None => Ok(()),
            Some(corruption) => Err(corruption.clone()),
        }
    }

    /// Fails if the log is dropped, being truncated or offline.
    fn check_changeable(&self) -> Result<(), StorageError> {
        if self.is_dropped() {
            return Err(StorageError::Dropped);
        }
        if self.is_truncating() {
            return Err(StorageError::Truncating);
        }
        self.health().map_err(StorageError::Offline)
    }

    /// Takes the log offline permanently. The next checkpoint persists the reason.
    pub(crate) fn take_offline(&self, corruption: Corrupt) {
        tailwater_shards::count(tailwater_shards::Counter::CorruptPartitions);
        tracing::error!(partition = %self.inner.tp, %corruption, "log is corrupt; taking partition offline");
        *self.inner.corruption.borrow_mut() = Some(Box::new(corruption));
        self.mark_changed();
        self.observe();
    }

    pub(crate) fn is_dropped(&self) -> bool {
        self.inner.dropped.get()
    }

    pub(crate) fn set_dropped(&self) {
        self.inner.dropped.set(true);
    }

    pub(crate) fn unflushed(&self) -> u64 {
        self.inner.unflushed.get()
    }

    fn sub_unflushed(&self, bytes: u64) {
        self.inner
            .unflushed
            .set(self.inner.unflushed.get().saturating_sub(bytes));
    }

    /// Marks the log for inclusion in the next checkpoint.
    pub(crate) fn mark_changed(&self) {
        if !self.inner.changed.replace(true)
            && let Some(shared) = self.inner.shared.upgrade()
        {
            shared.checkpoints.changed.borrow_mut().push(self.inner.tp);
        }
    }

    pub(crate) fn clear_changed(&self) {
        self.inner.changed.set(false);
    }

    /// Advances the log start offset. Reads see the change immediately, but the caller must await
    /// [`Log::wait_log_start_durable`] before acknowledging it. An offset at or below the current log start offset has
    /// no effect.
    ///
    /// # Errors
    /// Fails if `offset` is negative or above the log end offset, or if the log is dropped, offline or being truncated.
    pub fn advance_log_start(&self, offset: i64) -> Result<(), StorageError> {
        let shared = self.shared()?;
        let log_start = self.inner.log_start.get();
        let end = self.inner.appended.get();
        self.check_changeable()?;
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
        shared.wal.push(
            PendingEntry::Mark {
                log: self.wal_listener(),
                mark: Mark::LogStart,
                offset,
            },
            None,
        );
        self.inner.log_start.set(offset);
        self.inner.state.borrow_mut().epochs.trim_start(offset);
        self.mark_changed();
        self.observe();
        Ok(())
    }

    /// Asserts the log's invariants.
    pub fn check_invariants(&self) {
        let inner = &self.inner;
        assert!(inner.log_start.get() <= inner.appended.get());
        assert!(inner.durable.get() <= inner.written.get());
        assert!(inner.written.get() <= inner.appended.get());
        let state = inner.state.borrow();
        state.tail.check_invariants();
        let bases: Vec<_> = state.segments.iter().map(|segment| segment.base).collect();
        assert!(bases.is_sorted(), "segments must be sorted by base offset");
        let open = state
            .segments
            .iter()
            .rev()
            .skip(1)
            .find(|segment| !segment.closed);
        assert!(open.is_none(), "only the last segment may be open");
        for segment in &state.segments {
            assert!(segment.durable_len <= segment.len);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Limits the in-memory size of a log, because every partition pays that cost. Run `tailwater-perf parts memory`
    /// before raising the limit.
    #[test]
    fn minimal_log_fits_memory_limit() {
        let bytes = size_of::<LogInner>() + size_of::<Segment>() + size_of::<WalExtent>();
        assert!(bytes <= 640, "{bytes} bytes");
    }
}

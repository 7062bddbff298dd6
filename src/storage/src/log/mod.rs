//! One partition's log: its segments, its tail, its epochs and its ends.
//!
//! Owns the order of one partition's batches and where each of them is. Knows nothing of high
//! watermarks: a caller says up to which offset it wants to read. Appends and everything that
//! moves an end are synchronous; only reads of what memory no longer has await.
//!
//! Invariants: log start <= durable end <= written end <= appended end; every byte between the
//! start of the first segment and the appended end is in a segment's durable part, in the tail, or
//! on its way into a commit.

mod aborted;
mod append;
mod behind;
mod cold;
mod compact;
mod copy;
mod epochs;
mod observer;
mod read;
mod record;
mod retention;
mod seed;
mod tail;
mod tenant;
mod timestamps;
mod truncate;
mod types;

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::{Rc, Weak};

pub use self::aborted::AbortedTransaction;
pub(crate) use self::aborted::{Aborted, read as read_aborted};
pub(crate) use self::behind::WriteBehind;
pub(crate) use self::compact::{CleanSource, Doomed};
pub(crate) use self::epochs::Epochs;
pub use self::observer::LogObserver;
use self::observer::Observation;
pub(crate) use self::record::{PartitionRecord, SegmentRecord};
pub(crate) use self::seed::{SeedLog, SeedRun};
pub(crate) use self::tail::Tail;
pub use self::types::{Appended, BatchSummary, Read, RecoveredProducers, Sync, TimestampHit};
use crate::config::LogConfig;
use crate::error::{Corrupt, StorageError};
use crate::ids::{Timeline, TopicPartition};
use crate::offsets::{AppendedEnd, DurableEnd, WrittenEnd};
use crate::segment::Segment;
use crate::storage::Shared;
use crate::wal::Ticket;
use crate::wal::file::WalFile;
use crate::wal::gather::{Item, Mark};
pub(crate) use crate::wal::tenant::Run;
use crate::wal::tenant::Tenant;

/// A partition's log. Cloning gives another handle to the same log.
#[derive(Clone)]
pub struct Log {
    inner: Rc<Inner>,
}

struct Inner {
    tp: TopicPartition,
    shared: Weak<Shared>,
    /// The logs of a topic share it.
    config: RefCell<Rc<LogConfig>>,
    appended: Cell<i64>,
    written: Cell<i64>,
    durable: Cell<i64>,
    log_start: Cell<i64>,
    /// The log start that a durable WAL entry has: nothing above it may be unlinked.
    durable_log_start: Cell<i64>,
    leader_epoch: Cell<i32>,
    /// Durable bytes that no segment holds.
    outstanding: Cell<u64>,
    cached_unsynced: Cell<u64>,
    /// Compaction has seen every record below.
    cleaned_upto: Cell<i64>,
    /// Compaction has taken something away: only then may a segment's last offsets be missing.
    has_gaps: Cell<bool>,
    /// The last gap between batches that were appended as they came ends here.
    gaps_upto: Cell<i64>,
    timeline: Cell<Timeline>,
    truncating: Cell<bool>,
    /// It is known to have been compacted in this process's life or before: a cleaning may have left
    /// something behind.
    was_compacted: Cell<bool>,
    /// Files that no segment is were looked for and removed.
    swept: Cell<bool>,
    /// A segment is rotten: compaction leaves the log alone.
    uncleanable: Cell<bool>,
    entry_in_plan: Cell<usize>,
    /// The last segment of which was said that a time in the future keeps it.
    told_of_future: Cell<i64>,
    /// It is in the set of those changed since the last checkpoint.
    changed: Cell<bool>,
    dropped: Cell<bool>,
    /// A caller has opened it, not only recovery.
    opened: Cell<bool>,
    state: RefCell<Contents>,
    observation: RefCell<Observation>,
    aborted: RefCell<Aborted>,
    /// How often aborted transactions were forgotten because their records went.
    aborted_trims: Cell<u64>,
    damage: RefCell<Option<Box<Corrupt>>>,
}

struct Contents {
    segments: VecDeque<Segment>,
    tail: Tail,
    epochs: Epochs,
    /// The tickets of what is not durable yet: (end offset, ticket), one for each commit.
    tickets: VecDeque<(i64, Ticket)>,
}

impl Log {
    /// The log that recovery has `found`, whose runs lie in the `old` WAL files. `config` holds until it is opened.
    pub(crate) fn new(
        tp: TopicPartition,
        shared: Weak<Shared>,
        config: Rc<LogConfig>,
        found: SeedLog,
        old: &[Rc<WalFile>],
    ) -> Self {
        let mut tail = Tail::default();
        let mut outstanding = 0;
        for run in found.runs {
            let run = run.among(old);
            outstanding += u64::from(run.len);
            run.place.file.note(tp);
            tail.push(run);
        }
        let state = Contents {
            segments: found.segments.iter().map(SegmentRecord::segment).collect(),
            tail,
            epochs: found.epochs,
            tickets: VecDeque::new(),
        };
        let epoch = state.epochs.latest().unwrap_or(-1);
        Self {
            inner: Rc::new(Inner {
                tp,
                shared,
                config: RefCell::new(config),
                appended: Cell::new(found.end),
                written: Cell::new(found.end),
                durable: Cell::new(found.end),
                log_start: Cell::new(found.log_start),
                durable_log_start: Cell::new(found.log_start),
                leader_epoch: Cell::new(epoch),
                outstanding: Cell::new(outstanding),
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
                told_of_future: Cell::new(-1),
                changed: Cell::new(false),
                dropped: Cell::new(false),
                opened: Cell::new(false),
                state: RefCell::new(state),
                observation: RefCell::new(Observation::NotYet(Box::new(found.producers))),
                aborted: RefCell::new(found.aborted),
                aborted_trims: Cell::new(0),
                damage: RefCell::new(found.damage.map(Box::new)),
            }),
        }
    }

    /// The partition whose log this is.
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

    /// Takes the topic's new configuration; it holds from the next append on.
    pub fn configure(&self, config: impl Into<Rc<LogConfig>>) {
        let before = self.inner.config.replace(config.into());
        self.inner.was_compacted.set(
            self.inner.was_compacted.get() || self.inner.has_gaps.get() || before.compact.is_some(),
        );
        if self.wants_sweep()
            && let Ok(shared) = self.shared()
        {
            shared.compacts();
        }
    }

    pub(crate) fn shared(&self) -> Result<Rc<Shared>, StorageError> {
        self.inner
            .shared
            .upgrade()
            .ok_or(StorageError::ShuttingDown)
    }

    /// The next offset to be given: Kafka's log end offset.
    #[must_use]
    pub fn appended_end(&self) -> AppendedEnd {
        AppendedEnd(self.inner.appended.get())
    }

    /// Below it, every byte survives the process.
    #[must_use]
    pub fn written_end(&self) -> WrittenEnd {
        WrittenEnd(self.inner.written.get())
    }

    /// Below it, every byte survives a power cut.
    #[must_use]
    pub fn durable_end(&self) -> DurableEnd {
        DurableEnd(self.inner.durable.get())
    }

    /// The log start offset: nothing below is read any more.
    #[must_use]
    pub fn log_start(&self) -> i64 {
        self.inner.log_start.get()
    }

    /// The ticket of the append that holds the offset, while it is not durable. What is durable
    /// or not appended has none.
    #[must_use]
    pub fn ticket_of(&self, offset: i64) -> Option<Ticket> {
        let state = self.inner.state.borrow();
        // Mostly it is the record that was appended last.
        if let Some((end, ticket)) = state.tickets.back()
            && *end == offset + 1
            && offset >= self.inner.durable.get()
        {
            return Some(*ticket);
        }
        let index = state.tickets.partition_point(|(end, _)| *end <= offset);
        let pending = offset >= self.inner.durable.get();
        state
            .tickets
            .get(index)
            .filter(|_| pending)
            .map(|(_, ticket)| *ticket)
    }

    /// A ticket that covers the move of the log start up to the offset, while that is not durable.
    ///
    /// # Panics
    /// If its [`Storage`](crate::Storage) is gone.
    #[must_use]
    pub fn ticket_of_log_start(&self, offset: i64) -> Option<Ticket> {
        let shared = self.shared().expect("a ticket is for a storage");
        let is_owed = self.inner.durable_log_start.get() < offset;
        shared.wal.ticket_of_marks().filter(|_| is_owed)
    }

    pub(crate) fn observe(&self) {
        self.inner.observe();
    }

    /// This log as the WAL knows it.
    pub(crate) fn tenant(&self) -> Rc<dyn Tenant> {
        self.inner.clone()
    }

    /// Bytes of all records between the start of the first segment and the appended end.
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

    /// The current leader epoch; -1 before any.
    #[must_use]
    pub fn leader_epoch(&self) -> i32 {
        self.inner.leader_epoch.get()
    }

    /// The epoch of the record at the offset.
    #[must_use]
    pub fn epoch_at(&self, offset: i64) -> Option<i32> {
        self.inner.state.borrow().epochs.at(offset)
    }

    /// What OffsetForLeaderEpoch answers: the largest epoch not above the one asked for, and its
    /// end offset, `upto` for the latest. `None`: undefined.
    #[must_use]
    pub fn epoch_end(&self, epoch: i32, upto: i64) -> Option<(i32, i64)> {
        let epochs = &self.inner.state.borrow().epochs;
        // A copy knows of epochs of which it has no record.
        let is_known = (0..=self.leader_epoch()).contains(&epoch);
        let last = is_known.then(|| (epochs.latest().unwrap_or(epoch), upto));
        epochs.end_of(epoch, upto).or(last)
    }

    /// Whether the log is in service.
    ///
    /// # Errors
    /// The damage for which it was taken out.
    pub fn health(&self) -> Result<(), Corrupt> {
        match self.inner.damage.borrow().as_deref() {
            None => Ok(()),
            Some(damage) => Err(damage.clone()),
        }
    }

    /// Says why the log cannot be changed now, if so.
    fn check_changeable(&self) -> Result<(), StorageError> {
        if self.is_dropped() {
            return Err(StorageError::Dropped);
        }
        if self.is_truncating() {
            return Err(StorageError::Truncating);
        }
        self.health().map_err(StorageError::OutOfService)
    }

    /// Takes the log out of service, for good: the next checkpoint keeps why.
    pub(crate) fn take_out_of_service(&self, damage: Corrupt) {
        tailwater_shards::count(tailwater_shards::Counter::CorruptPartitions);
        tracing::error!(partition = %self.inner.tp, %damage, "log out of service");
        *self.inner.damage.borrow_mut() = Some(Box::new(damage));
        self.mark_changed();
        self.observe();
    }

    pub(crate) fn is_dropped(&self) -> bool {
        self.inner.dropped.get()
    }

    pub(crate) fn set_dropped(&self) {
        self.inner.dropped.set(true);
    }

    pub(crate) fn outstanding(&self) -> u64 {
        self.inner.outstanding.get()
    }

    fn sub_outstanding(&self, bytes: u64) {
        self.inner
            .outstanding
            .set(self.inner.outstanding.get().saturating_sub(bytes));
    }

    /// The next checkpoint has to say something new of this log.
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

    /// Moves the log start offset up. It holds at once for reads; wait for the ticket to be
    /// durable before answering for it. An offset at or below the log start changes nothing.
    ///
    /// # Errors
    /// An offset above the appended end, a log that is dropped or out of service, no room.
    pub fn advance_log_start(&self, offset: i64) -> Result<Ticket, StorageError> {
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
            return Ok(shared.wal.last_ticket());
        }
        let ticket = shared.wal.push(
            Item::Mark {
                log: self.tenant(),
                mark: Mark::LogStart,
                offset,
            },
            None,
        );
        self.inner.log_start.set(offset);
        self.inner.state.borrow_mut().epochs.trim_start(offset);
        self.mark_changed();
        self.observe();
        Ok(ticket)
    }

    /// Asserts what must hold of a log at any time.
    pub fn check_invariants(&self) {
        let inner = &self.inner;
        assert!(inner.log_start.get() <= inner.appended.get());
        assert!(inner.durable.get() <= inner.written.get());
        assert!(inner.written.get() <= inner.appended.get());
        let state = inner.state.borrow();
        state.tail.check_invariants();
        let bases: Vec<_> = state.segments.iter().map(|segment| segment.base).collect();
        assert!(
            bases.is_sorted(),
            "segments are in the order of their base offsets"
        );
        let open = state
            .segments
            .iter()
            .rev()
            .skip(1)
            .find(|segment| !segment.closed);
        assert!(open.is_none(), "only the last segment is appended to");
        for segment in &state.segments {
            assert!(segment.durable_len <= segment.len);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Every partition pays for these: see `tailwater-perf parts memory` before raising the bound.
    #[test]
    fn a_log_with_one_segment_and_one_run_takes_little_memory() {
        let bytes = size_of::<Inner>() + size_of::<Segment>() + size_of::<Run>();
        assert!(bytes <= 640, "{bytes} bytes");
    }
}

//! A log's queue of appends that bypass the WAL. This module does no I/O.
//!
//! A large append is written directly to its segment file instead of to the write-ahead log (WAL).
//! The WAL then gets only an *external entry*, which describes the records. They are *uncommitted*
//! until both they and that entry are durable. A *mark* is a WAL entry without records, such as a new log start
//! offset or the start of a leader epoch. It goes through the queue to keep its place among the
//! appends.
//!
//! The log pushes its changes to the back of the queue. The writer takes a *round* of batches from
//! the front. It *starts* the round by queueing its entry for the WAL, writes and fsyncs the
//! segment, and then *hands the round over*: from then on, only the WAL has to be waited for.
//!
//! ```text
//!   | handed over  | started, segment not fsynced | waiting |
//!   '-------------- rounds -----------------------'
//!                  '----------------- items ----------------'
//! ```
//!
//! A waiter identifies its place in the queue by a count of items, and waits until that many have
//! been written or handed over.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::io::ErrorKind;
use std::path::PathBuf;

use bytes::Bytes;
use tailwater_shards::sync::Notify;
use tailwater_shards::{Instant, timeout};

use crate::error::StorageError;
use crate::log::Durability;
use crate::wal::write_queue::{BatchStamp, LogSpan, Mark};
use crate::wal::{WalSeq, WalWait};

/// A record batch that has its offsets and its segment position, and is still in its request frame.
#[derive(Clone)]
pub(crate) struct QueuedBatch {
    pub(crate) body: Bytes,
    pub(crate) span: LogSpan,
    pub(crate) stamp: BatchStamp,
    pub(crate) durability: Durability,
}

impl QueuedBatch {
    /// Returns whether the batch is write-cached (`write.caching`), and so becomes visible as soon
    /// as it survives a process crash.
    pub(crate) fn is_cached(&self) -> bool {
        self.durability == Durability::Cached
    }
}

/// One change to a log.
pub(crate) enum Queued {
    Batch(QueuedBatch),
    /// A change without records, and its offset.
    Mark(Mark, i64),
}

impl Queued {
    pub(crate) fn batch(&self) -> Option<&QueuedBatch> {
        match self {
            Queued::Batch(batch) => Some(batch),
            Queued::Mark(..) => None,
        }
    }
}

/// Limits on the batches that share one write and one external entry.
#[derive(Clone, Copy)]
pub(super) struct RoundLimits {
    pub(super) bytes: usize,
    pub(super) batches: usize,
}

/// The outcome of queued items.
#[derive(Debug, Clone, Copy)]
pub(crate) enum HandOver {
    /// The items are in the WAL batches up to this one.
    Done(WalSeq),
    /// The items will never reach the WAL.
    Discarded,
}

/// How far the write of a round's entry or records has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum WriteStage {
    InFlight,
    /// The data survives a process crash.
    Written,
    /// The data survives power loss.
    Durable,
}

/// A started round whose entry or records are not durable yet. Its log's offsets follow the slower
/// of the two.
#[derive(Clone)]
pub(crate) struct Round {
    pub(crate) span: LogSpan,
    /// The record batches. Reads need this copy while the segment file may lack them.
    pub(super) records: Bytes,
    /// The number of the queue's items in the round.
    pub(super) items: usize,
    /// The WAL batch of the round's entry.
    pub(crate) wal_seq: WalSeq,
    /// The size of the entry's body.
    pub(crate) entry_bytes: u64,
    pub(crate) entry_stage: WriteStage,
    pub(super) segment_stage: WriteStage,
    pub(super) started_at: Instant,
    /// Bytes counted against the limit on pending bytes.
    pub(super) charge: usize,
    /// Memory that the tail cache cannot evict yet.
    pub(super) memory_bytes: usize,
}

impl Round {
    fn is_unsynced(&self) -> bool {
        self.segment_stage < WriteStage::Durable
    }
}

/// The leading items of a queue that have reached some stage.
#[derive(Clone, Copy, Default)]
struct Reached {
    /// The number of such items since the queue was created.
    count: u64,
    /// The WAL batch of the last of them.
    wal_seq: WalSeq,
}

/// The resources that an external entry held until it became durable.
pub(crate) struct Released {
    /// Bytes that were counted against the limit on pending bytes.
    pub(crate) charge: usize,
    /// Memory that the tail cache could not evict.
    pub(crate) memory_bytes: usize,
}

/// The changes to a log that have not reached the WAL, and its external entries that are not
/// durable.
///
/// The shard's limit on pending bytes bounds both: at the limit, `Storage::wait_for_capacity`
/// waits.
#[derive(Default)]
pub(crate) struct BypassQueue {
    items: RefCell<VecDeque<Queued>>,
    /// Whether the log's changes must go through this queue.
    is_open: Cell<bool>,
    /// The items that are written as soon as their WAL batch is.
    written: Cell<Reached>,
    /// The items that are durable as soon as their WAL batch is. They have left the queue.
    handed_over: Cell<Reached>,
    /// Set once items were discarded: the offset at which the log ends on disk. The queue then
    /// stays open and empty.
    discarded_from: Cell<Option<i64>>,
    /// The file that the first item cannot be written to for lack of disk space.
    blocked_on: RefCell<Option<PathBuf>>,
    /// Notified when items are written, handed over, discarded or blocked.
    changed: Notify,
    /// Wakes the writer: an item was queued, or a segment's fsync has completed.
    pub(super) writer_work: Notify,
    rounds: RefCell<VecDeque<Round>>,
    /// When the last round was started.
    last_started_at: Cell<Option<Instant>>,
    /// Whether the last round was large enough to be written directly. The log then also sends its
    /// medium-sized batches here, while the disk is short of bandwidth.
    pub(crate) was_last_round_large: Cell<bool>,
    /// When the writer began its current round, which may not be started yet.
    pub(super) write_began: Cell<Option<Instant>>,
}

impl BypassQueue {
    #[inline]
    pub(crate) fn is_open(&self) -> bool {
        self.is_open.get()
    }

    /// Opens the queue. Returns `false` if it already was open.
    pub(super) fn open(&self) -> bool {
        !self.is_open.replace(true)
    }

    /// Closes the queue if it is empty. Returns whether it was.
    pub(super) fn close_if_empty(&self) -> bool {
        let mut items = self.items.borrow_mut();
        if items.is_empty() {
            items.shrink_to(4);
            self.is_open.set(false);
        }
        items.is_empty()
    }

    pub(super) fn len(&self) -> usize {
        self.items.borrow().len()
    }

    /// Queues an item. Returns `false` if the queue discards it.
    pub(crate) fn push(&self, item: Queued) -> bool {
        assert!(self.is_open());
        let is_accepted = self.discarded_from.get().is_none();
        if is_accepted {
            self.items.borrow_mut().push_back(item);
            self.writer_work.notify_one();
        }
        is_accepted
    }

    /// Returns the number of items that were ever queued. Waiting for this count waits for all the
    /// items that are in the queue now.
    pub(crate) fn pushed(&self) -> u64 {
        match self.discarded_from.get() {
            // After a discard, no count is ever reached, so every wait ends as discarded.
            Some(_) => u64::MAX,
            None => self.handed_over.get().count + self.items.borrow().len() as u64,
        }
    }

    /// Returns the offset from which the log's records are not handed over, if there are any.
    pub(crate) fn first_offset(&self) -> Option<i64> {
        let items = self.items.borrow();
        let first = items.iter().find_map(Queued::batch);
        let queued = first.map(|batch| batch.span.base);
        self.discarded_from.get().or(queued)
    }

    /// Returns the count to [wait](Self::wait) for until the records below `end_offset` are
    /// handed over, or `None` if they already are.
    pub(crate) fn count_for(&self, end_offset: i64) -> Option<u64> {
        if self.first_offset()? >= end_offset {
            return None;
        }

        let items = self.items.borrow();
        let is_needed = |item: &Queued| {
            item.batch()
                .is_some_and(|batch| batch.span.base < end_offset)
        };

        // Leave out the items behind the last batch that is needed.
        let unneeded_at_back = items.iter().rev().position(is_needed).unwrap_or(0);
        Some(self.pushed() - unneeded_at_back as u64)
    }

    /// Returns whether a change of the log start offset may not have reached the WAL.
    pub(crate) fn has_log_start(&self) -> bool {
        let is_log_start = |item: &Queued| matches!(item, Queued::Mark(Mark::LogStart, _));
        self.discarded_from.get().is_some() || self.items.borrow().iter().any(is_log_start)
    }

    /// Returns the first batches that are not started and can share a write. There are none if a
    /// mark comes first.
    pub(super) fn next_round(&self, limits: RoundLimits) -> Vec<QueuedBatch> {
        let items = self.items.borrow();
        let mut round = Vec::<QueuedBatch>::new();
        let mut bytes = 0;
        let waiting = items.iter().skip(self.started_items());
        for batch in waiting.map_while(Queued::batch).take(limits.batches) {
            bytes += batch.body.len();

            // A round stays within one segment and the size limit, but always takes its first
            // batch.
            let starts_next_round = |first: &QueuedBatch| {
                first.span.segment_base != batch.span.segment_base || bytes > limits.bytes
            };
            if round.first().is_some_and(starts_next_round) {
                break;
            }
            round.push(batch.clone());
        }
        round
    }

    /// Removes the first `count` items, and passes them to `push`, which returns the WAL batch of
    /// the last one.
    pub(super) fn hand_over(&self, count: usize, push: impl FnOnce(Vec<Queued>) -> WalSeq) {
        let items = self.items.borrow_mut().drain(..count).collect();
        let reached = Reached {
            count: self.handed_over.get().count + count as u64,
            wal_seq: push(items),
        };
        self.handed_over.set(reached);
        if reached.count > self.written.get().count {
            self.written.set(reached);
        }

        self.blocked_on.take();
        self.changed.notify_all();
    }

    /// Discards and returns all items, and rejects later ones. `log_end` is the log end offset.
    pub(super) fn discard(&self, log_end: i64) -> VecDeque<Queued> {
        self.discarded_from
            .set(Some(self.first_offset().unwrap_or(log_end)));
        self.blocked_on.take();
        self.changed.notify_all();

        // The unsynced rounds stay, so that their entries never advance the log's offsets.
        let mut rounds = self.rounds.borrow_mut();
        for round in rounds.iter_mut().filter(|round| round.is_unsynced()) {
            round.records = Bytes::new();
        }
        self.items.take()
    }

    /// Records that the first item cannot be written to `path` until disk space is freed.
    pub(super) fn set_blocked(&self, path: PathBuf) {
        self.blocked_on.replace(Some(path));
        self.changed.notify_all();
    }

    /// Returns what happened to the first `count` items, or `None` if some have yet to reach the
    /// stage that `reached` tracks.
    fn outcome(&self, count: u64, reached: &Cell<Reached>) -> Option<HandOver> {
        let reached = reached.get();
        if reached.count >= count {
            Some(HandOver::Done(reached.wal_seq))
        } else {
            self.discarded_from.get().map(|_| HandOver::Discarded)
        }
    }

    /// Waits until `count` items need only their WAL batch to reach `stage`, or the queue was
    /// discarded. Like a [`WalWait`], it wakes its task every [`WalWait::WAKE_INTERVAL`].
    pub(crate) async fn wait(&self, count: u64, stage: WriteStage) -> HandOver {
        let reached = match stage {
            WriteStage::InFlight | WriteStage::Written => &self.written,
            WriteStage::Durable => &self.handed_over,
        };
        loop {
            let changed = self.changed.notified();
            if let Some(outcome) = self.outcome(count, reached) {
                return outcome;
            }
            let _is_due = timeout(WalWait::WAKE_INTERVAL, changed).await;
        }
    }

    /// Waits until `count` items have been handed over or the queue was discarded. Fails while the
    /// writer waits for disk space.
    pub(super) async fn wait_unless_blocked(&self, count: u64) -> Result<HandOver, StorageError> {
        loop {
            let changed = self.changed.notified();
            if let Some(outcome) = self.outcome(count, &self.handed_over) {
                return Ok(outcome);
            }
            if let Some(path) = &*self.blocked_on.borrow() {
                let failed = StorageError::io("cannot write", path);
                return Err(failed(ErrorKind::StorageFull.into()));
            }
            changed.await;
        }
    }
}

/// The started rounds.
impl BypassQueue {
    /// Adds a round whose entry has just been queued for the WAL.
    pub(super) fn start(&self, round: Round) {
        self.last_started_at.set(Some(round.started_at));
        self.rounds.borrow_mut().push_back(round);
    }

    /// Returns when the last round was started, if there has been one.
    pub(crate) fn last_started_at(&self) -> Option<Instant> {
        self.last_started_at.get()
    }

    /// Returns the number of items that are started and still in the queue.
    fn started_items(&self) -> usize {
        let rounds = self.rounds.borrow();
        let unsynced = rounds.iter().filter(|round| round.is_unsynced());
        unsynced.map(|round| round.items).sum()
    }

    /// Returns the rounds whose segment fsync has not completed, oldest first.
    pub(super) fn unsynced_rounds(&self) -> Vec<Round> {
        let rounds = self.rounds.borrow();
        let unsynced = rounds.iter().filter(|round| round.is_unsynced());
        unsynced.cloned().collect()
    }

    /// Records that the segment write of the last round has completed. Returns that round.
    pub(super) fn note_segment_written(&self) -> Round {
        let count = self.handed_over.get().count + self.started_items() as u64;
        let mut rounds = self.rounds.borrow_mut();
        let round = rounds.back_mut().expect("a round is started");
        round.segment_stage = WriteStage::Written;

        self.written.set(Reached {
            count,
            wal_seq: round.wal_seq,
        });
        self.changed.notify_all();
        round.clone()
    }

    /// Records that the oldest segment fsync has completed, and hands its round over. Returns that
    /// round.
    pub(super) fn note_segment_durable(&self) -> Round {
        let round = {
            let mut rounds = self.rounds.borrow_mut();
            let oldest = rounds.iter_mut().find(|round| round.is_unsynced());
            let round = oldest.expect("a round is started");
            round.segment_stage = WriteStage::Durable;
            round.clone()
        };
        self.hand_over(round.items, |_| round.wal_seq);
        round
    }

    /// Records that the log's WAL entry that ends at offset `end` has reached `stage`. Returns
    /// whether its records have too, which is always so for an ordinary entry.
    pub(crate) fn note_entry_stage(&self, end: i64, stage: WriteStage) -> bool {
        let mut rounds = self.rounds.borrow_mut();
        let Some(round) = rounds.iter_mut().find(|round| round.span.end == end) else {
            return true;
        };
        round.entry_stage = stage;
        round.segment_stage >= stage
    }

    /// Records that the log is durable below `end_offset`. Returns the resources of the round that
    /// ends there, if there is one.
    pub(crate) fn commit(&self, end_offset: i64) -> Option<Released> {
        let mut rounds = self.rounds.borrow_mut();
        let round = rounds.pop_front_if(|round| round.span.end <= end_offset)?;
        Some(Released {
            charge: round.charge,
            memory_bytes: round.memory_bytes,
        })
    }

    /// Returns the record batches of the uncommitted round with this span, if there is one.
    pub(crate) fn uncommitted_records(&self, span: &LogSpan) -> Option<Bytes> {
        let rounds = self.rounds.borrow();
        let round = rounds.iter().find(|round| round.span == *span)?;
        Some(round.records.clone())
    }

    /// Returns the position from which the file of the segment at `base` holds records whose entry
    /// is not durable. The file may end inside them, so readers must stop there.
    pub(crate) fn uncommitted_position(&self, base: i64) -> Option<u64> {
        let rounds = self.rounds.borrow();
        let mut spans = rounds.iter().map(|round| round.span);
        Some(spans.find(|span| span.segment_base == base)?.position)
    }
}

//! A log's queue of appends that bypass the WAL. This module does no I/O.
//!
//! A large append is written directly to its segment file instead of to the write-ahead log (WAL).
//! The WAL then gets only an *external entry*, which describes the records. They are *uncommitted*
//! until that entry is durable. A *mark* is a WAL entry without records, such as a new log start
//! offset or the start of a leader epoch. It goes through the queue to keep its place among the
//! appends.
//!
//! The log pushes its changes to the back of the queue. The writer takes a *round* of batches from
//! the front, writes them, and *hands them over* to the WAL. A waiter identifies its place in the
//! queue by a count of items, and waits until that many have been handed over.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::io::ErrorKind;
use std::path::PathBuf;

use bytes::Bytes;
use tailwater_shards::sync::Notify;
use tailwater_shards::{Instant, timeout};

use crate::error::StorageError;
use crate::wal::write_queue::{BatchStamp, LogSpan, Mark};
use crate::wal::{WalSeq, WalWait};

/// A record batch that has its offsets and its segment position, and is still in its request frame.
#[derive(Clone)]
pub(crate) struct QueuedBatch {
    pub(crate) body: Bytes,
    pub(crate) span: LogSpan,
    pub(crate) stamp: BatchStamp,
    /// Whether the batch is write-cached (`write.caching`), and so becomes visible as soon as it
    /// survives a process crash.
    pub(crate) is_cached: bool,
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

/// An external entry that is not durable yet.
struct Uncommitted {
    span: LogSpan,
    /// Bytes counted against the limit on pending bytes.
    charge: usize,
    /// Memory that the tail cache cannot evict yet.
    memory_bytes: usize,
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
    /// The number of items that were ever handed to the WAL.
    handed_over: Cell<u64>,
    /// The WAL batch of the last item that was handed over.
    last_wal_seq: Cell<WalSeq>,
    /// Set once items were discarded: the offset at which the log ends on disk. The queue then
    /// stays open and empty.
    discarded_from: Cell<Option<i64>>,
    /// The file that the first item cannot be written to for lack of disk space.
    blocked_on: RefCell<Option<PathBuf>>,
    /// Notified when items are handed over, discarded or blocked.
    changed: Notify,
    uncommitted: RefCell<VecDeque<Uncommitted>>,
    /// Whether the last round was large enough to be written directly. The log then also sends its
    /// medium-sized batches here, while the disk is short of bandwidth.
    pub(crate) was_last_round_large: Cell<bool>,
    /// When the write or fsync in flight began.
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
        }
        is_accepted
    }

    /// Returns the number of items that were ever queued. Waiting for this count waits for all the
    /// items that are in the queue now.
    pub(crate) fn pushed(&self) -> u64 {
        match self.discarded_from.get() {
            // After a discard, no count is ever reached, so every wait ends as discarded.
            Some(_) => u64::MAX,
            None => self.handed_over.get() + self.items.borrow().len() as u64,
        }
    }

    /// Returns the offset from which the log's records have not reached the WAL, if there are any.
    pub(crate) fn first_offset(&self) -> Option<i64> {
        let items = self.items.borrow();
        let first = items.iter().find_map(Queued::batch);
        let queued = first.map(|batch| batch.span.base);
        self.discarded_from.get().or(queued)
    }

    /// Returns the count to [wait](Self::wait) for until the records below `end_offset` are in the
    /// WAL, or `None` if they already are.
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

    /// Returns the leading batches that can share a write. There are none if the first item is a
    /// mark.
    pub(super) fn next_round(&self, limits: RoundLimits) -> Vec<QueuedBatch> {
        let items = self.items.borrow();
        let mut round = Vec::<QueuedBatch>::new();
        let mut bytes = 0;
        for batch in items.iter().map_while(Queued::batch).take(limits.batches) {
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

    /// Removes the first `count` items, and passes them to `push`, which queues them for the WAL.
    pub(super) fn hand_over(&self, count: usize, push: impl FnOnce(Vec<Queued>) -> WalSeq) {
        let items = self.items.borrow_mut().drain(..count).collect();
        self.last_wal_seq.set(push(items));
        self.handed_over.update(|before| before + count as u64);
        self.blocked_on.take();
        self.changed.notify_all();
    }

    /// Discards and returns all items, and rejects later ones. `log_end` is the log end offset.
    pub(super) fn discard(&self, log_end: i64) -> VecDeque<Queued> {
        self.discarded_from
            .set(Some(self.first_offset().unwrap_or(log_end)));
        self.blocked_on.take();
        self.changed.notify_all();
        self.items.take()
    }

    /// Records that the first item cannot be written to `path` until disk space is freed.
    pub(super) fn set_blocked(&self, path: PathBuf) {
        self.blocked_on.replace(Some(path));
        self.changed.notify_all();
    }

    /// Returns what happened to the first `count` items, or `None` if some are still queued.
    fn outcome(&self, count: u64) -> Option<HandOver> {
        if self.handed_over.get() >= count {
            Some(HandOver::Done(self.last_wal_seq.get()))
        } else {
            self.discarded_from.get().map(|_| HandOver::Discarded)
        }
    }

    /// Waits until `count` items have been handed over or the queue was discarded. Like a
    /// [`WalWait`], it wakes its task every [`WalWait::WAKE_INTERVAL`].
    pub(crate) async fn wait(&self, count: u64) -> HandOver {
        loop {
            let changed = self.changed.notified();
            if let Some(outcome) = self.outcome(count) {
                return outcome;
            }
            let _is_due = timeout(WalWait::WAKE_INTERVAL, changed).await;
        }
    }

    /// Waits like [`Self::wait`], but fails while the writer waits for disk space.
    pub(super) async fn wait_unless_blocked(&self, count: u64) -> Result<HandOver, StorageError> {
        loop {
            let changed = self.changed.notified();
            if let Some(outcome) = self.outcome(count) {
                return Ok(outcome);
            }
            if let Some(path) = &*self.blocked_on.borrow() {
                let failed = StorageError::io("cannot write", path);
                return Err(failed(ErrorKind::StorageFull.into()));
            }
            changed.await;
        }
    }

    /// Records that the external entry for `span` is in flight in the WAL.
    pub(super) fn add_uncommitted(&self, span: LogSpan, charge: usize, memory_bytes: usize) {
        self.uncommitted.borrow_mut().push_back(Uncommitted {
            span,
            charge,
            memory_bytes,
        });
    }

    /// Records that the log is durable below `end_offset`. Returns the resources of the external
    /// entry that ends there, if there is one.
    pub(crate) fn commit(&self, end_offset: i64) -> Option<Released> {
        let mut uncommitted = self.uncommitted.borrow_mut();
        let entry = uncommitted.pop_front_if(|entry| entry.span.end <= end_offset)?;
        Some(Released {
            charge: entry.charge,
            memory_bytes: entry.memory_bytes,
        })
    }

    /// Returns the position from which the file of the segment at `base` holds records whose entry
    /// is not durable. The file may end inside them, so readers must stop there.
    pub(crate) fn uncommitted_position(&self, base: i64) -> Option<u64> {
        let uncommitted = self.uncommitted.borrow();
        let mut spans = uncommitted.iter().map(|entry| entry.span);
        Some(spans.find(|span| span.segment_base == base)?.position)
    }
}

//! Tracks the WAL batches that are not durable yet, the contiguous prefixes that are kept, written
//! and durable, and the tasks that wait for them. This module does no I/O.
//!
//! A *WAL batch* is one write to the shard's write-ahead log (WAL), and an *LSN* is a byte position
//! in that log. Several writes and fsyncs are in flight at once, and can complete in any order. The
//! *staging buffer* is a memory-mapped file that holds copies of unwritten WAL batches, so that
//! they survive a process crash. An *extent* is one log's records in a batch, and is *relocated*
//! when it is copied to a newer WAL file.
//!
//! A batch survives a process crash once its write has completed or it is in the staging buffer.
//! Higher layers call both states "written"; here such a batch is *kept*. Each completion sets a
//! flag on its batches, and then the prefixes advance as far as the flags allow:
//!
//! ```text
//!   batch    1         2        3          4        5
//!   state    written   staged   durable    built    written
//!            |-------| written prefix
//!            |--------------------------| kept prefix
//! ```
//!
//! No batch has left the queue here, because batch 1 is not durable yet. Batch 3 is acknowledged as
//! durable only when 1 and 2 are durable too.
//!
//! Besides LSNs, three counters appear here:
//!
//! - A batch's *ID* counts all built batches.
//! - A *sequence number* counts only the batches that come from the write queue, which excludes
//!   relocation and no-op batches. An append gets its batch's sequence number when it is queued,
//!   and callers wait for that number.
//! - A *metadata entry* is a standalone broker's change to its cluster metadata. These entries are
//!   stored in the WAL of shard 0, and have numbers of their own.
//!
//! Invariant: the durable prefix never passes the written prefix, and neither passes a batch that
//! has not reached that state, regardless of the order in which I/O completes.
//!
//! The `mutant::` calls inject deliberate bugs, which only the simulator's self-test enables.

use std::collections::VecDeque;
use std::ops::RangeInclusive;
use std::rc::Rc;
use std::task::Waker;

use smallvec::SmallVec;
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::{Instant, SharedBuf};

use super::cache::BatchMemory;
use super::file::WalFile;
use super::listener::WalListener;
use super::ring::Placement;
use super::write_queue::Relocation;

/// The change to one log that takes effect when a WAL batch completes.
#[derive(Clone)]
pub(crate) struct LogUpdate {
    pub(crate) log: Rc<dyn WalListener>,
    /// The log's new end offset, set only for extents.
    pub(crate) end: Option<i64>,
    /// The new log start offset, set only for a WAL entry that advances it.
    pub(crate) log_start: Option<i64>,
    /// Size of the extent in bytes.
    pub(crate) bytes: u64,
    /// Whether the extent is [unconfirmed](super::unconfirmed), so that the WAL batch alone does
    /// not make it durable.
    pub(crate) is_unconfirmed: bool,
}

/// The new location of a relocated extent, effective once its WAL batch is durable.
pub(crate) struct RelocatedExtent {
    pub(crate) item: Relocation,
    pub(crate) position: u64,
    pub(crate) mem: bytes::Bytes,
    /// The batch memory that `mem` is a slice of.
    pub(crate) memory: BatchMemory,
}

/// A WAL batch that is built but not yet durable.
pub(crate) struct InFlightBatch {
    /// The batch's number among all built batches. Unlike sequence numbers, IDs also count
    /// relocation and no-op batches.
    pub(crate) id: u64,
    /// The WAL sequence number that is reached once this batch and all earlier ones have completed.
    pub(crate) end_seq: u64,
    pub(crate) lsn: u64,
    pub(crate) end_lsn: u64,
    pub(crate) file: Rc<WalFile>,
    pub(crate) log_updates: SmallVec<LogUpdate, 1>,
    pub(crate) relocated: Vec<RelocatedExtent>,
    /// All metadata entries in the batch have numbers below this; 0 if it has none.
    pub(crate) metadata_end: u64,
    /// The encoded batch, kept for the staging buffer until it is written. A batch that began as an
    /// [open batch](super::open_batch) is always staged, and has none.
    pub(crate) unwritten: Option<SharedBuf>,
    /// Whether a caller only needs the batch to survive a process crash.
    pub(crate) wants_staging: bool,
    /// Whether the batch is in the staging buffer.
    pub(crate) staged: bool,
    /// Whether the batch's write has completed.
    pub(crate) written: bool,
    /// Whether an fsync that covers this batch (one submitted after its write completed) is in
    /// flight or done.
    pub(crate) covered: bool,
    pub(crate) durable: bool,
    /// When the batch was built or, later, when its separate fsync began. `None` while it is open.
    pub(crate) io_began: Option<Instant>,
}

impl InFlightBatch {
    /// Creates an [open batch](super::open_batch), for [`Progress::extend_open`] to fill.
    pub(crate) fn open(id: u64, placement: &Placement) -> Self {
        Self {
            id,
            end_seq: 0,
            lsn: placement.lsn,
            end_lsn: placement.lsn,
            file: Rc::clone(&placement.file),
            log_updates: SmallVec::new(),
            relocated: Vec::new(),
            metadata_end: 0,
            unwritten: None,
            wants_staging: true,
            staged: true,
            written: false,
            covered: false,
            durable: false,
            io_began: None,
        }
    }

    fn is_kept(&self) -> bool {
        self.written || self.staged
    }
}

/// The tasks woken by a WAL batch, usually few.
type Wakers = SmallVec<Waker, 8>;

/// Notifications to deliver after the kept or durable prefix advances. They are delivered once
/// the WAL's state is no longer borrowed.
#[derive(Default)]
pub(crate) struct Advance {
    /// The changes of the batches that now survive a process crash.
    pub(crate) kept: SmallVec<LogUpdate, 1>,
    /// The batches that have joined the durable prefix.
    pub(crate) durable: SmallVec<InFlightBatch, 1>,
    pub(crate) wakers: Wakers,
    pub(crate) durable_seq: u64,
}

/// Tasks waiting for a WAL sequence number.
#[derive(Default)]
pub(crate) struct Waiters {
    last_id: u64,
    /// Sorted by sequence number, then by arrival. New waiters almost always go to the back.
    waiting: VecDeque<Waiter>,
}

/// The sort key of a waiter.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct WaiterKey {
    wal_seq: u64,
    id: u64,
}

struct Waiter {
    key: WaiterKey,
    waker: Waker,
}

/// The fsyncs that make a set of written batches durable.
pub(crate) struct PendingSync {
    /// The batches' IDs, in ascending order.
    pub(crate) ids: Vec<u64>,
    pub(crate) files: Vec<Rc<WalFile>>,
}

impl Waiters {
    /// Returns the waiter's index like a binary search: `Err` has the index at which to insert it.
    fn index_of(&self, key: WaiterKey) -> Result<usize, usize> {
        if self.waiting.back().is_none_or(|last| last.key < key) {
            return Err(self.waiting.len());
        }
        self.waiting.binary_search_by_key(&key, |waiter| waiter.key)
    }

    /// Registers a waker, or updates the one registered under `id`. Returns the waiter's ID.
    pub(crate) fn register(&mut self, wal_seq: u64, id: Option<u64>, waker: &Waker) -> u64 {
        let id = id.unwrap_or_else(|| {
            self.last_id += 1;
            self.last_id
        });

        let key = WaiterKey { wal_seq, id };
        match self.index_of(key) {
            Ok(at) => {
                if let Some(waiter) = self.waiting.get_mut(at) {
                    waiter.waker.clone_from(waker);
                }
            }
            Err(at) => {
                let waker = waker.clone();
                if at == self.waiting.len() {
                    self.waiting.push_back(Waiter { key, waker })
                } else {
                    self.waiting.insert(at, Waiter { key, waker })
                }
            }
        }
        id
    }

    /// Removes a waiter, if it is still registered.
    pub(crate) fn forget(&mut self, wal_seq: u64, id: u64) {
        // Fast path: usually the waiter has already been woken and removed, with all earlier ones.
        let first = self.waiting.front();
        if first.is_none_or(|first| first.key.wal_seq > wal_seq) {
            return;
        }

        if let Ok(at) = self.index_of(WaiterKey { wal_seq, id }) {
            self.waiting.remove(at);
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Removes the waiters up to `wal_seq`, and adds their wakers to `into`.
    fn take_upto(&mut self, wal_seq: u64, into: &mut Wakers) {
        while let Some(first) = self
            .waiting
            .pop_front_if(|first| first.key.wal_seq <= wal_seq)
        {
            into.push(first.waker);
        }
    }
}

/// The state of a WAL's batches between being built and being durable.
#[derive(Default)]
pub(crate) struct Progress {
    /// Batches in LSN order. They are removed from the front once durable.
    batches: VecDeque<InFlightBatch>,
    /// Number of leading batches that survive a process crash.
    kept_prefix: usize,
    /// Number of leading batches whose writes have completed. Never exceeds `kept_prefix`.
    written_prefix: usize,
    /// The sequence number up to which all appends survive a process crash.
    pub(crate) kept_seq: u64,
    /// The sequence number up to which all appends are durable.
    pub(crate) durable_seq: u64,
    pub(crate) durable_lsn: u64,
    /// This process has made the metadata entries below this number durable.
    pub(crate) durable_metadata_end: u64,
    /// Batches up to this ID are fsynced as soon as they are written.
    pub(crate) sync_wanted_upto_id: u64,
    /// The ID of the last batch built.
    last_id: u64,
    pub(crate) kept_waiters: Waiters,
    pub(crate) durable_waiters: Waiters,
}

impl std::fmt::Debug for Progress {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let batch = |batch: &InFlightBatch| {
            (
                batch.id,
                batch.end_seq,
                batch.written,
                batch.covered,
                batch.durable,
            )
        };
        let batches: Vec<_> = self.batches.iter().map(batch).collect();
        f.debug_struct("Progress")
            .field("in_flight_batches", &batches)
            .field("written", &self.kept_seq)
            .field("durable", &self.durable_seq)
            .field("durable_lsn", &self.durable_lsn)
            .field("sync_wanted", &self.sync_wanted_upto_id)
            .finish()
    }
}

impl Progress {
    /// Creates the state of a WAL that is durable up to `durable_lsn` and has nothing in flight.
    pub(crate) fn from_lsn(durable_lsn: u64) -> Self {
        Self {
            durable_lsn,
            ..Self::default()
        }
    }

    pub(crate) fn allocate_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    pub(crate) fn last_id(&self) -> u64 {
        self.last_id
    }

    pub(crate) fn push(&mut self, batch: InFlightBatch) {
        if let Some(last) = self.batches.back() {
            assert!(
                batch.id > last.id && batch.lsn >= last.end_lsn,
                "WAL batches must be built in LSN order"
            );
        }
        self.batches.push_back(batch);
    }

    /// Returns whether all built batches are durable.
    pub(crate) fn is_all_durable(&self) -> bool {
        self.batches.is_empty()
    }

    /// Returns the LSN of the first batch whose write has not completed. Data from there on may
    /// exist only in memory.
    pub(crate) fn unwritten_lsn(&self) -> Option<u64> {
        self.batches.get(self.written_prefix).map(|batch| batch.lsn)
    }

    /// Returns the LSN distance from the first unwritten batch to the end of the last batch.
    pub(crate) fn unwritten_bytes(&self) -> u64 {
        let Some(first_lsn) = self.unwritten_lsn() else {
            return 0;
        };
        self.batches
            .back()
            .map_or(0, |last| last.end_lsn - first_lsn)
    }

    /// Returns when the oldest write or fsync that has not completed began.
    pub(crate) fn oldest_io_began(&self) -> Option<Instant> {
        // A written batch whose fsync has not been submitted is not waiting for the disk.
        let in_flight =
            |batch: &&InFlightBatch| !batch.written || (batch.covered && !batch.durable);
        let batches = self.batches.iter().filter(in_flight);
        batches.filter_map(|batch| batch.io_began).min()
    }

    /// Returns the changes to the logs in the last batch built.
    pub(crate) fn last_log_updates(&self) -> &[LogUpdate] {
        self.batches.back().map_or(&[], |batch| &batch.log_updates)
    }

    /// Returns whether a caller is waiting for a batch to survive a process crash.
    pub(crate) fn wants_staging(&self) -> bool {
        let mut waiting = self.batches.range(self.kept_prefix..);
        !self.kept_waiters.is_empty() || waiting.any(|batch| batch.wants_staging)
    }

    /// Returns whether the batch `id` needs an fsync for which no caller waits, because it was
    /// acknowledged from the staging buffer.
    pub(crate) fn is_fsync_unawaited(&self, id: u64) -> bool {
        let index = self.batches.partition_point(|batch| batch.id < id);
        let is_staged = self.batches.get(index).is_some_and(|batch| batch.staged);
        is_staged && id <= self.sync_wanted_upto_id && self.durable_waiters.is_empty()
    }

    /// Returns whether all built batches survive a process crash.
    pub(crate) fn is_all_kept(&self) -> bool {
        self.kept_prefix == self.batches.len()
    }

    /// Records that the open batch has grown by appends that are staged. All earlier batches must
    /// be kept.
    pub(crate) fn extend_open(
        &mut self,
        end_seq: u64,
        end_lsn: u64,
        log_updates: SmallVec<LogUpdate, 1>,
    ) -> Advance {
        let batch = self.batches.back_mut().expect("a batch is open");
        batch.end_seq = end_seq;
        batch.end_lsn = end_lsn;

        // Consecutive updates of one log become durable as one.
        for update in &log_updates {
            match batch.log_updates.last_mut() {
                Some(last) if Rc::ptr_eq(&last.log, &update.log) => {
                    last.end = update.end;
                    last.bytes += update.bytes;
                }
                _ => batch.log_updates.push(update.clone()),
            }
        }

        assert!(self.kept_prefix + 1 >= self.batches.len());
        self.kept_prefix = self.batches.len();
        self.kept_seq = end_seq;
        let mut advance = self.advance();
        advance.kept = log_updates;
        advance
    }

    /// Records that the open batch is closed, and waits for its write from now on.
    pub(crate) fn close_open(&mut self, now: Instant) {
        let batch = self.batches.back_mut().expect("a batch is open");
        batch.io_began = Some(now);
    }

    /// Copies batches to the staging buffer with `put`, in order, until one does not fit. `put`
    /// receives the LSN of the first unwritten batch, which it must not overwrite, followed by the
    /// LSN and bytes of the batch to copy.
    pub(crate) fn stage(&mut self, put: impl Fn(u64, u64, &[u8]) -> bool) -> Advance {
        let Some(unwritten_lsn) = self.unwritten_lsn() else {
            return Advance::default();
        };
        for batch in self.batches.range_mut(self.kept_prefix..) {
            // A batch whose write has completed out of order needs no copy.
            let Some(bytes) = &batch.unwritten else {
                continue;
            };
            if !put(unwritten_lsn, batch.lsn, bytes) {
                break;
            }
            batch.staged = true;
        }
        self.advance()
    }

    /// Returns whether all batches in `file` are durable.
    pub(crate) fn is_all_durable_in(&self, file: &Rc<WalFile>) -> bool {
        !self
            .batches
            .iter()
            .any(|batch| Rc::ptr_eq(&batch.file, file))
    }

    /// Returns whether the durable prefix extends into `file`, or the file has no batch in flight.
    pub(crate) fn durable_prefix_reaches(&self, file: &Rc<WalFile>) -> bool {
        self.durable_lsn > file.start_lsn.get() || self.is_all_durable_in(file)
    }

    /// Returns whether some batch has no fsync requested yet.
    pub(crate) fn has_deferred_fsync(&self) -> bool {
        self.batches
            .iter()
            .any(|batch| batch.id > self.sync_wanted_upto_id)
    }

    /// Records that the write of these batches has completed, and with `durable` their fsync too.
    pub(crate) fn record_written(&mut self, ids: RangeInclusive<u64>, durable: bool) -> Advance {
        let first = self
            .batches
            .partition_point(|batch| batch.id < *ids.start());
        if durable && mutant::is_injected(Mutant::DsyncCoversEarlierWrites) {
            for batch in self.batches.range_mut(..first) {
                let is_unsynced = batch.written && !batch.covered && batch.file.has_dsync();
                batch.covered |= is_unsynced;
                batch.durable |= is_unsynced;
            }
        }

        let candidates = self.batches.range_mut(first..);
        for batch in candidates.take_while(|batch| batch.id <= *ids.end()) {
            batch.written = true;
            batch.unwritten = None;
            batch.covered |= durable;
            batch.durable |= durable;
        }
        self.advance()
    }

    /// Marks the written batches that an fsync submitted now covers. Returns `None` if no batch up
    /// to `for_id` needs one.
    pub(crate) fn begin_sync(&mut self, for_id: u64, now: Instant) -> Option<PendingSync> {
        // Find the files of the batches that need the fsync.
        let mut files: Vec<Rc<WalFile>> = Vec::new();
        let wanted = |batch: &&InFlightBatch| batch.id <= for_id && batch.written && !batch.covered;
        for batch in self.batches.iter().filter(wanted) {
            if !files.iter().any(|file| Rc::ptr_eq(file, &batch.file)) {
                files.push(Rc::clone(&batch.file));
            }
        }

        if files.is_empty() {
            return None;
        }

        // An fsync of those files also covers their later batches that are already written.
        let mut ids = Vec::new();
        for batch in self
            .batches
            .iter_mut()
            .filter(|batch| batch.written && !batch.covered)
        {
            if files.iter().any(|file| Rc::ptr_eq(file, &batch.file)) {
                batch.covered = true;
                batch.io_began = Some(now);
                ids.push(batch.id);
            }
        }
        Some(PendingSync { ids, files })
    }

    /// Records that the fsync for these batches has completed.
    pub(crate) fn end_sync(&mut self, ids: &[u64]) -> Advance {
        if mutant::is_injected(Mutant::SyncCoversLaterWrites) {
            for batch in &mut self.batches {
                batch.durable |= batch.written;
            }
        }

        let batches = self.batches.iter_mut();
        for batch in batches.filter(|batch| ids.binary_search(&batch.id).is_ok()) {
            assert!(batch.written && batch.covered);
            batch.durable = true;
        }
        self.advance()
    }

    /// Advances the prefixes over the batches that have completed, and returns the notifications to
    /// deliver.
    fn advance(&mut self) -> Advance {
        let mut advance = Advance::default();

        while let Some(batch) = self.batches.get_mut(self.kept_prefix) {
            if !batch.is_kept() {
                break;
            }
            self.kept_prefix += 1;
            self.kept_seq = batch.end_seq;
            advance.kept.extend(batch.log_updates.iter().cloned());
        }

        let on_disk = |batch: &InFlightBatch| batch.written;
        while self.batches.get(self.written_prefix).is_some_and(on_disk) {
            self.written_prefix += 1;
        }

        // Durable batches leave the queue, which shifts the other two prefixes.
        while self.batches.front().is_some_and(|batch| batch.durable) {
            let batch = self
                .batches
                .pop_front()
                .expect("front element was just checked");
            assert!(
                self.written_prefix > 0,
                "a durable batch must have been written"
            );
            self.written_prefix -= 1;
            self.kept_prefix -= 1;
            self.durable_seq = batch.end_seq;
            self.durable_lsn = batch.end_lsn;
            self.durable_metadata_end = self.durable_metadata_end.max(batch.metadata_end);
            advance.durable.push(batch);
        }

        self.kept_waiters
            .take_upto(self.kept_seq, &mut advance.wakers);
        self.durable_waiters
            .take_upto(self.durable_seq, &mut advance.wakers);
        advance.durable_seq = self.durable_seq;
        advance
    }

    /// Requests an fsync of the batch that completes this sequence number, if it is built. Returns
    /// the batch's ID.
    pub(crate) fn want_sync_of(&mut self, wal_seq: u64) -> Option<u64> {
        let batch = self.batches.iter().find(|batch| batch.end_seq >= wal_seq)?;
        let id = batch.id;
        self.sync_wanted_upto_id = self.sync_wanted_upto_id.max(id);
        Some(id)
    }

    /// Drops all batches at shutdown, and returns the wakers of the remaining waiters.
    pub(crate) fn clear(&mut self) -> Vec<Waker> {
        self.batches.clear();
        self.written_prefix = 0;
        self.kept_prefix = 0;
        self.wakers().collect()
    }

    /// Returns the wakers of all waiting tasks.
    pub(crate) fn wakers(&self) -> impl Iterator<Item = Waker> {
        let all = self
            .kept_waiters
            .waiting
            .iter()
            .chain(&self.durable_waiters.waiting);
        all.map(|waiter| waiter.waker.clone())
    }

    pub(crate) fn check_invariants(&self) {
        assert!(self.durable_seq <= self.kept_seq);
        assert!(self.written_prefix <= self.kept_prefix && self.kept_prefix <= self.batches.len());
        for (index, batch) in self.batches.iter().enumerate() {
            assert!(batch.written || !batch.durable);
            assert!(batch.is_kept() || batch.unwritten.is_some());
            assert!(!batch.written || batch.unwritten.is_none());
            assert!(index >= self.written_prefix || batch.written);
            assert!(index >= self.kept_prefix || batch.is_kept());
        }
        assert!(self.batches.front().is_none_or(|batch| !batch.durable));
    }
}

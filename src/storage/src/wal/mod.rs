//! A shard's write-ahead log, shared by all its partitions.
//!
//! The WAL owns the order of appends, the WAL batches and their progress, the ring of files, and the tail cache, which
//! reuses the batches' memory. It sees a log only as a [`listener`] to notify of extent locations and offset changes,
//! and knows nothing about segment files or the contents of checkpoints.
//!
//! Write path: [`write_queue`] holds the data in its request frame, [`batch`] copies it once into a WAL batch when the
//! [`flusher`] decides to, [`writer`] writes and fsyncs it, and [`progress`] advances the written and durable
//! positions.

mod cache;
pub(crate) mod commit;
pub(crate) mod file;
mod flusher;
pub(crate) mod format;
pub(crate) mod gather;
mod keeper;
mod outgoing;
mod progress;
mod reached;
pub(crate) mod reader;
pub(crate) mod ring;
mod spacing;
pub(crate) mod staging;
pub(crate) mod tenant;
mod times;
pub(crate) mod witness;

use std::cell::{Cell, RefCell};
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use tailwater_shards::planted::{self, Planted};
use tailwater_shards::poll_began;
use tailwater_shards::sync::Notify;
use uuid::Uuid;

use self::cache::TailCache;
use self::file::{Fill, WalFile, WalName};
use self::gather::{CarryItem, Gather, Item, Need};
use self::outgoing::Outbox;
use self::progress::Progress;
pub use self::reached::Reached;
use self::ring::Ring;
use self::staging::{Staging, StagingPlace};
pub use self::times::CommitTimes;
use self::times::Times;
use self::witness::Witness;
use crate::config::StorageConfig;
use crate::error::StorageError;
use crate::ids::Generation;

/// Sequence number of a WAL batch, used to wait for an append. Within a shard, sequence numbers follow append order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ticket(pub(crate) u64);

/// The position of a WAL stream before this process writes its first batch.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct StreamStart {
    pub(crate) next_seq: u64,
    pub(crate) next_lsn: u64,
    /// LSN and header checksum of the previous batch, if there is one.
    pub(crate) before: Option<(u64, u32)>,
    pub(crate) durable_lsn: u64,
}

/// A shard's WAL.
pub(crate) struct Wal {
    pub(crate) generation: Generation,
    pub(crate) shard: u16,
    cluster_id: Uuid,
    dir: PathBuf,
    pub(crate) limits: Limits,
    gather: RefCell<Gather>,
    progress: RefCell<Progress>,
    times: Times,
    ring: RefCell<Ring>,
    tail_cache: RefCell<TailCache>,
    witness: Witness,
    staging: Option<Staging>,
    outbox: Outbox,
    turns: Turns,
    chain: Cell<ChainState>,
    /// Number of the last durable checkpoint. Every batch header records it, so that recovery can distinguish a torn
    /// checkpoint from a corrupt one.
    checkpoint: Cell<u64>,
    metadata_next: Cell<u64>,
    stopping: Cell<bool>,
    stopped: Cell<bool>,
    room_waits: Cell<u64>,
    pub(crate) bells: Bells,
}

/// Notifications that wake the WAL's tasks and their waiters.
#[derive(Default)]
pub(crate) struct Bells {
    /// Wakes the flusher: an item was queued, a write slot or file is free, or shutdown began.
    work: Notify,
    /// Wakes the writer tasks.
    leave: Notify,
    /// Wakes the task that prepares WAL files.
    keep: Notify,
    /// Wakes appenders that are waiting for queue capacity.
    room: Notify,
    /// Wakes the fsync timer for write-cached data.
    cached: Notify,
    /// Wakes the segment flush task: files must be freed, a log has much unflushed data, or a log start offset has
    /// advanced.
    pub(crate) behind: Notify,
    /// Wakes the task that periodically wakes waiters.
    waiting: Notify,
    /// Signals to shutdown that the flusher has stopped.
    ended: Notify,
    /// Signals that appends are blocked on a free file, for tasks that must not wait for one.
    starving: Notify,
    /// Whether the segment flush task does not need a wakeup each time a batch becomes durable.
    pub(crate) behind_rests: Cell<bool>,
}

/// State that decides which batches get WAL space when it is scarce.
#[derive(Default)]
struct Turns {
    /// Whether the last batch held relocations. Relocations and appends alternate when both are queued.
    carried_last: Cell<bool>,
    /// A checkpoint is waiting for the batches up to this sequence number.
    drain_upto: Cell<u64>,
    /// Batches up to this sequence number do not wait for a new file when the disk has no space for one. They are
    /// metadata and log start changes, which free space, and everything queued before those.
    through_upto: Cell<u64>,
    /// Whether the next pending batch does not fit in the ring.
    starved: Cell<bool>,
}

/// The configured limits, adjusted to fit each other and the WAL file size.
pub(crate) struct Limits {
    commit_bytes_max: usize,
    commits_in_flight_max: usize,
    pub(crate) pending_bytes_max: usize,
    /// Maximum size of an appended record batch.
    pub(crate) body_bytes_max: usize,
    idle_cover: Duration,
    witness_interval: Duration,
}

impl Limits {
    fn of(config: &StorageConfig) -> Self {
        let body_bytes_max = config.batch_bytes_max();
        Self {
            commit_bytes_max: config.commit_bytes_max.min(body_bytes_max),
            commits_in_flight_max: config.commits_in_flight_max.max(1),
            // The queue must fit in the file that is reserved for draining it.
            pending_bytes_max: config
                .pending_bytes_max
                .min(body_bytes_max / file::usize_of(ring::FREEING_PART))
                .max(1),
            idle_cover: Duration::from_millis(config.idle_cover_ms),
            witness_interval: Duration::from_millis(config.witness_interval_ms),
            body_bytes_max,
        }
    }
}

#[derive(Debug, Clone, Copy)]
struct ChainState {
    before: Option<(u64, u32)>,
    /// End LSN of the last batch other than a no-op batch.
    last_end_lsn: u64,
    /// The `durable_lsn` in the header of the last batch built.
    told_durable_lsn: u64,
    told_checkpoint: u64,
    last_completes: u64,
}

impl Wal {
    /// Creates the shard's first WAL file of this generation and starts the WAL's tasks.
    pub(crate) async fn start(
        config: &StorageConfig,
        cluster_id: Uuid,
        generation: Generation,
        shard: u16,
        start: StreamStart,
        metadata_next: u64,
        staging: Option<StagingPlace>,
    ) -> Result<Rc<Self>, StorageError> {
        let dir = config.wal_path();
        let name = WalName {
            generation,
            shard,
            seq: start.next_seq,
        };
        let key = (generation, shard);
        let witness = Witness::new(&dir, cluster_id, key, start.durable_lsn);
        let first = first_file(config, cluster_id, name, start.next_lsn);
        let staging = make_staging(staging, shard, config.staging_ring_bytes());
        let (first, staging) = futures_util::future::join(first, staging).await;
        let first = first?;
        let ring = Ring::new(config, first);
        let wal = Rc::new(Self {
            generation,
            shard,
            cluster_id,
            dir,
            limits: Limits::of(config),
            gather: RefCell::default(),
            progress: RefCell::new(Progress::from_lsn(start.durable_lsn)),
            times: Times::default(),
            ring: RefCell::new(ring),
            tail_cache: RefCell::new(TailCache::new(config.tail_cache_bytes())),
            witness,
            staging,
            outbox: Outbox::new(),
            turns: Turns::default(),
            chain: Cell::new(ChainState {
                before: start.before,
                last_end_lsn: start.durable_lsn,
                told_durable_lsn: 0,
                told_checkpoint: 0,
                last_completes: 0,
            }),
            checkpoint: Cell::new(0),
            metadata_next: Cell::new(metadata_next),
            stopping: Cell::new(false),
            stopped: Cell::new(false),
            room_waits: Cell::new(0),
            bells: Bells::default(),
        });
        wal.spawn_tasks();
        Ok(wal)
    }

    /// Queues an item, fixing its order. With `cached`, the item is visible once it survives a process crash, and its
    /// fsync may be deferred by that long. With `None` or zero, its WAL batch is fsynced immediately.
    pub(crate) fn push(&self, item: Item, cached: Option<Duration>) -> Ticket {
        let need = Need {
            urgent: cached.is_none_or(|delay| delay.is_zero()),
            cached: cached.is_some(),
        };
        let may_delete = matches!(item, Item::Metadata { .. } | Item::Mark { .. });
        let seq = self
            .gather
            .borrow_mut()
            .push(item, need, self.limits.commit_bytes_max);
        let cached = planted::twist(Planted::CachedNeverFlushed, cached, |_| None);
        if let Some(delay) = cached.filter(|delay| !delay.is_zero()) {
            let due = poll_began() + delay;
            if self
                .outbox
                .cached_due
                .get()
                .is_none_or(|earlier| due < earlier)
            {
                self.outbox.cached_due.set(Some(due));
                self.bells.cached.notify_one();
            }
        }
        if may_delete {
            self.turns.through_upto.set(seq);
        }
        self.bells.work.notify_one();
        Ticket(seq)
    }

    pub(crate) fn push_metadata(&self, body: Bytes) -> Ticket {
        let number = self.metadata_next.get();
        self.metadata_next.set(number + 1);
        self.push(Item::Metadata { number, body }, None)
    }

    /// Returns the number of the next metadata entry.
    pub(crate) fn metadata_next(&self) -> u64 {
        self.metadata_next.get()
    }

    /// Returns the sequence number of the last log start change or metadata entry, or `None` if it is durable. A full
    /// disk does not block that batch.
    pub(crate) fn ticket_of_marks(&self) -> Option<Ticket> {
        let last = self.turns.through_upto.get();
        (last > self.progress.borrow().durable_ticket).then_some(Ticket(last))
    }

    /// Like [`Self::ticket_of_marks`], but returns `None` once the metadata entries below `end` are durable.
    pub(crate) fn ticket_of_metadata(&self, end: u64) -> Option<Ticket> {
        let is_owed = self.progress.borrow().durable_metadata_end < end;
        self.ticket_of_marks().filter(|_| is_owed)
    }

    pub(crate) fn push_carries(&self, items: Vec<CarryItem>) {
        let mut gather = self.gather.borrow_mut();
        items.into_iter().for_each(|item| gather.push_carry(item));
        drop(gather);
        self.bells.work.notify_one();
    }

    /// Returns the sequence number that covers everything appended so far.
    pub(crate) fn last_ticket(&self) -> Ticket {
        Ticket(self.gather.borrow().last_seq())
    }

    /// Returns the end LSN of the last batch built.
    pub(crate) fn end_lsn(&self) -> u64 {
        self.ring.borrow().end_lsn()
    }

    /// Records that a checkpoint is durable, so that later batch headers reference it.
    pub(crate) fn set_checkpoint(&self, number: u64) {
        self.checkpoint.set(number);
        self.bells.work.notify_one();
    }

    /// Returns the LSN below which all batches are durable.
    pub(crate) fn durable_lsn(&self) -> u64 {
        self.progress.borrow().durable_lsn
    }

    /// Waits until this batch and all earlier ones survive a process crash, by being staged or written.
    pub(crate) fn written(self: &Rc<Self>, ticket: Ticket) -> Reached {
        self.stage_upto(ticket);
        Reached::new(self, ticket, false)
    }

    /// Waits until this batch and all earlier ones are durable, forcing an fsync of write-cached data.
    pub(crate) fn durable(self: &Rc<Self>, ticket: Ticket) -> Reached {
        self.want_durable(ticket);
        Reached::new(self, ticket, true)
    }

    /// Returns when the batch was built, written and made durable.
    pub(crate) fn times_of(&self, ticket: Ticket) -> CommitTimes {
        self.times.of(ticket.0)
    }

    /// Waits until the write queue is below its limit, or `refused` reports that appends are rejected anyway. Counts
    /// each wait.
    pub(crate) async fn has_room(&self, refused: impl Fn() -> bool) {
        let is_full = || self.is_pending_full() && !refused();
        if !is_full() {
            return;
        }
        self.room_waits.set(self.room_waits.get() + 1);
        loop {
            let freed = self.bells.room.notified();
            if !is_full() || self.stopped.get() {
                return;
            }
            freed.await;
        }
    }

    /// Returns whether the write queue is at its limit.
    pub(crate) fn is_pending_full(&self) -> bool {
        self.gather.borrow().bytes() >= self.limits.pending_bytes_max
    }

    pub(crate) fn room_waits(&self) -> u64 {
        self.room_waits.get()
    }

    /// Returns the size of a regular WAL file.
    pub(crate) fn file_bytes(&self) -> u64 {
        self.ring.borrow().file_bytes
    }

    /// Returns whether the files reserved for freeing WAL space are all available.
    pub(crate) fn has_reserve(&self) -> bool {
        self.ring.borrow().spare() >= ring::KEEP_FOR_FREEING
    }

    pub(crate) fn used_percent(&self) -> u64 {
        self.ring.borrow().used_percent()
    }

    pub(crate) fn oldest_file(&self) -> Option<Rc<WalFile>> {
        self.ring.borrow().oldest()
    }

    pub(crate) fn replay_lsn(&self) -> u64 {
        self.ring.borrow().replay_lsn()
    }

    pub(crate) fn replay_lsn_without_oldest(&self) -> u64 {
        self.ring.borrow().replay_lsn_without_oldest()
    }

    /// Frees the oldest file. Its data must be durable elsewhere, and a durable checkpoint must record that.
    pub(crate) fn free_oldest(&self) {
        self.ring.borrow_mut().free_oldest();
        self.bells.keep.notify_one();
        self.bells.work.notify_one();
    }

    /// Lets already accepted appends use the space reserved for deletions. Called when new appends start being
    /// rejected.
    pub(crate) fn let_through(&self) {
        self.turns.through_upto.set(self.last_ticket().0);
        self.bells.room.notify_all();
        self.bells.work.notify_one();
    }

    /// Makes everything appended so far durable, for a checkpoint. May use WAL space that is reserved for freeing
    /// files.
    pub(crate) async fn drain(self: &Rc<Self>) -> Result<(), StorageError> {
        let ticket = self.last_ticket();
        self.turns
            .drain_upto
            .set(self.turns.drain_upto.get().max(ticket.0));
        self.bells.work.notify_one();
        self.durable(ticket).await
    }

    /// Waits until everything appended so far is durable. Returns `false` early if appends block on a free WAL file,
    /// since only freeing one can then make progress.
    pub(crate) async fn durable_unless_starved(self: &Rc<Self>) -> Result<bool, StorageError> {
        let mut durable = std::pin::pin!(self.durable(self.last_ticket()));
        loop {
            let starving = self.bells.starving.notified();
            if self.turns.starved.get() {
                return Ok(false);
            }
            let starving = std::pin::pin!(starving);
            match futures_util::future::select(durable.as_mut(), starving).await {
                futures_util::future::Either::Left((result, _)) => return result.map(|()| true),
                futures_util::future::Either::Right(_) => {}
            }
        }
    }

    /// Returns whether all batches in `file` are durable. If not, starts an fsync of write-cached data.
    pub(crate) fn settle(&self, file: &Rc<WalFile>) -> bool {
        let settled = self.progress.borrow().is_settled_in(file);
        if !settled {
            self.sync_everything();
        }
        settled
    }

    /// Allows or forbids new WAL files, according to the disk reserve.
    pub(crate) fn set_growth_stopped(&self, stopped: bool) {
        self.ring.borrow_mut().set_growth_stopped(stopped);
        self.bells.keep.notify_one();
        self.bells.work.notify_one();
    }

    /// Writes and fsyncs all queued items, then stops the WAL. Nothing may be appended afterwards.
    pub(crate) async fn shutdown(&self) {
        self.stopping.set(true);
        self.gather.borrow_mut().make_urgent(u64::MAX);
        self.bells.work.notify_one();
        self.sync_everything();
        while !self.stopped.get() {
            let ended = self.bells.ended.notified();
            if self.stopped.get() {
                break;
            }
            ended.await;
        }
        self.bells.keep.notify_one();
        self.bells.cached.notify_one();
        self.bells.behind.notify_all();
        let files: Vec<_> = self.ring.borrow().files().cloned().collect();
        for file in files {
            file.close().await;
        }
        self.witness.close().await;
        if let Some(staging) = &self.staging {
            staging.remove().await;
        }
        self.tail_cache.borrow_mut().clear();
        self.gather.borrow_mut().clear();
        let wakers = self.progress.borrow_mut().clear();
        wakers.into_iter().for_each(std::task::Waker::wake);
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.stopping.get()
    }

    /// Sets how much of the tail cache's budget is lent out.
    pub(crate) fn lend_tail_cache(&self, bytes: usize) {
        // No need to evict now: the cache only grows with the next batch, which also shrinks it.
        self.tail_cache.borrow_mut().lend(bytes);
    }

    /// Returns the tail cache's memory usage in bytes.
    pub(crate) fn cached_bytes(&self) -> usize {
        self.tail_cache.borrow().bytes()
    }

    /// Returns the queued bytes that are not yet in a WAL batch.
    pub(crate) fn pending_bytes(&self) -> usize {
        self.gather.borrow().bytes()
    }

    /// Returns the limit on unwritten bytes behind a slow write. At the limit, no further batch is built.
    pub(crate) fn ahead_bytes_max(&self) -> usize {
        2 * self.limits.commits_in_flight_max * self.limits.commit_bytes_max
    }

    /// Returns the maximum tail cache memory used by unwritten batches. The last batch may be as large as a WAL file.
    pub(crate) fn unwritten_bytes_max(&self) -> usize {
        let last = file::usize_of(self.ring.borrow().file_bytes);
        cache::cost_max(self.ahead_bytes_max()) + cache::cost_of_one(last)
    }

    pub(crate) fn is_staged(&self) -> bool {
        self.staging.is_some()
    }

    pub(crate) fn check_invariants(&self) {
        self.progress.borrow().check_invariants();
        self.ring.borrow().check_invariants();
        self.tail_cache.borrow().check_invariants();
        assert!(self.outbox.in_flight.get() <= self.limits.commits_in_flight_max);
    }
}

async fn make_staging(place: Option<StagingPlace>, shard: u16, bytes: usize) -> Option<Staging> {
    Staging::create(&place.filter(|_| bytes > 0)?, shard, bytes).await
}

/// Minimum size of the first WAL file on a full disk, enough to log deletions.
const FIRST_FILE_BYTES_MIN: u64 = 64 << 10;

/// Creates the generation's first WAL file, halving its size until it fits on the disk. On a full disk appends are
/// rejected, but reads and deletions must still work.
async fn first_file(
    config: &StorageConfig,
    cluster_id: Uuid,
    name: WalName,
    start_lsn: u64,
) -> Result<Rc<WalFile>, StorageError> {
    let dir = config.wal_path();
    let mut bytes = config.wal_first_bytes();
    loop {
        match WalFile::create(&dir, name, cluster_id, (bytes, Fill::Begun), start_lsn).await {
            Err(error) if error.is_no_space() && bytes > FIRST_FILE_BYTES_MIN => {
                tracing::warn!(%error, bytes, "not enough disk space for the first WAL file; retrying with a smaller size");
                bytes = (bytes / 2).next_multiple_of(crate::config::BLOCK);
                bytes = bytes.max(FIRST_FILE_BYTES_MIN);
            }
            made => return made,
        }
    }
}

impl std::fmt::Debug for Wal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Wal")
            .field("ring", &self.ring.borrow())
            .field("queued_bytes", &self.gather.borrow().bytes())
            .field("last_wal_seq", &self.last_ticket())
            .field("progress", &self.progress.borrow())
            .field("in_flight", &self.outbox.in_flight.get())
            .field("drain_upto", &self.turns.drain_upto.get())
            .field("starved", &self.turns.starved.get())
            .field("cached_due", &self.outbox.cached_due.get())
            .finish()
    }
}

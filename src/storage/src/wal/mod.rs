//! The write-ahead log of a shard: one for all its partitions.
//!
//! Owns the order of appends, the commits and how far they have come, the ring of files and the
//! tail cache (whose memory is that of the commits). Knows a log only as a [`tenant`] to be told: where a
//! run lies, that an end has moved. Segments and checkpoints are not its business.
//!
//! The way of a byte: [`gather`] holds it in its request's frame, [`commit`] copies it once into
//! the commit when [`flusher`] says so, [`outgoing`] writes and syncs, [`progress`] moves the ends.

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

/// The number of a commit: what an append waits for. Tickets of one shard are ordered as its
/// appends are.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ticket(pub(crate) u64);

/// Where the stream of a WAL stands before its first commit of this process.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct StreamStart {
    pub(crate) next_seq: u64,
    pub(crate) next_lsn: u64,
    /// The commit before, if there is one.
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
    /// The number of the checkpoint that counts, which every commit names: so a start can tell a
    /// checkpoint that was torn when it was written from one that has rotted since.
    checkpoint: Cell<u64>,
    metadata_next: Cell<u64>,
    stopping: Cell<bool>,
    stopped: Cell<bool>,
    room_waits: Cell<u64>,
    pub(crate) bells: Bells,
}

/// What the WAL's tasks, and those that wait for them, are woken with.
#[derive(Default)]
pub(crate) struct Bells {
    /// For the flusher: something was gathered, a slot or a file is free, or it shall stop.
    work: Notify,
    /// For the tasks that write.
    leave: Notify,
    /// For the ring's keeper.
    keep: Notify,
    /// For those who wait for room.
    room: Notify,
    /// For the timer of write-cached bytes.
    cached: Notify,
    /// For write-behind: files are to be freed, a log has much outstanding, or a log start has moved.
    pub(crate) behind: Notify,
    /// For the task that reminds those who wait for a commit.
    waiting: Notify,
    /// For shutdown: the flusher has ended.
    ended: Notify,
    /// For those who must not wait for a file to be freed.
    starving: Notify,
    /// Write-behind need not be rung whenever something has become durable.
    pub(crate) behind_rests: Cell<bool>,
}

/// Which commits get a place in the ring when places are short.
#[derive(Default)]
struct Turns {
    /// Carries and lists take turns when both wait.
    carried_last: Cell<bool>,
    /// A checkpoint waits for what was appended up to this ticket.
    drain_upto: Cell<u64>,
    /// Up to this ticket nothing waits for a new file on a disk that has no room for one:
    /// metadata and log starts, since they delete, and what came before them.
    through_upto: Cell<u64>,
    /// What was gathered finds no place in the ring.
    starved: Cell<bool>,
}

/// The configuration's bounds, made to fit each other and the files.
pub(crate) struct Limits {
    commit_bytes_max: usize,
    commits_in_flight_max: usize,
    pub(crate) pending_bytes_max: usize,
    /// The largest batch that an append may bring.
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
            // What waits has to fit the file that is kept for draining it.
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
    /// The end of the last commit that somebody may wait for.
    last_end_lsn: u64,
    /// The `durable_lsn` of the last commit built.
    told_durable_lsn: u64,
    told_checkpoint: u64,
    last_completes: u64,
}

impl Wal {
    /// Makes the first file of this start on this shard and begins its stream.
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

    /// Fixes an item's place in the order. `cached`: it is visible once it outlives the process, and
    /// may stay unsynced so long; without, or if that is no time, its commit is synced at once.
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

    /// The number that the next metadata entry will have.
    pub(crate) fn metadata_next(&self) -> u64 {
        self.metadata_next.get()
    }

    /// The ticket of the last log start or entry of metadata, while it is not durable. A full disk does not
    /// hold it up.
    pub(crate) fn ticket_of_marks(&self) -> Option<Ticket> {
        let last = self.turns.through_upto.get();
        (last > self.progress.borrow().durable_ticket).then_some(Ticket(last))
    }

    /// The same, while the metadata's entries below this number are not durable.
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

    /// The ticket of everything appended so far.
    pub(crate) fn last_ticket(&self) -> Ticket {
        Ticket(self.gather.borrow().last_seq())
    }

    /// Where the last commit built ends.
    pub(crate) fn end_lsn(&self) -> u64 {
        self.ring.borrow().end_lsn()
    }

    /// A checkpoint counts now: what it says of the WAL may be used.
    pub(crate) fn set_checkpoint(&self, number: u64) {
        self.checkpoint.set(number);
        self.bells.work.notify_one();
    }

    /// Everything that begins below is durable.
    pub(crate) fn durable_lsn(&self) -> u64 {
        self.progress.borrow().durable_lsn
    }

    /// Until the commit and all before it outlive the process: in the staging ring, or written.
    pub(crate) fn written(self: &Rc<Self>, ticket: Ticket) -> Reached {
        self.stage_upto(ticket);
        Reached::new(self, ticket, false)
    }

    /// Until the commit and all before it are durable. What was write-cached is synced for it.
    pub(crate) fn durable(self: &Rc<Self>, ticket: Ticket) -> Reached {
        self.want_durable(ticket);
        Reached::new(self, ticket, true)
    }

    /// When the commit that held the ticket came how far.
    pub(crate) fn times_of(&self, ticket: Ticket) -> CommitTimes {
        self.times.of(ticket.0)
    }

    /// Waits until what no commit has taken is below its bound, or appends are refused anyway.
    /// Counts how often it had to.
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

    /// Whether what no commit has taken is at its bound.
    pub(crate) fn is_pending_full(&self) -> bool {
        self.gather.borrow().bytes() >= self.limits.pending_bytes_max
    }

    pub(crate) fn room_waits(&self) -> u64 {
        self.room_waits.get()
    }

    /// The usual size of a WAL file.
    pub(crate) fn file_bytes(&self) -> u64 {
        self.ring.borrow().file_bytes
    }

    /// Whether freeing has the files that appends leave for it.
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

    /// The oldest file's content is elsewhere, durably, and a durable checkpoint says so.
    pub(crate) fn free_oldest(&self) {
        self.ring.borrow_mut().free_oldest();
        self.bells.keep.notify_one();
        self.bells.work.notify_one();
    }

    /// Appends are refused from now on, and those taken before may use what is kept for deletions.
    pub(crate) fn let_through(&self) {
        self.turns.through_upto.set(self.last_ticket().0);
        self.bells.room.notify_all();
        self.bells.work.notify_one();
    }

    /// Makes everything appended so far durable, for a checkpoint: it may take space of the ring
    /// that appends may not.
    pub(crate) async fn drain(self: &Rc<Self>) -> Result<(), StorageError> {
        let ticket = self.last_ticket();
        self.turns
            .drain_upto
            .set(self.turns.drain_upto.get().max(ticket.0));
        self.bells.work.notify_one();
        self.durable(ticket).await
    }

    /// Waits until everything appended so far is durable; `false` if appends wait for a file to
    /// be freed before that: then only whoever frees one can go on.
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

    /// Whether all commits in the file are durable. If not, what was write-cached is synced now.
    pub(crate) fn settle(&self, file: &Rc<WalFile>) -> bool {
        let settled = self.progress.borrow().is_settled_in(file);
        if !settled {
            self.sync_everything();
        }
        settled
    }

    /// The disk's reserve allows or forbids new files.
    pub(crate) fn set_growth_stopped(&self, stopped: bool) {
        self.ring.borrow_mut().set_growth_stopped(stopped);
        self.bells.keep.notify_one();
        self.bells.work.notify_one();
    }

    /// Takes what waits, makes it durable and ends. Nothing may be appended any more.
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

    /// How much of the tail cache's share others have now.
    pub(crate) fn lend_tail_cache(&self, bytes: usize) {
        // It shrinks with the next commit, which is what makes it grow.
        self.tail_cache.borrow_mut().lend(bytes);
    }

    /// What the commits whose records are kept take of memory.
    pub(crate) fn cached_bytes(&self) -> usize {
        self.tail_cache.borrow().bytes()
    }

    /// Bytes that no commit has taken.
    pub(crate) fn pending_bytes(&self) -> usize {
        self.gather.borrow().bytes()
    }

    /// When the commits behind one that takes long hold this much, no other follows them.
    pub(crate) fn ahead_bytes_max(&self) -> usize {
        2 * self.limits.commits_in_flight_max * self.limits.commit_bytes_max
    }

    /// The most that commits cost the tail cache which are not written: the last one may take a
    /// whole file.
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

/// On a disk without room the first file may be as small as this: commits of deletions fit.
const FIRST_FILE_BYTES_MIN: u64 = 64 << 10;

/// The first file of a start, as large as it should be or as the disk has room for: on a full disk
/// nothing is appended, but what is there is read and deleted.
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
                tracing::warn!(%error, bytes, "no room for the first WAL file: it is made smaller");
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
            .field("gathered_bytes", &self.gather.borrow().bytes())
            .field("last_ticket", &self.last_ticket())
            .field("progress", &self.progress.borrow())
            .field("in_flight", &self.outbox.in_flight.get())
            .field("drain_upto", &self.turns.drain_upto.get())
            .field("starved", &self.turns.starved.get())
            .field("cached_due", &self.outbox.cached_due.get())
            .finish()
    }
}

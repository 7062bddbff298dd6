//! A shard's write-ahead log (WAL), shared by all its partitions. The appends of many logs go to
//! disk in one write, a *WAL batch*, in which each log's run of record batches is an *extent*.
//!
//! [`Wal::push`] is the entry point of the write path:
//!
//! 1. [`write_queue`] holds the data in its request frame.
//! 2. [`batch`] copies it once into a WAL batch, when the [`flusher`] decides to. Small
//!    write-cached appends are instead added to the [`open_batch`], which they share.
//! 3. [`writer`] writes and fsyncs the batch.
//! 4. [`progress`] advances the written and durable positions, in order. Such a byte position in
//!    the WAL is an *LSN*.
//!
//! `push` returns the sequence number of the item's batch, for which the caller can wait in two
//! ways. [`Wal::durable`] waits for the fsync. [`Wal::written`] waits only until the batch survives
//! a process crash: its write has completed, or it is in the memory-mapped [`staging`] buffer. A
//! *write-cached* append (`write.caching`) is acknowledged at that point.
//!
//! The WAL owns the order of appends, the WAL batches and their progress, the ring of files, and
//! the tail cache, which reuses the batches' memory. It sees a log only as a [`listener`] to notify
//! of extent locations and offset changes, and knows nothing about segment files or the contents of
//! checkpoints. A large append can *bypass* the WAL and go directly to its segment file.
//!
//! The WAL is *starved* while its next batch fits in no file. The [segment flush
//! task](crate::segment_flush) then has to free the oldest file of the [`ring`]. It may
//! *relocate* extents for that: copy them from that file to the newest one.
//!
//! The `mutant::` calls inject deliberate bugs, which only the simulator's self-test enables.

mod append_group;
pub(crate) mod batch;
mod cache;
mod contents;
pub(crate) mod end_marker;
mod erasure;
pub(crate) mod external;
pub(crate) mod file;
mod flusher;
pub(crate) mod format;

mod linger;
pub(crate) mod listener;
mod open_batch;
mod preallocator;
mod progress;
pub(crate) mod reader;
pub(crate) mod ring;
pub(crate) mod staging;
mod times;
pub(crate) mod unconfirmed;
mod wait;
pub(crate) mod write_queue;
mod writer;

use self::format::BatchLink;
use std::cell::{Cell, RefCell};
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::poll_began;
use tailwater_shards::sync::Notify;
use uuid::Uuid;

pub use self::append_group::AppendGroup;
use self::append_group::{GROUP_SIZE_FACTOR, GroupPosition};
use self::cache::TailCache;
use self::end_marker::EndMarkerFile;
use self::file::{Fill, WalFile, WalName};
use self::listener::{WalExtent, WalListener};
use self::progress::Progress;
use self::ring::Ring;
use self::staging::{Staging, StagingLocation};
use self::times::BatchTimeHistory;
pub use self::times::WalBatchTimes;
use self::unconfirmed::UnconfirmedEntries;
pub use self::wait::WalWait;
use self::write_queue::{PendingEntry, QueuedRecords, Relocation, WriteQueue, WriteRequirement};
use self::writer::WriterState;
use crate::config::StorageConfig;
use crate::error::StorageError;
use crate::ids::{Generation, WalId};

/// While large appends use up the limit on pending bytes, small appends may exceed that limit by
/// 1/`OVERTAKING_DIVISOR` of it.
const OVERTAKING_DIVISOR: usize = 32;

/// Sequence number of a WAL batch, used to wait for an append. Within a shard, sequence numbers
/// follow append order.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct WalSeq(pub(crate) u64);

impl WalSeq {
    /// The sequence number before the first batch, which is always durable.
    pub(crate) const NONE: Self = Self(0);
}

/// Where a shard's WAL continues when this process writes its first regular batch. That is LSN 0,
/// unless recovery has already written a batch to it.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct StreamStart {
    /// The number in the name of the next WAL file. It is unrelated to [`WalSeq`].
    pub(crate) next_seq: u64,
    pub(crate) next_lsn: u64,
    /// The previous batch, if there is one.
    pub(crate) before: Option<BatchLink>,
    pub(crate) durable_lsn: u64,
}

/// A shard's WAL.
pub(crate) struct Wal {
    pub(crate) generation: Generation,
    pub(crate) shard: u16,
    cluster_id: Uuid,
    dir: PathBuf,
    pub(crate) limits: WalLimits,
    write_queue: RefCell<WriteQueue>,
    group_position: Cell<GroupPosition>,
    progress: RefCell<Progress>,
    unconfirmed: RefCell<UnconfirmedEntries>,
    times: BatchTimeHistory,
    ring: RefCell<Ring>,
    tail_cache: RefCell<TailCache>,
    end_marker: EndMarkerFile,
    staging: Option<Staging>,
    writes: WriterState,
    placement_state: PlacementState,
    chain: Cell<ChainState>,
    /// Number of the last durable checkpoint. Every batch header records it, so that recovery can
    /// distinguish a torn checkpoint from a corrupt one.
    checkpoint: Cell<u64>,
    /// The number of the next metadata entry.
    metadata_next: Cell<u64>,
    /// Whether shutdown has begun, so that nothing more may be appended.
    stopping: Cell<bool>,
    /// Whether the flusher has written everything and exited.
    stopped: Cell<bool>,
    backpressure_waits: Cell<u64>,
    /// Bytes that bypass the WAL and are not durable yet. They count as pending, because they may
    /// end up in the WAL.
    bypassing_bytes: Cell<usize>,
    /// Whether any of the shard's logs is or was a replica.
    pub(crate) has_replicas: Cell<bool>,
    pub(crate) signals: WalSignals,
}

/// Notifications that wake the WAL's tasks and their waiters.
#[derive(Default)]
pub(crate) struct WalSignals {
    /// Wakes the flusher: an item was queued, a write slot or file is free, or shutdown began.
    flusher_work: Notify,
    /// Wakes the writer tasks.
    write_ready: Notify,
    /// Wakes the task that prepares WAL files.
    preallocate: Notify,
    /// Wakes appenders that are waiting for queue capacity.
    capacity_freed: Notify,
    /// Wakes the fsync timer task, because its deadline has moved or the WAL has stopped.
    fsync_timer: Notify,
    /// Wakes the segment flush task: files must be freed, a log has much unflushed data, or a log
    /// start offset has advanced.
    pub(crate) needs_segment_flush: Notify,
    /// Wakes the task that periodically wakes waiters.
    waiting: Notify,
    /// Signals to shutdown that the flusher has stopped.
    ended: Notify,
    /// Signals that appends are blocked waiting for a free WAL file. Tasks that must not block on a
    /// free file listen for this.
    starving: Notify,
    /// Whether the segment flush task need not be woken each time a batch becomes durable. The task
    /// does need that while it retires the files of previous generations, or erases files.
    pub(crate) flush_task_ignores_fsyncs: Cell<bool>,
}

/// State that decides which batches get WAL space when it is scarce.
#[derive(Default)]
struct PlacementState {
    /// Whether the last batch held relocations (records copied from an older WAL file). Relocations
    /// and appends alternate when both are queued.
    relocated_last: Cell<bool>,
    /// A checkpoint is waiting for the batches up to this sequence number.
    drain_upto: Cell<u64>,
    /// Batches up to this sequence number may use the WAL space that is reserved for a full disk.
    /// They include every metadata entry and log start offset change, because those can free disk
    /// space, and everything queued before them.
    full_disk_exempt_upto: Cell<u64>,
    /// Whether the next pending batch is blocked because the WAL files have no space for it.
    starved: Cell<bool>,
    /// Whether a batch has found the WAL full since [`Wal::take_was_full`] was last called.
    was_full: Cell<bool>,
}

/// The configured limits, adjusted to fit each other and the WAL file size.
pub(crate) struct WalLimits {
    pub(crate) wal_batch_bytes_max: usize,
    /// Maximum size to which an [`AppendGroup`] extends a WAL batch.
    group_bytes_max: usize,
    wal_in_flight_max: usize,
    pub(crate) pending_bytes_max: usize,
    /// Maximum size of an entry's body.
    pub(crate) body_bytes_max: usize,
    idle_noop: Duration,
    end_marker_interval: Duration,
}

impl WalLimits {
    fn of(config: &StorageConfig) -> Self {
        let body_bytes_max = config.wal_body_bytes_max();
        let wal_batch_bytes_max = config.wal_batch_bytes_max.min(body_bytes_max);
        Self {
            wal_batch_bytes_max,
            // Keep a group within this fraction of a file, because a larger batch would be allowed
            // to use the ring's reserves.
            group_bytes_max: (GROUP_SIZE_FACTOR * wal_batch_bytes_max)
                .min(body_bytes_max / file::usize_of(ring::RESERVE_DIVISOR))
                .max(wal_batch_bytes_max),
            wal_in_flight_max: config.wal_in_flight_max.max(1),
            // The write queue must fit in the WAL space that is reserved for writing it out before
            // a checkpoint.
            pending_bytes_max: config
                .pending_bytes_max
                .min(body_bytes_max / file::usize_of(ring::RESERVE_DIVISOR))
                .max(1),
            idle_noop: Duration::from_millis(config.idle_noop_ms),
            end_marker_interval: Duration::from_millis(config.end_marker_interval_ms),
            body_bytes_max,
        }
    }
}

/// What the next WAL batch needs to know about its predecessors. The batches form a *chain*: each
/// header has the LSN and the checksum of the previous one. A *no-op batch* is an empty batch that
/// an idle WAL writes to record how far it is durable.
#[derive(Debug, Clone, Copy)]
struct ChainState {
    /// The last batch built, if there is one.
    before: Option<BatchLink>,
    /// End LSN of the last batch other than a no-op batch.
    last_end_lsn: u64,
    /// The `durable_lsn` in the header of the last batch built.
    recorded_durable_lsn: u64,
    /// The `confirmed_lsn` in the header of the last batch built.
    recorded_confirmed_lsn: u64,
    /// The checkpoint number in the header of the last batch built.
    recorded_checkpoint: u64,
    /// The sequence number up to which the batches built so far cover the write queue.
    last_built_seq: u64,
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
        staging: Option<StagingLocation>,
    ) -> Result<Rc<Self>, StorageError> {
        let dir = config.wal_path();
        let name = WalName {
            generation,
            shard,
            seq: start.next_seq,
        };
        let key = WalId { generation, shard };
        let end_marker = EndMarkerFile::new(&dir, cluster_id, key, start.durable_lsn);

        // Create the first file and the staging buffer concurrently.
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
            limits: WalLimits::of(config),
            write_queue: RefCell::default(),
            group_position: Cell::default(),
            progress: RefCell::new(Progress::from_lsn(start.durable_lsn)),
            unconfirmed: RefCell::default(),
            times: BatchTimeHistory::default(),
            ring: RefCell::new(ring),
            tail_cache: RefCell::new(TailCache::new(config.tail_cache_bytes())),
            end_marker,
            staging,
            writes: WriterState::new(),
            placement_state: PlacementState::default(),
            chain: Cell::new(ChainState {
                before: start.before,
                last_end_lsn: start.durable_lsn,
                recorded_durable_lsn: 0,
                recorded_confirmed_lsn: 0,
                recorded_checkpoint: 0,
                last_built_seq: 0,
            }),
            checkpoint: Cell::new(0),
            metadata_next: Cell::new(metadata_next),
            stopping: Cell::new(false),
            stopped: Cell::new(false),
            backpressure_waits: Cell::new(0),
            bypassing_bytes: Cell::new(0),
            has_replicas: Cell::new(false),
            signals: WalSignals::default(),
        });

        wal.spawn_tasks();
        Ok(wal)
    }

    /// Queues an item, fixing its order in the WAL. If `fsync_delay` is a duration, the item is
    /// visible once it survives a process crash, and its fsync may be deferred by up to that
    /// duration. If `fsync_delay` is `None` or zero, the item's WAL batch is fsynced immediately.
    pub(crate) fn push(&self, item: PendingEntry, fsync_delay: Option<Duration>) -> WalSeq {
        let need = WriteRequirement {
            urgent: fsync_delay.is_none_or(|delay| delay.is_zero()),
            wants_staging: fsync_delay.is_some(),
        };
        let may_free_space = matches!(
            item,
            PendingEntry::Metadata { .. } | PendingEntry::Mark { .. }
        );
        let seq = self
            .write_queue
            .borrow_mut()
            .push(item, need, self.take_batch_limit());
        if fsync_delay.is_none() {
            self.writes.has_queued_uncached.set(true);
        }

        // Start the fsync timer for write-cached data, unless it is due earlier already.
        let fsync_delay = mutant::mutate(Mutant::CachedNeverFlushed, fsync_delay, |_| None);
        if let Some(delay) = fsync_delay
            && !delay.is_zero()
        {
            let due = poll_began() + delay;
            let current_due = self.writes.fsync_due.get();
            if current_due.is_none_or(|current| due < current) {
                self.writes.fsync_due.set(Some(due));
                self.signals.fsync_timer.notify_one();
            }
        }

        // An entry that may delete data must not be blocked by a full disk.
        if may_free_space {
            self.placement_state.full_disk_exempt_upto.set(seq);
        }
        self.signals.flusher_work.notify_one();
        WalSeq(seq)
    }

    /// Queues a metadata entry, and gives it the next entry number.
    pub(crate) fn push_metadata(&self, body: Bytes) {
        let number = self.metadata_next.get();
        self.metadata_next.set(number + 1);
        self.push(PendingEntry::Metadata { number, body }, None);
    }

    /// Returns the number of the next metadata entry.
    pub(crate) fn metadata_next(&self) -> u64 {
        self.metadata_next.get()
    }

    /// Returns a sequence number that covers the last metadata entry and the last *mark* (a log's
    /// change without records, such as a new log start offset). Returns `None` if that batch is
    /// durable. A full disk does not block it.
    pub(crate) fn wal_seq_of_marks(&self) -> Option<WalSeq> {
        // Queueing either kind of entry raises this number, so it needs no counter of its own.
        let last = self.placement_state.full_disk_exempt_upto.get();
        if last > self.progress.borrow().durable_seq {
            Some(WalSeq(last))
        } else {
            None
        }
    }

    /// Like [`Self::wal_seq_of_marks`], but returns `None` once all metadata entries are durable.
    pub(crate) fn wal_seq_of_metadata(&self) -> Option<WalSeq> {
        let is_pending = self.progress.borrow().durable_metadata_end < self.metadata_next();
        if is_pending {
            self.wal_seq_of_marks()
        } else {
            None
        }
    }

    /// Queues copies of extents from an older WAL file.
    pub(crate) fn push_relocations(&self, items: Vec<Relocation>) {
        let mut write_queue = self.write_queue.borrow_mut();
        for item in items {
            write_queue.push_relocation(item);
        }
        drop(write_queue);
        self.signals.flusher_work.notify_one();
    }

    /// Returns the sequence number that covers everything appended so far.
    pub(crate) fn last_wal_seq(&self) -> WalSeq {
        WalSeq(self.write_queue.borrow().last_seq())
    }

    /// Returns the sequence number up to which queued appends have been built into batches.
    fn last_built_seq(&self) -> u64 {
        self.chain.get().last_built_seq
    }

    /// Returns the end LSN of the last batch built.
    pub(crate) fn end_lsn(&self) -> u64 {
        self.ring.borrow().end_lsn()
    }

    /// Records that a checkpoint is durable, so that later batch headers reference it.
    pub(crate) fn set_checkpoint(&self, number: u64) {
        self.checkpoint.set(number);
        self.signals.flusher_work.notify_one();
    }

    /// Returns the LSN below which all batches are durable.
    pub(crate) fn durable_lsn(&self) -> u64 {
        self.progress.borrow().durable_lsn
    }

    /// Waits until this batch and all earlier ones survive a process crash, by being staged or
    /// written.
    pub(crate) fn written(self: &Rc<Self>, wal_seq: WalSeq) -> WalWait {
        self.stage_upto(wal_seq);
        WalWait::new(self, wal_seq, false)
    }

    /// Waits until this batch and all earlier ones are durable, forcing an fsync of write-cached
    /// data.
    pub(crate) fn durable(self: &Rc<Self>, wal_seq: WalSeq) -> WalWait {
        self.want_durable(wal_seq);
        WalWait::new(self, wal_seq, true)
    }

    /// Waits until the write queue is below its limit, or `rejected` reports that appends are
    /// rejected anyway. Counts each wait.
    pub(crate) async fn wait_for_capacity(&self, rejected: impl Fn() -> bool) {
        let is_full = || self.is_pending_full() && !rejected();
        if !is_full() {
            return;
        }

        self.backpressure_waits
            .set(self.backpressure_waits.get() + 1);
        loop {
            let freed = self.signals.capacity_freed.notified();
            if !is_full() || self.stopped.get() {
                return;
            }
            freed.await;
        }
    }

    /// Returns whether the write queue is at its limit.
    pub(crate) fn is_pending_full(&self) -> bool {
        self.pending_bytes() >= self.limits.pending_bytes_max
    }

    /// Returns whether a small append of `bytes` may overtake the large ones. It may if some
    /// appends are bypassing the WAL, and the WAL's own queue would stay nearly empty.
    pub(crate) fn may_overtake_bypass(&self, bytes: usize) -> bool {
        let bypassing = self.bypassing_bytes.get();
        if bypassing == 0 {
            return false;
        }

        let queued = self.pending_bytes() - bypassing;
        queued + bytes <= self.limits.pending_bytes_max / OVERTAKING_DIVISOR
    }

    /// Counts bytes that bypass the WAL against the limit on pending bytes.
    pub(crate) fn charge_bypassing(&self, bytes: usize) {
        self.bypassing_bytes.update(|before| before + bytes);
    }

    /// Undoes [`Self::charge_bypassing`], and wakes the appenders that wait for capacity.
    pub(crate) fn release_bypassing(&self, bytes: usize) {
        self.bypassing_bytes.update(|before| before - bytes);
        self.signals.capacity_freed.notify_all();
    }

    /// Returns the record batches that the log has in the write queue for the segment at `base`,
    /// with their positions.
    pub(crate) fn queued_records(&self, log: &dyn WalListener, base: i64) -> Vec<QueuedRecords> {
        self.write_queue.borrow().records_of(log, base)
    }

    pub(crate) fn backpressure_waits(&self) -> u64 {
        self.backpressure_waits.get()
    }

    /// Returns how long the oldest write or fsync in flight has been running.
    pub(crate) fn stall(&self) -> Duration {
        let began = self.progress.borrow().oldest_io_began();
        began.map_or(Duration::ZERO, |began| tailwater_shards::now() - began)
    }

    /// Returns the size of a regular WAL file.
    pub(crate) fn file_bytes(&self) -> u64 {
        self.ring.borrow().file_bytes
    }

    /// Returns whether the files reserved for freeing WAL space are all available.
    pub(crate) fn has_reserve(&self) -> bool {
        self.ring.borrow().spare() >= ring::RESERVED_FILES
    }

    pub(crate) fn used_percent(&self) -> u64 {
        self.ring.borrow().used_percent()
    }

    pub(crate) fn oldest_file(&self) -> Option<Rc<WalFile>> {
        self.ring.borrow().oldest()
    }

    /// Returns the start LSN of the oldest file in use, at which recovery would begin.
    pub(crate) fn replay_lsn(&self) -> u64 {
        self.ring.borrow().replay_lsn()
    }

    /// Returns what [`Self::replay_lsn`] will be once the oldest file is freed.
    pub(crate) fn replay_lsn_without_oldest(&self) -> u64 {
        self.ring.borrow().replay_lsn_without_oldest()
    }

    /// Frees the oldest file. Its data must be durable elsewhere, and a durable checkpoint must
    /// record that.
    pub(crate) fn free_oldest(&self) {
        self.ring.borrow_mut().free_oldest();
        self.signals.preallocate.notify_one();
        self.signals.flusher_work.notify_one();
    }

    /// Lets already accepted appends use the space reserved for deletions. Called when new appends
    /// start being rejected.
    pub(crate) fn admit_pending(&self) {
        self.placement_state
            .full_disk_exempt_upto
            .set(self.last_wal_seq().0);
        self.signals.capacity_freed.notify_all();
        self.signals.flusher_work.notify_one();
    }

    /// Makes everything appended so far durable, for a checkpoint. May use WAL space that is
    /// reserved for freeing files.
    pub(crate) async fn drain(self: &Rc<Self>) -> Result<(), StorageError> {
        let wal_seq = self.last_wal_seq();
        self.placement_state
            .drain_upto
            .set(self.placement_state.drain_upto.get().max(wal_seq.0));
        self.signals.flusher_work.notify_one();
        self.durable(wal_seq).await
    }

    /// Waits until everything appended so far is durable. Returns `false` early if appends block on
    /// a free WAL file, since only freeing one can then make progress.
    pub(crate) async fn durable_unless_starved(self: &Rc<Self>) -> Result<bool, StorageError> {
        let mut durable = std::pin::pin!(self.durable(self.last_wal_seq()));
        loop {
            let starving = self.signals.starving.notified();
            if self.placement_state.starved.get() {
                return Ok(false);
            }
            let starving = std::pin::pin!(starving);
            match futures_util::future::select(durable.as_mut(), starving).await {
                futures_util::future::Either::Left((result, _)) => return result.map(|()| true),
                futures_util::future::Either::Right(_) => {}
            }
        }
    }

    /// Returns whether all batches in `file` are durable, and so is the batch after them. If not,
    /// starts an fsync of write-cached data.
    ///
    /// Recovery takes a staged batch only if its predecessor is present, so that next batch must
    /// not depend on the staging buffer when `file` is erased.
    pub(crate) fn is_durable_else_request_fsync(&self, file: &WalFile) -> bool {
        let is_durable = self.durable_lsn() > file.end_lsn();
        if !is_durable {
            self.request_fsync_of_all();
        }
        is_durable
    }

    /// Allows or forbids new WAL files, according to the disk reserve.
    pub(crate) fn set_growth_stopped(&self, stopped: bool) {
        self.ring.borrow_mut().set_growth_stopped(stopped);
        self.signals.preallocate.notify_one();
        self.signals.flusher_work.notify_one();
    }

    /// Writes and fsyncs all queued items, then stops the WAL. Nothing may be appended afterwards.
    pub(crate) async fn shutdown(&self) {
        self.stopping.set(true);

        // `u64::MAX` stands for all queued batches.
        self.write_queue.borrow_mut().make_urgent(u64::MAX);
        self.signals.flusher_work.notify_one();
        self.request_fsync_of_all();

        while !self.stopped.get() {
            let ended = self.signals.ended.notified();
            if self.stopped.get() {
                break;
            }
            ended.await;
        }

        // The flusher has stopped. Wake the other tasks so that they exit, and close the files.
        self.signals.preallocate.notify_one();
        self.signals.fsync_timer.notify_one();
        self.signals.needs_segment_flush.notify_all();
        let files: Vec<_> = self.ring.borrow().files().cloned().collect();
        for file in files {
            file.close().await;
        }
        self.end_marker.close().await;
        if let Some(staging) = &self.staging {
            staging.remove().await;
        }

        // Free the memory, and wake the remaining waiters.
        self.tail_cache.borrow_mut().clear();
        self.write_queue.borrow_mut().clear();
        let wakers = self.progress.borrow_mut().clear();
        for waker in wakers {
            waker.wake();
        }
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.stopping.get()
    }

    /// Sets how much of the tail cache's budget is lent out.
    pub(crate) fn lend_tail_cache(&self, bytes: usize) {
        // No need to evict now: the cache grows only when the next WAL batch is added, and eviction
        // runs at that point.
        self.tail_cache.borrow_mut().lend(bytes);
    }

    /// Like [`Self::lend_tail_cache`], for the separate loan to producer state.
    pub(crate) fn lend_tail_cache_to_producers(&self, bytes: usize) {
        self.tail_cache.borrow_mut().lend_to_producers(bytes);
    }

    /// Takes the LSN up to which the tail cache will soon evict, if it has advanced since the last
    /// call. Returns `None` if the WAL files up to there are freed, so that no record is unflushed.
    pub(crate) fn take_eviction_horizon(&self) -> Option<u64> {
        let horizon = self.tail_cache.borrow_mut().take_horizon();
        horizon.filter(|lsn| *lsn >= self.replay_lsn())
    }

    /// Returns whether [`Self::take_eviction_horizon`] has a result.
    pub(crate) fn has_eviction_horizon(&self) -> bool {
        let horizon = self.tail_cache.borrow().horizon();
        horizon.is_some_and(|lsn| lsn >= self.replay_lsn())
    }

    /// Returns how much of the tail cache may be used by [`Self::recache`] for each horizon.
    pub(crate) fn recache_bytes_max(&self) -> usize {
        self.tail_cache.borrow().recache_bytes_max()
    }

    /// Copies a log's extent to the newest part of the tail cache, which postpones its eviction.
    /// Returns the memory that the copy takes.
    pub(crate) fn recache(&self, log: &Rc<dyn WalListener>, extent: &mut WalExtent) -> usize {
        // The copy needs an LSN that is written, and that no WAL batch has.
        let lsn = self.durable_lsn().saturating_sub(1);
        self.tail_cache.borrow_mut().recache(log, extent, lsn)
    }

    /// Returns the tail cache's memory usage in bytes.
    pub(crate) fn cached_bytes(&self) -> usize {
        self.tail_cache.borrow().bytes()
    }

    /// Returns the queued bytes that are not yet in a WAL batch, and the bypassing bytes that are
    /// not yet durable.
    pub(crate) fn pending_bytes(&self) -> usize {
        self.write_queue.borrow().bytes() + self.bypassing_bytes.get()
    }

    /// Returns the limit on unwritten bytes behind a slow write. At the limit, no further batch is
    /// built.
    pub(crate) fn ahead_bytes_max(&self) -> usize {
        2 * self.limits.wal_in_flight_max * self.limits.wal_batch_bytes_max
    }

    /// Returns the maximum tail cache memory used by unwritten batches. One more batch can be built
    /// just below [`Self::ahead_bytes_max`]. That last batch is either a single entry as large as a
    /// WAL file, or many entries up to the size limit of an [`AppendGroup`].
    pub(crate) fn unwritten_bytes_max(&self) -> usize {
        let file_bytes = file::usize_of(self.ring.borrow().file_bytes);
        let last_batch_bytes =
            cache::cost_of_one(file_bytes).max(cache::cost_max(self.limits.group_bytes_max));
        cache::cost_max(self.ahead_bytes_max()) + last_batch_bytes
    }

    pub(crate) fn has_staging_buffer(&self) -> bool {
        self.staging.is_some()
    }

    pub(crate) fn check_invariants(&self) {
        self.progress.borrow().check_invariants();
        self.ring.borrow().check_invariants();
        self.tail_cache.borrow().check_invariants();
        assert!(self.writes.in_flight.get() <= self.limits.wal_in_flight_max);
    }
}

/// Creates the shard's staging buffer. Returns `None` if staging is disabled or unavailable.
async fn make_staging(
    location: Option<StagingLocation>,
    shard: u16,
    bytes: usize,
) -> Option<Staging> {
    if bytes == 0 {
        return None;
    }
    Staging::create(&location?, shard, bytes).await
}

/// Minimum size of the first WAL file on a full disk, enough to log deletions.
const FIRST_FILE_BYTES_MIN: u64 = 64 << 10;

/// Creates the generation's first WAL file, halving its size until it fits on the disk. On a full
/// disk appends are rejected, but reads and deletions must still work.
async fn first_file(
    config: &StorageConfig,
    cluster_id: Uuid,
    name: WalName,
    start_lsn: u64,
) -> Result<Rc<WalFile>, StorageError> {
    let dir = config.wal_path();
    let mut bytes = config.wal_first_bytes();
    loop {
        match WalFile::create(&dir, name, cluster_id, bytes, Fill::Prefix, start_lsn).await {
            Err(error) if error.is_no_space() && bytes > FIRST_FILE_BYTES_MIN => {
                tracing::warn!(
                    %error,
                    bytes,
                    "not enough disk space for the first WAL file; retrying with a smaller size"
                );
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
            .field("queued_bytes", &self.write_queue.borrow().bytes())
            .field("last_wal_seq", &self.last_wal_seq())
            .field("progress", &self.progress.borrow())
            .field("in_flight", &self.writes.in_flight.get())
            .field("drain_upto", &self.placement_state.drain_upto.get())
            .field("starved", &self.placement_state.starved.get())
            .field("cached_due", &self.writes.fsync_due.get())
            .finish()
    }
}

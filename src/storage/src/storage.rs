//! One shard's storage: its write-ahead log (WAL), logs and background tasks.
//!
//! Appends go to the WAL first, many of them in one write (a *WAL batch*). Their records are
//! *unflushed* until a *segment flush* copies them to their segment files. A large append instead
//! takes the *bypass*: it is written directly to its segment file, and the WAL gets only an
//! *external* entry that describes it. A *checkpoint* stores the state of the logs, from which the
//! next run of the broker (the next *generation*) recovers.
//!
//! [`Storage`] is the public handle. [`Storage::start`] opens the WAL, installs the recovered logs
//! and spawns the background tasks, which share their state through [`StorageShard`]. All state
//! belongs to one shard and is used only by that shard's tasks.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use tailwater_shards::sync::{Notify, Permit, Semaphore};
use tailwater_shards::{
    Counter, Task, WriteDemand, configure_devices, count, dir, now, spawn, timeout,
};
use uuid::Uuid;

use crate::bypass::Bypass;
use crate::checkpoint::checkpointer::{CheckpointKind, Checkpointer, checkpoint};
use crate::checkpoint::writer::CheckpointWriter;
use crate::compaction::Cleaner;
use crate::config::{LogConfig, StorageConfig};
use crate::disk_budget::DiskBudget;
use crate::encryption::Keyring;
use crate::erasure::{ALL_OFFSETS, Erasure, record_deletion};
use crate::error::StorageError;
use crate::ids::{Generation, Timeline, TopicPartition};
use crate::log::scrub::Suspects;
use crate::log::{Log, ReadAhead, RecoveredLog};
use crate::recovery::{OldFileInfo, RecoveredShard};
use crate::replica::RootFile;
use crate::replica_drop::{ReplicaDrops, drop_replica};
use crate::segment::cache::ReadCache;
use crate::segment::locks::SegmentLocks;
use crate::segment::spares::SpareFiles;
use crate::segment_flush::{CONCURRENT_FLUSHES_MAX, PreviousGenerations};
use crate::wal::file::WalFile;
use crate::wal::ring::URGENT_FROM_PERCENT;
use crate::wal::{AppendGroup, Wal, WalSeq, WalWait};

/// Timeout for each step of a clean shutdown. Unfinished work is recovered from the WAL.
const SHUTDOWN_STEP_TIMEOUT: Duration = Duration::from_millis(200);
/// Timeout for flushing segments at shutdown.
const SHUTDOWN_FLUSH_TIMEOUT: Duration = Duration::from_millis(400);

/// The memory that the broker's own reads of a log (timestamp lookups and producer state replay)
/// may hold on a shard. Further such reads wait.
const SCAN_BYTES_MAX: u64 = 8 << 20;
/// The memory that a shard may use to read back bypassed records, which have to be joined from
/// their segment file and the WAL. Further such reads wait.
const JOIN_BYTES_MAX: u64 = 8 << 20;

/// State shared by a shard's logs and background tasks.
pub(crate) struct StorageShard {
    pub(crate) config: StorageConfig,
    pub(crate) generation: Generation,
    pub(crate) cluster_id: Uuid,
    pub(crate) wal: Rc<Wal>,
    pub(crate) bypass: Bypass,
    pub(crate) segment_locks: SegmentLocks,
    pub(crate) spare_files: SpareFiles,
    pub(crate) cache: ReadCache,
    pub(crate) read_ahead: ReadAhead,
    /// One permit per byte, for [`Log::scan_step`].
    pub(crate) scan_memory: Semaphore,
    /// One permit per byte, for joining external extents from their segments and the WAL.
    pub(crate) join_memory: Semaphore,
    pub(crate) logs: RefCell<BTreeMap<TopicPartition, Log>>,
    /// Whether free disk space is below the reserve. Set with [`StorageShard::set_full`].
    full: Cell<bool>,
    /// Whether the broker expects to free space, so that appends to a full disk wait instead of
    /// being rejected.
    pub(crate) is_eviction_expected: Cell<bool>,
    /// Notified when appends may no longer have to wait for an eviction.
    pub(crate) eviction_wait_ended: Notify,
    /// Disk space that appends may use until free space is next sampled.
    pub(crate) disk_budget: DiskBudget,
    /// Logs with enough unflushed data to need a segment flush.
    pub(crate) needs_segment_flush: RefCell<BTreeSet<TopicPartition>>,
    /// Logs whose log start offset has durably advanced, so that the segments below it can be
    /// deleted.
    pub(crate) trim_wanted: RefCell<BTreeSet<TopicPartition>>,
    pub(crate) checkpoints: Checkpointer,
    /// The progress in freeing the files of previous generations.
    pub(crate) previous: PreviousGenerations,
    pub(crate) drops: ReplicaDrops,
    pub(crate) erasure: Erasure,
    /// The data directory's root file. Only shard 0 has it.
    pub(crate) root: Option<Box<RootFile>>,
    /// One permit per concurrent segment flush.
    flush_permits: Semaphore,
    /// Whether a move to another shard is waiting for segment flushes.
    pub(crate) is_flushing_for_move: Cell<bool>,
    /// The unflushed bytes of the logs that are being flushed because the tail cache is about to
    /// evict their records. 0 while no such flush is running.
    pub(crate) eviction_backlog_bytes: Cell<u64>,
    pub(crate) cleaner: Cleaner,
    /// The logs that may be damaged, and await a check.
    pub(crate) suspects: Suspects,
    /// Whether shutdown has begun.
    pub(crate) stopping: Cell<bool>,
    /// Notified when shutdown begins.
    pub(crate) stop: Notify,
}

impl StorageShard {
    /// Installs the recovered logs. `old` are the WAL files of previous broker runs, which hold the
    /// logs' unflushed records.
    fn install_recovered_logs(
        self: &Rc<Self>,
        logs: Vec<(TopicPartition, RecoveredLog)>,
        old: &[Rc<WalFile>],
    ) {
        let config = Self::unopened_config();
        for (tp, log) in logs {
            self.install_log(tp, log, Rc::clone(&config), old);
        }
    }

    /// Returns the configuration of a log whose topic is not known yet, under which nothing
    /// expires.
    pub(crate) fn unopened_config() -> Rc<LogConfig> {
        Rc::new(LogConfig {
            delete: false,
            ..LogConfig::default()
        })
    }

    /// Installs a log that recovery has found, or that comes from another shard.
    pub(crate) fn install_log(
        self: &Rc<Self>,
        tp: TopicPartition,
        state: RecoveredLog,
        config: Rc<LogConfig>,
        old: &[Rc<WalFile>],
    ) -> Log {
        let log = Log::new(tp, Rc::downgrade(self), config, state, old);

        // This shard's next checkpoint must list the log. The deletion of its old segments may also
        // have been interrupted.
        log.mark_changed();
        if log.local_log_start() > 0 {
            self.trim_wanted.borrow_mut().insert(tp);
        }
        self.logs.borrow_mut().insert(tp, log.clone());
        log
    }

    /// Creates an empty log.
    fn new_log(self: &Rc<Self>, tp: TopicPartition) -> Log {
        let mut state = RecoveredLog::default();

        // On a cluster node, the partition may have had an earlier log here. Start in a higher
        // timeline (truncation count), so that recovery can tell the two logs' WAL entries apart.
        if self.is_cluster_node() {
            state.timeline = self.drops.new_log_timeline();
            self.checkpoints.remove_tombstone(tp);
        }
        Log::new(tp, Rc::downgrade(self), Rc::default(), state, &[])
    }

    pub(crate) fn is_cluster_node(&self) -> bool {
        self.previous.handoff.is_cluster_node()
    }

    /// Returns how urgently the WAL needs background work to free its files.
    fn pressure(&self) -> WalPressure {
        if self.stopping.get() {
            WalPressure::Stopping
        } else if self.wal.is_starved() || self.wal.used_percent() >= URGENT_FROM_PERCENT {
            WalPressure::High
        } else {
            WalPressure::Low
        }
    }

    /// Returns how fast a segment flush with a backlog of `backlog_bytes` must proceed. Accounts
    /// for other logs that need a flush, and is urgent if a task is waiting for the flushes.
    pub(crate) fn flush_demand(&self, backlog_bytes: u64) -> WriteDemand {
        // Estimate each queued log's backlog as the amount at which a log is queued.
        let other_logs_bytes =
            self.needs_segment_flush.borrow().len() as u64 * self.config.segment_flush_bytes;
        let is_awaited = self.has_flush_waiters() || self.is_flushing_for_move.get();

        // Small flushes spend most of their time in pauses. They must not hold up the next flush
        // before eviction.
        let eviction_bytes = self.eviction_backlog_bytes.get();
        let is_small = backlog_bytes < self.config.segment_flush_bytes;
        let is_behind = is_small && self.wal.has_eviction_horizon();

        match self.pressure() {
            WalPressure::Low if !is_awaited && !is_behind => {
                let demand = WriteDemand::for_backlog(
                    backlog_bytes.max(eviction_bytes) + other_logs_bytes,
                    self.wal.left_for_appends(),
                );

                // If no acknowledgement waits for the disk, small writes have no benefit, so ask
                // for larger ones.
                if self.wal.sample_write_cached_only() {
                    demand.merged()
                } else {
                    demand
                }
            }
            WalPressure::Low | WalPressure::High | WalPressure::Stopping => WriteDemand::URGENT,
        }
    }

    /// Returns whether a task is waiting for the flush permits.
    pub(crate) fn has_flush_waiters(&self) -> bool {
        self.flush_permits.waiters() > 0
    }

    /// Acquires a permit to flush one log's segments, waiting for exclusive operations to finish.
    pub(crate) async fn flush_permit(&self) -> Permit {
        self.flush_permits.acquire(1).await
    }

    /// Waits until no segment flush is running, and blocks new ones while the permit is held.
    pub(crate) async fn lock_all_flushes(&self) -> Permit {
        self.flush_permits
            .acquire(CONCURRENT_FLUSHES_MAX as u64)
            .await
    }

    pub(crate) fn is_full(&self) -> bool {
        self.full.get()
    }

    /// Returns whether the disk is full, and no eviction is expected to change that.
    pub(crate) fn rejects_appends(&self) -> bool {
        self.is_full() && !self.is_eviction_expected.get()
    }

    /// Returns whether the disk is full, and an eviction is expected to change that.
    pub(crate) fn awaits_eviction(&self) -> bool {
        self.is_full() && self.is_eviction_expected.get()
    }

    /// Returns the bytes of all logs that are in the WAL, but not yet in their segment files.
    pub(crate) fn unflushed_bytes(&self) -> u64 {
        self.logs.borrow().values().map(Log::unflushed).sum()
    }

    /// Starts the cleaner task if it is not running yet.
    pub(crate) fn ensure_cleaner_started(self: &Rc<Self>) {
        let mut task = self.cleaner.task.borrow_mut();
        if task.is_none() && !self.stopping.get() {
            *task = Some(spawn("compaction", crate::compaction::run(Rc::clone(self))));
        }
    }

    /// Sets whether the disk lacks space for further appends. When the disk becomes full, tasks
    /// waiting to append are woken, and accepted appends stop waiting for a WAL file that may never
    /// be created.
    pub(crate) fn set_full(&self, full: bool) {
        let was_full = self.full.replace(full);
        if full {
            self.wal.admit_pending();
        }

        if full && !was_full {
            self.disk_budget.space_shrunk.notify_one();
        } else if was_full && !full {
            self.eviction_wait_ended.notify_all();
        }
    }
}

/// Urgency of freeing WAL files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WalPressure {
    /// The WAL has enough free space.
    Low,
    /// At least 75% of the space available to appends is used, or appends are already waiting for a
    /// file.
    High,
    /// The shard is shutting down, and remaining data should be written promptly.
    Stopping,
}

/// One shard's storage. Clones are handles to the same storage.
#[derive(Clone)]
pub struct Storage {
    shared: Rc<StorageShard>,
    tasks: Rc<RefCell<Vec<Task<()>>>>,
}

impl Storage {
    /// Starts a shard's storage from its recovered state and opens its WAL. This is the second
    /// phase of startup, and runs on every shard.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn start(
        recovered: RecoveredShard,
        config: &StorageConfig,
    ) -> LocalBoxFuture<'_, Result<Self, StorageError>> {
        Box::pin(Self::run_startup(recovered, config))
    }

    async fn run_startup(
        recovered: RecoveredShard,
        config: &StorageConfig,
    ) -> Result<Self, StorageError> {
        let RecoveredShard {
            generation,
            cluster_id,
            shard,
            ..
        } = recovered;

        Keyring::install(recovered.keyring);
        let configured = configure_devices(
            config.disk_limits,
            &config.data_dir,
            config.wal_dir.as_deref(),
        )
        .await;
        configured.map_err(StorageError::io("cannot stat", &config.wal_path()))?;

        let stream = recovered.stream;
        let metadata_next = recovered.metadata_next;
        let wal = Wal::start(
            config,
            cluster_id,
            generation,
            shard,
            stream,
            metadata_next,
            recovered.staging,
        );
        let wal = wal.await?;

        // Record that a WAL exists before serving anything. From now on, an empty WAL directory
        // means data loss.
        let mut root = recovered.root;
        if let Some(root) = root.as_mut().filter(|root| !root.has_wal) {
            root.has_wal = true;
            root.store(&config.data_dir).await?;
        }

        // The preallocator waits for all shards, so that zero-filling does not slow their startup.
        wal.start_preallocator(recovered.handoff.all_started.clone());
        recovered.handoff.record_shard_started();

        let checkpoints = CheckpointWriter::new(&config.data_dir, cluster_id, generation, shard);
        let shared = Rc::new(StorageShard {
            config: config.clone(),
            generation,
            cluster_id,
            bypass: Bypass::new(config, &wal.limits),
            segment_locks: SegmentLocks::default(),
            spare_files: SpareFiles::default(),
            wal,
            cache: ReadCache::new(config.read_cache_bytes()),
            read_ahead: ReadAhead::default(),
            scan_memory: Semaphore::new(SCAN_BYTES_MAX),
            join_memory: Semaphore::new(JOIN_BYTES_MAX),
            logs: RefCell::default(),
            full: Cell::new(false),
            is_eviction_expected: Cell::new(false),
            eviction_wait_ended: Notify::new(),
            disk_budget: DiskBudget::new(recovered.handoff.shards()),
            needs_segment_flush: RefCell::default(),
            trim_wanted: RefCell::default(),
            checkpoints: Checkpointer::new(checkpoints, recovered.seals),
            previous: PreviousGenerations::new(recovered.handoff),
            drops: ReplicaDrops::new(recovered.new_log_timeline),
            erasure: Erasure::default(),
            root: root.map(|root| Box::new(RootFile::new(root, recovered.discarded))),
            flush_permits: Semaphore::new(CONCURRENT_FLUSHES_MAX as u64),
            is_flushing_for_move: Cell::new(false),
            eviction_backlog_bytes: Cell::new(0),
            cleaner: Cleaner::new(),
            suspects: Suspects::default(),
            stopping: Cell::new(false),
            stop: Notify::new(),
        });

        // Install the recovered logs, whose unflushed records are still in the old WAL files.
        let wal_path = config.wal_path();
        let to_wal_file =
            |file: &OldFileInfo| WalFile::old(&wal_path, file.name, file.bytes, file.start_lsn);
        let old_files: Vec<_> = recovered.old_files.iter().map(to_wal_file).collect();
        shared.install_recovered_logs(recovered.logs, &old_files);

        let storage = Self {
            shared: Rc::clone(&shared),
            tasks: Rc::default(),
        };
        storage.spawn_tasks(recovered.remove);
        Ok(storage)
    }

    pub(crate) fn shared(&self) -> &Rc<StorageShard> {
        &self.shared
    }

    /// Spawns the background tasks, and deletes the directories in `remove`, which recovery found
    /// to be obsolete.
    fn spawn_tasks(&self, remove: Vec<std::path::PathBuf>) {
        let shared = || Rc::clone(&self.shared);
        let mut tasks = self.tasks.borrow_mut();
        tasks.push(spawn(
            "segment-flush",
            crate::segment_flush::run_flush_task(shared()),
        ));
        tasks.push(spawn("retention", crate::background::retain(shared())));
        tasks.push(spawn("disk-watch", crate::background::watch_disk(shared())));
        tasks.push(spawn("scrub", crate::log::scrub::run(shared())));
        self.shared.drops.dispose(remove);
        crate::segment::spares::cut_recovered_files(&self.shared);
    }

    /// Opens a partition's log, recovered or new. A new log has no files until its first segment
    /// flush. A `leader_epoch` above the log's begins at the log end offset; a replica passes -1.
    ///
    /// # Errors
    /// Returns [`StorageError::ShuttingDown`] during shutdown, and [`StorageError::Dropped`] while
    /// a cluster node is still [dropping](Self::drop_log) the partition's previous log.
    pub fn open_log(
        &self,
        tp: TopicPartition,
        config: impl Into<Rc<LogConfig>>,
        leader_epoch: i32,
    ) -> Result<Log, StorageError> {
        if self.shared.stopping.get() {
            return Err(StorageError::ShuttingDown);
        }
        if self.shared.drops.is_pending(tp) {
            return Err(StorageError::Dropped);
        }

        let log = self
            .shared
            .logs
            .borrow_mut()
            .entry(tp)
            .or_insert_with(|| self.shared.new_log(tp))
            .clone();
        log.open(config.into(), leader_epoch);
        Ok(log)
    }

    /// Returns the partitions that have a log on this shard, which after startup are the recovered
    /// ones.
    #[must_use]
    pub fn recovered_logs(&self) -> Vec<TopicPartition> {
        self.shared.logs.borrow().keys().copied().collect()
    }

    /// Returns whether the partition has a log on this shard, either recovered or opened.
    #[must_use]
    pub fn has_log(&self, tp: TopicPartition) -> bool {
        self.shared.logs.borrow().contains_key(&tp)
    }

    /// Closes a log and deletes its files in the background. Call this once the deletion is durable
    /// in the metadata. Later appends and reads fail, and no write to the log's files is in flight
    /// on return.
    ///
    /// On a cluster node, the drop is durable on return unless the shard is shutting down, and
    /// [`Self::open_log`] then creates a new, empty log. Once polled, the drop continues even if
    /// the future is cancelled, and another call waits for it. Concurrent drops share their
    /// checkpoint and fsyncs.
    pub async fn drop_log(&self, tp: TopicPartition) {
        if self.shared.is_cluster_node() {
            return drop_replica(&self.shared, tp).await;
        }

        // Close the log, and queue its *tombstone*, the checkpoint entry that records the drop.
        // `Timeline::FIRST` in a tombstone means that the partition never returns.
        let Some(log) = self.shared.logs.borrow_mut().remove(&tp) else {
            return;
        };
        log.set_dropped();
        self.shared
            .checkpoints
            .dropped
            .borrow_mut()
            .push((tp, Timeline::FIRST));
        log.observe();

        // Wait for everything that may still write to the log's files: the bypass, segment flushes
        // and compaction. The permits are taken only to wait for their current holders.
        let _discarded = log.drain_bypass().await;
        let writing = self.shared.lock_all_flushes().await;
        drop(writing);
        let cleaning = self.shared.cleaner.writing.acquire(1).await;
        drop(cleaning);
        record_deletion(&self.shared, tp, ALL_OFFSETS);

        // Close the cached file handles of all segments (`None`), and delete the files.
        self.shared.cache.forget(tp, None);
        let path = tp.directory(&self.shared.config.data_dir);
        spawn(
            "remove-log",
            crate::deletion::remove_directories(vec![path]),
        )
        .detach();
    }

    /// Makes the next [drop](Self::drop_log) of a cluster node's log keep its segment files for a
    /// day, in a directory whose name ends in `.quarantined`.
    pub fn quarantine_on_drop(&self, tp: TopicPartition) {
        self.shared.drops.to_quarantine.borrow_mut().insert(tp);
    }

    /// Appends a cluster metadata entry. Must be called on shard 0.
    pub fn append_metadata(&self, entry: Bytes) {
        assert_eq!(
            self.shared.wal.shard, 0,
            "metadata must be appended on shard 0"
        );
        self.shared.wal.push_metadata(entry);
    }

    /// Waits until the metadata entries appended so far are durable. A full disk does not block
    /// this wait.
    ///
    /// # Errors
    /// The wait fails only if the shard shuts down.
    pub fn wait_metadata_durable(&self) -> WalWait {
        let wal = &self.shared.wal;
        wal.durable(wal.wal_seq_of_metadata().unwrap_or(WalSeq::NONE))
    }

    /// Sets the callback that checkpoints use to snapshot the metadata, including all appended
    /// entries. Until it is set, WAL files that contain metadata are not freed.
    pub fn set_metadata_snapshot(&self, snapshot: Rc<dyn Fn() -> Bytes>) {
        self.shared.checkpoints.metadata.borrow_mut().snapshot = Some(snapshot);
        self.shared.wal.signals.needs_segment_flush.notify_one();
    }

    /// Waits until the queue of appends not yet in a WAL batch is below its limit. Await this
    /// before appending; it blocks only when the WAL is full or slow. On a full disk it waits
    /// only [for an eviction](Self::set_eviction_expected), because appends are otherwise rejected.
    pub async fn wait_for_capacity(&self) {
        let shared = &self.shared;
        loop {
            shared.wal.wait_for_capacity(|| shared.is_full()).await;
            if !shared.awaits_eviction() || shared.stopping.get() {
                return;
            }
            count(Counter::RemoteEvictionWaits);
            shared.eviction_wait_ended.notified().await;
        }
    }

    /// Returns whether [`Self::wait_for_capacity`] would return immediately.
    #[must_use]
    pub fn has_capacity(&self) -> bool {
        if self.shared.is_full() {
            return self.shared.rejects_appends();
        }
        !self.shared.wal.is_pending_full()
    }

    /// Returns whether appends of `bytes` in total to `partitions` may proceed without
    /// [capacity](Self::has_capacity). That is the case if the appends are small, and the large
    /// appends of other logs have used up the capacity. A partition with large appends of its own
    /// in progress does not qualify, because its appends must stay in order.
    pub fn may_overtake_bypass(
        &self,
        bytes: usize,
        mut partitions: impl Iterator<Item = TopicPartition>,
    ) -> bool {
        let shared = &self.shared;
        let logs = self.shared.logs.borrow();
        bytes < shared.bypass.bytes_min
            && !shared.awaits_eviction()
            && shared.wal.may_overtake_bypass(bytes)
            && !partitions.any(|tp| logs.get(&tp).is_some_and(Log::is_bypassing_wal))
    }

    /// Keeps the following appends in one WAL batch, so that they share one write and one fsync.
    /// That batch may grow to four times [`StorageConfig::wal_batch_bytes_max`]. The appends are
    /// not atomic.
    pub fn group_appends(&self) -> AppendGroup {
        self.shared.wal.group_appends()
    }

    /// Returns how many times [`Self::wait_for_capacity`] had to wait.
    #[must_use]
    pub fn backpressure_waits(&self) -> u64 {
        self.shared.wal.backpressure_waits()
    }

    /// Returns how long the disk has been stuck on a write or fsync that an acknowledgement needs;
    /// zero if none is running.
    #[must_use]
    pub fn wal_stall(&self) -> Duration {
        self.shared.wal.stall().max(self.shared.bypass.stall())
    }

    /// Returns whether free disk space is below the reserve, and no eviction is expected. Appends
    /// are then rejected, but reads and deletions continue.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.shared.rejects_appends()
    }

    /// Waits until everything appended so far is durable, including write-cached records.
    ///
    /// # Errors
    /// Fails if the shard shuts down, or if a large append is waiting for disk space.
    pub async fn sync(&self) -> Result<(), StorageError> {
        self.shared.bypass.drain().await?;
        self.shared.wal.drain().await
    }

    /// Takes a checkpoint now. Returns `false` without one if appends are waiting for a WAL file to
    /// be freed, which has priority.
    ///
    /// # Errors
    /// Fails on an I/O error or if the shard shuts down.
    pub async fn checkpoint_now(&self) -> Result<bool, StorageError> {
        checkpoint(&self.shared, CheckpointKind::Ordinary).await
    }

    /// Makes all data durable, flushes segments as far as time allows, takes a checkpoint and
    /// closes the WAL. Each step has a timeout, so this takes about a second at worst. Appends fail
    /// once shutdown has begun.
    pub fn shutdown(&self) -> LocalBoxFuture<'_, ()> {
        Box::pin(self.run_shutdown())
    }

    async fn run_shutdown(&self) {
        let shared = &self.shared;
        if shared.stopping.replace(true) {
            return;
        }

        // Stop the background tasks.
        shared.stop.notify_all();
        shared.eviction_wait_ended.notify_all();
        shared.wal.signals.needs_segment_flush.notify_all();
        let mut tasks: VecDeque<_> = self.tasks.borrow_mut().drain(..).collect();
        tasks.extend(shared.cleaner.task.borrow_mut().take());
        for task in tasks {
            // A task that does not finish in time is cancelled, which leaves no inconsistent state.
            drop(timeout(SHUTDOWN_STEP_TIMEOUT, task).await);
        }

        // Make all appends durable. This alone keeps the data safe.
        drop(timeout(SHUTDOWN_STEP_TIMEOUT, shared.bypass.drain()).await);
        drop(timeout(SHUTDOWN_STEP_TIMEOUT, shared.wal.drain()).await);

        // Flush the segments and take a checkpoint, so that the next startup has little to replay.
        let _ = timeout(SHUTDOWN_FLUSH_TIMEOUT, self.flush_active_segments()).await;
        let checkpoint = checkpoint(shared, CheckpointKind::Ordinary);
        if let Ok(Err(error)) = timeout(SHUTDOWN_STEP_TIMEOUT, Box::pin(checkpoint)).await {
            tracing::warn!(
                %error,
                "shutdown checkpoint failed; the next startup will replay more of the WAL"
            );
        }

        let _ = timeout(SHUTDOWN_STEP_TIMEOUT, shared.wal.shutdown()).await;
        shared.segment_locks.close_all().await;
        let _ = timeout(SHUTDOWN_STEP_TIMEOUT, shared.spare_files.clear()).await;
        shared.cache.clear();
    }

    /// Closes the active segments and flushes them completely.
    async fn flush_active_segments(&self) {
        let until = now() + SHUTDOWN_FLUSH_TIMEOUT;
        let logs: Vec<_> = self.shared.logs.borrow().values().cloned().collect();
        for log in logs.into_iter().filter(|log| log.unflushed() > 0) {
            if now() >= until {
                break;
            }

            // Take a flush permit, because a truncation may still be running.
            let _permit = self.shared.flush_permit().await;
            log.close_active();
            if let Err(error) = crate::segment::writer::flush_segments(&self.shared, &log).await {
                tracing::warn!(
                    %error,
                    "segment flush at shutdown failed; the data remains in the WAL"
                );
                break;
            }
        }
    }

    /// Reduces the budget of the tail cache (recently appended records) by `bytes`, so that the
    /// memory can be used elsewhere. The reduction is capped at half of the budget.
    pub fn lend(&self, bytes: usize) {
        self.shared.wal.lend_tail_cache(bytes);
    }

    /// Reduces the budget of the tail cache by another `bytes`, for producer state. Both reductions
    /// together are capped at three quarters of the budget.
    pub fn lend_to_producers(&self, bytes: usize) {
        self.shared.wal.lend_tail_cache_to_producers(bytes);
    }

    /// Returns the bytes used by the tail cache, the read cache and the cleaner.
    #[must_use]
    pub fn cached_bytes(&self) -> usize {
        self.shared.wal.cached_bytes()
            + self.shared.cache.held_bytes()
            + self.shared.cleaner.bytes.get()
    }

    /// Returns the upper bound of [`Self::cached_bytes`]: the shard's memory budget plus the WAL
    /// batches not yet written, and the records of external entries among them.
    #[must_use]
    pub fn cached_bytes_max(&self) -> usize {
        self.shared.config.memory_bytes
            + self.shared.wal.unwritten_bytes_max()
            + self.shared.bypass.uncommitted_bytes.get()
    }

    /// Returns the appended bytes that are not yet in a WAL batch, or that bypass the WAL and are
    /// not yet durable.
    #[must_use]
    pub fn pending_bytes(&self) -> usize {
        self.shared.wal.pending_bytes()
    }

    /// Returns the queue size at which [`Self::wait_for_capacity`] waits. The queue can exceed this
    /// size, because each caller that has already passed the wait may still append once.
    #[must_use]
    pub fn pending_bytes_max(&self) -> usize {
        self.shared.wal.limits.pending_bytes_max
    }

    /// Returns how urgently the WAL needs background work to free its files.
    pub fn pressure(&self) -> WalPressure {
        self.shared.pressure()
    }

    /// Returns whether the shard has a staging buffer, so that appends that need no fsync are
    /// acknowledged without waiting for a disk write.
    #[must_use]
    pub fn has_staging_buffer(&self) -> bool {
        self.shared.wal.has_staging_buffer()
    }

    /// Asserts the invariants of the shard's WAL and logs.
    pub fn check_invariants(&self) {
        self.shared.wal.check_invariants();
        for log in self.shared.logs.borrow().values() {
            log.check_invariants();
        }
    }
}

impl std::fmt::Debug for Storage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Storage")
            .field("wal", &self.shared.wal)
            .field(
                "needs_previous_generations",
                &self.shared.previous.is_needed.get(),
            )
            .field(
                "logs_to_flush",
                &self.shared.needs_segment_flush.borrow().len(),
            )
            .finish()
    }
}

/// Returns the lesser of the free space on the data directory's and the WAL's file systems.
pub(crate) async fn free_bytes(config: &StorageConfig) -> Option<u64> {
    let data = dir::free_bytes(&config.data_dir).await.ok()?.free_bytes;
    let wal = match &config.wal_dir {
        Some(wal_dir) => dir::free_bytes(wal_dir).await.ok()?.free_bytes,
        None => data,
    };
    Some(data.min(wal))
}

//! Log compaction: with `cleanup.policy=compact`, removes all but the latest record of each key.
//! The surviving records are written to new files, which then replace the old ones.
//!
//! Each shard has one cleaner task, which compacts one log at a time in the maintenance I/O class:
//!
//! 1. It flushes the log's closed segments, so that none of their records is only in the
//!    write-ahead log (WAL).
//! 2. It reads those segments and writes new files under new names. The offset map holds as many
//!    key hashes as fit in the cleaner's memory budget, and the cleaner makes as many passes as it
//!    needs.
//! 3. It swaps each new file in with one synchronous call ([`Log::replace`]).
//! 4. It takes a *checkpoint*, which stores each log's list of segments for recovery, and so makes
//!    the swap durable.
//! 5. It deletes each old file once its last reader has finished.
//!
//! Invariants:
//!
//! - No file of a log is ever rewritten in place.
//! - Offsets and their order never change.
//! - A new file is durable before the log references it.
//! - A checkpoint without the old file is durable before that file is deleted.
//!
//! The process may therefore crash at any point: every file in the last checkpoint exists and is
//! complete, and any other file is an *orphan*, which belongs to no segment. After startup, one
//! *sweep* of each log deletes its orphans. See docs/internals/storage.md.
//!
//! A new file is not renamed over the old one, because the checkpoint holds the file's length and
//! positions, and cannot change at the same moment. As in Kafka, unchanged segments are rewritten
//! too: finding out whether a segment changes takes another read, which costs about as much.
//!
//! The `mutant::` calls inject deliberate bugs, which only the simulator's self-test enables.

mod filter;
mod new_segment;
mod offset_map;
mod pass;
mod prefix;
mod reader;

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::sync::Semaphore;
use tailwater_shards::{Counter, Task, count, dir, expiry_clock_ms, fatal, yield_now};

pub(crate) use self::prefix::{CopiedPrefix, copy_below};
use crate::background::pause;
use crate::checkpoint::checkpointer::{CheckpointKind, checkpoint};
use crate::error::{Corrupt, ReadError, StorageError};
use crate::ids::{Timeline, TopicPartition};
use crate::log::{Log, ObsoleteSegment};
use crate::segment::writer::remove_segment;
use crate::segment::{ROUND_COPY_SUFFIX, SegmentName};
use crate::storage::StorageShard;

/// Bytes of records processed between yields: a fraction of a millisecond with any codec.
const STEP_BYTES: usize = 16 << 10;
/// Number of logs examined between yields.
const LOGS_PER_YIELD: usize = 64;
/// Poll interval while the cleaner waits for blocked appends to proceed or for a reader to release
/// a file.
const WAIT: Duration = Duration::from_millis(10);

/// Per-shard log cleaner state.
pub(crate) struct Cleaner {
    /// Held while the cleaner creates or writes a file.
    pub(crate) writing: Semaphore,
    /// Held while a log's orphan files are removed.
    sweeping: Semaphore,
    /// Bytes of the shard's memory that the cleaner currently uses.
    pub(crate) bytes: Cell<usize>,
    /// The log that the cleaner is working on.
    pub(crate) current: Cell<Option<TopicPartition>>,
    /// The cleaner task, spawned when the first log needs compaction.
    pub(crate) task: RefCell<Option<Task<()>>>,
}

impl Cleaner {
    pub(crate) fn new() -> Self {
        Self {
            writing: Semaphore::new(1),
            sweeping: Semaphore::new(1),
            bytes: Cell::new(0),
            current: Cell::new(None),
            task: RefCell::default(),
        }
    }
}

/// Reason why compaction or truncation of a log was abandoned.
#[derive(Debug)]
pub(crate) enum CleanerError {
    /// The shard is shutting down, or the log was dropped or changed concurrently.
    Stopped,
    /// The disk has no space for the new file in addition to the old ones.
    NoSpace,
    /// A segment is corrupt, and is left unchanged.
    Corrupt(Corrupt),
    /// An I/O operation failed. The new file was not yet part of the log and is discarded.
    Failed(StorageError),
}

impl CleanerError {
    /// Converts a segment flush error. I/O errors other than a full disk cannot be retried safely
    /// and terminate the process.
    pub(crate) fn from_flush_error(error: StorageError) -> Self {
        match CleanerError::from(error) {
            CleanerError::Failed(error) => fatal(&format!("segment flush failed: {error}")),
            cleaner_error => cleaner_error,
        }
    }

    /// Converts to the error that is returned to the log's owner.
    pub(crate) fn into_error(self, log: &Log) -> StorageError {
        match self {
            CleanerError::Stopped if log.is_dropped() => StorageError::Dropped,
            CleanerError::Stopped => StorageError::ShuttingDown,
            CleanerError::NoSpace => StorageError::DiskFull,
            CleanerError::Corrupt(corruption) => StorageError::Corrupt(corruption),
            CleanerError::Failed(error) => error,
        }
    }
}

impl From<StorageError> for CleanerError {
    fn from(error: StorageError) -> Self {
        match error {
            StorageError::ShuttingDown | StorageError::Dropped => CleanerError::Stopped,
            StorageError::Offline(corruption) => CleanerError::Corrupt(corruption),
            error if error.is_no_space() => CleanerError::NoSpace,
            error => CleanerError::Failed(error),
        }
    }
}

impl From<ReadError> for CleanerError {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::Corrupt(corruption) => CleanerError::Corrupt(corruption),
            ReadError::Dropped
            | ReadError::Truncated
            | ReadError::NotLocal
            | ReadError::OffsetOutOfRange { .. } => CleanerError::Stopped,
            ReadError::Io { path, what, .. } => CleanerError::Failed(StorageError::Io {
                doing: "cannot read",
                path,
                source: std::io::Error::other(what),
            }),
        }
    }
}

/// Makes the cleaner yield to other tasks regularly, and stops a pass that has become pointless.
struct YieldBudget<'a> {
    shared: &'a StorageShard,
    log: &'a Log,
    /// The log's timeline (truncation count) when the compaction pass began. A truncation changes
    /// the timeline and invalidates the pass.
    timeline: Timeline,
    /// Bytes processed since the last yield.
    spent: usize,
}

impl YieldBudget<'_> {
    /// Accounts for `bytes` of work, and yields once [`STEP_BYTES`] have accumulated.
    async fn spend(&mut self, bytes: usize) -> Result<(), CleanerError> {
        self.spent += bytes;
        if self.spent >= STEP_BYTES {
            self.spent = 0;
            yield_now().await;
            self.check()?;
        }
        Ok(())
    }

    /// Pauses compaction while appends are blocked on WAL space, so that it does not compete with
    /// them for the disk. Called between batches.
    async fn pause_if_wal_starved(&mut self) -> Result<(), CleanerError> {
        self.check()?;
        while self.shared.wal.is_starved() && pause(self.shared, WAIT).await {}
        self.check()
    }

    /// Fails with `Stopped` if the shard is shutting down, or the log was dropped or truncated, or
    /// is moving to another shard.
    fn check(&self) -> Result<(), CleanerError> {
        let is_truncated = self.log.is_truncating() || self.log.timeline() != self.timeline;
        let is_leaving = self.log.is_dropped() || self.log.is_moving();
        let must_stop = self.shared.stopping.get() || is_leaving || is_truncated;
        if must_stop {
            Err(CleanerError::Stopped)
        } else {
            Ok(())
        }
    }
}

/// Replaced segment files, with their logs, that can be deleted after the next checkpoint.
#[derive(Default)]
struct ObsoleteSegments {
    files: Vec<(Log, ObsoleteSegment)>,
    /// Total size of the replaced segments.
    bytes: u64,
}

/// Runs the cleaner until the shard shuts down.
pub(crate) async fn run(shared: Rc<StorageShard>) {
    let interval = Duration::from_millis(shared.config.cleaner_interval_ms.max(1));
    let mut old = ObsoleteSegments::default();
    while pause(&shared, interval).await {
        // Finish what earlier rounds, or an earlier process, have left behind.
        retire_obsolete(&shared, &mut old).await;
        sweep_all(&shared).await;

        for tp in logs_due(&shared).await {
            let log = shared.logs.borrow().get(&tp).cloned();
            let Some(log) = log else { continue };
            if shared.stopping.get() || log.is_moving() {
                continue;
            }

            shared.cleaner.current.set(Some(tp));
            let cleaned = Box::pin(clean(&shared, &log, &mut old)).await;
            shared.cleaner.current.set(None);
            retire_obsolete(&shared, &mut old).await;
            if cleaned.is_ok() {
                count(Counter::Compactions);
            }
            log_outcome(&log, cleaned);
        }
    }
}

/// Logs a failed compaction, and marks the log uncleanable if it is corrupt.
fn log_outcome(log: &Log, cleaned: Result<(), CleanerError>) {
    let tp = log.topic_partition();
    match cleaned {
        Ok(()) | Err(CleanerError::Stopped) => {}
        Err(CleanerError::NoSpace) => {
            tracing::warn!(partition = %tp, "not enough disk space to compact log");
        }
        Err(CleanerError::Corrupt(corruption)) => {
            tracing::error!(
                partition = %tp,
                %corruption,
                "log is corrupt; compaction is disabled for it"
            );
            log.mark_uncleanable();

            // If another replica is in sync, take the log offline, so that it is copied from there.
            if log.is_replaceable() {
                log.take_offline(corruption);
            }
        }
        Err(CleanerError::Failed(error)) => {
            tracing::error!(partition = %tp, %error, "log compaction failed");
        }
    }
}

/// Removes orphan files from logs that have not been swept yet. A crash during compaction may have
/// left orphans, regardless of the log's current configuration.
async fn sweep_all(shared: &Rc<StorageShard>) {
    let logs: Vec<Log> = shared.logs.borrow().values().cloned().collect();
    for chunk in logs.chunks(LOGS_PER_YIELD) {
        for log in chunk {
            if log.wants_sweep() && !shared.stopping.get() {
                log_outcome(log, sweep_once(shared, log).await);
            }
        }
        yield_now().await;
    }
}

/// Returns the logs that are due for compaction, dirtiest first.
async fn logs_due(shared: &StorageShard) -> Vec<TopicPartition> {
    let logs: Vec<Log> = shared.logs.borrow().values().cloned().collect();
    let now_ms = expiry_clock_ms();
    let mut due = Vec::new();
    for chunk in logs.chunks(LOGS_PER_YIELD) {
        for log in chunk {
            if let Some(dirty_stats) = log.dirty_stats(now_ms)
                && dirty_stats.due
            {
                due.push((std::cmp::Reverse(dirty_stats.ratio), log.topic_partition()));
            }
        }
        yield_now().await;
    }

    due.sort_unstable();
    due.into_iter().map(|(_, tp)| tp).collect()
}

/// Compacts one log, and adds the replaced segments to `old`.
async fn clean(
    shared: &Rc<StorageShard>,
    log: &Log,
    old: &mut ObsoleteSegments,
) -> Result<(), CleanerError> {
    sweep_once(shared, log).await?;
    flush_closed_segments(shared, log).await?;
    pass::clean(shared, log, old).await
}

/// Flushes the log's closed segments, because only fully flushed segments can be compacted. Errors
/// are handled as segment flush errors.
async fn flush_closed_segments(shared: &Rc<StorageShard>, log: &Log) -> Result<(), CleanerError> {
    let _all_flushes = shared.lock_all_flushes().await;
    if log.is_dropped() || !log.has_unflushed_closed_segment() {
        return Ok(());
    }
    let written = crate::segment::writer::flush_segments(shared, log).await;
    written.map(drop).map_err(CleanerError::from_flush_error)
}

/// Removes a log's orphan files, once per process. Must be awaited before creating a file that the
/// log does not reference yet.
pub(crate) async fn sweep_once(shared: &StorageShard, log: &Log) -> Result<(), CleanerError> {
    let _sweeping = shared.cleaner.sweeping.acquire(1).await;
    let is_first_sweep = log.mark_swept();
    if is_first_sweep {
        sweep(shared, log).await?;
    }
    Ok(())
}

/// Removes files that belong to no segment: incomplete or obsolete files left by an earlier
/// process. Removes nothing if a segment's own file is missing, because its records may be in one
/// of those files.
async fn sweep(shared: &StorageShard, log: &Log) -> Result<(), CleanerError> {
    let directory = log.topic_partition().directory(&shared.config.data_dir);
    let with_file = log.names_with_file();
    let Ok(entries) = dir::list(&directory).await else {
        return Ok(());
    };

    // Check that every segment has its file before deleting anything.
    let existing: BTreeSet<&str> = entries.iter().map(|entry| &*entry.name).collect();
    for name in with_file {
        let file = format!("{}.log", name.stem());

        // A file may also be missing because its segment or the log was deleted during the listing.
        if !existing.contains(&*file) && log.has_segment(name) && !log.is_dropped() {
            return Err(CleanerError::Corrupt(Corrupt {
                file: directory.join(file),
                position: 0,
                what: "segment file is missing".to_owned(),
            }));
        }
    }

    for entry in entries {
        // Only an interrupted recovery leaves such a file, and a later one has completed.
        if entry.name.ends_with(ROUND_COPY_SUFFIX) {
            drop(dir::remove_file(&directory.join(&entry.name)).await);
        }
        let Some(name) = SegmentName::parse(&entry.name) else {
            continue;
        };

        // Delete a file that has no segment. A concurrent flush cannot be creating it, because a
        // segment is added to the log's list before its file is created. The file must still stay
        // in these cases:
        //
        // - The log was dropped, which deletes its files separately.
        // - A replica's truncation has removed the segment, but is not durable yet, so recovery
        //   still needs the file.
        // - A new segment of the same name could be created during the removal.
        let may_be_needed = log.is_dropped() || (log.is_truncating() && log.is_replicated());
        if !log.has_segment(name) && !may_be_needed && !log.may_create(name) {
            drop(dir::remove_file(&directory.join(&entry.name)).await);
        }
    }
    Ok(())
}

/// Takes a checkpoint that no longer references the replaced files, then deletes them. If that is
/// not possible now, a later call or the sweep after the next startup deletes them.
async fn retire_obsolete(shared: &Rc<StorageShard>, old: &mut ObsoleteSegments) {
    if old.files.is_empty() || shared.stopping.get() {
        return;
    }

    if !mutant::is_injected(Mutant::OldSegmentUnlinkedFirst) {
        match Box::pin(checkpoint(shared, CheckpointKind::Ordinary)).await {
            Ok(true) => {}
            // Appends are waiting for a WAL file, or the disk has no space for the checkpoint.
            // Retry later.
            Ok(false) | Err(StorageError::ShuttingDown) => return,
            Err(error) if error.is_no_space() => return,
            Err(error) => fatal(&format!("checkpoint after compaction failed: {error}")),
        }
    }

    remove_obsolete(shared, std::mem::take(old).files).await;
}

/// Deletes files that the last durable checkpoint does not reference, each after its last reader
/// has finished.
pub(crate) async fn remove_obsolete(shared: &StorageShard, files: Vec<(Log, ObsoleteSegment)>) {
    for (log, obsolete) in files {
        // Each reader holds a clone of the lease.
        while Rc::strong_count(&obsolete.lease) > 1 {
            if !pause(shared, WAIT).await {
                return;
            }
        }

        if log.is_dropped() {
            continue;
        }
        if let Err(error) = remove_segment(shared, &log, obsolete.name).await {
            tracing::warn!(
                %error,
                "failed to delete obsolete segment; it will be removed after the next restart"
            );
        }
    }
}

//! Log compaction: with `cleanup.policy=compact`, removes all but the latest record of each key.
//!
//! Each shard has one cleaner task, which compacts one log at a time in the maintenance I/O class. It reads closed,
//! fully flushed segments, writes new files under new names, and swaps them in with one synchronous call
//! ([`Log::replace`]). The old files are deleted only after a checkpoint has made the swap durable and their last
//! reader has finished. The offset map holds as many key hashes as fit in the cleaner's memory budget, and the cleaner
//! makes as many passes as it needs.
//!
//! Invariants:
//!
//! - No file of a log is ever rewritten in place.
//! - Offsets and their order never change.
//! - A new file is durable before the log references it.
//! - A checkpoint without the old file is durable before that file is deleted.
//!
//! The process may therefore crash at any point: every file in the last checkpoint exists and is complete, and any
//! other file is an orphan that the first sweep after startup removes. See docs/decisions/compaction.md.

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

use tailwater_shards::planted::{self, Planted};
use tailwater_shards::sync::Semaphore;
use tailwater_shards::{Counter, Task, count, dir, fatal, wall_clock_ms, yield_now};

pub(crate) use self::prefix::copy_below;
use crate::background::pause;
use crate::error::{Corrupt, ReadError, StorageError};
use crate::ids::{Timeline, TopicPartition};
use crate::log::{Doomed, Log};
use crate::segment::SegmentName;
use crate::segment::writer::remove_segment;
use crate::storage::Shared;

/// Bytes of records processed between yields: a fraction of a millisecond with any codec.
const STEP_BYTES: usize = 16 << 10;
/// Number of logs examined between yields.
const LOGS_AT_ONCE: usize = 64;
/// Poll interval while the cleaner waits for blocked appends to proceed or for a reader to release a file.
const WAIT: Duration = Duration::from_millis(10);

/// Per-shard log cleaner state.
pub(crate) struct Cleaner {
    /// Held while the cleaner creates or writes a file.
    pub(crate) writing: Semaphore,
    /// Held while a log's orphan files are removed.
    sweeping: Semaphore,
    /// Bytes of the shard's memory that the cleaner currently uses.
    pub(crate) bytes: Cell<usize>,
    /// The cleaner task, spawned when the first log needs compaction.
    pub(crate) task: RefCell<Option<Task<()>>>,
}

impl Cleaner {
    pub(crate) fn new() -> Self {
        Self {
            writing: Semaphore::new(1),
            sweeping: Semaphore::new(1),
            bytes: Cell::new(0),
            task: RefCell::default(),
        }
    }
}

/// Reason why compaction or truncation of a log was abandoned.
#[derive(Debug)]
pub(crate) enum Halt {
    /// The shard is shutting down, or the log was dropped or changed concurrently.
    Stopped,
    /// The disk has no space for the new file in addition to the old ones.
    NoRoom,
    /// A segment is corrupt. It is left unchanged, so that a read detects and reports the corruption.
    Damaged(Corrupt),
    /// An I/O operation failed. The new file was not yet part of the log and is discarded.
    Failed(StorageError),
}

impl Halt {
    /// Converts a segment flush error. I/O errors other than a full disk cannot be retried safely and terminate the
    /// process.
    pub(crate) fn of_write_behind(error: StorageError) -> Self {
        match Halt::from(error) {
            Halt::Failed(error) => fatal(&format!("segment flush failed: {error}")),
            halt => halt,
        }
    }

    /// Converts to the error that is returned to the log's owner.
    pub(crate) fn into_error(self, log: &Log) -> StorageError {
        match self {
            Halt::Stopped if log.is_dropped() => StorageError::Dropped,
            Halt::Stopped => StorageError::ShuttingDown,
            Halt::NoRoom => StorageError::DiskFull,
            Halt::Damaged(damage) => StorageError::Corrupt(damage),
            Halt::Failed(error) => error,
        }
    }
}

impl From<StorageError> for Halt {
    fn from(error: StorageError) -> Self {
        match error {
            StorageError::ShuttingDown => Halt::Stopped,
            StorageError::OutOfService(damage) => Halt::Damaged(damage),
            error if error.is_no_space() => Halt::NoRoom,
            error => Halt::Failed(error),
        }
    }
}

impl From<ReadError> for Halt {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::Corrupt(damage) => Halt::Damaged(damage),
            ReadError::Dropped | ReadError::Truncated | ReadError::OffsetOutOfRange { .. } => {
                Halt::Stopped
            }
            ReadError::Io { path, what } => Halt::Failed(StorageError::Io {
                doing: "cannot read",
                path,
                source: std::io::Error::other(what),
            }),
        }
    }
}

/// Makes the cleaner yield to other tasks regularly.
struct Pace<'a> {
    shared: &'a Shared,
    log: &'a Log,
    /// The log's timeline when the pass began. A truncation changes the timeline and invalidates the pass.
    timeline: Timeline,
    spent: usize,
}

impl Pace<'_> {
    async fn spend(&mut self, bytes: usize) -> Result<(), Halt> {
        self.spent += bytes;
        if self.spent >= STEP_BYTES {
            self.spent = 0;
            yield_now().await;
            self.check()?;
        }
        Ok(())
    }

    /// Waits while appends are blocked on WAL space, to leave them the disk. Called between batches.
    async fn rest(&mut self) -> Result<(), Halt> {
        self.check()?;
        while self.shared.wal.is_starved() && pause(self.shared, WAIT).await {}
        self.check()
    }

    fn check(&self) -> Result<(), Halt> {
        let is_cut = self.log.is_truncating() || self.log.timeline() != self.timeline;
        let ends = self.shared.stopping.get() || self.log.is_dropped() || is_cut;
        if ends { Err(Halt::Stopped) } else { Ok(()) }
    }
}

/// Replaced segment files, with their logs, that can be deleted after the next checkpoint.
#[derive(Default)]
struct Old {
    files: Vec<(Log, Doomed)>,
    bytes: u64,
}

/// Runs the cleaner until the shard shuts down.
pub(crate) async fn run(shared: Rc<Shared>) {
    let interval = Duration::from_millis(shared.config.cleaner_interval_ms.max(1));
    let mut old = Old::default();
    while pause(&shared, interval).await {
        settle(&shared, &mut old).await;
        sweep_all(&shared).await;
        for tp in due(&shared).await {
            let log = shared.logs.borrow().get(&tp).cloned();
            let Some(log) = log.filter(|_| !shared.stopping.get()) else {
                continue;
            };
            let cleaned = Box::pin(clean(&shared, &log, &mut old)).await;
            settle(&shared, &mut old).await;
            if cleaned.is_ok() {
                count(Counter::Compactions);
            }
            tell(&log, cleaned);
        }
    }
}

/// Logs a failed compaction, and marks the log uncleanable if it is corrupt.
fn tell(log: &Log, cleaned: Result<(), Halt>) {
    let tp = log.topic_partition();
    match cleaned {
        Ok(()) | Err(Halt::Stopped) => {}
        Err(Halt::NoRoom) => {
            tracing::warn!(partition = %tp, "not enough disk space to compact log");
        }
        Err(Halt::Damaged(damage)) => {
            tracing::error!(partition = %tp, %damage, "log is corrupt; compaction is disabled for it");
            log.never_clean();
        }
        Err(Halt::Failed(error)) => {
            tracing::error!(partition = %tp, %error, "log compaction failed");
        }
    }
}

/// Removes orphan files from logs that have not been swept yet. A crash during compaction may have left orphans,
/// regardless of the log's current configuration.
async fn sweep_all(shared: &Rc<Shared>) {
    let logs: Vec<Log> = shared.logs.borrow().values().cloned().collect();
    for some in logs.chunks(LOGS_AT_ONCE) {
        for log in some {
            if log.wants_sweep() && !shared.stopping.get() {
                tell(log, sweep_once(shared, log).await);
            }
        }
        yield_now().await;
    }
}

/// Returns the logs that are due for compaction, dirtiest first.
async fn due(shared: &Shared) -> Vec<TopicPartition> {
    let logs: Vec<Log> = shared.logs.borrow().values().cloned().collect();
    let now_ms = wall_clock_ms();
    let mut due = Vec::new();
    for some in logs.chunks(LOGS_AT_ONCE) {
        for log in some {
            if let Some(dirt) = log.dirt(now_ms).filter(|dirt| dirt.due) {
                due.push((std::cmp::Reverse(dirt.ratio), log.topic_partition()));
            }
        }
        yield_now().await;
    }
    due.sort_unstable();
    due.into_iter().map(|(_, tp)| tp).collect()
}

async fn clean(shared: &Rc<Shared>, log: &Log, old: &mut Old) -> Result<(), Halt> {
    sweep_once(shared, log).await?;
    write_closed(shared, log).await?;
    pass::clean(shared, log, old).await
}

/// Flushes the log's closed segments, because only fully flushed segments can be compacted. Errors are handled as
/// segment flush errors.
async fn write_closed(shared: &Rc<Shared>, log: &Log) -> Result<(), Halt> {
    let _one = shared.no_writers().await;
    if log.is_dropped() || !log.has_closed_outstanding() {
        return Ok(());
    }
    let written = crate::segment::writer::write_behind(shared, log).await;
    written.map(drop).map_err(Halt::of_write_behind)
}

/// Removes a log's orphan files, once per process. Must be awaited before creating a file that the log does not
/// reference yet.
pub(crate) async fn sweep_once(shared: &Shared, log: &Log) -> Result<(), Halt> {
    let _one = shared.cleaner.sweeping.acquire(1).await;
    if log.take_unswept() {
        sweep(shared, log).await?;
    }
    Ok(())
}

/// Removes files that belong to no segment: incomplete or obsolete files left by an earlier process. Removes nothing if
/// a segment's own file is missing, because its records may be in one of those files.
async fn sweep(shared: &Shared, log: &Log) -> Result<(), Halt> {
    let directory = log.topic_partition().directory(&shared.config.data_dir);
    let with_file = log.names_with_file();
    let Ok(entries) = dir::list(&directory).await else {
        return Ok(());
    };
    let there: BTreeSet<&str> = entries.iter().map(|entry| &*entry.name).collect();
    for name in with_file {
        let file = format!("{}.log", name.stem());
        if !there.contains(&*file) && log.has_segment(name) && !log.is_dropped() {
            return Err(Halt::Damaged(Corrupt {
                file: directory.join(file),
                position: 0,
                what: "segment file is missing".to_owned(),
            }));
        }
    }
    for entry in entries {
        let Some(name) = SegmentName::parse(&entry.name) else {
            continue;
        };
        // Safe for concurrent flushes: a segment is added to the log's list before its file is created.
        if !log.has_segment(name) && !log.is_dropped() {
            drop(dir::remove_file(&directory.join(&entry.name)).await);
        }
    }
    Ok(())
}

/// Takes a checkpoint that no longer references the replaced files, then deletes them. If that is not possible now, a
/// later call or the sweep after the next startup deletes them.
async fn settle(shared: &Rc<Shared>, old: &mut Old) {
    if old.files.is_empty() || shared.stopping.get() {
        return;
    }
    if !planted::is(Planted::OldSegmentUnlinkedFirst) {
        match Box::pin(crate::checkpoint::take::checkpoint(shared, None, false)).await {
            Ok(true) => {}
            // Appends are waiting for a WAL file, or the disk has no space for the checkpoint. Retry later.
            Ok(false) | Err(StorageError::ShuttingDown) => return,
            Err(error) if error.is_no_space() => return,
            Err(error) => fatal(&format!("checkpoint after compaction failed: {error}")),
        }
    }
    remove_doomed(shared, std::mem::take(old).files).await;
}

/// Deletes files that the last durable checkpoint does not reference, each after its last reader has finished.
pub(crate) async fn remove_doomed(shared: &Shared, files: Vec<(Log, Doomed)>) {
    for (log, doomed) in files {
        while Rc::strong_count(&doomed.lease) > 1 {
            if !pause(shared, WAIT).await {
                return;
            }
        }
        if log.is_dropped() {
            continue;
        }
        if let Err(error) = remove_segment(shared, &log, doomed.name).await {
            tracing::warn!(%error, "failed to delete obsolete segment; it will be removed after the next restart");
        }
    }
}

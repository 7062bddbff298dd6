//! Reuses the files of expired segments for new ones.
//!
//! An fsync after an overwrite takes one flush of the device. After a write to new space it takes
//! two, because the file system must also commit its journal. So when retention removes a segment
//! of a log whose appends [bypass the WAL](crate::bypass), the file is kept as a *spare*, and
//! becomes the log's next segment:
//!
//! ```text
//!   <topic>/<partition>/000...100.log --> spare/<name> --> <topic>/<partition>/000...900.log
//! ```
//!
//! Until it is complete, such a segment's file ends in old records instead of zeros. The broker
//! never reads beyond a segment's durable length, and recovery compares an unconfirmed write with
//! its checksum.
//!
//! A spare returns only to its own log, and is deleted after a minute, when the disk gets short of
//! space, or at the next startup. The unused part of a reused file is cut off when the disk gets
//! short of space, when its log has not used the bypass for a minute, at the next startup, and in
//! any case after [`EXPIRED_RECORDS_LIFETIME`]. A cut delays the log's appends, so only a file that
//! took less than a minute to fill becomes a spare.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use tailwater_shards::{Instant, dir, now, spawn};

use super::writer::shrink_segment;
use super::{Segment, SegmentName, log_path};
use crate::config::BLOCK;
use crate::deletion::remove_large_file;
use crate::error::StorageError;
use crate::ids::TopicPartition;
use crate::log::Log;
use crate::storage::StorageShard;

/// The subdirectory of the data directory that holds the spares, with a directory for each broker
/// run.
pub(crate) const SPARE_DIRECTORY: &str = "spare";

/// How long a spare is kept, and how recently its log must have used the bypass. Kafka keeps a
/// deleted segment's file for the same time (`file.delete.delay.ms`).
const SPARE_LIFETIME: Duration = Duration::from_secs(60);

/// The longest time for which a file keeps expired records: as a spare, and then until its new
/// segment has overwritten them.
const EXPIRED_RECORDS_LIFETIME: Duration = Duration::from_secs(150);

/// Maximum number of a shard's spares. Further files are deleted at once.
const SPARES_MAX: usize = 64;

/// A shard's spares take at most its remaining disk budget divided by this.
const DISK_BUDGET_DIVISOR: u64 = 8;

/// A segment whose file was a spare.
#[derive(Clone, Copy)]
struct ReusedFile {
    name: SegmentName,
    /// The file is at least this long, and that length is durable.
    size: u64,
    /// When the file became a spare.
    kept_at: Instant,
}

struct Spare {
    tp: TopicPartition,
    path: PathBuf,
    /// The size of the file's whole blocks.
    size: u64,
    kept_at: Instant,
}

/// A shard's spare files.
#[derive(Default)]
pub(crate) struct SpareFiles {
    /// Oldest first.
    spares: RefCell<Vec<Spare>>,
    /// The last segment that each log has made from a spare, while it may have unused space.
    reused: RefCell<BTreeMap<TopicPartition, ReusedFile>>,
    /// The number of files that were ever kept, which makes their names unique.
    kept: Cell<u64>,
}

impl SpareFiles {
    /// Returns whether the disk can afford the spares and `more_bytes`.
    fn is_affordable(&self, shared: &StorageShard, more_bytes: u64) -> bool {
        let bytes: u64 = self.spares.borrow().iter().map(|spare| spare.size).sum();
        !shared.is_full() && bytes + more_bytes <= shared.disk_budget.left() / DISK_BUDGET_DIVISOR
    }

    /// Moves the file of a segment that retention has just removed to the spares, if its log is
    /// likely to need it soon. Otherwise, and after any error, the file stays where it is.
    pub(crate) async fn keep(&self, shared: &StorageShard, log: &Log, segment: &Segment) {
        // A reader or a truncation may still use the file, and a compacted one is rarely large.
        let is_reusable = segment.is_complete()
            && Rc::strong_count(&segment.lease) == 1
            && segment.timeline == log.timeline()
            && segment.version == 0;
        let has_room = self.spares.borrow().len() < SPARES_MAX
            && self.is_affordable(shared, segment.len)
            && shared.config.in_memory_bytes.is_none();
        let fill_ms = segment.modified_ms.abs_diff(segment.created_ms);
        let fills_quickly = Duration::from_millis(fill_ms) < SPARE_LIFETIME;
        if !is_reusable || !is_busy(log) || !fills_quickly || !has_room {
            return;
        }

        let tp = log.topic_partition();
        let from = log_path(&shared.config.data_dir, tp, segment.name());
        let directory = directory_of(shared);
        let number = self.kept.replace(self.kept.get() + 1);
        let path = directory.join(format!("{}-{number}", shared.wal.shard));
        if dir::create_all(&directory).await.is_ok() && dir::rename(&from, &path).await.is_ok() {
            self.spares.borrow_mut().push(Spare {
                tp,
                path,
                size: segment.len / BLOCK * BLOCK,
                kept_at: now(),
            });
        }
    }

    /// Moves one of the log's spares to `path`, the file of its new segment `name`. Returns the
    /// file's size, or `None` if there is no spare. The caller must fsync the directory of `path`
    /// before it writes the file.
    pub(crate) async fn reuse(
        &self,
        shared: &StorageShard,
        log: &Log,
        name: SegmentName,
        path: &Path,
    ) -> Result<Option<u64>, StorageError> {
        let tp = log.topic_partition();
        let is_own = |spare: &mut Spare| spare.tp == tp;
        let Some(spare) = self.spares.borrow_mut().extract_if(.., is_own).next() else {
            return Ok(None);
        };
        if dir::rename(&spare.path, path).await.is_err() {
            delete(vec![spare]);
            return Ok(None);
        }

        // The next startup must not find the file under its old name, which it would delete.
        let directory = directory_of(shared);
        let synced = dir::sync(&directory).await;
        synced.map_err(StorageError::unsynced(&directory))?;

        let reused = ReusedFile {
            name,
            size: spare.size,
            kept_at: spare.kept_at,
        };
        self.reused.borrow_mut().insert(tp, reused);
        Ok(Some(reused.size))
    }

    /// Returns the size of a segment's file, if it was a spare and still has that size. After a
    /// truncation or a move between shards, which change the log's timeline, that is unknown.
    pub(crate) fn reused_size(&self, log: &Log, name: SegmentName) -> Option<u64> {
        let reused = *self.reused.borrow().get(&log.topic_partition())?;
        (reused.name == name && name.timeline == log.timeline()).then_some(reused.size)
    }

    /// Frees the space that is unlikely to be used soon, or all of it if the disk is short of
    /// space.
    pub(crate) fn expire(&self, shared: &Rc<StorageShard>) {
        let is_affordable = self.is_affordable(shared, 0);
        let logs = shared.logs.borrow();
        let is_expired = |spare: &mut Spare| {
            !is_affordable
                || now() - spare.kept_at >= SPARE_LIFETIME
                || !logs.contains_key(&spare.tp)
        };
        let expired = self
            .spares
            .borrow_mut()
            .extract_if(.., is_expired)
            .collect();
        delete(expired);

        self.reused.borrow_mut().retain(|tp, reused| {
            let Some(log) = logs.get(tp) else {
                return false;
            };
            let is_recent = now() - reused.kept_at < EXPIRED_RECORDS_LIFETIME;
            if is_recent && is_busy(log) && self.is_affordable(shared, reused.size) {
                return true;
            }
            let cutting = cut_unused_space(Rc::clone(shared), log.clone(), reused.name);
            spawn("remove-spares", cutting).detach();
            false
        });
    }

    /// Deletes all spares, at shutdown.
    pub(crate) async fn clear(&self) {
        for spare in self.spares.take() {
            drop(dir::remove_file(&spare.path).await);
        }
    }
}

/// Returns whether a log has recently written to a segment through the bypass.
fn is_busy(log: &Log) -> bool {
    let is_recent = |bypassed_at| now() - bypassed_at < SPARE_LIFETIME;
    log.last_bypassed_at().is_some_and(is_recent)
}

/// Cuts the recovered segments that may be in reused files, in the background. After a crash, those
/// files still end in expired records.
pub(crate) fn cut_recovered_files(shared: &Rc<StorageShard>) {
    let mut segments = Vec::new();
    for log in shared.logs.borrow().values() {
        if log.local_log_start() > 0 {
            let names = log.partly_flushed_segments().into_iter();
            segments.extend(names.map(|name| (log.clone(), name)));
        }
    }
    if segments.is_empty() {
        return;
    }

    let shared = Rc::clone(shared);
    let cutting = async move {
        for (log, name) in segments {
            if shared.stopping.get() {
                return;
            }
            cut_unused_space(Rc::clone(&shared), log, name).await;
        }
    };
    spawn("remove-spares", cutting).detach();
}

/// Cuts a reused file to the durable length of its segment.
async fn cut_unused_space(shared: Rc<StorageShard>, log: Log, name: SegmentName) {
    let mut lock = shared.segment_locks.lock(&log, name).await;
    lock.close_idle_file().await;

    // A move cuts the file itself. During a truncation, recovery may still need the removed bytes.
    let is_changing = log.is_moving() || log.is_truncating();
    if log.is_available() && !is_changing && log.has_segment(name) {
        let durable_len = log.unflushed_segment(name.base).durable_len;
        shrink_segment(&shared, &log, name, durable_len).await;
    }
}

/// Returns the directory of this broker run's spares.
fn directory_of(shared: &StorageShard) -> PathBuf {
    let all_runs = shared.config.data_dir.join(SPARE_DIRECTORY);
    all_runs.join(shared.generation.0.to_string())
}

/// Deletes spares in the background. The next startup deletes those for which that fails.
fn delete(spares: Vec<Spare>) {
    if spares.is_empty() {
        return;
    }
    let deleting = async move {
        for spare in spares {
            drop(remove_large_file(&spare.path).await);
        }
    };
    spawn("remove-spares", deleting).detach();
}

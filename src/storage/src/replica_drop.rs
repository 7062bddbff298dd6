//! Drops the logs of a cluster node, to which a partition can be assigned again.
//!
//! A *checkpoint* stores the state of a shard's logs for recovery, which also replays the
//! write-ahead log (WAL). The WAL may still hold a dropped log's records when a new log of the
//! partition reuses their offsets. Each record's *timeline*, a counter that increases with every
//! truncation or drop, tells the two apart.
//!
//! [`drop_replica`] closes the log and queues a *tombstone*, the checkpoint entry that records the
//! drop. A background task then writes a checkpoint, moves the log's directory to a new name, and
//! deletes it. A *quarantined* directory is kept for a day before it is deleted.
//!
//! Invariants:
//!
//! - A log's files are touched only after a checkpoint with its tombstone is durable. A crash
//!   therefore brings back the whole log or nothing.
//! - A new log starts in a timeline above that of every dropped log of which a WAL entry or a cache
//!   entry may remain. The tombstone stores that timeline, and recovery ignores the entries below
//!   it.
//! - A partition is opened again only after its old directory has been moved away.
//!
//! The `mutant::` calls inject deliberate bugs, which only the simulator's self-test enables.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::sync::Notify;
use tailwater_shards::{dir, expiry_clock_ms, fatal, spawn, wall_clock_ms};

use crate::checkpoint::checkpointer::checkpoint_with_retry;
use crate::deletion::remove_directories;
use crate::encryption::remove_topic_directory;
use crate::erasure::{ALL_OFFSETS, record_deletion};
use crate::error::StorageError;
use crate::ids::{Timeline, TopicPartition};
use crate::storage::StorageShard;

/// Suffix of a partition's directory that was moved to the top of the data directory and awaits
/// deletion.
pub(crate) const DELETED_SUFFIX: &str = ".deleted";

/// Suffix of a moved directory that is quarantined. In the name, it follows the Unix time in ms at
/// which the quarantine ends.
pub(crate) const QUARANTINE_SUFFIX: &str = ".quarantined";
/// How long the files of a log are kept if nobody has asked for their deletion.
const QUARANTINE_MS: i64 = 24 * 3600 * 1000;

/// A shard's drops in progress.
pub(crate) struct ReplicaDrops {
    /// Partitions whose log is closed, but whose tombstone or directory move is not durable yet. A
    /// task processes them while the set is not empty.
    pending: RefCell<BTreeSet<TopicPartition>>,
    /// The partitions whose next drop quarantines their files instead of deleting them.
    pub(crate) to_quarantine: RefCell<BTreeSet<TopicPartition>>,
    /// The end of each quarantine, as Unix time in ms, and its directory.
    quarantined: RefCell<BTreeSet<(i64, PathBuf)>>,
    /// Notified after each round of drops.
    finished: Notify,
    /// The timeline in which new logs start. All shards share it, because a partition's next log
    /// may be on another shard than the log that was dropped.
    new_log_timeline: Arc<AtomicU32>,
}

impl ReplicaDrops {
    pub(crate) fn new(new_log_timeline: Arc<AtomicU32>) -> Self {
        Self {
            pending: RefCell::default(),
            to_quarantine: RefCell::default(),
            quarantined: RefCell::default(),
            finished: Notify::new(),
            new_log_timeline,
        }
    }

    /// Returns the timeline in which a cluster node's new logs start.
    pub(crate) fn new_log_timeline(&self) -> Timeline {
        Timeline(self.new_log_timeline.load(Ordering::Acquire))
    }

    /// Deletes moved directories in the background. Directories with a quarantine suffix are kept
    /// until their quarantine ends.
    pub(crate) fn dispose(&self, mut paths: Vec<PathBuf>) {
        paths.retain(|path| {
            let Some(end_ms) = quarantine_end_ms(path) else {
                return true;
            };
            tracing::warn!(
                path = %path.display(),
                "keeping the files of a discarded replica for a day, unless the disk gets full"
            );
            self.quarantined.borrow_mut().insert((end_ms, path.clone()));
            false
        });
        if !paths.is_empty() {
            spawn("remove-log", remove_directories(paths)).detach();
        }
    }

    /// Deletes the directories whose quarantine has ended, or all quarantined directories if
    /// `needs_space` is set.
    pub(crate) fn expire_quarantine(&self, needs_space: bool) {
        let mut quarantined = self.quarantined.borrow_mut();
        let expired = quarantined.extract_if(.., |(end_ms, _)| {
            needs_space || expiry_clock_ms().is_some_and(|now_ms| *end_ms <= now_ms)
        });
        let paths: Vec<_> = expired.map(|(_, path)| path).collect();
        if !paths.is_empty() {
            tracing::warn!(
                directories = paths.len(),
                needs_space,
                "deleting the files of discarded replicas"
            );
            spawn("remove-log", remove_directories(paths)).detach();
        }
    }

    pub(crate) fn is_pending(&self, tp: TopicPartition) -> bool {
        self.pending.borrow().contains(&tp)
    }
}

/// Parses the end of the quarantine from a directory's name. Returns `None` if the directory is not
/// quarantined.
fn quarantine_end_ms(path: &Path) -> Option<i64> {
    let stem = path.to_str()?.strip_suffix(QUARANTINE_SUFFIX)?;
    stem.rsplit_once('.')?.1.parse().ok()
}

/// Drops a log, if there is one, and waits until the partition can be opened again or the shard
/// shuts down.
pub(crate) async fn drop_replica(shared: &Rc<StorageShard>, tp: TopicPartition) {
    let drops = &shared.drops;
    let log = shared.logs.borrow_mut().remove(&tp);
    if let Some(log) = log {
        log.set_dropped();

        // Make later logs start above this log's timeline, and record that in the tombstone.
        let next = log.timeline().next();
        let next = mutant::mutate(Mutant::ReturningReplicaReusesTimeline, next, |_| {
            log.timeline()
        });
        drops.new_log_timeline.fetch_max(next.0, Ordering::AcqRel);
        let tombstone = (tp, drops.new_log_timeline());
        shared.checkpoints.dropped.borrow_mut().push(tombstone);

        // Start the task, unless it is running already, which it is while drops are pending.
        if drops.pending.borrow().is_empty() {
            spawn("drop-replicas", run(Rc::clone(shared))).detach();
        }
        drops.pending.borrow_mut().insert(tp);

        // Let the log's observer see that it was dropped.
        log.observe();
    }

    loop {
        let finished = drops.finished.notified();
        if !drops.is_pending(tp) {
            return;
        }
        finished.await;
    }
}

/// Completes the pending drops in rounds. All drops of a round share one checkpoint and the
/// directory fsyncs.
async fn run(shared: Rc<StorageShard>) {
    let drops = &shared.drops;
    while !drops.pending.borrow().is_empty() {
        let round: Vec<_> = drops.pending.borrow().iter().copied().collect();
        match Box::pin(complete(&shared, &round)).await {
            Ok(()) | Err(StorageError::ShuttingDown) => {}
            Err(error) => fatal(&format!("cannot drop a replica: {error}")),
        }
        for tp in &round {
            drops.pending.borrow_mut().remove(tp);
        }
        drops.finished.notify_all();
    }
}

/// Makes the tombstones of `round` durable, and then disposes of the logs' files.
async fn complete(shared: &Rc<StorageShard>, round: &[TopicPartition]) -> Result<(), StorageError> {
    // The checkpoint also waits for the large appends that are being written directly to segment
    // files. No such write touches a dropped log afterwards.
    checkpoint_with_retry(shared).await?;

    // Wait for the segment flushes and the compaction writes that are in progress.
    drop(shared.lock_all_flushes().await);
    drop(shared.cleaner.writing.acquire(1).await);

    // Close the cached file handles of all segments (`None`), and move the directories away.
    for tp in round {
        shared.cache.forget(*tp, None);
        record_deletion(shared, *tp, ALL_OFFSETS);
    }
    let take_quarantine_request =
        |tp: &TopicPartition| shared.drops.to_quarantine.borrow_mut().remove(tp);
    let moved = move_away(&shared.config.data_dir, round, take_quarantine_request).await?;
    shared.drops.dispose(moved);
    Ok(())
}

/// Durably moves the directories of these partitions to new names, and returns the new paths for
/// deletion. Deleting large files is paced, and a new log of the partition must not have to wait
/// for it. `is_quarantined` is called once for each partition.
pub(crate) async fn move_away(
    data_dir: &Path,
    partitions: &[TopicPartition],
    is_quarantined: impl Fn(&TopicPartition) -> bool,
) -> Result<Vec<PathBuf>, StorageError> {
    let mut moved = Vec::new();
    // The affected topic directories, each with whether quarantined files still need its key.
    let mut topics = BTreeMap::new();
    for tp in partitions {
        let from = tp.directory(data_dir);
        let unique = uuid::Uuid::from_bytes(tailwater_shards::random_uuid());
        let is_kept = is_quarantined(tp);
        let suffix = if is_kept {
            format!(".{}{QUARANTINE_SUFFIX}", wall_clock_ms() + QUARANTINE_MS)
        } else {
            DELETED_SUFFIX.to_owned()
        };
        let to = data_dir.join(format!("{tp}.{}{suffix}", unique.simple()));

        match dir::rename(&from, &to).await {
            Ok(()) => moved.push(to),
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            Err(error) => {
                // Even a rename can fail on a full disk.
                tracing::warn!(
                    %error,
                    partition = %tp,
                    "cannot move the directory of a dropped log; deleting it in place"
                );
                remove_directories(vec![from.clone()]).await;
            }
        }

        if let Some(topic) = from.parent() {
            *topics.entry(topic.to_owned()).or_insert(false) |= is_kept;
        }
    }

    // Make the renames durable: first in the source directories, then in the target directory. A
    // topic's directory holds its encryption key, so it stays if quarantined files need that key.
    for (topic, needs_key) in &topics {
        match dir::sync(topic).await {
            Ok(()) if *needs_key => {}
            // Does nothing unless this was the topic's last partition.
            Ok(()) => remove_topic_directory(topic).await,
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => return Err(StorageError::unsynced(topic)(error)),
        }
    }
    if !topics.is_empty() {
        let synced = dir::sync(data_dir).await;
        synced.map_err(StorageError::unsynced(data_dir))?;
    }
    Ok(moved)
}

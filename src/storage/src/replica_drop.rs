//! Drops the logs of a cluster node, to which a partition can be assigned again.
//!
//! Invariants:
//!
//! - A log's files are touched only after a checkpoint with its tombstone is durable. A crash therefore brings back the
//!   whole log or nothing.
//! - A new log starts in a timeline above that of every dropped log of which a WAL entry or a cache entry may remain.
//!   The tombstone stores that timeline, and recovery ignores the entries below it.
//! - A partition is opened again only after its old directory has been moved away.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::sync::Notify;
use tailwater_shards::{dir, fatal, spawn};

use crate::background::remove_directories;
use crate::checkpoint::checkpointer::checkpoint_with_retry;
use crate::encryption::remove_topic_directory;
use crate::error::StorageError;
use crate::ids::{Timeline, TopicPartition};
use crate::storage::StorageShard;

/// Suffix of a partition's directory that was moved to the top of the data directory and awaits deletion.
pub(crate) const DELETED_SUFFIX: &str = ".deleted";

/// A shard's drops in progress.
pub(crate) struct ReplicaDrops {
    /// Partitions whose log is closed, but whose tombstone or directory move is not durable yet. A task processes them
    /// while the set is not empty.
    pending: RefCell<BTreeSet<TopicPartition>>,
    finished: Notify,
    new_log_timeline: Cell<Timeline>,
}

impl ReplicaDrops {
    pub(crate) fn new(new_log_timeline: Timeline) -> Self {
        Self {
            pending: RefCell::default(),
            finished: Notify::new(),
            new_log_timeline: Cell::new(new_log_timeline),
        }
    }

    /// Returns the timeline in which a cluster node's new logs start.
    pub(crate) fn new_log_timeline(&self) -> Timeline {
        self.new_log_timeline.get()
    }

    pub(crate) fn is_pending(&self, tp: TopicPartition) -> bool {
        self.pending.borrow().contains(&tp)
    }
}

/// Drops a log, if there is one, and waits until the partition can be opened again or the shard shuts down.
pub(crate) async fn drop_replica(shared: &Rc<StorageShard>, tp: TopicPartition) {
    let drops = &shared.drops;
    let log = shared.logs.borrow_mut().remove(&tp);
    if let Some(log) = log {
        log.set_dropped();
        let next = log.timeline().next();
        let next = mutant::mutate(Mutant::ReturningReplicaReusesTimeline, next, |_| {
            log.timeline()
        });
        drops.new_log_timeline.update(|before| before.max(next));
        let tombstone = (tp, drops.new_log_timeline());
        shared.checkpoints.dropped.borrow_mut().push(tombstone);
        if drops.pending.borrow().is_empty() {
            spawn("drop-replicas", run(Rc::clone(shared))).detach();
        }
        drops.pending.borrow_mut().insert(tp);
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

/// Completes the pending drops in rounds. All drops of a round share one checkpoint and the directory fsyncs.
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

async fn complete(shared: &Rc<StorageShard>, round: &[TopicPartition]) -> Result<(), StorageError> {
    // This also waits for the bypass, which then writes to no dropped log again.
    checkpoint_with_retry(shared).await?;
    drop(shared.lock_all_flushes().await);
    drop(shared.cleaner.writing.acquire(1).await);
    for tp in round {
        shared.cache.forget(*tp, None);
    }
    let moved = move_away(&shared.config.data_dir, round).await?;
    if !moved.is_empty() {
        spawn("remove-log", remove_directories(moved)).detach();
    }
    Ok(())
}

/// Durably moves the directories of these partitions to new names, and returns those for deletion. Deleting large files
/// is paced, and a new log of the partition must not have to wait for it.
pub(crate) async fn move_away(
    data_dir: &Path,
    partitions: &[TopicPartition],
) -> Result<Vec<PathBuf>, StorageError> {
    let (mut moved, mut topics) = (Vec::new(), BTreeSet::new());
    for tp in partitions {
        let from = tp.directory(data_dir);
        let unique = uuid::Uuid::from_bytes(tailwater_shards::random_uuid());
        let to = data_dir.join(format!("{tp}.{}{DELETED_SUFFIX}", unique.simple()));
        match dir::rename(&from, &to).await {
            Ok(()) => moved.push(to),
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            Err(error) => {
                // Even a rename can fail on a full disk.
                tracing::warn!(%error, partition = %tp, "cannot move the directory of a dropped log; deleting it in place");
                remove_directories(vec![from.clone()]).await;
            }
        }
        topics.extend(from.parent().map(Path::to_path_buf));
    }
    for topic in &topics {
        match dir::sync(topic).await {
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

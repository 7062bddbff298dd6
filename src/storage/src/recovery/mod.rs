//! Crash recovery: builds each shard's initial state from the data directory.
//!
//! Recovery runs on shard 0 before any client is served. It locks the directory, fsyncs every WAL, reads the
//! checkpoints and WALs, rebuilds each log, and durably increments the generation (the number of the broker run). It
//! then writes seals, the records that fix where previous generations' WALs end, as the new generation's first WAL
//! batch. Apart from staging buffer replay, no data is modified before the generation is incremented. Recovery reads no
//! segments and opens no files of idle partitions. See [`classification`] for how each kind of corruption is handled.
#![deny(clippy::indexing_slicing)]

mod checkpoint_validation;
mod classification;
mod dir_lock;
mod handoff;
mod inspect;
mod missing_segments;
mod open;
mod previous;
mod reconcile;
mod replay;
mod rewrite_tail;
mod scan;
mod seal;
mod staging_replay;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::{File, OpenOptions, dir, wall_clock_ms};
use uuid::Uuid;

pub use self::handoff::RecoveredShard;
pub(crate) use self::handoff::{OldFileInfo, StartupCoordination};
pub(crate) use self::inspect::{KnownTopics, inspect};
use self::previous::PreviousState;
use self::replay::{Partition, Replay};
use crate::config::StorageConfig;
use crate::dir_meta::{DataDirMeta, LOCK_NAME};
use crate::error::{Corrupt, StorageError};
use crate::ids::{Generation, TopicPartition, owner};
use crate::log::RecoveredLog;
use crate::wal::StreamStart;
use crate::wal::staging::StagingLocation;

/// The recovered cluster metadata: the last snapshot and the entries after it, in order.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MetadataReplay {
    /// The latest metadata snapshot, if one was taken.
    pub snapshot: Option<Bytes>,
    /// The entries appended after the snapshot.
    pub entries: Vec<Bytes>,
}

/// The information that recovery needs about an existing topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecoveryTopicInfo {
    /// Number of partitions. WAL entries for other partition indexes are discarded.
    pub partitions: i32,
}

/// Summary of a recovery, for the startup log and for tests.
#[derive(Debug, Clone, Default)]
pub struct RecoveryReport {
    /// Whether the data directory is new, that is, had no root file.
    pub new_directory: bool,
    /// Time spent locking and syncing the previous process's files, which includes waiting for its in-flight writes.
    pub waited_ms: u64,
    /// Partitions with a recovered log.
    pub partitions: usize,
    /// WAL batches read.
    pub wal_batches: u64,
    /// Bytes of WAL batches that were only in a killed process's staging buffers and were written to the WAL.
    pub staging_replayed_bytes: u64,
    /// Bytes of records recovered from the WAL that were not yet flushed to a segment.
    pub replayed_bytes: u64,
    /// Number of previous WALs that ended in a torn write.
    pub torn_tails: usize,
    /// Corruption found in acknowledged data.
    pub corruption: Vec<Corrupt>,
    /// Partitions taken offline because of corruption.
    pub offline_partitions: Vec<TopicPartition>,
    /// Whether some corruption could not be attributed to partitions. A partition whose last records were in the
    /// corrupt range may have lost them undetected.
    pub unknown_losses: bool,
    /// Directories of unknown topics that are kept, because the metadata of those topics may have been lost in this or
    /// an earlier recovery.
    pub kept_directories: Vec<PathBuf>,
}

/// Result of recovery.
pub struct Recovered {
    /// The generation (sequence number) of this broker run.
    pub generation: Generation,
    /// The data directory's cluster id.
    pub cluster_id: Uuid,
    /// The recovered cluster metadata.
    pub metadata: MetadataReplay,
    /// The recovered state of each shard, in shard order.
    pub shard_states: Vec<RecoveredShard>,
    /// Summary of the recovery.
    pub report: RecoveryReport,
}

/// Recovers a data directory. This is the first phase of startup, and runs on shard 0 before any request is served.
///
/// `known_topics` is called once with the recovered metadata and returns the existing topics. Data of all other topics
/// is deleted permanently, so if the callback cannot decode the metadata, startup fails with its error message.
///
/// # Errors
/// Fails if another process uses the directory, if the root file is missing, corrupt or another node's, or if I/O
/// fails. Nothing is modified until the locks are held and the checks have passed.
pub fn recover<'a>(
    config: &'a StorageConfig,
    node_id: i32,
    shards: u16,
    known_topics: impl FnOnce(&MetadataReplay) -> Result<BTreeMap<Uuid, RecoveryTopicInfo>, String> + 'a,
) -> LocalBoxFuture<'a, Result<Recovered, StorageError>> {
    recover_boxed(config, node_id, shards, Box::new(known_topics))
}

/// Non-generic wrapper, so that the recovery future is compiled only once, in this crate.
fn recover_boxed<'a>(
    config: &'a StorageConfig,
    node_id: i32,
    shards: u16,
    known_topics: KnownTopics<'a>,
) -> LocalBoxFuture<'a, Result<Recovered, StorageError>> {
    Box::pin(recover_all(config, node_id, shards, known_topics))
}

async fn recover_all(
    config: &StorageConfig,
    node_id: i32,
    shards: u16,
    known_topics: KnownTopics<'_>,
) -> Result<Recovered, StorageError> {
    assert!(shards > 0, "a broker has at least one shard");
    let mut report = RecoveryReport::default();
    let (mut dir_meta, mut held) = dir_lock::lock_and_load(config, node_id, &mut report).await?;
    let PreviousState {
        mut replay,
        checkpoints,
        wals,
        mut previous,
        has_checkpoints,
    } = Box::pin(previous::read_previous_generations(
        config,
        &mut dir_meta,
        &mut held,
        &mut report,
    ))
    .await?;

    let (entries, metadata_next) = replay.metadata_entries()?;
    let snapshot = replay.metadata_snapshot.take().map(|(_, bytes)| bytes);
    let metadata = MetadataReplay { snapshot, entries };
    let topics = known_topics(&metadata).map_err(StorageError::MetadataUnreadable)?;
    let mut logs = assemble(&mut replay, &topics, &mut report);
    let unknown = match report.unknown_losses {
        true => report.corruption.as_slice(),
        false => &[],
    };
    missing_segments::check_replaced_segments(config, &checkpoints, &logs, unknown).await?;
    let (remove, uncertain) = classify_directories(config, &topics, &mut report).await?;

    dir_meta.node_id = node_id;
    let shards_before = begin_generation(config, &mut dir_meta, shards).await?;
    mark_kept(&uncertain).await?;
    let rewriting = rewrite_tail::rewrite_tail(
        config,
        dir_meta.cluster_id,
        &wals,
        &checkpoints,
        &mut previous,
        &mut logs,
        &mut held,
    );
    Box::pin(rewriting).await?;
    let stream = seal::seal_previous_wals(config, &dir_meta, &previous.seals, &mut held).await?;

    let handoff = StartupCoordination::new(shards);
    dir_lock::hold_locks(held, Arc::clone(&handoff));
    let has_previous = has_checkpoints || !previous.files.is_empty();
    let files = Arc::new(previous.files);
    let mut shard_states = empty_shard_states(&dir_meta, &files, has_previous, &handoff);
    assign_to_shards(logs, shards_before, &mut shard_states);
    let first = shard_states
        .first_mut()
        .expect("there is at least one shard");
    first.stream = stream;
    first.mark = (!dir_meta.has_wal).then_some(DataDirMeta {
        has_wal: true,
        ..dir_meta
    });
    first.metadata_next = metadata_next;
    first.seals = previous.seals;
    first.remove = remove;
    Ok(Recovered {
        generation: dir_meta.generation,
        cluster_id: dir_meta.cluster_id,
        metadata,
        shard_states,
        report,
    })
}

/// Returns the directories of unknown topics, split into those to delete and those to keep. A directory is kept if the
/// metadata entry that created its topic may have been lost to corruption.
async fn classify_directories(
    config: &StorageConfig,
    topics: &BTreeMap<Uuid, RecoveryTopicInfo>,
    report: &mut RecoveryReport,
) -> Result<(Vec<PathBuf>, Vec<PathBuf>), StorageError> {
    let (mut remove, mut kept) = unknown_directories(config, topics).await?;
    let uncertain = match report.unknown_losses {
        true => std::mem::take(&mut remove),
        false => Vec::new(),
    };
    kept.extend_from_slice(&uncertain);
    report.kept_directories = kept;
    Ok((remove, uncertain))
}

/// Durably increments the generation. Returns the previous generation's shard count.
async fn begin_generation(
    config: &StorageConfig,
    dir_meta: &mut DataDirMeta,
    shards: u16,
) -> Result<u16, StorageError> {
    dir_meta.generation = Generation(dir_meta.generation.0 + 1);
    let shards_before = std::mem::replace(&mut dir_meta.shards, shards);
    // The old staging buffers have been replayed into the WAL, and the new root file will not reference them.
    let lock = config.data_dir.join(LOCK_NAME);
    let owner = dir::identity(&lock).await;
    let owner = owner.map_err(StorageError::io("cannot stat", &lock))?;
    if let Some(staging) = dir_meta
        .staging
        .take_if(|staging| staging.owner == owner || staging.is_in(&config.data_dir))
    {
        staging.remove(shards_before).await;
    }
    let location = |dir: &PathBuf| StagingLocation::new(&config.data_dir.join(dir), owner);
    dir_meta.staging = config.staging_dir.as_ref().map(location);
    // Create the directories first, so that a root file never exists without them.
    dir_lock::make_directories(config).await?;
    dir_meta.store(&config.data_dir).await?;
    Ok(shards_before)
}

/// Creates the state of each shard, with only the fields that all shards have in common.
fn empty_shard_states(
    dir_meta: &DataDirMeta,
    files: &Arc<Vec<OldFileInfo>>,
    has_previous: bool,
    handoff: &Arc<StartupCoordination>,
) -> Vec<RecoveredShard> {
    let seed = |shard| RecoveredShard {
        generation: dir_meta.generation,
        cluster_id: dir_meta.cluster_id,
        shard,
        logs: Vec::new(),
        old_files: Arc::clone(files),
        has_previous,
        stream: StreamStart {
            next_seq: 1,
            ..StreamStart::default()
        },
        metadata_next: 0,
        seals: Vec::new(),
        mark: None,
        remove: Vec::new(),
        staging: dir_meta.staging.clone(),
        handoff: Arc::clone(handoff),
    };
    (0..dir_meta.shards).map(seed).collect()
}

fn assign_to_shards<I>(logs: I, shards_before: u16, shard_states: &mut [RecoveredShard])
where
    I: IntoIterator<Item = (TopicPartition, RecoveredLog)>,
{
    let mut shards = u16::try_from(shard_states.len()).expect("shard count fits in u16");
    if mutant::is(Mutant::WrongOwnerAfterReshard) {
        shards = shards_before.clamp(1, shards);
    }
    for (tp, log) in logs {
        let seed = shard_states
            .get_mut(usize::from(owner(tp, shards).0))
            .expect("owner is a valid shard index");
        seed.logs.push((tp, log));
    }
}

fn is_live_partition(topics: &BTreeMap<Uuid, RecoveryTopicInfo>, tp: TopicPartition) -> bool {
    let topic_info = topics.get(&tp.topic);
    topic_info.is_some_and(|topic_info| (0..topic_info.partitions).contains(&tp.partition))
}

/// Injects the deliberate bug [`Mutant::DeletedTopicReplayed`] for mutation tests: reassigns a deleted log that exists
/// only in the WALs to a topic that has no WAL entries.
fn reassign_deleted_log(
    partitions: &mut BTreeMap<TopicPartition, Partition>,
    topics: &BTreeMap<Uuid, RecoveryTopicInfo>,
) {
    let is_left = |tp: &TopicPartition, log: &mut Partition| {
        !is_live_partition(topics, *tp) && log.record.is_none()
    };
    let left: Vec<_> = partitions.extract_if(.., is_left).collect();
    for (TopicPartition { partition, .. }, log) in left {
        let all = topics.keys();
        let mut all = all.map(|&topic| TopicPartition { topic, partition });
        if let Some(tp) =
            all.find(|tp| is_live_partition(topics, *tp) && !partitions.contains_key(tp))
        {
            partitions.insert(tp, log);
        }
    }
}

fn assemble(
    replay: &mut Replay,
    topics: &BTreeMap<Uuid, RecoveryTopicInfo>,
    report: &mut RecoveryReport,
) -> Vec<(TopicPartition, RecoveredLog)> {
    let now_ms = wall_clock_ms();
    let mut partitions = std::mem::take(&mut replay.partitions);
    let mut logs = Vec::with_capacity(partitions.len());
    if mutant::is(Mutant::DeletedTopicReplayed) {
        reassign_deleted_log(&mut partitions, topics);
    }
    for (tp, partition) in partitions {
        if !is_live_partition(topics, tp) {
            continue;
        }
        let log = partition.assemble(tp, now_ms, replay);
        report.replayed_bytes += log
            .extents
            .iter()
            .map(|extent| u64::from(extent.len))
            .sum::<u64>();
        report
            .corruption
            .extend(log.harmless_corruption.iter().cloned());
        if let Some(corruption) = &log.corruption {
            report.corruption.push(corruption.clone());
            report.offline_partitions.push(tp);
        }
        logs.push((tp, log));
    }
    report.partitions = logs.len();
    report.unknown_losses = !replay.unattributed_losses.is_empty();
    report.corruption.append(&mut replay.unattributed_losses);
    logs
}

/// Name of the marker file that stops recovery from ever deleting its directory.
const KEPT_NAME: &str = "kept";

/// Returns the directories of unknown topics, split into those to delete and those that an earlier recovery marked as
/// kept.
async fn unknown_directories(
    config: &StorageConfig,
    topics: &BTreeMap<Uuid, RecoveryTopicInfo>,
) -> Result<(Vec<PathBuf>, Vec<PathBuf>), StorageError> {
    let data_dir = &config.data_dir;
    let entries = dir::list(data_dir)
        .await
        .map_err(StorageError::io("cannot list", data_dir))?;
    let (mut unknown, mut kept) = (Vec::new(), Vec::new());
    for entry in entries.iter().filter(|entry| entry.is_dir) {
        let Ok(topic) = Uuid::try_parse(&entry.name) else {
            continue;
        };
        if topic.as_hyphenated().to_string() == entry.name && !topics.contains_key(&topic) {
            let path = data_dir.join(&entry.name);
            let mark = path.join(KEPT_NAME);
            let is_kept = dir::exists(&mark).await;
            match is_kept.map_err(StorageError::io("cannot check the existence of", &mark))? {
                true => kept.push(path),
                false => unknown.push(path),
            }
        }
    }
    Ok((unknown, kept))
}

/// Durably marks directories of unknown topics as kept. Without the mark, a later recovery would delete them, because
/// it would no longer see the corruption that justified keeping them.
async fn mark_kept(directories: &[PathBuf]) -> Result<(), StorageError> {
    for path in directories {
        let mark = path.join(KEPT_NAME);
        let made = File::open(&mark, OpenOptions::CREATE).await;
        made.map_err(StorageError::io("cannot create", &mark))?
            .close()
            .await;
        dir::sync(path)
            .await
            .map_err(StorageError::io("cannot sync", path))?;
    }
    Ok(())
}

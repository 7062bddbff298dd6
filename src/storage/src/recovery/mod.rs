//! Crash recovery: builds each shard's initial state from the data directory.
//!
//! Recovery runs on shard 0 before any client is served. It locks the directory, fsyncs every WAL, reads the
//! checkpoints and WALs, rebuilds each log, durably increments the generation, and seals the previous generations' WALs
//! in the new generation's first WAL batch. Apart from staging ring replay, no data is modified before the generation
//! is incremented. Recovery reads no segments and opens no files of idle partitions. See [`classification`] for how
//! each kind of corruption is handled.
#![deny(clippy::indexing_slicing)]

mod doubt;
mod enter;
mod finish;
mod fitting;
mod inspect;
mod open;
mod past;
mod relog;
mod replaced;
mod replay;
mod scan;
mod seal;
mod seeds;
mod verdict;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use tailwater_shards::planted::{self, Planted};
use tailwater_shards::{File, OpenOptions, dir, wall_clock_ms};
use uuid::Uuid;

pub(crate) use self::inspect::{KnownTopics, inspect};
use self::past::Read;
use self::replay::{Partition, Replay};
pub use self::seeds::ShardSeed;
pub(crate) use self::seeds::{Handoff, OldFileInfo};
use crate::config::StorageConfig;
use crate::error::{Corrupt, StorageError};
use crate::ids::{Generation, TopicPartition, owner};
use crate::log::SeedLog;
use crate::root::{LOCK_NAME, Root};
use crate::wal::StreamStart;
use crate::wal::staging::StagingPlace;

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
pub struct TopicEra {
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
    pub commits: u64,
    /// Bytes of WAL batches that were only in a killed process's staging rings and were written to the WAL.
    pub finished_bytes: u64,
    /// Bytes of records recovered from the WAL that were not yet flushed to a segment.
    pub replayed_bytes: u64,
    /// Number of previous WALs that ended in a torn write.
    pub torn_tails: usize,
    /// Corruption found in acknowledged data.
    pub damage: Vec<Corrupt>,
    /// Partitions taken offline because of corruption.
    pub out_of_service: Vec<TopicPartition>,
    /// Whether some corruption could not be attributed to partitions. A partition whose last records were in the
    /// corrupt range may have lost them undetected.
    pub unknown_losses: bool,
    /// Directories of unknown topics that are kept, because the metadata of those topics may have been lost in this or
    /// an earlier recovery.
    pub kept_directories: Vec<PathBuf>,
}

/// Result of recovery.
pub struct Recovered {
    /// The new generation.
    pub generation: Generation,
    /// The data directory's cluster id.
    pub cluster_id: Uuid,
    /// The recovered cluster metadata.
    pub metadata: MetadataReplay,
    /// The recovered state of each shard, in shard order.
    pub seeds: Vec<ShardSeed>,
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
    known_topics: impl FnOnce(&MetadataReplay) -> Result<BTreeMap<Uuid, TopicEra>, String> + 'a,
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
    let (mut root, mut held) = enter::enter(config, node_id, &mut report).await?;
    let Read {
        mut replay,
        checkpoints,
        wals,
        mut past,
        has_checkpoints,
    } = Box::pin(past::read_past(config, &mut root, &mut held, &mut report)).await?;

    let (entries, metadata_next) = replay.metadata_entries()?;
    let snapshot = replay.metadata_snapshot.take().map(|(_, bytes)| bytes);
    let metadata = MetadataReplay { snapshot, entries };
    let topics = known_topics(&metadata).map_err(StorageError::MetadataUnreadable)?;
    let mut logs = assemble(&mut replay, &topics, &mut report);
    let unknown = match report.unknown_losses {
        true => report.damage.as_slice(),
        false => &[],
    };
    replaced::refuse_replaced(config, &checkpoints, &logs, unknown).await?;
    let (remove, doubted) = judge_directories(config, &topics, &mut report).await?;

    root.node_id = node_id;
    let shards_before = begin_generation(config, &mut root, shards).await?;
    keep_for_good(&doubted).await?;
    let relogged = relog::relog(
        config,
        root.cluster_id,
        &wals,
        &checkpoints,
        &mut past,
        &mut logs,
        &mut held,
    );
    Box::pin(relogged).await?;
    let stream = seal::seal_past(config, &root, &past.seals, &mut held).await?;

    let handoff = Handoff::new(shards);
    enter::hold_locks(held, Arc::clone(&handoff));
    let has_past = has_checkpoints || !past.files.is_empty();
    let files = Arc::new(past.files);
    let mut seeds = empty_seeds(&root, &files, has_past, &handoff);
    give_to_owners(logs, shards_before, &mut seeds);
    let first = seeds.first_mut().expect("there is at least one shard");
    first.stream = stream;
    first.mark = (!root.has_wal).then_some(Root {
        has_wal: true,
        ..root
    });
    first.metadata_next = metadata_next;
    first.seals = past.seals;
    first.remove = remove;
    Ok(Recovered {
        generation: root.generation,
        cluster_id: root.cluster_id,
        metadata,
        seeds,
        report,
    })
}

/// Returns the directories of unknown topics, split into those to delete and those to keep because corruption may hide
/// their topic's creation.
async fn judge_directories(
    config: &StorageConfig,
    topics: &BTreeMap<Uuid, TopicEra>,
    report: &mut RecoveryReport,
) -> Result<(Vec<PathBuf>, Vec<PathBuf>), StorageError> {
    let (mut remove, mut kept) = unknown_directories(config, topics).await?;
    let doubted = match report.unknown_losses {
        true => std::mem::take(&mut remove),
        false => Vec::new(),
    };
    kept.extend_from_slice(&doubted);
    report.kept_directories = kept;
    Ok((remove, doubted))
}

/// Durably increments the generation. Returns the previous generation's shard count.
async fn begin_generation(
    config: &StorageConfig,
    root: &mut Root,
    shards: u16,
) -> Result<u16, StorageError> {
    root.generation = Generation(root.generation.0 + 1);
    let shards_before = std::mem::replace(&mut root.shards, shards);
    // The old staging rings have been replayed into the WAL, and the new root file will not reference them.
    let lock = config.data_dir.join(LOCK_NAME);
    let owner = dir::identity(&lock).await;
    let owner = owner.map_err(StorageError::io("cannot stat", &lock))?;
    if let Some(staging) = root
        .staging
        .take_if(|staging| staging.owner == owner || staging.is_in(&config.data_dir))
    {
        staging.remove(shards_before).await;
    }
    let place = |dir: &PathBuf| StagingPlace::new(&config.data_dir.join(dir), owner);
    root.staging = config.staging_dir.as_ref().map(place);
    // Create the directories first, so that a root file never exists without them.
    enter::make_directories(config).await?;
    root.store(&config.data_dir).await?;
    Ok(shards_before)
}

/// Creates the state of each shard, with only the fields that all shards have in common.
fn empty_seeds(
    root: &Root,
    files: &Arc<Vec<OldFileInfo>>,
    has_past: bool,
    handoff: &Arc<Handoff>,
) -> Vec<ShardSeed> {
    let seed = |shard| ShardSeed {
        generation: root.generation,
        cluster_id: root.cluster_id,
        shard,
        logs: Vec::new(),
        old_files: Arc::clone(files),
        has_past,
        stream: StreamStart {
            next_seq: 1,
            ..StreamStart::default()
        },
        metadata_next: 0,
        seals: Vec::new(),
        mark: None,
        remove: Vec::new(),
        staging: root.staging.clone(),
        handoff: Arc::clone(handoff),
    };
    (0..root.shards).map(seed).collect()
}

fn give_to_owners<I>(logs: I, shards_before: u16, seeds: &mut [ShardSeed])
where
    I: IntoIterator<Item = (TopicPartition, SeedLog)>,
{
    let mut shards = u16::try_from(seeds.len()).expect("shard count fits in u16");
    if planted::is(Planted::WrongOwnerAfterReshard) {
        shards = shards_before.clamp(1, shards);
    }
    for (tp, log) in logs {
        let seed = seeds
            .get_mut(usize::from(owner(tp, shards).0))
            .expect("owner is a valid shard index");
        seed.logs.push((tp, log));
    }
}

fn lives(topics: &BTreeMap<Uuid, TopicEra>, tp: TopicPartition) -> bool {
    let era = topics.get(&tp.topic);
    era.is_some_and(|era| (0..era.partitions).contains(&tp.partition))
}

/// Implements the mutant [`Planted::DeletedTopicReplayed`]: gives a deleted log that exists only in the WALs to a topic
/// that has no WAL entries.
fn give_to_successors(
    partitions: &mut BTreeMap<TopicPartition, Partition>,
    topics: &BTreeMap<Uuid, TopicEra>,
) {
    let is_left =
        |tp: &TopicPartition, log: &mut Partition| !lives(topics, *tp) && log.record.is_none();
    let left: Vec<_> = partitions.extract_if(.., is_left).collect();
    for (TopicPartition { partition, .. }, log) in left {
        let all = topics.keys();
        let mut all = all.map(|&topic| TopicPartition { topic, partition });
        if let Some(tp) = all.find(|tp| lives(topics, *tp) && !partitions.contains_key(tp)) {
            partitions.insert(tp, log);
        }
    }
}

fn assemble(
    replay: &mut Replay,
    topics: &BTreeMap<Uuid, TopicEra>,
    report: &mut RecoveryReport,
) -> Vec<(TopicPartition, SeedLog)> {
    let now_ms = wall_clock_ms();
    let mut partitions = std::mem::take(&mut replay.partitions);
    let mut logs = Vec::with_capacity(partitions.len());
    if planted::is(Planted::DeletedTopicReplayed) {
        give_to_successors(&mut partitions, topics);
    }
    for (tp, partition) in partitions {
        if !lives(topics, tp) {
            continue;
        }
        let log = partition.assemble(tp, now_ms, replay);
        report.replayed_bytes += log.runs.iter().map(|run| u64::from(run.len)).sum::<u64>();
        report.damage.extend(log.noticed.iter().cloned());
        if let Some(damage) = &log.damage {
            report.damage.push(damage.clone());
            report.out_of_service.push(tp);
        }
        logs.push((tp, log));
    }
    report.partitions = logs.len();
    report.unknown_losses = !replay.lost_unknown.is_empty();
    report.damage.append(&mut replay.lost_unknown);
    logs
}

/// Name of the marker file that stops recovery from ever deleting its directory.
const KEPT_NAME: &str = "kept";

/// Returns the directories of unknown topics, split into those to delete and those that an earlier recovery marked as
/// kept.
async fn unknown_directories(
    config: &StorageConfig,
    topics: &BTreeMap<Uuid, TopicEra>,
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

/// Durably marks directories as kept. A later recovery would no longer see the corruption and would otherwise delete
/// them.
async fn keep_for_good(directories: &[PathBuf]) -> Result<(), StorageError> {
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

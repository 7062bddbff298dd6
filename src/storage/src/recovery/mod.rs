//! Crash recovery: builds each shard's initial state from the data directory.
//!
//! A *generation* is one run of the broker. Each generation has a write-ahead log (WAL) per shard,
//! and *checkpoints* that store the state of the logs. A *WAL batch* is one write to the WAL, and
//! holds the appends of many logs. A *staged* batch is one that was copied to a memory-mapped file
//! before its write, so that it survives a process crash.
//!
//! [`recover`] runs on shard 0 before any client is served. Its steps are:
//!
//! 1. Lock the directory, and fsync every checkpoint and WAL file ([`dir_lock`], [`open`]).
//! 2. Read the checkpoints, and copy a killed process's staged batches into its WAL ([`previous`],
//!    [`staging_replay`]).
//! 3. Scan each WAL from its checkpoint to its end ([`scan`]), and rebuild each log ([`replay`]).
//!    Check the large appends that were being written to their segments ([`rounds`]).
//! 4. Durably increment the generation, the number of the broker run.
//! 5. Write again what may not have been fsynced: those appends, and the end of each WAL
//!    ([`rewrite_tail`]).
//! 6. Write the *seals*, the records that fix where the previous generations' WALs end, as the new
//!    generation's first WAL batch ([`seal`]).
//!
//! Apart from staging buffer replay, no data is modified before the generation is incremented.
//! Recovery reads no other parts of segments, and opens no files of idle partitions.
//!
//! # Example
//!
//! Generation 4 has lost power. Its last checkpoint says that a log's segment file holds the
//! offsets below 100. Each WAL batch's header says which batches were already durable when it was
//! built:
//!
//! ```text
//!   WAL batch        A          B          C          D
//!   offsets          100..120   120..150   150..160   160..190
//!   known durable    -          A          A, B       A, B
//!   found on disk    valid      valid      valid      bad checksum
//! ```
//!
//! - Nothing says that D was durable, so D is a *torn* write that was never acknowledged as
//!   durable. The WAL ends after C, and the log at offset 160. The records from 100 on stay in the
//!   old WAL file until a segment flush moves them. D may also have been damaged after its fsync,
//!   so the report names its offsets ([`torn`]).
//! - C is valid, but nothing proves that it was fsynced. It is copied to a new file and fsynced
//!   there before anyone can read it.
//! - Generation 5 seals the WAL after C. Even if D is readable at a later startup, it cannot bring
//!   back the offsets from 160 on, which generation 5 assigns to other records.
//! - Had B been invalid instead, C's header would prove that B was once durable. That is
//!   *corruption*: the partition goes offline rather than serve a log with a hole.
//!
//! See [`classification`] for how each kind of invalid data is handled.
//!
//! The `mutant::` calls inject deliberate bugs, which only the simulator's self-test enables.
#![deny(clippy::indexing_slicing)]

mod checkpoint_validation;
mod classification;
mod dir_lock;
mod directories;
mod handoff;
mod inspect;
mod missing_segments;
mod open;
mod previous;
mod reconcile;
mod replay;
mod rewrite_tail;
mod rounds;
mod scan;
mod seal;
mod staging_replay;
mod torn;

use self::directories::UnknownTopics;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::{ShardId, dir, wall_clock_ms};
use uuid::Uuid;

pub(crate) use self::dir_lock::lock_directory;
pub use self::handoff::RecoveredShard;
pub(crate) use self::handoff::{OldFileInfo, StartupCoordination};
pub(crate) use self::inspect::{KnownTopics, inspect};
use self::previous::PreviousState;
use self::replay::{MetadataEntries, Partition, Replay};
use self::rounds::{CheckedLog, RoundFiles};
pub use self::torn::TornWrites;
use crate::config::StorageConfig;
use crate::dir_meta::{DataDirMeta, LOCK_NAME, Mode};
use crate::encryption::Keyring;
use crate::error::{Corrupt, MetadataDecodeError, StorageError};
use crate::ids::{Generation, Timeline, TopicPartition, owner};
use crate::log::{RecoveredExtent, RecoveredLog};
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
    /// Time spent locking and syncing the previous process's files, which includes waiting for its
    /// in-flight writes.
    pub waited_ms: u64,
    /// Partitions with a recovered log.
    pub partitions: usize,
    /// WAL batches read.
    pub wal_batches: u64,
    /// Bytes of WAL batches that were only in a killed process's staging buffers and were written
    /// to the WAL.
    pub staging_replayed_bytes: u64,
    /// Bytes of records recovered from the WAL that were not yet flushed to a segment.
    pub replayed_bytes: u64,
    /// Number of torn writes: at the ends of previous WALs, and of large appends to segments.
    pub torn_tails: usize,
    /// What those writes contained.
    pub torn_writes: TornWrites,
    /// Corruption found in acknowledged data.
    pub corruption: Vec<Corrupt>,
    /// Partitions taken offline because of corruption.
    pub offline_partitions: Vec<TopicPartition>,
    /// Whether some corruption could not be attributed to partitions. A partition whose last
    /// records were in the corrupt range may have lost them undetected.
    pub unknown_losses: bool,
    /// Directories of unknown topics that are kept, because the metadata of those topics may have
    /// been lost in this or an earlier recovery.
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
    /// The shard count of the previous run. Only a deliberate bug uses it.
    shards_before: u16,
}

impl Recovered {
    /// Gives each log to the shard that `place` returns for its partition and for the shard that
    /// had it last. That shard may no longer exist. Without this call, each log goes to its default
    /// [`owner`].
    ///
    /// # Panics
    /// Panics if `place` returns a shard that does not exist.
    pub fn place_logs(&mut self, place: impl Fn(TopicPartition, ShardId) -> ShardId) {
        let states = self.shard_states.iter_mut();
        let logs: Vec<_> = states
            .flat_map(|state| std::mem::take(&mut state.logs))
            .collect();

        for (tp, log) in logs {
            let shard = place(tp, ShardId(log.last_shard)).0;
            let shard = mutant::mutate(Mutant::WrongOwnerAfterReshard, shard, |shard| {
                shard % self.shards_before.max(1)
            });
            let state = self.shard_states.get_mut(usize::from(shard));
            state.expect("the shard exists").logs.push((tp, log));
        }
    }
}

/// Recovers a data directory. This is the first phase of startup, and runs on shard 0 before any
/// request is served.
///
/// `known_topics` is called once with the recovered metadata and returns the existing topics. Data
/// of all other topics is deleted permanently, so if the callback cannot decode the metadata,
/// startup fails with its error message.
///
/// # Errors
/// Fails if another process uses the directory, if the root file is missing, corrupt or another
/// node's, or if I/O fails. Nothing is modified until the locks are held and the checks have
/// passed.
pub fn recover<'a>(
    config: &'a StorageConfig,
    node_id: i32,
    shards: u16,
    known_topics: impl FnOnce(
        &MetadataReplay,
    ) -> Result<BTreeMap<Uuid, RecoveryTopicInfo>, MetadataDecodeError>
    + 'a,
) -> LocalBoxFuture<'a, Result<Recovered, StorageError>> {
    recover_boxed(config, node_id, shards, Some(Box::new(known_topics)))
}

/// Recovers the data directory of a cluster node. Unlike [`recover`] it keeps every log, because
/// only the controller knows which are still assigned. [`Recovered::cluster_id`] is then the
/// directory ID.
///
/// If acknowledged records may be missing, it durably sets the
/// [loss mark](crate::Storage::has_loss_mark) first.
///
/// # Errors
/// Fails like `recover`, and if the directory belongs to a standalone broker.
pub fn recover_cluster_node(
    config: &StorageConfig,
    node_id: i32,
    shards: u16,
) -> LocalBoxFuture<'_, Result<Recovered, StorageError>> {
    Box::pin(async move {
        match recover_boxed(config, node_id, shards, None).await {
            Err(StorageError::Corrupt(mut corruption)) => {
                corruption.what += CLUSTER_REMEDY;
                Err(corruption.into())
            }
            other => other,
        }
    })
}

/// Remedy appended to the error for corruption that stops a cluster node from starting.
const CLUSTER_REMEDY: &str = "; move the data directory aside and restart this node with an empty \
                              one, so that it fetches its partitions from the other replicas";

/// Non-generic wrapper, so that the recovery future is compiled only once, in this crate. A cluster
/// node has no `known_topics`.
fn recover_boxed<'a>(
    config: &'a StorageConfig,
    node_id: i32,
    shards: u16,
    known_topics: Option<KnownTopics<'a>>,
) -> LocalBoxFuture<'a, Result<Recovered, StorageError>> {
    Box::pin(recover_all(config, node_id, shards, known_topics))
}

/// Runs all steps of recovery, in the order that the module comment gives.
async fn recover_all(
    config: &StorageConfig,
    node_id: i32,
    shards: u16,
    known_topics: Option<KnownTopics<'_>>,
) -> Result<Recovered, StorageError> {
    assert!(shards > 0, "a broker has at least one shard");
    let mut report = RecoveryReport::default();

    // Only a standalone broker has `known_topics`. This loss mark is that of a new directory; an
    // existing one keeps the mark in its root file.
    let mode = match known_topics {
        Some(_) => Mode::Standalone,
        None => Mode::ClusterNode {
            has_loss_mark: false,
        },
    };

    // Lock the directory, and read the checkpoints and WALs of the previous generations.
    let (mut dir_meta, mut held) =
        dir_lock::lock_and_load(config, node_id, mode, &mut report).await?;
    let reading =
        previous::read_previous_generations(config, &mut dir_meta, &mut held, &mut report);
    let mut state = Box::pin(reading).await?;

    // Rebuild the logs, and decide which ones still exist.
    let selecting = select_logs(config, &mut state, known_topics, &mut report);
    let mut selected = Box::pin(selecting).await?;

    // Report the records that the logs have lost with the torn writes.
    rounds::list_torn(&selected.rounds, &mut state.previous.torn);
    report.torn_writes = std::mem::take(&mut state.previous.torn).into_report(&selected.logs);

    // In an encrypted directory, the remaining logs must have their topics' keys, and the keys of
    // the topics to be deleted are no longer needed.
    if let Some(keyring) = Keyring::current() {
        keyring.require_topic_keys(&selected.logs).await?;
        keyring.forget(&selected.remove);
    }

    // Begin the new generation. A cluster node that may have lost acknowledged records says so with
    // the *loss mark*, a flag in the data directory's root file. No evidence of the loss is removed
    // before that file is durable.
    let found_loss = report.unknown_losses || !report.offline_partitions.is_empty();
    if let Mode::ClusterNode { has_loss_mark } = &mut dir_meta.mode {
        *has_loss_mark |= found_loss && !mutant::is_injected(Mutant::LossMarkNotSet);
    }
    let shards_before = begin_generation(config, &mut dir_meta, shards).await?;

    // Deal with the directories that belong to no log.
    directories::mark_kept(&selected.uncertain).await?;
    if mode.is_cluster_node() {
        let moving = directories::move_orphans_away(config, &selected.logs, &mut report);
        selected.remove = Box::pin(moving).await?;
    }
    selected
        .remove
        .extend(directories::of_spare_files(config).await?);

    // Write the recovered ends of the segments and the old WALs again, and then seal the WALs, so
    // that every later recovery finds the same data.
    report.torn_tails += rounds::cancel_torn(&selected.rounds, &mut state.previous.seals);
    Box::pin(rounds::rewrite(
        config,
        dir_meta.generation,
        &selected.rounds,
    ))
    .await?;
    let rewriting = rewrite_tail::rewrite_tail(
        config,
        dir_meta.cluster_id,
        &state.wals,
        &state.checkpoints,
        &mut state.previous,
        &mut selected.logs,
        &mut held,
    );
    Box::pin(rewriting).await?;
    let previous = state.previous;
    let stream = seal::seal_previous_wals(config, &dir_meta, &previous.seals, &mut held).await?;

    // Divide the recovered state among the shards.
    let has_previous = state.has_checkpoints || !previous.files.is_empty();
    let handoff = StartupCoordination::new(&dir_meta, has_previous, found_loss);
    dir_lock::hold_locks(held, Arc::clone(&handoff));
    let files = Arc::new(previous.files);
    let timeline = state.replay.new_log_timeline;
    let mut shard_states = empty_shard_states(&dir_meta, &files, timeline, &handoff);

    // Shard 0 also gets the state that belongs to the whole directory.
    let first = shard_states
        .first_mut()
        .expect("there is at least one shard");
    let generation = dir_meta.generation;
    let cluster_id = dir_meta.cluster_id;
    first.stream = stream;
    first.root = Some(dir_meta);
    first.metadata_next = selected.metadata_next;
    first.seals = previous.seals;
    first.remove = selected.remove;
    first.discarded = selected.discarded;

    // Collect the logs on shard 0, and distribute them from there.
    first.logs = selected.logs;
    let mut recovered = Recovered {
        generation,
        cluster_id,
        metadata: selected.metadata,
        shard_states,
        report,
        shards_before,
    };
    recovered.place_logs(|tp, _| owner(tp, shards));
    Ok(recovered)
}

/// The result of [`select_logs`]. A cluster node fills only `logs` and `rounds`. For a standalone
/// broker, the other fields hold the cluster metadata and the leftovers of the topics that it no
/// longer lists.
#[derive(Default)]
struct Selected {
    logs: Vec<(TopicPartition, RecoveredLog)>,
    /// The logs' large appends that were in flight.
    rounds: Vec<CheckedLog>,
    metadata: MetadataReplay,
    /// The number of the next metadata entry.
    metadata_next: u64,
    /// Logs of deleted topics.
    discarded: Vec<TopicPartition>,
    /// Directories to delete.
    remove: Vec<PathBuf>,
    /// Directories of unknown topics that must never be deleted, because corruption may have
    /// destroyed the metadata that lists them.
    uncertain: Vec<PathBuf>,
}

/// Assembles the logs of the known topics, or all logs of a cluster node. Modifies no file.
async fn select_logs(
    config: &StorageConfig,
    state: &mut PreviousState,
    known_topics: Option<KnownTopics<'_>>,
    report: &mut RecoveryReport,
) -> Result<Selected, StorageError> {
    let replay = &mut state.replay;
    let checkpoints = &state.checkpoints;

    // A cluster node keeps every log, because only the controller knows which ones are still
    // assigned to it.
    let Some(known_topics) = known_topics else {
        let rounds = Box::pin(rounds::check(config, replay, RoundFiles::SegmentOrCopy)).await?;
        let mut logs = assemble(replay, report);
        missing_segments::take_offline(config, checkpoints, &mut logs, report).await?;
        return Ok(Selected {
            logs,
            rounds,
            ..Selected::default()
        });
    };

    // Decode the metadata to learn which topics exist, and discard the logs of all others.
    let MetadataEntries {
        entries,
        next: metadata_next,
    } = replay.metadata_entries()?;
    let snapshot = replay.metadata_snapshot.take().map(|(_, bytes)| bytes);
    let metadata = MetadataReplay { snapshot, entries };
    let topics = known_topics(&metadata).map_err(StorageError::MetadataUnreadable)?;
    if mutant::is_injected(Mutant::DeletedTopicReplayed) {
        reassign_deleted_log(&mut replay.partitions, &topics);
    }
    let discarded = replay.discard(|tp| !is_live_partition(&topics, tp));

    let rounds = Box::pin(rounds::check(config, replay, RoundFiles::SegmentOrCopy)).await?;
    let logs = assemble(replay, report);
    let unattributed_corruption = if report.unknown_losses {
        report.corruption.as_slice()
    } else {
        &[]
    };
    missing_segments::check_replaced_segments(config, checkpoints, &logs, unattributed_corruption)
        .await?;
    let UnknownTopics { remove, uncertain } =
        directories::classify(config, &topics, report).await?;

    Ok(Selected {
        logs,
        rounds,
        metadata,
        metadata_next,
        discarded,
        remove,
        uncertain,
    })
}

/// Durably increments the generation. Returns the previous generation's shard count.
async fn begin_generation(
    config: &StorageConfig,
    dir_meta: &mut DataDirMeta,
    shards: u16,
) -> Result<u16, StorageError> {
    dir_meta.generation = Generation(dir_meta.generation.0 + 1);
    let shards_before = std::mem::replace(&mut dir_meta.shards, shards);

    // Remove the old staging buffers: they have been replayed into the WAL, and the new root file
    // will not reference them. Buffers outside the data directory are removed only if this
    // directory created them. If this directory is a copy, they belong to the original, which may
    // still need them. The lock file's device and inode numbers identify the directory.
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
    new_log_timeline: Timeline,
    handoff: &Arc<StartupCoordination>,
) -> Vec<RecoveredShard> {
    let new_log_timeline = Arc::new(AtomicU32::new(new_log_timeline.0));
    let empty_state = |shard| RecoveredShard {
        generation: dir_meta.generation,
        cluster_id: dir_meta.cluster_id,
        shard,
        logs: Vec::new(),
        old_files: Arc::clone(files),
        new_log_timeline: Arc::clone(&new_log_timeline),
        // The shard's WAL starts at LSN 0, in its file number 1.
        stream: StreamStart {
            next_seq: 1,
            ..StreamStart::default()
        },
        metadata_next: 0,
        seals: Vec::new(),
        root: None,
        discarded: Vec::new(),
        remove: Vec::new(),
        staging: dir_meta.staging.clone(),
        keyring: Keyring::current(),
        handoff: Arc::clone(handoff),
    };
    (0..dir_meta.shards).map(empty_state).collect()
}

fn is_live_partition(topics: &BTreeMap<Uuid, RecoveryTopicInfo>, tp: TopicPartition) -> bool {
    let topic_info = topics.get(&tp.topic);
    topic_info.is_some_and(|topic_info| (0..topic_info.partitions).contains(&tp.partition))
}

/// Injects the deliberate bug [`Mutant::DeletedTopicReplayed`] for mutation tests: reassigns a
/// deleted log that exists only in the WALs to a topic that has no WAL entries.
fn reassign_deleted_log(
    partitions: &mut BTreeMap<TopicPartition, Partition>,
    topics: &BTreeMap<Uuid, RecoveryTopicInfo>,
) {
    let is_deleted = |tp: &TopicPartition, log: &mut Partition| {
        !is_live_partition(topics, *tp) && log.record.is_none()
    };
    let deleted: Vec<_> = partitions.extract_if(.., is_deleted).collect();
    for (TopicPartition { partition, .. }, log) in deleted {
        let all = topics.keys();
        let mut all = all.map(|&topic| TopicPartition { topic, partition });
        if let Some(tp) =
            all.find(|tp| is_live_partition(topics, *tp) && !partitions.contains_key(tp))
        {
            partitions.insert(tp, log);
        }
    }
}

/// Builds every log from its checkpoint entry and its replayed WAL entries, and adds the findings
/// to `report`.
fn assemble(
    replay: &mut Replay,
    report: &mut RecoveryReport,
) -> Vec<(TopicPartition, RecoveredLog)> {
    let now_ms = wall_clock_ms();
    let partitions = std::mem::take(&mut replay.partitions);
    let mut logs = Vec::with_capacity(partitions.len());
    for (tp, partition) in partitions {
        let log = partition.assemble(tp, now_ms, replay);

        report.replayed_bytes += log
            .extents
            .iter()
            .map(RecoveredExtent::wal_bytes)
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

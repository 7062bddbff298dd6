//! Read-only recovery for `verify`: computes the recovered state without locking, syncing or
//! modifying anything.
//!
//! [`inspect`] follows the reading steps of real recovery. It loads the checkpoints, collects the
//! entries of each write-ahead log (WAL) in a [`Replay`], and assembles each log from both. The
//! *end marker* is a small file beside a WAL that records how far the WAL and each log were
//! durable. A *retired* broker run is one whose files are no longer needed.
#![deny(clippy::indexing_slicing)]

use std::collections::BTreeMap;

use tailwater_shards::wall_clock_ms;
use uuid::Uuid;

use super::previous::{merge_checkpoints, scan_all};
use super::replay::Replay;
use super::rounds::{self, RoundFiles};
use super::{
    MetadataReplay, RecoveredLog, RecoveryReport, RecoveryTopicInfo, dir_lock, is_live_partition,
    open,
};
use crate::checkpoint::reader;
use crate::config::StorageConfig;
use crate::dir_meta::DataDirMeta;
use crate::encryption::{Keyring, StoredKeys};
use crate::error::{Corrupt, MetadataDecodeError, StorageError};
use crate::ids::TopicPartition;
use crate::wal::end_marker;

/// The state that recovery would produce.
pub(crate) struct Inspection {
    pub(crate) logs: Vec<(TopicPartition, RecoveredLog)>,
    pub(crate) wal_files: usize,
    pub(crate) wal_batches: u64,
    pub(crate) checkpoints: usize,
    /// Whether `logs` is free of deleted logs, so that all their files must exist.
    pub(crate) topics_known: bool,
    /// Corruption that cannot be attributed to a single log.
    pub(crate) corruption: Vec<Corrupt>,
}

/// Callback that decodes the cluster metadata and returns the existing topics.
pub(crate) type KnownTopics<'a> = Box<
    dyn FnOnce(&MetadataReplay) -> Result<BTreeMap<Uuid, RecoveryTopicInfo>, MetadataDecodeError>
        + 'a,
>;

/// Reads the root file, checkpoints and WALs. With `known_topics`, returns only the logs of
/// existing topics. Unreadable metadata is reported as corruption, and all logs are returned in
/// that case. A cluster node has no metadata here, so `known_topics` is not called for it. Installs
/// the directory's keys on the current shard.
pub(crate) async fn inspect(
    config: &StorageConfig,
    known_topics: Option<KnownTopics<'_>>,
) -> Result<Inspection, StorageError> {
    let dir_meta = DataDirMeta::require(&config.data_dir).await?;
    let keys = StoredKeys::load(config, &dir_meta).await?;
    Keyring::install(keys.as_ref().map(StoredKeys::keyring));
    dir_lock::check_wal_dir(config, &dir_meta).await?;

    // Read the checkpoints and the end markers, which say how far each WAL must be valid.
    let (checkpoint_files, invalid_checkpoints) =
        reader::read_all(&config.data_dir, dir_meta.cluster_id).await?;
    let checkpoints_read = checkpoint_files.len();
    let mut replay = Replay::new(dir_meta.mode);
    let mut checkpoints = merge_checkpoints(checkpoint_files, &mut replay);
    checkpoints.invalid_checkpoints = invalid_checkpoints;
    let retired = checkpoints.retired_below;
    let wal_dir = config.wal_path();
    checkpoints.end_markers = end_marker::read_all(&wal_dir, dir_meta.cluster_id, retired).await?;

    // Scan the WALs. Without a directory lock (`None`), their files are neither locked nor fsynced.
    let opened = open::open_wals(config, &dir_meta, retired, None);
    let (mut wals, headerless) = Box::pin(opened).await?;
    let mut report = RecoveryReport::default();
    Box::pin(scan_all(
        config,
        &mut wals,
        &headerless,
        &mut checkpoints,
        &mut replay,
        &mut report,
    ))
    .await?;

    let mut corruption = std::mem::take(&mut report.corruption);
    corruption.append(&mut replay.unattributed_losses);
    corruption.extend(keys.iter().flat_map(StoredKeys::damaged_copies));

    let is_cluster_node = dir_meta.mode.is_cluster_node();
    let topics = if is_cluster_node {
        None
    } else {
        topics_of(config, &mut replay, known_topics, &mut corruption)?
    };

    // Assemble the logs of the existing topics.
    if let Some(topics) = &topics {
        replay.discard(|tp| !is_live_partition(topics, tp));
    }
    Box::pin(rounds::check(config, &mut replay, RoundFiles::Segment)).await?;
    let now_ms = wall_clock_ms();
    let partitions = std::mem::take(&mut replay.partitions);
    let logs = partitions
        .into_iter()
        .map(|(tp, partition)| (tp, partition.assemble(tp, now_ms, &replay)));
    Ok(Inspection {
        logs: logs.collect(),
        wal_files: wals.iter().map(|wal| wal.files.len()).sum(),
        wal_batches: report.wal_batches,
        checkpoints: checkpoints_read,
        topics_known: topics.is_some() || is_cluster_node,
        corruption,
    })
}

/// Returns the existing topics, or `None` if they cannot be determined.
fn topics_of(
    config: &StorageConfig,
    replay: &mut Replay,
    known_topics: Option<KnownTopics<'_>>,
    corruption: &mut Vec<Corrupt>,
) -> Result<Option<BTreeMap<Uuid, RecoveryTopicInfo>>, StorageError> {
    let entries = match replay.metadata_entries() {
        Ok(found) => found.entries,
        Err(StorageError::Corrupt(found)) => {
            corruption.push(found);
            return Ok(None);
        }
        Err(error) => return Err(error),
    };

    let snapshot = replay.metadata_snapshot.take().map(|(_, bytes)| bytes);
    let metadata = MetadataReplay { snapshot, entries };
    match known_topics.map(|known_topics| known_topics(&metadata)) {
        None => Ok(None),
        Some(Ok(known)) => Ok(Some(known)),
        Some(Err(error)) => {
            corruption.push(Corrupt {
                file: config.data_dir.clone(),
                position: 0,
                what: StorageError::MetadataUnreadable(error).to_string(),
            });
            Ok(None)
        }
    }
}

//! Finds the directories that belong to no recovered log, so that startup can delete them.
//!
//! A crash can interrupt the deletion of a topic or replica, and leave its files behind. A
//! standalone broker knows all topics from its own metadata, and uses [`classify`]. A cluster node
//! compares the directories with its recovered logs, in [`move_orphans_away`].
//!
//! If recovery found corruption, such a directory may hold records that nobody meant to delete. A
//! standalone broker then marks the directory as *kept*, with a file that protects it from all
//! later recoveries. A cluster node *quarantines* the directory: it renames it, and deletes it a
//! day later.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use tailwater_shards::{File, OpenOptions, dir};
use uuid::Uuid;

use super::{RecoveredLog, RecoveryReport, RecoveryTopicInfo};
use crate::config::StorageConfig;
use crate::encryption::remove_topic_directory;
use crate::error::StorageError;
use crate::ids::TopicPartition;
use crate::replica_drop::{DELETED_SUFFIX, QUARANTINE_SUFFIX, move_away};
use crate::segment::spares::SPARE_DIRECTORY;

/// Name of the marker file that stops recovery from ever deleting its directory.
const KEPT_NAME: &str = "kept";

/// A standalone broker's directories of topics that the metadata does not list.
pub(super) struct UnknownTopics {
    /// Directories of deleted topics.
    pub(super) remove: Vec<PathBuf>,
    /// Directories that must be marked as kept, because their topic's metadata may have been lost.
    pub(super) uncertain: Vec<PathBuf>,
}

/// Returns a standalone broker's directories of unknown topics, split into those to delete and
/// those to mark as kept. A directory is kept if the metadata entry that created its topic may have
/// been lost to corruption.
pub(super) async fn classify(
    config: &StorageConfig,
    topics: &BTreeMap<Uuid, RecoveryTopicInfo>,
    report: &mut RecoveryReport,
) -> Result<UnknownTopics, StorageError> {
    let mut remove = Vec::new();
    let mut kept = Vec::new();
    for name in subdirectories(&config.data_dir).await? {
        if topic_of(&name).is_some_and(|topic| !topics.contains_key(&topic)) {
            let path = config.data_dir.join(name);
            if is_kept(&path).await? {
                kept.push(path)
            } else {
                remove.push(path)
            }
        }
    }

    // Recovery has lost WAL entries without knowing what they held. One may have created a topic,
    // so no unknown topic is certain to have been deleted.
    let uncertain = if report.unknown_losses {
        std::mem::take(&mut remove)
    } else {
        Vec::new()
    };
    kept.extend_from_slice(&uncertain);
    report.kept_directories = kept;
    Ok(UnknownTopics { remove, uncertain })
}

/// Completes a cluster node's interrupted drops: moves away the partition directories that have no
/// log. Returns the directories to delete.
pub(super) async fn move_orphans_away(
    config: &StorageConfig,
    logs: &[(TopicPartition, RecoveredLog)],
    report: &mut RecoveryReport,
) -> Result<Vec<PathBuf>, StorageError> {
    let recovered: BTreeSet<_> = logs.iter().map(|(tp, _)| *tp).collect();
    let mut remove = Vec::new();
    let mut orphans = Vec::new();
    for name in subdirectories(&config.data_dir).await? {
        let path = config.data_dir.join(&name);
        match topic_of(&name) {
            // An earlier run has renamed this directory for deletion.
            None if name.ends_with(DELETED_SUFFIX) || name.ends_with(QUARANTINE_SUFFIX) => {
                remove.push(path)
            }
            None => {}
            Some(_) if is_kept(&path).await? => report.kept_directories.push(path),
            Some(topic) => {
                let names = subdirectories(&path).await?;
                if names.is_empty() && config.encryption.is_some() {
                    // The topic has no partitions left, but a crash has left its key file behind.
                    remove_topic_directory(&path).await;
                }
                let indexes = names.iter().filter_map(|name| name.parse().ok());
                let partitions = indexes.map(|index| TopicPartition::new(topic, index));
                orphans.extend(partitions.filter(|tp| !recovered.contains(tp)));
            }
        }
    }

    // After corruption, a directory may belong to a log that was lost rather than dropped, so
    // quarantine it.
    let is_uncertain = report.unknown_losses || !report.corruption.is_empty();
    remove.extend(move_away(&config.data_dir, &orphans, |_| is_uncertain).await?);
    Ok(remove)
}

/// Returns the directories in which earlier runs have left [spare files](crate::segment::spares).
pub(super) async fn of_spare_files(config: &StorageConfig) -> Result<Vec<PathBuf>, StorageError> {
    let all_runs = config.data_dir.join(SPARE_DIRECTORY);
    let exists = dir::exists(&all_runs).await;
    if !exists.map_err(StorageError::io("cannot check the existence of", &all_runs))? {
        return Ok(Vec::new());
    }
    let runs = subdirectories(&all_runs).await?;
    Ok(runs.iter().map(|run| all_runs.join(run)).collect())
}

/// Durably marks directories of unknown topics as kept. Without the mark, a later recovery would
/// delete them, because it would no longer see the corruption that justified keeping them.
pub(super) async fn mark_kept(directories: &[PathBuf]) -> Result<(), StorageError> {
    for path in directories {
        let mark = path.join(KEPT_NAME);
        let file = File::open_unencrypted(&mark, OpenOptions::CREATE)
            .await
            .map_err(StorageError::io("cannot create", &mark))?;
        file.close().await;
        dir::sync(path)
            .await
            .map_err(StorageError::io("cannot sync", path))?;
    }
    Ok(())
}

async fn subdirectories(path: &Path) -> Result<Vec<String>, StorageError> {
    let entries = dir::list(path).await;
    let entries = entries.map_err(StorageError::io("cannot list", path))?;
    let directories = entries.into_iter().filter(|entry| entry.is_dir);
    Ok(directories.map(|entry| entry.name).collect())
}

/// Returns the topic whose directory has this name.
fn topic_of(name: &str) -> Option<Uuid> {
    let topic = Uuid::try_parse(name).ok()?;
    (topic.as_hyphenated().to_string() == name).then_some(topic)
}

/// Returns whether an earlier recovery has marked the directory as kept.
async fn is_kept(directory: &Path) -> Result<bool, StorageError> {
    let mark = directory.join(KEPT_NAME);
    let exists = dir::exists(&mark).await;
    exists.map_err(StorageError::io("cannot check the existence of", &mark))
}

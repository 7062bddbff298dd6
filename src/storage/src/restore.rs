//! The data directory's part in disaster recovery, in which `tailwater restore` rebuilds a broker
//! from its backups in remote storage.
//!
//! Three facts are stored here. Each is stored in the name of an empty directory, which works even
//! on a full disk.
//!
//! - The *marker* says that a restore has not finished. [`begin_restore`] creates it and
//!   [`Storage::finish_restore`] removes it. In between, no broker starts on the directory.
//! - The [`ClusterPlan`] has the replication factors that the topics of a restored cluster had.
//! - The *backup number* is that of the newest metadata backup that this directory may have
//!   written.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use tailwater_shards::dir;
use uuid::Uuid;

use crate::dir_meta::{self, LOCK_NAME, SECURE_DIR_NAME};
use crate::{Generation, Storage, StorageConfig, StorageError};

const MARKER_NAME: &str = "restore-in-progress";
const CLUSTER_PLAN_NAME: &str = "restored-cluster";
const BACKUP_NUMBER_PREFIX: &str = "metadata-backup-";

/// The identity of a data directory that a restore creates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RestoreIdentity {
    /// The ID of the restored cluster.
    pub cluster_id: Uuid,
    /// The directory's first generation, at least 1.
    pub generation: Generation,
}

/// What a data directory holds, as far as a restore is concerned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DirectoryState {
    /// The directory is missing or empty.
    Empty,
    /// A restore is running or was interrupted.
    Restoring,
    /// The directory has a broker's data, or foreign files.
    Used,
}

impl DirectoryState {
    /// Inspects a data directory without locking or changing it.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub async fn of(data_dir: &Path) -> Result<Self, StorageError> {
        // Look for the marker last. A restore creates it first, and removes it last.
        match dir_meta::require_empty(data_dir).await {
            Ok(()) => return Ok(Self::Empty),
            Err(StorageError::Foreign { .. }) => {}
            Err(error) => return Err(error),
        }
        if exists(&data_dir.join(MARKER_NAME)).await? {
            Ok(Self::Restoring)
        } else {
            Ok(Self::Used)
        }
    }
}

/// The record that a restore leaves to make its directory the first node of a cluster. It is kept
/// until that cluster has all its voters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterPlan {
    /// The replication factor that each topic had, by topic ID.
    pub replication_factors: BTreeMap<Uuid, u16>,
}

impl ClusterPlan {
    /// Reads the plan of a data directory, if it has one.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub async fn load(data_dir: &Path) -> Result<Option<Self>, StorageError> {
        let directory = data_dir.join(CLUSTER_PLAN_NAME);
        if !exists(&directory).await? {
            return Ok(None);
        }

        // Each entry is named `<topic ID>.<replication factor>`.
        let parse = |entry: &dir::Entry| {
            let (topic, factor) = entry.name.rsplit_once('.')?;
            Some((topic.parse().ok()?, factor.parse().ok()?))
        };
        Ok(Some(Self {
            replication_factors: list(&directory).await?.iter().filter_map(parse).collect(),
        }))
    }

    /// Writes the plan durably, but not atomically, so call it before [`Storage::finish_restore`].
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub async fn store(&self, data_dir: &Path) -> Result<(), StorageError> {
        let directory = data_dir.join(CLUSTER_PLAN_NAME);
        let factors = self.replication_factors.iter();
        let entries = factors.map(|(topic, factor)| directory.join(format!("{topic}.{factor}")));
        for path in [directory.clone()].into_iter().chain(entries) {
            let created = dir::create_all(&path).await;
            created.map_err(StorageError::io("cannot create", &path))?;
        }

        sync(&directory).await?;
        sync(data_dir).await
    }

    /// Durably removes the plan of a data directory.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub async fn remove(data_dir: &Path) -> Result<(), StorageError> {
        let directory = data_dir.join(CLUSTER_PLAN_NAME);
        let removed = dir::remove_dir_all(&directory).await;
        removed.map_err(StorageError::io("cannot remove", &directory))?;
        sync(data_dir).await
    }
}

async fn exists(path: &Path) -> Result<bool, StorageError> {
    let exists = dir::exists(path).await;
    exists.map_err(StorageError::io("cannot check the existence of", path))
}

async fn list(path: &Path) -> Result<Vec<dir::Entry>, StorageError> {
    let entries = dir::list(path).await;
    entries.map_err(StorageError::io("cannot list", path))
}

async fn sync(path: &Path) -> Result<(), StorageError> {
    let synced = dir::sync(path).await;
    synced.map_err(StorageError::io("cannot sync", path))
}

/// Fails if a restore into the directory is running or was interrupted.
pub(crate) async fn check_not_restoring(data_dir: &Path) -> Result<(), StorageError> {
    if exists(&data_dir.join(MARKER_NAME)).await? {
        Err(StorageError::Foreign {
            path: data_dir.into(),
            what: "a restore into this directory has not finished; run `tailwater restore` again"
                .to_owned(),
        })
    } else {
        Ok(())
    }
}

/// Checks that a restore may use the directory: it is missing, is empty, or holds an interrupted
/// restore.
///
/// # Errors
/// Returns [`StorageError::Foreign`] if it holds anything else, and fails on an I/O error.
pub async fn check_restore_target(data_dir: &Path) -> Result<(), StorageError> {
    if exists(&data_dir.join(MARKER_NAME)).await? {
        return Ok(());
    }
    match dir_meta::require_empty(data_dir).await {
        Err(StorageError::Foreign { path, .. }) => Err(StorageError::Foreign {
            path,
            what: "the directory is not empty; restore into an empty one".to_owned(),
        }),
        other => other,
    }
}

/// Durably marks the locked directory as being restored, and removes the files of an interrupted
/// restore.
pub(crate) async fn begin_restore(config: &StorageConfig) -> Result<(), StorageError> {
    check_restore_target(&config.data_dir).await?;
    mark(&config.data_dir).await?;
    clear(&config.data_dir).await?;
    if let Some(wal_dir) = &config.wal_dir {
        // A WAL directory has its own marker, so that another broker's WAL is never removed.
        check_restore_target(wal_dir).await?;
        mark(wal_dir).await?;
        clear(wal_dir).await?;
    }
    Ok(())
}

/// Durably creates the marker of an unfinished restore in `directory`.
async fn mark(directory: &Path) -> Result<(), StorageError> {
    let marker = directory.join(MARKER_NAME);
    let created = dir::create_all(&marker).await;
    created.map_err(StorageError::io("cannot create", &marker))?;
    sync(directory).await
}

/// Durably removes the contents of `directory`, except for the marker, the lock file and what
/// storage does not own.
async fn clear(directory: &Path) -> Result<(), StorageError> {
    for entry in list(directory).await? {
        let path = directory.join(&entry.name);
        let removed = match entry.name.as_str() {
            MARKER_NAME | LOCK_NAME | SECURE_DIR_NAME | "lost+found" => continue,
            _ if entry.is_dir => dir::remove_dir_all(&path).await,
            _ => dir::remove_file(&path).await,
        };
        removed.map_err(StorageError::io("cannot remove", &path))?;
    }
    sync(directory).await
}

impl Storage {
    /// Makes all restored state durable, shuts down, and then allows a broker to start on the
    /// directory. Requires [`StorageConfig::restore`] and a single shard.
    ///
    /// # Errors
    /// Fails on an I/O error. The restore can then be repeated, after emptying a WAL directory that
    /// has lost its marker.
    pub async fn finish_restore(&self) -> Result<(), StorageError> {
        self.sync().await?;
        crate::checkpoint::checkpointer::checkpoint_with_retry(self.shared()).await?;
        self.shutdown().await;

        // Remove the data directory's marker last, because startup checks that one.
        let config = &self.shared().config;
        for directory in config.wal_dir.iter().chain([&config.data_dir]) {
            let marker = directory.join(MARKER_NAME);
            let removed = dir::remove_dir(&marker).await;
            removed.map_err(StorageError::io("cannot remove", &marker))?;
            sync(directory).await?;
        }
        Ok(())
    }

    /// Returns the number last passed to [`Self::store_backup_number`] on this directory, if any.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub async fn load_backup_number(&self) -> Result<Option<u64>, StorageError> {
        let entries = list(&self.shared().config.data_dir).await?;
        let number =
            |entry: &dir::Entry| entry.name.strip_prefix(BACKUP_NUMBER_PREFIX)?.parse().ok();
        Ok(entries.iter().filter_map(number).max())
    }

    /// Durably records the number of the newest metadata backup that this directory may have
    /// written. Calls must not overlap.
    ///
    /// # Errors
    /// Fails on an I/O error. The stored number is then the old or the new one.
    pub async fn store_backup_number(&self, number: u64) -> Result<(), StorageError> {
        let data_dir = &self.shared().config.data_dir;
        let path = |number| -> PathBuf { data_dir.join(format!("{BACKUP_NUMBER_PREFIX}{number}")) };
        let new = path(number);
        let stored = match self.load_backup_number().await? {
            Some(old) if old == number => Ok(()),
            Some(old) => dir::rename(&path(old), &new).await,
            None => dir::create_all(&new).await,
        };
        stored.map_err(StorageError::io("cannot create", &new))?;
        sync(data_dir).await
    }
}

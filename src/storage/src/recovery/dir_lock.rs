//! First step of recovery: validates that the data directory belongs to this broker and locks it
//! for the life of the process. Changes nothing except the lock file, what a new directory needs,
//! and keys that must be rewrapped.
//!
//! The entry point is [`lock_and_load`]. The *root file* holds the data directory's identity, like
//! Kafka's `meta.properties`. A *generation* is one run of the broker. A key is *rewrapped* by
//! encrypting it again with the current master key.
#![deny(clippy::indexing_slicing)]

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tailwater_shards::{DmaBuf, File, IoClass, OpenOptions, dir, now, sleep, spawn};
use uuid::Uuid;

use super::RecoveryReport;
use super::handoff::StartupCoordination;
use crate::checkpoint::reader;
use crate::checkpoint::writer::directory;
use crate::config::{BLOCK, StorageConfig};
use crate::dir_meta::{self, DataDirMeta, LOCK_NAME, Mode};
use crate::encryption::{Keyring, StoredKeys, new_directory_key};
use crate::error::StorageError;
use crate::ids::Generation;
use crate::restore::{begin_restore, check_not_restoring, check_restore_target};

/// Interval between attempts to take a lock that another process holds.
const LOCK_RETRY: Duration = Duration::from_millis(50);

/// The file locks held during recovery.
pub(super) struct DirLock {
    /// The data directory's lock file.
    pub(super) lock: File,
    /// WAL and checkpoint files of previous generations.
    pub(super) previous: Vec<File>,
}

/// Locks the data directory and loads its root file, or prepares one for a new directory with
/// `mode`.
pub(super) async fn lock_and_load(
    config: &StorageConfig,
    node_id: i32,
    mode: Mode,
    report: &mut RecoveryReport,
) -> Result<(DataDirMeta, DirLock), StorageError> {
    // Validate before creating anything, so that a wrong directory is left untouched.
    if config.restore.is_some() {
        Box::pin(check_restore_target(&config.data_dir)).await?;
    } else {
        let dir_meta = DataDirMeta::load(&config.data_dir).await?;
        check_dir_meta(config, node_id, mode, dir_meta.as_ref()).await?;
    }

    let lock = timed(&mut report.waited_ms, lock_directory(config)).await?;
    let held = DirLock {
        lock,
        previous: Vec::new(),
    };

    // Validate again under the lock, because another process may have changed the directory in the
    // meantime.
    let mut dir_meta = None;
    if config.restore.is_some() {
        Box::pin(begin_restore(config)).await?;
    } else {
        dir_meta = DataDirMeta::load(&config.data_dir).await?;
        check_dir_meta(config, node_id, mode, dir_meta.as_ref()).await?;
    }

    report.new_directory = dir_meta.is_none();
    let mut dir_meta = match dir_meta {
        Some(dir_meta) => dir_meta,
        None => new_dir_meta(config, node_id, mode).await?,
    };

    Box::pin(install_keys(config, &mut dir_meta)).await?;
    if mode == Mode::Standalone {
        // The feature level is that of `tailwater.metadata.version`. A standalone broker always
        // uses the highest level that it supports.
        dir_meta.feature_level = config.feature_level_max;
    }
    Ok((dir_meta, held))
}

/// Unwraps the directory's keys and installs them on this shard. Then rewrites the keys that are
/// damaged or wrapped by a previous master key. Nothing is rewritten unless all keys can be
/// unwrapped.
async fn install_keys(
    config: &StorageConfig,
    dir_meta: &mut DataDirMeta,
) -> Result<(), StorageError> {
    let keys = StoredKeys::load(config, dir_meta).await?;
    Keyring::install(keys.as_ref().map(StoredKeys::keyring));
    if let Some(keys) = keys
        && let Some(master) = &config.encryption
    {
        for corruption in keys.damaged_copies() {
            tracing::warn!(%corruption, "repairing a key file");
        }
        let rewrapped = keys.rewrap(dir_meta).await?;
        tracing::info!(
            master_key_id = %master.current_id(),
            rewrapped,
            "encryption at rest is enabled"
        );
    }
    Ok(())
}

/// Awaits `future` and adds the elapsed milliseconds to `sum_ms`.
pub(super) async fn timed<T>(sum_ms: &mut u64, future: impl Future<Output = T>) -> T {
    let started = now();
    let outcome = future.await;
    *sum_ms += u64::try_from((now() - started).as_millis()).unwrap_or(u64::MAX);
    outcome
}

/// Checks that this broker may use the directory whose root file is `dir_meta`. Without a root
/// file, the directory must be empty.
async fn check_dir_meta(
    config: &StorageConfig,
    node_id: i32,
    mode: Mode,
    dir_meta: Option<&DataDirMeta>,
) -> Result<(), StorageError> {
    let Some(dir_meta) = dir_meta else {
        return dir_meta::require_empty(&config.data_dir).await;
    };
    dir_meta::check_feature_level(config, dir_meta.feature_level)?;
    if dir_meta.is_restored {
        check_not_restoring(&config.data_dir).await?;
    }

    if dir_meta.mode.is_cluster_node() != mode.is_cluster_node() {
        let what = match dir_meta.mode {
            Mode::Standalone => {
                "the data directory belongs to a standalone broker; convert it with `tailwater \
                 serve --convert-to-cluster --voters ID@HOST:PORT` (which cannot be undone), or \
                 use an empty directory"
            }
            Mode::ClusterNode { .. } => {
                "the data directory belongs to a cluster node; pass --voters to start it"
            }
        };
        return Err(StorageError::Foreign {
            path: config.data_dir.clone(),
            what: what.to_owned(),
        });
    }

    if dir_meta.node_id != node_id {
        return Err(StorageError::Foreign {
            path: dir_meta::path(&config.data_dir),
            what: format!(
                "the data directory belongs to node {}, not {node_id}; check --node-id",
                dir_meta.node_id
            ),
        });
    }
    check_wal_dir(config, dir_meta).await
}

/// Creates the metadata of a new data directory. Its generation is incremented before it is stored.
async fn new_dir_meta(
    config: &StorageConfig,
    node_id: i32,
    mode: Mode,
) -> Result<DataDirMeta, StorageError> {
    // Start one below the first generation, because recovery increments it.
    let (cluster_id, generation) = match config.restore {
        Some(identity) => (identity.cluster_id, Generation(identity.generation.0 - 1)),
        None => (
            Uuid::from_bytes(tailwater_shards::random_uuid()),
            Generation(0),
        ),
    };

    let mut wal_dir_id = Uuid::nil();
    if let Some(wal_dir) = &config.wal_dir {
        create_durably(wal_dir).await?;
        let entries = dir::list(wal_dir)
            .await
            .map_err(StorageError::io("cannot list", wal_dir))?;
        // An interrupted first startup leaves an identity file but no WAL file, which is
        // acceptable.
        if entries.iter().any(|entry| entry.name.ends_with(".wal")) {
            let what =
                "the WAL directory belongs to another data directory; check --wal-dir".to_owned();
            return Err(StorageError::Foreign {
                path: wal_dir.clone(),
                what,
            });
        }
        wal_dir_id = Uuid::from_bytes(tailwater_shards::random_uuid());
        dir_meta::store_wal_dir_id(wal_dir, cluster_id, wal_dir_id).await?;
    }

    Ok(DataDirMeta {
        mode,
        feature_level: config.feature_level_max,
        cluster_id,
        generation,
        node_id,
        // No earlier run had any shards. Recovery sets the count together with the generation.
        shards: 0,
        wal_dir_id,
        has_wal: false,
        is_restored: config.restore.is_some(),
        staging: None,
        wrapped_key: config.encryption.as_ref().map(new_directory_key),
    })
}

/// Acquires the data directory's lock file, which stays locked for the life of the process.
pub(crate) async fn lock_directory(config: &StorageConfig) -> Result<File, StorageError> {
    let data_dir = &config.data_dir;
    create_durably(data_dir).await?;

    let path = data_dir.join(LOCK_NAME);
    let file = File::open_or_create(&path).await;
    let file = file.map_err(StorageError::io("cannot open", &path))?;
    lock(&file, &path, config.lock_wait_ms).await?;

    let size = file
        .size()
        .await
        .map_err(StorageError::io("cannot get the size of", &path))?;
    if size < BLOCK {
        let block = DmaBuf::zeroed(tailwater_shards::BLOCK_BYTES).freeze();
        let written = file.write(IoClass::Maintenance, 0, &block).await;
        written.map_err(StorageError::io("cannot write", &path))?;
    }
    Ok(file)
}

/// Creates a directory and any missing parents, and makes their directory entries durable.
pub(super) async fn create_durably(path: &Path) -> Result<(), StorageError> {
    dir::create_all(path)
        .await
        .map_err(StorageError::io("cannot create", path))?;

    // An interrupted startup may have created a directory without syncing its entry, so sync all
    // ancestors regardless of who created them. Errors on higher ancestors are ignored, because the
    // broker may lack permission for them.
    for (index, ancestor) in path.ancestors().enumerate() {
        let Some(parent) = ancestor.parent() else {
            break;
        };
        let parent = if parent.as_os_str().is_empty() {
            Path::new(".")
        } else {
            parent
        };
        match dir::sync(parent).await {
            Err(error) if index == 0 => return Err(StorageError::io("cannot sync", parent)(error)),
            Err(_) => break,
            Ok(()) => {}
        }
    }
    Ok(())
}

/// Locks a file, retrying for `wait_ms`, because a killed process keeps its locks until its
/// in-flight writes complete.
pub(super) async fn lock(file: &File, path: &Path, wait_ms: u64) -> Result<(), StorageError> {
    let until = now() + Duration::from_millis(wait_ms);
    loop {
        let is_locked = file
            .try_lock()
            .map_err(StorageError::io("cannot lock", path))?;
        if is_locked {
            return Ok(());
        }
        if now() >= until {
            return Err(StorageError::Locked { path: path.into() });
        }
        sleep(LOCK_RETRY).await;
    }
}

/// Locks and fsyncs the existing checkpoint files, so that a killed process's in-flight writes have
/// completed and everything read from the files is durable.
pub(super) async fn lock_checkpoints(
    config: &StorageConfig,
    held: &mut DirLock,
) -> Result<(), StorageError> {
    let all = reader::list(&config.data_dir).await?;
    if !all.is_empty() {
        // Sync the checkpoint files' directory entries too, because other files are deleted on the
        // assumption that the last checkpoint is durable.
        let checkpoint_dir = directory(&config.data_dir);
        dir::sync(&checkpoint_dir)
            .await
            .map_err(StorageError::io("cannot sync", &checkpoint_dir))?;
    }

    for path in all.into_values().flatten() {
        let file = File::open(&path, OpenOptions::WRITE)
            .await
            .map_err(StorageError::io("cannot open", &path))?;
        lock(&file, &path, config.lock_wait_ms).await?;
        file.sync(IoClass::Maintenance)
            .await
            .map_err(StorageError::io("cannot sync", &path))?;
        held.previous.push(file);
    }
    Ok(())
}

/// Checks that the WAL directory is the one recorded in the root file.
pub(super) async fn check_wal_dir(
    config: &StorageConfig,
    dir_meta: &DataDirMeta,
) -> Result<(), StorageError> {
    let wal_dir = config.wal_path();
    let foreign = |what: &str| {
        Err(StorageError::Foreign {
            path: wal_dir.clone(),
            what: what.to_owned(),
        })
    };

    let exists = dir::exists(&wal_dir).await;
    let exists = exists.map_err(StorageError::io("cannot check the existence of", &wal_dir))?;
    let is_recorded_as_separate = !dir_meta.wal_dir_id.is_nil();
    let is_configured_as_separate = config.wal_dir.is_some();
    if is_recorded_as_separate && !is_configured_as_separate {
        return foreign(
            "this data directory uses a separate WAL directory; set --wal-dir to its path",
        );
    }
    if is_configured_as_separate && !is_recorded_as_separate {
        return foreign("the WAL is stored inside the data directory; remove --wal-dir");
    }
    // The WAL directory is created before the root file, so it must exist.
    if !exists {
        return foreign(
            "the WAL directory is missing; check --wal-dir and that its disk is mounted",
        );
    }
    if !is_configured_as_separate {
        return Ok(());
    }

    match dir_meta::load_wal_dir_id(&wal_dir).await? {
        Some(id) if id == dir_meta.wal_dir_id => Ok(()),
        Some(_) => foreign("the WAL directory belongs to another data directory; check --wal-dir"),
        None => foreign(
            "this is not the WAL directory of this data directory; check --wal-dir and that its \
             disk is mounted. If the WAL is lost, replace the node or restore both directories \
             from a backup",
        ),
    }
}

/// Durably creates the WAL, checkpoint and staging directories. The data directory's own entry is
/// already durable.
pub(super) async fn make_directories(config: &StorageConfig) -> Result<(), StorageError> {
    let data_dir = config.data_dir.as_path();
    let mut paths = vec![config.wal_path(), directory(data_dir)];
    if let Some(staging_dir) = &config.staging_dir {
        let staging_dir = data_dir.join(staging_dir);
        if staging_dir.parent() == Some(data_dir) {
            paths.push(staging_dir);
        }
    }

    // The direct children of the data directory share the one fsync at the end.
    for path in paths {
        if path.parent() == Some(data_dir) {
            let made = dir::create_all(&path).await;
            made.map_err(StorageError::io("cannot create", &path))?;
        } else {
            create_durably(&path).await?;
        }
    }

    let synced = dir::sync(data_dir).await;
    synced.map_err(StorageError::io("cannot sync", data_dir))
}

/// Holds the locks on the files of previous broker runs until every shard has locked its own WAL.
/// Holds the data directory lock until the process exits.
pub(super) fn hold_locks(held: DirLock, handoff: Arc<StartupCoordination>) {
    spawn("storage-locks", async move {
        handoff.all_started.triggered().await;
        for file in held.previous {
            file.close().await;
        }

        // Never finish, so that this task keeps the lock file open.
        std::future::pending::<()>().await;
        drop(held.lock);
    })
    .detach();
}

//! The data directory of a cluster node: its mode, its loss mark, and the conversion from a
//! standalone broker.
//!
//! The *root file* holds the data directory's identity, like Kafka's `meta.properties`. Its *mode*
//! says whether the directory belongs to a standalone broker or a cluster node.
//!
//! The *loss mark* is a flag that says that the directory may lack records that the node
//! acknowledged. The mode and the mark are stored in the root file, which shard 0 replaces as a
//! whole for every change. See docs/internals/storage.md.

use std::cell::RefCell;
use std::rc::Rc;

use futures_util::future::LocalBoxFuture;
use tailwater_shards::sync::Semaphore;
use tailwater_shards::{File, Shutdown, spawn};

use crate::checkpoint::checkpointer::checkpoint_with_retry;
use crate::dir_meta::{DataDirMeta, Mode, check_feature_level};
use crate::encryption::{Keyring, StoredKeys};
use crate::recovery::lock_directory;
use crate::{Storage, StorageConfig, StorageError, TopicPartition};

/// Returns whether the data directory belongs to a standalone broker, as opposed to being new or a
/// cluster node's.
///
/// # Errors
/// Fails if the root file is corrupt or cannot be read.
pub async fn is_standalone_directory(config: &StorageConfig) -> Result<bool, StorageError> {
    let dir_meta = DataDirMeta::load(&config.data_dir).await?;
    Ok(dir_meta.is_some_and(|dir_meta| dir_meta.mode == Mode::Standalone))
}

/// The root file of a running broker. Only shard 0 has it.
pub(crate) struct RootFile {
    /// The file's contents. The loss mark is set here only while it is certain to be durable.
    contents: RefCell<DataDirMeta>,
    /// Serializes the replacements of the file.
    lock: Semaphore,
    /// Logs of deleted topics that recovery found in checkpoints or WALs and discarded.
    discarded: Vec<TopicPartition>,
}

impl RootFile {
    pub(crate) fn new(contents: DataDirMeta, discarded: Vec<TopicPartition>) -> Self {
        Self {
            contents: RefCell::new(contents),
            lock: Semaphore::new(1),
            discarded,
        }
    }
}

impl Storage {
    /// Durably turns a standalone data directory into that of a cluster node, which cannot be
    /// undone. Must be called on shard 0, before any log is opened. The standalone metadata is
    /// discarded.
    ///
    /// # Errors
    /// Fails on an I/O error or if the shard shuts down.
    pub fn convert_to_cluster_node(&self) -> LocalBoxFuture<'_, Result<(), StorageError>> {
        Box::pin(async move {
            let shared = self.shared();
            if shared.is_cluster_node() {
                return Ok(());
            }

            // Checkpoint a *tombstone*, the record of a dropped log, for each log that recovery
            // discarded. The write-ahead log may still have their records. A cluster node has no
            // standalone metadata, so only a tombstone tells its recovery that a log was deleted.
            let timeline = shared.drops.new_log_timeline();
            let discarded = self.root().discarded.iter().map(|tp| (*tp, timeline));
            shared.checkpoints.dropped.borrow_mut().extend(discarded);
            checkpoint_with_retry(shared).await?;

            // Switch the mode on disk, and only then in memory.
            self.store_mode(Mode::ClusterNode {
                has_loss_mark: shared.previous.handoff.found_loss,
            })
            .await?;

            // The standalone metadata is no longer snapshotted, so the write-ahead log files that
            // hold it can be freed.
            shared.checkpoints.metadata.borrow_mut().snapshot = None;
            shared.previous.handoff.set_cluster_node();
            shared.wal.signals.needs_segment_flush.notify_one();
            Ok(())
        })
    }

    /// Returns whether the data directory is durably marked as possibly lacking acknowledged
    /// records. Recovery sets the mark before it discards or loses anything. Must be called on
    /// shard 0.
    #[must_use]
    pub fn has_loss_mark(&self) -> bool {
        self.root().contents.borrow().mode.has_loss_mark()
    }

    /// Durably sets or clears the [loss mark](Self::has_loss_mark) of a cluster node. Must be
    /// called on shard 0, and may be called after [`Self::shutdown`]. Concurrent calls take effect
    /// in order.
    ///
    /// # Errors
    /// Fails on an I/O error. The mark on disk may then have either value.
    pub async fn set_loss_mark(&self, is_marked: bool) -> Result<(), StorageError> {
        assert!(
            self.shared().is_cluster_node(),
            "only a cluster node has a loss mark"
        );
        self.store_mode(Mode::ClusterNode {
            has_loss_mark: is_marked,
        })
        .await
    }

    /// Durably makes builds without `level` of `tailwater.metadata.version` reject the data
    /// directory, which cannot be undone. Must be called on shard 0, before the broker uses the
    /// level.
    ///
    /// # Errors
    /// Fails on an I/O error, or if this build lacks the level.
    pub async fn require_feature_level(&self, level: u16) -> Result<(), StorageError> {
        check_feature_level(&self.shared().config, level)?;
        if level <= self.root().contents.borrow().feature_level {
            return Ok(());
        }
        self.update_root(move |root| root.feature_level = level.max(root.feature_level))
            .await
    }

    fn root(&self) -> &RootFile {
        let root = self.shared().root.as_deref();
        root.expect("the root file belongs to shard 0")
    }

    async fn store_mode(&self, mode: Mode) -> Result<(), StorageError> {
        self.update_root(move |root| root.mode = mode).await
    }

    /// Replaces the root file in a task of its own, so that a cancelled caller cannot leave a
    /// rename in flight that overwrites the next replacement.
    async fn update_root(&self, change: impl FnOnce(&mut DataDirMeta)) -> Result<(), StorageError> {
        let permit = self.root().lock.acquire(1).await;
        let mut new = self.root().contents.borrow().clone();
        change(&mut new);

        // The task hands its result back through `result`, and signals `done` afterwards.
        // `Shutdown` serves as a plain one-shot signal here.
        let done = Shutdown::new();
        let result = Rc::new(RefCell::new(Ok(())));
        let storage = self.clone();
        let stored = done.clone();
        let outcome = Rc::clone(&result);
        spawn("store-root-file", async move {
            let replaced = storage.replace_root(new).await;
            *outcome.borrow_mut() = replaced;
            drop(permit);
            stored.trigger();
        })
        .detach();

        done.triggered().await;
        result.replace(Ok(()))
    }

    /// Durably stores `new` as the root file, and then updates the copy in memory.
    async fn replace_root(&self, new: DataDirMeta) -> Result<(), StorageError> {
        let root = self.root();

        // Memory may show the loss mark only while it is certain to be on disk. A failed write can
        // leave either value there, so a mark that is being cleared is cleared in memory first.
        // Without the mark in memory, the disk may thus still have it, and the file is written even
        // if it seems unchanged.
        if self.has_loss_mark() {
            if new == *root.contents.borrow() {
                return Ok(());
            }
            root.contents.borrow_mut().mode = new.mode;
        }

        new.store(&self.shared().config.data_dir).await?;
        root.contents.replace(new);
        Ok(())
    }
}

/// A stopped node's locked data directory.
pub struct StoppedNode {
    /// The node's ID.
    pub node_id: i32,
    /// The lock file. Closing it releases the directory.
    pub lock: File,
}

/// Locks a stopped node's data directory, and lets the current shard read and write its encrypted
/// files.
///
/// # Errors
/// Fails like [`check_keys`](crate::check_keys), or if the directory is in use.
pub async fn open_stopped_node(config: &StorageConfig) -> Result<StoppedNode, StorageError> {
    let root = DataDirMeta::require(&config.data_dir).await?;
    let lock = lock_directory(config).await?;
    let keys = StoredKeys::load(config, &root).await?;
    Keyring::install(keys.as_ref().map(StoredKeys::keyring));
    Ok(StoppedNode {
        node_id: root.node_id,
        lock,
    })
}

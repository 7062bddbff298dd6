//! Storage for the replicas of a cluster node.

#![allow(unused_variables)]

use std::time::Duration;

use futures_util::future::LocalBoxFuture;

use crate::{Log, Recovered, Storage, StorageConfig, StorageError};

/// The name of the directory, inside the data directory, that holds a cluster node's metadata log and identity. Storage
/// leaves it alone.
pub const CLUSTER_DIR_NAME: &str = "cluster";

/// Recovers the data directory of a cluster node. Unlike [`recover`](crate::recover) it keeps every log, because only
/// the controller knows which are still assigned. [`Recovered::cluster_id`] is then the directory ID.
///
/// # Errors
/// Fails like `recover`, and if the directory belongs to a standalone broker.
pub fn recover_cluster_node(
    config: &StorageConfig,
    node_id: i32,
    shards: u16,
) -> LocalBoxFuture<'_, Result<Recovered, StorageError>> {
    todo!("storage")
}

impl Storage {
    /// Durably turns a standalone data directory into that of a cluster node, which cannot be undone. Must be called on
    /// shard 0, before any log is opened. The standalone metadata is discarded.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub async fn convert_to_cluster_node(&self) -> Result<(), StorageError> {
        todo!("storage")
    }

    /// Returns whether the data directory is durably marked as possibly lacking acknowledged records. Recovery sets the
    /// mark before it discards or loses anything. Must be called on shard 0.
    #[must_use]
    pub fn has_loss_mark(&self) -> bool {
        todo!("storage")
    }

    /// Durably sets or clears the [loss mark](Self::has_loss_mark). Must be called on shard 0, one call at a time.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub async fn set_loss_mark(&self, is_marked: bool) -> Result<(), StorageError> {
        todo!("storage")
    }

    /// Returns how long the oldest WAL write or fsync in flight has been running; zero if there is none.
    #[must_use]
    pub fn wal_stall(&self) -> Duration {
        todo!("storage")
    }
}

impl Log {
    /// Returns the high watermark from the last checkpoint, clamped to the log's offsets. It may be stale.
    #[must_use]
    pub fn recovered_high_watermark(&self) -> i64 {
        todo!("storage")
    }

    /// Returns the offset up to which a follower can read now: at least the written offset.
    #[must_use]
    pub fn readable_offset(&self) -> i64 {
        self.written_offset().0
    }
}

//! The state that recovery hands to each shard, and the flags through which the shards coordinate
//! afterwards.
//!
//! Recovery runs on shard 0, and builds one [`RecoveredShard`] for each shard's `Storage::start`.
//! All of them share one [`StartupCoordination`], which counts the shards that have reached two
//! milestones:
//!
//! 1. *Started*: the shard has created its own write-ahead log (WAL) file.
//! 2. *Retired*: the shard has moved its records out of the WAL files of previous *generations*
//!    (broker runs). Once all shards have, shard 0 deletes those files.
//!
//! `Shutdown` is used here as a plain one-shot signal between shards.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicU32, Ordering};

use tailwater_shards::Shutdown;
use uuid::Uuid;

use crate::checkpoint::format::Seal;
use crate::dir_meta::DataDirMeta;
use crate::encryption::Keyring;
use crate::ids::{Generation, TopicPartition};
use crate::log::RecoveredLog;
use crate::wal::StreamStart;
use crate::wal::file::WalName;
use crate::wal::staging::StagingLocation;

/// A previous generation's WAL file, from which shards read the records that are not in a segment
/// file yet.
#[derive(Debug, Clone)]
pub(crate) struct OldFileInfo {
    pub(crate) name: WalName,
    pub(crate) bytes: u64,
    pub(crate) start_lsn: u64,
}

/// The state that all shards share: the startup milestones and the directory's mode.
pub(crate) struct StartupCoordination {
    shards: u16,
    /// The number of shards that have started.
    started: AtomicU16,
    /// Triggered when every shard has created and locked its own WAL file.
    pub(crate) all_started: Shutdown,
    /// The number of shards that no longer need files of previous generations.
    retired: AtomicU16,
    /// Triggered when no shard needs files of previous generations.
    pub(crate) all_retired: Shutdown,
    /// Whether a recovery could still read files of previous generations.
    has_previous: AtomicBool,
    /// Changes only when a standalone directory is converted.
    is_cluster_node: AtomicBool,
    /// Whether recovery found that acknowledged records may be missing.
    pub(crate) found_loss: bool,
}

impl StartupCoordination {
    pub(crate) fn new(dir_meta: &DataDirMeta, has_previous: bool, found_loss: bool) -> Arc<Self> {
        Arc::new(Self {
            shards: dir_meta.shards,
            has_previous: AtomicBool::new(has_previous),
            is_cluster_node: AtomicBool::new(dir_meta.mode.is_cluster_node()),
            found_loss,
            started: AtomicU16::new(0),
            all_started: Shutdown::new(),
            retired: AtomicU16::new(0),
            all_retired: Shutdown::new(),
        })
    }

    pub(crate) fn shards(&self) -> u16 {
        self.shards
    }

    pub(crate) fn has_previous(&self) -> bool {
        self.has_previous.load(Ordering::Acquire)
    }

    /// Records that a durable checkpoint retires the previous generations.
    pub(crate) fn clear_has_previous(&self) {
        self.has_previous.store(false, Ordering::Release);
    }

    pub(crate) fn is_cluster_node(&self) -> bool {
        self.is_cluster_node.load(Ordering::Acquire)
    }

    pub(crate) fn set_cluster_node(&self) {
        self.is_cluster_node.store(true, Ordering::Release);
    }

    /// Records that the calling shard has created and locked its WAL file.
    pub(crate) fn record_shard_started(&self) {
        if self.started.fetch_add(1, Ordering::AcqRel) + 1 == self.shards {
            self.all_started.trigger();
        }
    }

    /// Records that the calling shard no longer needs files of previous generations.
    pub(crate) fn record_shard_retired(&self) {
        if self.retired.fetch_add(1, Ordering::AcqRel) + 1 == self.shards {
            self.all_retired.trigger();
        }
    }
}

/// The recovered state of one shard. Built on shard 0 and consumed by the owning shard.
pub struct RecoveredShard {
    pub(crate) generation: Generation,
    pub(crate) cluster_id: Uuid,
    pub(crate) shard: u16,
    pub(crate) logs: Vec<(TopicPartition, RecoveredLog)>,
    pub(crate) old_files: Arc<Vec<OldFileInfo>>,
    /// Where the shard's WAL of the new generation continues.
    pub(crate) stream: StreamStart,
    /// Shard 0 only: the number of the next metadata entry.
    pub(crate) metadata_next: u64,
    /// Shard 0 only: the end LSNs of previous broker runs' WALs. Shard 0 records them in its
    /// checkpoints until those WALs are no longer needed.
    pub(crate) seals: Vec<Seal>,
    /// Shard 0 only: the contents of the root file.
    pub(crate) root: Option<DataDirMeta>,
    /// Shard 0 only: the logs of deleted topics that were found in checkpoints or WALs.
    pub(crate) discarded: Vec<TopicPartition>,
    /// The timeline (truncation count) in which new logs start. It is above that of every dropped
    /// log whose entries may remain in a WAL, so that recovery cannot confuse the two logs'
    /// entries.
    pub(crate) new_log_timeline: Arc<AtomicU32>,
    /// Shard 0 only: directories of deleted topics and partitions to remove.
    pub(crate) remove: Vec<PathBuf>,
    /// Location of the memory-mapped file that holds the shard's WAL batches until they are
    /// written, if there is one.
    pub(crate) staging: Option<StagingLocation>,
    /// The keys of an encrypted directory.
    pub(crate) keyring: Option<Keyring>,
    pub(crate) handoff: Arc<StartupCoordination>,
}

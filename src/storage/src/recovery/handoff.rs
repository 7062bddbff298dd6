//! The state that recovery hands to each shard, and the cross-shard coordination for removing previous generations.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};

use tailwater_shards::Shutdown;
use uuid::Uuid;

use crate::checkpoint::format::Seal;
use crate::dir_meta::DataDirMeta;
use crate::ids::{Generation, TopicPartition};
use crate::log::RecoveredLog;
use crate::wal::StreamStart;
use crate::wal::file::WalName;
use crate::wal::staging::StagingLocation;

/// Description of a previous generation's WAL file, for shards that read extents from it.
#[derive(Debug, Clone)]
pub(crate) struct OldFileInfo {
    pub(crate) name: WalName,
    pub(crate) bytes: u64,
    pub(crate) start_lsn: u64,
}

/// Tracks the two startup milestones that all shards must reach.
pub(crate) struct StartupCoordination {
    shards: u16,
    started: AtomicU16,
    /// Triggered when every shard has created and locked its own WAL file.
    pub(crate) all_started: Shutdown,
    retired: AtomicU16,
    /// Triggered when no shard needs files of previous generations.
    pub(crate) all_retired: Shutdown,
}

impl StartupCoordination {
    pub(crate) fn new(shards: u16) -> Arc<Self> {
        Arc::new(Self {
            shards,
            started: AtomicU16::new(0),
            all_started: Shutdown::new(),
            retired: AtomicU16::new(0),
            all_retired: Shutdown::new(),
        })
    }

    pub(crate) fn shards(&self) -> u16 {
        self.shards
    }

    pub(crate) fn started(&self) {
        if self.started.fetch_add(1, Ordering::AcqRel) + 1 == self.shards {
            self.all_started.trigger();
        }
    }

    pub(crate) fn retired(&self) {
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
    /// Whether WAL or checkpoint files of previous generations remain to be removed.
    pub(crate) has_previous: bool,
    pub(crate) stream: StreamStart,
    pub(crate) metadata_next: u64,
    /// Shard 0 only: the end LSNs of previous broker runs' WALs. Shard 0 records them in its checkpoints until those
    /// WALs are no longer needed.
    pub(crate) seals: Vec<Seal>,
    /// Shard 0 only: the root file contents to store once a WAL file has been created. `None` if the root file already
    /// records that a WAL exists.
    pub(crate) mark: Option<DataDirMeta>,
    /// Shard 0 only: directories of deleted topics and partitions to remove.
    pub(crate) remove: Vec<PathBuf>,
    /// Location of the memory-mapped file that holds the shard's WAL batches until they are written, if there is one.
    pub(crate) staging: Option<StagingLocation>,
    pub(crate) handoff: Arc<StartupCoordination>,
}

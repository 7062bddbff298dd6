//! The outcome of a restore, which rebuilds a data directory from a bucket (an object store): the
//! report for the operator, and the errors.
//!
//! In the bucket, a *manifest* lists a partition's segments, and *journals* hold the newest batches
//! of diskless partitions.

use tailwater_partition::{PartitionError, TieringError};
use tailwater_record::RecordError;
use tailwater_storage::StorageError;
use tailwater_tiered::RemoteError;
use uuid::Uuid;

use super::TopicCandidate;
use crate::{BackupError, BrokerError};

/// The result of a restore or a dry run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RestoreReport {
    /// The ID of the cluster in the bucket.
    pub cluster_id: Uuid,
    /// The time of the last metadata change that was backed up, in Unix ms.
    pub backup_time_ms: i64,
    /// The number of committed offsets that were lowered to the end of their partition. Zero in a
    /// dry run.
    pub clamped_offsets: usize,
    /// The Unix time at which the topic was deleted, in the restore of one deleted topic.
    pub topic_deleted_ms: Option<i64>,
    /// All partitions, sorted by topic name and index.
    pub partitions: Vec<RestoredPartition>,
}

/// The origin of a restored partition's records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestoreSource {
    /// Uploaded segments.
    Tiered,
    /// The segments and journals of a diskless partition.
    Diskless,
    /// The snapshot of a compacted partition, which was downloaded.
    Snapshot,
    /// The topic is neither tiered nor compacted, so the partition was created empty.
    None,
}

/// The records that a restore recovered for one partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RestoredPartition {
    /// The topic's name.
    pub topic: String,
    /// The partition's index.
    pub partition: i32,
    /// The topic's replication factor in the old cluster.
    pub replication_factor: u16,
    /// The origin of the records.
    pub source: RestoreSource,
    /// The log start offset.
    pub start_offset: i64,
    /// The offset after the last restored record. Abort markers and clamped offsets are appended
    /// from here on.
    pub end_offset: i64,
    /// The largest record timestamp in Unix ms, if there is any.
    pub max_timestamp_ms: Option<i64>,
    /// The size of the records in the bucket.
    pub bytes: u64,
    /// The number of transactions that were open at `end_offset`. Zero in a dry run.
    pub aborted_transactions: u64,
    /// The missing or corrupt object at which the restore of this partition stopped. The records
    /// from `end_offset` on were given up.
    pub journal_damage: Option<RemoteError>,
}

impl RestoredPartition {
    pub(super) fn name(&self) -> String {
        format!("{}-{}", self.topic, self.partition)
    }
}

/// The reason why a restore failed.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// There is no usable metadata backup.
    #[error(transparent)]
    Backup(BackupError),
    /// The newest metadata backup is corrupt. Using an older one undoes changes, so the operator
    /// must choose that.
    #[error(
        "{0}; to restore from the previous backup, move this object out of the prefix and try \
         again. That loses the last changes to topics, retention, ACLs and credentials"
    )]
    CorruptBackup(RemoteError),
    /// A bucket request failed, the master key is wrong, or an object is missing or corrupt.
    #[error(transparent)]
    Remote(#[from] RemoteError),
    /// The data directory is not empty, is in use or cannot be written.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// A local log rejected the restored records.
    #[error(transparent)]
    Log(#[from] PartitionError),
    /// A partition's remote records cannot be attached.
    #[error(transparent)]
    Attach(TieringError),
    /// A snapshot has a malformed batch.
    #[error(transparent)]
    Batch(#[from] RecordError),
    /// The records of `__consumer_offsets` cannot be replayed.
    #[error("{}", .0.log_message())]
    Offsets(BrokerError),
    /// The old cluster's leader epochs leave no room for higher ones.
    #[error("the backup's leader epoch bound {0} is out of range")]
    EpochOutOfRange(i32),
    /// Another process kept writing metadata backups.
    #[error("another restore or the old cluster is writing to the bucket; stop it and try again")]
    ConcurrentWriter,
    /// A journal object is missing or corrupt, or a diskless partition has no manifest.
    #[error(
        "{0}; put it back, or restore to a --data-dir with --accept-journal-loss to give up the \
         partition's later records"
    )]
    DamagedJournal(RemoteError),
    /// The requested topic is not in the newest metadata backup, or is internal.
    #[error(
        "the bucket has no topic {0} to restore; `--dry-run` without `--topic` lists its topics, \
         and `tailwater topics deleted` the deleted ones that it still keeps"
    )]
    UnknownTopic(String),
    /// No topic with the requested name has the requested ID.
    #[error(
        "the bucket has no topic {0} with this ID; `tailwater topics deleted` lists the deleted \
         topics that it still keeps"
    )]
    UnknownTopicId(String),
    /// Several topics have the requested name, and no ID was given.
    #[error("the bucket has several topics named {name}; choose one with --topic-id")]
    AmbiguousTopic {
        /// The name.
        name: String,
        /// The deleted topics in the order of their deletion, and then the live one.
        candidates: Vec<TopicCandidate>,
    },
    /// The bucket's running owner began to remove the topic's objects while they were read.
    #[error("the topic was purged, or its grace period ended, while it was being read")]
    Purged,
    /// The requested topic's records were never uploaded.
    #[error("the bucket has no records of topic {0}, which is not tiered, diskless or compacted")]
    LocalTopic(String),
    /// The bucket's running owner deleted records before they were read.
    #[error(
        "the cluster that owns the bucket deleted records while they were being read; try again"
    )]
    Overtaken,
    /// The receiver of a topic's records failed.
    #[error("{0}")]
    Sink(String),
    /// One partition could not be restored.
    #[error("cannot restore {name}: {error}")]
    Partition {
        /// The name in Kafka's form, `topic-partition`.
        name: String,
        /// The cause.
        error: Box<RestoreError>,
    },
}

impl RestoreError {
    pub(super) fn in_partition(self, name: &str) -> Self {
        Self::Partition {
            name: name.to_owned(),
            error: Box::new(self),
        }
    }
}

impl From<BackupError> for RestoreError {
    fn from(error: BackupError) -> Self {
        match error {
            BackupError::Remote(error) => Self::Remote(error),
            other => Self::Backup(other),
        }
    }
}

impl From<TieringError> for RestoreError {
    fn from(error: TieringError) -> Self {
        match error {
            TieringError::Remote(error) => Self::Remote(error),
            other => Self::Attach(other),
        }
    }
}

//! A replica's part in tiered storage (KIP-405, KIP-950), apart from reads. The leader uploads old
//! segments to object storage and keeps a list of them there, and replicas then delete their local
//! copies. This file has the types and the local steps that the submodules share.
//!
//! A segment moves to the *bucket* (object storage) in three steps:
//!
//! 1. The leader uploads the segment.
//! 2. The leader writes a *manifest*, an object that lists the partition's remote segments.
//!    Manifests are numbered, and the latest one counts.
//! 3. Each replica *records* that manifest in its log's checkpoint. From then on, it may delete its
//!    local copy.
//!
//! Two kinds of partition differ. A compacted one is not tiered; a separate task keeps a backup of
//! it in the bucket, the *snapshot*. A *diskless* one commits new records to a log in the bucket,
//! the *journal*, instead of to followers, and its local log is only a cache. The design is in
//! docs/internals/bucket.md.
//!
//! The submodules are:
//!
//! - `election` checks, before a replica leads, that the bucket is not ahead of its log.
//! - `reconcile` runs first for each new leader, and commits a manifest that locks out all earlier
//!   writers.
//! - `leader` then uploads segments, applies retention and maintains the manifest.
//! - `takeover` replaces `election` and `reconcile` for a diskless partition.
//! - `follower` deletes the local segments that the leader has uploaded.
//! - `bucket_copy` does the same for a copy of a diskless partition in another rack.
//! - `eviction` frees local segments early when the disk is short of space.
//! - `upload` copies a range of the log to the bucket.
//! - `attach` replaces the log with the remote records.
//! - `producers` loads the producer state that `upload` and `attach` need.
//! - `fork` detects a leader epoch in which the log and the bucket have different records.
//!
//! # Invariants
//!
//! - An upload stores the objects, then the manifest, then the checkpoint, and only then deletes
//!   local files.
//! - A deletion makes the log start offset durable, then commits the manifest, and only then
//!   deletes objects.
//! - Remote records are durable and below the last stable offset.

mod attach;
mod batch_headers;
mod bucket_copy;
mod election;
mod eviction;
mod follower;
mod fork;
mod leader;
mod producers;
mod reconcile;
mod takeover;
mod upload;

use tailwater_shards::{is_clock_trusted, wall_clock_ms};
use tailwater_storage::{
    CopyLag, EpochStart, LocalRetention, ReadError, RemoteSummary, StorageError, Timeline,
    UploadBacklog,
};
use tailwater_tiered::{Bucket, Manifest, RemoteError};

pub(crate) use self::eviction::EvictionState;
pub use self::follower::FollowerTiering;
pub use self::fork::batches_differ;
pub use self::leader::LeaderTiering;
pub use self::takeover::take_over;
use crate::{Partition, PartitionError};

/// The reason why a step of tiering failed. No records are lost, and the step can be repeated.
#[derive(Clone, Debug, thiserror::Error)]
pub enum TieringError {
    /// The replica is unavailable, its role has changed, or its log failed.
    #[error(transparent)]
    Partition(#[from] PartitionError),
    /// A request to the bucket failed.
    #[error(transparent)]
    Remote(#[from] RemoteError),
    /// The bucket lacks records that this replica no longer has locally.
    #[error(
        "the bucket lacks the records of manifest {expected}; check the --remote-storage URL, or \
         give them up with `tailwater topics trim` (if diskless: \
         unclean.leader.election.enable=true)"
    )]
    ManifestLost {
        /// The number of the manifest that the log has recorded.
        expected: u64,
    },
    /// Committed records of a diskless partition are missing from its journals. The controller
    /// records how far the journals reach (the *mark*), and the bucket's records end before that.
    #[error(
        "the bucket lacks the records from offset {found_end} up to {committed_end}; put the \
         journal objects back, or give them up with unclean.leader.election.enable=true"
    )]
    JournalLost {
        /// The offset after the last record in the bucket.
        found_end: i64,
        /// The end offset of the mark.
        committed_end: i64,
    },
    /// The manifest was removed with its topic, whose deletion this node has not seen.
    #[error("the bucket's metadata backup says that the topic has been deleted")]
    TopicDeleted,
    /// Another cluster has written to the partition's prefix.
    #[error("manifest {number} was written by another cluster: {reason}")]
    ForeignManifest {
        /// The manifest's number.
        number: u64,
        /// The evidence.
        reason: &'static str,
    },
    /// The manifest is that of a later leader, or of another copy of the cluster. Only the
    /// controller can tell which.
    #[error(
        "the bucket has records up to offset {remote_end} from leader epoch {remote_epoch}, which \
         do not match this log up to offset {log_end} in epoch {leader_epoch}"
    )]
    BucketConflict {
        /// This leader's epoch.
        leader_epoch: i32,
        /// The log end offset.
        log_end: i64,
        /// The epoch of the manifest's writer.
        remote_epoch: i32,
        /// The offset after the last remote record.
        remote_end: i64,
    },
    /// An elected replica has stopped waiting for the manifest.
    #[error("the bucket did not respond in time")]
    TimedOut,
    /// The manifest belongs to another leader epoch than the one that this replica knows.
    #[error("the bucket has no usable manifest of leader epoch {0}")]
    NoCurrentManifest(i32),
}

impl From<StorageError> for TieringError {
    fn from(error: StorageError) -> Self {
        Self::Partition(error.into())
    }
}

impl From<ReadError> for TieringError {
    fn from(error: ReadError) -> Self {
        Self::Partition(error.into())
    }
}

/// The remote part of a tiered partition. A follower's totals are those of the last manifest that
/// it read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RemoteStats {
    /// The size of the remote segments.
    pub bytes: u64,
    /// The number of remote segments.
    pub segments: u64,
    /// The local log start offset.
    pub local_log_start: i64,
    /// The offset after the last remote record, or the log start offset if there is none.
    pub end_offset: i64,
    /// On the leader, the size of the closed segments that wait for their upload.
    pub upload_lag_bytes: u64,
    /// On the leader, the time since the oldest of those segments was closed.
    pub upload_lag_ms: u64,
    /// Whether tiering has stopped because the manifest is lost or another cluster uses the bucket.
    pub is_conflicted: bool,
}

/// The tiering mode that a topic's configuration selects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TieringMode {
    /// Segments are uploaded, and local retention applies.
    Copy,
    /// Remote records stay until they expire, and nothing is uploaded.
    Retain,
    /// Remote records are deleted.
    Delete,
    /// The topic is compacted, so its manifest belongs to the snapshot task. It is not tiered, so
    /// records that are only remote are dropped, as in `Delete`.
    Compacted,
}

/// The leader epoch, role and timeline (the count of truncations) on which a decision was based.
/// They can change during any request to the bucket, so callers take the version before a request,
/// and call [`Partition::check_version`] after it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ReplicaVersion {
    leader_epoch: i32,
    is_leader: bool,
    timeline: Timeline,
}

impl Partition {
    /// Returns what is known of the remote records, or `None` if no manifest has been recorded.
    #[inline]
    pub fn remote_summary(&self) -> Option<RemoteSummary> {
        self.log().remote()
    }

    /// Returns the lowest offset that can be read from the local disk. It is at least the log start
    /// offset.
    #[inline]
    pub fn local_log_start(&self) -> i64 {
        self.log().local_log_start()
    }

    /// Returns each leader epoch from the log start offset on with its start offset, oldest first.
    pub fn leader_epochs(&self) -> Vec<EpochStart> {
        self.log().epochs()
    }

    /// Returns whether the partition is tiered or may still have remote records.
    ///
    /// A topic in the mode `Delete` counts even if this replica has recorded no manifest, because
    /// its leader must still look in the bucket for segments to delete.
    pub fn uses_tiering(&self) -> bool {
        self.topic().config.remote_storage_enable
            || self.tiering_mode() == TieringMode::Delete
            || self.remote_summary().is_some()
    }

    /// Returns the remote size and the upload lag, or `None` if the partition is not tiered.
    pub fn remote_stats(&self) -> Option<RemoteStats> {
        if !self.topic().config.remote_storage_enable && !self.log().has_remote_only_records() {
            return None;
        }

        let summary = self.remote_summary().unwrap_or_default();
        let end_offset = summary.end_offset.max(self.log_start());
        let uploads = self.is_leader() && self.tiering_mode() == TieringMode::Copy;
        let backlog = self.log().upload_backlog(end_offset).filter(|_| uploads);
        let due_ms = backlog.and_then(|backlog| self.upload_due_ms(backlog));
        let lag_ms = due_ms.map_or(0, |due_ms| wall_clock_ms().saturating_sub(due_ms));

        Some(RemoteStats {
            bytes: summary.bytes,
            segments: summary.segments,
            local_log_start: self.local_log_start(),
            end_offset,
            upload_lag_bytes: backlog.map_or(0, |backlog| backlog.bytes),
            upload_lag_ms: lag_ms.max(0).unsigned_abs(),
            is_conflicted: self.is_remote_conflicted.get(),
        })
    }

    /// Sets [`RemoteStats::is_conflicted`].
    pub fn set_remote_conflicted(&self, is_conflicted: bool) {
        self.is_remote_conflicted.set(is_conflicted);
    }

    /// Returns the value of the last [`Self::set_remote_conflicted`].
    pub fn is_remote_conflicted(&self) -> bool {
        self.is_remote_conflicted.get()
    }

    /// Closes the active segment of a tiered partition if it is old enough to be uploaded. Does not
    /// use the bucket.
    pub fn roll_for_upload(&self, bucket: &Bucket) {
        if self.tiering_mode() == TieringMode::Copy {
            let roll_ms = if self.is_diskless() {
                bucket.config().diskless_roll_ms()
            } else {
                bucket.config().roll_ms
            };
            let roll_ms = i64::try_from(roll_ms).unwrap_or(i64::MAX);
            self.log()
                .roll_for_upload(roll_ms, self.local_retention(), wall_clock_ms());
        }
    }

    /// Drops the records that are only remote, if this replica leads and the topic's configuration
    /// deletes them or has made the topic compacted. Does not use the bucket.
    ///
    /// # Errors
    /// Fails if the replica is unavailable.
    pub async fn drop_disabled_remote_records(&self) -> Result<(), TieringError> {
        self.check_available()?;
        let mode = self.tiering_mode();
        if self.is_leader() && matches!(mode, TieringMode::Delete | TieringMode::Compacted) {
            self.drop_remote_only_records().await?;
        }
        Ok(())
    }

    fn tiering_mode(&self) -> TieringMode {
        let topic = self.topic();
        let config = &topic.config;
        if config.compact {
            TieringMode::Compacted
        } else if config.remote_storage_enable && !config.remote_copy_disable {
            TieringMode::Copy
        } else if !config.remote_storage_enable && config.remote_delete_on_disable {
            TieringMode::Delete
        } else {
            TieringMode::Retain
        }
    }

    /// Returns since when the first segment of `backlog` has been due for its upload, in Unix ms,
    /// or `None` while the topic's `remote.copy.lag.*` delays it.
    fn upload_due_ms(&self, backlog: UploadBacklog) -> Option<i64> {
        let topic = self.topic();
        let lag = CopyLag {
            ms: topic.config.copy_lag_ms,
            bytes: topic.config.copy_lag_bytes,
        };
        self.log().upload_due_ms(backlog, lag, wall_clock_ms())
    }

    /// Returns the limits on the local segments. While uploads are paused there are none, and only
    /// an eviction deletes a local copy.
    fn local_retention(&self) -> LocalRetention {
        if self.tiering_mode() != TieringMode::Copy {
            return LocalRetention { ms: -1, bytes: -1 };
        }

        let topic = self.topic();
        LocalRetention {
            // A negative limit is never reached.
            ms: if is_clock_trusted() {
                topic.config.local_retention_ms
            } else {
                -1
            },
            bytes: topic.config.local_retention_bytes,
        }
    }

    /// Deletes the expired and the evicted local segments that the recorded manifest covers.
    async fn apply_local_retention(&self) -> Result<(), TieringError> {
        if self.is_tiered() {
            let retention = self.local_retention();
            self.log()
                .apply_local_retention(retention, wall_clock_ms())
                .await?;
        }
        Ok(())
    }

    /// Durably advances the log start offset to the local log start offset.
    async fn drop_remote_only_records(&self) -> Result<(), TieringError> {
        let log = self.log();
        let offset = self.local_log_start();
        if log.has_remote_only_records() {
            tracing::info!(
                partition = %self.name(),
                log_start = offset,
                "remote records were deleted; the log now starts at its first local segment"
            );
            log.advance_log_start(offset)?;
        }
        Ok(log.wait_log_start_durable(offset).await?)
    }

    fn version(&self) -> ReplicaVersion {
        ReplicaVersion {
            leader_epoch: self.leader_epoch(),
            is_leader: self.is_leader(),
            timeline: self.log().timeline(),
        }
    }

    /// Checks that the replica is available and still at `version`. The result holds until the next
    /// await.
    fn check_version(&self, version: ReplicaVersion) -> Result<(), PartitionError> {
        self.check_available()?;
        if self.version() == version {
            Ok(())
        } else {
            Err(PartitionError::WrongRole)
        }
    }
}

/// Returns the summary of a manifest all of whose records match the log.
fn summary_of(manifest: &Manifest) -> RemoteSummary {
    RemoteSummary {
        manifest: manifest.number,
        end_offset: manifest.end_offset(),
        bytes: manifest.bytes(),
        segments: manifest.segment_count(),
        max_timestamp: manifest.max_timestamp(),
    }
}

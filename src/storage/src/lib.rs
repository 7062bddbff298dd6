//! Storage engine: per-shard write-ahead log (WAL), segments, checkpoints and recovery.
//!
//! This crate owns every file in the data directory. It does not know about topic names, clients or
//! other replicas, and its append and read paths use only record batch headers.
//!
//! Startup has two phases. [`recover`] runs on shard 0, reads the data directory and makes the new
//! generation durable. [`Storage::start`] then runs on each shard with that shard's recovered
//! state. An append assigns offsets synchronously. The caller waits separately, by offset, until
//! the data is [written](Log::wait_written) or [durable](Log::wait_durable).
//!
//! # Terms
//!
//! - **WAL batch**: one WAL write that holds many appends (group commit).
//! - **LSN**: a byte position in a shard's WAL stream.
//! - **Extent**: consecutive record batches of one log within one WAL batch.
//! - **Bypass**: writing a large append directly to its segment. Its extent is *external*: the WAL
//!   only describes it.
//! - **Written**: survives a process crash. **Durable**: fsynced, so it also survives power loss.
//! - **Segment flush**: copying durable data from the WAL to segment files. Until then the data is
//!   *unflushed*.
//! - **Relocation**: copying a small unflushed extent to the head of the WAL so that an old WAL
//!   file can be freed.
//! - **Generation**: one run of the broker. A **seal** fixes the end LSN of a previous generation's
//!   WAL.
//! - **Checkpoint**: the stored state of a shard's logs. Recovery starts from it, and replays only
//!   the later part of the WAL.
//! - **Timeline**: a log's count of truncations, which tells old records from new ones at the same
//!   offset.
//!
//! # Invariants
//!
//! - Data acknowledged as durable is never overwritten in place. It is only copied elsewhere and
//!   then freed.
//! - No request is served before the WALs of previous generations are sealed.

mod background;
mod bypass;
mod checkpoint;
mod compaction;
mod config;
mod deletion;
mod deque;
mod dir_meta;
mod disk_budget;
mod disk_space;
mod encryption;
mod erasure;
mod error;
mod file_header;
mod full_wal_log;
#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub mod fuzzing;
#[cfg(test)]
mod golden;
mod ids;
mod log;
mod log_move;
mod offsets;
mod read_retry;
mod recovery;
mod replica;
mod replica_drop;
mod restore;
mod scratch;
mod segment;
mod segment_flush;
mod snapshot;
mod storage;
mod verify;
mod wal;

pub use config::{Compaction, LogConfig, StorageConfig};
pub use dir_meta::{CLUSTER_DIR_NAME, LOCK_NAME, SECURE_DIR_NAME, STAGING_DIR_NAME};
pub use disk_space::SpaceDemand;
pub use encryption::{check_keys, rotate_keys};
pub use error::{Corrupt, MetadataDecodeError, ReadError, StorageError};
pub use ids::{Generation, Timeline, TopicPartition, owner};
pub use log::{
    AbortedTransaction, Appended, BatchSummary, CheckpointScope, CompactionPause, CopyLag,
    Durability, EpochEnd, EpochStart, EvictableSegment, LastBatches, LocalRetention, LocalUsage,
    Log, LogObserver, Prefetch, ProducerPieces, Read, RecoveredProducers, RemoteSummary, ScanStep,
    TimestampHit, UploadBacklog,
};
pub use log_move::MovedLog;
pub use offsets::{DurableOffset, LogEndOffset, WrittenOffset};
pub use recovery::{
    MetadataReplay, Recovered, RecoveredShard, RecoveryReport, RecoveryTopicInfo, TornWrites,
    recover, recover_cluster_node,
};
pub use replica::{StoppedNode, is_standalone_directory, open_stopped_node};
pub use restore::{ClusterPlan, DirectoryState, RestoreIdentity, check_restore_target};
pub use scratch::{SCRATCH_PAGE_BYTES, ScratchPage, ScratchSpace};
pub use snapshot::{SnapshotReader, SnapshotWriter};
pub use storage::{Storage, WalPressure};
pub use tailwater_encryption::{MasterKey, MasterKeys};
pub use verify::{VerifyReport, verify, verify_directory, verify_known, verify_with_progress};
pub use wal::{AppendGroup, WalBatchTimes, WalWait};

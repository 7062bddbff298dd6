//! A partition replica on the thread that owns it: its log, role, high watermark and producer
//! state.
//!
//! The [`Partition`] decides what is committed. Its log is private, so every writer appends through
//! it, and then [waits](Partition::wait_committed) for an offset. Nothing here knows about
//! requests, connections, other partitions or other threads.
//!
//! Besides Kafka's replicated and tiered (KIP-405) partitions, there are two other kinds:
//!
//! - A *diskless* partition commits its records in object storage instead of on followers.
//! - A *mirror* copies a partition of another cluster.
//!
//! The writers are produce requests, coordinators and the task that fills a mirror.
//!
//! | To | Call |
//! |---|---|
//! | append as the leader | [`Partition::append_as_leader`], [`Partition::append_internal`], [`Partition::append_marker`] |
//! | wait for an acknowledgement | [`Partition::wait_committed`] |
//! | read | [`Partition::validate_fetch`], then [`Partition::try_read`] or [`Partition::read`] |
//! | look up or delete by offset | [`Partition::list_offset`], [`Partition::epoch_end`], [`Partition::delete_records`] |
//! | lead or follow in a cluster | [`Partition::apply_state`], [`Partition::record_follower_fetch`], [`Partition::isr_proposal`] |
//! | upload and delete segments of a tiered topic | [`LeaderTiering`], [`FollowerTiering`] |
//! | begin to lead a diskless partition | [`take_over`] |
//! | copy another log | [`Partition::append_as_follower`], [`Partition::truncate`] |
//!
//! ```
//! use std::rc::Rc;
//!
//! use bytes::Bytes;
//! use tailwater_partition::{Acks, Partition, PartitionError};
//! use tailwater_record::BatchHeader;
//!
//! /// Appends a batch, and returns its first offset once it is committed.
//! async fn write(partition: &Rc<Partition>, batch: Bytes) -> Result<i64, PartitionError> {
//!     let header = BatchHeader::parse(&batch).expect("a valid batch");
//!     let appended = partition.append_internal(batch, &header, header.max_timestamp)?;
//!     partition.wait_committed(appended.end_offset, Acks::Durable).await?;
//!     Ok(appended.base_offset)
//! }
//! ```
//!
//! # Invariants
//!
//! - Log start offset <= last stable offset <= high watermark <= log end offset. Only truncation
//!   lowers the high watermark.
//! - Consumers never see a record that acks=all would not acknowledge.

mod acks;
mod append;
mod batch_time;
mod commit_wait;
mod commit_waiters;
mod diskless;
mod diskless_mirror;
mod early_acks;
mod election;
mod error;
mod follower;
mod isr;
mod journal_marks;
mod leadership;
mod lease;
mod log_config;
mod mirror;
mod offsets;
mod partition;
mod producer_budget;
mod producer_state;
mod quorum_loss;
mod read;
mod recent_max;
mod remote;
mod remote_read;
mod remote_snapshot;
mod replica_context;
mod replica_fetch;
mod replication;
mod role;
mod table;
mod tail_snapshot;
mod watchers;

pub use acks::Acks;
pub use append::{AppendParams, AppendedBatch};
pub use batch_time::BatchTime;
pub use commit_wait::{CommitWait, FollowerAck};
pub use election::ReportProgress;
pub use error::{PartitionError, ProducerError};
pub use follower::Truncation;
pub use journal_marks::{MarkQueue, MarkStore};
pub use leadership::ReplicationStats;
pub use lease::Lease;
pub use log_config::log_config;
pub use offsets::{OffsetFound, OffsetSpec};
pub use partition::{
    HighWatermark, LastStableOffset, MoveBlocker, MovedPartition, Partition, PartitionStats,
};
pub use producer_budget::ProducerBudget;
pub use producer_state::{
    ActiveProducer, ProducerOwner, ProducerUsage, TxnVerification, VerificationGuard,
};
pub use read::{FetchPosition, FetchStart, Isolation, PartitionOffsets, ReadRange, Records};
pub use recent_max::RecentMax;
pub use remote::{
    FollowerTiering, LeaderTiering, RemoteStats, TieringError, batches_differ, take_over,
};
pub use remote_snapshot::RemoteSnapshot;
pub use replica_context::{PartitionQueue, PeerStatus, ReplicaContext};
pub use replication::{FollowedLeader, FollowerFetch, FollowerStatus};
pub use role::Role;
pub use table::PartitionTable;
pub use tail_snapshot::{TailRead, TailSnapshotCell};
pub use tailwater_storage::EpochEnd;

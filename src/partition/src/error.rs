//! The errors of partition operations. The broker maps them to Kafka's error codes.

use tailwater_codec::DecodeError;
use tailwater_storage::{ReadError, StorageError};

/// The reason why an operation on a partition failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PartitionError {
    /// The partition is not on this shard, or its topic was deleted.
    #[error("the partition does not exist")]
    NotFound,
    /// The replica's role does not allow the operation, or its log is being truncated or is moving
    /// to another shard.
    #[error("this replica cannot serve the request in its current role")]
    WrongRole,
    /// The named topic is read-only for a switchover.
    #[error("topic {0} is frozen")]
    Frozen(std::sync::Arc<str>),
    /// The log has reached `max.partition.bytes`, which has this value.
    #[error("the partition has reached its limit of {0} bytes")]
    Full(u64),
    /// The broker is shutting down.
    #[error("the broker is shutting down")]
    ShuttingDown,
    /// The records were not committed before the deadline. They may still be committed later.
    #[error("the records were not committed in time")]
    TimedOut,
    /// The ISR is smaller than `min.insync.replicas`, or the journal is full or stalled, so nothing
    /// was appended.
    #[error("the ISR is smaller than min.insync.replicas")]
    NotEnoughReplicas,
    /// The ISR became smaller than `min.insync.replicas` after the append, or the journal stalled.
    /// The records may still be committed later.
    #[error("the ISR became smaller than min.insync.replicas before the records were committed")]
    NotEnoughReplicasAfterAppend,
    /// The caller's leader epoch is below the partition's.
    #[error("leader epoch {got} is older than the current epoch {current}")]
    FencedLeaderEpoch {
        /// The caller's epoch.
        got: i32,
        /// The partition's epoch.
        current: i32,
    },
    /// The caller's leader epoch is above the partition's.
    #[error("leader epoch {got} is newer than the current epoch {current}")]
    UnknownLeaderEpoch {
        /// The caller's epoch.
        got: i32,
        /// The partition's epoch.
        current: i32,
    },
    /// The offset is outside the log.
    #[error("offset {offset} is outside the range {log_start} to {end}")]
    OffsetOutOfRange {
        /// The requested offset.
        offset: i64,
        /// The log start offset.
        log_start: i64,
        /// The highest offset that may be requested.
        end: i64,
    },
    /// A follower's fetch offset is below the local log start offset (KIP-405).
    #[error("the offset has moved to tiered storage")]
    OffsetMovedToTieredStorage {
        /// The log start offset.
        log_start: i64,
    },
    /// The offset is not committed on this replica yet, or its segment was deleted locally during
    /// the read.
    #[error("the high watermark has not caught up yet")]
    OffsetNotAvailable,
    /// The batch or marker does not fit its producer's state.
    #[error(transparent)]
    Producer(#[from] ProducerError),
    /// The batch is larger than storage can hold; the message gives the limit.
    #[error("{0}")]
    BatchTooLarge(String),
    /// A copied batch does not follow the end of the log; the message gives offsets and epochs.
    #[error("{0}")]
    OutOfOrderAppend(String),
    /// The log is offline, the disk is full, or a disk operation failed. The message may name
    /// files, so it is for logs and not for clients.
    #[error("{0}")]
    Storage(String),
    /// An in-memory broker is at its size limit. The message is for clients.
    #[error("{0}")]
    MemoryFull(String),
    /// The producer state in the checkpoint cannot be decoded.
    #[error("the stored producer state cannot be read: {0}")]
    CorruptProducerState(String),
}

/// A violation of the rules for idempotent and transactional producers (KIP-98, KIP-890).
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProducerError {
    /// The batch's sequence does not follow the producer's last one.
    #[error("sequence {got} of producer {producer_id} does not follow its last sequence {last}")]
    OutOfOrderSequence {
        /// The producer ID.
        producer_id: i64,
        /// The batch's base sequence.
        got: i32,
        /// The producer's last sequence, or -1 if it has none.
        last: i32,
    },
    /// The producer's state was evicted, and the batch may repeat one that is in the log.
    #[error(
        "the broker has evicted the state of producer {producer_id} for lack of memory, and cannot \
         tell whether it has stored this batch before; the batch was not appended now"
    )]
    Evicted {
        /// The producer ID.
        producer_id: i64,
    },
    /// The producer epoch is stale.
    #[error("epoch {got} of producer {producer_id} is stale; its current epoch is {current}")]
    InvalidEpoch {
        /// The producer ID.
        producer_id: i64,
        /// The epoch of the batch or marker.
        got: i16,
        /// The producer's current epoch.
        current: i16,
    },
    /// The producer has an open transaction, and the batch is not transactional.
    #[error("producer {producer_id} sent a non-transactional batch during a transaction")]
    NotTransactional {
        /// The producer ID.
        producer_id: i64,
    },
    /// The batch's transaction may have ended since the coordinator verified it. A retry is
    /// verified again.
    #[error("the batch must be verified with the transaction coordinator again")]
    VerificationExpired,
    /// The marker came from a coordinator with a stale epoch.
    #[error("coordinator epoch {got} is older than the current coordinator epoch {current}")]
    CoordinatorFenced {
        /// The marker's coordinator epoch.
        got: i32,
        /// The latest known coordinator epoch.
        current: i32,
    },
}

impl From<StorageError> for PartitionError {
    fn from(error: StorageError) -> Self {
        match error {
            StorageError::Dropped => Self::NotFound,
            StorageError::ShuttingDown => Self::ShuttingDown,
            StorageError::Truncating | StorageError::Moving => Self::WrongRole,
            StorageError::OutOfOrderAppend { .. } => Self::OutOfOrderAppend(error.to_string()),
            StorageError::OffsetOutOfRange {
                offset,
                log_start,
                end,
            } => Self::OffsetOutOfRange {
                offset,
                log_start,
                end,
            },
            StorageError::BatchTooLarge { .. } => Self::BatchTooLarge(error.to_string()),
            StorageError::MemoryFull { .. } => Self::MemoryFull(error.to_string()),
            StorageError::Io { .. }
            | StorageError::Locked { .. }
            | StorageError::Foreign { .. }
            | StorageError::MasterKey { .. }
            | StorageError::UnknownFeature { .. }
            | StorageError::Corrupt(_)
            | StorageError::MetadataUnreadable(_)
            | StorageError::DiskFull
            | StorageError::Offline(_) => Self::Storage(error.to_string()),
        }
    }
}

impl From<ReadError> for PartitionError {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::OffsetOutOfRange {
                offset,
                log_start,
                end,
            } => Self::OffsetOutOfRange {
                offset,
                log_start,
                end,
            },
            ReadError::NotLocal => Self::OffsetNotAvailable,
            ReadError::Dropped => Self::NotFound,
            ReadError::Truncated => Self::WrongRole,
            ReadError::Corrupt(_) | ReadError::Io { .. } => Self::Storage(error.to_string()),
        }
    }
}

impl From<DecodeError> for PartitionError {
    fn from(error: DecodeError) -> Self {
        Self::CorruptProducerState(error.to_string())
    }
}

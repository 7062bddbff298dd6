//! The broker's error type and its mapping to Kafka error codes.

use crate::ResponseBudget;
use tailwater_metadata::{MetadataError, SecurityError, error_code as code};
use tailwater_partition::{PartitionError, ProducerError};
use tailwater_storage::StorageError;
use tailwater_transaction::TransactionError;
use uuid::Uuid;

/// The reason why a call to another node has failed. The cluster crate makes these calls for the
/// broker and provides the error inside.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub struct PeerCallError(Box<dyn std::error::Error + Send + Sync>);

impl PeerCallError {
    /// Wraps the transport's error, and keeps its message.
    pub fn new(error: impl std::error::Error + Send + Sync + 'static) -> Self {
        Self(Box::new(error))
    }
}

/// The reason why a request, or a part of one, was rejected or failed.
///
/// `Display` gives the response's `error_message`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BrokerError {
    /// A metadata lookup or change failed, for example because the topic or partition does not
    /// exist.
    #[error(transparent)]
    Metadata(#[from] MetadataError),
    /// The topic with this ID was deleted, and another topic now has its name.
    #[error("The topic was deleted and created again. Refresh the metadata to get its new ID.")]
    InconsistentTopicId,
    /// The request lists a partition more than once.
    #[error("A partition appears more than once in the request.")]
    DuplicatePartition,
    /// The result does not fit in the request's [`ResponseBudget`].
    #[error("{}", ResponseBudget::EXCEEDED)]
    ResponseTooLarge,
    /// The API is known, but this version or use of it is unsupported.
    #[error("{0}")]
    UnsupportedVersion(String),
    /// Another shard or broker leads the partition.
    #[error(
        "This broker does not serve the partition. Refresh the metadata, and send the request to \
         the leader."
    )]
    NotLeaderOrFollower,
    /// The ISR is smaller than `min.insync.replicas`, so the batch was not appended.
    #[error("The partition has fewer in-sync replicas than min.insync.replicas.")]
    NotEnoughReplicas,
    /// The ISR became smaller than `min.insync.replicas` after the batch was appended.
    #[error(
        "The records were appended, but the partition has fewer in-sync replicas than \
         min.insync.replicas."
    )]
    NotEnoughReplicasAfterAppend,
    /// The caller's leader epoch is below the partition's.
    #[error(
        "The partition has leader epoch {current}, which is newer than the request's {got}. \
         Refresh the metadata, and retry."
    )]
    FencedLeaderEpoch {
        /// The caller's epoch.
        got: i32,
        /// The partition's epoch.
        current: i32,
    },
    /// The caller's leader epoch is above the partition's.
    #[error(
        "This broker knows only leader epoch {current}, not yet the request's {got}. Retry the \
         request."
    )]
    UnknownLeaderEpoch {
        /// The caller's epoch.
        got: i32,
        /// The partition's epoch.
        current: i32,
    },
    /// The offset is outside the partition's log.
    #[error("Offset {offset} is outside the log, which ranges from {log_start} to {end}.")]
    OffsetOutOfRange {
        /// The requested offset.
        offset: i64,
        /// The log start offset.
        log_start: i64,
        /// The highest offset that may be requested.
        end: i64,
    },
    /// This replica's high watermark has not caught up yet.
    #[error("The high watermark has not caught up yet. Retry the request.")]
    OffsetNotAvailable,
    /// A follower's fetch offset is below the local log start offset.
    #[error("The requested offset has moved to tiered storage.")]
    OffsetMovedToTieredStorage,
    /// A batch's CRC or framing is invalid; the message says where.
    #[error("{0}")]
    CorruptMessage(String),
    /// A batch is larger than `max.message.bytes`.
    #[error(
        "The record batch size in the append to {topic}-{partition} is {bytes} bytes which \
         exceeds the maximum configured value of {limit}."
    )]
    MessageTooLarge {
        /// The topic's name.
        topic: String,
        /// The partition's index.
        partition: i32,
        /// The batch's size.
        bytes: usize,
        /// The topic's `max.message.bytes`.
        limit: usize,
    },
    /// A batch is larger than storage can hold; the message gives the limit.
    #[error("{0}")]
    BatchTooLarge(String),
    /// A batch has timestamps outside the range that the topic allows.
    #[error("{0}")]
    InvalidTimestamp(String),
    /// A batch or record violates the record format; the message says how.
    #[error("{0}")]
    InvalidRecord(String),
    /// It is not known whether a batch's schema IDs are registered, for the given reason. The
    /// client retries.
    #[error("Unable to look up the schema IDs in the topic _schemas: {0}.")]
    SchemasUnavailable(&'static str),
    /// The message format does not support the requested operation.
    #[error("{0}")]
    UnsupportedForMessageFormat(String),
    /// The compression codec is unknown or not allowed in this request.
    #[error("{0}")]
    UnsupportedCompressionType(String),
    /// `acks` is not -1, 0 or 1.
    #[error("acks must be -1 (all), 0 or 1, not {acks}.")]
    InvalidRequiredAcks {
        /// The value given.
        acks: i16,
    },
    /// A batch or transaction marker does not fit its producer's state in the partition.
    #[error(transparent)]
    Producer(ProducerError),
    /// The batch's partition is not in the producer's transaction.
    #[error("Partition was not added to the transaction")]
    NotInTransaction,
    /// An error from the transaction coordinator.
    #[error("{0}")]
    Transaction(TransactionError),
    /// Another producer has taken over the transactional ID. Reported as INVALID_PRODUCER_EPOCH,
    /// which is the code that clients handle in a Produce response.
    #[error("{}", TransactionError::ProducerFenced)]
    FencedByCoordinator,
    /// The coordinator cannot currently verify that the partition is in the transaction. The client
    /// retries.
    #[error(
        "Unable to verify the partition has been added to the transaction. Underlying error: {0}"
    )]
    NotVerified(TransactionError),
    /// The principal is not authorized for the transactional ID, or a transactional batch came
    /// without one.
    #[error(
        "Authorization failed: the transactional ID is missing, or the ACLs do not allow its use."
    )]
    TransactionalIdDenied,
    /// The principal is not authorized for the topic, whether or not it exists.
    #[error("Authorization failed: the ACLs do not allow this operation on the topic.")]
    TopicDenied,
    /// The principal may not make this topic a group's dead-letter topic.
    #[error(
        "Setting the dead-letter topic needs permission to write {0} and to read the group's \
         topics."
    )]
    DeadLetterTopicDenied(String),
    /// The principal is not authorized for this cluster operation.
    #[error("Authorization failed: the ACLs do not allow this operation on the cluster.")]
    ClusterDenied,
    /// The principal is not authorized for the group.
    #[error("Authorization failed: the ACLs do not allow this operation on the group.")]
    GroupDenied,
    /// The request's timeout elapsed.
    #[error("The request did not complete within its timeout. It may still take effect.")]
    RequestTimedOut,
    /// The partition is offline, or a disk operation failed.
    #[error(
        "The partition is offline, or its storage has failed. The broker's log has the reason."
    )]
    Storage {
        /// The storage error, for logs.
        detail: String,
    },
    /// The bucket (the object store behind tiered storage) has records at the offsets that an
    /// append would use.
    #[error(
        "The bucket has records that this partition lacks, as after a start from disk snapshots. \
         See `tailwater cluster bucket --help` for how to resume writes."
    )]
    BehindBucket,
    /// The partition has reached `max.partition.bytes`, which has this value.
    #[error(
        "The partition has reached max.partition.bytes={0}. Raise the limit, delete records, or \
         wait for retention."
    )]
    PartitionFull(u64),
    /// An in-memory broker is at its size limit.
    #[error("{0}")]
    MemoryFull(String),
    /// The broker or the target shard is shutting down.
    #[error("The server is shutting down.")]
    ShuttingDown,
    /// The fetch session ID is not in the cache.
    #[error("Fetch session {id} does not exist, or was evicted. Start a new session.")]
    FetchSessionIdNotFound {
        /// The id given.
        id: i32,
    },
    /// The request's fetch session epoch is not the expected one.
    #[error("The fetch session expects epoch {expected}, not {got}. Start a new session.")]
    InvalidFetchSessionEpoch {
        /// The epoch given.
        got: i32,
        /// The epoch expected.
        expected: i32,
    },
    /// The fetch session was created with topic names and used with topic IDs, or vice versa.
    #[error("A fetch session cannot mix topic names and topic IDs. Start a new session.")]
    FetchSessionTopicId,
    /// A topic that was expected to exist is not in the metadata.
    #[error("topic {0} is not in the metadata")]
    TopicGone(Uuid),
}

impl BrokerError {
    /// Returns the message for logs. Unlike the message for clients, it includes storage details
    /// such as file names.
    pub fn log_message(&self) -> String {
        match self {
            Self::Storage { detail } => detail.clone(),
            other => other.to_string(),
        }
    }

    /// Returns the Kafka error code. The match is exhaustive so that every new variant must be
    /// mapped.
    pub fn code(&self) -> i16 {
        match self {
            Self::Metadata(error) => error.code(),
            Self::TopicGone(_) => code::UNKNOWN_TOPIC_OR_PARTITION,

            // Authorization, and invalid requests.
            Self::TopicDenied | Self::DeadLetterTopicDenied(_) => code::TOPIC_AUTHORIZATION_FAILED,
            Self::ClusterDenied => code::CLUSTER_AUTHORIZATION_FAILED,
            Self::GroupDenied => code::GROUP_AUTHORIZATION_FAILED,
            Self::TransactionalIdDenied => code::TRANSACTIONAL_ID_AUTHORIZATION_FAILED,
            Self::InconsistentTopicId => code::INCONSISTENT_TOPIC_ID,
            Self::DuplicatePartition => code::INVALID_REQUEST,
            Self::BehindBucket | Self::PartitionFull(_) | Self::ResponseTooLarge => {
                code::POLICY_VIOLATION
            }
            Self::UnsupportedVersion(_) => code::UNSUPPORTED_VERSION,

            // Leadership, replication and offsets.
            Self::NotLeaderOrFollower | Self::ShuttingDown => code::NOT_LEADER_OR_FOLLOWER,
            Self::NotEnoughReplicas => code::NOT_ENOUGH_REPLICAS,
            Self::NotEnoughReplicasAfterAppend => code::NOT_ENOUGH_REPLICAS_AFTER_APPEND,
            Self::FencedLeaderEpoch { .. } => code::FENCED_LEADER_EPOCH,
            Self::UnknownLeaderEpoch { .. } => code::UNKNOWN_LEADER_EPOCH,
            Self::OffsetOutOfRange { .. } => code::OFFSET_OUT_OF_RANGE,
            Self::OffsetNotAvailable => code::OFFSET_NOT_AVAILABLE,
            Self::OffsetMovedToTieredStorage => code::OFFSET_MOVED_TO_TIERED_STORAGE,

            // Produced batches.
            Self::CorruptMessage(_) => code::CORRUPT_MESSAGE,
            Self::MessageTooLarge { .. } | Self::BatchTooLarge(_) => code::MESSAGE_TOO_LARGE,
            Self::InvalidTimestamp(_) => code::INVALID_TIMESTAMP,
            Self::InvalidRecord(_) => code::INVALID_RECORD,
            Self::UnsupportedForMessageFormat(_) => code::UNSUPPORTED_FOR_MESSAGE_FORMAT,
            Self::UnsupportedCompressionType(_) => code::UNSUPPORTED_COMPRESSION_TYPE,
            Self::InvalidRequiredAcks { .. } => code::INVALID_REQUIRED_ACKS,

            // Idempotent and transactional producers.
            Self::Producer(error) => producer_error_code(*error),
            Self::NotInTransaction => code::INVALID_TXN_STATE,
            Self::Transaction(error) => error.code(),
            Self::FencedByCoordinator => code::INVALID_PRODUCER_EPOCH,
            // Producers retry after NOT_ENOUGH_REPLICAS, which is what these errors need.
            Self::NotVerified(_) | Self::SchemasUnavailable(_) => code::NOT_ENOUGH_REPLICAS,

            // Timeouts and resources.
            Self::RequestTimedOut => code::REQUEST_TIMED_OUT,
            Self::Storage { .. } | Self::MemoryFull(_) => code::KAFKA_STORAGE_ERROR,

            // Fetch sessions.
            Self::FetchSessionIdNotFound { .. } => code::FETCH_SESSION_ID_NOT_FOUND,
            Self::InvalidFetchSessionEpoch { .. } => code::INVALID_FETCH_SESSION_EPOCH,
            Self::FetchSessionTopicId => code::FETCH_SESSION_TOPIC_ID_ERROR,
        }
    }
}

fn producer_error_code(error: ProducerError) -> i16 {
    match error {
        ProducerError::OutOfOrderSequence { .. } => code::OUT_OF_ORDER_SEQUENCE_NUMBER,
        // Clients report this code to the application. After UNKNOWN_PRODUCER_ID or
        // OUT_OF_ORDER_SEQUENCE_NUMBER, the Java client and franz-go would send the batch again in
        // a new epoch, which would write the duplicate after all.
        ProducerError::Evicted { .. } => code::UNKNOWN_SERVER_ERROR,
        ProducerError::InvalidEpoch { .. } => code::INVALID_PRODUCER_EPOCH,
        ProducerError::NotTransactional { .. } => code::INVALID_TXN_STATE,
        ProducerError::VerificationExpired => code::NOT_ENOUGH_REPLICAS,
        ProducerError::CoordinatorFenced { .. } => code::TRANSACTION_COORDINATOR_FENCED,
    }
}

/// Returns the Kafka error code of a result: [`code::NONE`] for `Ok`.
pub fn code_of<T>(result: &Result<T, BrokerError>) -> i16 {
    match result {
        Ok(_) => code::NONE,
        Err(error) => error.code(),
    }
}

impl From<SecurityError> for BrokerError {
    fn from(error: SecurityError) -> Self {
        Self::Metadata(error.into())
    }
}

/// Maps a partition's error to the error that clients see.
impl From<PartitionError> for BrokerError {
    fn from(error: PartitionError) -> Self {
        match error {
            PartitionError::NotFound => MetadataError::UnknownTopicOrPartition.into(),
            PartitionError::Frozen(topic) => MetadataError::Frozen(topic).into(),
            PartitionError::Full(limit) => Self::PartitionFull(limit),
            PartitionError::WrongRole => Self::NotLeaderOrFollower,
            PartitionError::ShuttingDown => Self::ShuttingDown,
            PartitionError::TimedOut => Self::RequestTimedOut,
            PartitionError::NotEnoughReplicas => Self::NotEnoughReplicas,
            PartitionError::NotEnoughReplicasAfterAppend => Self::NotEnoughReplicasAfterAppend,
            PartitionError::FencedLeaderEpoch { got, current } => {
                Self::FencedLeaderEpoch { got, current }
            }
            PartitionError::UnknownLeaderEpoch { got, current } => {
                Self::UnknownLeaderEpoch { got, current }
            }
            PartitionError::OffsetOutOfRange {
                offset,
                log_start,
                end,
            } => Self::OffsetOutOfRange {
                offset,
                log_start,
                end,
            },
            PartitionError::OffsetNotAvailable => Self::OffsetNotAvailable,
            PartitionError::OffsetMovedToTieredStorage { .. } => Self::OffsetMovedToTieredStorage,
            PartitionError::Producer(error) => Self::Producer(error),
            PartitionError::BatchTooLarge(message) => Self::BatchTooLarge(message),
            PartitionError::OutOfOrderAppend(message) => Self::CorruptMessage(message),
            PartitionError::Storage(detail) => Self::Storage { detail },
            PartitionError::MemoryFull(message) => Self::MemoryFull(message),
            PartitionError::CorruptProducerState(detail) => {
                MetadataError::StoredMetadata(detail).into()
            }
        }
    }
}

impl From<StorageError> for BrokerError {
    fn from(error: StorageError) -> Self {
        PartitionError::from(error).into()
    }
}

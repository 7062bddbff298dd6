//! Produce handling: validates batches, sends them to their owning shards, and waits for `acks`.
//!
//! The server creates one [`Produce`] for each request, on the shard of the connection:
//!
//! 1. `validator` checks each batch, which needs no partition state.
//! 2. `transactional` has the coordinator confirm the partitions of transactional batches.
//! 3. `submit` sends each batch to the shard that owns its partition.
//! 4. `append` appends the batch there, after a wait in `append_queue` if the WAL is full.
//! 5. `delayed_produce` waits until the batch is as durable as `acks` demands.

mod append;
mod append_queue;
mod check;
mod check_budget;
mod delayed_produce;
mod diskless_quota;
mod part;
mod schema_check;
mod submit;
mod transactional;
mod validator;

use crate::BrokerError;
use crate::transaction::ProducerTransaction;
use std::time::Duration;
use tailwater_metadata::MetadataError;
use tailwater_partition::{Acks, PartitionError};
use tailwater_storage::WalBatchTimes;

/// The request-level parameters of a Produce request.
#[derive(Debug)]
pub struct ProduceParams {
    /// The wire value: -1 (all), 0 or 1. Any other value fails every partition.
    pub acks: i16,
    /// Whether zstd is allowed (Produce version 7 and above).
    pub zstd_allowed: bool,
    /// Whether internal topics may be written, which only Kafka's admin client may do.
    pub internal_allowed: bool,
    /// The transaction that the request's transactional batches belong to.
    pub transaction: Option<ProducerTransaction>,
    /// The longest wait for the acknowledgement.
    pub timeout: Duration,
    /// The user that sent the request. A partition evicts the largest holder's producers first.
    pub producer_owner: ProducerOwner,
}

impl ProduceParams {
    /// Creates the parameters of a non-transactional request from a current client.
    pub fn new(acks: i16, timeout: Duration) -> Self {
        Self {
            acks,
            zstd_allowed: true,
            internal_allowed: false,
            transaction: None,
            timeout,
            producer_owner: ProducerOwner::UNKNOWN,
        }
    }

    /// Returns the level that `acks` asks for, or `None` if its value is invalid.
    #[inline]
    fn required_acks(&self) -> Option<Acks> {
        match self.acks {
            0 => Some(Acks::None),
            1 => Some(Acks::Leader),
            -1 => Some(Acks::All),
            _ => None,
        }
    }
}

/// Monotonic timestamps of a produce's stages on the owning shard. All zero if nothing was
/// appended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ProduceTimes {
    /// When the batches were sent to another shard; 0 if they were appended locally.
    pub sent_ns: u64,
    /// When the owning shard received the batches.
    pub taken_ns: u64,
    /// When the batches were appended in memory.
    pub appended_ns: u64,
    /// The timings of the write to the WAL (write-ahead log) that the produce waited for; zeros if
    /// it did not wait.
    pub wal_batch: WalBatchTimes,
    /// When the slowest follower acknowledged the batches; 0 if none was slower than the local WAL.
    pub replicated_ns: u64,
    /// That follower's broker ID.
    pub slowest_follower: i32,
    /// Whether the produce also waited until the batches of a diskless partition were in the object
    /// store.
    pub awaited_journal: bool,
    /// When `acks` was satisfied on the owning shard.
    pub done_ns: u64,
}

/// The result of a successful append.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Produced {
    /// The offset of the batch's first record. For a duplicate, that of the original.
    pub base_offset: i64,
    /// The broker's time when the topic says `LogAppendTime`, else -1.
    pub log_append_time_ms: i64,
    /// The partition's log start offset.
    pub log_start_offset: i64,
}

/// The error details for a rejected batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProduceRejection {
    /// The error of the whole batch.
    pub error: BrokerError,
    /// The response's `error_message`; `None` means null.
    pub message: Option<String>,
    /// The invalid records: index in the batch, and message.
    pub record_errors: Vec<(i32, Option<String>)>,
    /// The partition's log start offset, or -1 if unknown.
    pub log_start_offset: i64,
}

impl From<BrokerError> for Box<ProduceRejection> {
    fn from(error: BrokerError) -> Self {
        // Kafka sends a message only for record-level errors. Also send a message for the errors
        // that Kafka does not have. Their code alone would not tell the user which cluster, bucket
        // or limit is meant.
        let needs_message = matches!(
            error,
            BrokerError::Metadata(
                MetadataError::Mirrored { .. }
                    | MetadataError::Frozen(_)
                    | MetadataError::ReadOnlyBroker(_)
            ) | BrokerError::MemoryFull(_)
                | BrokerError::BehindBucket
                | BrokerError::PartitionFull(_)
                | BrokerError::SchemasUnavailable(_)
        );
        Self::new(ProduceRejection {
            message: needs_message.then(|| error.to_string()),
            error,
            record_errors: Vec::new(),
            log_start_offset: -1,
        })
    }
}

impl From<PartitionError> for Box<ProduceRejection> {
    fn from(error: PartitionError) -> Self {
        BrokerError::from(error).into()
    }
}

/// The produce result of one partition.
pub type PartOutcome = Result<Produced, Box<ProduceRejection>>;

pub(crate) use append::ShardAppend;
pub(crate) use append_queue::AppendQueue;
pub(crate) use diskless_quota::DisklessQuota;
pub use part::PartitionBatch;
pub use submit::Produce;
pub use tailwater_partition::ProducerOwner;

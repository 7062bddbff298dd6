//! Produce: check, hand over to the owners, wait for what `acks` promises.

mod append;
mod check;
mod check_budget;
mod part;
mod submit;

mod transactional;

use crate::BrokerError;
use crate::transaction::ProducerTransaction;
use std::time::Duration;
use tailwater_storage::CommitTimes;

/// What a Produce request says of all its batches.
#[derive(Debug)]
pub struct ProduceTerms {
    /// As on the wire: -1 (all), 0 or 1; anything else is refused for each partition.
    pub acks: i16,
    /// zstd may be used: Produce from version 7 on.
    pub zstd_allowed: bool,
    /// Topics of the broker's own may be written to: to Kafka's own administrative client alone.
    pub internal_allowed: bool,
    /// The transaction that its transactional batches belong to.
    pub transaction: Option<ProducerTransaction>,
    /// How long the acknowledgement may take.
    pub timeout: Duration,
}

impl ProduceTerms {
    /// Those of a current client outside a transaction.
    pub fn new(acks: i16, timeout: Duration) -> Self {
        Self {
            acks,
            zstd_allowed: true,
            internal_allowed: false,
            transaction: None,
            timeout,
        }
    }
}

/// When batches passed each step at their owner, on the monotonic clock. Zeros where nothing was appended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ProduceTimes {
    /// They were sent to another shard; 0 if they stayed here.
    pub sent_ns: u64,
    /// The owner took them.
    pub taken_ns: u64,
    /// They were appended in memory.
    pub appended_ns: u64,
    /// The commit that they waited for; zeros if they waited for none.
    pub commit: CommitTimes,
    /// What `acks` promises held at the owner.
    pub done_ns: u64,
}

/// Where a batch went.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Produced {
    /// The offset of its first record. A duplicate has that of the first append.
    pub base_offset: i64,
    /// The broker's time when the topic says `LogAppendTime`, else -1.
    pub log_append_time_ms: i64,
    /// The partition's first offset.
    pub log_start_offset: i64,
}

/// Why a batch was refused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProduceRefusal {
    /// The error of the whole batch.
    pub error: BrokerError,
    /// The `error_message` of the answer; `None` is null.
    pub message: Option<String>,
    /// Records to blame: index in the batch and sentence.
    pub record_errors: Vec<(i32, Option<String>)>,
    /// The partition's first offset, -1 when not known.
    pub log_start_offset: i64,
}

impl From<BrokerError> for Box<ProduceRefusal> {
    /// As Kafka answers it: without a sentence, which it sends for single records only. A shadow names
    /// its source.
    fn from(error: BrokerError) -> Self {
        Self::new(ProduceRefusal {
            message: matches!(error, BrokerError::Shadowed { .. }).then(|| error.to_string()),
            error,
            record_errors: Vec::new(),
            log_start_offset: -1,
        })
    }
}

/// What became of the batch for one partition.
pub type PartOutcome = Result<Produced, Box<ProduceRefusal>>;

pub(crate) use append::Share;
pub(crate) use part::InTransaction;
pub use submit::Produce;

//! Transaction coordinator errors and their Kafka error codes.

use tailwater_coordinator::{CoordinatorError, MemoryLimitExceeded};
use thiserror::Error;

/// An error returned by the transaction coordinator.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum TransactionError {
    /// The coordinator is still loading its log.
    #[error("The coordinator is loading and hence can't process requests.")]
    CoordinatorLoadInProgress,
    /// The coordinator's log cannot be written now.
    #[error("The coordinator is not available.")]
    CoordinatorNotAvailable,
    /// The transactional ID belongs to another coordinator.
    #[error("This is not the correct coordinator.")]
    NotCoordinator,
    /// The request has an empty transactional ID.
    #[error("The transactional id is empty.")]
    InvalidRequest,
    /// The transactional ID is unknown or assigned to another producer ID.
    #[error(
        "The producer attempted to use a producer id which is not currently assigned to its \
         transactional id."
    )]
    InvalidProducerIdMapping,
    /// A newer producer has registered with the same transactional ID.
    #[error(
        "There is a newer producer with the same transactionalId which fences the current one."
    )]
    ProducerFenced,
    /// The markers of the previous transaction are still being written.
    #[error(
        "The producer attempted to update a transaction while another concurrent operation on the \
         same transaction was ongoing."
    )]
    ConcurrentTransactions,
    /// The operation is not allowed in the transaction's current state.
    #[error("The producer attempted a transactional operation in an invalid state.")]
    InvalidTxnState,
    /// The timeout is not positive, or exceeds `transaction.max.timeout.ms`.
    #[error(
        "The transaction timeout is larger than the maximum value allowed by the broker (as \
         configured by transaction.max.timeout.ms)."
    )]
    InvalidTransactionTimeout,
    /// The transactional ID was never used, or has expired.
    #[error("The transactionalId could not be found.")]
    TransactionalIdNotFound,
    /// The partition is not part of the transaction, so the transaction must be aborted.
    #[error(
        "The server encountered an error with the transaction. The client can abort the \
         transaction to continue using this transactional ID."
    )]
    TransactionAbortable,
    /// A memory or size limit of the coordinator has been reached.
    #[error("The transaction coordinator has reached its memory limit.")]
    LimitReached,
}

impl TransactionError {
    /// Returns the Kafka error code.
    pub const fn code(self) -> i16 {
        match self {
            Self::CoordinatorLoadInProgress => 14,
            Self::CoordinatorNotAvailable => 15,
            Self::NotCoordinator => 16,
            Self::InvalidRequest => 42,
            Self::LimitReached => 44,
            Self::InvalidTxnState => 48,
            Self::InvalidProducerIdMapping => 49,
            Self::InvalidTransactionTimeout => 50,
            Self::ConcurrentTransactions => 51,
            Self::ProducerFenced => 90,
            Self::TransactionalIdNotFound => 105,
            Self::TransactionAbortable => 120,
        }
    }
}

impl From<CoordinatorError> for TransactionError {
    fn from(error: CoordinatorError) -> Self {
        match error {
            CoordinatorError::Loading => Self::CoordinatorLoadInProgress,
            CoordinatorError::NotAvailable | CoordinatorError::TooLarge => {
                Self::CoordinatorNotAvailable
            }
            CoordinatorError::ResponseTooLarge => Self::LimitReached,
            CoordinatorError::NotCoordinator => Self::NotCoordinator,
        }
    }
}

impl From<MemoryLimitExceeded> for TransactionError {
    fn from(_: MemoryLimitExceeded) -> Self {
        Self::LimitReached
    }
}

//! Transaction coordinator errors and their Kafka error codes.

use tailwater_coordinator::{CoordinatorError, MemoryLimitExceeded};
use thiserror::Error;

/// An error returned by the transaction coordinator.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum TransactionError {
    /// The coordinator is still loading its log.
    #[error("The coordinator is still loading its state. Retry the request.")]
    CoordinatorLoadInProgress,
    /// The coordinator's log cannot be written now.
    #[error("The coordinator cannot write its log at present. Retry the request.")]
    CoordinatorNotAvailable,
    /// The transactional ID belongs to another coordinator.
    #[error("Another broker is the coordinator. Find the coordinator again, and retry there.")]
    NotCoordinator,
    /// The request has an empty transactional ID.
    #[error("The transactional id is empty.")]
    InvalidRequest,
    /// The transactional ID is unknown or assigned to another producer ID.
    #[error(
        "The transactional ID has expired, or belongs to another producer ID. Create a new \
         producer."
    )]
    InvalidProducerIdMapping,
    /// A newer producer has registered with the same transactional ID.
    #[error("Another producer has taken over this transactional ID. Close this one.")]
    ProducerFenced,
    /// The markers of the previous transaction are still being written.
    #[error("The previous transaction is still being completed. Retry the request.")]
    ConcurrentTransactions,
    /// The operation is not allowed in the transaction's current state.
    #[error("The transaction's current state does not allow this operation.")]
    InvalidTxnState,
    /// The timeout is not positive, or exceeds `transaction.max.timeout.ms`.
    #[error(
        "The transaction timeout must be positive, and at most the broker's \
         transaction.max.timeout.ms."
    )]
    InvalidTransactionTimeout,
    /// The transactional ID was never used, or has expired.
    #[error("The transactional ID was never used, or has expired.")]
    TransactionalIdNotFound,
    /// The partition is not part of the transaction, so the transaction must be aborted.
    #[error(
        "The partition is not part of the transaction. Abort the transaction, and begin a new one."
    )]
    TransactionAbortable,
    /// A memory or size limit of the coordinator has been reached.
    #[error(
        "The transaction coordinator has no memory left for this user. Keep fewer transactions \
         open; an administrator can list them with `tailwater users usage`."
    )]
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

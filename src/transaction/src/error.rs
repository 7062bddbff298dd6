//! What the coordinator refuses, with Kafka's codes.

use tailwater_coordinator::{NoRoom, Trouble};
use thiserror::Error;

/// A refusal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum TransactionError {
    /// The machine's log is being read.
    #[error("The coordinator is loading and hence can't process requests.")]
    CoordinatorLoadInProgress,
    /// Nothing can be written now.
    #[error("The coordinator is not available.")]
    CoordinatorNotAvailable,
    /// The transactional id belongs to another coordinator.
    #[error("This is not the correct coordinator.")]
    NotCoordinator,
    /// The request contradicts itself.
    #[error("The transactional id is empty.")]
    InvalidRequest,
    /// Another producer has the transactional id, or nobody.
    #[error(
        "The producer attempted to use a producer id which is not currently assigned to its transactional id."
    )]
    InvalidProducerIdMapping,
    /// A newer producer with the same transactional id has come.
    #[error(
        "There is a newer producer with the same transactionalId which fences the current one."
    )]
    ProducerFenced,
    /// The last transaction has not ended everywhere.
    #[error(
        "The producer attempted to update a transaction while another concurrent operation on the same transaction was ongoing."
    )]
    ConcurrentTransactions,
    /// The transaction is not where this can be done with it.
    #[error("The producer attempted a transactional operation in an invalid state.")]
    InvalidTxnState,
    /// The timeout is 0, less, or more than `transaction.max.timeout.ms`.
    #[error(
        "The transaction timeout is larger than the maximum value allowed by the broker (as configured by transaction.max.timeout.ms)."
    )]
    InvalidTransactionTimeout,
    /// The transactional id was never used, or has expired.
    #[error("The transactionalId could not be found.")]
    TransactionalIdNotFound,
    /// The partition does not belong to the transaction: it can only be aborted.
    #[error(
        "The server encountered an error with the transaction. The client can abort the transaction to continue using this transactional ID."
    )]
    TransactionAbortable,
    /// The coordinator has as many transactional ids as its memory may hold.
    #[error("The coordinator has as many transactional ids as its memory may hold.")]
    LimitReached,
}

impl TransactionError {
    /// Kafka's error code.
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

impl From<Trouble> for TransactionError {
    fn from(trouble: Trouble) -> Self {
        match trouble {
            Trouble::Loading => Self::CoordinatorLoadInProgress,
            Trouble::NotAvailable | Trouble::TooLarge => Self::CoordinatorNotAvailable,
            Trouble::ResponseTooLarge => Self::LimitReached,
            Trouble::NotCoordinator => Self::NotCoordinator,
        }
    }
}

impl From<NoRoom> for TransactionError {
    fn from(_: NoRoom) -> Self {
        Self::LimitReached
    }
}

//! The transaction coordinator: a deterministic state machine that tracks transactional IDs, their
//! producers and the partitions of their transactions.
//!
//! [`TransactionCoordinatorShard`] responds to EndTxn as soon as the decision is in its log, and
//! delegates writing the markers to the broker ([`TxnMarkerRequest`]). Until the markers are
//! written, other requests for the transactional ID are deferred for a limited time and then resume
//! automatically, so clients do not need to retry.
//!
//! Records use Kafka's `__transaction_state` format, so Kafka's tools can read them. Sources:
//! KIP-98 (transactions), KIP-360 (producer recovery), KIP-890 (`transaction.version` 2: an epoch
//! bump with every commit or abort).

mod coordinator;
mod end_txn;
mod error;
mod init_producer_id;
mod metadata;
mod records;
mod request;
#[cfg(test)]
mod tests;

pub use coordinator::{
    DEFER_TIMEOUT, DEFERRED_REQUESTS_MAX, EvictedId, TransactionCoordinatorShard,
};
pub use error::TransactionError;
pub use metadata::State;
pub use request::{
    AddPartitions, Added, Described, EndRequest, Filters, Init, Listed, Partitions, Reply, Request,
    TransactionConfig, TxnMarkerRequest,
};

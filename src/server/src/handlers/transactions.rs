//! Helpers shared by the handlers of the transaction APIs: they choose the error code that a
//! client's request version understands, and convert lists of partitions.

use std::sync::Arc;

use tailwater_broker::transaction::{Partitions, TransactionError};
use tailwater_metadata::error_code::{INVALID_PRODUCER_EPOCH, INVALID_PRODUCER_ID_MAPPING};
use tailwater_wire::messages::TopicName;

use super::common::topic_name;

/// The first EndTxn version that supports TRANSACTION_ABORTABLE. librdkafka does not know that
/// error and treats INVALID_TXN_STATE as fatal, so older versions get an error code that makes
/// librdkafka abort the transaction.
const ABORTABLE_FROM: i16 = 4;

/// Returns the transaction version implied by an AddPartitionsToTxn or EndTxn version. From version
/// 5, produce requests add their own partitions, and every EndTxn bumps the producer epoch
/// (KIP-890).
pub(super) fn transaction_version(version: i16) -> i16 {
    if version > 4 { 2 } else { 0 }
}

/// Returns the Kafka error code for `version`. Versions before `fenced_from` do not support
/// PRODUCER_FENCED.
pub(super) fn code(error: TransactionError, version: i16, fenced_from: i16) -> i16 {
    match error {
        TransactionError::ProducerFenced if version < fenced_from => INVALID_PRODUCER_EPOCH,
        TransactionError::TransactionAbortable if version < ABORTABLE_FROM => {
            INVALID_PRODUCER_ID_MAPPING
        }
        error => error.code(),
    }
}

/// Converts a request's partitions to the coordinator's representation.
pub(super) fn partitions_of<'a>(
    topics: impl Iterator<Item = (&'a TopicName, &'a Vec<i32>)>,
) -> Partitions {
    let mut partitions = Partitions::new();
    for (name, indexes) in topics.filter(|(_, indexes)| !indexes.is_empty()) {
        let all = partitions.entry(Arc::from(&***name)).or_default();
        all.extend(indexes);
    }
    partitions
}

/// Converts the coordinator's partitions for a response.
pub(super) fn listed(partitions: Partitions) -> impl Iterator<Item = (TopicName, Vec<i32>)> {
    let topics = partitions.into_iter();
    topics.map(|(name, indexes)| (topic_name(&name), indexes.into_iter().collect()))
}

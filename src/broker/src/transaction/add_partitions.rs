//! Confirms with the coordinator that partitions belong to a transaction before their batches are appended (KIP-890).
//!
//! With `transaction.version` 2, the first produce adds the partition implicitly. Older clients must have added it
//! already, which is only verified. Either way the batches get the transaction's number, with which a partition detects
//! batches that arrive after their transaction has ended.

use std::rc::Rc;
use std::sync::Arc;

use tailwater_partition::Partition;
use tailwater_shards::mutant::{self, Mutant};
use tailwater_storage::TopicPartition;
use tailwater_transaction::{
    AddPartitions, Added, Partitions, Request, TransactionCoordinatorShard, TransactionError,
};

use super::{added, commits_after};
use crate::BrokerError;
use crate::broker::BrokerShard;
use crate::coordinator::{call_local, call_parked, coordinator_of};
use crate::routing::Routing;

/// The transaction that a Produce request names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProducerTransaction {
    /// The transactional id.
    pub id: Arc<str>,
    /// Whether the request adds its partitions to the transaction implicitly (Produce version 12 and above).
    pub adds: bool,
    /// Whether the client understands TRANSACTION_ABORTABLE (Produce version 11 and above).
    pub can_abort: bool,
}

/// Adds `partitions` to the transaction or verifies them; `tps` are the same partitions by topic ID. The batches may be
/// appended once this returns.
pub(crate) async fn add_or_verify_partitions(
    broker: &Rc<BrokerShard>,
    transaction: &ProducerTransaction,
    producer: (i64, i16),
    partitions: Partitions,
    tps: &[TopicPartition],
) -> Result<Added, BrokerError> {
    let add = AddPartitions {
        id: transaction.id.clone(),
        producer_id: producer.0,
        epoch: producer.1,
        version: if transaction.adds { 2 } else { 0 },
        partitions,
    };
    let request = match transaction.adds {
        true => Request::Add(add),
        false => Request::Verify(add),
    };
    let result = call_coordinator(broker, &transaction.id, tps, request).await;
    result.map_err(|error| to_produce_error(error, transaction))
}

async fn call_coordinator(
    broker: &Rc<BrokerShard>,
    id: &str,
    tps: &[TopicPartition],
    request: Request,
) -> Result<Added, TransactionError> {
    let (partition, owner) = coordinator_of::<TransactionCoordinatorShard>(broker, id)?;
    if owner != broker.shard {
        // Forward to the coordinator's shard even if the request came on a shard's own port, because clients send
        // batches to the partition leader, not to the coordinator.
        return added(
            call_parked::<TransactionCoordinatorShard>(
                broker,
                Routing::AnyShard,
                id,
                request,
                || {},
            )
            .await?,
        );
    }
    // The wait can be skipped only if no batch can be committed without the coordinator's record.
    let skips_wait = |coordinator: &Partition| {
        let partitions = broker.partitions.borrow();
        tps.iter()
            .all(|tp| commits_after(&partitions, coordinator, *tp))
            || mutant::is(Mutant::AppendedBeforeAddPartitions)
    };
    added(call_local::<TransactionCoordinatorShard>(broker, partition, request, skips_wait).await?)
}

/// Maps a coordinator error to one that clients handle correctly in a Produce response.
fn to_produce_error(error: TransactionError, transaction: &ProducerTransaction) -> BrokerError {
    match error {
        TransactionError::ProducerFenced => BrokerError::FencedByCoordinator,
        TransactionError::CoordinatorLoadInProgress
        | TransactionError::CoordinatorNotAvailable
        | TransactionError::NotCoordinator => BrokerError::NotVerified(error),
        TransactionError::ConcurrentTransactions if !transaction.adds => {
            BrokerError::NotVerified(error)
        }
        error => BrokerError::Transaction(error),
    }
}

/// Returns the error for a partition that is not in the producer's transaction.
pub(crate) fn not_in_transaction(transaction: &ProducerTransaction) -> BrokerError {
    if transaction.can_abort {
        return BrokerError::Transaction(TransactionError::TransactionAbortable);
    }
    BrokerError::NotInTransaction
}

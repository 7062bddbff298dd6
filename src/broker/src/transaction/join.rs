//! Confirms with the coordinator that partitions belong to a transaction before their batches are appended (KIP-890).
//!
//! With `transaction.version` 2, the first produce adds the partition implicitly. Older clients must have added it
//! already, which is only verified. Either way the batches get the transaction's number, with which a partition detects
//! batches that arrive after their transaction has ended.

use std::rc::Rc;
use std::sync::Arc;

use tailwater_coordinator::Trouble;
use tailwater_shards::ShardId;
use tailwater_shards::planted::{self, Planted};
use tailwater_transaction::{
    AddPartitions, Added, Partitions, Request, TransactionError, Transactions,
};

use super::added;
use crate::BrokerError;
use crate::broker::Inner;
use crate::coordinator::{ask_here, ask_parked, coordinator_of};
use crate::reach::Reach;
use crate::until::Until;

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

/// Adds `partitions` to the transaction or verifies them; `owners` are the shards that own them. The batches may be
/// appended once this returns.
pub(crate) async fn join(
    broker: &Rc<Inner>,
    transaction: &ProducerTransaction,
    producer: (i64, i16),
    partitions: Partitions,
    owners: &[ShardId],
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
    let asked = ask(broker, &transaction.id, owners, request).await;
    asked.map_err(|error| told(error, transaction))
}

async fn ask(
    broker: &Rc<Inner>,
    id: &str,
    owners: &[ShardId],
    request: Request,
) -> Result<Added, TransactionError> {
    let (partition, owner) = coordinator_of::<Transactions>(broker, id)?;
    if owner != broker.shard {
        // Forward even from a shard's own port: clients send batches to the partition leader, not to the coordinator.
        return added(ask_parked::<Transactions>(broker, Reach::All, id, request, || {}).await?);
    }
    let (reply, durable) = ask_here::<Transactions>(broker, partition, request).await?;
    let durable = planted::twist(Planted::AppendedBeforeJoined, durable, |_| None);
    // No wait is needed if all partitions are on the coordinator's shard: the batches follow its record in the same
    // WAL.
    if let Some(durable) = durable
        && owners.iter().any(|other| *other != owner)
    {
        let runtime = broker.transactions.find(partition);
        let runtime = runtime.ok_or(Trouble::NotCoordinator)?;
        let durable = Until::durable(broker, runtime.partition().position(durable)).await;
        durable.map_err(|_| TransactionError::CoordinatorNotAvailable)?;
    }
    added(reply)
}

/// Maps a coordinator error to one that clients handle correctly in a Produce response.
fn told(error: TransactionError, transaction: &ProducerTransaction) -> BrokerError {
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
pub(crate) fn not_joined(transaction: &ProducerTransaction) -> BrokerError {
    if transaction.can_abort {
        return BrokerError::Transaction(TransactionError::TransactionAbortable);
    }
    let sentence = "Partition was not added to the transaction".to_owned();
    BrokerError::InvalidTxnState(sentence)
}

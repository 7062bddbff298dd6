//! How batches of a transaction come to their partitions: the coordinator says first that the partitions belong
//! to it.
//!
//! Clients of `transaction.version` 2 leave it to their first produce to add a partition; for others it has to
//! belong to the transaction already (KIP-890). Either way the batches get the transaction's number, by which a
//! partition knows one that comes when its transaction has ended.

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

/// The transaction that a produce belongs to, as its client says.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProducerTransaction {
    /// The transactional id.
    pub id: Arc<str>,
    /// The version adds its partitions itself: Produce from 12 on.
    pub adds: bool,
    /// The client knows an error by which it can abort the transaction and go on: Produce from 11 on.
    pub can_abort: bool,
}

/// Asks the coordinator about partitions that a produce has batches for. `owners` have them. When this returns,
/// the batches may be appended.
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
        // Whichever port the batches came to: a client does not ask the coordinator for them.
        return added(ask_parked::<Transactions>(broker, Reach::All, id, request, || {}).await?);
    }
    let (reply, durable) = ask_here::<Transactions>(broker, partition, request).await?;
    let durable = planted::twist(Planted::AppendedBeforeJoined, durable, |_| None);
    // On the coordinator's own shard the batches lie behind its record in the same write-ahead log.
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

/// What a producer is told of the coordinator's refusal: it may know no other error, or take it for another.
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

/// What a producer is told of a partition that does not belong to its transaction.
pub(crate) fn not_joined(transaction: &ProducerTransaction) -> BrokerError {
    if transaction.can_abort {
        return BrokerError::Transaction(TransactionError::TransactionAbortable);
    }
    let sentence = "Partition was not added to the transaction".to_owned();
    BrokerError::InvalidTxnState(sentence)
}

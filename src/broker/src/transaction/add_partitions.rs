//! Confirms with the coordinator that partitions belong to a transaction before their batches are
//! appended (KIP-890).
//!
//! With `transaction.version` 2, the first produce adds the partition implicitly. Older clients
//! must have added it already, which is only verified. Either way the batches get a
//! [`VerificationGuard`], with which a partition detects batches that arrive after their
//! transaction has ended.
//!
//! Produce and TxnOffsetCommit call [`add_or_verify_partitions`]. A [`Mutant`] is a deliberate bug
//! that only tests enable, to prove that they detect it.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tailwater_coordinator::ProducerIdAndEpoch;
use tailwater_partition::{Partition, VerificationGuard};
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::{now, sleep};
use tailwater_storage::TopicPartition;
use tailwater_transaction::{
    AddPartitions, Added, DEFER_TIMEOUT, Partitions, Request, TransactionCoordinatorShard,
    TransactionError,
};

use super::{Attempt, added, commits_after};
use crate::BrokerError;
use crate::broker::BrokerShard;
use crate::coordinator::{CoordinatorLocation, call_local, call_parked, coordinator_of, leader_of};
use crate::cross_shard::{CallKind, scatter_gather};
use crate::routing::Routing;

/// How long a request to another broker's coordinator is retried while that coordinator completes
/// the previous transaction.
const REMOTE_RETRY_MAX: Duration = DEFER_TIMEOUT;
/// The pause between those retries.
const REMOTE_RETRY_PAUSE: Duration = Duration::from_millis(10);

/// The result of adding or verifying partitions.
pub(crate) struct Verified {
    /// The partitions that are not in the transaction.
    pub(crate) missing: Partitions,
    /// The guard to append the batches of the other partitions with.
    pub(crate) guard: VerificationGuard,
}

/// The transaction that a Produce request names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProducerTransaction {
    /// The transactional id.
    pub id: Arc<str>,
    /// Whether the request adds its partitions to the transaction implicitly (Produce version 12
    /// and above).
    pub adds: bool,
    /// Whether the client understands TRANSACTION_ABORTABLE (Produce version 11 and above).
    pub can_abort: bool,
}

/// Adds `partitions` to the transaction or verifies them; `tps` are the same partitions by topic
/// ID. The batches may be appended once this returns.
pub(crate) async fn add_or_verify_partitions(
    broker: &Rc<BrokerShard>,
    transaction: &ProducerTransaction,
    producer: ProducerIdAndEpoch,
    partitions: Partitions,
    tps: &[TopicPartition],
) -> Result<Verified, BrokerError> {
    let add = AddPartitions {
        id: transaction.id.clone(),
        producer_id: producer.id,
        epoch: producer.epoch,
        // The client's `transaction.version`.
        version: if transaction.adds { 2 } else { 0 },
        partitions,
    };

    // Take the guard before asking the coordinator, so that it covers any transaction end from now
    // on.
    let leader = leader_of::<TransactionCoordinatorShard>(broker, &transaction.id);
    let guard = VerificationGuard {
        taken_ns: now().as_nanos(),
        // A standalone broker has no `leader`. With the highest epoch, no marker can
        // appear to come from a later coordinator.
        coordinator_epoch: leader.map_or(i32::MAX, |leader| leader.epoch),
    };

    // The coordinator is on another broker, or else on one of this broker's shards.
    let missing = match leader {
        Some(leader) if leader.broker_id != broker.broker_id() => {
            let verify_only = !transaction.adds;
            Box::pin(call_remote_coordinator(
                broker,
                leader.broker_id,
                add,
                verify_only,
                tps,
            ))
            .await
        }
        _ => {
            let request = if transaction.adds {
                Request::Add(add)
            } else {
                Request::Verify(add)
            };
            let result = call_coordinator(broker, &transaction.id, tps, request).await;
            result.map(|added| added.missing)
        }
    };

    let missing = missing.map_err(|error| to_produce_error(error, transaction))?;
    Ok(Verified { missing, guard })
}

/// Calls the coordinator on broker `leader`, unless the transaction is open in all of `tps`
/// already. Returns the partitions that are not in the transaction.
async fn call_remote_coordinator(
    broker: &Rc<BrokerShard>,
    leader: i32,
    add: AddPartitions,
    verify_only: bool,
    tps: &[TopicPartition],
) -> Result<Partitions, TransactionError> {
    if is_open_in_all(broker, add.producer_id, add.epoch, tps).await {
        return Ok(Partitions::new());
    }

    let channel = broker.transaction_channel.get();
    let channel = channel.ok_or(TransactionError::CoordinatorNotAvailable)?;

    // Retry while the coordinator is still completing the producer's previous transaction.
    let mut attempt = Attempt::First;
    let deadline = now() + REMOTE_RETRY_MAX;
    loop {
        let call = channel.add_partitions(leader, attempt, add.clone(), verify_only);
        match call.await {
            Err(TransactionError::ConcurrentTransactions) if now() < deadline => {}
            result => return result,
        }
        attempt = Attempt::Retry;
        sleep(REMOTE_RETRY_PAUSE).await;
    }
}

/// Returns whether the producer has an open transaction in every partition of `tps`.
async fn is_open_in_all(
    broker: &Rc<BrokerShard>,
    producer_id: i64,
    epoch: i16,
    tps: &[TopicPartition],
) -> bool {
    let routed = tps.iter().map(|tp| Ok((broker.owner(*tp), *tp)));
    let results = scatter_gather(routed, async |owner, tps: Vec<_>| {
        let check = async move |broker: &Rc<BrokerShard>| {
            let partitions = broker.partitions.borrow();
            let is_open = |tp| {
                let partition = partitions.find(tp)?;
                Ok(partition.has_open_transaction(producer_id, epoch))
            };
            tps.into_iter().map(is_open).collect()
        };
        Ok::<_, BrokerError>(broker.invoke_on(owner, CallKind::Internal, check).await?)
    })
    .await;

    results.iter().all(|result| *result == Ok(true))
}

/// Calls a coordinator of this broker.
async fn call_coordinator(
    broker: &Rc<BrokerShard>,
    id: &str,
    tps: &[TopicPartition],
    request: Request,
) -> Result<Added, TransactionError> {
    let CoordinatorLocation { partition, owner } =
        coordinator_of::<TransactionCoordinatorShard>(broker, id)?;
    if owner != broker.shard {
        // Forward to the coordinator's shard even if the request came on a shard's own port,
        // because clients send batches to the partition leader, not to the coordinator.
        let reply = call_parked::<TransactionCoordinatorShard>(
            broker,
            Routing::AnyShard,
            id,
            request,
            None,
            || {},
        )
        .await?;
        return added(reply);
    }

    // The batches normally wait until the coordinator has committed the record that adds their
    // partitions. Skip that wait if all partitions share this shard's write-ahead log with the
    // coordinator. That log becomes durable in order, so no batch can be committed before the
    // coordinator's record.
    let skips_wait = |coordinator: &Partition| {
        let partitions = broker.partitions.borrow();
        tps.iter()
            .all(|tp| commits_after(&partitions, coordinator, *tp))
            || mutant::is_injected(Mutant::AppendedBeforeAddPartitions)
    };
    let reply =
        call_local::<TransactionCoordinatorShard>(broker, partition, request, skips_wait).await?;
    added(reply)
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

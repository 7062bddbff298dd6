//! Adds the partitions of transactional batches to their transaction, or verifies that they are in
//! it, before anything is appended (KIP-890). This happens while the produce is submitted, so that
//! the producer's next request is ordered after it.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use tailwater_partition::TxnVerification;
use tailwater_shards::wall_clock_ms;
use tailwater_transaction::{Partitions, TransactionError};

use super::append::ShardAppend;
use super::part::{PendingBatch, ProducePartition};
use crate::broker::BrokerShard;
use crate::cross_shard::CallKind;
use crate::transaction::{ProducerTransaction, add_or_verify_partitions, not_in_transaction};
use crate::{BrokerError, Parts};

/// Asks the transaction coordinator to add or verify the partitions of all transactional batches,
/// and fails the batches that it rejects.
pub(super) async fn add_or_verify_first(
    broker: &Rc<BrokerShard>,
    transaction: Option<&ProducerTransaction>,
    all: &mut ShardAppend,
) {
    let Some(transaction) = transaction else {
        // As in Kafka, a transactional batch without a transactional ID fails the whole request.
        return all.reject(|_| Some(BrokerError::TransactionalIdDenied));
    };

    // All transactional batches must come from the same producer.
    let producer_of = PendingBatch::transactional_producer;
    let producers: BTreeSet<_> = all.open().filter_map(producer_of).collect();
    let producer = match producers.first() {
        Some(producer) if producers.len() == 1 => *producer,
        _ => {
            let error = BrokerError::Transaction(TransactionError::InvalidProducerIdMapping);
            return all.reject(|_| Some(error.clone()));
        }
    };

    // Collect the partitions: by topic name for the coordinator, and by topic ID for this broker.
    let image = broker.image();
    let mut partitions = Partitions::new();
    let mut tps = Parts::new();
    for part in all.open().filter(|part| producer_of(part).is_some()) {
        if let Some(topic) = image.topic_by_id(part.tp.topic) {
            let indexes = partitions.entry(topic.name.clone()).or_default();
            indexes.insert(part.tp.partition);
        }
        tps.push(part.tp);
    }

    let requested_ms = wall_clock_ms();
    let added =
        match add_or_verify_partitions(broker, transaction, producer, partitions, &tps).await {
            Ok(added) => added,
            Err(error) => {
                if matches!(error, BrokerError::NotVerified(_)) {
                    expect_retries(broker, all).await;
                }
                return all.reject(|part| producer_of(part).map(|_| error.clone()));
            }
        };

    // Reject the batches whose partitions are not part of the transaction.
    all.reject(|part| {
        let missing = added.missing.get(&image.topic_by_id(part.tp.topic)?.name)?;
        let is_missing = producer_of(part).is_some() && missing.contains(&part.tp.partition);
        is_missing.then(|| not_in_transaction(transaction))
    });

    // Attach the confirmation to the others. Their partitions check it when they append.
    let verification = TxnVerification {
        guard: added.guard,
        requested_ms,
        // With implicit adds (`transaction.version` 2), every transaction has a new
        // producer epoch, so its sequence numbers begin at 0.
        begins_at_zero: transaction.adds,
    };
    for part in &mut all.parts {
        if let ProducePartition::Open(part) = part {
            part.transaction = producer_of(part).map(|_| verification);
        }
    }
}

/// Tells the partitions that the transactional batches will be retried. A partition that does not
/// know the producer yet would otherwise accept the producer's next batch first.
async fn expect_retries(broker: &Rc<BrokerShard>, all: &ShardAppend) {
    let _route = broker.router.route(|| all.open_partitions()).await;
    let mut by_owner: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for part in all.open() {
        if part.transactional_producer().is_some()
            && let Ok(batch) = &part.batch
        {
            by_owner
                .entry(broker.owner(part.tp))
                .or_default()
                .push((part.tp, batch.header));
        }
    }

    for (owner, headers) in by_owner {
        let expect = async move |broker: &Rc<BrokerShard>| {
            for (tp, header) in headers {
                if let Ok(partition) = broker.partitions.borrow().find(tp) {
                    partition.expect_retry(&header);
                }
            }
        };
        // A shard that has stopped appends nothing more.
        let _ = broker.invoke_on(owner, CallKind::Internal, expect).await;
    }
}

//! Sends ISR proposals to the controller (KIP-497): one request at a time, for all partitions that
//! have a proposal.
//!
//! A leader that wants to shrink or expand its ISR stores the new ISR as its *proposal*, and joins
//! a queue. Each shard of a cluster node drains its queue in [`run`].
//!
//! An error response does not withdraw a proposal, because an earlier request that timed out may
//! still be committed. The partition keeps the proposal until it gets a state with a higher
//! partition epoch. Until then its high watermark also waits for the proposed members.

use std::rc::Rc;

use tailwater_metadata::cluster_request::{AlterPartitionRequest, IsrChange};
use tailwater_metadata::{MetadataError, PartitionState};
use tailwater_partition::Partition;
use tailwater_shards::sleep;
use tailwater_shards::sync::Semaphore;
use tailwater_shards::{Counter, count, count_many};

use super::{CONTROLLER_BACKOFF, REQUEST_PARTITIONS_MAX};
use crate::BrokerError;
use crate::broker::BrokerShard;

/// Sends the queued proposals and applies the results. Never returns.
pub(super) async fn run(broker: Rc<BrokerShard>) {
    let queue = &broker.replica_manager.context.isr_proposals;
    // Use a separate limit, so that ISR changes do not wait behind admin requests.
    let limit = Semaphore::new(1);
    let mut backoff = CONTROLLER_BACKOFF;
    loop {
        // Take the queued partitions that still have a proposal.
        let proposal = |tp| {
            let partition = broker.replica(tp)?;
            let change = partition.isr_proposal()?;
            Some((partition, change))
        };
        let queued = queue.take(REQUEST_PARTITIONS_MAX).await;
        let (mut partitions, changes): (Vec<_>, Vec<_>) =
            queued.into_iter().filter_map(proposal).unzip();
        if changes.is_empty() {
            continue;
        }

        // Send the request, and keep in `partitions` only those to retry. A partition without a
        // result is retried too.
        match send(&broker, &limit, changes).await {
            Ok(results) => {
                let mut results = results.into_iter();
                partitions.retain(|partition| {
                    results
                        .next()
                        .is_none_or(|result| needs_retry(partition, result))
                });
            }
            Err(error) => {
                count_many(Counter::IsrUpdateFailures, partitions.len() as u64);
                tracing::debug!(
                    %error,
                    partitions = partitions.len(),
                    "AlterPartition failed; retrying"
                );
            }
        }

        for partition in &partitions {
            queue.push(partition.tp());
        }
        if partitions.is_empty() {
            backoff.reset();
        } else {
            sleep(backoff.next_delay()).await;
        }
    }
}

/// Sends one AlterPartition request. Returns the result of each change, in order.
async fn send(
    broker: &BrokerShard,
    limit: &Semaphore,
    changes: Vec<IsrChange>,
) -> Result<Vec<Result<PartitionState, MetadataError>>, BrokerError> {
    let request = AlterPartitionRequest {
        broker_id: broker.broker_id(),
        broker_epoch: broker.broker_epoch(),
        changes,
    };
    Ok(broker.send_to_controller_within(limit, request).await??)
}

/// Applies one partition's result. Returns whether its proposal must be sent again.
fn needs_retry(partition: &Partition, result: Result<PartitionState, MetadataError>) -> bool {
    let error = match result {
        Ok(state) => {
            tracing::debug!(partition = %partition.name(), isr = ?state.isr, "ISR changed");
            partition.apply_committed_isr(&state);
            return false;
        }
        Err(error) => error,
    };

    count(Counter::IsrUpdateFailures);
    tracing::debug!(partition = %partition.name(), %error, "ISR change rejected");

    // Do not retry after these errors. They mean that the controller has a newer state, which will
    // arrive with the metadata.
    !matches!(
        error,
        MetadataError::IneligibleReplica
            | MetadataError::FencedLeaderEpoch
            | MetadataError::InvalidUpdateVersion
            | MetadataError::UnknownTopicId
            | MetadataError::UnknownTopicOrPartition
    )
}

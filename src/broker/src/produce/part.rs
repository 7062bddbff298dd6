//! The state of one partition within a Produce request.

use super::check::ValidatedBatch;
use super::{PartOutcome, ProduceRejection};
use bytes::Bytes;
use tailwater_coordinator::ProducerIdAndEpoch;
use tailwater_metadata::TopicTarget;
use tailwater_partition::TxnVerification;
use tailwater_shards::ShardId;
use tailwater_storage::TopicPartition;

/// One partition of a produce: first its batch, then replaced in place by its result.
#[derive(Debug)]
pub(super) enum ProducePartition {
    /// The batch is waiting to be appended.
    Open(PendingBatch),
    /// The batch was sent to its owning shard, which will return the result.
    Remote,
    /// The batch was appended or rejected. An append may be acknowledged only after the wait for
    /// `acks` completes.
    Done(PartOutcome),
}

/// A record batch and the partition that it is for.
pub struct PartitionBatch {
    /// The topic.
    pub topic: TopicTarget,
    /// The partition index.
    pub partition: i32,
    /// The encoded record batch.
    pub batch: Bytes,
}

/// A batch that its owning shard has not processed yet.
#[derive(Debug)]
pub(super) struct PendingBatch {
    pub(super) owner: ShardId,
    pub(super) tp: TopicPartition,
    /// Set for a transactional batch once the coordinator has confirmed that the partition is in
    /// the transaction.
    pub(super) transaction: Option<TxnVerification>,
    /// The validated batch, or its rejection, to which the owning shard adds the log start offset.
    pub(super) batch: Result<ValidatedBatch, Box<ProduceRejection>>,
}

impl ProducePartition {
    pub(super) fn open(&self) -> Option<&PendingBatch> {
        match self {
            ProducePartition::Open(open) => Some(open),
            ProducePartition::Remote | ProducePartition::Done(_) => None,
        }
    }
}

impl PendingBatch {
    pub(super) fn bytes(&self) -> usize {
        self.batch.as_ref().map_or(0, |valid| valid.batch.len())
    }

    /// Returns the producer ID and epoch if the batch is transactional.
    pub(super) fn transactional_producer(&self) -> Option<ProducerIdAndEpoch> {
        let header = &self.batch.as_ref().ok()?.header;
        let is_transactional = header.attributes.is_transactional();
        is_transactional.then_some(ProducerIdAndEpoch::new(
            header.producer_id,
            header.producer_epoch,
        ))
    }
}

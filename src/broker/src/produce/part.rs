//! What a produce has for one partition: a batch, which becomes its outcome where it stands.

use super::check::Checked;
use super::{PartOutcome, ProduceRefusal};
use tailwater_shards::ShardId;
use tailwater_storage::TopicPartition;

/// See the module.
#[derive(Debug)]
pub(super) enum Part {
    /// On its way to the log.
    Open(OpenPart),
    /// In a share that this owner has, which brings the outcome back.
    Away(ShardId),
    /// Appended or refused. An append is acknowledged only when its share's wait is over.
    Done(PartOutcome),
}

/// A part that its owner has yet to take.
#[derive(Debug)]
pub(super) struct OpenPart {
    pub(super) owner: ShardId,
    pub(super) tp: TopicPartition,
    /// Of a transactional batch: the coordinator has said that the partition belongs to its transaction.
    pub(super) transaction: Option<InTransaction>,
    /// The batch; or its refusal, to which the owner adds the log start.
    pub(super) batch: Result<Checked, Box<ProduceRefusal>>,
}

/// The transaction of a batch.
#[derive(Clone, Copy, Debug)]
pub(crate) struct InTransaction {
    /// Its number.
    pub(crate) token: u64,
    /// When its coordinator was asked, in Unix ms: it had not ended then.
    pub(crate) asked_ms: i64,
    /// Its client's epoch rises with each end, so that its sequences begin at 0.
    pub(crate) begins_at_zero: bool,
}

impl Part {
    pub(super) fn open(&self) -> Option<&OpenPart> {
        match self {
            Part::Open(open) => Some(open),
            Part::Away(_) | Part::Done(_) => None,
        }
    }
}

impl OpenPart {
    /// Producer id and epoch, if the batch is transactional.
    pub(super) fn transactional_producer(&self) -> Option<(i64, i16)> {
        let header = &self.batch.as_ref().ok()?.header;
        let is_one = header.attributes.is_transactional();
        is_one.then_some((header.producer_id, header.producer_epoch))
    }
}

//! The coordinator's handling of InitProducerId for a transactional ID.
//!
//! A new producer sends it to take over the transactional ID, which fences the previous producer. A
//! running producer sends it with its current ID and epoch (`expected`), to get a new epoch after
//! an error (KIP-360). In both cases [`TransactionCoordinatorShard::init`] first aborts any open
//! transaction, and then bumps the epoch. When the 16-bit epoch is *exhausted*, the producer gets a
//! new producer ID instead.

use tailwater_coordinator::{ProducerIdAndEpoch, StepContext};
use tailwater_record::{NO_PRODUCER_EPOCH, NO_PRODUCER_ID};

use crate::coordinator::{CoordinatorResult, TransactionCoordinatorShard, TxnEntry};
use crate::error::TransactionError;
use crate::metadata::{COORDINATOR_TXN_VERSION, NextProducer, State, TransactionMetadata};
use crate::request::Init;

impl TransactionCoordinatorShard {
    /// Returns the producer ID and epoch to use. Returns `None` if an open transaction is being
    /// aborted first; the request must then be resubmitted.
    pub(crate) fn init(
        &mut self,
        outcome: &mut CoordinatorResult,
        inputs: &StepContext,
        init: &Init,
    ) -> Option<Result<ProducerIdAndEpoch, TransactionError>> {
        if init.id.is_empty() {
            return Some(Err(TransactionError::InvalidRequest));
        }
        if init.timeout_ms <= 0 || init.timeout_ms > self.config.timeout_max_ms {
            return Some(Err(TransactionError::InvalidTransactionTimeout));
        }

        let Some(entry) = self.ids.get(&init.id) else {
            return Some(Ok(self.create(outcome, inputs, init)));
        };
        let metadata = &entry.metadata;
        if !may_initialize(metadata, init.expected) {
            return Some(Err(TransactionError::ProducerFenced));
        }

        // Abort the open transaction first. The abort bumps the epoch, which fences the previous
        // producer.
        if metadata.state == State::Ongoing {
            // If the abort uses up the last epoch, a new producer ID follows. Otherwise the
            // producer keeps its ID.
            let next_id = if TransactionMetadata::is_exhausted(metadata.epoch) {
                init.new_producer_id
            } else {
                NO_PRODUCER_ID
            };

            // `false` selects an abort instead of a commit.
            self.decide(
                outcome,
                inputs,
                &init.id,
                false,
                COORDINATOR_TXN_VERSION,
                next_id,
            );
            return None;
        }

        let next = match next_producer(metadata, init) {
            Ok(next) => next,
            Err(error) => return Some(Err(error)),
        };
        self.change(outcome, &init.id, |metadata| {
            metadata.begin(next, init.timeout_ms, inputs.wall_ms);
            metadata.owner = inputs.payer.clone().map(|payer| payer.principal);
        });
        Some(Ok(ProducerIdAndEpoch::new(next.producer_id, next.epoch)))
    }

    /// Registers a new transactional ID.
    fn create(
        &mut self,
        outcome: &mut CoordinatorResult,
        inputs: &StepContext,
        init: &Init,
    ) -> ProducerIdAndEpoch {
        let metadata = TransactionMetadata {
            owner: inputs.payer.clone().map(|payer| payer.principal),
            ..TransactionMetadata::new(init.new_producer_id, init.timeout_ms)
        };
        let producer = NextProducer {
            producer_id: init.new_producer_id,
            epoch: 0,
            last_epoch: NO_PRODUCER_EPOCH,
        };
        self.insert(&init.id, TxnEntry::new(metadata));
        self.change(outcome, &init.id, |metadata| {
            metadata.begin(producer, init.timeout_ms, inputs.wall_ms);
        });
        ProducerIdAndEpoch::new(init.new_producer_id, 0)
    }
}

/// Returns whether the requester may use the transactional ID. A new producer (`None`) always may.
/// A recovering one must have the current producer ID, or the previous ID if it retries a request
/// that exhausted the epochs.
fn may_initialize(metadata: &TransactionMetadata, expected: Option<ProducerIdAndEpoch>) -> bool {
    expected.is_none_or(|producer| {
        producer.id == metadata.producer_id
            || (producer.id == metadata.previous_id
                && TransactionMetadata::is_exhausted(producer.epoch))
    })
}

/// Returns the producer ID and epoch that follow an InitProducerId request (KIP-360).
fn next_producer(
    metadata: &TransactionMetadata,
    init: &Init,
) -> Result<NextProducer, TransactionError> {
    let producer_id = metadata.producer_id;
    let epoch = metadata.epoch;
    let last_epoch = metadata.last_epoch;
    let is_current_or_last = |expected: i16| expected == epoch || expected == last_epoch;
    let expected = init.expected.map(|producer| producer.epoch);

    // A producer that has run out of epochs gets a new producer ID.
    if TransactionMetadata::is_exhausted(epoch) && expected.is_none_or(is_current_or_last) {
        return Ok(NextProducer {
            producer_id: init.new_producer_id,
            epoch: 0,
            last_epoch: if expected.is_some() {
                epoch
            } else {
                NO_PRODUCER_EPOCH
            },
        });
    }

    match expected {
        // A new producer takes over the transactional ID.
        None => Ok(NextProducer {
            producer_id,
            epoch: epoch + 1,
            last_epoch: NO_PRODUCER_EPOCH,
        }),
        // The current producer bumps its epoch.
        Some(expected) if expected == epoch => Ok(NextProducer {
            producer_id,
            epoch: epoch + 1,
            last_epoch: epoch,
        }),
        // The current producer retries a request whose response was lost.
        Some(expected) if expected == last_epoch => Ok(NextProducer {
            producer_id,
            epoch,
            last_epoch,
        }),
        Some(_) => Err(TransactionError::ProducerFenced),
    }
}

//! The coordinator's handling of EndTxn, with which a producer commits or aborts its transaction.
//!
//! [`TransactionCoordinatorShard::end`] either records the decision and requests the markers, or
//! recognizes the request as a retry and repeats the original response.
//!
//! With `transaction.version` 2 (KIP-890), every commit or abort bumps the producer epoch. If a
//! producer commits in epoch 5, the coordinator moves to epoch 6. Another EndTxn with epoch 5 is
//! then a retry, while one with epoch 6 is about the next transaction. The outcome depends on the
//! state, and on whether the request has the current or the previous epoch:
//!
//! | state | commit, current | abort, current | commit, previous | abort, previous |
//! |---|---|---|---|---|
//! | Ongoing | commits | aborts | fenced | fenced |
//! | Empty | invalid | aborts | fenced | fenced |
//! | CompleteCommit | invalid | aborts | retry | invalid |
//! | CompleteAbort | invalid | aborts | invalid | retry |
//!
//! An abort without an open transaction writes no markers, and only bumps the epoch.
//! `PrepareCommit` and `PrepareAbort` never occur here, because the caller defers requests until
//! the markers are written.
//!
//! With older versions, the epoch does not change. A request is then a retry if the last
//! transaction completed with the same result.

use tailwater_coordinator::{ProducerIdAndEpoch, StepContext};
use tailwater_record::{NO_PRODUCER_EPOCH, NO_PRODUCER_ID};

use crate::coordinator::{CoordinatorResult, TransactionCoordinatorShard, check_producer};
use crate::error::TransactionError;
use crate::metadata::{EPOCH_BUMP_MIN_VERSION, State, TransactionMetadata};
use crate::request::EndRequest;

/// The producer ID and epoch returned to clients below `transaction.version` 2. Both are -1, and
/// the client keeps its current ones.
const UNCHANGED_PRODUCER: ProducerIdAndEpoch =
    ProducerIdAndEpoch::new(NO_PRODUCER_ID, NO_PRODUCER_EPOCH);

impl TransactionCoordinatorShard {
    /// Commits or aborts a transaction, and returns the producer ID and epoch that the client uses
    /// next. The record and the request for markers are added to `outcome`.
    pub(crate) fn end(
        &mut self,
        outcome: &mut CoordinatorResult,
        inputs: &StepContext,
        end: &EndRequest,
    ) -> Result<ProducerIdAndEpoch, TransactionError> {
        if end.id.is_empty() {
            return Err(TransactionError::InvalidRequest);
        }
        let entry = self.ids.get(&end.id);
        let metadata = &entry
            .ok_or(TransactionError::InvalidProducerIdMapping)?
            .metadata;

        // A retry changes nothing, and gets the same response as the original request.
        let bumps_epoch = end.version >= EPOCH_BUMP_MIN_VERSION;
        let is_retry = if bumps_epoch {
            is_retry(metadata, end)?
        } else {
            check_producer(metadata, end.producer_id, end.epoch)?;
            is_retry_without_epoch_bump(metadata.state, end.commits)?
        };
        if is_retry {
            let current = ProducerIdAndEpoch::new(metadata.producer_id, metadata.epoch);
            return Ok(if bumps_epoch {
                current
            } else {
                UNCHANGED_PRODUCER
            });
        }

        // Choose the producer ID for the next transaction. A producer that has run out of epochs
        // continues with a new ID. Any other producer keeps its ID.
        let next_id = if bumps_epoch && TransactionMetadata::is_exhausted(metadata.epoch) {
            end.new_producer_id
        } else {
            NO_PRODUCER_ID
        };
        let epoch = metadata.epoch;
        let producer_id = metadata.producer_id;
        self.decide(outcome, inputs, &end.id, end.commits, end.version, next_id);

        // A new producer ID starts at epoch 0, and a kept one continues in the next epoch.
        if !bumps_epoch {
            Ok(UNCHANGED_PRODUCER)
        } else if next_id >= 0 {
            Ok(ProducerIdAndEpoch::new(next_id, 0))
        } else {
            Ok(ProducerIdAndEpoch::new(producer_id, epoch + 1))
        }
    }
}

/// Returns whether an EndTxn below `transaction.version` 2 is a retry, or an error if the state
/// does not allow it.
fn is_retry_without_epoch_bump(state: State, commits: bool) -> Result<bool, TransactionError> {
    match (state, commits) {
        (State::Ongoing, _) => Ok(false),
        (State::CompleteCommit, true) | (State::CompleteAbort, false) => Ok(true),
        _ => Err(TransactionError::InvalidTxnState),
    }
}

/// Returns whether an EndTxn with `transaction.version` 2 is a retry, following the table in the
/// module documentation.
fn is_retry(metadata: &TransactionMetadata, end: &EndRequest) -> Result<bool, TransactionError> {
    let has_ended = matches!(metadata.state, State::CompleteAbort | State::CompleteCommit);

    // If the original request used the last epoch, the producer got a new ID in epoch 0. The retry
    // then still has the previous ID and its last epoch.
    let has_previous_id =
        metadata.previous_id == end.producer_id && end.epoch == i16::MAX - 1 && metadata.epoch == 0;
    let is_retry_epoch =
        has_ended && (has_previous_id || i32::from(metadata.epoch) == i32::from(end.epoch) + 1);

    if !has_previous_id && metadata.producer_id != end.producer_id {
        return Err(TransactionError::InvalidProducerIdMapping);
    }
    if !is_retry_epoch && metadata.epoch != end.epoch {
        return Err(TransactionError::ProducerFenced);
    }

    match (metadata.state, end.commits) {
        (State::Ongoing, _) => Ok(false),
        (State::CompleteCommit, true) | (State::CompleteAbort, false) if is_retry_epoch => Ok(true),
        // An abort in the current epoch is valid even without an open transaction.
        (_, false) if !is_retry_epoch => Ok(false),
        _ => Err(TransactionError::InvalidTxnState),
    }
}

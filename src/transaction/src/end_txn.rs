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
//! | CompleteAbort | invalid | aborts | fenced | retry |
//!
//! A commit in the previous epoch finds `CompleteAbort` if the coordinator has aborted the
//! transaction, usually on its timeout. Applications such as Kafka Streams recover from
//! PRODUCER_FENCED, but shut down on INVALID_TXN_STATE (KAFKA-20785).
//!
//! An abort without an open transaction writes no markers, and only bumps the epoch.
//! `PrepareCommit` and `PrepareAbort` never occur here, because the caller defers requests until
//! the markers are written.
//!
//! With older versions, the epoch does not change. A request is then a retry if the last
//! transaction completed with the same result. A commit is also a retry if it repeats a commit that
//! has bumped the epoch, because an application that resumes a saved transaction, as Flink does, need
//! not use the same version again.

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
            // A timeout can leave the producer ID in the maximum epoch, in which no further timeout
            // could fence the producer. Its abort must then lead to a new ID instead.
            is_retry(metadata, end)? && metadata.epoch != i16::MAX
        } else {
            is_retry_without_epoch_bump(metadata, end)?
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
fn is_retry_without_epoch_bump(
    metadata: &TransactionMetadata,
    end: &EndRequest,
) -> Result<bool, TransactionError> {
    if end.commits && metadata.state == State::CompleteCommit && has_ended_epoch(metadata, end) {
        return Ok(true);
    }

    check_producer(metadata, end.producer_id, end.epoch)?;
    match (metadata.state, end.commits) {
        (State::Ongoing, _) => Ok(false),
        (State::CompleteCommit, true) | (State::CompleteAbort, false) => Ok(true),
        _ => Err(TransactionError::InvalidTxnState),
    }
}

/// Returns whether an EndTxn with `transaction.version` 2 is a retry, following the table in the
/// module documentation.
fn is_retry(metadata: &TransactionMetadata, end: &EndRequest) -> Result<bool, TransactionError> {
    if has_ended_epoch(metadata, end) {
        return match (metadata.state == State::CompleteCommit, end.commits) {
            (true, true) | (false, false) => Ok(true),
            (true, false) => Err(TransactionError::InvalidTxnState),
            (false, true) => Err(TransactionError::ProducerFenced),
        };
    }
    if has_previous_id(metadata, end) {
        return Err(TransactionError::ProducerFenced);
    }

    // An abort in the current epoch is valid even without an open transaction.
    check_producer(metadata, end.producer_id, end.epoch)?;
    if end.commits && metadata.state != State::Ongoing {
        return Err(TransactionError::InvalidTxnState);
    }
    Ok(false)
}

/// Returns whether the request has the epoch that the last commit or abort has ended.
///
/// Below `transaction.version` 2, that transaction has not bumped the epoch. The previous epoch is
/// then that of an earlier producer, whose transaction may have had the opposite result.
fn has_ended_epoch(metadata: &TransactionMetadata, end: &EndRequest) -> bool {
    let has_bumped_epoch = matches!(metadata.state, State::CompleteAbort | State::CompleteCommit)
        && metadata.version >= EPOCH_BUMP_MIN_VERSION;
    let has_previous_epoch = metadata.producer_id == end.producer_id
        && i32::from(metadata.epoch) == i32::from(end.epoch) + 1;
    has_bumped_epoch && (has_previous_epoch || has_previous_id(metadata, end))
}

/// Returns whether the request has the last epoch of the previous producer ID, and the new ID is
/// still in epoch 0.
fn has_previous_id(metadata: &TransactionMetadata, end: &EndRequest) -> bool {
    metadata.previous_id == end.producer_id && end.epoch == i16::MAX - 1 && metadata.epoch == 0
}

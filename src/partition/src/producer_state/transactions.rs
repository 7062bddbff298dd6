//! A partition's transaction state: open transactions, the last stable offset, and validation of
//! markers.
//!
//! Below the last stable offset, no transaction is open and every marker is visible, so what a
//! `read_committed` consumer sees never changes.
//!
//! A late batch or marker is one whose transaction has already ended. With `transaction.version` 2
//! its producer epoch is stale by then. With older clients the epoch is unchanged, so:
//!
//! - a batch is rejected if a marker of its producer was appended after its verification began (the
//!   verification guard of KIP-890, see [`TxnVerification`]);
//! - a marker is rejected if its coordinator epoch is stale, and is not appended if the partition
//!   has a marker of the same or a later [decision](TxnMarker::decision_end).
//!
//! A *decision* is the coordinator's record that a transaction commits or aborts. A marker's
//! `decision_end` is the offset after that record in the coordinator's log, so it orders the
//! markers of one coordinator. It is 0 in a marker from an administrator or from another log.
//!
//! The `mutant::` calls are deliberate bugs that only the simulator's self-test enables. Read each
//! `is_injected(..)` as false.

use std::borrow::Cow;
use std::collections::BTreeMap;

use tailwater_record::{BatchHeader, TxnMarker};
use tailwater_shards::mutant::{self, Mutant};
use tailwater_storage::AbortedTransaction;

use super::{Producer, ProducerStates};
use crate::ProducerError;

/// The transaction version from which every commit or abort bumps the producer epoch (KIP-890).
const EPOCH_BUMP_VERSION: i8 = 2;

/// The transactions of a partition that hold back its last stable offset.
#[derive(Debug, Default)]
pub(super) struct PartitionTransactions {
    /// Maps the first offset of each open transaction to its producer ID.
    pub(super) open: BTreeMap<i64, i64>,
    /// Maps the first offset of each ended transaction whose marker may not be visible yet to the
    /// marker's offset.
    ending: BTreeMap<i64, i64>,
    /// The latest write time (Unix ms) of any evicted producer that had a marker here. A
    /// transaction that was verified before this time may have ended without leaving a trace.
    forgotten_ms: Option<i64>,
}

impl PartitionTransactions {
    /// Records that `producer` was evicted.
    pub(super) fn forget(&mut self, producer: &Producer) {
        if producer.last_marker.offset >= 0 {
            self.forgotten_ms = self.forgotten_ms.max(Some(producer.last_used_ms));
        }
    }

    pub(super) fn truncate_to(&mut self, end: i64) {
        self.open.retain(|first, _| *first < end);
        self.ending.retain(|_, marker| *marker < end);
    }
}

/// A producer's most recent transaction marker in this partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LastMarker {
    /// The marker's offset, or -1 if there is none.
    pub(super) offset: i64,
    pub(super) coordinator_epoch: i32,
    /// The last [`TxnMarker::decision_end`] that this replica appended as the leader, or 0. Not
    /// recovered, because a marker is valid in one leader epoch only.
    pub(super) decision_end: i64,
    /// When this replica last appended a marker that did not bump the producer epoch, on the
    /// monotonic clock. Not recovered, because no batch is in flight across a restart.
    pub(super) same_epoch_ns: Option<u64>,
}

impl Default for LastMarker {
    fn default() -> Self {
        Self {
            offset: -1,
            coordinator_epoch: -1,
            decision_end: 0,
            same_epoch_ns: None,
        }
    }
}

impl LastMarker {
    /// Resets the fields that mean nothing to another process.
    pub(super) fn forget_volatile(&mut self) {
        self.decision_end = 0;
        self.same_epoch_ns = None;
    }

    /// Rejects a guard if a marker in the same producer epoch was appended after the guard was
    /// taken, or if the last marker came from a later coordinator.
    fn check_guard(&self, guard: VerificationGuard) -> Result<(), ProducerError> {
        let is_invalid = self.same_epoch_ns >= Some(guard.taken_ns)
            || self.coordinator_epoch > guard.coordinator_epoch;
        if is_invalid && !mutant::is_injected(Mutant::LateRecordAccepted) {
            return Err(ProducerError::VerificationExpired);
        }
        Ok(())
    }
}

/// Returns whether the marker's transaction version bumps the producer epoch at the end of every
/// transaction.
fn bumps_epoch(marker: &TxnMarker) -> bool {
    marker.transaction_version >= EPOCH_BUMP_VERSION
}

/// KIP-890's verification guard. A guard is taken before the coordinator is asked about a
/// transaction, and a later marker of the same producer invalidates it.
///
/// The guard is a timestamp rather than an object of the partition, so that any shard can take one
/// without a message to the partition's shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VerificationGuard {
    /// When the guard was taken, in nanoseconds on the process's monotonic clock.
    pub taken_ns: u64,
    /// The epoch of the coordinator that is asked. A marker from a later coordinator shows that the
    /// response may be stale.
    pub coordinator_epoch: i32,
}

/// The coordinator's confirmation that a batch's partition is in its producer's transaction.
#[derive(Clone, Copy, Debug)]
pub struct TxnVerification {
    /// The guard that was taken before the coordinator was asked.
    pub guard: VerificationGuard,
    /// When verification was requested, in Unix ms. The transaction was still open then.
    pub requested_ms: i64,
    /// Whether the producer's epoch is bumped with every transaction (KIP-890), so that its
    /// sequences start at 0.
    pub begins_at_zero: bool,
}

/// A producer's state, as DescribeProducers reports it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ActiveProducer {
    /// The producer ID.
    pub producer_id: i64,
    /// The producer epoch.
    pub epoch: i16,
    /// The sequence of the producer's last record, or -1 if unknown.
    pub last_sequence: i32,
    /// The time of the producer's last write, in Unix ms.
    pub last_used_ms: i64,
    /// The coordinator epoch of the producer's last transaction marker, or -1 if there is none.
    pub coordinator_epoch: i32,
    /// The first offset of the producer's open transaction, or -1 if there is none.
    pub open_from: i64,
}

impl ProducerStates {
    /// Records a transactional batch at `offset`, opening a transaction if the producer has none.
    pub(super) fn open(&mut self, producer_id: i64, offset: i64) {
        if let Some(producer) = self.producers.get_mut(producer_id)
            && producer.open_from.is_none()
        {
            producer.open_from = Some(offset);
            self.transactions.open.insert(offset, producer_id);
        }
    }

    /// Rejects a new batch whose transaction has already ended here, or whose predecessor in the
    /// transaction is missing.
    pub(crate) fn check_transaction(
        &self,
        header: &BatchHeader,
        verification: TxnVerification,
    ) -> Result<(), ProducerError> {
        let Some(producer) = self.producers.get(header.producer_id) else {
            if self.transactions.forgotten_ms >= Some(verification.requested_ms) {
                // The producer is unknown, but it may have been evicted after its transaction ended
                // in this partition. Make the client retry, so that the batch is verified again.
                return Err(ProducerError::VerificationExpired);
            }

            // If sequences start at 0, any other sequence means that an earlier batch is missing.
            return if verification.begins_at_zero && header.base_sequence != 0 {
                Err(ProducerError::OutOfOrderSequence {
                    producer_id: header.producer_id,
                    got: header.base_sequence,
                    last: -1,
                })
            } else {
                Ok(())
            };
        };
        producer.last_marker.check_guard(verification.guard)
    }

    /// Checks that a verified transaction may still append here: it has not ended, and its producer
    /// is not fenced.
    pub(crate) fn check_may_extend(
        &self,
        producer_id: i64,
        epoch: i16,
        guard: VerificationGuard,
    ) -> Result<(), ProducerError> {
        match self.producers.get(producer_id) {
            None => Ok(()),
            Some(known) if epoch < known.epoch => Err(ProducerError::InvalidEpoch {
                producer_id,
                got: epoch,
                current: known.epoch,
            }),
            Some(known) => known.last_marker.check_guard(guard),
        }
    }

    /// Returns whether the producer has an open transaction in the given epoch.
    pub(crate) fn has_open_transaction(&self, producer_id: i64, epoch: i16) -> bool {
        let producer = self.producers.get(producer_id);
        producer.is_some_and(|known| known.epoch == epoch && known.open_from.is_some())
    }

    /// Validates a marker by the rules of Kafka 4.3's `ProducerAppendInfo` (KIP-1228): a stale
    /// producer or coordinator epoch is fenced. If the marker's transaction has already ended here,
    /// returns the offset of the producer's last marker.
    pub(crate) fn check_marker(
        &self,
        marker: &TxnMarker,
        is_in_cluster: bool,
    ) -> Result<Option<i64>, ProducerError> {
        let Some(producer) = self.producers.get(marker.producer_id) else {
            return Ok(None);
        };

        // Check the producer epoch. A marker that bumps the epoch must have a higher one, unless it
        // is a retry. The same epoch counts as a retry if no transaction is open, or if the epoch
        // is `i16::MAX` and cannot go higher.
        let is_retry = marker.producer_epoch == producer.epoch
            && (producer.open_from.is_none() || marker.producer_epoch == i16::MAX);
        let lacks_bump =
            bumps_epoch(marker) && marker.producer_epoch == producer.epoch && !is_retry;
        if marker.producer_epoch < producer.epoch || lacks_bump {
            return Err(ProducerError::InvalidEpoch {
                producer_id: marker.producer_id,
                got: marker.producer_epoch,
                current: producer.epoch,
            });
        }

        if mutant::is_injected(Mutant::DelayedMarkerAccepted) {
            return Ok(None);
        }
        let last = producer.last_marker;
        let is_from_coordinator = marker.decision_end != 0;

        // Check the coordinator epoch. A standalone broker's coordinator cannot have been replaced,
        // so its markers are accepted whatever epoch an administrator's marker had.
        if marker.coordinator_epoch < last.coordinator_epoch
            && (is_in_cluster || !is_from_coordinator)
        {
            return Err(ProducerError::CoordinatorFenced {
                got: marker.coordinator_epoch,
                current: last.coordinator_epoch,
            });
        }

        // The transaction has already ended if this coordinator has written a marker for the same
        // or a later decision.
        let is_duplicate = is_from_coordinator
            && marker.coordinator_epoch == last.coordinator_epoch
            && marker.decision_end <= last.decision_end;
        Ok(is_duplicate.then_some(last.offset))
    }

    /// Invalidates the verification guards that a marker's producer took up to `now_ns`. Call this
    /// after [`Self::end`].
    ///
    /// A marker that bumps the epoch leaves the guards valid. The new epoch already fences the
    /// batches of the ended transaction, and the verification of the next transaction's first batch
    /// usually waits for this marker.
    pub(crate) fn invalidate_guards(&mut self, marker: &TxnMarker, now_ns: impl FnOnce() -> u64) {
        if !bumps_epoch(marker)
            && let Some(producer) = self.producers.get_mut(marker.producer_id)
        {
            producer.last_marker.same_epoch_ns = Some(now_ns());
        }
    }

    /// Records a marker appended at `offset`. Returns the transaction if it was aborted.
    pub(crate) fn end(
        &mut self,
        marker: &TxnMarker,
        offset: i64,
        now_ms: i64,
    ) -> Option<AbortedTransaction> {
        self.save_for_undo(marker.producer_id, offset);
        let producer = self.get_or_insert(marker.producer_id, marker.producer_epoch, now_ms);
        if producer.epoch != marker.producer_epoch {
            producer.epoch = marker.producer_epoch;
            producer.batches.clear();
        }
        producer.last_used_ms = now_ms;

        producer.last_marker = LastMarker {
            offset,
            coordinator_epoch: marker.coordinator_epoch,
            decision_end: match marker.decision_end {
                // A marker without a decision keeps the last decision of the same coordinator.
                0 if marker.coordinator_epoch == producer.last_marker.coordinator_epoch => {
                    producer.last_marker.decision_end
                }
                decision_end => decision_end,
            },
            same_epoch_ns: producer.last_marker.same_epoch_ns,
        };

        // The transaction holds back the last stable offset until its marker is visible.
        let first_offset = producer.open_from.take()?;
        self.transactions.open.remove(&first_offset);
        self.transactions.ending.insert(first_offset, offset);
        (!marker.commits).then_some(AbortedTransaction {
            producer_id: marker.producer_id,
            first_offset,
            last_offset: offset,
        })
    }

    /// Returns the first offset of the oldest open transaction.
    pub(crate) fn first_open(&self) -> Option<i64> {
        self.transactions.open.keys().next().copied()
    }

    /// Drops what is needed only above the high watermark: the undo entries, and the ended
    /// transactions whose markers are now visible.
    #[inline]
    pub(crate) fn forget_committed(&mut self, high_watermark: i64) {
        if let Some(undo) = &mut self.undo {
            undo.forget_below(high_watermark);
        }

        let ending = &mut self.transactions.ending;
        if !ending.is_empty() {
            ending.retain(|_, marker| *marker >= high_watermark);
        }
    }

    /// [Forgets](Self::forget_committed) what the high watermark has passed, and returns the last
    /// stable offset.
    pub(crate) fn advance_stable_end(&mut self, high_watermark: i64) -> i64 {
        self.forget_committed(high_watermark);
        if mutant::is_injected(Mutant::OpenTransactionRead) {
            return high_watermark;
        }

        // The last stable offset is the start of the first transaction that is open, or whose
        // marker is not visible yet.
        let open = self.transactions.open.keys().next();
        let ending = self.transactions.ending.keys().next();
        let first = open.into_iter().chain(ending).min();
        first.map_or(high_watermark, |first| high_watermark.min(*first))
    }

    /// Returns the tracked producers, sorted by ID.
    pub(crate) fn active(&self) -> Vec<ActiveProducer> {
        let reported = |(id, producer): (i64, Cow<'_, Producer>)| ActiveProducer {
            producer_id: id,
            epoch: producer.epoch,
            last_sequence: producer.last_sequence(),
            last_used_ms: producer.last_used_ms,
            coordinator_epoch: producer.last_marker.coordinator_epoch,
            open_from: producer.open_from.unwrap_or(-1),
        };
        let mut active: Vec<_> = self.producers.iter().map(reported).collect();
        active.sort_unstable_by_key(|producer| producer.producer_id);
        active
    }
}

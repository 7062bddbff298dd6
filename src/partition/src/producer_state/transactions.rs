//! A partition's transaction state: open transactions, the last stable offset, and validation of markers.
//!
//! Below the last stable offset, no transaction is open and every marker is visible, so what a `read_committed`
//! consumer sees never changes.
//!
//! A late batch is one whose transaction has already ended. With `transaction.version` 2 its epoch is stale by then.
//! With older clients the epoch is unchanged, so the coordinator numbers transactions ([`TxnMarker::txn_guard`]). A
//! verified batch carries that number and is rejected once that transaction, or a later one, has ended in the
//! partition.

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
    /// Maps the first offset of each ended transaction whose marker may not be visible yet to the marker's offset.
    ending: BTreeMap<i64, i64>,
    /// The latest write time (Unix ms) of any producer that was evicted after one of its transactions had ended.
    forgotten_ms: Option<i64>,
}

impl PartitionTransactions {
    /// Records that `producer` was evicted.
    pub(super) fn forget(&mut self, producer: &Producer) {
        if producer.last_marker.txn_guard > 0 {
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
    /// The number of the transaction that the marker ended; see [`TxnMarker::txn_guard`]. Not persisted, because no
    /// batch is in flight across a restart.
    txn_guard: u64,
}

impl Default for LastMarker {
    fn default() -> Self {
        Self {
            offset: -1,
            coordinator_epoch: -1,
            txn_guard: 0,
        }
    }
}

/// The coordinator's confirmation that a batch's partition is in its producer's transaction.
#[derive(Clone, Copy, Debug)]
pub struct TxnVerification {
    /// The coordinator's number for the transaction, used to reject batches that arrive after the transaction has
    /// ended.
    pub txn_guard: u64,
    /// When verification was requested, in Unix ms. The transaction was still open then.
    pub requested_ms: i64,
    /// Whether the producer's epoch is bumped with every transaction (KIP-890), so that its sequences start at 0.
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
        if let Some(producer) = self.producers.get_mut(&producer_id)
            && producer.open_from.is_none()
        {
            producer.open_from = Some(offset);
            self.transactions.open.insert(offset, producer_id);
        }
    }

    /// Rejects a new batch whose transaction has already ended here, or whose predecessor in the transaction is
    /// missing.
    pub(crate) fn check_transaction(
        &self,
        header: &BatchHeader,
        verification: TxnVerification,
    ) -> Result<(), ProducerError> {
        let Some(producer) = self.producers.get(&header.producer_id) else {
            if self.transactions.forgotten_ms >= Some(verification.requested_ms) {
                // The producer is unknown, but it may have been evicted after its transaction ended in this partition.
                // Make the client retry, so that the batch is verified again.
                return Err(ProducerError::VerificationExpired);
            }
            return match verification.begins_at_zero && header.base_sequence != 0 {
                true => Err(ProducerError::OutOfOrderSequence {
                    producer_id: header.producer_id,
                    got: header.base_sequence,
                    last: -1,
                }),
                false => Ok(()),
            };
        };
        if mutant::is(Mutant::LateRecordAccepted) {
            return Ok(());
        }
        if producer.last_marker.txn_guard >= verification.txn_guard {
            return Err(ProducerError::TransactionEnded);
        }
        Ok(())
    }

    /// Returns whether the transaction may still append here: it has not ended, and its producer is not fenced.
    pub(crate) fn may_extend(&self, producer_id: i64, epoch: i16, txn_guard: u64) -> bool {
        let producer = self.producers.get(&producer_id);
        producer.is_none_or(|known| epoch >= known.epoch && txn_guard > known.last_marker.txn_guard)
    }

    /// Validates a marker by the rules of Kafka 4.3's `ProducerAppendInfo`: a stale producer or coordinator epoch is
    /// fenced.
    pub(crate) fn check_marker(&self, marker: &TxnMarker) -> Result<(), ProducerError> {
        let Some(producer) = self.producers.get(&marker.producer_id) else {
            return Ok(());
        };
        // A reloaded coordinator may resend an old marker, which must not end a transaction that started later.
        let is_outdated =
            marker.txn_guard != 0 && marker.txn_guard < producer.last_marker.txn_guard;
        let is_retry = marker.producer_epoch == producer.epoch
            && (producer.open_from.is_none() || marker.producer_epoch == i16::MAX);
        let bumps_epoch = marker.transaction_version >= EPOCH_BUMP_VERSION;
        if is_outdated
            || marker.producer_epoch < producer.epoch
            || (bumps_epoch && marker.producer_epoch == producer.epoch && !is_retry)
        {
            return Err(ProducerError::InvalidEpoch {
                producer_id: marker.producer_id,
                got: marker.producer_epoch,
                current: producer.epoch,
            });
        }
        // Markers from this broker's coordinator carry a transaction number and need no coordinator epoch check.
        if marker.txn_guard == 0
            && marker.coordinator_epoch < producer.last_marker.coordinator_epoch
        {
            return Err(ProducerError::CoordinatorFenced {
                got: marker.coordinator_epoch,
                current: producer.last_marker.coordinator_epoch,
            });
        }
        Ok(())
    }

    /// Records a marker appended at `offset`. Returns the transaction if it was aborted.
    pub(crate) fn end(
        &mut self,
        marker: &TxnMarker,
        offset: i64,
        now_ms: i64,
    ) -> Option<AbortedTransaction> {
        self.make_room(marker.producer_id, now_ms, i64::MAX);
        let producer = self.known(marker.producer_id, marker.producer_epoch, now_ms);
        if producer.epoch != marker.producer_epoch {
            producer.epoch = marker.producer_epoch;
            producer.batches.clear();
        }
        producer.last_used_ms = now_ms;
        producer.last_marker = LastMarker {
            offset,
            coordinator_epoch: marker.coordinator_epoch,
            txn_guard: marker.txn_guard.max(producer.last_marker.txn_guard),
        };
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

    /// Returns the last stable offset for the given high watermark.
    pub(crate) fn stable_end(&mut self, high_watermark: i64) -> i64 {
        let transactions = &mut self.transactions;
        if !transactions.ending.is_empty() {
            transactions
                .ending
                .retain(|_, marker| *marker >= high_watermark);
        }
        if mutant::is(Mutant::OpenTransactionRead) {
            return high_watermark;
        }
        let open = transactions.open.keys().next();
        let ending = transactions.ending.keys().next();
        let first = open.into_iter().chain(ending).min();
        first.map_or(high_watermark, |first| high_watermark.min(*first))
    }

    /// Returns the tracked producers, sorted by ID.
    pub(crate) fn active(&self) -> Vec<ActiveProducer> {
        let reported = |(id, producer): (&i64, &Producer)| ActiveProducer {
            producer_id: *id,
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

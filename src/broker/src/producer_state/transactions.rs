//! The transactions of a partition: which are open, where committed records end, and who may end them.
//!
//! Below the last stable offset no transaction is open, and no end of one is still to become visible: what a
//! reader of committed records sees never changes.
//!
//! A late batch is one whose transaction has ended. Clients of `transaction.version` 2 have another epoch by
//! then; of others the batch has the same, so the coordinator numbers transactions ([`TransactionEnd::token`]): what it
//! let join a transaction carries its number, and is refused once that transaction, or a later one, has ended
//! here.

use std::collections::BTreeMap;

use tailwater_record::{BatchHeader, EndMarker};
use tailwater_shards::planted::{self, Planted};
use tailwater_storage::AbortedTransaction;
use tailwater_transaction::TransactionError;

use super::{Producer, ProducerStates};
use crate::BrokerError;
use crate::produce::InTransaction;

/// From this version of transactions on the epoch rises with each end (KIP-890).
const EPOCH_RISES_FROM: i8 = 2;

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Transactions {
    /// Producers by the first offsets of their open transactions.
    pub(super) open: BTreeMap<i64, i64>,
    /// First offsets of ended transactions whose marker may not be visible yet, with that marker's offset.
    ending: BTreeMap<i64, i64>,
    /// When the last one of those wrote, in Unix ms, that were forgotten after a transaction of theirs had ended.
    forgotten_ms: Option<i64>,
}

impl Transactions {
    /// The producer is not remembered any longer.
    pub(super) fn forget(&mut self, producer: &Producer) {
        if producer.last_end.token > 0 {
            self.forgotten_ms = self.forgotten_ms.max(Some(producer.last_used_ms));
        }
    }

    pub(super) fn cut_back(&mut self, end: i64) {
        self.open.retain(|first, _| *first < end);
        self.ending.retain(|_, marker| *marker < end);
    }
}

/// How a producer's last transaction here ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LastEnd {
    /// Where; -1: none did.
    pub(super) offset: i64,
    pub(super) coordinator_epoch: i32,
    /// See [`TransactionEnd::token`]; not kept over a start, as no batch is on its way then.
    token: u64,
}

impl Default for LastEnd {
    fn default() -> Self {
        Self {
            offset: -1,
            coordinator_epoch: -1,
            token: 0,
        }
    }
}

/// The end of a producer's transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TransactionEnd {
    pub(crate) producer_id: i64,
    pub(crate) epoch: i16,
    pub(crate) marker: EndMarker,
    /// The number that the coordinator gave the transaction; 0 if it says none.
    pub(crate) token: u64,
}

/// A producer, for who administers the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ActiveProducer {
    /// Its id.
    pub producer_id: i64,
    /// Its epoch.
    pub epoch: i16,
    /// The sequence of its last record; -1 if none is known.
    pub last_sequence: i32,
    /// When it wrote last, Unix ms.
    pub last_used_ms: i64,
    /// The epoch of the coordinator that ended its last transaction; -1 if none did.
    pub coordinator_epoch: i32,
    /// The first offset of its open transaction; -1 if there is none.
    pub open_from: i64,
}

impl ProducerStates {
    /// A batch of that producer's transaction was appended there.
    pub(super) fn open(&mut self, producer_id: i64, offset: i64) {
        if let Some(producer) = self.producers.get_mut(&producer_id)
            && producer.open_from.is_none()
        {
            producer.open_from = Some(offset);
            self.transactions.open.insert(offset, producer_id);
        }
    }

    /// Refuses a new batch whose transaction has ended here meanwhile, or before which one of its own is missing.
    pub(crate) fn check_transaction(
        &self,
        header: &BatchHeader,
        place: InTransaction,
        offset: i64,
        partition: &dyn Fn() -> String,
    ) -> Result<(), BrokerError> {
        let Some(producer) = self.producers.get(&header.producer_id) else {
            if self.transactions.forgotten_ms >= Some(place.asked_ms) {
                // Its transaction may have ended here since. Sent again, the batch is verified anew.
                return Err(BrokerError::NotVerified(
                    TransactionError::ConcurrentTransactions,
                ));
            }
            return match place.begins_at_zero && header.base_sequence != 0 {
                true => Err(BrokerError::OutOfOrderSequence {
                    producer_id: header.producer_id,
                    offset,
                    partition: partition(),
                    got: header.base_sequence,
                    last: -1,
                }),
                false => Ok(()),
            };
        };
        if planted::is(Planted::LateRecordTaken) {
            return Ok(());
        }
        if producer.last_end.token >= place.token {
            let sentence = "Record was not part of an ongoing transaction".to_owned();
            return Err(BrokerError::InvalidTxnState(sentence));
        }
        Ok(())
    }

    /// Whether a transaction may still have more here: it has not ended, and its producer is the latest.
    pub(crate) fn may_extend(&self, producer_id: i64, epoch: i16, token: u64) -> bool {
        let producer = self.producers.get(&producer_id);
        producer.is_none_or(|known| epoch >= known.epoch && token > known.last_end.token)
    }

    /// Judges the end of a transaction, by the rules of Kafka 4.3's `ProducerAppendInfo`: an older epoch, of the
    /// producer or of the coordinator, is a zombie's. `version` is that of the client's transactions.
    pub(crate) fn check_end(&self, end: &TransactionEnd, version: i8) -> Result<(), BrokerError> {
        let Some(producer) = self.producers.get(&end.producer_id) else {
            return Ok(());
        };
        // Its coordinator was loaded anew and has ended this one already: what is open now came later.
        let is_past = end.token != 0 && end.token < producer.last_end.token;
        let is_again =
            end.epoch == producer.epoch && (producer.open_from.is_none() || end.epoch == i16::MAX);
        let rises = version >= EPOCH_RISES_FROM;
        if is_past
            || end.epoch < producer.epoch
            || (rises && end.epoch == producer.epoch && !is_again)
        {
            return Err(BrokerError::InvalidProducerEpoch {
                producer_id: end.producer_id,
                offset: -1,
                partition: String::new(),
                got: end.epoch,
                current: producer.epoch,
            });
        }
        // The coordinator of this broker has a number for each transaction: nobody else can have ended it.
        if end.token == 0 && end.marker.coordinator_epoch < producer.last_end.coordinator_epoch {
            return Err(BrokerError::TransactionCoordinatorFenced {
                got: end.marker.coordinator_epoch,
                current: producer.last_end.coordinator_epoch,
            });
        }
        Ok(())
    }

    /// Takes note of a marker that was appended at that offset. Gives the transaction if it was aborted.
    pub(crate) fn end(
        &mut self,
        end: TransactionEnd,
        offset: i64,
        now_ms: i64,
    ) -> Option<AbortedTransaction> {
        self.make_room(end.producer_id, now_ms, i64::MAX);
        let producer = self.known(end.producer_id, end.epoch, now_ms);
        if producer.epoch != end.epoch {
            producer.epoch = end.epoch;
            producer.batches.clear();
        }
        producer.last_used_ms = now_ms;
        producer.last_end = LastEnd {
            offset,
            coordinator_epoch: end.marker.coordinator_epoch,
            token: end.token.max(producer.last_end.token),
        };
        let first_offset = producer.open_from.take()?;
        self.transactions.open.remove(&first_offset);
        self.transactions.ending.insert(first_offset, offset);
        (!end.marker.commits).then_some(AbortedTransaction {
            producer_id: end.producer_id,
            first_offset,
            last_offset: offset,
        })
    }

    /// The first offset of the oldest open transaction.
    pub(crate) fn first_open(&self) -> Option<i64> {
        self.transactions.open.keys().next().copied()
    }

    /// Where committed records end, when all below `high_watermark` is visible.
    pub(crate) fn stable_end(&mut self, high_watermark: i64) -> i64 {
        let transactions = &mut self.transactions;
        if !transactions.ending.is_empty() {
            transactions
                .ending
                .retain(|_, marker| *marker >= high_watermark);
        }
        if planted::is(Planted::OpenTransactionRead) {
            return high_watermark;
        }
        let open = transactions.open.keys().next();
        let ending = transactions.ending.keys().next();
        let first = open.into_iter().chain(ending).min();
        first.map_or(high_watermark, |first| high_watermark.min(*first))
    }

    /// The producers that are remembered, by their ids.
    pub(crate) fn active(&self) -> Vec<ActiveProducer> {
        let told = |(id, producer): (&i64, &Producer)| ActiveProducer {
            producer_id: *id,
            epoch: producer.epoch,
            last_sequence: producer.last_sequence(),
            last_used_ms: producer.last_used_ms,
            coordinator_epoch: producer.last_end.coordinator_epoch,
            open_from: producer.open_from.unwrap_or(-1),
        };
        let mut active: Vec<_> = self.producers.iter().map(told).collect();
        active.sort_unstable_by_key(|producer| producer.producer_id);
        active
    }
}

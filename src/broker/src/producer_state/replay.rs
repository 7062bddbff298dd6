//! Producers as batches tell them that were judged before: by an earlier start, or by the source of a shadow.

use tailwater_record::EndMarker;
use tailwater_storage::{AbortedTransaction, BatchSummary};

use super::{Appended, ProducerStates, TransactionEnd};
use crate::BrokerError;

impl ProducerStates {
    /// The state that a snapshot and the batches after it give, and the transactions that were aborted in
    /// these. What the log, which ends at `end`, has lost to damage counts no more: sent again, it is no
    /// duplicate.
    pub(crate) fn recover(
        snapshot: Option<&[u8]>,
        batches: &[BatchSummary],
        end: i64,
        now_ms: i64,
    ) -> Result<(Self, Vec<AbortedTransaction>), BrokerError> {
        let mut states = match snapshot {
            // A partition that never had a producer may have an empty one.
            Some(bytes) if !bytes.is_empty() => Self::decode(bytes)?,
            _ => Self::default(),
        };
        // When they were appended is not known any more; now keeps them long enough.
        let aborted = batches
            .iter()
            .filter_map(|batch| states.replay(batch, now_ms))
            .collect();
        states.cut_back(end);
        Ok((states, aborted))
    }

    /// Takes note of a batch that was copied, within the bounds. Gives the transaction that it aborts.
    pub(crate) fn copy(
        &mut self,
        batch: &BatchSummary,
        now_ms: i64,
        expiration_ms: i64,
    ) -> Option<AbortedTransaction> {
        self.make_room(batch.producer_id, now_ms, expiration_ms);
        self.replay(batch, now_ms)
    }

    fn replay(&mut self, batch: &BatchSummary, now_ms: i64) -> Option<AbortedTransaction> {
        if let Some(marker) = batch.marker {
            let end = TransactionEnd {
                producer_id: batch.producer_id,
                epoch: batch.producer_epoch,
                marker,
                token: 0,
            };
            return self.end(end, batch.base_offset, now_ms);
        }
        let appended = Appended {
            base_sequence: batch.base_sequence,
            last_sequence: batch.last_sequence,
            base_offset: batch.base_offset,
            last_offset: batch.last_offset,
        };
        self.remember(batch.producer_id, batch.producer_epoch, appended, now_ms);
        if batch.is_transactional {
            self.open(batch.producer_id, batch.base_offset);
        }
        None
    }

    /// Forgets what lies at `end` or above. Where a transaction ended there, only who replays the log from an
    /// earlier offset knows that it is open again: see [`Self::take_idle`].
    pub(crate) fn cut_back(&mut self, end: i64) {
        self.producers.retain(|_, producer| {
            let had_batches = !producer.batches.is_empty();
            producer.batches.retain(|batch| batch.last_offset < end);
            producer.open_from = producer.open_from.filter(|first| *first < end);
            !had_batches || !producer.batches.is_empty() || producer.open_from.is_some()
        });
        self.transactions.cut_back(end);
    }

    /// Completes a state that was replayed from the middle of a log up to a cut at `end`, by the producers of
    /// before the cut that have written nothing in that part or above it.
    pub(crate) fn take_idle(&mut self, before: Self, end: i64, now_ms: i64) {
        for (id, producer) in before.producers {
            let last = producer
                .batches
                .iter()
                .map(|batch| batch.last_offset)
                .fold(producer.last_end.offset, i64::max);
            if last < end && !self.producers.contains_key(&id) {
                self.make_room(id, now_ms, i64::MAX);
                self.transactions
                    .open
                    .extend(producer.open_from.zip(Some(id)));
                self.producers.insert(id, producer);
            }
        }
    }

    /// What would abort each open transaction, and fence its producer.
    pub(crate) fn aborts(&self) -> Vec<TransactionEnd> {
        let abort = |id: &i64| {
            let producer = &self.producers[id];
            let marker = EndMarker {
                commits: false,
                coordinator_epoch: producer.last_end.coordinator_epoch.max(0),
            };
            TransactionEnd {
                producer_id: *id,
                epoch: producer.epoch.saturating_add(1),
                marker,
                token: 0,
            }
        };
        self.transactions.open.values().map(abort).collect()
    }

    /// Forgets the producers of this id and above. No transaction may be open.
    pub(crate) fn forget_ids_from(&mut self, first: i64) {
        assert!(self.transactions.open.is_empty(), "they were aborted");
        self.producers.retain(|id, _| *id < first);
    }
}

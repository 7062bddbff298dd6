//! Rebuilds producer state from batches that were already validated, by an earlier run or by a
//! mirror topic's source.

use tailwater_metadata::PRODUCER_IDS_PER_GENERATION;
use tailwater_record::{EndTxnMarker, TxnMarker};
use tailwater_storage::{AbortedTransaction, BatchSummary};

use super::{Appended, BATCHES_MAX, LastMarker, Producer, ProducerStates};
use crate::PartitionError;

impl ProducerStates {
    /// Rebuilds the state from a snapshot and the batches after it. Also returns the transactions
    /// aborted in those batches. Batches at or above the log end offset `end` were lost to
    /// corruption and are dropped from the state, so that a retry is not treated as a duplicate.
    /// With `is_replica`, the state [can be rolled back](super::undo).
    pub(crate) fn recover(
        snapshot: Option<&[u8]>,
        batches: &[BatchSummary],
        end: i64,
        now_ms: i64,
        is_replica: bool,
    ) -> Result<(Self, Vec<AbortedTransaction>), PartitionError> {
        let mut states = match snapshot {
            // A partition that never had a producer may have an empty snapshot.
            Some(bytes) if !bytes.is_empty() => Self::decode(bytes)?,
            _ => Self::default(),
        };
        if is_replica {
            states.enable_undo();
        }

        // The append times are unknown; using the current time errs towards keeping producers
        // longer.
        let aborted = batches
            .iter()
            .filter_map(|batch| states.replay(batch, now_ms))
            .collect();

        states.truncate_to(end);
        Ok((states, aborted))
    }

    /// Records a mirrored batch, enforcing the producer limit. Returns the transaction that it
    /// aborts, if any.
    pub(crate) fn copy(
        &mut self,
        batch: &BatchSummary,
        now_ms: i64,
        expiration_ms: i64,
    ) -> Option<AbortedTransaction> {
        self.make_room(batch.producer_id, now_ms, expiration_ms);
        self.rejected
            .retain(|rejected| rejected.id != batch.producer_id);
        self.replay(batch, now_ms)
    }

    /// Applies one batch or marker to the state. Returns the transaction that it aborts, if any.
    fn replay(&mut self, batch: &BatchSummary, now_ms: i64) -> Option<AbortedTransaction> {
        if let Some(record) = batch.marker {
            let marker = TxnMarker::new(batch.producer_id, batch.producer_epoch, record);
            return self.end(&marker, batch.base_offset, now_ms);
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

    /// Drops all state at or above offset `end`. A transaction whose marker is dropped is not
    /// reopened; that takes a replay from an earlier offset (see [`Self::take_idle`]).
    pub(crate) fn truncate_to(&mut self, end: i64) {
        self.producers.retain(|_, producer| {
            let had_batches = !producer.batches.is_empty();
            producer.batches.retain(|batch| batch.last_offset < end);
            producer.open_from = producer.open_from.filter(|first| *first < end);
            !had_batches || !producer.batches.is_empty() || producer.open_from.is_some()
        });
        self.transactions.truncate_to(end);
    }

    /// Completes a producer state that was replayed from the middle of the log up to the truncation
    /// offset `end`. The producers and batches that precede the replayed range are copied from
    /// `before`, the state before the truncation.
    pub(crate) fn take_idle(&mut self, before: Self, end: i64, now_ms: i64) {
        for (id, mut producer) in before.producers {
            if let Some(replayed) = self.producers.get_mut(&id) {
                if !replayed.take_earlier_batches(&producer, end) {
                    self.forget(id);
                }
                continue;
            }

            // The replay did not see this producer. Keep it if the truncation leaves its sequence
            // known.
            let is_untouched = producer.last_offset() < end;
            producer.batches.retain(|batch| batch.last_offset < end);
            producer.open_from = producer.open_from.filter(|first| *first < end);
            let has_survived =
                is_untouched || (producer.last_offset() < end && !producer.batches.is_empty());
            if has_survived {
                self.make_room(id, now_ms, i64::MAX);
                if let Some(first) = producer.open_from {
                    self.transactions.open.insert(first, id);
                }
                self.producers.insert(id, producer);
            }
        }
    }

    /// Returns an abort marker for each open transaction, with a bumped epoch that fences its
    /// producer.
    pub(crate) fn aborts(&self) -> Vec<TxnMarker> {
        self.aborts_below(i64::MAX)
    }

    /// Like [`Self::aborts`], for the transactions that start below `offset`.
    pub(crate) fn aborts_below(&self, offset: i64) -> Vec<TxnMarker> {
        let abort = |(_, id): (&i64, &i64)| {
            let producer = &self.producers[id];
            let record = EndTxnMarker {
                commits: false,
                coordinator_epoch: producer.last_marker.coordinator_epoch.max(0),
            };
            TxnMarker::new(*id, producer.epoch.saturating_add(1), record)
        };
        self.transactions.open.range(..offset).map(abort).collect()
    }

    /// Forgets the batches below offset `end` of the producers whose IDs this cluster can allocate
    /// too. Those batches came from another Tailwater cluster, and a local producer's batch could
    /// be mistaken for a duplicate of them. The `aborted` markers that a promotion wrote at `end`
    /// are forgotten too.
    pub(crate) fn forget_mirrored(&mut self, end: i64, aborted: i32) {
        self.producers.retain(|id, producer| {
            if *id < PRODUCER_IDS_PER_GENERATION
                || producer.open_from.is_some_and(|first| first < end)
            {
                return true;
            }

            producer.batches.retain(|batch| batch.last_offset >= end);
            if producer.last_marker.offset < end.saturating_add(aborted.into()) {
                producer.last_marker = LastMarker::default();
            }
            producer.last_offset() >= end
        });
    }
}

impl Producer {
    /// Adds the batches of `before` that precede both this replayed producer's batches and offset
    /// `end`. Returns `false` if the producer has batches below `end` but neither state has one, so
    /// that its sequence is unknown.
    fn take_earlier_batches(&mut self, before: &Self, end: i64) -> bool {
        if before.epoch != self.epoch {
            return true;
        }

        let replayed_from = self.batches.first().map_or(end, |batch| batch.base_offset);
        let earlier = before.batches.iter();
        let earlier = earlier.filter(|batch| batch.last_offset < replayed_from);
        self.batches.splice(0..0, earlier.copied());
        let excess = self.batches.len().saturating_sub(BATCHES_MAX);
        self.batches.drain(..excess);

        let first = before.batches.first();
        !self.batches.is_empty() || first.is_none_or(|batch| batch.base_sequence == 0)
    }
}

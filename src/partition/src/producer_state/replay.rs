//! Rebuilds producer state from batches that were already validated, by an earlier run of this
//! broker or by the leader that this replica copies.
//!
//! [`ProducerStates::recover`] runs when a partition is opened, and [`ProducerStates::copy`] for
//! each batch that a follower appends. Neither checks sequences. The other functions adjust the
//! state after a truncation, or after records were taken over from another cluster.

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

    /// Records a batch that was copied from another log, enforcing the producer limit. Returns the
    /// transaction that it aborts, if any.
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

            // Forget a producer that has lost all its batches, because its sequence is now unknown.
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

    /// Forgets the producers of another Tailwater cluster, whose records this log has copied below
    /// offset `end`. This cluster can allocate the same producer IDs, and a local producer's batch
    /// could then be mistaken for a duplicate.
    ///
    /// `aborted` is the number of abort markers that were written from `end` on, to end the other
    /// cluster's transactions. Those markers are forgotten too.
    pub(crate) fn forget_mirrored(&mut self, end: i64, aborted: i32) {
        self.producers.retain(|id, producer| {
            // Keep a producer whose transaction is still open, or whose ID is too low to collide.
            // Tailwater allocates IDs from `PRODUCER_IDS_PER_GENERATION` up.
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
    /// Completes this producer, which a partial replay has rebuilt, with the older batches from
    /// `before`, its state before the truncation to `end`.
    ///
    /// Returns `false` if the producer's sequence is unknown: neither state has a batch below
    /// `end`, and yet the first batch in `before` does not start at sequence 0.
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

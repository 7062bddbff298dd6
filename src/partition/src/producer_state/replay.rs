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

    /// Records a batch that was copied from another log. Returns the transaction that it aborts, if
    /// any.
    pub(crate) fn copy(&mut self, batch: &BatchSummary, now_ms: i64) -> Option<AbortedTransaction> {
        // If this replica rejected the producer's first batch while it led, stop waiting for the
        // retry. The producer now has a sequence to continue.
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
        self.remember(
            batch.producer_id,
            batch.producer_epoch,
            appended,
            batch.max_timestamp,
            now_ms,
        );
        if batch.is_transactional {
            self.open(batch.producer_id, batch.base_offset);
        }
        None
    }

    /// Drops all state at or above offset `end`. A transaction whose marker is dropped is not
    /// reopened. To reopen it, a caller uses the undo log or the steps described at
    /// [`Self::merge_from_before_truncation`].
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

    /// Completes this state, which was replayed from only the last part of a truncated log, with
    /// the older producers and batches from `before`, the state before the truncation to `end`.
    ///
    /// ```text
    ///   log start              replay start         `end`           old log end
    ///       |-- taken from `before` --|---- `self` ----|--- truncated ---|
    /// ```
    ///
    /// The caller takes three steps:
    ///
    /// 1. It [copies](Self::copy) the batches from the replay start up to `end` into an empty
    ///    state. The replay must include the start of every transaction that is open at `end`.
    /// 2. It truncates the log.
    /// 3. It calls this function on the replayed state.
    pub(crate) fn merge_from_before_truncation(&mut self, before: Self, end: i64) {
        self.evicted = before.evicted;
        for (id, producer) in before.producers.iter() {
            let mut producer = producer.into_owned();
            if let Some(replayed) = self.producers.get_mut(id) {
                replayed.max_timestamp = replayed.max_timestamp.max(producer.max_timestamp);
                let is_sequence_known = replayed.prepend_earlier_batches(&producer, end);
                if !is_sequence_known {
                    self.forget(id);
                }
                continue;
            }

            // The replay did not see this producer. Keep it if the truncation leaves its sequence
            // known.
            let is_untouched = producer.last_offset() < end;
            producer.batches.retain(|batch| batch.last_offset < end);
            producer.open_from = producer.open_from.filter(|first| *first < end);

            // `last_offset` also counts the last marker, which was not removed above. A truncated
            // marker may have bumped the epoch, so the state would be wrong without a replay.
            let is_marker_truncated = producer.last_offset() >= end;
            let has_batches_left = !producer.batches.is_empty();
            if is_untouched || (has_batches_left && !is_marker_truncated) {
                self.restore(id, producer);
            }
        }
    }

    /// Returns an abort marker for each open transaction, with a bumped epoch that fences its
    /// producer.
    pub(crate) fn abort_markers(&self) -> Vec<TxnMarker> {
        self.abort_markers_below(i64::MAX)
    }

    /// Like [`Self::abort_markers`], for the transactions that start below `offset`.
    pub(crate) fn abort_markers_below(&self, offset: i64) -> Vec<TxnMarker> {
        let abort = |(_, id): (&i64, &i64)| {
            let producer = self
                .producers
                .get(*id)
                .expect("an open transaction keeps it");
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
    /// `abort_marker_count` markers were written from `end` on, to end the other cluster's
    /// transactions. Those markers are forgotten too.
    pub(crate) fn forget_mirrored(&mut self, end: i64, abort_marker_count: i32) {
        self.evicted
            .forget_from_id(PRODUCER_IDS_PER_GENERATION, end);
        self.producers.retain(|id, producer| {
            // Tailwater allocates IDs from `PRODUCER_IDS_PER_GENERATION` up. A lower ID, such as
            // one from Apache Kafka, cannot collide with a local producer's, so keep it. Also keep
            // a producer whose copied transaction is still open, because it has yet to be aborted.
            if id < PRODUCER_IDS_PER_GENERATION
                || producer.open_from.is_some_and(|first| first < end)
            {
                return true;
            }

            producer.batches.retain(|batch| batch.last_offset >= end);
            if producer.last_marker.offset < end.saturating_add(abort_marker_count.into()) {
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
    /// Returns whether the producer's next sequence is known. If not, the caller forgets it.
    fn prepend_earlier_batches(&mut self, before: &Self, end: i64) -> bool {
        // Sequences restart in each epoch, so the batches of another epoch add nothing, and the
        // replayed state stands as it is.
        if before.epoch != self.epoch {
            return true;
        }

        let replayed_from = self.batches.first().map_or(end, |batch| batch.base_offset);
        let earlier = before.batches.iter();
        let earlier = earlier.filter(|batch| batch.last_offset < replayed_from);
        self.batches.splice(0..0, earlier.copied());
        let excess = self.batches.len().saturating_sub(BATCHES_MAX);
        self.batches.drain(..excess);

        // A remaining batch gives the next sequence. Without one, the producer is expected to start
        // at sequence 0. That is right only if `before` had no batch either, or still had the
        // epoch's first batch, which the truncation has now removed.
        let first = before.batches.first();
        let starts_at_zero = first.is_none_or(|batch| batch.base_sequence == 0);
        !self.batches.is_empty() || starts_at_zero
    }
}

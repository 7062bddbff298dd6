//! A partition's producer state, for idempotence.
//!
//! Like Kafka's `ProducerStateEntry`, it keeps each producer's epoch and last five batches: a
//! client has at most five in flight, so any retried batch is among them. The rules are those of
//! Kafka 4.3's `ProducerAppendInfo`: an unknown producer may start at any sequence, a higher epoch
//! starts at 0, and within an epoch sequences are consecutive, wrapping from `i32::MAX` to 0.
//!
//! Tailwater adds one rule: if an unknown producer's batch is rejected with a transient error (WAL
//! full until the timeout, or disk full), the producer must start with that batch. Otherwise a
//! later in-flight batch would be accepted first, and the retry would be out of order forever.
//!
//! Transactions (KIP-98, KIP-890): a producer's first transactional batch opens one in the
//! partition, and a marker ends it. See [`transactions`].
//!
//! Limits: a producer expires `producer.id.expiration.ms` after its last append, and is then
//! unknown again. A shard that exceeds its [budget](crate::ProducerBudget) evicts producers earlier;
//! [`eviction`] decides which, and [`evicted`] rejects their retries. The last [`REJECTED_MAX`]
//! rejected first batches are tracked in memory only, because a restart closes all connections
//! anyway.
//!
//! The `mutant::` calls are deliberate bugs that only the simulator's self-test enables. Otherwise
//! `is_injected` is false, and `mutate` returns its second argument unchanged.

mod evicted;
mod eviction;
mod page;
mod replay;
mod snapshot;
mod table;
mod transactions;
mod undo;

use crate::ProducerError;
use std::collections::VecDeque;
use tailwater_record::BatchHeader;
use tailwater_shards::mutant::{self, Mutant};
use tailwater_storage::LastBatches;

use evicted::EvictedProducers;
use snapshot::Checkpointed;
use table::ProducerTable;
use transactions::{LastMarker, PartitionTransactions};
use undo::UndoLog;

pub use eviction::ProducerOwner;
pub(crate) use eviction::{Survey, sweep_in_steps};
pub(crate) use snapshot::SnapshotFormat;
pub use table::ProducerUsage;
pub(crate) use table::SweepStep;
pub use transactions::{ActiveProducer, TxnVerification, VerificationGuard};

/// The number of batches tracked per producer.
const BATCHES_MAX: usize = 5;
/// The most rejected first batches that one partition tracks. Beyond that the oldest is dropped,
/// and its producer may start at any sequence again.
const REJECTED_MAX: usize = 64;
/// The most producers with a transient error that one partition tracks. Beyond that the oldest is
/// dropped.
const INTERRUPTED_MAX: usize = 1024;
/// The most producers whose invariants are checked. The simulator checks after every step.
const CHECKED_MAX: usize = 32;

/// The sequences and offsets of an appended batch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Appended {
    base_sequence: i32,
    last_sequence: i32,
    base_offset: i64,
    last_offset: i64,
}

/// The state of one producer in one partition.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Producer {
    epoch: i16,
    /// The time of the producer's last append, by the broker's clock.
    last_used_ms: i64,
    /// The largest timestamp of the producer's batches, or -1.
    max_timestamp: i64,
    /// The user that sent the producer's last batch to this replica.
    owner: ProducerOwner,
    /// The last batches, oldest first; at most [`BATCHES_MAX`]. Empty if the last transaction
    /// marker bumped the epoch.
    batches: Vec<Appended>,
    /// The first offset of the producer's open transaction.
    open_from: Option<i64>,
    last_marker: LastMarker,
}

/// An unknown producer's first batch, rejected with a transient error. The producer must retry this
/// batch before any other is accepted.
#[derive(Clone, Copy, Debug)]
struct RejectedFirstBatch {
    id: i64,
    epoch: i16,
    base_sequence: i32,
}

/// A producer that got a transient error for a batch. Its batches behind that one will arrive out
/// of order through no fault of its own.
#[derive(Clone, Copy, Debug)]
struct InterruptedProducer {
    id: i64,
    /// The number of its later batches that may still be in flight.
    batches_in_flight: usize,
}

/// The result of checking an idempotent batch's sequence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SequenceCheck {
    /// The batch is new and must be appended.
    New,
    /// The batch is already in the log.
    Duplicate {
        /// The original batch's first offset.
        base_offset: i64,
        /// The original batch's last offset.
        last_offset: i64,
    },
}

/// The producers of one partition.
#[derive(Debug, Default)]
pub(crate) struct ProducerStates {
    producers: ProducerTable,
    evicted: EvictedProducers,
    /// Rejected first batches, oldest first.
    rejected: VecDeque<RejectedFirstBatch>,
    /// The producers that got a transient error, oldest first.
    interrupted: VecDeque<InterruptedProducer>,
    transactions: PartitionTransactions,
    checkpointed: Checkpointed,
    /// The earlier states with which a truncation is undone. Present only in a cluster.
    undo: Option<Box<UndoLog>>,
}

impl ProducerStates {
    /// Checks the epoch and sequence of an idempotent batch.
    pub(crate) fn check(
        &mut self,
        header: &BatchHeader,
        now_ms: i64,
        expiration_ms: i64,
    ) -> Result<SequenceCheck, ProducerError> {
        let id = header.producer_id;
        let Some(producer) = self.producers.get(id) else {
            return self.check_unknown(header);
        };
        if producer.is_expired(now_ms, expiration_ms) {
            self.forget(id);
            return self.check_unknown(header);
        }

        // A retry matches one of the producer's last batches exactly.
        let first = header.base_sequence;
        let last = header.last_sequence();
        if header.producer_epoch == producer.epoch
            && let Some(batch) = producer.batch_of(first, last)
        {
            return Ok(SequenceCheck::Duplicate {
                base_offset: batch.base_offset,
                last_offset: batch.last_offset,
            });
        }

        if header.producer_epoch < producer.epoch {
            return Err(ProducerError::InvalidEpoch {
                producer_id: id,
                got: header.producer_epoch,
                current: producer.epoch,
            });
        }
        if producer.open_from.is_some() && !header.attributes.is_transactional() {
            return Err(ProducerError::NotTransactional { producer_id: id });
        }

        // A new batch must continue the sequence, which restarts at 0 in a new epoch.
        let last_sequence = if header.producer_epoch == producer.epoch {
            producer.last_sequence()
        } else {
            -1
        };
        let last_sequence = mutant::mutate(Mutant::SequenceGapAccepted, last_sequence, |last| {
            last.max(first - 1)
        });

        if follows(last_sequence, first) {
            return Ok(SequenceCheck::New);
        }

        // The batch may precede an eviction, after which the producer has appended again.
        let oldest = producer.batches.first();
        if header.producer_epoch == producer.epoch
            && oldest.is_some_and(|oldest| first < oldest.base_sequence)
        {
            self.check_evicted(header, false)?;
        }
        Err(ProducerError::OutOfOrderSequence {
            producer_id: id,
            got: first,
            last: last_sequence,
        })
    }

    /// Checks an unknown producer's batch, which may have any sequence unless it would overtake a
    /// rejected first batch, or may repeat a batch of an evicted producer.
    fn check_unknown(&self, header: &BatchHeader) -> Result<SequenceCheck, ProducerError> {
        let rejected = self.rejected.iter().find(|rejected| rejected.is_of(header));
        let may_be_new = header.base_sequence == 0
            || rejected.is_some_and(|rejected| rejected.base_sequence == 0);
        self.check_evicted(header, may_be_new)?;

        match rejected {
            Some(rejected) if header.base_sequence > rejected.base_sequence => {
                Err(ProducerError::OutOfOrderSequence {
                    producer_id: header.producer_id,
                    got: header.base_sequence,
                    last: rejected.base_sequence - 1,
                })
            }
            _ => Ok(SequenceCheck::New),
        }
    }

    /// Rejects a batch that may be the retry of an evicted producer. A transactional batch is not:
    /// its producer stays while the transaction is open, and the coordinator rejects it afterwards.
    fn check_evicted(&self, header: &BatchHeader, may_be_new: bool) -> Result<(), ProducerError> {
        if self.evicted.may_have(header, may_be_new)
            && !header.attributes.is_transactional()
            && !mutant::is_injected(Mutant::EvictedProducerAppendsAgain)
        {
            return Err(ProducerError::Evicted {
                producer_id: header.producer_id,
            });
        }
        Ok(())
    }

    /// Records a batch that was rejected with a transient error and will be retried.
    pub(crate) fn record_rejection(&mut self, header: &BatchHeader) {
        if !header.has_producer_id() {
            return;
        }
        let id = header.producer_id;

        // The batches behind the rejected one will arrive out of order.
        self.interrupted.retain(|other| other.id != id);
        if self.interrupted.len() == INTERRUPTED_MAX {
            self.interrupted.pop_front();
        }
        self.interrupted.push_back(InterruptedProducer {
            id,
            batches_in_flight: BATCHES_MAX - 1,
        });

        // An unknown producer has no sequence to continue, so remember the batch that it must start
        // with.
        let is_known = self.producers.get(id).is_some();
        let is_recorded = self.rejected.iter().any(|rejected| rejected.is_of(header));
        if is_known || is_recorded {
            return;
        }
        if self.rejected.len() == REJECTED_MAX {
            self.rejected.pop_front();
        }
        self.rejected.push_back(RejectedFirstBatch {
            id,
            epoch: header.producer_epoch,
            base_sequence: header.base_sequence,
        });
    }

    /// Returns whether an out-of-order batch can have been in flight behind a
    /// [rejected](Self::record_rejection) one. At most four batches can, so each call uses up one
    /// of them.
    pub(crate) fn take_out_of_order_allowance(&mut self, producer_id: i64) -> bool {
        for producer in &mut self.interrupted {
            if producer.id == producer_id && producer.batches_in_flight > 0 {
                producer.batches_in_flight -= 1;
                return true;
            }
        }
        false
    }

    /// Records a newly appended batch, which `owner` has sent.
    pub(crate) fn append(
        &mut self,
        header: &BatchHeader,
        owner: ProducerOwner,
        base_offset: i64,
        now_ms: i64,
    ) {
        if !self.rejected.is_empty() {
            self.rejected
                .retain(|rejected| rejected.id != header.producer_id);
        }

        let appended = Appended {
            base_sequence: header.base_sequence,
            last_sequence: header.last_sequence(),
            base_offset,
            last_offset: base_offset + i64::from(header.last_offset_delta),
        };
        let producer = self.remember(
            header.producer_id,
            header.producer_epoch,
            appended,
            header.max_timestamp,
            now_ms,
        );
        producer.owner = owner;
        if header.attributes.is_transactional() {
            self.open(header.producer_id, base_offset);
        }
    }

    /// Returns a lookup of the last offset of each producer's last batch as of now, or of its last
    /// transaction marker if it has no batch. Compaction retains the batches at these offsets.
    pub(crate) fn last_batches(&mut self) -> LastBatches {
        self.producers.write_back();
        let pages = self.producers.pages().to_vec();
        Box::new(move |id| {
            let producer = page::find(&pages, id)?.producer();
            let last = producer.batches.last();
            Some(last.map_or(producer.last_marker.offset, |batch| batch.last_offset))
        })
    }

    pub(crate) fn usage(&self) -> ProducerUsage {
        let mut usage = self.producers.usage();
        usage.bytes += self.evicted.heap_bytes();
        usage
    }

    /// Returns whether the [usage](Self::usage) is unchanged since [`Self::mark_accounted`].
    #[inline]
    pub(crate) fn is_accounted(&self) -> bool {
        self.producers.is_accounted
    }

    pub(crate) fn mark_accounted(&mut self) {
        self.producers.is_accounted = true;
    }

    /// Puts all producers in their compact form.
    pub(crate) fn pack(&mut self) {
        self.producers.pack();
    }

    /// Adds a batch to its producer's last batches, and drops the oldest at the limit. Returns the
    /// producer.
    fn remember(
        &mut self,
        id: i64,
        epoch: i16,
        appended: Appended,
        max_timestamp: i64,
        now_ms: i64,
    ) -> &mut Producer {
        self.save_for_undo(id, appended.last_offset);
        let producer = self.get_or_insert(id, epoch, now_ms);

        // Forget the earlier batches after a new epoch or a sequence gap. A replay of the log finds
        // such a gap if the producer expired, and then continued at another sequence.
        let continues = producer.batches.is_empty()
            || follows(producer.last_sequence(), appended.base_sequence);
        if producer.epoch != epoch || !continues {
            producer.epoch = epoch;
            producer.batches.clear();
        }

        let batches_max = mutant::mutate(Mutant::DedupWindowOffByOne, BATCHES_MAX, |max| max - 1);
        if producer.batches.len() == batches_max {
            producer.batches.remove(0);
        }
        producer.batches.push(appended);
        producer.last_used_ms = now_ms;
        producer.max_timestamp = producer.max_timestamp.max(max_timestamp);
        producer
    }

    /// Returns the producer's state, creating it if necessary.
    #[inline]
    fn get_or_insert(&mut self, id: i64, epoch: i16, now_ms: i64) -> &mut Producer {
        self.producers
            .get_or_insert_with(id, || Producer::new(epoch, now_ms))
    }

    /// Puts back an earlier state of a producer that has no open transaction now.
    fn restore(&mut self, id: i64, producer: Producer) {
        if let Some(first) = producer.open_from {
            self.transactions.open.insert(first, id);
        }
        self.producers.insert(id, producer);
    }

    #[cold]
    fn forget(&mut self, id: i64) {
        if let Some(producer) = self.producers.remove(id) {
            self.transactions.forget(&producer);
        }
    }

    /// Panics if an invariant is violated.
    pub(crate) fn check_invariants(&self, log_end_offset: i64) {
        assert!(
            self.rejected.len() <= REJECTED_MAX,
            "too many rejected first batches are tracked"
        );

        self.producers.check_invariants();

        for (id, producer) in self.producers.iter().take(CHECKED_MAX) {
            assert!(
                !producer.batches.is_empty() || producer.last_marker.offset >= 0,
                "producer {id} has a batch or a transaction marker"
            );
            let open = producer
                .open_from
                .map(|first| self.transactions.open.get(&first));
            assert!(
                open.is_none_or(|owner| owner == Some(&id)),
                "producer {id}: open transaction is indexed by its first offset"
            );
            assert!(
                producer.batches.len() <= BATCHES_MAX,
                "producer {id} has at most five batches"
            );
            for pair in producer.batches.windows(2) {
                assert!(
                    pair[0].last_offset < pair[1].base_offset,
                    "producer {id}: batch offsets increase"
                );
                assert!(
                    follows(pair[0].last_sequence, pair[1].base_sequence),
                    "producer {id}: no sequence is missing"
                );
            }
            assert!(
                producer
                    .batches
                    .iter()
                    .all(|batch| batch.last_offset < log_end_offset),
                "producer {id}: all batches are below the log end offset"
            );
        }
    }
}

impl RejectedFirstBatch {
    fn is_of(&self, header: &BatchHeader) -> bool {
        self.id == header.producer_id && self.epoch == header.producer_epoch
    }
}

impl Producer {
    fn new(epoch: i16, now_ms: i64) -> Self {
        Self {
            epoch,
            last_used_ms: now_ms,
            max_timestamp: -1,
            owner: ProducerOwner::UNKNOWN,
            batches: Vec::new(),
            open_from: None,
            last_marker: LastMarker::default(),
        }
    }

    /// Returns whether the producer has been idle for `expiration_ms`. An open transaction keeps it
    /// from expiring.
    fn is_expired(&self, now_ms: i64, expiration_ms: i64) -> bool {
        self.open_from.is_none() && now_ms.saturating_sub(self.last_used_ms) >= expiration_ms
    }

    /// Returns the tracked batch that has exactly these first and last sequences.
    fn batch_of(&self, first: i32, last: i32) -> Option<&Appended> {
        self.batches
            .iter()
            .find(|batch| batch.base_sequence == first && batch.last_sequence == last)
    }

    /// Returns the offset of the producer's last record or marker.
    fn last_offset(&self) -> i64 {
        let last = self.batches.last().map_or(-1, |batch| batch.last_offset);
        last.max(self.last_marker.offset)
    }

    fn last_sequence(&self) -> i32 {
        self.batches.last().map_or(-1, |batch| batch.last_sequence)
    }
}

/// Returns whether sequence `next` directly follows `last`, wrapping to 0.
fn follows(last: i32, next: i32) -> bool {
    i64::from(next) == i64::from(last) + 1 || (next == 0 && last == i32::MAX)
}

#[cfg(test)]
mod memory_tests;
#[cfg(test)]
mod tests;

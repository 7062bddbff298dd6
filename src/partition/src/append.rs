//! The leader's appends: client batches, the broker's own batches, and transaction markers.
//!
//! An append is synchronous: it assigns offsets and fixes the order. The caller then
//! [waits](Partition::wait_committed) for the end offset before it acknowledges anything.
//!
//! [`Partition::append_as_leader`] takes a client's batch through these steps:
//!
//! 1. It rejects the batch if the topic is a *mirror*, a copy of another cluster's topic.
//! 2. It checks the producer's sequence, and returns the original offsets for a duplicate.
//! 3. It checks a transactional batch's *guard*: the time at which the broker began to verify the
//!    transaction with its coordinator (KIP-890). A later marker expires the guard, because the
//!    transaction may have ended.
//! 4. It rejects the batch if the partition is full, or if the topic is *frozen*: read-only except
//!    for open transactions, so that its clients can switch to another cluster.
//! 5. It appends the batch to the log. A *diskless* partition also appends it to the *journal*,
//!    which uploads it to object storage.
//!
//! The `mutant::` calls are deliberate bugs that only the simulator's self-test enables. Read each
//! `is_injected(..)` as false.

use bytes::Bytes;
use tailwater_record::{BatchHeader, TxnMarker};
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::now;
use tailwater_storage::{Durability, StorageError};

use crate::follower::effective_expiration_ms;
use crate::producer_state::SequenceCheck;
use crate::replica_context::LARGE_BATCH_BYTES;
use crate::{
    Acks, ActiveProducer, Partition, PartitionError, ProducerError, ProducerOwner, TxnVerification,
    VerificationGuard,
};

/// How far markers may extend a log beyond `max.partition.bytes` before the unneeded ones are
/// skipped.
const MARKER_HEADROOM_BYTES: u64 = 4 << 20;

/// The context of a client's append.
#[derive(Clone, Copy, Debug)]
pub struct AppendParams {
    /// What the producer waits for.
    pub acks: Acks,
    /// The current time, in Unix ms.
    pub now_ms: i64,
    /// The broker's `producer.id.expiration.ms`.
    pub producer_expiration_ms: i64,
    /// The user that sent the batch.
    pub producer_owner: ProducerOwner,
    /// The coordinator's confirmation, for a transactional batch.
    pub transaction: Option<TxnVerification>,
}

/// The position of a batch in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AppendedBatch {
    /// The offset of the batch's first record.
    pub base_offset: i64,
    /// The offset after the batch's last record.
    pub end_offset: i64,
    /// Whether the batch is a retry that was not appended again. The offsets are then those of the
    /// original, which may not be committed yet.
    pub is_duplicate: bool,
}

impl Partition {
    /// Appends a client's validated batch, unless it is a duplicate (KIP-98).
    ///
    /// # Errors
    /// Fails if the partition is unavailable or not led here, if the batch does not fit its
    /// producer's state, or if storage rejects it.
    #[inline]
    pub fn append_as_leader(
        &self,
        batch: Bytes,
        header: &BatchHeader,
        params: AppendParams,
    ) -> Result<AppendedBatch, PartitionError> {
        self.check_leader()?;

        let AppendParams {
            acks,
            now_ms,
            producer_expiration_ms,
            producer_owner,
            transaction,
        } = params;
        let producer_expiration_ms = effective_expiration_ms(producer_expiration_ms);

        // Reject writes to a mirror topic before checking sequences. Its producer state describes
        // the source cluster's producers, so a local batch must not be compared with that state.
        if self.topic().mirror().is_some() {
            self.expect_retry(header);
            return Err(PartitionError::WrongRole);
        }

        // Check the batch against its producer's state: first the sequence, then the transaction.
        if header.has_producer_id() {
            let mut producers = self.producers();
            let sequence = match producers.check(header, now_ms, producer_expiration_ms) {
                // An earlier batch of this producer was rejected with a transient error, which
                // explains the gap in the sequence. Return a retriable error for this batch too. On
                // an out-of-order error, librdkafka would bump its epoch and send its
                // unacknowledged batches again. Any of them that a failed leader had already stored
                // would then be duplicated. This applies only where another leader can take over
                // the records: from a replica, or from a diskless partition's journal.
                Err(ProducerError::OutOfOrderSequence { .. })
                    if (self.log().is_replicated() || self.is_diskless())
                        && producers.take_out_of_order_allowance(header.producer_id) =>
                {
                    return Err(PartitionError::NotEnoughReplicas);
                }
                checked => checked?,
            };

            if let SequenceCheck::Duplicate {
                base_offset,
                last_offset,
            } = sequence
            {
                return Ok(AppendedBatch {
                    base_offset,
                    end_offset: last_offset + 1,
                    is_duplicate: true,
                });
            }

            // A batch with an expired guard will be retried, so record it like any transient
            // rejection.
            if let Some(verification) = transaction {
                let checked = self
                    .check_copied_markers(verification.guard)
                    .and_then(|()| producers.check_transaction(header, verification));
                if checked == Err(ProducerError::VerificationExpired) {
                    producers.record_rejection(header);
                }
                checked?;
            }
        }

        // Apply the topic's restrictions. They follow the duplicate check, so that the retry of a
        // batch that is already in the log still succeeds.
        if self.topic().config.is_frozen {
            self.check_frozen_append(header)?;
        }
        if let Some(limit) = self.topic().config.partition_bytes_max
            && self.size_bytes() >= limit
        {
            return Err(PartitionError::Full(limit));
        }

        // Append the batch. If storage is full, the producer will retry it.
        let durability = if self.write_caching() {
            Durability::Cached
        } else if acks == Acks::Leader {
            Durability::EarlyAck
        } else {
            Durability::Durable
        };
        let appended = self
            .append_to_log(batch, header, durability, now_ms)
            .inspect_err(|error| {
                if matches!(
                    error,
                    StorageError::DiskFull | StorageError::MemoryFull { .. }
                ) {
                    self.expect_retry(header);
                }
            })?;

        if header.has_producer_id() {
            self.producers()
                .append(header, producer_owner, appended.base_offset, now_ms);
        }
        Ok(appended)
    }

    /// Records that a batch was rejected with a transient error. If the batch was its producer's
    /// first, the producer's later batches are rejected until the first has been retried.
    pub fn expect_retry(&self, header: &BatchHeader) {
        self.producers().record_rejection(header);
    }

    /// Appends a batch that a coordinator built, without checking sequences. `now_ms` is in Unix
    /// ms.
    ///
    /// # Errors
    /// Fails if the partition is unavailable or not led here, if its ISR is too small, or if
    /// storage rejects the batch.
    pub fn append_internal(
        &self,
        batch: Bytes,
        header: &BatchHeader,
        now_ms: i64,
    ) -> Result<AppendedBatch, PartitionError> {
        self.check_leader_with_isr()?;
        let appended = self.append_to_log(batch, header, Durability::Durable, now_ms)?;

        // Track the open transaction, which holds back the last stable offset.
        if header.attributes.is_transactional() {
            self.producers()
                .append(header, ProducerOwner::UNKNOWN, appended.base_offset, now_ms);
        }
        Ok(appended)
    }

    /// Appends a marker that commits or aborts a producer's transaction, unless it is a duplicate.
    /// `now_ms` is in Unix ms.
    ///
    /// # Errors
    /// Fails if the partition is unavailable or not led here, if the marker's producer or
    /// coordinator epoch is stale, or if storage rejects it.
    pub fn append_marker(
        &self,
        marker: &TxnMarker,
        now_ms: i64,
    ) -> Result<AppendedBatch, PartitionError> {
        self.check_leader_with_isr()?;

        // A read-only or overfull log does not store a marker that ends no transaction here. Report
        // success, so that the coordinator can complete the transaction.
        if self.skips_marker(marker) {
            // The marker's transaction has ended all the same. Expire the guards that were taken
            // before now, so that a late batch cannot reopen the transaction.
            self.verifications_valid_from_ns.set(now().as_nanos() + 1);

            let end_offset = self.log_end();
            return Ok(AppendedBatch {
                base_offset: end_offset,
                end_offset,
                is_duplicate: true,
            });
        }

        // A standalone broker's metadata has no partition states (leader, ISR and so on).
        let is_in_cluster = self.topic().state(self.tp().partition).is_some();

        // Fence a stale marker. If the transaction has already ended here, `check_marker` returns
        // the offset of the existing marker.
        if let Some(offset) = self.producers().check_marker(marker, is_in_cluster)? {
            return Ok(AppendedBatch {
                base_offset: offset,
                end_offset: offset + 1,
                is_duplicate: true,
            });
        }
        self.write_marker(marker, now_ms)
    }

    /// Returns whether the log is so far over its size limit that markers are skipped if their
    /// transaction has no records here. Such markers could otherwise fill the disk.
    pub(crate) fn is_out_of_marker_room(&self) -> bool {
        let limit = self.topic().config.partition_bytes_max;
        limit.is_some_and(|limit| self.size_bytes() >= limit + MARKER_HEADROOM_BYTES)
    }

    /// Appends a marker without checking it or the ISR.
    pub(crate) fn write_marker(
        &self,
        marker: &TxnMarker,
        now_ms: i64,
    ) -> Result<AppendedBatch, PartitionError> {
        if self.is_mirroring() {
            return Err(PartitionError::WrongRole);
        }

        let batch = marker.to_batch(now_ms);
        let header = BatchHeader::parse(&batch).expect("newly built batch is valid");
        let appended = self.append_to_log(batch, &header, Durability::Durable, now_ms)?;

        // End the transaction in the producer state, and index it if it was aborted.
        let aborted = self.producers().end(marker, appended.base_offset, now_ms);
        self.producers()
            .invalidate_guards(marker, || now().as_nanos());
        if let Some(aborted) = aborted {
            self.log().record_aborted(aborted);
        }
        Ok(appended)
    }

    /// Checks that a transaction that was verified under `guard` may still append here.
    ///
    /// # Errors
    /// Fails if its producer is fenced, or if it may have ended since.
    pub fn check_transaction(
        &self,
        producer_id: i64,
        epoch: i16,
        guard: VerificationGuard,
    ) -> Result<(), ProducerError> {
        self.check_copied_markers(guard)?;
        self.producers().check_may_extend(producer_id, epoch, guard)
    }

    /// Returns whether this replica leads and the producer has an open transaction in the given
    /// epoch. Its further batches then need no verification, because a marker is certain to follow.
    pub fn has_open_transaction(&self, producer_id: i64, epoch: i16) -> bool {
        self.is_leader() && self.producers().has_open_transaction(producer_id, epoch)
    }

    /// Rejects a guard that is older than the last marker that this replica copied as a follower,
    /// or skipped as the leader. That marker may have ended the guard's transaction.
    fn check_copied_markers(&self, guard: VerificationGuard) -> Result<(), ProducerError> {
        if guard.taken_ns < self.verifications_valid_from_ns.get()
            && !mutant::is_injected(Mutant::VerificationGuardIgnored)
        {
            return Err(ProducerError::VerificationExpired);
        }
        Ok(())
    }

    /// Returns the number of tracked producers.
    pub fn producer_count(&self) -> usize {
        self.producers().usage().producers
    }

    /// Returns the tracked producers, sorted by ID.
    pub fn active_producers(&self) -> Vec<ActiveProducer> {
        self.producers().active()
    }

    #[inline]
    fn check_leader(&self) -> Result<(), PartitionError> {
        self.check_available()?;
        if !self.is_leader() {
            return Err(PartitionError::WrongRole);
        }
        Ok(())
    }

    fn check_leader_with_isr(&self) -> Result<(), PartitionError> {
        self.check_leader()?;

        // `true` lets the broker's own batches use the journal space that is reserved for markers.
        self.check_journal_room(true)?;
        if self.is_below_min_isr() {
            Err(PartitionError::NotEnoughReplicas)
        } else {
            Ok(())
        }
    }

    /// Appends a checked batch to the local log and, on a diskless partition, to the journal.
    #[inline]
    fn append_to_log(
        &self,
        batch: Bytes,
        header: &BatchHeader,
        durability: Durability,
        now_ms: i64,
    ) -> Result<AppendedBatch, StorageError> {
        let bytes = batch.len();
        let journaled = self.journal_stream().map(|stream| (stream, batch.clone()));
        let appended = self.log().append(batch, header, durability, now_ms)?;
        if let Some((stream, batch)) = journaled {
            stream.append(
                &batch,
                appended.base_offset..appended.end_offset(),
                self.leader_epoch(),
            );
        }

        self.record_append(appended.end_offset(), bytes);

        // A large batch takes longer to replicate, so give the followers more time before they
        // count as stalled.
        if bytes >= LARGE_BATCH_BYTES
            && let Some(replica) = self.replica()
        {
            replica.context.record_large_batch(bytes);
        }
        if header.attributes.is_transactional() {
            self.transactional_end.set(appended.end_offset());
        }

        Ok(AppendedBatch {
            base_offset: appended.base_offset,
            end_offset: appended.end_offset(),
            is_duplicate: false,
        })
    }
}

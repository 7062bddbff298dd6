//! A follower's operations: appending the leader's batches unchanged, and truncating on divergence.
//!
//! The replica fetcher passes each fetched batch to [`Partition::append_as_follower`]. If the
//! leader reports a divergence instead, [`Partition::truncation_for`] decides how much to remove,
//! and [`Partition::truncate`] removes it and rewinds the producer state. A *mirror* partition,
//! which copies a partition of another cluster (its *source*), uses the same operations.
//!
//! The `mutant::` calls are deliberate bugs that only the simulator's self-test enables. Read each
//! `is_injected(..)` as false.

use bytes::Bytes;
use tailwater_record::{BatchHeader, batches};
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::{is_clock_trusted, wall_clock_ms, yield_now};
use tailwater_storage::{BatchSummary, Durability, EpochEnd};

use crate::producer_state::ProducerStates;
use crate::{Partition, PartitionError};

/// The truncation that a follower needs to match its leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Truncation {
    /// Keeps the batches that lie entirely below this offset.
    TruncateTo(i64),
    /// Like `TruncateTo`, but further truncation may follow, because the local log has no batch of
    /// the leader epoch that the leader returned.
    StepTo(i64),
    /// Deletes all records and restarts the log at this offset.
    RestartAt(i64),
}

/// A producer expiration time with which no producer ever expires.
pub(crate) const NO_PRODUCER_EXPIRATION_MS: i64 = i64::MAX;

/// Returns the producer expiration time that is in effect. No producer expires while the clock is
/// not trusted, because its retries would be appended again.
#[inline]
pub(crate) fn effective_expiration_ms(configured_ms: i64) -> i64 {
    if is_clock_trusted() {
        configured_ms
    } else {
        NO_PRODUCER_EXPIRATION_MS
    }
}

impl Partition {
    /// Returns the leader epoch of the last batch, or `None` if there has been none.
    pub fn last_epoch(&self) -> Option<i32> {
        self.log().last_epoch()
    }

    /// Announces that a fetch has returned batches of `bytes` in total, which are about to be
    /// appended. Storage can then write a large run of small batches directly to the segment,
    /// instead of to the write-ahead log first.
    pub fn expect_appends(&self, bytes: usize) {
        // Write-cached batches go through the write-ahead log anyway, and share its fsyncs.
        if !self.write_caching() || tailwater_shards::is_wal_bandwidth_scarce() {
            self.log().expect_appends(bytes);
        }
    }

    /// Appends a batch of the leader unchanged.
    ///
    /// # Errors
    /// Fails if the partition is unavailable or is led here, if the batch's leader epoch is not in
    /// the local metadata yet, or if storage rejects the batch.
    pub fn append_as_follower(
        &self,
        batch: Bytes,
        header: &BatchHeader,
    ) -> Result<(), PartitionError> {
        self.check_follower()?;
        self.copy_batch(batch, header)
    }

    /// Like [`Self::append_as_follower`], without checking the role.
    pub(crate) fn copy_batch(
        &self,
        batch: Bytes,
        header: &BatchHeader,
    ) -> Result<(), PartitionError> {
        let got = header.partition_leader_epoch;
        let current = self.leader_epoch();
        if got > current {
            return Err(PartitionError::UnknownLeaderEpoch { got, current });
        }

        // A marker may end a transaction that is being verified with its coordinator (KIP-890), so
        // expire all verifications that began before now.
        if header.attributes.is_control() {
            let now_ns = tailwater_shards::now().as_nanos();
            self.verifications_valid_from_ns.set(now_ns + 1);
        }

        // Append the batch. Transactional batches are fsynced even with `write.caching`.
        let summary = BatchSummary::of(header, &batch);
        let is_transactional = header.attributes.is_transactional()
            && !mutant::is_injected(Mutant::FollowerCachesTransactions);
        let durability = if self.write_caching() && !is_transactional {
            Durability::Cached
        } else {
            Durability::Durable
        };
        let journaled = self.journal_stream().map(|stream| (stream, batch.clone()));
        self.log().append_as_follower(batch, header, durability)?;
        if let Some((stream, batch)) = journaled {
            // Only a diskless mirror gets here. A takeover's replay has no stream yet.
            stream.append(&batch, header.base_offset..header.next_offset(), got);
        }
        if is_transactional {
            self.transactional_end.set(header.next_offset());
        }

        // Track the producer's state as the leader did, so that this replica can take over.
        let aborted = summary.and_then(|batch| self.producers().copy(&batch, wall_clock_ms()));
        if let Some(aborted) = aborted {
            self.log().record_aborted(aborted);
        }

        self.record_append(header.next_offset(), header.total_bytes());
        Ok(())
    }

    /// Advances the log start offset to the leader's, but not beyond the log end offset. A diskless
    /// mirror stops at its high watermark, which must not pass the committed records.
    ///
    /// # Errors
    /// Fails if the partition is unavailable or not a follower.
    pub fn follow_log_start(&self, leader_log_start: i64) -> Result<(), PartitionError> {
        self.check_follower()?;
        let limit = if self.is_diskless() {
            self.high_watermark().0
        } else {
            self.log_end()
        };

        let offset = leader_log_start.clamp(0, limit);
        if offset > self.log_start() {
            self.log().advance_log_start(offset)?;
            self.request_manifest();
        }
        Ok(())
    }

    /// Returns the truncation needed to match the leader, in whose log leader epoch `epoch` ends at
    /// offset `end` (KIP-279).
    pub fn truncation_for(&self, epoch: i32, end: i64, leader_compacts: bool) -> Truncation {
        let log = self.log();
        let log_end = self.log_end();

        // The logs agree up to the end of `epoch` here or on the leader, whichever is lower.
        let local = log.epoch_end(epoch, log_end).unwrap_or(EpochEnd {
            leader_epoch: epoch,
            end_offset: log_end,
        });
        let offset = local.end_offset.min(end);

        // Fetch the whole log again in two cases:
        //
        // - The logs diverge among the remote records. The leader drops the whole remote segment,
        //   which can start below the local log start offset.
        // - The truncated records may have superseded older records, which compaction (here or on
        //   the leader) may then have removed.
        let remote_end = log.remote().map_or(0, |summary| summary.end_offset);
        let diverges_in_remote = log.has_remote_only_records() && offset < remote_end;
        let may_be_compacted = offset < log.cleaned_end() || (offset < log_end && leader_compacts);
        if diverges_in_remote || may_be_compacted {
            Truncation::RestartAt(offset.min(self.log_start()))
        } else if local.leader_epoch < epoch {
            Truncation::StepTo(offset)
        } else {
            Truncation::TruncateTo(offset)
        }
    }

    /// Durably truncates the log. Not cancellation safe.
    ///
    /// Reads are rejected until the truncation and then the caller's `announce` future have
    /// completed. `announce` can publish a new leader epoch, so that consumers validate their
    /// position (KIP-320) before they read again.
    ///
    /// # Errors
    /// Fails if the partition is unavailable or not a follower. If the disk is full or the log is
    /// corrupt, the records stay unchanged.
    pub async fn truncate<E: From<PartitionError>>(
        &self,
        truncation: Truncation,
        announce: impl Future<Output = Result<(), E>>,
    ) -> Result<(), E> {
        self.check_follower()?;
        self.begin_truncation();
        let result = match self.truncate_log(truncation).await {
            Ok(()) => announce.await,
            Err(error) => Err(error.into()),
        };
        self.end_truncation();
        result
    }

    /// Makes a new leader forget the producers of another cluster. This applies after a *reset* (a
    /// recorded break in the partition's history) in which the log adopted that cluster's records
    /// from object storage. This cluster may assign the same producer IDs again.
    pub(crate) fn forget_adopted_producers(&self) {
        let reset = self
            .replica()
            .filter(|replica| replica.context.image().settings().has_remote_storage())
            .and_then(|replica| replica.state.reset);

        // The adopted records are those before the reset's epoch.
        if let Some(reset) = reset.filter(|reset| reset.adopts_bucket)
            && let Some(adopted) = self
                .log()
                .epoch_end(reset.leader_epoch.saturating_sub(1), self.log_end())
        {
            let abort_marker_count = 0;
            self.producers()
                .forget_mirrored(adopted.end_offset, abort_marker_count);
        }
    }

    /// Checks that this replica has a leader to copy from, in this cluster or in a mirror's source
    /// cluster.
    pub(crate) fn check_follower(&self) -> Result<(), PartitionError> {
        self.check_available()?;
        let writes_own_records = self.is_leader() && !self.is_mirroring();
        let lacks_leader = self.is_follower() && self.followed_leader().is_none();
        if writes_own_records || lacks_leader {
            Err(PartitionError::WrongRole)
        } else {
            Ok(())
        }
    }

    /// Truncates the log, and resets the producer state and the high watermark in the same step.
    pub(crate) async fn truncate_log(&self, truncation: Truncation) -> Result<(), PartitionError> {
        match truncation {
            Truncation::TruncateTo(offset) | Truncation::StepTo(offset) => {
                // Prefer undoing the producer state's latest changes. If the undo log does not
                // reach back to `offset`, rebuild the state from the log.
                let rollback = self.producers().rollback_to(offset);
                let replayed = match rollback {
                    Some(_) => ProducerStates::default(),
                    None => self.producers_below(offset).await?,
                };

                let on_truncated = |end| match rollback {
                    Some(rollback) => {
                        let mut producers = std::mem::take(&mut *self.producers());
                        producers.roll_back(rollback);
                        self.reset_to(end, producers);
                    }
                    None => self.on_truncated(replayed, end),
                };
                self.log().truncate_to(offset, on_truncated).await?
            }
            Truncation::RestartAt(offset) => {
                self.log()
                    .restart_at(offset, |end| {
                        self.on_truncated(ProducerStates::default(), end)
                    })
                    .await?
            }
        };
        Ok(())
    }

    /// Rebuilds producer state from the last batches below `offset`, including every transaction
    /// open at that offset.
    async fn producers_below(&self, offset: i64) -> Result<ProducerStates, PartitionError> {
        let mut producers = ProducerStates::default();
        if mutant::is_injected(Mutant::ProducerStateNotTruncated) {
            return Ok(producers);
        }

        let mut position = self.log().replay_from(offset);
        while position < offset {
            let step = self.log().scan_step(position, offset).await?;
            if step.next == position {
                break;
            }
            for batch in batches(&step.bytes).flatten() {
                if let Some(batch) = BatchSummary::of(&batch.header, &step.bytes[batch.range]) {
                    producers.copy(&batch, wall_clock_ms());
                }
            }
            position = step.next;
            yield_now().await;
        }
        Ok(producers)
    }

    /// Installs the rebuilt `producers` after a truncation to `end`. The rebuild reads only the
    /// last part of the log, so producers that wrote only before that part are taken from the old
    /// state.
    fn on_truncated(&self, mut producers: ProducerStates, end: i64) {
        let before = std::mem::take(&mut *self.producers());

        // If the truncation has emptied the log, none of the old producers is kept.
        if end > self.log_start() {
            producers.merge_from_before_truncation(before, end);
        }
        if self.log().is_replicated() {
            producers.enable_undo();
        }
        self.reset_to(end, producers);
    }
}

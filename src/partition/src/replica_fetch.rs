//! The checks of fetches that involve a follower, on both ends of the connection.
//!
//! On the leader, the broker calls [`Partition::validate_replica_fetch`] for each partition in a
//! follower's fetch. As in Kafka, such a fetch does two things: it asks for the records from its
//! offset on, and it *acknowledges* that the follower has stored all records below that offset. The
//! leader first checks that the follower's log is a prefix of its own, by comparing leader epochs
//! (KIP-595). It then records the acknowledgement, which may advance the high watermark.
//!
//! On a follower, [`Partition::stored_end`] and [`Partition::last_fetched_epoch`] give the position
//! to report to the leader, and [`Partition::validate_fetch_on_follower`] checks the fetch of a
//! consumer that reads from this replica (KIP-392).
//!
//! The `mutant::` calls are deliberate bugs that only the simulator's self-test enables. Read each
//! `is_injected(..)` as false.

use tailwater_shards::mutant::{self, Mutant};

use crate::acks::DurabilityLevel;
use crate::watchers::ReplicatedOffsets;
use crate::{
    EpochEnd, FetchPosition, FetchStart, FollowerFetch, Isolation, Partition, PartitionError,
};

/// The leader's side.
impl Partition {
    /// Checks a follower's fetch, and returns the offsets that it may read. Unlike a consumer, a
    /// follower also reads above the high watermark.
    ///
    /// `acknowledgement` is the progress that the follower reports, or `None` if there is no new
    /// report. It is recorded only if the follower's log is a prefix of this one.
    ///
    /// `sent_end` is set for a *streaming* fetch, which the follower sends before it has stored the
    /// previous response. It is the offset at which the previous responses ended. For example, with
    /// fetch offset 100 and `sent_end` 150, the follower acknowledges the records below 100, is
    /// still storing 100 to 149, and is sent the records from 150 on.
    ///
    /// # Errors
    /// Fails if the partition is unavailable or not led here, if the fetch does not name the
    /// current leader epoch, if its offset is outside the local log, or if the acknowledgement is
    /// rejected.
    pub fn validate_replica_fetch(
        &self,
        follower_id: i32,
        position: FetchPosition,
        acknowledgement: Option<FollowerFetch>,
        sent_end: Option<i64>,
    ) -> Result<FetchStart, PartitionError> {
        self.check_available()?;

        // A consumer may pass epoch -1 to skip the epoch check, but a follower may not.
        let got = position.current_leader_epoch;
        let current = self.leader_epoch();
        if got < 0 {
            return Err(PartitionError::FencedLeaderEpoch { got, current });
        }
        self.check_epoch(got)?;
        if !self.is_leader() {
            return Err(PartitionError::WrongRole);
        }

        // Compare the follower's log with this one. A follower with an empty log has no last epoch
        // to compare, so the leader must decide whether to trust its offset.
        let is_trusted = position.last_fetched_epoch < 0
            && self.trusts_empty_log(follower_id, position.offset, acknowledgement);
        let divergence = self.follower_divergence(position, is_trusted)?;

        // The follower needs records that only remote storage still has (KIP-405).
        if divergence.is_none() && position.offset < self.local_log_start() {
            let log_start = self.log_start();
            return Err(PartitionError::OffsetMovedToTieredStorage { log_start });
        }

        // The fetch offset acknowledges the records below it, but only if they are the same records
        // as here.
        let is_prefix =
            divergence.is_none() || mutant::is_injected(Mutant::DivergingFetchAcknowledged);
        if is_prefix && let Some(acknowledgement) = acknowledgement {
            self.record_follower_fetch(acknowledgement)?;
        }

        // Tell a diverging follower where to truncate, and send it no records.
        if let Some(end) = divergence
            && !mutant::is_injected(Mutant::FollowerDoesNotTruncate)
        {
            return Ok(FetchStart::Diverging(end));
        }

        let upto = self.log().readable_offset();
        let from = position.offset.max(sent_end.unwrap_or(0));
        Ok(self.fetch_start(from, upto, Isolation::ReadUncommitted))
    }

    /// Returns whether a follower with an empty log may continue at `offset`, although this leader
    /// may still have records below that offset.
    ///
    /// For example:
    ///
    /// 1. Leader A handles DeleteRecords up to offset 100, the end of its log.
    /// 2. Follower B learns of the deletion. Its log is now empty, and starts at 100.
    /// 3. A fails, and C is elected. C has not learned of the deletion, so its log starts at 0.
    /// 4. B fetches from C at offset 100.
    ///
    /// If C rejected the fetch, B would restart its log at 0. B could be elected before it has
    /// caught up, and would then reuse offsets below 100. C therefore trusts a member of the ISR or
    /// of the eligible leader replicas (ELR, KIP-966). Membership shows that there has been no
    /// unclean election since B learned its log start offset.
    fn trusts_empty_log(
        &self,
        follower_id: i32,
        offset: i64,
        acknowledgement: Option<FollowerFetch>,
    ) -> bool {
        let is_eligible = self.replica().is_some_and(|replica| {
            replica.state.isr.contains(&follower_id) || replica.state.elr.contains(&follower_id)
        });
        // Also keep trusting an empty log that this leader has accepted before. The follower may
        // have been proposed for the ISR because of that offset, so it must keep the offset.
        let was_accepted = self.followers().iter().any(|follower| {
            follower.broker_id == follower_id
                && follower.log_start == offset
                && follower.end_offset == offset
        });

        // The follower's log is empty if it starts at the fetch offset.
        match acknowledgement {
            Some(fetch) => fetch.log_start == offset && (is_eligible || was_accepted),
            None => was_accepted,
        }
    }

    /// Returns where a follower's log diverges from this one, or `None` if it is a prefix.
    /// `is_trusted` is the result of [`Self::trusts_empty_log`].
    fn follower_divergence(
        &self,
        position: FetchPosition,
        is_trusted: bool,
    ) -> Result<Option<EpochEnd>, PartitionError> {
        let offset = position.offset;
        let last_epoch = position.last_fetched_epoch;
        let log = self.log();
        let log_start = self.log_start();
        let end = self.log_end();
        let out_of_range = PartitionError::OffsetOutOfRange {
            offset,
            log_start,
            end,
        };

        if offset < log_start {
            return Err(out_of_range);
        }

        if last_epoch < 0 {
            // Without an epoch, nothing shows that the follower has the records below its offset.
            // Accept the fetch only if the follower needs none of those records, or if they were
            // mirrored from a cluster without leader epochs.
            let needs_no_epoch = is_trusted || log.epoch_at(offset - 1) == Some(-1);
            let copies_whole_log = offset == log_start;
            return if copies_whole_log || (offset <= end && needs_no_epoch) {
                Ok(None)
            } else {
                Err(out_of_range)
            };
        }

        // Find where the follower's last epoch ends in this log. The logs diverge if this log lacks
        // that epoch, or if the follower has more records in it.
        let epoch_end = log.epoch_end(last_epoch, end).ok_or(out_of_range)?;
        let diverges = epoch_end.leader_epoch < last_epoch || epoch_end.end_offset < offset;
        Ok(diverges.then_some(epoch_end))
    }

    /// Returns the offsets whose changes are signalled to followers' fetches.
    pub(crate) fn replicated_offsets(&self) -> ReplicatedOffsets {
        ReplicatedOffsets {
            log_start: self.log_start(),
            high_watermark: self.high_watermark().0,
            readable: self.log().readable_offset(),
        }
    }

    /// Chooses the follower from which a consumer at `offset` should read (KIP-392). Among the
    /// `candidates` that are in sync and have `offset`, it is the one with the longest log. The
    /// candidate for a diskless partition reads the bucket, and so has every offset.
    pub fn preferred_read_replica(&self, candidates: &[i32], offset: i64) -> Option<i32> {
        if self.is_diskless() {
            return candidates.first().copied();
        }

        let followers = self.followers().into_iter().filter(|follower| {
            follower.is_in_sync
                && candidates.contains(&follower.broker_id)
                && (follower.log_start..=follower.end_offset).contains(&offset)
        });
        let best = followers.max_by_key(|follower| follower.end_offset);
        best.map(|follower| follower.broker_id)
    }
}

/// The follower's side.
impl Partition {
    /// Returns the offset below which this follower may acknowledge records to its leader.
    ///
    /// | `write.caching` | a transactional batch awaits its fsync | the records must be |
    /// |---|---|---|
    /// | off | either | fsynced |
    /// | on | yes | fsynced |
    /// | on | no | written to the write-ahead log |
    pub fn stored_end(&self) -> i64 {
        if mutant::is_injected(Mutant::FollowerAcksBeforeSync) {
            self.log_end()
        } else {
            self.stored_level().end_offset(self.log())
        }
    }

    /// Returns the level that records must reach before this follower acknowledges them.
    fn stored_level(&self) -> DurabilityLevel {
        // Transactional batches must be fsynced even with `write.caching`. `transactional_end` is
        // the end offset of the last one, and can be above the log end after a truncation.
        let must_sync =
            self.log().durable_offset().0 < self.transactional_end.get().min(self.log_end());
        DurabilityLevel::of_acks_all(self.write_caching() && !must_sync)
    }

    /// Waits until [`Self::stored_end`] has reached the current log end offset, and the current log
    /// start offset is durable. The call, not the first poll, requests the fsync, so that many
    /// partitions can share one.
    ///
    /// # Errors
    /// The wait fails if the shard shuts down.
    pub fn wait_stored(&self) -> impl Future<Output = Result<(), PartitionError>> + use<> {
        let log = self.log();
        let end = self.log_end();
        let level = self.stored_level();
        let records = (self.stored_end() < end).then(|| level.wait(log, end));
        let log_start = log.wait_log_start_durable(self.log_start());

        async move {
            if let Some(records) = records {
                records.await?;
            }
            Ok(log_start.await?)
        }
    }

    /// Waits until all records are durable, also with `write.caching`, as a truncation requires.
    ///
    /// # Errors
    /// Fails if the partition is unavailable or the shard shuts down.
    pub async fn sync(&self) -> Result<(), PartitionError> {
        self.check_available()?;
        Ok(self.log().wait_durable(self.log_end()).await?)
    }

    /// Returns the epoch that this follower sends in its fetches, so that the leader can check for
    /// divergence. Returns -1 if the log has no epoch.
    ///
    /// The epoch of the last record is preferred to the log's last epoch. They differ if this
    /// replica was the leader and appended nothing. No other replica knows that empty epoch, so
    /// reporting it would cause a needless truncation.
    pub fn last_fetched_epoch(&self) -> i32 {
        let of_last_record = self.log().epoch_at(self.log_end() - 1);
        of_last_record.or(self.last_epoch()).unwrap_or(-1)
    }

    /// Like [`Self::validate_fetch`], for a consumer that reads from a follower.
    ///
    /// # Errors
    /// `OffsetNotAvailable` if the offset is in the log but above the high watermark. `WrongRole`,
    /// which sends the consumer to the leader, if this replica is not in sync or does not have the
    /// consumer's position: a follower may lag, so only the leader can tell a consumer to reset its
    /// offset.
    pub fn validate_fetch_on_follower(
        &self,
        position: FetchPosition,
        isolation: Isolation,
    ) -> Result<FetchStart, PartitionError> {
        let is_in_sync = self
            .followed_leader()
            .is_some_and(|leader| leader.is_in_sync);
        match self.validate_fetch(position, isolation) {
            Ok(FetchStart::Diverging(_)) | Err(PartitionError::OffsetOutOfRange { .. }) => {
                Err(PartitionError::WrongRole)
            }
            Ok(_) if !is_in_sync => Err(PartitionError::WrongRole),
            Ok(_) if position.offset > self.high_watermark().0 => {
                Err(PartitionError::OffsetNotAvailable)
            }
            other => other,
        }
    }
}

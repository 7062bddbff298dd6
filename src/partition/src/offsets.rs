//! Offset lookups and record deletion: ListOffsets, OffsetForLeaderEpoch and DeleteRecords.
//!
//! The broker's handlers call these functions on the partition's shard.
//!
//! The lookups normally run on the leader. While no leader can be elected because the metadata
//! quorum is lost, a replica that still serves reads (a *survivor*) responds too, but only with
//! results that a higher high watermark could not change.
//!
//! DeleteRecords advances the log start offset at once, and responds when no failover can undo
//! that. As in Kafka, it waits for the *low watermark*, the lowest log start offset among the live
//! replicas. A diskless partition also waits for its *manifest*, the list of its segments in the
//! *bucket* (object storage).
//!
//! The `mutant::` calls are deliberate bugs that only the simulator's self-test enables. Read each
//! `is_injected(..)` as false.

use std::rc::Rc;

use tailwater_shards::mutant::{self, Mutant};
use tailwater_storage::{EpochEnd, TimestampHit};

use crate::{Isolation, Partition, PartitionError};

/// The offset that ListOffsets asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OffsetSpec {
    /// The offset after the last visible record.
    Latest,
    /// The log start offset.
    Earliest,
    /// The first record with the largest timestamp (KIP-734).
    MaxTimestamp,
    /// The first record whose timestamp is at least this one, in Unix ms.
    Timestamp(i64),
    /// The first offset on the local disk (KIP-405).
    EarliestLocal,
    /// The last offset in the bucket (KIP-1005).
    LatestTiered,
    /// The first offset of a tiered partition that is not in the bucket yet (KIP-1023).
    EarliestPendingUpload,
}

/// The result of [`Partition::list_offset`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OffsetFound {
    /// The record's timestamp, or -1 if there is none.
    pub timestamp: i64,
    /// The offset, or -1 if there is none.
    pub offset: i64,
    /// The leader epoch of that offset, or -1 if there is none.
    pub leader_epoch: i32,
}

impl From<Option<TimestampHit>> for OffsetFound {
    fn from(hit: Option<TimestampHit>) -> Self {
        match hit {
            Some(hit) => Self {
                timestamp: hit.timestamp,
                offset: hit.offset,
                leader_epoch: hit.leader_epoch,
            },
            None => Self {
                timestamp: -1,
                offset: -1,
                leader_epoch: -1,
            },
        }
    }
}

impl Partition {
    /// Looks up an offset among the records that are visible at `isolation`. Finding none is not an
    /// error. Timestamps are searched in the local log only; see [`Self::needs_remote_lookup`].
    ///
    /// # Errors
    /// Fails if the partition is unavailable or not led here, `current_leader_epoch` differs from
    /// its epoch, or a read fails. A new leader also fails if the result could be lower than one
    /// that its predecessor returned (KIP-207).
    pub async fn list_offset(
        &self,
        spec: OffsetSpec,
        isolation: Isolation,
        current_leader_epoch: i32,
    ) -> Result<OffsetFound, PartitionError> {
        self.check_readable()?;
        self.check_epoch(current_leader_epoch)?;
        let is_survivor = self.is_survivor();
        if !is_survivor {
            self.check_serves_as_leader()?;
        }

        // The high watermark may be below one that clients have seen, on a new leader or on a
        // replica that serves reads without a quorum.
        let is_new_leader = || {
            self.replica().is_some()
                && !self.has_committed_epoch_start()
                && !mutant::is_injected(Mutant::StaleHighWatermarkListed)
        };
        let may_be_stale = is_survivor || is_new_leader();
        let found = self.find_offset(spec, self.visible_end(isolation)).await?;

        // Fail only the lookups whose result a higher high watermark could change.
        let depends_on_end = match spec {
            OffsetSpec::Latest => true,
            OffsetSpec::MaxTimestamp if is_survivor => true,
            OffsetSpec::MaxTimestamp | OffsetSpec::Timestamp(_) => found.offset < 0,
            OffsetSpec::Earliest
            | OffsetSpec::EarliestLocal
            | OffsetSpec::LatestTiered
            | OffsetSpec::EarliestPendingUpload => false,
        };
        if may_be_stale && depends_on_end {
            Err(PartitionError::OffsetNotAvailable)
        } else {
            Ok(found)
        }
    }

    /// Like [`Self::list_offset`], but in any role, and the latest offset is the log end offset.
    ///
    /// # Errors
    /// Fails if the partition is unavailable or damaged, `current_leader_epoch` differs from its
    /// epoch, or a read fails.
    pub async fn list_replica_offset(
        &self,
        spec: OffsetSpec,
        current_leader_epoch: i32,
    ) -> Result<OffsetFound, PartitionError> {
        self.check_readable()?;
        self.check_epoch(current_leader_epoch)?;

        if let Some(damage) = self.log().damage() {
            return Err(PartitionError::Storage(damage.to_string()));
        }
        if self.is_manifest_lost.get() && self.log().has_remote_only_records() {
            return Err(PartitionError::Storage(
                "the bucket has lost remote records".to_owned(),
            ));
        }

        let end = match spec {
            OffsetSpec::Latest => self.log_end(),
            _ => self.high_watermark().0,
        };
        self.find_offset(spec, end).await
    }

    async fn find_offset(
        &self,
        spec: OffsetSpec,
        visible_end: i64,
    ) -> Result<OffsetFound, PartitionError> {
        let log = self.log();
        Ok(match spec {
            OffsetSpec::Latest => OffsetFound {
                timestamp: -1,
                offset: visible_end,
                leader_epoch: log.leader_epoch(),
            },
            OffsetSpec::Earliest => self.found_at(self.log_start()),
            OffsetSpec::EarliestLocal => self.found_at(log.local_log_start()),
            OffsetSpec::MaxTimestamp => {
                // Like Kafka, return nothing if the record with the largest timestamp is not
                // visible yet.
                let hit = log.max_timestamp(self.high_watermark().0).await?;
                hit.filter(|hit| hit.offset < visible_end).into()
            }
            OffsetSpec::Timestamp(timestamp) => log
                .offset_for_timestamp(timestamp, visible_end)
                .await?
                .into(),
            OffsetSpec::EarliestPendingUpload if !self.topic().config.remote_storage_enable => {
                None.into()
            }
            OffsetSpec::EarliestPendingUpload => {
                let offset = log
                    .remote()
                    .map_or(0, |summary| summary.end_offset)
                    .max(self.log_start());
                OffsetFound {
                    timestamp: -1,
                    offset,
                    leader_epoch: log.epoch_at(offset).unwrap_or(-1),
                }
            }
            OffsetSpec::LatestTiered => match log.remote() {
                Some(remote) if remote.segments > 0 => OffsetFound {
                    timestamp: -1,
                    offset: remote.end_offset - 1,
                    leader_epoch: log.epoch_at(remote.end_offset - 1).unwrap_or(-1),
                },
                _ => None.into(),
            },
        })
    }

    /// Returns `offset` with the epoch of its record, or like Kafka with the current epoch if the
    /// log is empty.
    fn found_at(&self, offset: i64) -> OffsetFound {
        let leader_epoch = self
            .log()
            .epoch_at(offset)
            .unwrap_or_else(|| self.leader_epoch());
        OffsetFound {
            timestamp: -1,
            offset,
            leader_epoch,
        }
    }

    /// Returns the end of `leader_epoch`. On a standalone broker, the current epoch ends at the
    /// high watermark.
    ///
    /// # Errors
    /// Fails if the partition is unavailable or not led here, or if `current_leader_epoch` differs
    /// from its epoch. In a cluster, also fails if `leader_epoch` is newer than that.
    pub fn epoch_end(
        &self,
        leader_epoch: i32,
        current_leader_epoch: i32,
    ) -> Result<EpochEnd, PartitionError> {
        self.check_readable()?;
        self.check_epoch(current_leader_epoch)?;

        if self.is_survivor() && leader_epoch <= self.leader_epoch() {
            return Ok(self.epoch_end_on_survivor(leader_epoch));
        }
        self.check_serves_as_leader()?;
        // Reject an epoch of a later leader. Kafka returns offset -1 here, which some clients
        // mistake for a truncation.
        if self.replica().is_some() && leader_epoch > self.leader_epoch() {
            self.check_epoch(leader_epoch)?;
        }

        // In a cluster, search up to the log end offset. A new leader's high watermark may be below
        // a consumer's position, which would look like a truncation.
        let upto = match self.replica() {
            Some(_) => self.log_end(),
            None => self.high_watermark().0,
        };

        let end = self.log().epoch_end(leader_epoch, upto);
        Ok(end.unwrap_or(EpochEnd {
            leader_epoch: -1,
            end_offset: -1,
        }))
    }

    /// Advances the log start offset to `offset`, or to the high watermark if `offset` is -1
    /// (KIP-107). Reads see the change at once. The returned future yields the new log start offset
    /// when it is durable and all live followers have adopted it. The caller limits that wait.
    ///
    /// # Errors
    /// Fails if the partition is unavailable or not led here, or if `offset` is negative or above
    /// the high watermark.
    pub fn delete_records(
        self: &Rc<Self>,
        offset: i64,
    ) -> Result<impl Future<Output = Result<i64, PartitionError>> + use<>, PartitionError> {
        self.check_serves_as_leader()?;
        let log_start = self.log_start();
        let high_watermark = self.high_watermark().0;
        let target = if offset == -1 { high_watermark } else { offset };
        if !(0..=high_watermark).contains(&target) {
            return Err(PartitionError::OffsetOutOfRange {
                offset,
                log_start,
                end: high_watermark,
            });
        }

        self.log().advance_log_start(target)?;
        self.request_manifest();

        // Retention or another request may just have advanced the log start further; that must
        // become durable too.
        let new_log_start = target.max(log_start);
        let durable = self.log().wait_log_start_durable(new_log_start);
        let partition = Rc::clone(self);
        let leadership = self.leadership();

        // Wait until no failover can bring the records back: the new log start offset must be on
        // the local disk, in the manifest (for a diskless partition only) and on the followers.
        Ok(async move {
            if !mutant::is_injected(Mutant::LogStartAckedEarly) {
                durable.await?;
            }
            partition
                .wait_manifest_log_start(new_log_start, leadership)
                .await?;
            let low_watermark = partition.wait_low_watermark(target, leadership).await?;
            Ok(new_log_start.min(low_watermark))
        })
    }

    /// Waits until the log start offsets of all unfenced followers have reached `target`, and
    /// returns the lowest.
    async fn wait_low_watermark(
        &self,
        target: i64,
        leadership: Option<u32>,
    ) -> Result<i64, PartitionError> {
        // A standalone broker has no followers, so nothing limits the result.
        let Some(context) = self.replica().map(|replica| Rc::clone(&replica.context)) else {
            return Ok(i64::MAX);
        };
        let is_live = |id| {
            context
                .broker_epoch_if(id, |broker| !broker.is_fenced)
                .is_some()
        };

        loop {
            self.check_available()?;
            if self.leadership() != leadership {
                return Err(PartitionError::WrongRole);
            }

            let followers = self.followers().into_iter();
            let live = followers.filter(|follower| is_live(follower.broker_id));
            let low_watermark = live
                .map(|follower| follower.log_start)
                .fold(i64::MAX, i64::min);
            if low_watermark >= target {
                return Ok(low_watermark);
            }
            context.low_watermark_changed.notified().await;
        }
    }
}

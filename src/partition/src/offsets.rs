//! Offset lookups and record deletion: ListOffsets, OffsetForLeaderEpoch and DeleteRecords.

use tailwater_shards::mutant::{self, Mutant};
use tailwater_storage::TimestampHit;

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
    /// The last offset in tiered storage (KIP-1005), or the first that awaits upload (KIP-1023). There is no tiered
    /// storage, so nothing is found.
    Tiered,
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
        let (timestamp, offset, leader_epoch) = hit.map_or((-1, -1, -1), |hit| {
            (hit.timestamp, hit.offset, hit.leader_epoch)
        });
        Self {
            timestamp,
            offset,
            leader_epoch,
        }
    }
}

/// The end of a leader epoch in a log (KIP-101, KIP-279).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EpochEnd {
    /// The highest epoch that is not above the requested one, or -1 if there is none.
    pub leader_epoch: i32,
    /// The end offset of that epoch, or -1 if there is none.
    pub end_offset: i64,
}

impl Partition {
    /// Looks up an offset among the records that are visible at `isolation`. Finding none is not an error.
    ///
    /// # Errors
    /// Fails if the partition is unavailable, `current_leader_epoch` differs from its epoch, or a read fails.
    pub async fn list_offset(
        &self,
        spec: OffsetSpec,
        isolation: Isolation,
        current_leader_epoch: i32,
    ) -> Result<OffsetFound, PartitionError> {
        self.check_available()?;
        self.check_epoch(current_leader_epoch)?;
        let (log, visible_end) = (self.log(), self.visible_end(isolation));
        Ok(match spec {
            OffsetSpec::Latest => OffsetFound {
                timestamp: -1,
                offset: visible_end,
                leader_epoch: log.leader_epoch(),
            },
            OffsetSpec::Earliest => {
                let offset = self.log_start();
                // Kafka returns the epoch of the first record, or the current epoch for an empty log.
                let leader_epoch = log.epoch_at(offset).unwrap_or_else(|| log.leader_epoch());
                OffsetFound {
                    timestamp: -1,
                    offset,
                    leader_epoch,
                }
            }
            OffsetSpec::MaxTimestamp => {
                // Like Kafka, return nothing if the record with the largest timestamp is not visible yet.
                let hit = log.max_timestamp(self.high_watermark().0).await?;
                hit.filter(|hit| hit.offset < visible_end).into()
            }
            OffsetSpec::Timestamp(timestamp) => log
                .offset_for_timestamp(timestamp, visible_end)
                .await?
                .into(),
            OffsetSpec::Tiered => None.into(),
        })
    }

    /// Returns the end of `leader_epoch`. The current epoch ends at the high watermark, as in Kafka for consumers.
    ///
    /// # Errors
    /// Fails if the partition is unavailable, or if `current_leader_epoch` differs from its epoch.
    pub fn epoch_end(
        &self,
        leader_epoch: i32,
        current_leader_epoch: i32,
    ) -> Result<EpochEnd, PartitionError> {
        self.check_available()?;
        self.check_epoch(current_leader_epoch)?;
        let end = self.log().epoch_end(leader_epoch, self.high_watermark().0);
        let (leader_epoch, end_offset) = end.unwrap_or((-1, -1));
        Ok(EpochEnd {
            leader_epoch,
            end_offset,
        })
    }

    /// Advances the log start offset to `offset`, or to the high watermark if `offset` is -1 (KIP-107). Reads see the
    /// change at once. The returned future yields the new log start offset when it is durable.
    ///
    /// # Errors
    /// Fails if the partition is unavailable, or if `offset` is negative or above the high watermark.
    pub fn delete_records(
        &self,
        offset: i64,
    ) -> Result<impl Future<Output = Result<i64, PartitionError>> + use<>, PartitionError> {
        self.check_available()?;
        let (log_start, high_watermark) = (self.log_start(), self.high_watermark().0);
        let target = if offset == -1 { high_watermark } else { offset };
        if !(0..=high_watermark).contains(&target) {
            return Err(PartitionError::OffsetOutOfRange {
                offset,
                log_start,
                end: high_watermark,
            });
        }
        self.log().advance_log_start(target)?;
        // Retention or another request may just have advanced the log start further; that must become durable too.
        let new_log_start = target.max(log_start);
        let durable = self.log().wait_log_start_durable(new_log_start);
        Ok(async move {
            if !mutant::is(Mutant::LogStartAckedEarly) {
                durable.await?;
            }
            Ok(new_log_start)
        })
    }
}

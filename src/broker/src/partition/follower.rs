//! Follower operations for shadow partitions: appends the source cluster's batches unchanged, and truncates on
//! divergence.

use bytes::Bytes;
use tailwater_record::{BatchHeader, batches};
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::{wall_clock_ms, yield_now};
use tailwater_storage::BatchSummary;

use super::{HighWatermark, LastStableOffset, Partition, PartitionState};
use crate::BrokerError;
use crate::producer_state::ProducerStates;

/// Bytes read between yields when rebuilding producer state.
const REPLAY_STEP_BYTES: usize = 256 << 10;

/// The truncation that a shadow partition needs to match its source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Truncation {
    /// Keeps the batches that lie entirely below this offset.
    TruncateTo(i64),
    /// Like `TruncateTo`, but further truncation may follow, because the local log has no batch of the leader epoch
    /// that the source cluster returned.
    StepTo(i64),
    /// Deletes all records and restarts the log at this offset.
    RestartAt(i64),
}

impl Partition {
    /// Fails unless the partition is available and still mirrors its source.
    pub(crate) fn check_following(&self) -> Result<(), BrokerError> {
        self.check_available()?;
        self.topic()
            .followed()
            .map(drop)
            .ok_or(BrokerError::NotLeaderOrFollower)
    }

    pub(crate) fn is_truncating(&self) -> bool {
        self.service.get() == PartitionState::Truncating
    }

    /// Adopts the source's leader epoch from the metadata, so that clients of the shadow topic see it.
    pub(super) fn observe_epoch(&self) {
        if let Some(origin) = self.topic().followed() {
            self.log.observe_epoch(origin.epoch(self.tp.partition));
        }
    }

    /// Appends a batch from the source cluster. The batch's leader epoch must already be in the local metadata.
    pub(crate) fn append_copy(
        &self,
        batch: Bytes,
        header: &BatchHeader,
        expiration_ms: i64,
    ) -> Result<(), BrokerError> {
        self.check_following()?;
        let (got, current) = (header.partition_leader_epoch, self.log.leader_epoch());
        if got > current {
            return Err(BrokerError::UnknownLeaderEpoch { got, current });
        }
        let summary = BatchSummary::of(header, &batch);
        self.log.append_as_follower(batch, header)?;
        let aborted = summary.and_then(|batch| {
            self.producers()
                .copy(&batch, wall_clock_ms(), expiration_ms)
        });
        if let Some(aborted) = aborted {
            self.log.record_aborted(aborted);
        }
        self.appended(header.next_offset(), header.total_bytes());
        Ok(())
    }

    /// Truncates the log and awaits `announce` before serving reads again, so that consumers see the new leader epoch
    /// and validate their position (KIP-320). Not cancellation safe.
    pub(crate) async fn truncate(
        &self,
        back: Truncation,
        announce: impl Future<Output = Result<(), BrokerError>>,
    ) -> Result<(), BrokerError> {
        self.check_following()?;
        self.service.set(PartitionState::Truncating);
        self.invalidate_tail_snapshot();
        let gone = async {
            self.truncate_log(back).await?;
            announce.await
        }
        .await;
        if self.is_truncating() {
            self.service.set(PartitionState::Open);
            self.advance();
            self.mark_all(|marker| marker.mark_urgent());
        }
        gone
    }

    async fn truncate_log(&self, back: Truncation) -> Result<(), BrokerError> {
        match back {
            Truncation::TruncateTo(offset) | Truncation::StepTo(offset) => {
                let producers = self.producers_below(offset).await?;
                self.log
                    .truncate_to(offset, |end| self.on_truncated(producers, end))
                    .await?
            }
            Truncation::RestartAt(offset) => {
                self.log
                    .restart_at(offset, |end| {
                        self.on_truncated(ProducerStates::default(), end)
                    })
                    .await?
            }
        };
        Ok(())
    }

    /// Rebuilds producer state from the last batches below `offset`, including every transaction open at that offset.
    async fn producers_below(&self, offset: i64) -> Result<ProducerStates, BrokerError> {
        let mut producers = ProducerStates::default();
        if mutant::is(Mutant::ProducerStateNotTruncated) {
            return Ok(producers);
        }
        let mut at = self.log.replay_from(offset);
        while at < offset {
            let read = self.log.read(at, offset, REPLAY_STEP_BYTES, true).await?;
            if read.next == at {
                break;
            }
            let bytes = read.slices.concat();
            for batch in batches(&bytes).flatten() {
                if let Some(batch) = BatchSummary::of(&batch.header, &bytes[batch.range]) {
                    producers.copy(&batch, wall_clock_ms(), i64::MAX);
                }
            }
            at = read.next;
            yield_now().await;
        }
        Ok(producers)
    }

    fn on_truncated(&self, mut producers: ProducerStates, end: i64) {
        let (before, log_start) = (self.producers.take(), self.log_start());
        if end > log_start {
            producers.take_idle(before, end, wall_clock_ms());
        }
        self.high_watermark.set(HighWatermark(end));
        self.last_stable_offset
            .set(LastStableOffset(producers.stable_end(end).max(log_start)));
        self.producers.replace(producers);
        self.in_flight.borrow_mut().clear();
    }
}

//! Follower operations for shadow partitions: appends the source's batches unchanged, and truncates on divergence.

use bytes::Bytes;
use tailwater_record::{BatchHeader, batches};
use tailwater_shards::planted::{self, Planted};
use tailwater_shards::{wall_clock_ms, yield_now};
use tailwater_storage::BatchSummary;

use super::{HighWatermark, LastStableOffset, Partition, Service};
use crate::BrokerError;
use crate::producer_state::ProducerStates;

/// Bytes read between yields when rebuilding producer state.
const REPLAY_STEP_BYTES: usize = 256 << 10;

/// The truncation that a shadow partition needs to match its source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Back {
    /// Keeps the batches that lie entirely below this offset.
    TruncateTo(i64),
    /// Like `TruncateTo`, but further truncation may follow, because the local log has no batch of the source's epoch.
    StepTo(i64),
    /// Deletes all records and restarts the log at this offset.
    RestartAt(i64),
}

impl Partition {
    /// Fails unless the partition is available and still mirrors its source.
    pub(crate) fn check_following(&self) -> Result<(), BrokerError> {
        self.check_in_service()?;
        self.topic()
            .followed()
            .map(drop)
            .ok_or(BrokerError::NotLeaderOrFollower)
    }

    pub(crate) fn is_truncating(&self) -> bool {
        self.service.get() == Service::Truncating
    }

    /// Adopts the source's leader epoch from the metadata, so that clients of the shadow topic see it.
    pub(super) fn learn_epoch(&self) {
        if let Some(origin) = self.topic().followed() {
            self.log.learn_epoch(origin.epoch(self.tp.partition));
        }
    }

    /// Appends a batch from the source. Its leader epoch must already be in the metadata.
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
        self.log.append_as_is(batch, header)?;
        let aborted = summary.and_then(|batch| {
            self.producers()
                .copy(&batch, wall_clock_ms(), expiration_ms)
        });
        if let Some(aborted) = aborted {
            self.log.note_aborted(aborted);
        }
        self.appended(header.next_offset(), header.total_bytes());
        Ok(())
    }

    /// Truncates the log and awaits `announce` before serving reads again, so that consumers see the new epoch and
    /// validate their position (KIP-320). Not cancellation safe.
    pub(crate) async fn go_back(
        &self,
        back: Back,
        announce: impl Future<Output = Result<(), BrokerError>>,
    ) -> Result<(), BrokerError> {
        self.check_following()?;
        self.service.set(Service::Truncating);
        self.take_notice_down();
        let gone = async {
            self.cut(back).await?;
            announce.await
        }
        .await;
        if self.is_truncating() {
            self.service.set(Service::Open);
            self.advance();
            self.mark_all(|marker| marker.mark_urgent());
        }
        gone
    }

    async fn cut(&self, back: Back) -> Result<(), BrokerError> {
        match back {
            Back::TruncateTo(offset) | Back::StepTo(offset) => {
                let producers = self.producers_below(offset).await?;
                self.log
                    .truncate_to(offset, |end| self.was_cut(producers, end))
                    .await?
            }
            Back::RestartAt(offset) => {
                self.log
                    .restart_at(offset, |end| self.was_cut(ProducerStates::default(), end))
                    .await?
            }
        };
        Ok(())
    }

    /// Rebuilds producer state from the last batches below `offset`, including every transaction open at that offset.
    async fn producers_below(&self, offset: i64) -> Result<ProducerStates, BrokerError> {
        let mut producers = ProducerStates::default();
        if planted::is(Planted::ProducersNotCutBack) {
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

    fn was_cut(&self, mut producers: ProducerStates, end: i64) {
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

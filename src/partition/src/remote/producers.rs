//! The producer state of remote segments.
//!
//! Each remote segment is stored with the producer state at its end. If that object is missing or
//! corrupt, the state is rebuilt from the previous segment's state and the segment's batches.
//!
//! A replica that starts at the end of the remote records needs this state to detect duplicates,
//! and an upload needs it to compute the next segment's state. The *manifest* is the object that
//! lists the remote segments.

use bytes::Bytes;
use tailwater_shards::{YieldBudget, wall_clock_ms};
use tailwater_storage::{BatchSummary, Read};
use tailwater_tiered::{Bucket, Manifest, ManifestKind, RemoteError, RemoteSegment, SegmentReader};

use super::TieringError;
use super::batch_headers::BatchHeaders;
use crate::Partition;
use crate::follower::NO_PRODUCER_EXPIRATION_MS;
use crate::follower::effective_expiration_ms;
use crate::producer_state::ProducerStates;

/// The most memory that the producers of a remote segment take. Every segment repeats them, and no
/// shard's budget covers them while they are computed.
const REMOTE_PRODUCERS_BYTES_MAX: usize = 2 << 20;

impl Partition {
    /// Loads the producer state at the end of the manifest, and rebuilds it if its object is
    /// missing or corrupt. With `is_replica`, the state keeps undo information for truncations. The
    /// backup of a compacted topic has no producer state, so its result is empty.
    pub(super) async fn load_producers(
        &self,
        bucket: &Bucket,
        manifest: &Manifest,
        is_replica: bool,
    ) -> Result<ProducerStates, TieringError> {
        let last = manifest.last_segment();
        let snapshot = match last.filter(|_| manifest.kind == ManifestKind::Tiered) {
            Some(last) => Some(match bucket.producers(self.tp(), last).await {
                Err(error @ (RemoteError::Missing { .. } | RemoteError::Corrupt { .. })) => {
                    let rebuilt = Box::pin(self.rebuild_producers(bucket, manifest, last)).await?;
                    tracing::warn!(
                        partition = %self.name(),
                        %error,
                        "rebuilt the remote producer state from the last segment"
                    );
                    rebuilt
                }
                result => result?,
            }),
            None => None,
        };

        let end = manifest.end_offset();
        let now_ms = wall_clock_ms();
        let (producers, _) =
            ProducerStates::recover(snapshot.as_deref(), &[], end, now_ms, is_replica)?;
        Ok(producers)
    }

    /// Computes the encoded producer state of `segment` from its batches and its predecessor's
    /// state.
    async fn rebuild_producers(
        &self,
        bucket: &Bucket,
        manifest: &Manifest,
        segment: &RemoteSegment,
    ) -> Result<Bytes, TieringError> {
        let tp = self.tp();
        let start = segment.base_offset;

        let mut snapshot = None;
        if start > manifest.log_start
            && let Some(previous) = bucket.find_segment(tp, manifest, start - 1).await?
        {
            snapshot = Some(bucket.producers(tp, &previous).await?);
        }
        let (mut producers, _) =
            ProducerStates::recover(snapshot.as_deref(), &[], start, wall_clock_ms(), false)?;

        let mut reader = SegmentReader::new(bucket, tp, segment);
        while let Some(batches) = reader.next().await? {
            let read = Read {
                bytes: batches.len(),
                slices: [batches].into(),
                next: segment.end_offset,
                ..Read::default()
            };
            replay(&mut producers, &read, NO_PRODUCER_EXPIRATION_MS).await;
        }
        Ok(producers.snapshot(self.producer_snapshot_format()))
    }
}

/// Applies the batches of `read` to `producers`.
pub(super) async fn replay(producers: &mut ProducerStates, read: &Read, expiration_ms: i64) {
    let now_ms = wall_clock_ms();
    let expiration_ms = effective_expiration_ms(expiration_ms);
    let mut work = YieldBudget::default();
    for head in BatchHeaders::new(read) {
        if let Some(batch) = BatchSummary::of(&head.header, &head.bytes) {
            producers.copy(&batch, now_ms);
        }
        work.spend(1).await;
    }

    // Remote records are committed, so the transactions that have ended need no more tracking.
    producers.forget_committed(read.next);
    producers
        .shrink(REMOTE_PRODUCERS_BYTES_MAX, now_ms, expiration_ms)
        .await;
}

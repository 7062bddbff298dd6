//! Truncation without copying, for a cluster node's logs. See docs/decisions/truncation.md.
//!
//! [`Log::shorten`] is one of the two ways in which `Log::truncate_to` changes a log in memory; the
//! caller then makes the change durable. An *extent* is a run of one log's record batches that is
//! stored as one entry of the write-ahead log (WAL). A *segment flush* copies extents to their
//! segment file. A segment is *complete* once it is closed and entirely durable in its file.
//!
//! The records below the truncation point stay where they are, in the WAL or in their segment file.
//! Only the recorded lengths change, so the cost does not depend on the size of the segment.
//!
//! Invariant: a byte that is durable in a segment file is never written again. A segment that is
//! truncated within its durable part is therefore closed.

use std::rc::Rc;

use tailwater_record::batches;

use super::read::ReadSource;
use super::truncate::{Leftovers, Target};
use super::{AbortedTransaction, Log, WalExtent, cold};
use crate::compaction::CleanerError;
use crate::error::ReadError;
use crate::segment::writer::write_index;
use crate::storage::StorageShard;

/// The place at which a truncated log ends.
#[derive(Debug, Clone, Copy)]
pub(super) struct TruncationPoint {
    /// The new log end offset.
    pub(super) end: i64,
    /// Base offset of the first segment that loses records.
    pub(super) segment: i64,
    /// The number of that segment's bytes that survive.
    pub(super) position: u64,
}

impl Log {
    /// Returns whether the log can be truncated without copying. A compacted segment cannot be
    /// shortened, because its checksums cover whole chunks.
    pub(super) fn can_shorten(&self, shared: &StorageShard, target: Target) -> bool {
        shared.is_cluster_node()
            && match target {
                Target::EmptyAt(_) => true,
                Target::Below(offset) => offset >= self.cleaned_end(),
            }
    }

    /// Truncates the log in memory. The log is unchanged after an error.
    pub(super) async fn shorten(
        &self,
        shared: &Rc<StorageShard>,
        target: Target,
    ) -> Result<Leftovers, CleanerError> {
        self.sync_all(shared).await?;

        let restart_offset = match target {
            Target::EmptyAt(at) => at,
            Target::Below(offset) => match self.truncation_point(offset).await? {
                point if point.end > self.log_start() => {
                    return self.shorten_to(shared, point).await;
                }
                point => point.end,
            },
        };

        // No record survives, so the log restarts empty.
        let _exclusive = shared.lock_all_flushes().await;
        self.check_still_available()?;
        Ok(self.apply_restart(restart_offset))
    }

    /// Ends the log at `point`, which is above the log start offset.
    async fn shorten_to(
        &self,
        shared: &StorageShard,
        point: TruncationPoint,
    ) -> Result<Leftovers, CleanerError> {
        let aborted = self.aborted_in(point.segment, point.end).await?;
        let _exclusive = shared.lock_all_flushes().await;
        self.check_still_available()?;

        // A segment that is cut within its durable part is closed. It then skips its last flush,
        // which would have written the index, so write the index here.
        let closed = {
            let segments = self.inner.segments.borrow();
            match segments.by_base(point.segment) {
                Some((segment, _))
                    if (1..=segment.durable_len).contains(&point.position)
                        && !segment.is_complete() =>
                {
                    segment.index.clone().map(|index| (segment.name(), index))
                }
                _ => None,
            }
        };
        if let Some((name, index)) = closed {
            let mut index = index.borrow().clone();
            index.truncate(point.position);
            let written = write_index(shared, self, name, &index.into(), point.position).await;
            written.map_err(CleanerError::from_flush_error)?;
            self.check_still_available()?;
        }

        Ok(self.apply_shortening(point, aborted))
    }

    /// Changes the log's state in memory, without an await in between. `aborted` are the surviving
    /// aborted transactions of the shortened segment.
    fn apply_shortening(
        &self,
        point: TruncationPoint,
        aborted: Vec<AbortedTransaction>,
    ) -> Leftovers {
        let inner = &self.inner;
        let mut segments = inner.segments.borrow_mut();
        let mut tail = inner.tail.borrow_mut();
        let obsolete = segments.shorten(point.segment, point.position);
        inner.flush.release(tail.truncate(point));

        // The file of a segment that is now complete may have bytes beyond the segment's end.
        let shortened = match segments.by_base(point.segment) {
            Some((last, _)) if last.is_complete() => Some((last.name(), last.len)),
            _ => None,
        };

        inner.txn_index.truncate(point.segment, aborted);
        self.end_at(point.end);
        drop(segments);
        drop(tail);
        inner.release_flushed();
        Leftovers {
            obsolete,
            shortened,
        }
    }

    /// Finds the end of the last batch that is entirely below `offset`. Reads at most one extent,
    /// or the batch headers between two index entries.
    async fn truncation_point(&self, offset: i64) -> Result<TruncationPoint, ReadError> {
        loop {
            self.inner.health.check_readable()?;
            let (extent, bytes) = match self.source(offset) {
                ReadSource::Memory(extent, bytes) => (extent, bytes),
                ReadSource::Wal(extent) => match self.read_extent(&extent).await? {
                    Some(bytes) => (extent, bytes),
                    // The extent has moved during the read. Look it up again.
                    None => continue,
                },
                ReadSource::Segment(source) if offset < self.inner.offsets.end() => {
                    return Box::pin(cold::truncation_point(self, &source, offset)).await;
                }
                // No segment has records on both sides of the offset.
                ReadSource::Segment(_) | ReadSource::Gap(_) | ReadSource::Nowhere => {
                    return Ok(TruncationPoint {
                        end: offset,
                        segment: offset,
                        position: 0,
                    });
                }
            };
            return Ok(point_in_extent(&extent, &bytes, offset));
        }
    }
}

/// Returns the truncation point for `offset` within an extent whose records are `bytes`.
fn point_in_extent(extent: &WalExtent, bytes: &[u8], offset: i64) -> TruncationPoint {
    let (end, len) = whole_batches_below(bytes, offset).unwrap_or((extent.span.base, 0));
    TruncationPoint {
        end,
        segment: extent.span.segment_base,
        position: extent.span.position + len as u64,
    }
}

/// Returns the end offset and the size of the leading batches that are entirely below `offset`, if
/// there are any.
pub(crate) fn whole_batches_below(bytes: &[u8], offset: i64) -> Option<(i64, usize)> {
    let ends = batches(bytes).map_while(Result::ok);
    let ends = ends.map(|batch| (batch.header.next_offset(), batch.range.end));
    ends.take_while(|(end, _)| *end <= offset).last()
}

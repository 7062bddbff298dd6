//! Truncation without copying, for a cluster node's logs. See docs/internals/storage.md.
//!
//! [`Log::shorten`] is one of the two ways in which `Log::truncate_to` changes a log in memory; the
//! caller then makes the change durable. The records below the truncation point stay where they
//! are, in the write-ahead log (WAL) or in their segment file. Only the recorded lengths change, so
//! the cost does not depend on the size of the segment.
//!
//! An *extent* is a run of one log's record batches that is stored as one WAL entry. A *segment
//! flush* copies extents to their segment file. A segment is *complete* once it is closed and
//! entirely durable in its file.
//!
//! Invariant: a byte that is durable in a segment file is never written again. A segment that is
//! truncated within its durable part is therefore closed.
//!
//! A shortened segment's maximum timestamp may come from a truncated record, so lookups treat it as
//! an upper bound, and retention may delete the segment late. Its file can end in truncated bytes.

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
        self.wait_until_quiescent(shared).await?;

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

        // A segment that is cut within its durable part becomes complete. It then skips its last
        // flush, which would have written the index, so write the index here. A segment that was
        // complete before has an index file already, and one that is cut at position 0 is removed.
        let unwritten_index = {
            let segments = self.inner.segments.borrow();
            segments.by_base(point.segment).and_then(|segment| {
                let is_cut_in_durable_part = (1..=segment.durable_len).contains(&point.position);
                if !is_cut_in_durable_part || segment.is_complete() {
                    return None;
                }
                Some((segment.name(), segment.index.clone()?))
            })
        };
        if let Some((name, index)) = unwritten_index {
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
            Some(last) if last.is_complete() => Some((last.name(), last.len)),
            _ => None,
        };

        inner.txn_index.truncate(point.segment, aborted);
        self.truncate_offsets_and_epochs(point.end);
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
    let WholeBatches { end, len } = whole_batches_below(bytes, offset).unwrap_or(WholeBatches {
        end: extent.span.base,
        len: 0,
    });
    TruncationPoint {
        end,
        segment: extent.span.segment_base,
        position: extent.span.position + len as u64,
    }
}

/// The whole batches at the start of a buffer.
pub(crate) struct WholeBatches {
    /// The end offset of the last batch.
    pub(crate) end: i64,
    /// The size of the batches, in bytes.
    pub(crate) len: usize,
}

/// Returns the end offset and the size of the leading batches that are entirely below `offset`, if
/// there are any.
pub(crate) fn whole_batches_below(bytes: &[u8], offset: i64) -> Option<WholeBatches> {
    let ends = batches(bytes).map_while(Result::ok);
    let ends = ends.map(|batch| WholeBatches {
        end: batch.header.next_offset(),
        len: batch.range.end,
    });
    ends.take_while(|leading| leading.end <= offset).last()
}

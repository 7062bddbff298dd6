//! Copies the leading batches of a segment into a new file, for a truncation that cannot shorten
//! the segment in place.
//!
//! This reuses compaction's reader and writer. The old file stays unchanged, so the log is intact
//! if the copy fails or the process crashes.

use std::rc::Rc;

use super::CleanerError;
use super::new_segment::NewSegment;
use super::reader::SegmentReader;
use crate::log::{CleanSource, Log};
use crate::segment::{Segment, SegmentName};
use crate::storage::StorageShard;

/// The result of [`copy_below`].
pub(crate) struct CopiedPrefix {
    /// The new segment, or `None` if all of its batches would be below the log start offset.
    pub(crate) segment: Option<Segment>,
    /// The end offset of the copied batches.
    pub(crate) end: i64,
}

/// Creates a durable segment from the batches entirely below `offset`, in the timeline (truncation
/// count) that the log will have after the truncation.
pub(crate) async fn copy_below(
    shared: &Rc<StorageShard>,
    log: &Log,
    source: &CleanSource,
    offset: i64,
) -> Result<CopiedPrefix, CleanerError> {
    if shared.is_full() || !shared.disk_budget.take(source.len) {
        return Err(CleanerError::NoSpace);
    }

    let name = SegmentName {
        timeline: log.timeline().next(),
        ..source.name
    };
    let mut new = NewSegment::new(shared, log, name);

    let copied = async {
        let mut reader = SegmentReader::open(shared, log, source).await?;
        let mut end = name.base;
        while let Some((header, batch)) = reader.next().await?
            && header.next_offset() <= offset
        {
            new.push(&header, batch).await?;
            end = header.next_offset();
        }
        reader.close().await;

        // No segment is needed if none of the copied records is still in the log.
        if end <= log.log_start() {
            return Ok(CopiedPrefix { segment: None, end });
        }
        let segment = new.finish(std::slice::from_ref(source)).await?;
        Ok(CopiedPrefix { segment, end })
    };

    // Delete the new file if the copy failed or is not needed.
    let copied = copied.await;
    let has_segment = copied.as_ref().is_ok_and(|prefix| prefix.segment.is_some());
    if !has_segment {
        new.abandon().await;
    }
    copied
}

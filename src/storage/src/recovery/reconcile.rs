//! Reconciles the extents (runs of record batches) found in the WAL with the segment metadata from
//! a log's checkpoint.

use crate::log::{RecoveredExtent, RecoveredLog, SegmentMetadata};

/// Returns whether the last segment's length matches the end of its data. A checkpoint with a
/// mismatch cannot have been written by the broker, even if its checksum is valid.
pub(super) fn length_fits(log: &RecoveredLog) -> bool {
    let Some(last) = log.segments.last() else {
        return true;
    };
    let data_end = match log.extents.last() {
        Some(extent) if extent.span.segment == last.base => {
            extent.span.position + u64::from(extent.len)
        }
        _ => last.durable_len,
    };
    last.len == data_end
}

/// Returns whether the extent's segment and byte position follow on from the data recovered so far.
pub(super) fn fits_segments(log: &RecoveredLog, extent: &RecoveredExtent) -> bool {
    let Some(segment) = log
        .segments
        .iter()
        .find(|segment| segment.base == extent.span.segment)
    else {
        // The extent starts a new segment, which must follow all others and begin with the extent.
        let is_newest = log
            .segments
            .last()
            .is_none_or(|last| last.base < extent.span.segment);
        let at_start = extent.span.position == 0 && extent.span.base == extent.span.segment;
        return is_newest && at_start;
    };

    match log.extents.last() {
        Some(before) if before.span.segment == extent.span.segment => {
            before.span.position + u64::from(before.len) == extent.span.position
        }
        // The first unflushed extent starts at or before the end of the segment's durable part.
        _ => extent.span.position <= segment.durable_len,
    }
}

/// Adds the extent to its segment's metadata, creating the segment if the extent is its first.
pub(super) fn extend_segments(log: &mut RecoveredLog, extent: &RecoveredExtent, now_ms: i64) {
    let appended_ms = extent.span.appended_or(now_ms);
    let end = extent.span.position + u64::from(extent.len);
    let durable_len = extent.external.map_or(0, |external| external.durable_len);

    let found = log
        .segments
        .iter_mut()
        .find(|segment| segment.base == extent.span.segment);
    if let Some(segment) = found {
        segment.len = segment.len.max(end);
        segment.durable_len = segment.durable_len.max(durable_len);
        segment.max_timestamp = segment.max_timestamp.max(extent.span.max_timestamp);
        segment.modified_ms = Some(appended_ms);
        return;
    }

    // The extent starts a new segment, so the previous one was rolled.
    if let Some(last) = log.segments.last_mut() {
        last.closed = true;
    }
    log.segments.push(SegmentMetadata {
        base: extent.span.segment,
        durable_len,
        len: end,
        max_timestamp: extent.span.max_timestamp,
        created_ms: appended_ms,
        modified_ms: Some(appended_ms),
        closed: false,
        version: 0,
        timeline: extent.span.timeline,
        stable_end: 0,
    });
}

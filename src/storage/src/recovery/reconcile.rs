//! Brings a recovered log's list of segments up to date with the records that recovery found in the
//! write-ahead log (WAL).
//!
//! The list comes from the log's last checkpoint, so it lacks later appends. Those appends are in
//! the WAL as *extents*, runs of consecutive record batches. `Partition::assemble` takes the
//! extents in offset order, checks each with [`fits_segments`], and adds it with
//! [`extend_segments`]. Finally it checks the result with [`length_fits`].
//!
//! An extent's `span` says where its records belong. For example, this extent holds the offsets
//! 120..130, and belongs at byte 5000 of the segment whose first offset is 100:
//!
//! ```text
//!   span.base         = 120    the extent's first offset
//!   span.segment_base = 100    the segment's first offset
//!   span.position     = 5000   the byte position in that segment
//! ```
//!
//! A segment's `len` counts all bytes appended to it. Its `durable_len` counts only the bytes that
//! are fsynced in its file. The remaining bytes are *unflushed*: they exist only in the WAL.

use crate::log::{RecoveredExtent, RecoveredLog, SegmentMetadata};

/// Returns whether the last segment's `len` ends exactly where its recovered data ends. That data
/// ends with the segment's last extent, or with its file if it has no extent.
///
/// The broker never writes a checkpoint with a mismatch, so a mismatch is corruption even if the
/// checkpoint's checksum is valid.
pub(super) fn length_fits(log: &RecoveredLog) -> bool {
    let Some(last) = log.segments.last() else {
        return true;
    };
    let data_end = match log.extents.last() {
        Some(extent) if extent.span.segment_base == last.base => {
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
        .find(|segment| segment.base == extent.span.segment_base)
    else {
        // The extent starts a new segment, which must follow all others and begin with the extent.
        let is_newest = log
            .segments
            .last()
            .is_none_or(|last| last.base < extent.span.segment_base);
        let at_start = extent.span.position == 0 && extent.span.base == extent.span.segment_base;
        return is_newest && at_start;
    };

    // The segment is known. Check the extent's byte position in it.
    match log.extents.last() {
        // An extent must start exactly where the segment's previous extent ends.
        Some(before) if before.span.segment_base == extent.span.segment_base => {
            before.span.position + u64::from(before.len) == extent.span.position
        }
        // This is the segment's first extent in the WAL. It must leave no hole after the bytes in
        // the file, but it may overlap them: the file is written in whole blocks, so it can end
        // inside an extent. For example, an extent at bytes 4000..5000 stays in the WAL while
        // `durable_len` is 4096.
        _ => extent.span.position <= segment.durable_len,
    }
}

/// Adds the extent to its segment's metadata, creating the segment if the extent is its first.
pub(super) fn extend_segments(log: &mut RecoveredLog, extent: &RecoveredExtent, now_ms: i64) {
    let appended_ms = extent.span.appended_or(now_ms);
    let end = extent.span.position + u64::from(extent.len);

    // An ordinary extent says nothing about the segment file. An *external* extent is a large
    // append that was written directly to that file. Its WAL entry is confirmed, or recovery
    // makes the write durable, so the entry says how much of the file is durable.
    let durable_len = extent.external.map_or(0, |external| external.durable_len);

    let found = log
        .segments
        .iter_mut()
        .find(|segment| segment.base == extent.span.segment_base);
    if let Some(segment) = found {
        // Never lower a value, because the checkpoint may already include this extent and later
        // ones.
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
        base: extent.span.segment_base,
        durable_len,
        len: end,
        max_timestamp: extent.span.max_timestamp,
        created_ms: appended_ms,
        modified_ms: Some(appended_ms),
        closed: false,
        // The version counts compactions, and a segment that starts in the WAL has had none.
        version: 0,
        timeline: extent.span.timeline,
        // The WAL does not record the last stable offset at the segment's creation. 0 means
        // unknown, which only makes a replay of producer state start earlier.
        stable_end: 0,
    });
}

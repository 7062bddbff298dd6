//! Reconciles the extents found in the WAL with the segment metadata from a log's checkpoint.

use crate::log::{SeedLog, SeedRun, SegmentRecord};

/// Returns whether the last segment's length matches the end of its data. If not, the broker did not write the
/// checkpoint, even though its checksum matches.
pub(super) fn length_fits(log: &SeedLog) -> bool {
    log.segments.last().is_none_or(|last| {
        let run = log.runs.last();
        let run = run.filter(|run| run.span.segment == last.base);
        last.len
            == run.map_or(last.durable_len, |run| {
                run.span.position + u64::from(run.len)
            })
    })
}

/// Returns whether the extent's segment position continues the log.
pub(super) fn fits_segments(log: &SeedLog, run: &SeedRun) -> bool {
    let Some(last) = log
        .segments
        .iter()
        .find(|segment| segment.base == run.span.segment)
    else {
        let newest = log
            .segments
            .last()
            .is_none_or(|last| last.base < run.span.segment);
        let at_start = run.span.position == 0 && run.span.base == run.span.segment;
        return newest && at_start;
    };
    match log.runs.last() {
        Some(before) if before.span.segment == run.span.segment => {
            before.span.position + u64::from(before.len) == run.span.position
        }
        // The first unflushed extent starts at or before the end of the segment's durable part.
        _ => run.span.position <= last.durable_len,
    }
}

/// Adds the extent to its segment's metadata, creating the segment if the extent is its first.
pub(super) fn extend_segments(log: &mut SeedLog, run: &SeedRun, now_ms: i64) {
    let appended_ms = run.span.appended_or(now_ms);
    let end = run.span.position + u64::from(run.len);
    let found = log
        .segments
        .iter_mut()
        .find(|segment| segment.base == run.span.segment);
    if let Some(segment) = found {
        segment.len = segment.len.max(end);
        segment.max_timestamp = segment.max_timestamp.max(run.span.max_timestamp);
        segment.modified_ms = Some(appended_ms);
        return;
    }
    if let Some(last) = log.segments.last_mut() {
        last.closed = true;
    }
    log.segments.push(SegmentRecord {
        base: run.span.segment,
        durable_len: 0,
        len: end,
        max_timestamp: run.span.max_timestamp,
        created_ms: appended_ms,
        modified_ms: Some(appended_ms),
        closed: false,
        version: 0,
        timeline: run.span.timeline,
        stable_end: 0,
    });
}

//! Time- and size-based retention: decides which segments have expired. This module changes
//! nothing.
//!
//! The retention task calls [`retained_from`] for each log, and advances the log start offset to
//! the result. The files are deleted later, once that offset is durable.
//!
//! The `mutant::` calls inject deliberate bugs, which only the simulator's self-test enables.

use tailwater_shards::mutant::{self, Mutant};

use super::offsets::LogOffsets;
use super::segments::{BoundedSegment, SegmentList};
use crate::config::LogConfig;
use crate::segment::Segment;

/// Returns a segment's age in milliseconds, which is negative while its newest timestamp is in the
/// future.
fn age(now_ms: i64, newest_ms: i64) -> i64 {
    let age = now_ms.saturating_sub(newest_ms);
    if mutant::is_injected(Mutant::RetentionByClockJump) {
        return age.saturating_abs();
    }
    age
}

/// Returns the log start offset that `retention.ms` and `retention.bytes` call for. This is the
/// current log start offset if nothing has expired or `cleanup.policy` lacks `delete`. Only whole
/// segments expire, and only if they have records, all of which are below the offset `committed`.
/// If the active segment has expired too, the result is the log end offset. Without `now_ms`, no
/// segment expires by its age.
pub(super) fn retained_from(
    segments: &SegmentList,
    offsets: &LogOffsets,
    committed: i64,
    config: &LogConfig,
    now_ms: Option<i64>,
) -> i64 {
    let mut from = offsets.start();
    if !config.delete {
        return from;
    }

    // Let segments expire from the oldest on, and stop at the first that must stay. A negative
    // limit means unlimited.
    let mut bytes = segments.bytes();
    for BoundedSegment { segment, end } in segments.with_ends(offsets.end()) {
        let age_ms = now_ms.map(|now_ms| age(now_ms, segment.newest_ms()));
        let too_old = config.retention_ms >= 0 && age_ms > Some(config.retention_ms);
        // The size limit never deletes the active segment, nor brings the log below the limit.
        let is_active = end == offsets.end();
        let too_large = u64::try_from(config.retention_bytes)
            .is_ok_and(|keep| !is_active && bytes - segment.len >= keep);
        let may_expire = end <= committed && segment.len > 0;
        let has_expired = may_expire && (too_old || too_large);
        if !has_expired {
            break;
        }
        bytes -= segment.len;
        from = from.max(end);
    }
    from
}

/// Returns whether a timestamp in the future is the only reason why `retention.ms` does not delete
/// the segment.
pub(super) fn is_blocked_by_future_timestamp(
    segment: &Segment,
    config: &LogConfig,
    now_ms: i64,
) -> bool {
    config.delete
        && config.retention_ms >= 0
        && segment.newest_ms() > now_ms
        && age(now_ms, segment.modified_ms) > config.retention_ms
}

//! Time- and size-based retention, and removal of segments from the start of a log.
//!
//! This module deletes no files. The new log start offset first becomes durable in the WAL. [`Log::trim`] then removes
//! the segments below it from the log and returns their names for deletion.

use tailwater_shards::mutant::{self, Mutant};

use super::Log;
use crate::segment::SegmentName;

/// Returns a segment's age in milliseconds, which is negative while its newest timestamp is in the future.
fn age(now_ms: i64, newest_ms: i64) -> i64 {
    let age = now_ms.saturating_sub(newest_ms);
    if mutant::is(Mutant::RetentionByClockJump) {
        return age.saturating_abs();
    }
    age
}

impl Log {
    /// Returns the log start offset that `retention.ms` and `retention.bytes` call for. This is the current log start
    /// offset if nothing has expired or `cleanup.policy` lacks `delete`. Only whole segments expire. If the active
    /// segment has expired too, the result is the durable offset.
    pub(crate) fn retained_from(&self, now_ms: i64) -> i64 {
        let config = self.inner.config.borrow();
        let state = self.inner.state.borrow();
        let durable = self.inner.durable.get();
        let mut from = self.inner.log_start.get();
        if !config.delete {
            return from;
        }
        let mut bytes: u64 = state.segments.iter().map(|segment| segment.len).sum();
        let ends = state.segments.iter().skip(1).map(|next| next.base);
        for (segment, end) in state
            .segments
            .iter()
            .zip(ends.chain([self.inner.appended.get()]))
        {
            let too_old =
                config.retention_ms >= 0 && age(now_ms, segment.newest_ms()) > config.retention_ms;
            let active = end == self.inner.appended.get();
            let too_large = u64::try_from(config.retention_bytes)
                .is_ok_and(|keep| !active && bytes - segment.len >= keep);
            if end > durable || segment.len == 0 || !(too_old || too_large) {
                break;
            }
            bytes -= segment.len;
            from = from.max(end);
        }
        from
    }

    /// Returns the first segment's newest timestamp if that timestamp is in the future and is the only reason why
    /// `retention.ms` does not delete the segment. Reports each segment only once.
    pub(crate) fn future_timestamp_blocking_retention(&self, now_ms: i64) -> Option<i64> {
        let config = self.inner.config.borrow();
        let state = self.inner.state.borrow();
        let first = state.segments.front()?;
        let newest_ms = first.newest_ms();
        let waits = config.delete
            && config.retention_ms >= 0
            && newest_ms > now_ms
            && age(now_ms, first.modified_ms) > config.retention_ms;
        let is_new = waits && self.inner.future_warning_segment.replace(first.base) != first.base;
        is_new.then_some(newest_ms)
    }

    /// Removes the segments that are entirely below the durable log start offset and have no writes in flight. Returns
    /// their names so that the caller can delete the files.
    pub(crate) fn trim(&self) -> Vec<SegmentName> {
        let log_start = self.inner.durable_log_start.get();
        let log_start = mutant::mutate(Mutant::TrimmedBeforeLogStartDurable, log_start, |_| {
            self.log_start()
        });
        let appended = self.inner.appended.get();
        let durable = self.inner.durable.get();
        let mut state = self.inner.state.borrow_mut();
        let kept_from = mutant::mutate(Mutant::TrimmedOneTooFar, log_start, |start| start + 1);
        let mut removed = Vec::new();
        while let Some(first) = state.segments.front() {
            let end = state.segments.get(1).map_or(appended, |next| next.base);
            if end > kept_from || end > durable {
                break;
            }
            removed.push(first.name());
            state.segments.pop_front();
        }
        if removed.is_empty() {
            return removed;
        }
        let kept_from = state.segments.front().map_or(i64::MAX, |first| first.base);
        let bytes = state.tail.drop_below(kept_from);
        drop(state);
        self.inner.aborted.borrow_mut().trim(kept_from);
        self.count_aborted_trim();
        self.sub_unflushed(bytes);
        self.mark_changed();
        removed
    }
}

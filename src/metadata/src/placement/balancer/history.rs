//! What the shard balancer remembers about a topic, so that it does not repeat a change that has
//! not lasted.

use std::time::Duration;

/// The time for which a topic must be quiet before its width is halved, unless an earlier narrowing
/// was undone.
pub(super) const NARROW_AFTER: Duration = Duration::from_secs(120);

/// The time after a topic's first shift before it may shift again.
const SHIFT_AFTER: Duration = Duration::from_secs(10);

/// The time for which a change is remembered. A change that is undone or repeated within this time
/// doubles the next wait.
const MEMORY: Duration = Duration::from_secs(3600);

/// The recent changes of one topic.
#[derive(Clone, Debug, Default)]
pub(super) struct TopicHistory {
    /// The time since which the topic could have been narrower.
    quiet_since: Option<Duration>,
    /// The time of the last narrowing, unless the topic has widened since.
    narrowed_at: Option<Duration>,
    /// The number of consecutive narrowings that were undone.
    undone_narrowings: u32,
    shifted_at: Option<Duration>,
    /// The number of consecutive shifts that followed another.
    repeated_shifts: u32,
}

impl TopicHistory {
    pub(super) fn record_busy(&mut self) {
        self.quiet_since = None;
    }

    pub(super) fn record_widening(&mut self, now: Duration) {
        if is_recent(self.narrowed_at, now) {
            self.undone_narrowings += 1;
        } else if self.narrowed_at.is_some() {
            self.undone_narrowings = 0;
        }
        self.narrowed_at = None;
        self.quiet_since = None;
    }

    pub(super) fn record_shift(&mut self, now: Duration) {
        if is_recent(self.shifted_at, now) {
            self.repeated_shifts += 1;
        } else {
            self.repeated_shifts = 0;
        }
        self.shifted_at = Some(now);
        self.quiet_since = None;
    }

    pub(super) fn record_narrowing(&mut self, now: Duration) {
        self.narrowed_at = Some(now);
        self.quiet_since = Some(now);
    }

    pub(super) fn may_shift(&self, now: Duration) -> bool {
        let wait = doubled(SHIFT_AFTER, self.repeated_shifts);
        self.shifted_at
            .is_none_or(|shifted_at| now.saturating_sub(shifted_at) >= wait)
    }

    /// Returns for how long the topic has been quiet, if that is long enough to narrow it. The time
    /// counts from the first call after the topic was last busy.
    pub(super) fn poll_quiet_time(&mut self, now: Duration) -> Option<Duration> {
        let quiet_time = now.saturating_sub(*self.quiet_since.get_or_insert(now));
        (quiet_time >= doubled(NARROW_AFTER, self.undone_narrowings)).then_some(quiet_time)
    }

    /// Returns whether a change is recent enough to lengthen a later wait.
    pub(super) fn has_recent_change(&self, now: Duration) -> bool {
        is_recent(self.narrowed_at, now) || is_recent(self.shifted_at, now)
    }
}

fn is_recent(time: Option<Duration>, now: Duration) -> bool {
    time.is_some_and(|time| now.saturating_sub(time) < MEMORY)
}

/// Returns `wait` doubled `times` times, but at most [`MEMORY`].
fn doubled(wait: Duration, times: u32) -> Duration {
    wait.saturating_mul(2_u32.saturating_pow(times)).min(MEMORY)
}

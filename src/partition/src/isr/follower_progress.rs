//! A leader's view of one follower: its offsets, its lag and its membership in the ISR.
//!
//! The leader calls [`FollowerProgress::measure_lag`] after every event, and removes the follower
//! from the ISR at one of two deadlines. The first is Kafka's `replica.lag.time.max.ms`. The second
//! is for a *stall*: a period of at least `replica.stall.time.max.ms` in which the follower is
//! behind all other members, and so delays every acks=all write. Removal for a stall is a *fast
//! removal*.
//!
//! Short, occasional stalls are *jitter*, and raise the follower's limit for a fast removal. After
//! a stall of 300 ms, for example, the next one may last 600 ms. Long or repeated stalls mean that
//! the follower is *slow*, and delay its *readmission* to the ISR after a fast removal.
//!
//! With a fixed limit, a node that pauses every few seconds would never be in sync. Lag starts with
//! an append and not with the follower's last fetch, because an idle follower in a fetch session
//! does not report.

use std::time::Duration;

use super::{IsrInputs, IsrTimeouts};
use crate::recent_max::RecentMax;

/// How long a follower is exempt from fast removal after a leader change or after joining the ISR.
/// It needs that time to learn of the change and to move its fetches.
pub(super) const GRACE_PERIOD: Duration = Duration::from_secs(1);
/// The longest stall that counts as jitter, and the highest that jitter raises the limit for a fast
/// removal.
pub(super) const JITTER_MAX: Duration = Duration::from_secs(1);
/// The most stalls in a row that count as jitter. A follower with more, or with a longer one, is
/// slow.
pub(super) const JITTER_REPEATS_MAX: u32 = 3;
/// The least time outside the ISR after a fast removal. It limits the rate of ISR changes.
pub(super) const READMISSION_DELAY_MIN: Duration = Duration::from_secs(1);
/// How long a slow follower must keep up after its first fast removal. The delay doubles with each
/// further one.
pub(super) const READMISSION_DELAY: Duration = Duration::from_secs(10);
const READMISSION_DOUBLINGS_MAX: u32 = 4;
/// The time in the ISR after which earlier fast removals no longer lengthen the readmission delay.
const FAST_REMOVAL_HISTORY: Duration = Duration::from_secs(600);
/// The longest time that the high watermark waits for a follower that is about to join the ISR.
pub(super) const JOIN_WAIT_MAX: Duration = Duration::from_millis(500);
/// The delay after the controller's first rejection of a follower. It doubles with each further
/// one.
pub(super) const REJECTION_BACKOFF: Duration = Duration::from_millis(100);
const REJECTION_DOUBLINGS_MAX: u32 = 7;

/// A follower's relation to the ISR.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Membership {
    OutOfSync,
    /// The follower is close behind the high watermark, which waits for it until the given time.
    /// Under constant load, a follower that is slightly slower than the others would otherwise
    /// never reach the high watermark.
    Joining(Duration),
    /// Its addition was proposed, and the controller may have committed it (KIP-497).
    Proposed,
    InSync,
}

/// An offset that a follower has yet to reach, and the time at which the follower fell behind it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Lag {
    target: i64,
    pub(super) since: Duration,
}

/// The state of one follower in one leader epoch. Times are on the clock of [`IsrInputs::now`].
#[derive(Debug)]
pub(super) struct FollowerProgress {
    pub(super) id: i32,
    pub(super) membership: Membership,
    /// The broker epoch, fetch offset and log start offset of its last fetch; -1 before the first.
    pub(super) broker_epoch: i64,
    pub(super) end_offset: i64,
    pub(super) log_start: i64,
    /// The lag behind the leader's log. A lag begins only with an append, so the follower of an
    /// idle partition need not fetch to stay in sync.
    pub(super) behind_leader: Option<Lag>,
    /// Its lag behind the slowest of the leader and the other members of the maximal ISR.
    pub(super) behind_others: Option<Lag>,
    /// When the leader epoch began or the follower last joined the ISR.
    pub(super) member_since: Duration,
    /// After a fast removal, the earliest time at which it may join again.
    pub(super) readmit_at: Option<Duration>,
    /// Whether the follower has been slow since its last fast removal.
    is_slow: bool,
    /// The number of recent fast removals after which the follower was slow.
    slow_removals: u32,
    /// Its recent stalls that were jitter.
    jitter: RecentMax,
    consecutive_stalls: u32,
    /// After a rejection, the earliest time of the next proposal to add it.
    pub(super) retry_at: Duration,
    rejections: u32,
}

impl FollowerProgress {
    pub(super) fn new(id: i32, now: Duration) -> Self {
        Self {
            id,
            membership: Membership::OutOfSync,
            broker_epoch: -1,
            end_offset: -1,
            log_start: -1,
            behind_leader: None,
            behind_others: None,
            member_since: now,
            readmit_at: None,
            is_slow: false,
            slow_removals: 0,
            jitter: RecentMax::default(),
            consecutive_stalls: 0,
            retry_at: Duration::ZERO,
            rejections: 0,
        }
    }

    pub(super) fn is_in_sync(&self) -> bool {
        self.membership == Membership::InSync
    }

    /// Returns whether the controller may have this follower in the ISR (the *maximal ISR* of
    /// KIP-497).
    pub(super) fn is_in_maximal_isr(&self) -> bool {
        matches!(self.membership, Membership::Proposed | Membership::InSync)
    }

    /// Records the offset of a fetch.
    pub(super) fn set_end_offset(&mut self, offset: i64) {
        // Progress without any lag ends a series of stalls. `measure_lag` cannot see this for the
        // fastest follower, which never lags between its stalls.
        if offset > self.end_offset && self.behind_others.is_none() {
            self.consecutive_stalls = 0;
        }
        self.end_offset = offset;
    }

    /// Updates both lags. `others_end` is the offset that the leader and the other members have
    /// reached. Returns whether the follower has just closed a gap to them within
    /// [`JOIN_WAIT_MAX`].
    pub(super) fn measure_lag(&mut self, others_end: i64, inputs: &IsrInputs<'_>) -> bool {
        let now = inputs.now;
        update_lag(
            &mut self.behind_leader,
            self.end_offset,
            inputs.written_end,
            now,
        );

        // A member has all committed records, even if it has not fetched in this epoch yet.
        let end_offset = if self.is_in_sync() {
            self.end_offset.max(inputs.high_watermark)
        } else {
            self.end_offset
        };
        let Some(took) = update_lag(&mut self.behind_others, end_offset, others_end, now) else {
            return false;
        };

        if inputs.timeouts.stall_max.is_some_and(|max| took >= max) {
            self.record_stall(took, now)
        } else {
            self.consecutive_stalls = 0;
        }
        took < JOIN_WAIT_MAX
    }

    /// Records a stall that has ended. Jitter raises the limit for the next one, while slowness
    /// delays the readmission.
    fn record_stall(&mut self, took: Duration, now: Duration) {
        self.consecutive_stalls = self.consecutive_stalls.saturating_add(1);
        if took <= JITTER_MAX && self.consecutive_stalls <= JITTER_REPEATS_MAX {
            self.jitter = self.jitter.with(took, now);
            return;
        }

        // The follower is slow. If a fast removal has taken it out of the ISR, restart its
        // readmission delay.
        self.jitter = RecentMax::default();
        if self.readmit_at.is_some() {
            if !self.is_slow {
                self.is_slow = true;
                self.slow_removals = self.slow_removals.saturating_add(1);
            }
            self.readmit_at = Some(now + self.readmission_delay());
        }
    }

    /// Returns when the follower exceeds `replica.lag.time.max.ms` unless it catches up.
    pub(super) fn lag_deadline(&self, timeouts: IsrTimeouts) -> Option<Duration> {
        Some(self.behind_leader?.since + timeouts.lag_max)
    }

    /// Returns when the follower will have held back the high watermark for too long unless it
    /// catches up.
    pub(super) fn stall_deadline(&self, timeouts: IsrTimeouts) -> Option<Duration> {
        let since = self.behind_others?.since;
        let tolerated = (2 * self.jitter.max_at(since)).min(JITTER_MAX);
        let deadline = since + timeouts.stall_max?.max(tolerated);
        Some(deadline.max(self.member_since + GRACE_PERIOD))
    }

    pub(super) fn record_joined(&mut self, now: Duration) {
        self.membership = Membership::InSync;
        self.member_since = now;
        self.clear_delays();
    }

    pub(super) fn record_fast_removal(&mut self, now: Duration) {
        if now.saturating_sub(self.member_since) >= FAST_REMOVAL_HISTORY {
            self.slow_removals = 0;
        }
        self.is_slow = false;
        self.readmit_at = Some(now + READMISSION_DELAY_MIN);
    }

    pub(super) fn record_rejection(&mut self, now: Duration) {
        let factor = 1 << self.rejections.min(REJECTION_DOUBLINGS_MAX);
        self.retry_at = now + REJECTION_BACKOFF * factor;
        self.rejections = self.rejections.saturating_add(1);
    }

    /// Lets the follower join as soon as it has caught up.
    pub(super) fn clear_delays(&mut self) {
        self.readmit_at = None;
        self.retry_at = Duration::ZERO;
        self.rejections = 0;
    }

    fn readmission_delay(&self) -> Duration {
        let doublings = self.slow_removals.saturating_sub(1);
        READMISSION_DELAY * (1 << doublings.min(READMISSION_DOUBLINGS_MAX))
    }
}

/// Ends `lag` if `end_offset` has reached its target, and starts another if `end_offset` is below
/// `target`. Returns the duration of the lag that ended.
///
/// A lag keeps the target that it began with. If the follower is at 10 when the leader reaches 20,
/// the lag ends when the follower reaches 20, even if the leader is at 30 by then. Only a `target`
/// that has fallen, as when a slower follower joins the ISR, ends the lag earlier.
fn update_lag(
    lag: &mut Option<Lag>,
    end_offset: i64,
    target: i64,
    now: Duration,
) -> Option<Duration> {
    let ended = lag.take_if(|lag| end_offset >= lag.target.min(target));
    if lag.is_none() && end_offset < target {
        *lag = Some(Lag { target, since: now });
    }
    ended.map(|lag| now.saturating_sub(lag.since))
}

//! The clock that openraft sees.
//!
//! openraft's timeouts are fixed at startup, so they are lengthened by slowing this clock down. At
//! a scale of 3, openraft sees 150 ms pass in 450 ms.

use std::cell::Cell;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tailwater_shards::{Instant, now, shard_local, sleep_until};

use super::SignedInstant;

/// The shortest step of a [`Sleep`] on a slow clock.
const SLEEP_STEP_MIN: Duration = Duration::from_millis(20);

/// A linear mapping between the shard's time and openraft's.
#[derive(Clone, Copy)]
pub(crate) struct Clock {
    /// The shard's time when the scale last changed.
    shard_ns: i64,
    /// openraft's time at the same moment.
    raft_ns: i64,
    /// The factor by which all timeouts are longer than configured.
    scale: u32,
}

impl Default for Clock {
    fn default() -> Self {
        Self {
            shard_ns: 0,
            raft_ns: 0,
            scale: 1,
        }
    }
}

impl Clock {
    pub(crate) fn current() -> Self {
        shard_local::<Cell<Self>>().get()
    }

    /// Changes the scale without making the time jump. Returns whether it was different.
    pub(crate) fn set_scale(scale: u32) -> bool {
        let before = Self::current();
        let now = now();
        if before.scale != scale {
            shard_local::<Cell<Self>>().set(Self {
                shard_ns: now.as_nanos().cast_signed(),
                raft_ns: before.to_raft(now).0,
                scale,
            });
        }
        before.scale != scale
    }

    /// Returns how long one of openraft's durations really takes.
    pub(crate) fn scaled(duration: Duration) -> Duration {
        duration.saturating_mul(Self::current().scale)
    }

    pub(super) fn to_raft(self, at: Instant) -> SignedInstant {
        let elapsed_ns = at.as_nanos().cast_signed() - self.shard_ns;
        SignedInstant(self.raft_ns + elapsed_ns / i64::from(self.scale))
    }

    pub(super) fn to_shard(self, at: SignedInstant) -> Instant {
        let raft_elapsed_ns = at.0.saturating_sub(self.raft_ns);
        let shard_elapsed_ns = raft_elapsed_ns.saturating_mul(self.scale.into());
        let shard_ns = self.shard_ns.saturating_add(shard_elapsed_ns);
        Instant::from_nanos(shard_ns.max(0).cast_unsigned())
    }
}

/// A timer that follows the [`Clock`] when its scale changes. It sleeps in steps, none of which
/// would pass the deadline if the clock returned to its normal speed.
pub(crate) struct Sleep {
    deadline: SignedInstant,
    step: tailwater_shards::Sleep,
}

impl Sleep {
    pub(super) fn until(deadline: SignedInstant) -> Self {
        let clock = Clock::current();
        let now = now();
        let left = clock.to_shard(deadline) - now;
        let step = (left / clock.scale).max(SLEEP_STEP_MIN).min(left);
        Self {
            deadline,
            step: sleep_until(now + step),
        }
    }
}

impl Future for Sleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        loop {
            ready!(Pin::new(&mut self.step).poll(cx));
            if Clock::current().to_shard(self.deadline) <= now() {
                return Poll::Ready(());
            }
            *self = Self::until(self.deadline);
        }
    }
}

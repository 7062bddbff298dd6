//! The limits that all MQTT connections of one user share on one gateway.
//!
//! They are the packet rate, the rate of log lines, and CPU time. Before each bounded piece of
//! expensive work, such as matching a few thousand filters, a connection takes a *turn*: it waits
//! in its user's queue, and then yields to the other tasks. A user with 10,000 connections
//! therefore cannot starve a user with one.

use std::sync::Mutex;

use tailwater_service::LogThrottle;
use tokio::sync::Semaphore;
use tokio::time::Instant;

/// The most connections of one user that can be in Tokio's run queue for a turn.
const TURNS_MAX: usize = 2;

/// The state of a rate limit, in which each packet uses up a span of time.
pub(crate) struct RateClock {
    /// The time until which the rate is used up.
    pub(crate) used_until: Instant,
    /// The time until which no message is written, because the broker has rejected others.
    pub(crate) writes_paused_until: Option<Instant>,
}

impl Default for RateClock {
    fn default() -> Self {
        Self {
            used_until: Instant::now(),
            writes_paused_until: None,
        }
    }
}

/// The state of one user's limits. Without authentication, all clients are one user.
pub(crate) struct UserLimits {
    pub(crate) clock: Mutex<RateClock>,
    turns: Semaphore,
    log: LogThrottle,
}

impl Default for UserLimits {
    fn default() -> Self {
        Self {
            clock: Mutex::default(),
            turns: Semaphore::new(TURNS_MAX),
            log: LogThrottle::default(),
        }
    }
}

impl UserLimits {
    /// Yields before a bounded piece of expensive work. The user's other connections wait outside
    /// the scheduler's queue, so that their number does not increase the user's share of the CPU.
    pub(crate) async fn take_turn(&self) {
        let _permit = self.turns.acquire().await;
        tokio::task::yield_now().await;
    }

    /// Returns the number of lines that were suppressed before this one, or `None` to suppress it.
    pub(crate) fn admit_log_line(&self, now: Instant) -> Option<u64> {
        self.log.admit(now)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::task::JoinSet;

    use super::*;

    #[tokio::test]
    async fn many_connections_do_not_delay_the_turn_of_another_user() {
        let greedy = Arc::<UserLimits>::default();
        let mut tasks = JoinSet::new();
        for user in std::iter::repeat_n(Arc::clone(&greedy), 1000).chain([Arc::default()]) {
            tasks.spawn(async move {
                user.take_turn().await;
                user
            });
        }
        let order = tasks.join_all().await;
        assert!(order[..10].iter().any(|user| !Arc::ptr_eq(user, &greedy)));
    }
}

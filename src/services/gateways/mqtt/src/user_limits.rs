//! The limits that all connections of one user share on one gateway.

use std::sync::Mutex;
use std::time::Duration;

use tailwater_service::lock;
use tokio::sync::Semaphore;
use tokio::time::Instant;

/// The connections of one user that can be in the scheduler's queue for a turn.
const TURNS_MAX: usize = 2;
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// The time until which a rate is used up, and until which no message is written because of rejected ones.
pub(crate) struct RateClock {
    pub(crate) used_until: Instant,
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
    /// The earliest time of the next log line, and the number of lines suppressed since the last.
    log: Mutex<(Instant, u64)>,
}

impl Default for UserLimits {
    fn default() -> Self {
        Self {
            clock: Mutex::default(),
            turns: Semaphore::new(TURNS_MAX),
            log: Mutex::new((Instant::now(), 0)),
        }
    }
}

impl UserLimits {
    /// Yields before a bounded piece of expensive work. The user's other connections wait outside the scheduler's queue,
    /// so that their number does not increase the user's share of the CPU.
    pub(crate) async fn take_turn(&self) {
        let _permit = self.turns.acquire().await;
        tokio::task::yield_now().await;
    }

    /// Returns the number of lines that were suppressed before this one, or `None` to suppress it.
    pub(crate) fn admit_log_line(&self, now: Instant) -> Option<u64> {
        let (next, suppressed) = &mut *lock(&self.log);
        if now < *next {
            *suppressed += 1;
            return None;
        }
        *next = now + LOG_INTERVAL;
        Some(std::mem::take(suppressed))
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
        assert!(order[..10].iter().any(|it| !Arc::ptr_eq(it, &greedy)));
    }

    #[test]
    fn suppressed_log_lines_are_counted() {
        let limits = UserLimits::default();
        let now = Instant::now();
        let admitted = [now, now, now, now + LOG_INTERVAL].map(|it| limits.admit_log_line(it));
        assert_eq!(admitted, [Some(0), None, None, Some(2)]);
    }
}

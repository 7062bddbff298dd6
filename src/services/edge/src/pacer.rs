//! The size and rate of the transactions (*commits*) in which an edge site forwards records over a
//! possibly slow link.
//!
//! The *budget* is the size of the decoded records in one commit. The forwarding task reports each
//! commit's size and duration to the [`Pacer`]. The budget doubles while commits are fast and
//! within the bandwidth limit, and shrinks when they are not. The task waits only between
//! transactions, so a bandwidth limit does not keep a transaction open.

use std::time::Duration;

/// The limits on the decoded records of one commit.
const BUDGET_BYTES_MIN: usize = 4 << 10;
const BUDGET_BYTES_MAX: usize = 4 << 20;
const BUDGET_BYTES_FIRST: usize = 16 << 10;
/// The highest compression ratio that the budget counts on: the budget is at most this many seconds
/// of bandwidth. That limits the burst when records stop compressing.
const RATIO_MAX: u64 = 16;
const TIMEOUT_MIN: Duration = Duration::from_secs(15);
/// Kafka's default `transaction.max.timeout.ms`.
const TIMEOUT_MAX: Duration = Duration::from_secs(900);
/// The time for which one commit should use the bandwidth.
const BURST: Duration = Duration::from_secs(1);

pub(crate) struct Pacer {
    /// In bytes per second.
    bandwidth: u64,
    pub(crate) budget_bytes: usize,
    /// The transaction timeout of the next session.
    pub(crate) timeout: Duration,
}

impl Pacer {
    pub(crate) fn new(bandwidth: u64) -> Self {
        Self {
            bandwidth,
            budget_bytes: BUDGET_BYTES_FIRST,
            timeout: TIMEOUT_MIN,
        }
    }

    /// Returns the time in which the limit allows this many bytes.
    pub(crate) fn time_for(&self, sent_bytes: usize) -> Duration {
        Duration::from_secs_f64(sent_bytes as f64 / self.bandwidth as f64)
    }

    /// Adapts the budget and the timeout to a commit. `is_full` says whether the budget limited the
    /// commit.
    pub(crate) fn handle_commit(&mut self, sent_bytes: usize, elapsed: Duration, is_full: bool) {
        let allowed = self.time_for(sent_bytes);
        if elapsed > TIMEOUT_MIN / 2 || allowed > BURST * 2 {
            self.set_budget(self.budget_bytes / 2);
        } else if is_full && elapsed < TIMEOUT_MIN / 4 && allowed < BURST {
            self.set_budget(self.budget_bytes * 2);
        }

        // Adapt the timeout only after a large commit. Another topic may be retrying a large
        // record, and a small, fast commit must not shorten the timeout that this record needs.
        if sent_bytes > BUDGET_BYTES_FIRST {
            self.timeout = (elapsed * 2).clamp(TIMEOUT_MIN, TIMEOUT_MAX);
        }
    }

    /// Adapts to a commit that took too long. A record that exceeds the budget cannot be split, so
    /// the timeout grows too.
    pub(crate) fn handle_timeout(&mut self, sent_bytes: usize) {
        self.set_budget(self.budget_bytes / 4);
        if sent_bytes > BUDGET_BYTES_FIRST {
            self.timeout = TIMEOUT_MAX.min(self.timeout * 2);
        }
    }

    fn set_budget(&mut self, bytes: usize) {
        let limit = usize::try_from(self.bandwidth.saturating_mul(RATIO_MAX));
        self.budget_bytes = bytes
            .min(limit.unwrap_or(usize::MAX))
            .clamp(BUDGET_BYTES_MIN, BUDGET_BYTES_MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commits_grow_to_a_second_or_two_of_the_bandwidth() {
        for (bandwidth, expected) in [(100_000, 128 << 10), (u64::MAX, BUDGET_BYTES_MAX)] {
            let mut pacer = Pacer::new(bandwidth);
            (0..20).for_each(|_| pacer.handle_commit(pacer.budget_bytes, Duration::ZERO, true));
            assert_eq!(pacer.budget_bytes, expected);
        }
    }

    #[test]
    fn only_large_commits_get_more_time() {
        let mut pacer = Pacer::new(u64::MAX);
        pacer.handle_timeout(1000);
        assert_eq!(pacer.timeout, TIMEOUT_MIN);
        for _ in 0..10 {
            pacer.handle_timeout(1 << 20);
            pacer.handle_commit(1000, Duration::ZERO, false);
        }
        assert_eq!(
            (pacer.timeout, pacer.budget_bytes),
            (TIMEOUT_MAX, BUDGET_BYTES_MIN)
        );
        pacer.handle_commit(1 << 20, Duration::ZERO, false);
        assert_eq!(pacer.timeout, TIMEOUT_MIN);
    }
}

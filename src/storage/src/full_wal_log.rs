//! Logs that appends wait for a shard's write-ahead log (WAL), at most once a minute.
//!
//! Appends wait in two cases. The WAL is *full* if its oldest file cannot be freed yet, because the
//! records in it have not reached their segments. Or the queue in front of the WAL is at its limit,
//! because the WAL's own writes are too slow. That queue also fills in every burst, so it counts
//! only if it is still full a second later.
//!
//! A periodic task passes a [`WalSample`] to [`FullWalLog`], so appends do no work for the log.

use std::time::Duration;

use tailwater_shards::{Instant, now, shard};

use crate::storage::StorageShard;

/// The shortest time between two messages of one shard.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The time for which every sample must find the queue full.
const QUEUE_FULL_MIN: Duration = Duration::from_secs(1);

/// The state of a WAL at one time.
#[derive(Clone, Copy, Debug)]
struct WalSample {
    at: Instant,
    /// Whether a write has found the WAL full since the previous sample, or still waits.
    was_full: bool,
    is_queue_full: bool,
}

/// The reason why appends wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WalShortage {
    Space,
    Throughput,
}

/// The rate limit and the history behind one shard's messages.
#[derive(Debug, Default)]
pub(crate) struct FullWalLog {
    logged_at: Option<Instant>,
    /// The first of the consecutive samples that have found the queue full.
    queue_full_since: Option<Instant>,
}

impl FullWalLog {
    /// Samples the WAL, and logs a warning if one is due.
    pub(crate) fn check(&mut self, shared: &StorageShard) {
        let sample = WalSample {
            at: now(),
            was_full: shared.wal.take_was_full(),
            is_queue_full: shared.wal.is_pending_full(),
        };

        // A full disk rejects appends instead of delaying them, and has its own message.
        if shared.is_full() {
            self.queue_full_since = None;
            return;
        }

        match self.due(sample) {
            Some(WalShortage::Space) => tracing::warn!(
                shard = shard().0,
                wal_bytes = shared.config.wal_bytes,
                fix = "raise --wal-size to absorb bursts, and keep disk space free for it; if \
                       this repeats, use a faster disk or limit the producers with quotas",
                "WAL is full; appends wait until its records are written to their segments"
            ),
            Some(WalShortage::Throughput) => tracing::warn!(
                shard = shard().0,
                queued_bytes = shared.wal.pending_bytes(),
                fix = "see `tailwater latency` for the cause; use a faster disk or limit the \
                       producers with quotas",
                "WAL queue is full; appends wait for the disk"
            ),
            None => {}
        }
    }

    /// Returns the shortage to log after `sample`, if there is one and the rate limit allows it.
    fn due(&mut self, sample: WalSample) -> Option<WalShortage> {
        let queue_full_since = self.queue_full_since.unwrap_or(sample.at);
        self.queue_full_since = sample.is_queue_full.then_some(queue_full_since);

        let shortage = if sample.was_full {
            WalShortage::Space
        } else if sample.is_queue_full && sample.at - queue_full_since >= QUEUE_FULL_MIN {
            WalShortage::Throughput
        } else {
            return None;
        };

        let is_too_soon = self
            .logged_at
            .is_some_and(|logged_at| sample.at - logged_at < LOG_INTERVAL);
        if is_too_soon {
            return None;
        }
        self.logged_at = Some(sample.at);
        Some(shortage)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Samples once a second for `seconds`, and returns the time and the subject of each message.
    fn messages(
        seconds: u64,
        was_full: impl Fn(u64) -> bool,
        is_queue_full: impl Fn(u64) -> bool,
    ) -> Vec<(u64, WalShortage)> {
        let mut log = FullWalLog::default();
        let mut messages = Vec::new();
        for second in 0..seconds {
            let due = log.due(WalSample {
                at: Instant::from_nanos(second * 1_000_000_000),
                was_full: was_full(second),
                is_queue_full: is_queue_full(second),
            });
            messages.extend(due.map(|shortage| (second, shortage)));
        }
        messages
    }

    #[test]
    fn full_wal_is_logged_at_once_and_then_once_a_minute() {
        let expected = [5, 65, 125].map(|second| (second, WalShortage::Space));
        assert_eq!(
            messages(180, |second| second >= 5, |second| second >= 5),
            expected
        );
    }

    #[test]
    fn full_queue_is_logged_only_if_it_lasts() {
        assert_eq!(messages(180, |_| false, |second| second % 2 == 0), []);
        assert_eq!(
            messages(180, |_| false, |second| (10..20).contains(&second)),
            [(11, WalShortage::Throughput)]
        );
    }
}

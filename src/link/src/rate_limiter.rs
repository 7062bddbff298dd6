//! Limits the bytes per second that a link fetches from its source cluster. All shards of a node
//! share one limiter, and charge each fetch response after it has arrived.
//!
//! The limiter uses the generic cell rate algorithm (GCRA), which keeps only one time: when the
//! bytes so far are paid for. At 1 MB/s, a response of 500 kB moves that time on by 0.5 s, and the
//! fetcher waits until then.

use std::num::NonZeroU64;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tailwater_shards::{Instant, now};

/// The burst window. Unused allowance accumulates for this long, and one fetch requests at most one
/// window's worth of bytes.
const BURST: Duration = Duration::from_millis(100);

/// Returns the maximum number of bytes that one fetch should request.
pub(crate) fn fetch_bytes_max(bytes_per_s: Option<NonZeroU64>) -> u64 {
    bytes_per_s.map_or(u64::MAX, |rate| {
        (rate.get() as f64 * BURST.as_secs_f64()) as u64
    })
}

#[derive(Debug, Default)]
pub(crate) struct RateLimiter {
    /// The rate on which `next_free_ns` is based.
    bytes_per_s: AtomicU64,
    /// The time until which the bytes charged so far use up the rate.
    next_free_ns: AtomicU64,
}

impl RateLimiter {
    /// Charges `bytes` against the rate limit, and returns the time at which the rate allows them.
    pub(crate) fn charge(&self, bytes_per_s: Option<NonZeroU64>, bytes: usize) -> Instant {
        let Some(rate) = bytes_per_s.filter(|_| bytes > 0) else {
            return now();
        };

        // A new rate starts without debt.
        if self.bytes_per_s.swap(rate.get(), Ordering::Relaxed) != rate.get() {
            self.next_free_ns.store(0, Ordering::Relaxed);
        }

        // Discard unused allowance beyond the burst window, and then add this charge.
        let cost_ns = bytes as u64 * 1_000_000_000 / rate;
        self.next_free_ns.fetch_max(
            now().as_nanos().saturating_sub(BURST.as_nanos() as u64),
            Ordering::Relaxed,
        );
        let before = self.next_free_ns.fetch_add(cost_ns, Ordering::Relaxed);
        Instant::from_nanos(before.saturating_add(cost_ns))
    }
}

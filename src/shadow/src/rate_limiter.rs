//! The `--rate` limiter, shared by all shards. Uses the generic cell rate algorithm (GCRA).

use std::num::NonZeroU64;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tailwater_shards::{Instant, now, sleep_until};

/// The burst window. Unused allowance accumulates for this long, and one fetch requests at most one window's worth of
/// bytes.
const BURST: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub(crate) struct RateLimiter {
    bytes_per_s: Option<NonZeroU64>,
    next_free_ns: AtomicU64,
}

impl RateLimiter {
    pub(crate) fn new(bytes_per_s: Option<NonZeroU64>) -> Self {
        Self {
            bytes_per_s,
            next_free_ns: AtomicU64::new(0),
        }
    }

    /// Returns the maximum number of bytes that one fetch should request.
    pub(crate) fn fetch_bytes_max(&self) -> u64 {
        self.bytes_per_s.map_or(u64::MAX, |rate| {
            (rate.get() as f64 * BURST.as_secs_f64()) as u64
        })
    }

    /// Charges `bytes` against the rate limit and waits until the rate allows them.
    pub(crate) async fn acquire(&self, bytes: usize) {
        let Some(rate) = self.bytes_per_s.filter(|_| bytes > 0) else {
            return;
        };
        let cost_ns = bytes as u64 * 1_000_000_000 / rate;
        self.next_free_ns.fetch_max(
            now().as_nanos().saturating_sub(BURST.as_nanos() as u64),
            Ordering::Relaxed,
        );
        let before = self.next_free_ns.fetch_add(cost_ns, Ordering::Relaxed);
        sleep_until(Instant::from_nanos(before + cost_ns)).await;
    }
}

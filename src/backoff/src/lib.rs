//! Exponential backoff between retries.
//!
//! A [`Backoff`] only computes delays. The caller sleeps, and supplies the randomness for jitter,
//! so the same type serves the broker's shards, the simulator and the services.
//!
//! ```
//! use std::time::Duration;
//! use tailwater_backoff::Backoff;
//!
//! let mut backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(30));
//! assert_eq!(backoff.next_delay(), Duration::from_millis(10));
//! assert_eq!(backoff.next_delay(), Duration::from_millis(20));
//! assert_eq!(backoff.next_delay(), Duration::from_millis(30));
//!
//! backoff.reset();
//! assert_eq!(backoff.next_delay(), Duration::from_millis(10));
//! ```

use std::ops::Range;
use std::time::Duration;

/// A delay that doubles with each consecutive failure, up to a limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Backoff {
    min: Duration,
    max: Duration,
    /// The last delay, or zero if there has been no failure since the last reset.
    last: Duration,
}

impl Backoff {
    /// Creates a backoff whose first delay is `min`. No delay exceeds `max`, even if `min` does.
    pub const fn new(min: Duration, max: Duration) -> Self {
        Self {
            min,
            max,
            last: Duration::ZERO,
        }
    }

    /// Records a failure, and returns the delay before the next attempt.
    pub fn next_delay(&mut self) -> Duration {
        self.last = self.peek();
        self.last
    }

    /// Like [`Self::next_delay`], but multiplies the delay by a factor from the range `factors`, so
    /// that callers that failed together do not retry together. `random` is a uniformly random
    /// byte, which selects the factor.
    ///
    /// # Panics
    /// If a factor is negative.
    pub fn next_delay_with_jitter(&mut self, factors: Range<f64>, random: u8) -> Duration {
        let fraction = f64::from(random) / 256.0;
        let factor = factors.start + (factors.end - factors.start) * fraction;
        self.next_delay().mul_f64(factor)
    }

    /// Returns what [`Self::next_delay`] would, without recording a failure.
    pub fn peek(&self) -> Duration {
        self.last.saturating_mul(2).max(self.min).min(self.max)
    }

    /// Returns the longest delay.
    pub const fn max(&self) -> Duration {
        self.max
    }

    /// Changes the longest delay, for a limit that can be reconfigured.
    pub fn set_max(&mut self, max: Duration) {
        self.max = max;
    }

    /// Records a success, so that the next delay is the shortest again.
    pub fn reset(&mut self) {
        self.last = Duration::ZERO;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One use of a backoff. Delays are in milliseconds.
    #[derive(Clone, Copy, Debug)]
    enum Step {
        /// A failure, and the delay that must follow it.
        Fail(u64),
        Succeed,
        SetMax(u64),
    }
    use Step::{Fail, SetMax, Succeed};

    #[test]
    fn delay_doubles_between_its_limits_until_a_success() {
        #[rustfmt::skip]
        let cases: [(&str, u64, u64, &[Step]); 7] = [
            ("reaches the limit exactly", 5, 20, &[Fail(5), Fail(10), Fail(20), Fail(20)]),
            ("is cut off at the limit", 10, 25, &[Fail(10), Fail(20), Fail(25), Fail(25)]),
            ("starts again after a success", 5, 100, &[Fail(5), Fail(10), Succeed, Fail(5)]),
            ("has equal limits", 7, 7, &[Fail(7), Fail(7)]),
            ("has a limit below the minimum", 250, 100, &[Fail(100), Fail(100)]),
            ("gets a lower limit", 10, 100, &[Fail(10), Fail(20), SetMax(15), Fail(15)]),
            ("gets a higher limit", 10, 10, &[Fail(10), Fail(10), SetMax(100), Fail(20)]),
        ];

        let ms = Duration::from_millis;
        for (case, min_ms, max_ms, steps) in cases {
            let mut backoff = Backoff::new(ms(min_ms), ms(max_ms));
            for step in steps {
                match *step {
                    Fail(delay_ms) => {
                        assert_eq!(backoff.peek(), ms(delay_ms), "{case}");
                        assert_eq!(backoff.next_delay(), ms(delay_ms), "{case}");
                    }
                    Succeed => backoff.reset(),
                    SetMax(max_ms) => backoff.set_max(ms(max_ms)),
                }
            }
        }
    }

    #[test]
    fn delay_without_a_limit_does_not_overflow() {
        let mut backoff = Backoff::new(Duration::from_secs(1), Duration::MAX);
        for _ in 0..100 {
            backoff.next_delay();
        }
        assert_eq!(backoff.next_delay(), Duration::MAX);
    }

    #[test]
    fn jitter_scales_the_delay_but_not_the_next_one() {
        // The range of factors, the random byte, and the delay in place of 512 ms.
        let cases = [
            (0.5..1.0, 0, 256),
            (0.5..1.0, 255, 511),
            (0.0..1.0, 0, 0),
            (0.0..1.0, 128, 256),
            (0.5..1.5, 128, 512),
            (0.5..1.5, 255, 766),
        ];

        let ms = Duration::from_millis;
        for (factors, random, delay_ms) in cases {
            let mut backoff = Backoff::new(ms(512), ms(2000));
            let delay = backoff.next_delay_with_jitter(factors.clone(), random);
            assert_eq!(delay, ms(delay_ms), "{factors:?} with {random}");
            assert_eq!(backoff.next_delay(), ms(1024));
        }
    }
}

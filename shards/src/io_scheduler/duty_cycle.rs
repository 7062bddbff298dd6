//! A duty-cycle limiter that throttles one class of file I/O by pausing after each operation. The
//! I/O scheduler calls [`DutyCycle::begin`] before every operation, to slow down background I/O
//! while acknowledgements are late.
//!
//! A class's *share* is the fraction of time in which it may be active, in thousandths. With a
//! share of 250, a 1 ms operation is followed by a 3 ms pause in which no operation of the class
//! starts. Concurrent operations each add their fraction of the pause. Unlike a concurrency limit,
//! this throttles sequential and parallel readers equally.

use std::cell::Cell;
use std::time::Duration;

use super::FULL_SHARE;
use crate::time::{Instant, now, sleep};

/// The maximum pause that one operation adds.
const PAUSE_MAX: Duration = Duration::from_millis(100);

/// The maximum accumulated pause.
const TOTAL_PAUSE_MAX: Duration = Duration::from_millis(250);

/// The interval at which a paused operation rechecks its class's allowed share of the time, which
/// may have been raised.
const RECHECK_INTERVAL: Duration = Duration::from_millis(10);

/// The duty-cycle state of one I/O class.
#[derive(Default)]
pub(super) struct DutyCycle {
    /// Number of the class's operations in flight.
    running: Cell<u32>,
    paused_until: Cell<Option<Instant>>,
}

/// A guard for a throttled operation. Dropping it starts the pause.
pub(crate) struct DutyCycleGuard<'a> {
    duty_cycle: &'a DutyCycle,
    /// The class's share of the time when the operation began, in thousandths.
    share: u32,
    began: Instant,
    /// The number of the class's operations in flight when this operation began, including itself.
    concurrency: u32,
}

impl DutyCycle {
    /// Waits for the current pause to end and starts an operation. Calls `share` on every recheck,
    /// and returns `None` as soon as the class is unthrottled.
    pub(super) async fn begin(&self, share: impl Fn() -> u32) -> Option<DutyCycleGuard<'_>> {
        loop {
            let current_share = share();
            if current_share >= FULL_SHARE {
                return None;
            }

            let pause_left = self
                .paused_until
                .get()
                .map_or(Duration::ZERO, |until| until - now());
            if pause_left.is_zero() {
                self.running.set(self.running.get() + 1);
                return Some(DutyCycleGuard {
                    duty_cycle: self,
                    share: current_share,
                    began: now(),
                    concurrency: self.running.get(),
                });
            }
            sleep(pause_left.min(RECHECK_INTERVAL)).await;
        }
    }
}

impl Drop for DutyCycleGuard<'_> {
    fn drop(&mut self) {
        let duty_cycle = self.duty_cycle;
        // Concurrency may have changed during the operation, so use the larger value.
        let concurrency = self.concurrency.max(duty_cycle.running.get());
        duty_cycle.running.set(duty_cycle.running.get() - 1);
        if !crate::in_shard() {
            // The shard has exited and its tasks are being dropped, so there is no clock.
            return;
        }

        // Append this operation's pause to any pause that is already running.
        let ended = now();
        let pause = pause_after(ended - self.began, self.share, concurrency);
        let pause_start = duty_cycle
            .paused_until
            .get()
            .map_or(ended, |until| until.max(ended));
        let pause_end = (pause_start + pause).min(ended + TOTAL_PAUSE_MAX);
        duty_cycle.paused_until.set(Some(pause_end));
    }
}

/// Returns the pause after an operation that took `elapsed`.
fn pause_after(elapsed: Duration, share: u32, concurrency: u32) -> Duration {
    let share = share.clamp(1, FULL_SHARE);
    let pause = elapsed * (FULL_SHARE - share) / share / concurrency.max(1);
    pause.min(PAUSE_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pause_matches_duty_cycle() {
        let ms = Duration::from_millis;
        assert_eq!(pause_after(ms(1), 1000, 1), ms(0));
        assert_eq!(pause_after(ms(1), 500, 1), ms(1));
        assert_eq!(pause_after(ms(1), 250, 1), ms(3));
        assert_eq!(pause_after(ms(1), 250, 3), ms(1));
        assert_eq!(pause_after(ms(50), 10, 1), PAUSE_MAX);
        assert_eq!(pause_after(ms(1), 0, 0), PAUSE_MAX);
    }
}

//! A duty-cycle limiter that throttles an I/O class by pausing after each operation.
//!
//! With a share of a quarter, the class is active a quarter of the time: a 1 ms operation is followed by a 3 ms pause
//! in which no operation of the class starts. Concurrent operations each add their fraction of the pause. Unlike a
//! concurrency limit, this throttles sequential and parallel readers equally.

use std::cell::Cell;
use std::time::Duration;

use super::FULL_SHARE;
use crate::time::{Instant, now, sleep};

/// The maximum pause that one operation adds.
const REST_MAX: Duration = Duration::from_millis(100);

/// The maximum accumulated pause.
const RESTS_MAX: Duration = Duration::from_millis(250);

/// The interval at which a paused operation rechecks its share, which may have been raised.
const LOOK: Duration = Duration::from_millis(10);

/// The duty-cycle state of one I/O class.
#[derive(Default)]
pub(super) struct Pace {
    /// Number of the class's operations in flight.
    running: Cell<u32>,
    rest_until: Cell<Option<Instant>>,
}

/// A guard for a throttled operation. Dropping it starts the pause.
pub(crate) struct Paced<'a> {
    pace: &'a Pace,
    share: u32,
    began: Instant,
    beside: u32,
}

impl Pace {
    /// Waits for the current pause to end and starts an operation. Calls `share` on every recheck, and returns `None`
    /// as soon as the class is unthrottled.
    pub(super) async fn begin(&self, share: impl Fn() -> u32) -> Option<Paced<'_>> {
        loop {
            let has = share();
            if has >= FULL_SHARE {
                return None;
            }
            let left = self.rest_until.get().map(|until| until - now());
            match left.filter(|left| !left.is_zero()) {
                Some(left) => sleep(left.min(LOOK)).await,
                None => {
                    self.running.set(self.running.get() + 1);
                    return Some(Paced {
                        pace: self,
                        share: has,
                        began: now(),
                        beside: self.running.get(),
                    });
                }
            }
        }
    }
}

impl Drop for Paced<'_> {
    fn drop(&mut self) {
        let pace = self.pace;
        // Concurrency may have changed during the operation, so use the larger value.
        let beside = self.beside.max(pace.running.get());
        pace.running.set(pace.running.get() - 1);
        if !crate::in_shard() {
            // The shard has exited and its tasks are being dropped, so there is no clock.
            return;
        }
        let ended = now();
        let rest = rest_after(ended - self.began, self.share, beside);
        let from = pace
            .rest_until
            .get()
            .map_or(ended, |until| until.max(ended));
        pace.rest_until
            .set(Some((from + rest).min(ended + RESTS_MAX)));
    }
}

/// Returns the pause after an operation that took `took`.
fn rest_after(took: Duration, share: u32, beside: u32) -> Duration {
    let share = share.clamp(1, FULL_SHARE);
    let rest = took * (FULL_SHARE - share) / share / beside.max(1);
    rest.min(REST_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_share_is_the_part_of_the_time_that_a_class_is_at_work() {
        let ms = Duration::from_millis;
        assert_eq!(rest_after(ms(1), 1000, 1), ms(0));
        assert_eq!(rest_after(ms(1), 500, 1), ms(1));
        assert_eq!(rest_after(ms(1), 250, 1), ms(3));
        assert_eq!(rest_after(ms(1), 250, 3), ms(1));
        assert_eq!(rest_after(ms(50), 10, 1), REST_MAX);
        assert_eq!(rest_after(ms(1), 0, 0), REST_MAX);
    }
}

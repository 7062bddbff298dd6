//! Adaptive group commit delay.
//!
//! By default a WAL batch is written as soon as possible. But each batch costs a write, an fsync and several context
//! switches, and hosts throttle those: at thousands per second, or next to a noisy neighbour, I/O repeatedly stalls for
//! milliseconds. While that happens, batches queued during an in-flight write are issued [`BATCH_INTERVAL`] apart. A lone
//! request is never delayed.
//!
//! Stalls can only be observed without the delay, so it is periodically switched off, with exponential backoff.

use std::cell::Cell;
use std::time::Duration;

use tailwater_shards::{Instant, now, poll_began};

/// Minimum time between the starts of two batches while the delay is active.
const BATCH_INTERVAL: Duration = Duration::from_micros(500);

/// Duration from which a write is considered stalled.
const STALL_THRESHOLD: Duration = Duration::from_millis(4);

/// Length of a measurement window.
const WINDOW: Duration = Duration::from_secs(1);

/// Minimum writes per window for the delay to help. A device that completes fewer is simply slow.
const WRITES_MIN: u32 = 1000;

/// The delay is activated when stalled writes take up at least 1/`STALL_DIVISOR` of a measurement window.
const STALL_DIVISOR: u32 = 50;

/// Initial length of the delay's active period. It doubles up to [`ACTIVE_PERIOD_MAX`].
const ACTIVE_PERIOD: Duration = Duration::from_secs(10);
const ACTIVE_PERIOD_MAX: Duration = Duration::from_secs(160);

/// Detects write stalls and decides when WAL batches are delayed.
#[derive(Debug)]
pub(super) struct GroupCommitDelay {
    window: Cell<Window>,
    /// When the last batch was submitted.
    left: Cell<Instant>,
    /// End of the active period, whose length is `active_period`.
    until: Cell<Option<Instant>>,
    active_period: Cell<Duration>,
}

#[derive(Debug, Clone, Copy)]
struct Window {
    began: Instant,
    wal_batches: u32,
    /// Total duration of the stalled writes.
    stalled: Duration,
}

impl Window {
    fn new(began: Instant) -> Self {
        Self {
            began,
            wal_batches: 0,
            stalled: Duration::ZERO,
        }
    }
}

impl GroupCommitDelay {
    pub(super) fn new() -> Self {
        let at = now();
        Self {
            window: Cell::new(Window::new(at)),
            left: Cell::new(at),
            until: Cell::new(None),
            active_period: Cell::new(ACTIVE_PERIOD),
        }
    }

    /// Records that a batch was submitted.
    pub(super) fn on_batch_sent(&self, at: Instant) {
        self.left.set(at);
    }

    /// Returns when the last batch was submitted.
    pub(super) fn left(&self) -> Instant {
        self.left.get()
    }

    /// Returns the earliest time for the next batch, or `None` if the delay is inactive.
    pub(super) fn next(&self) -> Option<Instant> {
        let until = self.until.get()?;
        let next = self.left.get() + BATCH_INTERVAL;
        (next < until).then_some(next)
    }

    /// Records the completion of a write that started at `began`.
    pub(super) fn on_write_completed(&self, began: Instant) {
        let at = poll_began();
        let mut window = self.window.get();
        window.wal_batches += 1;
        let took = at - began;
        if took >= STALL_THRESHOLD {
            window.stalled += took;
        }
        if at - window.began >= WINDOW {
            self.decide(&window, at);
            window = Window::new(at);
        }
        self.window.set(window);
    }

    fn decide(&self, window: &Window, at: Instant) {
        let is_throttled =
            window.wal_batches >= WRITES_MIN && window.stalled * STALL_DIVISOR >= at - window.began;
        match self.until.get() {
            Some(until) if at < until => {}
            // Stalls returned while the delay was off, so double the active period.
            Some(_) if is_throttled => {
                self.last((self.active_period.get() * 2).min(ACTIVE_PERIOD_MAX), at)
            }
            Some(until) if at - until < WINDOW * 2 => {}
            _ if is_throttled => self.last(ACTIVE_PERIOD, at),
            _ => self.until.set(None),
        }
    }

    fn last(&self, active_period: Duration, at: Instant) {
        self.active_period.set(active_period);
        self.until.set(Some(at + active_period));
    }
}

#[cfg(test)]
mod tests {
    use tailwater_shards::sim::Simulation;
    use tailwater_shards::sleep;

    use super::*;

    /// Simulates about `seconds` of writes. One in a hundred takes `slow`, and the others take 500 µs.
    async fn wal_batches(group_commit_delay: &GroupCommitDelay, seconds: u32, slow: Duration) {
        for number in 0..seconds * 2000 {
            let began = now();
            group_commit_delay.on_batch_sent(began);
            let takes = match number % 100 {
                0 => slow,
                _ => Duration::from_micros(500),
            };
            sleep(takes).await;
            group_commit_delay.on_write_completed(began);
        }
    }

    #[test]
    fn delay_is_active_only_while_writes_stall() {
        Simulation::new(1).run(async {
            let group_commit_delay = GroupCommitDelay::new();
            wal_batches(&group_commit_delay, 5, Duration::ZERO).await;
            assert_eq!(group_commit_delay.next(), None);
            wal_batches(&group_commit_delay, 2, STALL_THRESHOLD).await;
            let next = group_commit_delay.next().unwrap();
            assert!(next >= now() && next <= now() + BATCH_INTERVAL);
            // The delay is switched off for a trial after ten seconds, and again after twenty more.
            wal_batches(&group_commit_delay, 10, STALL_THRESHOLD).await;
            wal_batches(&group_commit_delay, 15, STALL_THRESHOLD).await;
            assert!(group_commit_delay.next().is_some());
            wal_batches(&group_commit_delay, 40, Duration::ZERO).await;
            assert_eq!(group_commit_delay.next(), None);
            // A uniformly slow device does not activate the delay.
            for _ in 0..100 {
                let began = now();
                sleep(Duration::from_millis(20)).await;
                group_commit_delay.on_write_completed(began);
            }
            assert_eq!(group_commit_delay.next(), None);
        });
    }
}

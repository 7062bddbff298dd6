//! Adaptive group commit delay.
//!
//! By default a WAL batch is written as soon as possible. But each batch costs a write, an fsync and several context
//! switches, and hosts throttle those: at thousands per second, or next to a noisy neighbour, I/O repeatedly stalls for
//! milliseconds. While that happens, batches queued during an in-flight write are issued [`SPACING`] apart. A lone
//! request is never delayed.
//!
//! Stalls can only be observed without the delay, so it is periodically switched off, with exponential backoff.

use std::cell::Cell;
use std::time::Duration;

use tailwater_shards::{Instant, now, poll_began};

/// Minimum time between the starts of two batches while the delay is active.
const SPACING: Duration = Duration::from_micros(500);

/// Duration from which a write is considered stalled.
const HELD_UP: Duration = Duration::from_millis(4);

/// Length of a measurement window.
const WINDOW: Duration = Duration::from_secs(1);

/// Minimum writes per window for the delay to help. A device that completes fewer is simply slow.
const COMMITS_MIN: u32 = 1000;

/// The delay is activated when stalls take at least the window length divided by this.
const HELD_UP_PART: u32 = 50;

/// Initial length of the delay's active period. It doubles up to [`LASTS_MAX`].
const LASTS: Duration = Duration::from_secs(10);
const LASTS_MAX: Duration = Duration::from_secs(160);

/// Detects write stalls and decides when WAL batches are delayed.
#[derive(Debug)]
pub(super) struct Spacing {
    window: Cell<Window>,
    /// When the last batch was submitted.
    left: Cell<Instant>,
    /// End of the active period, whose length is `lasts`.
    until: Cell<Option<Instant>>,
    lasts: Cell<Duration>,
}

#[derive(Debug, Clone, Copy)]
struct Window {
    began: Instant,
    commits: u32,
    /// Total duration of the stalled writes.
    held_up: Duration,
}

impl Window {
    fn new(began: Instant) -> Self {
        Self {
            began,
            commits: 0,
            held_up: Duration::ZERO,
        }
    }
}

impl Spacing {
    pub(super) fn new() -> Self {
        let at = now();
        Self {
            window: Cell::new(Window::new(at)),
            left: Cell::new(at),
            until: Cell::new(None),
            lasts: Cell::new(LASTS),
        }
    }

    /// Records that a batch was submitted.
    pub(super) fn leaves(&self, at: Instant) {
        self.left.set(at);
    }

    /// Returns when the last batch was submitted.
    pub(super) fn left(&self) -> Instant {
        self.left.get()
    }

    /// Returns the earliest time for the next batch, or `None` if the delay is inactive.
    pub(super) fn next(&self) -> Option<Instant> {
        let until = self.until.get()?;
        let next = self.left.get() + SPACING;
        (next < until).then_some(next)
    }

    /// Records the completion of a write that started at `began`.
    pub(super) fn came_through(&self, began: Instant) {
        let at = poll_began();
        let mut window = self.window.get();
        window.commits += 1;
        let took = at - began;
        if took >= HELD_UP {
            window.held_up += took;
        }
        if at - window.began >= WINDOW {
            self.decide(&window, at);
            window = Window::new(at);
        }
        self.window.set(window);
    }

    fn decide(&self, window: &Window, at: Instant) {
        let is_rationed =
            window.commits >= COMMITS_MIN && window.held_up * HELD_UP_PART >= at - window.began;
        match self.until.get() {
            Some(until) if at < until => {}
            // Stalls returned while the delay was off, so double the active period.
            Some(_) if is_rationed => self.last((self.lasts.get() * 2).min(LASTS_MAX), at),
            Some(until) if at - until < WINDOW * 2 => {}
            _ if is_rationed => self.last(LASTS, at),
            _ => self.until.set(None),
        }
    }

    fn last(&self, lasts: Duration, at: Instant) {
        self.lasts.set(lasts);
        self.until.set(Some(at + lasts));
    }
}

#[cfg(test)]
mod tests {
    use tailwater_shards::sim::Simulation;
    use tailwater_shards::sleep;

    use super::*;

    /// Simulates about `seconds` of writes. One in a hundred takes `slow`, and the others take 500 µs.
    async fn commits(spacing: &Spacing, seconds: u32, slow: Duration) {
        for number in 0..seconds * 2000 {
            let began = now();
            spacing.leaves(began);
            let takes = match number % 100 {
                0 => slow,
                _ => Duration::from_micros(500),
            };
            sleep(takes).await;
            spacing.came_through(began);
        }
    }

    #[test]
    fn commits_are_apart_while_some_are_held_up_and_only_then() {
        Simulation::new(1).run(async {
            let spacing = Spacing::new();
            commits(&spacing, 5, Duration::ZERO).await;
            assert_eq!(spacing.next(), None);
            commits(&spacing, 2, HELD_UP).await;
            let next = spacing.next().unwrap();
            assert!(next >= now() && next <= now() + SPACING);
            // The delay is switched off for a trial after ten seconds, and again after twenty more.
            commits(&spacing, 10, HELD_UP).await;
            commits(&spacing, 15, HELD_UP).await;
            assert!(spacing.next().is_some());
            commits(&spacing, 40, Duration::ZERO).await;
            assert_eq!(spacing.next(), None);
            // A uniformly slow device does not activate the delay.
            for _ in 0..100 {
                let began = now();
                sleep(Duration::from_millis(20)).await;
                spacing.came_through(began);
            }
            assert_eq!(spacing.next(), None);
        });
    }
}

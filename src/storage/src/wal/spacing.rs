//! When commits wait for company.
//!
//! Nobody waits for it by default: a commit leaves as soon as it may. But each is a write, a sync and some
//! switches, and hosts ration those: with thousands a second, or beside a busy neighbour, everything stands
//! still for some milliseconds, again and again. While that happens commits leave [`SPACING`] apart, if others
//! have come while the last one was on its way. A lone request never waits.
//!
//! Whether it still happens is seen only without: so from time to time it is tried, more and more seldom.

use std::cell::Cell;
use std::time::Duration;

use tailwater_shards::{Instant, now, poll_began};

/// From the beginning of one commit to that of the next.
const SPACING: Duration = Duration::from_micros(500);

/// A commit that took as long was held up.
const HELD_UP: Duration = Duration::from_millis(4);

/// What is looked at together.
const WINDOW: Duration = Duration::from_secs(1);

/// So many commits in that time could be fewer; a device with fewer than this is slow by itself.
const COMMITS_MIN: u32 = 1000;

/// Held up for this part of the time is too much.
const HELD_UP_PART: u32 = 50;

/// How long it lasts, first and at most.
const LASTS: Duration = Duration::from_secs(10);
const LASTS_MAX: Duration = Duration::from_secs(160);

/// See the module.
#[derive(Debug)]
pub(super) struct Spacing {
    window: Cell<Window>,
    /// When the last commit left.
    left: Cell<Instant>,
    /// Commits are apart until then, and how long that lasts.
    until: Cell<Option<Instant>>,
    lasts: Cell<Duration>,
}

#[derive(Debug, Clone, Copy)]
struct Window {
    began: Instant,
    commits: u32,
    /// For how long in all.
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

    /// A commit leaves.
    pub(super) fn leaves(&self, at: Instant) {
        self.left.set(at);
    }

    /// When the last one did.
    pub(super) fn left(&self) -> Instant {
        self.left.get()
    }

    /// When the next one may, that has company.
    pub(super) fn next(&self) -> Option<Instant> {
        let until = self.until.get()?;
        let next = self.left.get() + SPACING;
        (next < until).then_some(next)
    }

    /// A commit that was begun then has come through.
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
            // It was tried without.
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

    /// Some seconds of commits, of which one in a hundred takes that long, and the others 500 us.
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
            // It is tried without after ten seconds, and then after twenty.
            commits(&spacing, 10, HELD_UP).await;
            commits(&spacing, 15, HELD_UP).await;
            assert!(spacing.next().is_some());
            commits(&spacing, 40, Duration::ZERO).await;
            assert_eq!(spacing.next(), None);
            // A slow device is not made slower.
            for _ in 0..100 {
                let began = now();
                sleep(Duration::from_millis(20)).await;
                spacing.came_through(began);
            }
            assert_eq!(spacing.next(), None);
        });
    }
}

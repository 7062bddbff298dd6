//! Lets other tasks request a round of a periodic task, and wait for it. A link's metadata sync and
//! offset sync use this, so that an operator's command can have them run now.
//!
//! The periodic task calls `start` and `finish` around each round, and `pause` between rounds. A
//! round that is already running does not satisfy a request, because it may have read its data
//! before the request was made.

use std::cell::Cell;
use std::time::Duration;

use tailwater_shards::sync::Notify;
use tailwater_shards::timeout;

/// The numbers of the last requested, started and finished round.
#[derive(Default)]
pub(crate) struct Rounds {
    requested: Cell<u64>,
    started: Cell<u64>,
    finished: Cell<u64>,
    changed: Notify,
}

impl Rounds {
    /// Requests a round that starts after this call, and returns its number.
    pub(crate) fn request(&self) -> u64 {
        let round = self.started.get() + 1;
        self.requested.set(round);
        self.changed.notify_all();
        round
    }

    /// Waits for the end of a round.
    pub(crate) async fn wait_for(&self, round: u64) {
        while self.finished.get() < round {
            self.changed.notified().await;
        }
    }

    pub(crate) fn is_requested(&self) -> bool {
        self.requested.get() > self.started.get()
    }

    /// Sleeps for `duration`, or until a round is requested.
    pub(crate) async fn pause(&self, duration: Duration) {
        if !self.is_requested() {
            _ = timeout(duration, self.changed.notified()).await;
        }
    }

    /// Starts a round, and returns its number.
    pub(crate) fn start(&self) -> u64 {
        self.started.update(|round| round + 1);
        self.started.get()
    }

    pub(crate) fn finish(&self) {
        self.finished.set(self.started.get());
        self.changed.notify_all();
    }
}

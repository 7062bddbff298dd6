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
    /// Waits for the end of a round that starts after this call.
    pub(crate) async fn request(&self) {
        let round = self.started.get() + 1;
        self.requested.set(round);
        self.changed.notify_all();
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

    pub(crate) fn start(&self) {
        self.started.update(|round| round + 1);
    }

    pub(crate) fn finish(&self) {
        self.finished.set(self.started.get());
        self.changed.notify_all();
    }
}

//! Busy-polling for the drain task of a spinning shard.
//!
//! Instead of sleeping, the task stays ready, and every other ready task runs between two of its polls. This is many
//! times cheaper for both sides: no wakeup is needed, and the engine does not poll for I/O in between. To delay I/O by
//! no more than a few microseconds, the task allows an I/O poll after every [`LOOKS`] polls, which together take about
//! as long as one I/O poll.

use std::task::Context;
use std::time::Duration;

use crate::{Instant, Poll, now, task};

/// Number of consecutive ring polls between two I/O polls of the engine.
const LOOKS: u32 = 64;

/// The busy-polling state of the drain task.
pub(super) struct LookOn {
    poll: Poll,
    /// Ring polls since the last known I/O poll.
    looks: u32,
    /// Whether a message has arrived since the last empty poll.
    has_had_some: bool,
    /// With `Poll::Adaptive`, the time at which to stop polling and sleep. `None` if no message has arrived since the
    /// last sleep.
    until: Option<Instant>,
}

impl LookOn {
    /// Creates the state for the current shard's poll mode.
    pub(super) fn here() -> LookOn {
        LookOn {
            poll: task::idle_poll(),
            looks: 0,
            has_had_some: false,
            until: None,
        }
    }

    /// Records that messages arrived.
    pub(super) fn had_some(&mut self) {
        self.has_had_some = true;
    }

    /// Handles an empty poll. Returns true if the task has been rescheduled to poll again, and false if it should
    /// sleep.
    pub(super) fn again(&mut self, cx: &mut Context<'_>) -> bool {
        let poll = self.poll;
        match poll {
            Poll::Park => return false,
            Poll::Adaptive { spin } if !self.is_time_left(spin) => return false,
            Poll::Adaptive { .. } | Poll::Spin => {}
        }
        self.looks += 1;
        if self.looks < LOOKS {
            cx.waker().wake_by_ref();
        } else {
            self.looks = 0;
            if !task::may_look_on() {
                return false;
            }
            task::wake_after_io(cx);
        }
        true
    }

    fn is_time_left(&mut self, spin: Duration) -> bool {
        if std::mem::take(&mut self.has_had_some) {
            self.until = Some(now() + spin);
        }
        // Read the clock only once per I/O poll.
        if self.looks == 0 && self.until.is_some_and(|until| now() >= until) {
            self.until = None;
        }
        self.until.is_some()
    }
}

//! Busy-polling for the *drain task*, which reads the messages that other shards put into this
//! shard's rings (queues). When the task finds no message, it asks [`BusyPoll::poll_again`] whether
//! to keep polling or to sleep. That depends on the shard's `PollMode`.
//!
//! Instead of sleeping, the task stays ready, and every other ready task runs between two of its
//! polls. This is many times cheaper for both the sending and the receiving shard: no wakeup is
//! needed, and the executor does not poll for I/O in between. To delay I/O by no more than a few
//! microseconds, the task allows an I/O poll after every [`POLLS_PER_IO_POLL`] polls, which
//! together take about as long as one I/O poll.

use std::task::Context;
use std::time::Duration;

use crate::{Instant, PollMode, now, task};

/// Number of consecutive ring polls between two I/O polls of the engine.
const POLLS_PER_IO_POLL: u32 = 64;

/// The busy-polling state of the drain task.
#[derive(Default)]
pub(super) struct BusyPoll {
    /// Ring polls since the last known I/O poll.
    polls: u32,
    /// Whether a message has arrived since the last empty poll.
    had_activity: bool,
    /// With `PollMode::Adaptive`, the time at which to stop polling and sleep. `None` if no message
    /// has arrived since the last sleep.
    until: Option<Instant>,
}

impl BusyPoll {
    /// Records that messages arrived.
    pub(super) fn record_activity(&mut self) {
        self.had_activity = true;
    }

    /// Handles an empty poll. Returns true if the task has been rescheduled to poll again, and
    /// false if it should sleep.
    pub(super) fn poll_again(&mut self, cx: &mut Context<'_>) -> bool {
        match task::poll_mode() {
            PollMode::Park => return false,
            PollMode::Adaptive { spin } if !self.is_time_left(spin) => return false,
            PollMode::Adaptive { .. } | PollMode::Spin => {}
        }

        // Stay ready. After every `POLLS_PER_IO_POLL` polls, let the engine poll for I/O first.
        self.polls += 1;
        if self.polls < POLLS_PER_IO_POLL {
            cx.waker().wake_by_ref();
        } else {
            self.polls = 0;

            // Sleep if a thread that performs this shard's file I/O needs the CPU.
            if !task::may_busy_poll() {
                return false;
            }
            task::wake_after_io(cx);
        }
        true
    }

    /// Returns whether the task should keep polling, which it does for `spin` after the last
    /// message.
    fn is_time_left(&mut self, spin: Duration) -> bool {
        if std::mem::take(&mut self.had_activity) {
            self.until = Some(now() + spin);
        }
        // Read the clock only once per I/O poll.
        if self.polls == 0 && self.until.is_some_and(|until| now() >= until) {
            self.until = None;
        }
        self.until.is_some()
    }
}

//! The lines that a job's modules write. The state topic keeps the latest in a ring of keys.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use tailwater_analytics_api::LOG_KEY_PREFIX;
use tailwater_jobs::Outputs;

const LINES_KEPT: usize = 1000;
const LINES_PER_SECOND_MAX: usize = 100;

/// The log of all threads of a worker.
pub(crate) struct Log {
    /// The lines that wait for the next commit. Beyond [`LINES_KEPT`], the oldest are dropped.
    pending: VecDeque<String>,
    /// The position in the ring for the next line.
    next_position: usize,
    second_started: Instant,
    lines_this_second: usize,
}

impl Log {
    pub(crate) fn new() -> Self {
        Self {
            pending: VecDeque::new(),
            next_position: 0,
            second_started: Instant::now(),
            lines_this_second: 0,
        }
    }

    /// Applies a key of the state topic, so that the ring continues after its last line.
    pub(crate) fn restore(&mut self, key: &str) {
        if let Some(position) = key.strip_prefix(LOG_KEY_PREFIX)
            && let Ok(position) = position.parse::<u16>()
        {
            self.next_position = (usize::from(position) + 1) % LINES_KEPT;
        }
    }

    /// Adds a line, unless there have been too many in this second.
    pub(crate) fn write(&mut self, mut line: String) {
        if self.second_started.elapsed() >= Duration::from_secs(1) {
            self.second_started = Instant::now();
            self.lines_this_second = 0;
        }

        self.lines_this_second += 1;
        if self.lines_this_second > LINES_PER_SECOND_MAX {
            return;
        }
        if self.lines_this_second == LINES_PER_SECOND_MAX {
            "(further lines in this second are dropped)".clone_into(&mut line);
        }

        if self.pending.len() == LINES_KEPT {
            self.pending.pop_front();
        }
        self.pending.push_back(line);
    }

    /// Adds the pending lines to the next commit.
    pub(crate) fn flush(&mut self, outputs: &mut Outputs) {
        for line in self.pending.drain(..) {
            let key = format!("{LOG_KEY_PREFIX}{}", self.next_position);
            outputs.push_state(key.into(), Some(line.into()));
            self.next_position = (self.next_position + 1) % LINES_KEPT;
        }
    }
}

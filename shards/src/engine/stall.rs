//! Times each task poll, and reports tasks that stall the shard's event loop.
//!
//! Every poll goes through here, so the common path reads the clock only once: each poll starts where the previous one
//! ended. Reading the thread's CPU time needs a system call. It is sampled once per millisecond of activity, and after
//! long polls to tell whether the thread was preempted.
//!
//! Invariant: every poll longer than [`HELD_MAX`] is counted.

use std::cell::Cell;
use std::time::Duration;

use super::host::{self, Clock};
use crate::counters::{Counter, count};
use crate::work::{self, Work};

/// A poll longer than this counts as a stall. Everything else on the shard waits for it, including other connections'
/// acknowledgements.
const HELD_MAX: Duration = Duration::from_millis(10);

/// The maximum number of stalls logged per second; exceeding it means that a fifth of the time is lost. Further stalls
/// are counted and reported in the next log line.
const LINES_A_SECOND_MAX: u32 = 20;

/// The awake time between two samples of the thread's CPU time. A poll at least this long also triggers a sample, to
/// detect preemption.
const KNOWN_NANOS_MAX: u64 = 1_000_000;

/// The CPU time that a parking shard is assumed to spend in the kernel between two event loop iterations.
const KERNEL_WORK_NANOS: u64 = 20_000;

/// The most recent sample of the thread's CPU time, and when it was taken.
#[derive(Clone, Copy, Default)]
struct Known {
    at_nanos: u64,
    ran_nanos: u64,
    /// Time since the sample that was not spent polling tasks.
    rested_nanos: u64,
    /// The part of that time during which the thread is assumed to have slept.
    slept_nanos: u64,
}

/// Measures the task polls of one shard and detects stalls.
#[derive(Default)]
pub(crate) struct StallWatch {
    /// When the last task poll ended, which is taken as the start of the next.
    upto_nanos: Cell<u64>,
    known: Cell<Known>,
    /// The start of the current one-second log rate limit window.
    second_nanos: Cell<Option<u64>>,
    /// Stalls logged in the current window.
    lines: Cell<u32>,
    /// Stalls not logged since the last log line.
    unsaid: Cell<u64>,
    /// The accumulator for poll times. Set only on busy-polling shards.
    work: Option<Work>,
    /// Whether the current poll found nothing to do.
    looked_on: Cell<bool>,
}

impl StallWatch {
    /// Creates a detector. If `work` is given, poll times are added to it.
    pub(super) fn new(work: Option<Work>) -> StallWatch {
        StallWatch {
            work,
            ..StallWatch::default()
        }
    }

    /// Marks the start of task polling after an I/O poll or a sleep. Returns the current time.
    pub(super) fn begins(&self) -> u64 {
        let now = host::now_nanos();
        let rested = now.saturating_sub(self.upto_nanos.replace(now));
        let mut known = self.known.get();
        known.rested_nanos += rested;
        if self.work.is_none() {
            known.slept_nanos += rested.saturating_sub(KERNEL_WORK_NANOS);
        }
        self.known.set(known);
        if now.saturating_sub(known.at_nanos) >= KNOWN_NANOS_MAX {
            work::beat();
        }
        if now.saturating_sub(known.at_nanos + known.slept_nanos) >= KNOWN_NANOS_MAX {
            self.ask(now);
        }
        now
    }

    /// Returns when the last task poll ended, which is taken as the start of the next.
    pub(super) fn upto_nanos(&self) -> u64 {
        self.upto_nanos.get()
    }

    /// Runs one poll of the task `name`. Returns its CPU time in nanoseconds.
    pub(crate) fn watch(&self, name: &'static str, poll: impl FnOnce()) -> u64 {
        poll();
        let now = host::now_nanos();
        let took = now.saturating_sub(self.upto_nanos.replace(now));
        let ran = match took < KNOWN_NANOS_MAX {
            true => took,
            false => self.took_long(name, now, took),
        };
        if !self.looked_on.take() {
            self.worked(took);
        }
        ran
    }

    /// Adds `nanos` to the shard's busy time.
    pub(super) fn worked(&self, nanos: u64) {
        if let Some(work) = &self.work {
            work.add(crate::context::shard(), nanos);
        }
    }

    /// Marks the current task poll as idle, so that it does not count as busy time.
    pub(super) fn looked_on(&self) {
        self.looked_on.set(true);
    }

    /// Samples the thread's CPU time. Returns how long the thread was preempted while polling tasks since the last
    /// sample.
    fn ask(&self, now: u64) -> u64 {
        let ran_nanos = Clock::ThreadProcessor.nanos();
        let known = self.known.replace(Known {
            at_nanos: now,
            ran_nanos,
            ..Known::default()
        });
        let polled = now.saturating_sub(known.at_nanos + known.rested_nanos);
        polled.saturating_sub(ran_nanos - known.ran_nanos)
    }

    #[cold]
    fn took_long(&self, name: &'static str, now: u64, took: u64) -> u64 {
        let ran = took - self.ask(now).min(took);
        if Duration::from_nanos(took) > HELD_MAX {
            self.held(name, now, took, ran);
        }
        ran
    }

    fn held(&self, name: &'static str, now: u64, took: u64, ran: u64) {
        count(Counter::LoopStalls);
        let second = self.second_nanos.get();
        if second.is_none_or(|began| now.saturating_sub(began) >= 1_000_000_000) {
            self.second_nanos.set(Some(now));
            self.lines.set(0);
        }
        if self.lines.get() == LINES_A_SECOND_MAX {
            return self.unsaid.set(self.unsaid.get() + 1);
        }
        self.lines.set(self.lines.get() + 1);
        tracing::warn!(
            task = name,
            shard = crate::context::shard().0,
            stall_ms = millis(took),
            cpu_ms = millis(ran),
            suppressed = self.unsaid.take(),
            "task stalled the shard's event loop"
        );
    }
}

/// Converts nanoseconds to milliseconds, rounded to one decimal place.
fn millis(nanos: u64) -> f64 {
    (nanos as f64 / 1e5).round() / 10.0
}

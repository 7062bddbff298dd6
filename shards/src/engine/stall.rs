//! Times each task poll, and reports tasks that stall the shard's event loop.
//!
//! Every poll goes through [`StallDetector::watch`], so the common path reads the clock only once:
//! each poll is taken to start where the previous poll ended.
//!
//! A poll may also be long because the kernel preempted the thread. The thread's CPU time tells the
//! two cases apart, but reading it needs a system call. So the CPU time is sampled only once per
//! millisecond of activity, and after long polls.
//!
//! Invariant: every poll longer than [`STALL_THRESHOLD`] is counted.

use std::cell::Cell;
use std::time::Duration;

use super::host::{self, Clock};
use crate::counters::{Counter, count};
use crate::{PollMode, busy_time};

/// A poll longer than this counts as a stall. Everything else on the shard waits for it, including
/// other connections' acknowledgements.
const STALL_THRESHOLD: Duration = Duration::from_millis(10);

/// The maximum number of stalls logged per minute. On a host with busy CPUs, stalls never stop, and
/// would displace everything else from the log. The next log line has the number of the others.
const LOGS_PER_MINUTE_MAX: u32 = 10;

/// The length of the window in which [`LOGS_PER_MINUTE_MAX`] applies.
const LOG_WINDOW_NANOS: u64 = 60_000_000_000;

/// The awake time between two samples of the thread's CPU time. A poll at least this long also
/// triggers a sample, to detect preemption.
const SAMPLE_INTERVAL_NANOS: u64 = 1_000_000;

/// The CPU time that a shard that sleeps when idle is assumed to spend in the kernel between two
/// event loop iterations.
const KERNEL_WORK_NANOS: u64 = 20_000;

/// The most recent sample of the thread's CPU time, and when it was taken.
#[derive(Clone, Copy, Default)]
struct CpuSample {
    at_nanos: u64,
    cpu_nanos: u64,
    /// Time since the sample that was not spent polling tasks.
    idle_nanos: u64,
    /// The part of `idle_nanos` during which the thread is assumed to have slept.
    slept_nanos: u64,
}

/// Measures the task polls of one shard and detects stalls.
#[derive(Default)]
pub(crate) struct StallDetector {
    /// When the last task poll ended, which is taken as the start of the next.
    last_poll_end_nanos: Cell<u64>,
    sample: Cell<CpuSample>,
    /// The start of the current log rate limit window.
    window_start_nanos: Cell<Option<u64>>,
    /// Stalls logged in the current window.
    logged: Cell<u32>,
    /// Stalls not logged since the last log line.
    suppressed: Cell<u64>,
    /// Whether the shard busy-polls, and so adds its poll times to its busy time.
    is_busy_polling: Cell<bool>,
    /// Whether the current poll found nothing to do.
    is_idle_poll: Cell<bool>,
}

impl StallDetector {
    /// Creates the detector of a shard that starts in the mode `poll`.
    pub(super) fn new(poll: PollMode) -> StallDetector {
        let detector = StallDetector::default();
        detector.set_poll_mode(poll);
        detector
    }

    pub(super) fn set_poll_mode(&self, poll: PollMode) {
        self.is_busy_polling.set(poll != PollMode::Park);
    }

    /// Marks the start of task polling after an I/O poll or a sleep. Returns the current time.
    pub(super) fn begin_polling(&self) -> u64 {
        // Account for the time since the last poll ended. A shard that sleeps when idle is assumed
        // to have slept for most of that time.
        let now = host::now_nanos();
        let idle = now.saturating_sub(self.last_poll_end_nanos.replace(now));
        let mut sample = self.sample.get();
        sample.idle_nanos += idle;
        if !self.is_busy_polling.get() {
            sample.slept_nanos += idle.saturating_sub(KERNEL_WORK_NANOS);
        }
        self.sample.set(sample);

        // Advance the heartbeat, which shows other threads that this shard is not stuck, a
        // millisecond after the last sample. Take the next sample only after a millisecond of being
        // awake, so that a mostly idle shard saves the system call.
        if now.saturating_sub(sample.at_nanos) >= SAMPLE_INTERVAL_NANOS {
            busy_time::beat();
        }
        if now.saturating_sub(sample.at_nanos + sample.slept_nanos) >= SAMPLE_INTERVAL_NANOS {
            self.sample_cpu_time(now);
        }
        now
    }

    /// Returns when the last task poll ended, which is taken as the start of the next.
    pub(super) fn last_poll_end_nanos(&self) -> u64 {
        self.last_poll_end_nanos.get()
    }

    /// Runs one poll of the task `name`. Returns its CPU time in nanoseconds.
    pub(crate) fn watch(&self, name: &'static str, poll: impl FnOnce()) -> u64 {
        poll();
        let now = host::now_nanos();
        let elapsed = now.saturating_sub(self.last_poll_end_nanos.replace(now));
        let cpu_time = if elapsed < SAMPLE_INTERVAL_NANOS {
            elapsed
        } else {
            self.handle_long_poll(name, now, elapsed)
        };

        if !self.is_idle_poll.take() {
            self.add_busy_time(elapsed);
        }
        cpu_time
    }

    /// Adds `nanos` to the shard's busy time.
    pub(super) fn add_busy_time(&self, nanos: u64) {
        if self.is_busy_polling.get() {
            busy_time::add(nanos);
        }
    }

    /// Marks the current task poll as idle, so that it does not count as busy time.
    pub(super) fn mark_idle_poll(&self) {
        self.is_idle_poll.set(true);
    }

    /// Samples the thread's CPU time. Returns how long the thread was preempted while polling tasks
    /// since the last sample.
    fn sample_cpu_time(&self, now: u64) -> u64 {
        let cpu_nanos = Clock::ThreadCpu.nanos();
        let sample = self.sample.replace(CpuSample {
            at_nanos: now,
            cpu_nanos,
            ..CpuSample::default()
        });

        // The thread was preempted for the part of the polling time that it did not spend on a CPU.
        let polling_nanos = now.saturating_sub(sample.at_nanos + sample.idle_nanos);
        polling_nanos.saturating_sub(cpu_nanos - sample.cpu_nanos)
    }

    /// Reports a long poll if it is a stall. Returns the poll's CPU time, which excludes
    /// preemption.
    #[cold]
    fn handle_long_poll(&self, name: &'static str, now: u64, elapsed: u64) -> u64 {
        let preempted = self.sample_cpu_time(now).min(elapsed);
        let cpu_time = elapsed - preempted;
        if Duration::from_nanos(elapsed) > STALL_THRESHOLD {
            self.report_stall(name, now, elapsed, cpu_time);
        }
        cpu_time
    }

    /// Counts a stall, and logs it unless the rate limit has been reached.
    fn report_stall(&self, name: &'static str, now: u64, elapsed: u64, cpu_time: u64) {
        count(Counter::ReactorStalls);

        let window_start = self.window_start_nanos.get();
        if window_start.is_none_or(|start| now.saturating_sub(start) >= LOG_WINDOW_NANOS) {
            self.window_start_nanos.set(Some(now));
            self.logged.set(0);
        }
        if self.logged.get() == LOGS_PER_MINUTE_MAX {
            self.suppressed.set(self.suppressed.get() + 1);
            return;
        }

        self.logged.set(self.logged.get() + 1);
        tracing::warn!(
            task = name,
            shard = crate::context::shard().0,
            stall_ms = millis(elapsed),
            cpu_ms = millis(cpu_time),
            suppressed = self.suppressed.take(),
            "task stalled the shard's event loop"
        );
    }
}

/// Converts nanoseconds to milliseconds, rounded to one decimal place.
fn millis(nanos: u64) -> f64 {
    (nanos as f64 / 1e5).round() / 10.0
}

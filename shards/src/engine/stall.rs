//! Sees how long each poll of a task takes, when one holds its shard's loop for too long, and whose
//! it was.
//!
//! Every poll passes here, so the usual way costs one look at the clock: a poll begins where the one
//! before it ended. What the thread has had of its processor, which the kernel has to be entered for,
//! is asked once in a millisecond of work, and after polls that took long: others may have had the
//! processor meanwhile.
//!
//! Invariant: no poll of more than [`HELD_MAX`] goes uncounted.

use std::cell::Cell;
use std::time::Duration;

use super::host::{self, Clock};
use crate::counters::{Counter, count};
use crate::work::{self, Work};

/// How long a poll may hold the loop: everything else of the shard waits for its end, the
/// acknowledgements of other connections too.
const HELD_MAX: Duration = Duration::from_millis(10);

/// So many stalls are logged in a second: more there are only where a fifth of the time is lost.
/// Others are counted, and told with the next one that is logged.
const LINES_A_SECOND_MAX: u32 = 20;

/// How long the thread may be awake before its processor time is read again; and how long a poll may take
/// before it is asked whether its thread had the processor all the while.
const KNOWN_NANOS_MAX: u64 = 1_000_000;

/// What a shard that parks is taken to work in the kernel between two passes.
const KERNEL_WORK_NANOS: u64 = 20_000;

/// When the thread's processor time was asked for last, and what it was.
#[derive(Clone, Copy, Default)]
struct Known {
    at_nanos: u64,
    ran_nanos: u64,
    /// What has passed since in which nothing was polled.
    rested_nanos: u64,
    /// The part of that in which the thread is taken to have slept.
    slept_nanos: u64,
}

/// Watches over the polls of one shard.
#[derive(Default)]
pub(crate) struct StallWatch {
    /// When the last poll ended, or the next one may begin.
    upto_nanos: Cell<u64>,
    known: Cell<Known>,
    /// When the second began in which stalls were logged last.
    second_nanos: Cell<Option<u64>>,
    /// How many were in it.
    lines: Cell<u32>,
    /// Stalls since the last that was logged.
    unsaid: Cell<u64>,
    /// Where polls are added up, by a shard that looks on.
    work: Option<Work>,
    /// The poll that is being made has found nothing to do.
    looked_on: Cell<bool>,
}

impl StallWatch {
    /// With `work`, polls are added up there.
    pub(super) fn new(work: Option<Work>) -> StallWatch {
        StallWatch {
            work,
            ..StallWatch::default()
        }
    }

    /// Polls follow, after the shard has looked at the kernel, or slept. Says what time it is.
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

    /// When the last poll ended, or the next one may begin.
    pub(super) fn upto_nanos(&self) -> u64 {
        self.upto_nanos.get()
    }

    /// Runs one poll of the task called `name`, and says for how many nanoseconds it had the processor.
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

    /// The shard has worked for so long.
    pub(super) fn worked(&self, nanos: u64) {
        if let Some(work) = &self.work {
            work.add(crate::context::shard(), nanos);
        }
    }

    /// The poll that is being made has found nothing to do.
    pub(super) fn looked_on(&self) {
        self.looked_on.set(true);
    }

    /// What others have had of the processor since it was asked last, while this thread polled.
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
            held_ms = millis(took),
            ran_ms = millis(ran),
            others_not_logged = self.unsaid.take(),
            "a task held its shard's loop; what it did not run itself, others took of the processor"
        );
    }
}

/// Milliseconds with one place behind the point.
fn millis(nanos: u64) -> f64 {
    (nanos as f64 / 1e5).round() / 10.0
}

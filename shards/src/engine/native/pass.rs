//! The loop: run what is ready, look at the kernel and the timers, and rest when there is nothing.
//!
//! One pass polls each of the shard's own tasks that was ready when it began, once, and some of those
//! that were woken meanwhile: who has waited for another need not wait for the kernel too. Then it
//! looks at the kernel, and then polls tasks that work for users, for [`USERS_NANOS_MAX`]: whoever
//! waits for a socket or a file waits no longer than that and one poll. What those tasks have woken of
//! the shard's own, a commit say, has all that they asked for in that time.
//!
//! A look costs some loads while a ring has nothing to say and nothing is to be submitted: the kernel
//! is entered only then, and when the shard goes to sleep. Without a ring each look enters it.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::Shard;
use super::queue::{Queue, Runnable};
use super::work::Work;
use crate::boot::Poll;
use crate::context;
use crate::counters::{Counter, count_many};
use crate::engine::EngineHandle;
use crate::engine::host;

/// No sleep is longer: an instant may lie further ahead than the kernel can count.
const SLEEP_MAX: Duration = Duration::from_secs(3_600);

/// How long the end of a shard waits for what the kernel still has of it.
const DRAIN_MAX: Duration = Duration::from_secs(2);

/// Polls of the shard's own tasks in a pass, if so many are ready before it ends.
const POLLS_MIN: usize = 64;

/// The same while others wait who work for users: some of its own look on for something to do, and are
/// always ready.
const POLLS_BEFORE_USERS_MIN: usize = 8;

/// How long tasks that work for users are polled between two looks at the kernel.
const USERS_NANOS_MAX: u64 = 250_000;

/// A shard looks at the kernel once so many sends wait: sending them takes about [`USERS_NANOS_MAX`].
const SENDS_MAX: usize = 32;

/// A shard that parks mostly sleeps again this soon after a wake. For so long, and to the end of a poll, its sends
/// and bells wait for the enter with which it does.
const DEFER_NANOS_MAX: u64 = 50_000;

/// How long a user's task may go on in a poll: alone, and while other users wait.
const POLL_MAX: Duration = Duration::from_micros(200);
const POLL_BESIDE_OTHERS_MAX: Duration = Duration::from_micros(25);

/// Looks of a resting shard between two looks at the clock.
const LOOKS_A_CLOCK: u32 = 16;

/// What a shard that polls adaptively knows of its traffic.
#[derive(Default)]
pub(super) struct Spinning {
    /// How long it was idle of late before something came, in nanoseconds: a mean in which the
    /// latest counts an eighth.
    usual_gap_nanos: Cell<u64>,
}

impl Spinning {
    /// How long to look on before sleeping: `spin` at most, and not at all while things come more
    /// seldom than that, for then it would be in vain.
    pub(super) fn budget(&self, spin: Duration) -> u64 {
        let spin = u64::try_from(spin.as_nanos()).unwrap_or(u64::MAX);
        if self.usual_gap_nanos.get() > spin {
            0
        } else {
            spin
        }
    }

    /// Something came after that long.
    pub(super) fn came_after(&self, gap_nanos: u64, spin: Duration) {
        // One long pause says little of what follows it: a few short ones make up for it.
        let most = u64::try_from(spin.as_nanos()).unwrap_or(u64::MAX / 16);
        let gap = gap_nanos.min(most.saturating_mul(4));
        let mean = self.usual_gap_nanos.get();
        self.usual_gap_nanos.set(mean - mean / 8 + gap / 8);
    }
}

impl Shard {
    /// Runs the loop until `is_over`.
    pub(super) fn run_until(&self, is_over: impl Fn() -> bool) {
        self.inner.watch.begins();
        loop {
            self.run_own();
            // Before the rest: nothing may come any more that would end it.
            if is_over() {
                self.inner.defers_until_nanos.set(None);
                return;
            }
            self.inner.queue.take_mail();
            if self.inner.queue.is_empty() && self.inner.after_look.borrow().is_empty() {
                self.rest();
            } else {
                self.look();
            }
            self.run_for_users();
        }
    }

    /// Rings another shard's bell with this thread's next enter. `false`: none comes soon, the caller has to ring.
    pub(super) fn try_defer_bell(other: &Arc<Queue>) -> bool {
        let Some(context) = context::try_current() else {
            return false;
        };
        match &context.engine {
            EngineHandle::Native(Shard { inner }) if inner.defers_until_nanos.get().is_some() => {
                // Not claimed: a third shard must not wait for the end of this one's poll.
                if other.sleeps() {
                    drop(inner.operations.begin(Work::Bell(Arc::clone(other))));
                }
                true
            }
            _ => false,
        }
    }

    fn run_own(&self) {
        let queue = &self.inner.queue;
        let polls_min = match queue.with_local(|local| local.users.is_empty()) {
            true => POLLS_MIN,
            false => POLLS_BEFORE_USERS_MIN,
        };
        for _ in 0..queue.len().max(polls_min) {
            let Some(runnable) = queue.pop() else { break };
            self.poll_task(runnable);
        }
    }

    fn run_for_users(&self) {
        let queue = &self.inner.queue;
        let (mut left, mut late) = (USERS_NANOS_MAX, 0);
        let mut next = queue.with_local(|local| local.users.pop());
        while let Some(runnable) = next {
            let ready = runnable.metadata().ready_nanos.load(Ordering::Relaxed);
            let stood = self.inner.watch.upto_nanos().saturating_sub(ready);
            self.inner.stood_nanos.set(stood);
            late += u64::from(stood > USERS_NANOS_MAX);
            let took = self.poll_task(runnable);
            self.inner.stood_nanos.set(0);
            let now = self.inner.watch.upto_nanos();
            left = left.saturating_sub(took);
            let goes_on = left > 0 && self.inner.operations.kernel().sends() < SENDS_MAX;
            next = queue.with_local(|local| {
                local.now_nanos = now;
                if goes_on {
                    return local.users.pop_after(took);
                }
                local.users.charge(took);
                None
            });
        }
        count_many(Counter::WaitsForTurn, late);
    }

    /// See [`crate::poll_max`].
    pub(crate) fn poll_max(&self) -> Duration {
        match self.inner.queue.with_local(|local| local.users.is_empty()) {
            true => POLL_MAX,
            false => POLL_BESIDE_OTHERS_MAX,
        }
    }

    /// Polls a task once; for how long, in nanoseconds.
    fn poll_task(&self, runnable: Runnable) -> u64 {
        let name = runnable.metadata().name;
        let inner = &self.inner;
        let took = inner.watch.watch(name, || _ = runnable.run());
        if inner
            .defers_until_nanos
            .get()
            .is_some_and(|until| inner.watch.upto_nanos() > until)
        {
            inner.defers_until_nanos.set(None);
            if inner.operations.kernel().sends() > 0 {
                inner.operations.kernel().enter_without_waiting();
                inner.watch.begins();
            }
        }
        took
    }

    /// Sees what the kernel has done, and gives it what there is to do. Does not wait.
    fn look(&self) {
        let inner = &self.inner;
        let kernel = inner.operations.kernel();
        let (sends, began) = (kernel.sends(), inner.watch.upto_nanos());
        let may_wait = inner.defers_until_nanos.get().is_some()
            && kernel
                .ring_for_sockets()
                .is_some_and(|ring| ring.has_only_sends());
        if !may_wait && kernel.is_to_be_entered() {
            kernel.enter_without_waiting();
        }
        self.gather();
        if sends > 0 {
            inner.watch.worked(inner.watch.upto_nanos() - began);
        }
    }

    /// Takes what has come, wakes whom it concerns.
    fn gather(&self) {
        let inner = &self.inner;
        inner.operations.reap();
        let now = inner.watch.begins();
        inner.queue.with_local(|local| local.now_nanos = now);
        inner.timers.fire(now);
        if inner.after_look.borrow().is_empty() {
            return;
        }
        let mut woken = inner.after_look.take();
        let had_more = |had_more| inner.queue.with_local(|local| local.had_more = had_more);
        had_more(true);
        for waker in woken.drain(..) {
            waker.wake();
        }
        had_more(false);
        if inner.after_look.borrow().is_empty() {
            // Kept for its memory.
            inner.after_look.replace(woken);
        }
    }

    fn has_something(&self) -> bool {
        !self.inner.queue.is_empty() || self.inner.queue.has_mail()
    }

    /// No task is ready: looks on, or sleeps, until something comes.
    fn rest(&self) {
        match self.inner.poll {
            Poll::Park => self.sleep(),
            // Sending is work, which looking on is not.
            _ if self.inner.operations.kernel().sends() > 0 => self.look(),
            Poll::Spin => {
                if !self.look_on(None) {
                    self.sleep();
                }
            }
            Poll::Adaptive { spin } => {
                let began = host::now_nanos();
                let budget = self.inner.spinning.budget(spin);
                if budget == 0 || !self.look_on(Some(began.saturating_add(budget))) {
                    self.sleep();
                }
                let gap = host::now_nanos().saturating_sub(began);
                self.inner.spinning.came_after(gap, spin);
            }
        }
    }

    /// False while somebody works for this shard who runs on its processor only, and would wait for
    /// milliseconds beside a thread that looks on, whether that yields or not.
    pub(super) fn may_look_on_at(&self, now_nanos: u64) -> bool {
        !(self.inner.shares_with_workers && self.inner.operations.need_a_worker(now_nanos))
    }

    /// Looks until something has come; false if the shard is to sleep before that: it is `until`,
    /// or a worker needs the processor.
    fn look_on(&self, until: Option<u64>) -> bool {
        let inner = &self.inner;
        let kernel = inner.operations.kernel();
        let mut looks = 0;
        loop {
            if kernel.is_to_be_entered() {
                kernel.enter_without_waiting();
            }
            inner.operations.reap();
            if looks % LOOKS_A_CLOCK == 0 {
                let now = host::now_nanos();
                inner.timers.fire(now);
                let is_over = until.is_some_and(|until| now >= until);
                if !self.has_something() && (is_over || !self.may_look_on_at(now)) {
                    return false;
                }
            }
            if self.has_something() {
                inner.watch.begins();
                return true;
            }
            looks += 1;
            std::hint::spin_loop();
        }
    }

    /// Sleeps in the kernel until something comes, or a timer is due.
    fn sleep(&self) {
        let inner = &self.inner;
        let until = inner.timers.next_nanos();
        // An instant may lie further ahead than the kernel can count.
        let timeout = until.map(|at| Duration::from_nanos(at.saturating_sub(host::now_nanos())));
        let timeout = timeout.map(|left| left.min(SLEEP_MAX));
        if timeout == Some(Duration::ZERO) {
            return self.look();
        }
        let kernel = inner.operations.kernel();
        // Whoever has something for the shard rings from here on. What came before is seen now.
        if !inner.queue.falls_asleep() || kernel.has_completions() {
            inner.queue.wakes_up();
            return self.look();
        }
        kernel.enter_and_wait(timeout);
        inner.queue.wakes_up();
        self.gather();
        if inner.poll == Poll::Park && kernel.ring_for_sockets().is_some() {
            inner
                .defers_until_nanos
                .set(Some(inner.watch.upto_nanos() + DEFER_NANOS_MAX));
        }
    }

    /// Ends all tasks, then waits, not for long, for what the kernel has of theirs. False if it
    /// keeps some: then nothing it may write to is freed.
    pub(super) fn end(&self) -> bool {
        let inner = &self.inner;
        // Dropping a future may spawn another task; after this many rounds that is on purpose.
        for _ in 0..64 {
            let wakers: Vec<_> = {
                let alive = inner.alive.borrow();
                alive.iter().map(|(_, waker)| waker.clone()).collect()
            };
            if wakers.is_empty() {
                break;
            }
            wakers.iter().for_each(std::task::Waker::wake_by_ref);
            drop(wakers);
            inner.queue.take_mail();
            // Drops the futures, and with them whatever they hold.
            while let Some(runnable) = inner.queue.pop() {
                drop(runnable);
            }
            drop(inner.queue.with_local(|local| local.users.drain()));
        }
        let is_done = self.drain();
        inner.blocking.end();
        for runnable in inner.queue.close() {
            drop(runnable);
        }
        inner.home.free();
        inner.home.close();
        is_done
    }

    /// Waits until the kernel has nothing of ours but the bell, for [`DRAIN_MAX`] at most. Whether it
    /// has nothing.
    fn drain(&self) -> bool {
        let inner = &self.inner;
        let kernel = inner.operations.kernel();
        let began = host::now_nanos();
        loop {
            inner.operations.reap();
            if inner.operations.are_over() {
                return true;
            }
            let past = Duration::from_nanos(host::now_nanos().saturating_sub(began));
            let left = DRAIN_MAX.saturating_sub(past);
            if left.is_zero() {
                return false;
            }
            // A task that is woken is no reason to stay awake any more.
            let _has_no_mail = inner.queue.falls_asleep();
            if !kernel.has_completions() {
                kernel.enter_and_wait(Some(left));
            }
            inner.queue.wakes_up();
        }
    }
}

//! Our own executor: a loop over tasks, timers and what the kernel has done, on each shard's thread.
//!
//! Two engines are made of it, which differ in how they ask the kernel ([`kernel`]): `uring` does
//! so through io_uring, `epoll` without. Owns everything that names io-uring or epoll. Must not know
//! what the shards are for. Why it is built so: docs/decisions/uring-engine.md and epoll-engine.md.
//!
//! - [`queue`]: the tasks that are ready, and wakes from other threads;
//! - [`users`]: which of those that work for somebody is polled next, by two [`line`]s;
//! - [`work`]: what the kernel may be asked to do;
//! - [`operations`]: what it has been asked, and what that uses of ours until it is done;
//! - [`kernel`]: how it is asked, and how a shard sleeps;
//! - [`timers`]: who is woken when;
//! - [`pass`]: the loop over them;
//! - [`blocking`]: the thread for calls that have no other way;
//! - [`file`], [`net`]: what the facade's types are made of.
//!
//! Invariant: all of it but [`queue::Queue`] and what [`kernel`] leaves to threads stays on the
//! shard's thread.

use std::cell::{Cell, RefCell};
use std::future::Future;
use std::net::IpAddr;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::task::{Context, Poll, Waker};

use slab::Slab;

use super::host;
use super::stall::StallWatch;

use crate::buf::home::Home;

mod blocking;
pub(crate) mod boot;
pub(crate) mod file;
mod kernel;
mod line;
pub(crate) mod net;
mod operations;
mod pass;
mod queue;
#[cfg(test)]
mod tests;
mod timers;
mod users;
mod work;

use blocking::Blocking;
use operations::Operations;
use pass::Spinning;
use queue::{Queue, TaskOf};
use timers::{Timer, Timers};

/// Longer than a poll takes.
const FAR_NANOS: u64 = 100_000_000;

/// The shard's handle.
#[derive(Clone)]
pub(crate) struct Shard {
    inner: Rc<Inner>,
}

struct Inner {
    queue: Arc<Queue>,
    /// A waker of each task that has not ended, to find them all at the shard's end.
    alive: RefCell<Slab<Waker>>,
    operations: Rc<Operations>,
    timers: Timers,
    /// Woken after the next look at the kernel.
    after_look: RefCell<Vec<Waker>>,
    blocking: Rc<Blocking>,
    /// While the shard has only just woken: until when sends and bells wait for its next sleep.
    defers_until_nanos: Cell<Option<u64>>,
    home: Arc<Home>,
    watch: StallWatch,
    /// For how long the task that is polled had been ready, if it works for a user.
    stood_nanos: Cell<u64>,
    /// What the shard does when it has nothing to do.
    poll: crate::Poll,
    spinning: Spinning,
    /// Who works on its files runs on this shard's processor too, and needs it given to them.
    shares_with_workers: bool,
}

impl Shard {
    pub(crate) fn spawn<F: Future + 'static>(
        &self,
        name: &'static str,
        user: Option<IpAddr>,
        future: F,
    ) -> TaskHandle<F::Output> {
        let inner = &self.inner;
        let id = inner.alive.borrow_mut().insert(Waker::noop().clone());
        let join = |address| inner.queue.with_local(|local| local.users.join(address));
        let user = user.map(join);
        let alive = Alive {
            inner: Rc::clone(inner),
            id,
            user,
        };
        let queue = Arc::clone(&inner.queue);
        let beside = TaskOf {
            name,
            queue,
            user,
            ready_nanos: AtomicU64::new(0),
        };
        let (runnable, task) = async_task::Builder::new()
            .metadata(beside)
            .spawn_local(move |_| Living { future, alive }, Queue::schedule);
        inner.alive.borrow_mut()[id] = runnable.waker();
        runnable.schedule();
        TaskHandle { task }
    }

    pub(crate) fn sleep_until(&self, at_nanos: u64) -> Sleep {
        Sleep {
            shard: self.clone(),
            at_nanos,
            timer: None,
        }
    }

    /// Wakes the task after the next look at the kernel.
    pub(crate) fn wake_after_io(&self, cx: &mut Context<'_>) {
        let mut waiting = self.inner.after_look.borrow_mut();
        waiting.push(cx.waker().clone());
    }

    pub(crate) fn poll(&self) -> crate::Poll {
        self.inner.poll
    }

    /// Whether a task may keep the shard from sleeping: not while one of the kernel's workers may
    /// need the processor.
    pub(crate) fn may_look_on(&self) -> bool {
        self.may_look_on_at(host::now_nanos())
    }

    /// The poll that is being made has found nothing to do.
    pub(crate) fn looked_on(&self) {
        self.inner.watch.looked_on();
    }

    /// See [`crate::poll_began`].
    pub(crate) fn poll_began_nanos(&self) -> u64 {
        self.inner.watch.upto_nanos()
    }

    /// See [`crate::stood_in_line`].
    pub(crate) fn stood_nanos(&self) -> u64 {
        self.inner.stood_nanos.get()
    }

    pub(crate) fn home(&self) -> &Arc<Home> {
        &self.inner.home
    }

    pub(crate) fn blocking(&self) -> &Rc<Blocking> {
        &self.inner.blocking
    }
}

/// A task's future. An async block around it would hold it twice: once as given, once as awaited.
struct Living<F> {
    /// Ends before it is taken off the list.
    future: F,
    #[expect(dead_code, reason = "dropping it is what it is for")]
    alive: Alive,
}

impl<F: Future> Future for Living<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        // SAFETY: `future` is pinned whenever this is: nothing moves it out, there is no `Unpin` or
        // `Drop` of ours that could.
        unsafe { self.map_unchecked_mut(|living| &mut living.future) }.poll(cx)
    }
}

/// Takes a task off the list of those alive, however it ends.
struct Alive {
    inner: Rc<Inner>,
    id: usize,
    user: Option<usize>,
}

impl Drop for Alive {
    fn drop(&mut self) {
        let waker = self.inner.alive.borrow_mut().remove(self.id);
        drop(waker);
        if let Some(user) = self.user {
            self.inner.queue.with_local(|local| local.users.leave(user));
        }
    }
}

/// See [`Shard::sleep_until`].
pub(crate) struct Sleep {
    shard: Shard,
    at_nanos: u64,
    /// None before the first poll that waits.
    timer: Option<Timer>,
}

impl Future for Sleep {
    type Output = ();

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let this = self.get_mut();
        let timers = &this.shard.inner.timers;
        if let Some(timer) = this.timer {
            if timers.renew(timer, cx.waker()) {
                return Poll::Pending;
            }
            this.timer = None;
        }
        // A timeout that lies far ahead is set without a look at the clock.
        let ahead = this
            .at_nanos
            .saturating_sub(this.shard.inner.watch.upto_nanos());
        if ahead < FAR_NANOS && host::now_nanos() >= this.at_nanos {
            return Poll::Ready(());
        }
        this.timer = Some(timers.set(this.at_nanos, cx.waker()));
        Poll::Pending
    }
}

impl Drop for Sleep {
    fn drop(&mut self) {
        if let Some(timer) = self.timer.take() {
            self.shard.inner.timers.forget(timer);
        }
    }
}

/// A spawned task. Dropping it cancels.
pub(crate) struct TaskHandle<T> {
    task: async_task::Task<T, TaskOf>,
}

impl<T> TaskHandle<T> {
    pub(crate) fn detach(self) {
        self.task.detach();
    }
}

impl<T> Future for TaskHandle<T> {
    type Output = T;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<T> {
        Pin::new(&mut self.get_mut().task).poll(cx)
    }
}

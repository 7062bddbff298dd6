//! The tasks that are ready, and how other threads add to them: the shard's own, first come, first
//! served, and those that work for its users ([`Users`]).
//!
//! On the shard's own thread a task is put into the local queue, without a lock. From elsewhere it
//! goes into the inbox, then the shard is rung: that costs one fence and one load while it is awake,
//! and one write to the eventfd that the kernel watches for it while it sleeps.
//!
//! Why no wake is lost: a ringer publishes, then a `SeqCst` fence, then looks whether the shard sleeps;
//! the shard says that it sleeps, then a `SeqCst` fence, then looks for what was published. Whichever
//! fence is first, one of the two sees the other.
//!
//! Invariants: the local queue is touched on the home thread only; a task is run, and its future
//! dropped, on the home thread only: what is woken after the shard's end is forgotten.

use std::cell::UnsafeCell;
use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering, fence};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use rustix::event::{EventfdFlags, eventfd};

use super::users::Users;
use crate::engine::here::ThreadMark;

/// What is kept beside a task.
pub(super) struct TaskOf {
    pub(super) name: &'static str,
    pub(super) queue: Arc<Queue>,
    /// The number of the user it works for, if it is not the shard's own.
    pub(super) user: Option<usize>,
    /// Since when it has been ready, if it works for a user.
    pub(super) ready_nanos: AtomicU64,
}

/// A task that is to be polled.
pub(super) type Runnable = async_task::Runnable<TaskOf>;

/// See the module.
pub(super) struct Queue {
    home: ThreadMark,
    local: UnsafeCell<Local>,
    /// None after the shard's end. Each task is in it at most once.
    inbox: Mutex<Option<Vec<Runnable>>>,
    /// The inbox may hold something: a look without the lock.
    has_mail: AtomicBool,
    /// The shard sleeps, or is about to, and nobody has rung since.
    is_asleep: AtomicBool,
    /// Ends its sleep. Nobody reads the count: the kernel's watch hears each write.
    bell: OwnedFd,
}

#[derive(Default)]
pub(super) struct Local {
    /// The shard's own.
    ready: VecDeque<Runnable>,
    pub(super) users: Users<Runnable>,
    /// What time it was when the last poll had ended, or the next could begin.
    pub(super) now_nanos: u64,
    /// What is woken now had more to do when its last poll ended.
    pub(super) had_more: bool,
    is_closed: bool,
}

impl Local {
    fn push(&mut self, runnable: Runnable) {
        let beside = runnable.metadata();
        let Some(user) = beside.user else {
            return self.ready.push_back(runnable);
        };
        beside.ready_nanos.store(self.now_nanos, Ordering::Relaxed);
        self.users.push(user, runnable, self.had_more);
    }
}

// SAFETY: `local` is reached through `with_local` only, which checks that it runs on the home
// thread, and is emptied there by `close`. The rest may be used on any thread.
unsafe impl Send for Queue {}
// SAFETY: as for Send.
unsafe impl Sync for Queue {}

impl Queue {
    /// For the shard on this thread.
    pub(super) fn here() -> io::Result<Arc<Queue>> {
        Ok(Arc::new(Queue {
            home: ThreadMark::of_this_thread(),
            local: UnsafeCell::default(),
            inbox: Mutex::new(Some(Vec::new())),
            has_mail: AtomicBool::new(false),
            is_asleep: AtomicBool::new(false),
            bell: eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?,
        }))
    }

    /// What the kernel is to watch while the shard sleeps.
    pub(super) fn bell(&self) -> BorrowedFd<'_> {
        self.bell.as_fd()
    }

    /// `f` must not run, wake or drop a task.
    pub(super) fn with_local<R>(&self, f: impl FnOnce(&mut Local) -> R) -> R {
        assert!(self.home.is_here(), "the ready tasks stay on their thread");
        // SAFETY: only the home thread gets here, and `f` does not come back here, so this is the
        // only reference.
        let local = unsafe { &mut *self.local.get() };
        f(local)
    }

    fn lock(&self) -> MutexGuard<'_, Option<Vec<Runnable>>> {
        // Nothing under the lock leaves the inbox half changed.
        self.inbox.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Has the task polled, from any thread.
    ///
    /// It captures nothing: otherwise async-task takes and drops one more reference at each wake.
    pub(super) fn schedule(runnable: Runnable) {
        let queue = &runnable.metadata().queue;
        if !queue.home.is_here() {
            return Arc::clone(queue).post(runnable);
        }
        // SAFETY: the task keeps its queue alive, and no other thread can end it while it is ready here.
        let queue = unsafe { &*Arc::as_ptr(queue) };
        queue.with_local(|local| match local.is_closed {
            true => std::mem::forget(runnable),
            false => local.push(runnable),
        });
    }

    fn post(self: Arc<Self>, runnable: Runnable) {
        match self.lock().as_mut() {
            // Dropping it here would drop its future on a thread that is not its own.
            None => return std::mem::forget(runnable),
            Some(inbox) => {
                inbox.push(runnable);
                self.has_mail.store(true, Ordering::Release);
            }
        }
        if !super::Shard::try_defer_bell(&self) {
            self.ring();
        }
    }

    /// Wakes the shard if it sleeps. Called on any thread, after what is there for the shard has been
    /// published.
    pub(super) fn ring(&self) {
        // A look before the exchange: the line stays shared while the shard is awake.
        if self.sleeps() && self.is_asleep.swap(false, Ordering::Relaxed) {
            // The count overflows after more rings than a process lives.
            let written = rustix::io::write(&self.bell, &1u64.to_ne_bytes());
            assert_eq!(written, Ok(8), "a shard cannot be woken");
        }
    }

    /// Whether the shard sleeps and nobody has rung. Asked after what is there for it has been published.
    pub(super) fn sleeps(&self) -> bool {
        fence(Ordering::SeqCst);
        self.is_asleep.load(Ordering::Relaxed)
    }

    /// The next of the shard's own tasks.
    pub(super) fn pop(&self) -> Option<Runnable> {
        self.with_local(|local| local.ready.pop_front())
    }

    /// How many of the shard's own tasks are ready.
    pub(super) fn len(&self) -> usize {
        self.with_local(|local| local.ready.len())
    }

    /// Whether no task is ready here.
    pub(super) fn is_empty(&self) -> bool {
        self.with_local(|local| local.ready.is_empty() && local.users.is_empty())
    }

    pub(super) fn has_mail(&self) -> bool {
        self.has_mail.load(Ordering::Acquire)
    }

    /// Moves what other threads have woken to the ready tasks.
    pub(super) fn take_mail(&self) {
        if !self.has_mail() {
            return;
        }
        let mut inbox = self.lock();
        self.has_mail.store(false, Ordering::Release);
        // The inbox keeps its memory, so that the next sender allocates nothing under the lock.
        for runnable in inbox.iter_mut().flat_map(|inbox| inbox.drain(..)) {
            self.with_local(|local| local.push(runnable));
        }
    }

    /// The shard is about to sleep: whoever publishes something from now on rings. True if no task has
    /// come meanwhile.
    pub(super) fn falls_asleep(&self) -> bool {
        self.is_asleep.store(true, Ordering::Relaxed);
        fence(Ordering::SeqCst);
        !self.has_mail()
    }

    /// The shard is awake, for whatever reason. A ringer that was faster wakes it once for nothing.
    pub(super) fn wakes_up(&self) {
        self.is_asleep.store(false, Ordering::Relaxed);
    }

    /// Takes no more tasks; gives back those that are ready, to be dropped.
    pub(super) fn close(&self) -> Vec<Runnable> {
        let mail = self.lock().take();
        let mut left: Vec<_> = self.with_local(|local| {
            local.is_closed = true;
            local.ready.drain(..).collect()
        });
        left.extend(self.with_local(|local| local.users.drain()));
        left.extend(mail.into_iter().flatten());
        left
    }
}

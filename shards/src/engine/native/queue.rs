//! A shard's run queue. A *client task* serves one client, and [`FairScheduler`] schedules it by
//! its *flow* (the client's IP address). All other tasks are *internal*, and run in FIFO order.
//!
//! async-task calls [`RunQueue::schedule`] when a task is woken. On the shard's own thread, the
//! task goes into the local queue without locking. From another thread it goes into the *inbox*, a
//! locked list, and the shard is then woken through its [`WakeSignal`].
//!
//! Invariants: only the owning thread accesses the local queue, runs a task or drops its future. A
//! task woken after shutdown is leaked.

use std::cell::UnsafeCell;
use std::collections::VecDeque;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::engine::scheduler::FairScheduler;
use crate::engine::thread_id::ShardThreadId;
use crate::engine::wake_signal::WakeSignal;

/// The metadata stored with each task.
pub(super) struct TaskMeta {
    pub(super) name: &'static str,
    pub(super) queue: Arc<RunQueue>,
    /// The task's flow id, or `None` for an internal task.
    pub(super) flow: Option<usize>,
    /// When the task became ready. Set only for client tasks.
    pub(super) ready_nanos: AtomicU64,
}

/// A task that is ready to be polled.
pub(super) type Runnable = async_task::Runnable<TaskMeta>;

/// The ready tasks of one shard, and the means to wake it.
pub(super) struct RunQueue {
    owner_thread: ShardThreadId,
    local: UnsafeCell<Local>,
    /// Tasks woken by other threads, each at most once. `None` after shutdown.
    inbox: Mutex<Option<Vec<Runnable>>>,
    pub(super) signal: WakeSignal,
}

/// The part of a [`RunQueue`] that only the owning thread accesses.
#[derive(Default)]
pub(super) struct Local {
    /// Ready internal tasks.
    ready: VecDeque<Runnable>,
    pub(super) scheduler: FairScheduler<Runnable>,
    /// The clock reading at the end of the last task poll or I/O poll.
    pub(super) now_nanos: u64,
    /// Whether the tasks now being woken had yielded with work left.
    pub(super) yielded: bool,
    is_closed: bool,
}

impl Local {
    fn push(&mut self, runnable: Runnable) {
        let meta = runnable.metadata();
        let Some(flow) = meta.flow else {
            self.ready.push_back(runnable);
            return;
        };
        meta.ready_nanos.store(self.now_nanos, Ordering::Relaxed);
        self.scheduler.push(flow, runnable, self.yielded);
    }
}

// SAFETY: `local` is accessed only through `with_local`, which asserts that it runs on the owning
// thread, and `close` empties it on that thread. The other fields are thread-safe.
unsafe impl Send for RunQueue {}
// SAFETY: as for Send.
unsafe impl Sync for RunQueue {}

impl RunQueue {
    /// Creates the run queue for the shard on this thread.
    pub(super) fn for_current_thread() -> io::Result<Arc<RunQueue>> {
        Ok(Arc::new(RunQueue {
            owner_thread: ShardThreadId::current(),
            local: UnsafeCell::default(),
            inbox: Mutex::new(Some(Vec::new())),
            signal: WakeSignal::new()?,
        }))
    }

    /// Runs `f` on the thread-local state. `f` must not run, wake or drop a task.
    pub(super) fn with_local<R>(&self, f: impl FnOnce(&mut Local) -> R) -> R {
        assert!(
            self.owner_thread.is_current(),
            "the run queue must be accessed on its owning thread"
        );
        // SAFETY: only the owning thread gets here, and `f` does not reenter, so this is the only
        // reference.
        let local = unsafe { &mut *self.local.get() };
        f(local)
    }

    fn lock(&self) -> MutexGuard<'_, Option<Vec<Runnable>>> {
        // Poisoning is harmless: no critical section leaves the inbox inconsistent.
        self.inbox.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Schedules a task. May be called from any thread.
    ///
    /// This is a plain function, because with a capturing closure async-task takes and drops an
    /// extra reference on each wakeup.
    pub(super) fn schedule(runnable: Runnable) {
        let queue = &runnable.metadata().queue;
        if !queue.owner_thread.is_current() {
            return Arc::clone(queue).post(runnable);
        }

        // SAFETY: the task keeps its queue alive, and no other thread can free the task while it is
        // queued here.
        let queue = unsafe { &*Arc::as_ptr(queue) };
        queue.with_local(|local| {
            // A task that is woken after shutdown is leaked.
            if local.is_closed {
                std::mem::forget(runnable)
            } else {
                local.push(runnable)
            }
        });
    }

    /// Schedules a task from another thread: adds it to the inbox, and wakes the shard.
    fn post(self: Arc<Self>, runnable: Runnable) {
        match self.lock().as_mut() {
            // Leak the task. Dropping it here would drop its future on the wrong thread.
            None => return std::mem::forget(runnable),
            Some(inbox) => {
                inbox.push(runnable);
                self.signal.publish_work();
            }
        }

        // If the calling thread is a shard that is about to call `io_uring_enter`, that call
        // carries the wakeup too. Otherwise, write the eventfd now.
        if !super::Shard::try_defer_wake(&self) {
            self.signal.wake();
        }
    }

    /// Pops the next ready internal task.
    pub(super) fn pop(&self) -> Option<Runnable> {
        self.with_local(|local| local.ready.pop_front())
    }

    /// Returns the number of ready internal tasks.
    pub(super) fn len(&self) -> usize {
        self.with_local(|local| local.ready.len())
    }

    /// Returns whether no task is ready, ignoring the inbox.
    pub(super) fn is_empty(&self) -> bool {
        self.with_local(|local| local.ready.is_empty() && local.scheduler.is_empty())
    }

    /// Moves the tasks woken by other threads into the local queue.
    pub(super) fn drain_inbox(&self) {
        if !self.signal.take_work() {
            return;
        }
        let mut inbox = self.lock();
        // Keep the inbox's capacity, so that the next sender does not allocate under the lock.
        for runnable in inbox.iter_mut().flat_map(|inbox| inbox.drain(..)) {
            self.with_local(|local| local.push(runnable));
        }
    }

    /// Closes the queue and returns the ready tasks for the caller to drop.
    pub(super) fn close(&self) -> Vec<Runnable> {
        let remote = self.lock().take();
        let mut runnables: Vec<_> = self.with_local(|local| {
            local.is_closed = true;
            local.ready.drain(..).collect()
        });
        runnables.extend(self.with_local(|local| local.scheduler.drain()));
        runnables.extend(remote.into_iter().flatten());
        runnables
    }
}

//! Wakers that may be cloned, woken and dropped on any thread.
//!
//! glommio's wakers are not safe for this: one dropped on another thread accesses its task after releasing its
//! reference, and a task supports at most 32,767 of them. So each task's future gets our own waker, which wraps
//! glommio's and uses it only on the owning thread. A wakeup from another thread goes into the shard's inbox, and one
//! forwarding task per shard passes it on.
//!
//! Invariants:
//! - A [`TaskWaker`]'s inner waker is accessed only on the owning thread, and is dropped before the future that stored
//!   it.
//! - A remote wakeup stays in the inbox until the forwarding task has seen it. That task is woken when the inbox
//!   becomes non-empty.

use std::cell::{RefCell, UnsafeCell};
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Wake, Waker};

use super::io_poll::IoPollWaker;
use crate::engine::stall::StallDetector;
use crate::engine::thread_id::ShardThreadId;

/// A shard's receiver for wakeups from other threads.
pub(super) struct RemoteWakeQueue {
    owner_thread: ShardThreadId,
    inbox: Mutex<Inbox>,
}

#[derive(Default)]
struct Inbox {
    /// The tasks woken by other threads. Each appears at most once, which bounds the list.
    woken: Vec<Arc<TaskWaker>>,
    /// glommio's waker for the forwarding task. `None` before its first poll and after the shard exits.
    forwarder: Option<Waker>,
}

impl RemoteWakeQueue {
    /// Creates the receiver for the shard on this thread.
    pub(super) fn for_current_thread() -> Arc<RemoteWakeQueue> {
        Arc::new(RemoteWakeQueue {
            owner_thread: ShardThreadId::current(),
            inbox: Mutex::default(),
        })
    }

    fn lock(&self) -> MutexGuard<'_, Inbox> {
        // Poisoning is harmless: no critical section leaves the inbox inconsistent.
        self.inbox.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn wake_remote(&self, task: Arc<TaskWaker>) {
        let mut inbox = self.lock();
        let was_empty = inbox.woken.is_empty();
        inbox.woken.push(task);
        if was_empty && let Some(forwarder) = &inbox.forwarder {
            // Wake by reference under the lock, so that the last reference is never dropped on this thread.
            forwarder.wake_by_ref();
        }
    }
}

/// The waker of one task.
pub(super) struct TaskWaker {
    remote_queue: Arc<RemoteWakeQueue>,
    /// Whether this waker is in the inbox.
    queued: AtomicBool,
    state: UnsafeCell<Wakes>,
}

#[derive(Default)]
struct Wakes {
    /// glommio's waker. Set from the first poll until the task's future is dropped.
    inner: Option<Waker>,
    /// Set at shard shutdown, to drop the future at its next poll.
    cancelled: bool,
}

// SAFETY: `state` is accessed only through `with_state`, which asserts that it runs on the owning thread. If the last
// reference is dropped on another thread, `state.inner` is `None`: `WithWaker` sets it, holds a reference, and clears
// it when dropped on the owning thread.
unsafe impl Send for TaskWaker {}
// SAFETY: as for Send.
unsafe impl Sync for TaskWaker {}

impl TaskWaker {
    fn is_owner_thread(&self) -> bool {
        self.remote_queue.owner_thread.is_current()
    }

    /// Runs `f` on the state. `f` must not wake, poll or drop anything that would reenter this function.
    fn with_state<R>(&self, f: impl FnOnce(&mut Wakes) -> R) -> R {
        assert!(
            self.is_owner_thread(),
            "task state must be accessed on its owning thread"
        );
        // SAFETY: only the owning thread gets here, and `f` does not reenter, so this is the only reference.
        let state = unsafe { &mut *self.state.get() };
        f(state)
    }

    /// Forwards a wakeup to glommio.
    fn wake_local(&self) {
        // The clone keeps the waker alive even if waking drops this task.
        let inner = self.with_state(|state| state.inner.clone());
        if let Some(inner) = inner {
            inner.wake();
        }
    }
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if self.is_owner_thread() {
            self.wake_local();
        } else if !self.queued.swap(true, Ordering::AcqRel) {
            self.remote_queue.wake_remote(Arc::clone(self));
        }
    }
}

/// The table of a shard's live tasks. Clones share the table.
#[derive(Clone)]
pub(super) struct Tasks {
    remote_queue: Arc<RemoteWakeQueue>,
    table: Rc<RefCell<Table>>,
    watch: Rc<StallDetector>,
    pub(super) io_poll_waker: Rc<IoPollWaker>,
}

#[derive(Default)]
struct Table {
    live: Vec<Option<Arc<TaskWaker>>>,
    free: Vec<usize>,
}

impl Tasks {
    pub(super) fn new(
        remote_queue: Arc<RemoteWakeQueue>,
        busy_time: Option<crate::busy_time::BusyTime>,
    ) -> Tasks {
        Tasks {
            remote_queue,
            table: Rc::default(),
            io_poll_waker: Rc::default(),
            watch: Rc::new(StallDetector::new(busy_time)),
        }
    }

    /// Marks the current task poll as idle, so that it does not count as busy time.
    pub(super) fn mark_idle_poll(&self) {
        self.watch.mark_idle_poll();
    }

    pub(super) fn poll_began_nanos(&self) -> u64 {
        self.watch.last_poll_end_nanos()
    }

    /// Returns the task that forwards wakeups from other threads. It never completes.
    pub(super) fn serve(&self) -> impl Future<Output = ()> + 'static {
        let remote_queue = Arc::clone(&self.remote_queue);
        let mut batch = Vec::new();
        std::future::poll_fn(move |cx| {
            let old = {
                let mut inbox = remote_queue.lock();
                std::mem::swap(&mut batch, &mut inbox.woken);
                // Keep the stored waker if it is unchanged, as it is after the first poll.
                match &inbox.forwarder {
                    Some(known) if known.will_wake(cx.waker()) => None,
                    _ => inbox.forwarder.replace(cx.waker().clone()),
                }
            };
            drop(old);
            for task in batch.drain(..) {
                // Clear the flag before waking, so that a later remote wakeup queues the task again.
                task.queued.store(false, Ordering::Release);
                task.wake_local();
            }
            Poll::Pending
        })
    }

    /// Makes every task drop its future at its next poll. Returns the number of live tasks.
    pub(super) fn cancel_all(&self) -> usize {
        let live: Vec<_> = self.table.borrow().live.iter().flatten().cloned().collect();
        for task in &live {
            task.with_state(|state| state.cancelled = true);
            task.wake_local();
        }
        live.len()
    }

    /// Drops the forwarding task's waker. Later remote wakeups have no effect.
    pub(super) fn close(&self) {
        let (forwarder, woken) = {
            let mut inbox = self.remote_queue.lock();
            (inbox.forwarder.take(), std::mem::take(&mut inbox.woken))
        };
        drop(forwarder);
        drop(woken);
    }

    fn add(&self, task: &Arc<TaskWaker>) -> usize {
        let mut table = self.table.borrow_mut();
        let task = Some(Arc::clone(task));
        if let Some(index) = table.free.pop() {
            table.live[index] = task;
            return index;
        }
        table.live.push(task);
        table.live.len() - 1
    }

    fn remove(&self, index: usize) {
        let task = {
            let mut table = self.table.borrow_mut();
            table.free.push(index);
            table.live[index].take()
        };
        assert!(task.is_some(), "a task leaves the table once");
    }
}

/// A future that is polled with a thread-safe waker and monitored for stalls.
pub(super) struct WithWaker<F> {
    name: &'static str,
    future: Option<F>,
    task: Arc<TaskWaker>,
    waker: Waker,
    entry: TableEntry,
}

/// A task's entry in the table.
struct TableEntry {
    tasks: Tasks,
    /// `None` once removed from the table.
    index: Option<usize>,
}

impl TableEntry {
    fn leave(&mut self) {
        if let Some(index) = self.index.take() {
            self.tasks.remove(index);
        }
    }
}

impl<F> WithWaker<F> {
    pub(super) fn new(tasks: &Tasks, name: &'static str, future: F) -> WithWaker<F> {
        let task = Arc::new(TaskWaker {
            remote_queue: Arc::clone(&tasks.remote_queue),
            queued: AtomicBool::new(false),
            state: UnsafeCell::default(),
        });
        WithWaker {
            name,
            future: Some(future),
            waker: Waker::from(Arc::clone(&task)),
            entry: TableEntry {
                index: Some(tasks.add(&task)),
                tasks: tasks.clone(),
            },
            task,
        }
    }

    /// Drops the task's waker and table entry, because its future is being dropped.
    fn release_task(task: &TaskWaker, entry: &mut TableEntry) {
        let inner = task.with_state(|state| state.inner.take());
        drop(inner);
        entry.leave();
    }
}

impl<F: Future> Future for WithWaker<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        // SAFETY: `future` is structurally pinned: it is dropped in place by `Pin::set`, never
        // moved. The other fields are never pinned.
        let this = unsafe { self.get_unchecked_mut() };
        // SAFETY: `this.future` is a structurally pinned field of the pinned `self`.
        let mut slot = unsafe { Pin::new_unchecked(&mut this.future) };
        let (cancelled, old) = this.task.with_state(|state| match &state.inner {
            Some(inner) if inner.will_wake(cx.waker()) => (state.cancelled, None),
            _ => (state.cancelled, state.inner.replace(cx.waker().clone())),
        });
        drop(old);
        if cancelled {
            slot.set(None);
            Self::release_task(&this.task, &mut this.entry);
            return Poll::Pending;
        }
        let future = slot.as_mut().as_pin_mut().expect("polled after completion");
        let cx = &mut Context::from_waker(&this.waker);
        if this.entry.tasks.io_poll_waker.defer_if_due(cx) {
            return Poll::Pending;
        }
        let watch = &this.entry.tasks.watch;
        let mut polled = Poll::Pending;
        watch.begin_polling();
        watch.watch(this.name, || polled = future.poll(cx));
        if polled.is_ready() {
            slot.set(None);
            Self::release_task(&this.task, &mut this.entry);
        }
        polled
    }
}

impl<F> Drop for WithWaker<F> {
    fn drop(&mut self) {
        // SAFETY: `self` is not used after `drop`, and `set` drops the pinned value in place.
        let mut slot = unsafe { Pin::new_unchecked(&mut self.future) };
        slot.set(None);
        Self::release_task(&self.task, &mut self.entry);
    }
}

//! Wakers that may be cloned, woken and dropped on any thread.
//!
//! glommio's wakers are not safe for this. A glommio waker that is dropped on another thread
//! accesses its task after releasing its reference, and a task supports at most 32,767 wakers. So
//! [`WithWaker`] polls each task's future with our own waker, a [`TaskWaker`], which wraps
//! glommio's waker and uses it only on the owning thread. A wakeup from another thread goes into
//! the shard's inbox, a lock-free channel, and the event loop passes it on to glommio.
//!
//! Invariants:
//! - A [`TaskWaker`]'s inner waker is accessed only on the owning thread, and is dropped before the
//!   future that stored it.
//! - A remote wakeup stays in the inbox until the event loop has seen it.

use std::cell::{RefCell, UnsafeCell};
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::task::{Context, Poll, Wake, Waker};

use super::event_loop::EventLoop;
use super::parker;
use crate::engine::thread_id::ShardThreadId;
use crate::engine::wake_signal::WakeSignal;

/// The sending side of a shard's inbox.
struct RemoteWakeQueue {
    owner_thread: ShardThreadId,
    /// The tasks woken by other threads. Each appears at most once, which bounds the channel.
    inbox: mpsc::Sender<Arc<TaskWaker>>,
    signal: Arc<WakeSignal>,
}

impl RemoteWakeQueue {
    fn wake_remote(&self, task: Arc<TaskWaker>) {
        // Sending fails once the shard has exited, and the wakeup then has no effect.
        if self.inbox.send(task).is_ok() {
            self.signal.publish_work();
            self.signal.wake();
        }
    }
}

/// What shard shutdown does with a task.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum OnShutdown {
    /// Drops the task's future.
    Cancel,
    /// Lets the task run on.
    Finish,
}

/// The waker of one task.
pub(super) struct TaskWaker {
    remote_queue: Arc<RemoteWakeQueue>,
    /// Whether this waker is in the inbox.
    queued: AtomicBool,
    state: UnsafeCell<WakerState>,
}

/// The part of a [`TaskWaker`] that only the owning thread accesses.
#[derive(Default)]
struct WakerState {
    /// glommio's waker. Set from the first poll until the task's future is dropped.
    inner: Option<Waker>,
    /// Set at shard shutdown, to drop the future at its next poll.
    cancelled: bool,
}

// SAFETY: `state` is accessed only through `with_state`, which asserts that it runs on the owning
// thread. If the last reference is dropped on another thread, `state.inner` is `None`: `WithWaker`
// sets it, and its `Registration` holds a reference and clears it when dropped on the owning
// thread.
unsafe impl Send for TaskWaker {}
// SAFETY: as for Send.
unsafe impl Sync for TaskWaker {}

impl TaskWaker {
    fn is_owner_thread(&self) -> bool {
        self.remote_queue.owner_thread.is_current()
    }

    /// Runs `f` on the state. `f` must not wake, poll or drop anything that would reenter this
    /// function.
    fn with_state<R>(&self, f: impl FnOnce(&mut WakerState) -> R) -> R {
        assert!(
            self.is_owner_thread(),
            "task state must be accessed on its owning thread"
        );
        // SAFETY: only the owning thread gets here, and `f` does not reenter, so this is the only
        // reference.
        let state = unsafe { &mut *self.state.get() };
        f(state)
    }

    /// Forwards a wakeup to glommio.
    fn wake_local(&self) {
        // The clone keeps the waker alive even if waking drops this task.
        let inner = self.with_state(|state| state.inner.clone());
        if let Some(inner) = inner {
            parker::note_task_woken();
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
    event_loop: Rc<EventLoop>,
}

#[derive(Default)]
struct Table {
    /// The receiving side of the inbox. `None` after shutdown.
    inbox: Option<mpsc::Receiver<Arc<TaskWaker>>>,
    /// The tasks that shutdown cancels. A slot is `None` once its task has ended.
    live: Vec<Option<Arc<TaskWaker>>>,
    /// The indexes of the empty slots in `live`.
    free: Vec<usize>,
}

impl Tasks {
    /// Creates the table for the shard on this thread, which `signal` wakes.
    pub(super) fn for_current_thread(event_loop: Rc<EventLoop>, signal: Arc<WakeSignal>) -> Tasks {
        let (sender, receiver) = mpsc::channel();
        let remote_queue = RemoteWakeQueue {
            owner_thread: ShardThreadId::current(),
            inbox: sender,
            signal,
        };
        let table = Table {
            inbox: Some(receiver),
            ..Table::default()
        };
        Tasks {
            remote_queue: Arc::new(remote_queue),
            table: Rc::new(RefCell::new(table)),
            event_loop,
        }
    }

    /// Passes the wakeups from other threads on to glommio.
    pub(super) fn forward_remote_wakes(&self) {
        if !self.remote_queue.signal.take_work() {
            return;
        }
        // Waking a task only queues it, so nothing else borrows the table meanwhile.
        let table = self.table.borrow();
        let Some(inbox) = &table.inbox else { return };
        for task in inbox.try_iter() {
            // Clear the flag before waking, so that a later remote wakeup queues the task again.
            // The swap also acquires the writes of the threads that found the flag set.
            task.queued.swap(false, Ordering::AcqRel);
            task.wake_local();
        }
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

    /// Closes the inbox. Later remote wakeups have no effect.
    pub(super) fn close(&self) {
        self.table.borrow_mut().inbox = None;
    }

    /// Adds a task to the table, and returns the index of its slot.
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
    /// Declared before the registration, so that it is dropped first.
    future: Option<F>,
    /// `None` once the future has been dropped. glommio may leak a cancelled task, which must then
    /// keep nothing of the shard alive.
    registration: Option<Registration>,
}

/// A task's waker and its entry in the table, both of which are released on drop.
struct Registration {
    task: Arc<TaskWaker>,
    waker: Waker,
    tasks: Tasks,
    /// `None` if shutdown lets the task finish.
    index: Option<usize>,
}

impl Drop for Registration {
    fn drop(&mut self) {
        let inner = self.task.with_state(|state| state.inner.take());
        drop(inner);
        if let Some(index) = self.index {
            self.tasks.remove(index);
        }
    }
}

impl<F> WithWaker<F> {
    pub(super) fn new(
        tasks: &Tasks,
        name: &'static str,
        on_shutdown: OnShutdown,
        future: F,
    ) -> WithWaker<F> {
        let task = Arc::new(TaskWaker {
            remote_queue: Arc::clone(&tasks.remote_queue),
            queued: AtomicBool::new(false),
            state: UnsafeCell::default(),
        });
        let index = match on_shutdown {
            OnShutdown::Cancel => Some(tasks.add(&task)),
            OnShutdown::Finish => None,
        };
        let registration = Registration {
            waker: Waker::from(Arc::clone(&task)),
            tasks: tasks.clone(),
            index,
            task,
        };
        WithWaker {
            name,
            future: Some(future),
            registration: Some(registration),
        }
    }
}

impl<F: Future> Future for WithWaker<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        // SAFETY: `future` is structurally pinned: it is dropped in place, and never moved. The
        // other fields are never pinned.
        let this = unsafe { self.get_unchecked_mut() };
        // SAFETY: `this.future` is a structurally pinned field of the pinned `self`.
        let mut slot = unsafe { Pin::new_unchecked(&mut this.future) };

        parker::note_task_polled();
        let Some(registration) = &this.registration else {
            // Shutdown has cancelled the task.
            return Poll::Pending;
        };

        // Store glommio's waker, which is the same in every poll after the first.
        let task = &registration.task;
        let replaced = task.with_state(|state| match &state.inner {
            Some(inner) if inner.will_wake(cx.waker()) => None,
            _ => state.inner.replace(cx.waker().clone()),
        });
        drop(replaced);

        // Drop the future if shutdown has asked for that.
        if task.with_state(|state| state.cancelled) {
            slot.set(None);
            this.registration = None;
            return Poll::Pending;
        }

        // If many tasks have run since the last poll for I/O, postpone this task until after the
        // next one.
        let event_loop = &registration.tasks.event_loop;
        let cx = &mut Context::from_waker(&registration.waker);
        if event_loop.defer_if_poll_budget_spent(cx) {
            return Poll::Pending;
        }

        // Poll the future with the thread-safe waker, and release the registration once it has
        // finished.
        let future = slot
            .as_mut()
            .as_pin_mut()
            .expect("a registered task has its future");
        let mut polled = Poll::Pending;
        event_loop
            .stall_detector
            .watch(this.name, || polled = future.poll(cx));
        if polled.is_ready() {
            slot.set(None);
            this.registration = None;
        }
        polled
    }
}

//! Fair scheduling of client tasks, which glommio itself would run in FIFO order.
//!
//! A woken task runs at once until client tasks have used up their time slice. It then queues in the [`FairScheduler`]
//! instead. A dispatcher task lets glommio poll for I/O, and gives the next slice to queued tasks, one at a time.

use std::cell::{Cell, RefCell};
use std::net::IpAddr;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use crate::counters::{Counter, count_many};
use crate::engine::host;
use crate::engine::scheduler::{CLIENT_SLICE_NANOS, FairScheduler, Nanos};
use crate::sync::Notify;
use crate::yield_now;

/// The scheduling state of a shard's client tasks.
#[derive(Default)]
pub(super) struct ClientTasks {
    scheduler: RefCell<FairScheduler<QueuedTask>>,
    /// The tasks that are queued or dispatched.
    queued: Cell<usize>,
    /// The used part of the time slice.
    spent: Cell<Nanos>,
    /// How long the latest poll of a client task took.
    last_poll_nanos: Cell<Nanos>,
    /// Wakes the dispatcher when a task queues, or when the dispatched one has run.
    changed: Notify,
    /// How long the running task was queued.
    delay: Cell<Nanos>,
    /// Whether the running task has yielded with work left.
    pub(super) has_yielded: Cell<bool>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum TaskState {
    Idle,
    Queued,
    Dispatched,
    Dropped,
}

struct QueuedTask {
    state: Rc<Cell<TaskState>>,
    flow: usize,
    waker: Waker,
}

/// A future that is polled only when its client's turn has come.
pub(super) struct ClientTask<F> {
    future: F,
    tasks: Rc<ClientTasks>,
    flow: usize,
    state: Rc<Cell<TaskState>>,
    queued_at: Nanos,
    has_yielded: bool,
}

impl ClientTasks {
    pub(super) fn wrap<F>(self: &Rc<Self>, client: IpAddr, future: F) -> ClientTask<F> {
        ClientTask {
            future,
            tasks: Rc::clone(self),
            flow: self.scheduler.borrow_mut().join(client),
            state: Rc::new(Cell::new(TaskState::Idle)),
            queued_at: 0,
            has_yielded: false,
        }
    }

    pub(super) fn scheduling_delay(&self) -> Duration {
        Duration::from_nanos(self.delay.get())
    }

    pub(super) fn poll_max(&self) -> Duration {
        self.scheduler.borrow().poll_max()
    }

    /// Starts a new time slice. The event loop calls this after each poll for I/O.
    pub(super) fn begin_slice(&self) {
        self.spent.set(0);
    }

    /// Runs the dispatcher. Never completes.
    pub(super) async fn dispatch(self: Rc<Self>) {
        loop {
            while self.queued.get() == 0 {
                self.changed.notified().await;
            }
            yield_now().await;
            while self.queued.get() > 0 && self.spent.get() < CLIENT_SLICE_NANOS {
                self.dispatch_next().await;
            }
        }
    }

    async fn dispatch_next(&self) {
        let task = self.scheduler.borrow_mut().pop().expect("a task is queued");
        self.last_poll_nanos.set(0);
        if task.state.get() == TaskState::Dropped {
            self.scheduler.borrow_mut().leave(task.flow);
        } else {
            task.state.set(TaskState::Dispatched);
            task.waker.wake();
            while task.state.get() == TaskState::Dispatched {
                self.changed.notified().await;
            }
        }
        self.scheduler
            .borrow_mut()
            .charge(self.last_poll_nanos.get());
        self.queued.update(|count| count - 1);
    }
}

impl<F: Future + Unpin> Future for ClientTask<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        let this = self.get_mut();
        let tasks = &*this.tasks;
        let began = host::now_nanos();
        match this.state.get() {
            TaskState::Idle
                if tasks.queued.get() == 0 && tasks.spent.get() < CLIENT_SLICE_NANOS => {}
            TaskState::Idle => {
                let task = QueuedTask {
                    state: Rc::clone(&this.state),
                    flow: this.flow,
                    waker: cx.waker().clone(),
                };
                tasks
                    .scheduler
                    .borrow_mut()
                    .push(this.flow, task, this.has_yielded);
                tasks.queued.update(|count| count + 1);
                tasks.changed.notify_one();
                this.state.set(TaskState::Queued);
                this.queued_at = began;
                return Poll::Pending;
            }
            TaskState::Dispatched => {
                this.state.set(TaskState::Idle);
                tasks.delay.set(began - this.queued_at);
                count_many(
                    Counter::SchedulerDelays,
                    u64::from(tasks.delay.get() > CLIENT_SLICE_NANOS),
                );
                tasks.changed.notify_one();
            }
            TaskState::Queued | TaskState::Dropped => return Poll::Pending,
        }
        tasks.has_yielded.set(false);
        let polled = Pin::new(&mut this.future).poll(cx);
        this.has_yielded = tasks.has_yielded.get();
        tasks.delay.set(0);
        tasks.last_poll_nanos.set(host::now_nanos() - began);
        tasks
            .spent
            .update(|spent| spent + tasks.last_poll_nanos.get());
        polled
    }
}

impl<F> Drop for ClientTask<F> {
    fn drop(&mut self) {
        // A queued task keeps its flow until the dispatcher finds it.
        if self.state.replace(TaskState::Dropped) != TaskState::Queued {
            self.tasks.scheduler.borrow_mut().leave(self.flow);
            self.tasks.changed.notify_one();
        }
    }
}

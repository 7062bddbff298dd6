//! Fair scheduling of *client tasks*, which each serve one client. glommio itself would run them in
//! FIFO order. The tasks of one IP address form a *flow*, and all flows get equal CPU time.
//!
//! Each client task is wrapped in a [`ClientTask`]. Between two polls for I/O, all client tasks
//! together have one *time slice*. A woken task runs at once until that slice is used up. From then
//! on, a woken task queues in the [`FairScheduler`] instead. A *dispatcher* task lets glommio poll
//! for I/O, and gives the next slice to the queued tasks, one at a time.
//!
//! ```text
//!          woken, but must wait            the dispatcher picks the task
//!   Idle ------------------------> Queued -------------------------------> Dispatched
//!    ^                                                                         |
//!    +---------------------------- the task is polled -------------------------+
//! ```

use std::cell::{Cell, RefCell};
use std::net::IpAddr;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use crate::counters::{Counter, count};
use crate::engine::host;
use crate::engine::scheduler::{CLIENT_SLICE_NANOS, FairScheduler, Nanos};
use crate::sync::Notify;
use crate::yield_now;

/// The scheduling state of a shard's client tasks.
#[derive(Default)]
pub(super) struct ClientTasks {
    scheduler: RefCell<FairScheduler<QueuedTask>>,
    /// The number of tasks that are queued or dispatched.
    queued: Cell<usize>,
    /// The used part of the time slice.
    spent: Cell<Nanos>,
    /// How long the latest poll of a client task took.
    last_poll_nanos: Cell<Nanos>,
    /// Wakes the dispatcher when a task queues, or when the dispatched task has run.
    changed: Notify,
    /// How long the running task was queued.
    delay: Cell<Nanos>,
    /// Whether the running task has yielded with work left.
    pub(super) has_yielded: Cell<bool>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum TaskState {
    /// The task is not in the scheduler.
    Idle,
    /// The task waits in the scheduler for its turn.
    Queued,
    /// The dispatcher has woken the task, and waits until the task has been polled.
    Dispatched,
    /// The task's future has been dropped.
    Dropped,
}

/// The scheduler's entry for a [`ClientTask`].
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
    /// Whether the task's last poll yielded with work left.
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

    /// Adds a woken task to the scheduler, and wakes the dispatcher.
    fn enqueue(&self, task: QueuedTask, has_work_left: bool) {
        self.scheduler
            .borrow_mut()
            .push(task.flow, task, has_work_left);
        self.queued.update(|count| count + 1);
        self.changed.notify_one();
    }

    /// Runs the dispatcher. Never completes.
    pub(super) async fn dispatch(self: Rc<Self>) {
        loop {
            while self.queued.get() == 0 {
                self.changed.notified().await;
            }

            // Let glommio poll for I/O, which starts a new time slice.
            yield_now().await;
            while self.queued.get() > 0 && self.spent.get() < CLIENT_SLICE_NANOS {
                self.dispatch_next().await;
            }
        }
    }

    /// Lets the next queued task run one poll, and charges its flow for the time.
    async fn dispatch_next(&self) {
        let task = self.scheduler.borrow_mut().pop().expect("a task is queued");
        self.last_poll_nanos.set(0);

        // Wake the task and wait until glommio has polled it. A task that was dropped while it was
        // queued is only removed from its flow.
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
            TaskState::Idle => {
                // Run at once unless other tasks are waiting or the time slice is used up.
                if tasks.queued.get() > 0 || tasks.spent.get() >= CLIENT_SLICE_NANOS {
                    tasks.enqueue(
                        QueuedTask {
                            state: Rc::clone(&this.state),
                            flow: this.flow,
                            waker: cx.waker().clone(),
                        },
                        this.has_yielded,
                    );
                    this.state.set(TaskState::Queued);
                    this.queued_at = began;
                    return Poll::Pending;
                }
            }
            // It is this task's turn. Record how long it waited, and notify the dispatcher, which
            // continues after this poll.
            TaskState::Dispatched => {
                this.state.set(TaskState::Idle);
                tasks.delay.set(began - this.queued_at);
                if tasks.delay.get() > CLIENT_SLICE_NANOS {
                    count(Counter::SchedulerDelays);
                }
                tasks.changed.notify_one();
            }
            TaskState::Queued | TaskState::Dropped => return Poll::Pending,
        }

        // Poll the future, and note whether it yields with work left.
        tasks.has_yielded.set(false);
        let polled = Pin::new(&mut this.future).poll(cx);
        this.has_yielded = tasks.has_yielded.get();
        tasks.delay.set(0);

        let elapsed = host::now_nanos() - began;
        tasks.last_poll_nanos.set(elapsed);
        tasks.spent.update(|spent| spent + elapsed);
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

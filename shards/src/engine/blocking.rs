//! A helper thread for calls that would block the event loop: directory operations, resizing files,
//! and closing files (the last close of an unlinked file frees its blocks).
//!
//! Invariants: a shard's calls run in order, and still run if their future is dropped. The thread
//! starts on the first call and may run on any of the process's CPUs.

use std::cell::RefCell;
use std::future::poll_fn;
use std::io;
use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Poll, Waker};
use std::thread;
use std::time::Duration;

use rustix::thread::CpuSet;

use crate::context;

/// The maximum time that shard shutdown waits for calls that are still queued or running.
const END_MAX: Duration = Duration::from_millis(100);

type Job = Box<dyn FnOnce() + Send>;

/// A shard's helper thread for blocking calls.
pub(crate) struct Blocking {
    /// The process's CPU set. Only the shard's own thread is pinned.
    cpus: CpuSet,
    state: RefCell<Helper>,
}

/// The state of the helper thread.
enum Helper {
    /// The thread has not been started yet.
    Idle,
    /// The thread is running and takes jobs from this queue. Its callers bound the queue: a task
    /// has one call in flight, and a file is closed once.
    Running(Sender<Job>),
    /// The shard has shut down.
    Ended,
}

/// The slot that receives a call's result.
struct ResultSlot<R> {
    result: Option<R>,
    waker: Option<Waker>,
}

impl Blocking {
    pub(super) fn new(cpus: CpuSet) -> Blocking {
        Blocking {
            cpus,
            state: RefCell::new(Helper::Idle),
        }
    }

    /// Runs `call` on the helper thread. `call` must not panic.
    pub(crate) async fn call<R: Send + 'static>(
        &self,
        call: impl FnOnce() -> R + Send + 'static,
    ) -> io::Result<R> {
        let slot = Arc::new(Mutex::new(ResultSlot {
            result: None,
            waker: None,
        }));

        // Queue a job that stores the result in the slot and wakes this task.
        let thread_slot = Arc::clone(&slot);
        self.send(Box::new(move || {
            let result = call();
            let waker = {
                let mut slot = thread_slot.lock().unwrap_or_else(PoisonError::into_inner);
                slot.result = Some(result);
                slot.waker.take()
            };
            if let Some(waker) = waker {
                waker.wake();
            }
        }))?;

        let result = poll_fn(move |cx| {
            let mut slot = slot.lock().unwrap_or_else(PoisonError::into_inner);
            match slot.result.take() {
                Some(result) => Poll::Ready(result),
                None => {
                    slot.waker = Some(cx.waker().clone());
                    Poll::Pending
                }
            }
        });
        Ok(result.await)
    }

    /// Drops `what` on the helper thread, or on this thread if the helper is unavailable.
    pub(super) fn drop_on_thread(&self, what: impl Send + 'static) {
        // If the job cannot be sent, it is dropped here together with its value.
        drop(self.send(Box::new(move || drop(what))));
    }

    /// Queues a job, and starts the helper thread if this is the first job.
    fn send(&self, job: Job) -> io::Result<()> {
        let mut state = self.state.borrow_mut();
        if let Helper::Idle = *state {
            *state = Helper::Running(self.start()?);
        }
        let ended = || io::Error::other("the shard has shut down");
        match &*state {
            Helper::Running(jobs) => jobs.send(job).map_err(|_| ended()),
            Helper::Idle | Helper::Ended => Err(ended()),
        }
    }

    fn start(&self) -> io::Result<Sender<Job>> {
        let (sender, jobs) = channel::<Job>();
        let cpus = self.cpus;
        let id = context::try_current().map_or(0, |context| context.id.0);
        thread::Builder::new()
            .name(format!("shard-{id}-calls"))
            .spawn(move || {
                // The thread inherited the shard's CPU affinity. Failing to widen it is harmless.
                let _moved = rustix::thread::sched_setaffinity(None, &cpus);
                for job in jobs {
                    job();
                }
            })?;
        Ok(sender)
    }

    /// Waits briefly for queued calls to finish, and rejects further calls.
    pub(super) fn end(&self) {
        let Helper::Running(jobs) = self.state.replace(Helper::Ended) else {
            return;
        };

        // Jobs run in order, so all queued calls have finished when this last job reports back.
        let (done, is_done) = channel();
        let last: Job = Box::new(move || done.send(()).unwrap_or_default());
        if jobs.send(last).is_ok() && is_done.recv_timeout(END_MAX).is_err() {
            tracing::debug!("blocking file system call still running after shard shutdown");
        }
    }
}

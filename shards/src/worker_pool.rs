//! Low-priority worker threads for jobs that would stall a shard, such as TLS signatures or
//! password hashing.
//!
//! A task awaits [`spawn_blocking`] or [`offload`], each of which has its own small pool, or
//! [`spawn_blocking_io`], which starts a thread per job. The shards of a process share the pools.
//! *Embedded* shards, which run inside another program, have their own.
//!
//! The job queues are unbounded, so callers must limit how much they submit. A job is skipped if
//! its future has been dropped by the time it would start.

use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, LazyLock, Mutex, OnceLock, PoisonError};
use std::task::{Poll, Waker};
use std::thread;

use rustix::thread::CpuSet;

use crate::context;
use crate::embedded::Embedded;
use crate::engine::EngineHandle;

/// Threads per pool. More threads would take CPU time away from the shards.
const THREADS_MAX: usize = 2;

pub(crate) type Job = Box<dyn FnOnce() + Send>;

/// The job queues of a set of shards. A pool's threads start on first use, and exit when its queue
/// is dropped.
#[derive(Default)]
pub(crate) struct WorkerPools {
    worker: OnceLock<Sender<Job>>,
    offload: OnceLock<Sender<Job>>,
}

/// Calls `f` with the current shard's pools: those of the process, unless the shard is embedded.
fn with_pools(f: impl FnOnce(&WorkerPools)) {
    static OF_PROCESS: LazyLock<WorkerPools> = LazyLock::new(WorkerPools::default);
    match Embedded::current() {
        Some(embedded) => f(&embedded.pools),
        None => f(&OF_PROCESS),
    }
}

/// The place where a worker thread leaves a job's result for the waiting task.
struct Slot<T> {
    done: Option<thread::Result<T>>,
    waker: Option<Waker>,
}

/// Runs `work` on a worker thread and returns its result. A panic in `work` resumes in the caller.
/// In a simulation, `work` runs in a task named `worker thread`.
pub async fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    run_job(work, |job| {
        with_pools(|pools| submit(&pools.worker, "worker", job))
    })
    .await
}

/// Like [`spawn_blocking`], for work that a client can make last for seconds, such as decompressing
/// a record batch. It has its own threads, so that it never delays TLS handshakes or
/// authentication.
pub async fn offload<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    run_job(work, |job| {
        with_pools(|pools| submit(&pools.offload, "offload", job))
    })
    .await
}

/// Like [`spawn_blocking`], for work that blocks on the network or a disk. Runs on a new thread, so
/// that it delays no other job.
pub async fn spawn_blocking_io<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    run_job(work, |job| {
        let spawned = thread::Builder::new()
            .name("blocking-io".to_owned())
            .spawn(job);
        spawned.expect("failed to spawn a worker thread");
    })
    .await
}

/// Passes `work` to `begin` as a job for another thread, and waits for its result.
pub(crate) async fn run_job<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
    begin: impl FnOnce(Job),
) -> T {
    // A simulation must stay deterministic, so it runs the work in a task instead of on a thread.
    let is_simulated = matches!(context::current().engine, EngineHandle::Sim(_));
    if is_simulated {
        let task = crate::spawn("worker thread", async move { work() });
        return task.await.unwrap_or_else(|panicked| panic!("{panicked}"));
    }

    // The job stores its result in a slot that it shares with this future.
    let slot = Arc::new(Mutex::new(Slot {
        done: None,
        waker: None,
    }));
    let job_slot = Arc::clone(&slot);
    let job = move || {
        // Skip the work if the caller has dropped its future, and with it the other reference to
        // the slot.
        if Arc::strong_count(&job_slot) == 1 {
            return;
        }

        let done = catch_unwind(AssertUnwindSafe(work));
        let mut slot = job_slot.lock().unwrap_or_else(PoisonError::into_inner);
        slot.done = Some(done);
        if let Some(waker) = slot.waker.take() {
            waker.wake();
        }
    };
    begin(Box::new(job));

    let done = poll_fn(|cx| {
        let mut slot = slot.lock().unwrap_or_else(PoisonError::into_inner);
        match slot.done.take() {
            Some(done) => Poll::Ready(done),
            None => {
                slot.waker = Some(cx.waker().clone());
                Poll::Pending
            }
        }
    });
    done.await.unwrap_or_else(|panic| resume_unwind(panic))
}

/// Queues `job` in `pool`, whose threads start on first use.
fn submit(pool: &OnceLock<Sender<Job>>, name: &str, job: Job) {
    let sender = pool.get_or_init(|| {
        // Let the workers use the main thread's CPUs. They would otherwise inherit the affinity of
        // the caller, which is pinned to its shard's CPU.
        let cpus = rustix::thread::sched_getaffinity(Some(rustix::process::getpid())).ok();
        let threads = cpus.map_or(1, |cpus| (cpus.count() as usize).min(THREADS_MAX));
        start_threads(name, threads, cpus, Priority::Low)
    });
    let sent = sender.send(job);
    sent.unwrap_or_else(|_| unreachable!("worker threads outlive their queue"));
}

/// The scheduling priority of a pool's threads.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Priority {
    /// The priority of the shard that starts the threads.
    Inherited,
    /// The priority that [`crate::lower_thread_priority`] sets.
    Low,
}

/// Starts threads and returns their queue. They run on `cpus`, or else on the caller's CPUs.
pub(crate) fn start_threads(
    name: &str,
    threads: usize,
    cpus: Option<CpuSet>,
    priority: Priority,
) -> Sender<Job> {
    let (sender, jobs) = channel();
    let jobs: Arc<Mutex<Receiver<Job>>> = Arc::new(Mutex::new(jobs));
    for index in 0..threads {
        let jobs = Arc::clone(&jobs);
        let work = move || {
            if priority == Priority::Low {
                let _ = crate::lower_thread_priority();
            }
            if let Some(cpus) = cpus {
                let _ = rustix::thread::sched_setaffinity(None, &cpus);
            }

            // Run jobs until the queue's sender is dropped. The lock is released before a job runs.
            loop {
                let job = jobs.lock().unwrap_or_else(PoisonError::into_inner).recv();
                match job {
                    Ok(job) => job(),
                    Err(_) => return,
                }
            }
        };

        let spawned = thread::Builder::new()
            .name(format!("{name}-{index}"))
            .spawn(work);
        spawned.expect("failed to spawn a worker thread");
    }
    sender
}

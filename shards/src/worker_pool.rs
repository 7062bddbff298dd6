//! Low-priority worker threads for jobs that would stall a shard, such as TLS signatures or
//! password hashing.
//!
//! A task awaits [`spawn_blocking`] or [`offload`], each of which has its own pool, or
//! [`spawn_blocking_io`], which starts a thread per job. The shards of a process share the pools.
//! *Embedded* shards, which run inside another program, have their own.
//!
//! The job queues are unbounded, so callers must limit how much they submit. A job is skipped if
//! its future has been dropped by the time it would start.

use std::future::poll_fn;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, LazyLock, Mutex, OnceLock, PoisonError};
use std::task::{Poll, Waker};
use std::thread;

use rustix::thread::CpuSet;

use crate::context;
use crate::embedded::Embedded;
use crate::engine::EngineHandle;

/// The thread limit of a small broker's [`spawn_blocking`] pool.
const WORKER_THREADS_MIN: usize = 2;

/// The number of shards for each thread of a larger broker's [`spawn_blocking`] pool.
const SHARDS_PER_WORKER_THREAD: usize = 2;

/// The thread limit of the [`offload`] pool. It does not grow with the shards, because each job may
/// use much memory that no budget counts.
const OFFLOAD_THREADS_MAX: usize = 2;

pub(crate) type Job = Box<dyn FnOnce() + Send>;

/// The receiving end of a job queue, which the queue's threads share.
type Jobs = Arc<Mutex<Receiver<Job>>>;

/// The pools of a set of shards.
#[derive(Default)]
pub(crate) struct WorkerPools {
    worker: OnceLock<Pool>,
    offload: OnceLock<Pool>,
}

/// A job queue with low-priority threads. A thread starts when a job finds all others occupied, and
/// exits when the pool is dropped.
struct Pool {
    name: &'static str,
    sender: Sender<Job>,
    jobs: Jobs,
    /// The CPUs on which the threads run, if known.
    cpus: Option<CpuSet>,
    threads_max: usize,
    /// The number of threads that have been started.
    threads: Mutex<usize>,
    /// The number of jobs that are queued or running.
    unfinished: Arc<AtomicUsize>,
}

impl Pool {
    /// Creates a pool of up to `threads_max` threads, and at most one per CPU.
    fn new(name: &'static str, threads_max: usize) -> Pool {
        // Let the workers use the main thread's CPUs. They would otherwise inherit the affinity of
        // the caller, which is pinned to its shard's CPU.
        let cpus = rustix::thread::sched_getaffinity(Some(rustix::process::getpid())).ok();
        let cpu_count = cpus.map_or(1, |cpus| cpus.count() as usize);

        let (sender, jobs) = channel();
        Pool {
            name,
            sender,
            jobs: Arc::new(Mutex::new(jobs)),
            cpus,
            threads_max: threads_max.min(cpu_count),
            threads: Mutex::new(0),
            unfinished: Arc::default(),
        }
    }

    /// Queues `job`, and starts a thread for it if none is free and the limit allows.
    fn submit(&self, job: Job) {
        let unfinished_jobs = self.unfinished.fetch_add(1, Ordering::Relaxed) + 1;
        let mut threads = self.threads.lock().unwrap_or_else(PoisonError::into_inner);
        if *threads < unfinished_jobs.min(self.threads_max) {
            let name = format!("{}-{threads}", self.name);
            match start_thread(name, Arc::clone(&self.jobs), self.cpus) {
                Ok(()) => *threads += 1,
                // The job can wait for an existing thread.
                Err(error) => assert!(*threads > 0, "failed to spawn a worker thread: {error}"),
            }
        }
        drop(threads);

        let unfinished = Arc::clone(&self.unfinished);
        let sent = self.sender.send(Box::new(move || {
            job();
            unfinished.fetch_sub(1, Ordering::Relaxed);
        }));
        sent.unwrap_or_else(|_| unreachable!("the pool holds the receiver"));
    }
}

/// Returns the thread limit of the [`spawn_blocking`] pool.
fn worker_threads_max(shards: u16) -> usize {
    (usize::from(shards) / SHARDS_PER_WORKER_THREAD).max(WORKER_THREADS_MIN)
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
        let create = || Pool::new("worker", worker_threads_max(context::shard_count()));
        with_pools(|pools| pools.worker.get_or_init(create).submit(job));
    })
    .await
}

/// Like [`spawn_blocking`], for work that a client can make last for seconds, such as decompressing
/// a record batch. It has its own threads, so that it never delays TLS handshakes or
/// authentication.
pub async fn offload<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    run_job(work, |job| {
        let create = || Pool::new("offload", OFFLOAD_THREADS_MAX);
        with_pools(|pools| pools.offload.get_or_init(create).submit(job));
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

/// Starts low-priority threads and returns their queue. They run on `cpus`, or else on the caller's
/// CPUs.
pub(crate) fn start_threads(name: &str, threads: usize, cpus: Option<CpuSet>) -> Sender<Job> {
    let (sender, jobs) = channel();
    let jobs = Arc::new(Mutex::new(jobs));
    for index in 0..threads {
        let started = start_thread(format!("{name}-{index}"), Arc::clone(&jobs), cpus);
        started.expect("failed to spawn a worker thread");
    }
    sender
}

/// Starts a low-priority thread that runs `jobs` until their sender is dropped.
fn start_thread(name: String, jobs: Jobs, cpus: Option<CpuSet>) -> io::Result<()> {
    let work = move || {
        let _ = crate::lower_thread_priority();
        if let Some(cpus) = cpus {
            let _ = rustix::thread::sched_setaffinity(None, &cpus);
        }

        // The lock is released before a job runs.
        loop {
            let job = jobs.lock().unwrap_or_else(PoisonError::into_inner).recv();
            match job {
                Ok(job) => job(),
                Err(_) => return,
            }
        }
    };
    thread::Builder::new().name(name).spawn(work).map(drop)
}

#[cfg(test)]
mod tests {
    use std::sync::RwLock;

    use super::*;

    #[test]
    fn thread_limit_grows_with_the_shards() {
        assert_eq!([1, 4, 16, 64].map(worker_threads_max), [2, 2, 8, 32]);
    }

    #[test]
    fn starts_a_thread_only_if_all_others_are_occupied() {
        let pool = Pool {
            threads_max: 3,
            ..Pool::new("test", 3)
        };
        let threads = || *pool.threads.lock().unwrap();
        assert_eq!(threads(), 0);

        for _ in 0..5 {
            pool.submit(Box::new(|| {}));
            while pool.unfinished.load(Ordering::Relaxed) > 0 {
                thread::yield_now();
            }
        }
        assert_eq!(threads(), 1);

        let gate = Arc::new(RwLock::new(()));
        let _closed = gate.write().unwrap();
        for expected in [1, 2, 3, 3] {
            let gate = Arc::clone(&gate);
            pool.submit(Box::new(move || drop(gate.read())));
            assert_eq!(threads(), expected);
        }
    }
}

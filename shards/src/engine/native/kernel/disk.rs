//! A thread pool that opens, reads, writes and syncs a shard's files in the epoll engine.
//!
//! Each thread runs one operation at a time. A new thread starts when none is idle, so a slow read
//! never delays a WAL write. A durable write is one operation: the same thread writes and syncs,
//! and the shard is woken once.
//!
//! Limits: at most [`THREADS_MAX`] threads; further operations queue in FIFO order. A thread exits
//! after [`IDLE_MAX`] without work, unless it is the last one.

use std::cell::Cell;
use std::collections::VecDeque;
use std::ffi::{c_char, c_void};
use std::io::{self, IoSlice};
use std::os::fd::BorrowedFd;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

use rustix::io::ReadWriteFlags;
use rustix::thread::CpuSet;

use super::Completion;
use crate::cpus::cpu_set;
use crate::engine::native::op::Op;
use crate::engine::native::queue::RunQueue;
use crate::engine::{FILE_MODE, host};

/// The maximum number of disk threads per shard. It covers all operations that the I/O class limits
/// admit on one shard, plus the writes that acknowledgements wait for, so that none has to queue.
const THREADS_MAX: usize = 96;

/// How long a thread waits for a job before it exits.
const IDLE_MAX: Duration = Duration::from_secs(10);

/// A small stack is enough, because the threads only make system calls.
const STACK_BYTES: usize = 64 << 10;

/// An operation queued for a disk thread.
struct Job {
    /// The operation's id, which its completion carries back.
    number: u64,
    call: Call,
    /// The CPU to run on, or `None` for any.
    cpu: Option<usize>,
}

/// A system call and its arguments. All pointers refer to memory owned by the operation's [`Op`].
enum Call {
    Read {
        fd: i32,
        at: u64,
        to: *mut u8,
        bytes: usize,
    },
    Write {
        fd: i32,
        at: u64,
        from: *const u8,
        bytes: usize,
        flags: i32,
    },
    WriteAndSync {
        fd: i32,
        at: u64,
        from: *const u8,
        bytes: usize,
        written_nanos: *const AtomicU64,
    },
    Sync {
        fd: i32,
    },
    Open {
        path: *const c_char,
        flags: i32,
    },
}

// SAFETY: the referenced memory is not tied to a thread. It stays valid until the shard takes the
// completion, which is published after the last access.
unsafe impl Send for Call {}

impl Call {
    /// Extracts the system call's arguments from a file operation.
    fn of(op: &mut Op) -> Call {
        match op {
            Op::Read {
                file,
                at,
                buffer,
                bytes,
            } => Call::Read {
                fd: file.number(),
                at: *at,
                to: buffer.as_mut_ptr(),
                bytes: *bytes as usize,
            },

            Op::Write {
                file,
                at,
                buf,
                bytes,
                flags,
            } => Call::Write {
                fd: file.number(),
                at: *at,
                from: buf.as_ptr(),
                bytes: *bytes as usize,
                flags: *flags,
            },

            Op::WriteAndSync {
                file,
                at,
                buf,
                bytes,
                written_nanos,
            } => Call::WriteAndSync {
                fd: file.number(),
                at: *at,
                from: buf.as_ptr(),
                bytes: *bytes as usize,
                written_nanos: &raw const **written_nanos,
            },

            Op::Sync { file } => Call::Sync { fd: file.number() },

            Op::Open { path, flags } => Call::Open {
                path: path.as_ptr(),
                flags: *flags,
            },

            Op::Wait { .. } | Op::Watch { .. } | Op::WakeShard(_) => {
                unreachable!("socket operations go to epoll")
            }
        }
    }

    /// Makes the call. Returns a byte count or a descriptor, or a negated errno.
    fn run(&self) -> i32 {
        match *self {
            Call::Read { fd, at, to, bytes } => {
                // SAFETY: `to` is valid for writes of `bytes` bytes until the completion is taken.
                result(unsafe { libc::pread(fd, to.cast::<c_void>(), bytes, at.cast_signed()) })
            }
            Call::Write {
                fd,
                at,
                from,
                bytes,
                flags,
            } => write(fd, at, from, bytes, flags),
            Call::WriteAndSync {
                fd,
                at,
                from,
                bytes,
                written_nanos,
            } => {
                let written = write(fd, at, from, bytes, 0);

                // After a failed or short write, report that result without syncing.
                if usize::try_from(written) != Ok(bytes) {
                    return written;
                }

                // SAFETY: the pointer is valid until the completion is taken.
                let written_nanos = unsafe { &*written_nanos };
                written_nanos.store(host::now_nanos(), Ordering::Relaxed);
                match sync(fd) {
                    0 => written,
                    error => error,
                }
            }
            Call::Sync { fd } => sync(fd),
            Call::Open { path, flags } => {
                // SAFETY: the path is NUL-terminated and valid until the completion is taken.
                result(unsafe { libc::open(path, flags, FILE_MODE) } as isize)
            }
        }
    }
}

fn write(fd: i32, at: u64, from: *const u8, bytes: usize, flags: i32) -> i32 {
    // SAFETY: `from` is valid for reads of `bytes` bytes until the completion is taken.
    let buf = unsafe { std::slice::from_raw_parts(from, bytes) };
    // SAFETY: the operation keeps the descriptor open until the completion is taken.
    let fd = unsafe { BorrowedFd::borrow_raw(fd) };

    let written = if flags == 0 {
        rustix::io::pwrite(fd, buf, at)
    } else {
        let flags = ReadWriteFlags::from_bits_retain(flags.cast_unsigned());
        rustix::io::pwritev2(fd, &[IoSlice::new(buf)], at, flags)
    };
    match written {
        Ok(count) => result(count.cast_signed()),
        Err(errno) => errno.raw_os_error().wrapping_neg(),
    }
}

fn sync(fd: i32) -> i32 {
    // SAFETY: the call takes no pointers.
    result(unsafe { libc::fdatasync(fd) } as isize)
}

/// Converts a system call's return value to io_uring's convention. One call transfers less than 2
/// GiB, so the count fits.
fn result(returned: isize) -> i32 {
    if let Ok(value) = i32::try_from(returned)
        && value >= 0
    {
        return value;
    }
    let errno = io::Error::last_os_error().raw_os_error();
    errno.unwrap_or(libc::EIO).wrapping_neg()
}

/// The job queue and the thread counts.
struct Jobs {
    waiting: VecDeque<Job>,
    threads: usize,
    /// Number of threads waiting for a job.
    idle: usize,
    is_shut_down: bool,
}

/// The state that the shard shares with its disk threads.
struct Shared {
    jobs: Mutex<Jobs>,
    /// Signalled when a job is queued or the pool shuts down.
    job_queued: Condvar,
    completed: Mutex<Vec<Completion>>,
    /// Whether `completed` is non-empty. Can be checked without the lock.
    has_completed: AtomicBool,
    /// The shard's run queue, used to wake the shard.
    queue: Arc<RunQueue>,
}

/// Locks `mutex`, ignoring poisoning: no critical section here leaves its data inconsistent.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Shared {
    /// Runs jobs until the thread should exit. The thread starts unbound, on `usable_cpus`.
    fn worker_loop(&self, usable_cpus: CpuSet) {
        let mut bound_to = None;
        while let Some(Job { number, call, cpu }) = self.next() {
            if cpu != bound_to {
                bound_to = cpu;
                let cpus = cpu.map_or(usable_cpus, |cpu| cpu_set([cpu]));
                let _moved = rustix::thread::sched_setaffinity(None, &cpus);
            }

            let result = call.run();
            lock(&self.completed).push(Completion {
                number,
                result,
                has_more: false,
            });
            self.has_completed.store(true, Ordering::Release);
            self.queue.signal.wake();
        }
    }

    /// Waits for the next job. Returns `None` if the calling thread should exit.
    fn next(&self) -> Option<Job> {
        let mut jobs = lock(&self.jobs);
        loop {
            if let Some(job) = jobs.waiting.pop_front() {
                return Some(job);
            }
            if jobs.is_shut_down {
                return None;
            }

            jobs.idle += 1;
            let waited = self.job_queued.wait_timeout(jobs, IDLE_MAX);
            let (relocked, wait_result) = waited.unwrap_or_else(PoisonError::into_inner);
            jobs = relocked;
            jobs.idle -= 1;

            // Exit after a long time without work, unless this is the last thread.
            if wait_result.timed_out() && jobs.waiting.is_empty() && jobs.threads > 1 {
                jobs.threads -= 1;
                return None;
            }
        }
    }
}

/// A shard's pool of disk threads. When it is dropped, the threads finish their work and exit.
pub(super) struct Disk {
    shared: Arc<Shared>,
    /// The CPUs that the threads may run on while they are not bound.
    cpus: CpuSet,
    /// The CPU that the threads are bound to, if any.
    bound_to: Cell<Option<usize>>,
}

impl Disk {
    pub(super) fn new(queue: Arc<RunQueue>, cpus: CpuSet) -> io::Result<Disk> {
        let jobs = Jobs {
            waiting: VecDeque::new(),
            threads: 0,
            idle: 0,
            is_shut_down: false,
        };
        let disk = Disk {
            shared: Arc::new(Shared {
                jobs: Mutex::new(jobs),
                job_queued: Condvar::new(),
                completed: Mutex::default(),
                has_completed: AtomicBool::new(false),
                queue,
            }),
            cpus,
            bound_to: Cell::new(None),
        };
        // The first thread must start now, so that later operations can queue for it if no other
        // can be spawned.
        disk.spawn_thread()?;
        Ok(disk)
    }

    /// Binds the threads to `cpu` or releases them, each from its next operation on.
    pub(super) fn bind_threads(&self, cpu: Option<usize>) {
        self.bound_to.set(cpu);
    }

    /// Spawns one more thread. Must be called on the shard's thread.
    fn spawn_thread(&self) -> io::Result<()> {
        let shared = Arc::clone(&self.shared);
        let cpus = self.cpus;
        let shard = thread::current();
        thread::Builder::new()
            .name(format!("{}-disk", shard.name().unwrap_or("shard")))
            .stack_size(STACK_BYTES)
            .spawn(move || {
                // The thread inherited the shard's CPU affinity. Failing to change it is harmless.
                let _moved = rustix::thread::sched_setaffinity(None, &cpus);
                shared.worker_loop(cpus);
            })?;
        lock(&self.shared.jobs).threads += 1;
        Ok(())
    }

    /// Queues a file operation, and spawns a thread for it if no idle thread is left.
    pub(super) fn begin(&self, number: u64, op: &mut Op) {
        let call = Call::of(op);
        let cpu = self.bound_to.get();
        let mut jobs = lock(&self.shared.jobs);
        jobs.waiting.push_back(Job { number, call, cpu });
        let idle = jobs.idle;
        let needs_thread = jobs.waiting.len() > idle && jobs.threads < THREADS_MAX;
        drop(jobs);

        if needs_thread && let Err(error) = self.spawn_thread() {
            tracing::debug!(%error, "failed to spawn a disk thread; the operation is queued");
        }
        // Busy threads pick up the next job without a notification.
        if idle > 0 {
            self.shared.job_queued.notify_one();
        }
    }

    pub(super) fn has_completions(&self) -> bool {
        self.shared.has_completed.load(Ordering::Acquire)
    }

    pub(super) fn take_completions(&self, batch: &mut Vec<Completion>) {
        if !self.has_completions() {
            return;
        }
        let mut completed = lock(&self.shared.completed);
        self.shared.has_completed.store(false, Ordering::Release);
        batch.append(&mut completed);
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        lock(&self.shared.jobs).is_shut_down = true;
        self.shared.job_queued.notify_all();
    }
}

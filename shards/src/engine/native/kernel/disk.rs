//! Threads that open, read, write and sync a shard's files where there is no ring.
//!
//! A thread takes one operation at a time and is started when none is idle, so that a slow read
//! holds up no commit. A durable write is one operation: the thread that has written syncs, and the
//! shard is woken once.
//!
//! Bounds: [`THREADS_MAX`] threads; more operations than that wait for one, in order. A thread that has
//! had nothing to do for [`IDLE_MAX`] ends, but for the last one.

use std::collections::VecDeque;
use std::ffi::{c_char, c_void};
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

use rustix::thread::CpuSet;

use super::Completion;
use crate::engine::native::queue::Queue;
use crate::engine::native::work::Work;
use crate::engine::{FILE_MODE, host};

/// What the I/O classes admit at most on one shard, and its commits: none of them waits for a thread.
const THREADS_MAX: usize = 80;

const IDLE_MAX: Duration = Duration::from_secs(10);

/// A thread calls the kernel, and no more.
const STACK_BYTES: usize = 64 << 10;

/// An operation as a thread needs it.
struct Job {
    number: u64,
    call: Call,
}

/// All that it points at belongs to the operation's [`Work`].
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

// SAFETY: what a call points at is memory that is not bound to a thread, and stays until the
// shard has taken the completion, which is told after the last use.
unsafe impl Send for Call {}

impl Call {
    fn of(work: &mut Work) -> Call {
        match work {
            Work::Read {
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
            Work::Write {
                file,
                at,
                buf,
                bytes,
            } => Call::Write {
                fd: file.number(),
                at: *at,
                from: buf.as_ptr(),
                bytes: *bytes as usize,
            },
            Work::WriteAndSync {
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
            Work::Sync { file } => Call::Sync { fd: file.number() },
            Work::Open { path, flags } => Call::Open {
                path: path.as_ptr(),
                flags: *flags,
            },
            Work::Wait { .. } | Work::Watch { .. } | Work::Bell(_) => {
                unreachable!("sockets are watched")
            }
        }
    }

    /// Does it: a count or a descriptor, or an error's number below zero.
    fn run(&self) -> i32 {
        match *self {
            Call::Read { fd, at, to, bytes } => {
                // SAFETY: so many bytes may be written there: see `Send`.
                result(unsafe { libc::pread(fd, to.cast::<c_void>(), bytes, at.cast_signed()) })
            }
            Call::Write {
                fd,
                at,
                from,
                bytes,
            } => write(fd, at, from, bytes),
            Call::WriteAndSync {
                fd,
                at,
                from,
                bytes,
                written_nanos,
            } => {
                let written = write(fd, at, from, bytes);
                if usize::try_from(written) != Ok(bytes) {
                    return written;
                }
                // SAFETY: it is there until the completion has been taken.
                let written_nanos = unsafe { &*written_nanos };
                written_nanos.store(host::now_nanos(), Ordering::Relaxed);
                match sync(fd) {
                    0 => written,
                    error => error,
                }
            }
            Call::Sync { fd } => sync(fd),
            Call::Open { path, flags } => {
                // SAFETY: the path ends with a zero, and is there until the completion is taken.
                result(unsafe { libc::open(path, flags, FILE_MODE) } as isize)
            }
        }
    }
}

fn write(fd: i32, at: u64, from: *const u8, bytes: usize) -> i32 {
    // SAFETY: so many bytes may be read there until the completion has been taken.
    result(unsafe { libc::pwrite(fd, from.cast::<c_void>(), bytes, at.cast_signed()) })
}

fn sync(fd: i32) -> i32 {
    // SAFETY: takes no pointer.
    result(unsafe { libc::fdatasync(fd) } as isize)
}

/// As a ring would say it. The kernel moves less than 2 GiB at once.
fn result(returned: isize) -> i32 {
    i32::try_from(returned)
        .ok()
        .filter(|returned| *returned >= 0)
        .unwrap_or_else(|| {
            let errno = io::Error::last_os_error().raw_os_error();
            errno.unwrap_or(libc::EIO).wrapping_neg()
        })
}

struct Jobs {
    waiting: VecDeque<Job>,
    threads: usize,
    /// Of the threads, those that wait for a job.
    idle: usize,
    is_over: bool,
}

struct Shared {
    jobs: Mutex<Jobs>,
    /// There is a job, or it is over.
    called: Condvar,
    completed: Mutex<Vec<Completion>>,
    /// There is something in `completed`: a look without the lock.
    has_completed: AtomicBool,
    /// The shard's.
    queue: Arc<Queue>,
}

/// Nothing under the locks here leaves them half changed.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Shared {
    /// A thread's whole life.
    fn work(&self) {
        while let Some(Job { number, call }) = self.next() {
            let result = call.run();
            lock(&self.completed).push(Completion {
                number,
                result,
                goes_on: false,
            });
            self.has_completed.store(true, Ordering::Release);
            self.queue.ring();
        }
    }

    fn next(&self) -> Option<Job> {
        let mut jobs = lock(&self.jobs);
        loop {
            if let Some(job) = jobs.waiting.pop_front() {
                return Some(job);
            }
            if jobs.is_over {
                return None;
            }
            jobs.idle += 1;
            let waited = self.called.wait_timeout(jobs, IDLE_MAX);
            let timed_out;
            (jobs, timed_out) = waited.unwrap_or_else(PoisonError::into_inner);
            jobs.idle -= 1;
            if timed_out.timed_out() && jobs.waiting.is_empty() && jobs.threads > 1 {
                jobs.threads -= 1;
                return None;
            }
        }
    }
}

/// See the module. The threads end with it, each after what it is at.
pub(super) struct Disk {
    shared: Arc<Shared>,
    /// What they may run on; the shard itself is pinned.
    cpus: CpuSet,
}

impl Disk {
    pub(super) fn new(queue: Arc<Queue>, cpus: CpuSet) -> io::Result<Disk> {
        let jobs = Jobs {
            waiting: VecDeque::new(),
            threads: 0,
            idle: 0,
            is_over: false,
        };
        let disk = Disk {
            shared: Arc::new(Shared {
                jobs: Mutex::new(jobs),
                called: Condvar::new(),
                completed: Mutex::default(),
                has_completed: AtomicBool::new(false),
                queue,
            }),
            cpus,
        };
        // The first one has to be: whatever comes later may wait for it.
        disk.start_one()?;
        Ok(disk)
    }

    /// Called on the shard's own thread.
    fn start_one(&self) -> io::Result<()> {
        let (shared, cpus) = (Arc::clone(&self.shared), self.cpus);
        let shard = thread::current();
        thread::Builder::new()
            .name(format!("{}-disk", shard.name().unwrap_or("shard")))
            .stack_size(STACK_BYTES)
            .spawn(move || {
                // It began with the shard's own processor; staying there is no mistake.
                let _moved = rustix::thread::sched_setaffinity(None, &cpus);
                shared.work();
            })?;
        lock(&self.shared.jobs).threads += 1;
        Ok(())
    }

    pub(super) fn begin(&self, number: u64, work: &mut Work) {
        let call = Call::of(work);
        let (idle, is_one_missing) = {
            let mut jobs = lock(&self.shared.jobs);
            jobs.waiting.push_back(Job { number, call });
            let is_one_missing = jobs.waiting.len() > jobs.idle && jobs.threads < THREADS_MAX;
            (jobs.idle, is_one_missing)
        };
        if is_one_missing && let Err(error) = self.start_one() {
            tracing::debug!(%error, "an operation on a file waits for a thread");
        }
        // Those that are at work look for the next job by themselves.
        if idle > 0 {
            self.shared.called.notify_one();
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
        lock(&self.shared.jobs).is_over = true;
        self.shared.called.notify_all();
    }
}

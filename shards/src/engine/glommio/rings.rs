//! Finds the io_uring descriptors of a glommio executor, which glommio does not expose. An idle
//! shard needs them to wait for completions with epoll (parker.rs).
//!
//! [`ExecutorWithRings::create`] lists the rings in `/proc/self/fd` before and after it creates the
//! executor. The new rings belong to the executor.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::os::fd::{BorrowedFd, RawFd};
use std::os::unix::fs::MetadataExt;
use std::sync::{Mutex, PoisonError};

use glommio::LocalExecutor;

/// The submission queue size of each ring. This is glommio's default.
pub(super) const RING_DEPTH: usize = 128;

/// The rings of one executor: the main ring, the latency ring and the ring for polled I/O.
const RINGS_PER_EXECUTOR: usize = 3;

/// The maximum number of attempts to create an executor. An attempt fails if other code in the
/// process creates a ring at the same time.
const ATTEMPTS_MAX: usize = 16;

/// Makes shards create their executors one at a time.
static CREATING: Mutex<()> = Mutex::new(());

/// An open ring. The inode distinguishes it from a closed ring that had the same descriptor.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Ring {
    descriptor: RawFd,
    inode: u64,
}

/// An executor and the descriptors of its rings.
pub(super) struct ExecutorWithRings {
    pub(super) executor: LocalExecutor,
    descriptors: Vec<RawFd>,
}

impl ExecutorWithRings {
    /// Creates an executor with `make`, and finds its rings.
    pub(super) fn create(make: impl Fn() -> io::Result<LocalExecutor>) -> io::Result<Self> {
        let _only_creator = CREATING.lock().unwrap_or_else(PoisonError::into_inner);
        for _ in 0..ATTEMPTS_MAX {
            let before = open_rings()?;
            let executor = make()?;
            let after = open_rings()?;

            // Retry if there are more new rings than an executor has. Some of them then belong to
            // the host program or to another engine, and it is not known which.
            let descriptors: Vec<RawFd> = after
                .difference(&before)
                .map(|ring| ring.descriptor)
                .collect();
            if descriptors.len() == RINGS_PER_EXECUTOR {
                return Ok(Self {
                    executor,
                    descriptors,
                });
            }
        }
        Err(io::Error::other(
            "cannot tell glommio's rings from the others in /proc/self/fd",
        ))
    }

    /// Returns the descriptors of the executor's rings.
    pub(super) fn rings(&self) -> Vec<BorrowedFd<'_>> {
        let borrow = |descriptor: &RawFd| {
            // SAFETY: the executor keeps its rings open, and the result borrows it.
            unsafe { BorrowedFd::borrow_raw(*descriptor) }
        };
        self.descriptors.iter().map(borrow).collect()
    }
}

/// Lists the rings of this process.
fn open_rings() -> io::Result<BTreeSet<Ring>> {
    let entries = fs::read_dir("/proc/self/fd").map_err(|error| {
        io::Error::new(error.kind(), format!("cannot list /proc/self/fd: {error}"))
    })?;

    let mut rings = BTreeSet::new();
    for entry in entries {
        // Another thread may close a descriptor at any step, which is not an error.
        let entry = entry?;
        let path = entry.path();
        if fs::read_link(&path).is_ok_and(|target| target.as_os_str() == "anon_inode:[io_uring]")
            && let Ok(descriptor) = entry.file_name().to_string_lossy().parse()
            && let Ok(metadata) = fs::metadata(&path)
        {
            let inode = metadata.ino();
            rings.insert(Ring { descriptor, inode });
        }
    }
    Ok(rings)
}

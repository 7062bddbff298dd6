//! The signal by which other threads tell a shard that they have woken one of its tasks.
//!
//! The other thread puts the task into the shard's *inbox*, a queue outside this module, and calls
//! `publish_work` and then `wake`. The shard calls `prepare_sleep` before it sleeps, and
//! `take_work` to learn whether it must empty the inbox. Signalling costs one fence and one load if
//! the shard is awake, plus one eventfd write if it is asleep.
//!
//! No wakeup is lost. The waking thread publishes its work, issues a `SeqCst` fence and checks the
//! sleep flag. The shard sets the sleep flag, issues a `SeqCst` fence and checks for work.
//! Whichever fence comes first, one side sees the other's write.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering, fence};

use rustix::event::{EventfdFlags, eventfd};

/// The sleep state of one shard, and the means to end its sleep.
pub(super) struct WakeSignal {
    /// Whether other threads may have woken tasks since the shard last looked.
    has_work: AtomicBool,
    /// Whether the shard is asleep or about to sleep, and no thread has woken it yet.
    is_asleep: AtomicBool,
    /// The eventfd that wakes the shard. It is never read, because the kernel reports every write
    /// as an event.
    eventfd: OwnedFd,
}

impl WakeSignal {
    pub(super) fn new() -> io::Result<WakeSignal> {
        Ok(WakeSignal {
            has_work: AtomicBool::new(false),
            is_asleep: AtomicBool::new(false),
            eventfd: eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?,
        })
    }

    /// Returns the eventfd that the shard must watch, edge-triggered, while it sleeps.
    pub(super) fn eventfd(&self) -> BorrowedFd<'_> {
        self.eventfd.as_fd()
    }

    /// Records that a task has been added to the shard's inbox. The caller must then wake the
    /// shard.
    pub(super) fn publish_work(&self) {
        // Use a swap, which keeps the release sequence intact. After a plain store, `take_work`
        // would synchronize only with this thread, and not with a thread that published earlier.
        self.has_work.swap(true, Ordering::Release);
    }

    /// Returns whether the inbox may hold a task.
    pub(super) fn has_work(&self) -> bool {
        self.has_work.load(Ordering::Acquire)
    }

    /// Returns whether the inbox may hold a task, in which case the shard must now empty it.
    pub(super) fn take_work(&self) -> bool {
        self.has_work() && self.has_work.swap(false, Ordering::Acquire)
    }

    /// Wakes the shard if it is asleep. May be called on any thread, after publishing the work.
    pub(super) fn wake(&self) {
        // Load before swapping, so that the cache line stays shared while the shard is awake.
        if self.is_sleeping() && self.is_asleep.swap(false, Ordering::Relaxed) {
            // The eventfd counter cannot overflow within the life of a process.
            let written = rustix::io::write(&self.eventfd, &1u64.to_ne_bytes());
            assert_eq!(written, Ok(8), "failed to write the shard's wakeup eventfd");
        }
    }

    /// Returns whether the shard is asleep and has not been woken. Call this after publishing the
    /// work.
    pub(super) fn is_sleeping(&self) -> bool {
        fence(Ordering::SeqCst);
        self.is_asleep.load(Ordering::Relaxed)
    }

    /// Sets the sleep flag, so that any thread that publishes work from now on wakes the shard.
    /// Returns true if the inbox is still empty.
    pub(super) fn prepare_sleep(&self) -> bool {
        self.is_asleep.store(true, Ordering::Relaxed);
        fence(Ordering::SeqCst);
        !self.has_work()
    }

    /// Clears the sleep flag. A concurrent waker may cause one spurious wakeup.
    pub(super) fn cancel_sleep(&self) {
        self.is_asleep.store(false, Ordering::Relaxed);
    }
}

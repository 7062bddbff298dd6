//! How a shard asks the kernel for what it needs, and how it sleeps: through a ring, or without.
//!
//! An operation is told by its number and its [`Work`], which stays where it is until the
//! operation's last [`Completion`] has been taken. Giving one up is no end: a completion follows.
//!
//! - [`uring`]: everything goes through io_uring;
//! - [`epoll`]: sockets are watched by epoll, files are left to threads ([`disk`]). For where
//!   io_uring is refused.

mod disk;
pub(super) mod epoll;
mod provided;
pub(super) mod uring;

use std::time::Duration;

use super::work::Work;
use epoll::Epoll;
use uring::Ring;

/// What the kernel says of an operation.
pub(super) struct Completion {
    pub(super) number: u64,
    /// A count, a descriptor or events; below zero an error's number.
    pub(super) result: i32,
    /// More is to follow.
    pub(super) goes_on: bool,
}

/// See the module. All of it is the shard's thread's alone.
pub(super) enum Kernel {
    Uring(Ring),
    Epoll(Epoll),
}

macro_rules! dispatch {
    ($self:expr, $kernel:ident => $call:expr) => {
        match $self {
            Kernel::Uring($kernel) => $call,
            Kernel::Epoll($kernel) => $call,
        }
    };
}

impl Kernel {
    /// What `work` points at stays until its last completion has been taken.
    pub(super) fn begin(&self, number: u64, work: &mut Work) {
        dispatch!(self, kernel => kernel.begin(number, work));
    }

    /// Nobody waits any more. What comes when a peer wants is ended, anything else let happen.
    pub(super) fn give_up(&self, number: u64, work: &Work) {
        if matches!(work, Work::Wait { .. } | Work::Watch { .. }) {
            dispatch!(self, kernel => kernel.cancel(number, work));
        }
    }

    /// Whether a [`Work::WriteAndSync`] may be begun.
    pub(super) fn writes_and_syncs_at_once(&self) -> bool {
        matches!(self, Kernel::Epoll(_))
    }

    /// The ring, if sockets and bells may go through it.
    pub(super) fn ring_for_sockets(&self) -> Option<&Ring> {
        match self {
            Kernel::Uring(ring) if ring.has_buffers() => Some(ring),
            _ => None,
        }
    }

    /// Sends and bells that wait for the next enter.
    pub(super) fn sends(&self) -> usize {
        self.ring_for_sockets().map_or(0, Ring::sends)
    }

    /// Whether this always runs on another thread. Any other file operation may, if it would block.
    pub(super) fn leaves_to_a_worker(&self, work: &Work) -> bool {
        match self {
            Kernel::Uring(_) => matches!(work, Work::Sync { .. } | Work::Open { .. }),
            Kernel::Epoll(_) => work.is_of_a_file(),
        }
    }

    /// Whether to enter the kernel although there is no time to wait: there is something to tell
    /// it, or it may have something to tell that is not seen otherwise.
    pub(super) fn is_to_be_entered(&self) -> bool {
        match self {
            Kernel::Uring(ring) => ring.needs_the_kernel(),
            // Only the kernel knows what has come.
            Kernel::Epoll(_) => true,
        }
    }

    /// Whether there are completions to take without entering it.
    pub(super) fn has_completions(&self) -> bool {
        dispatch!(self, kernel => kernel.has_completions())
    }

    pub(super) fn enter_without_waiting(&self) {
        dispatch!(self, kernel => kernel.enter_without_waiting());
    }

    /// Waits for a completion or the bell, for `timeout` at most; it may also return for nothing.
    pub(super) fn enter_and_wait(&self, timeout: Option<Duration>) {
        dispatch!(self, kernel => kernel.enter_and_wait(timeout));
    }

    /// Adds what has been completed since the last time.
    pub(super) fn take_completions(&self, batch: &mut Vec<Completion>) {
        dispatch!(self, kernel => kernel.take_completions(batch));
    }
}

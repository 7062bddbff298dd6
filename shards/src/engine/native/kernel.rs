//! The I/O backend of a shard: submits operations, collects completions and sleeps.
//!
//! Both backends follow io_uring's model. [`Kernel::begin`] queues an operation, *entering* the
//! kernel submits the queued operations and may wait, and [`Kernel::take_completions`] collects the
//! results.
//!
//! An operation is submitted with its id (`number`) and its [`Op`], whose resources must stay in
//! place until the last [`Completion`] has been taken. An operation whose future was dropped still
//! produces a completion.
//!
//! - [`uring`]: all I/O goes through io_uring.
//! - [`epoll`]: for hosts without io_uring. epoll watches sockets, and threads do the file I/O
//!   ([`disk`]).

mod disk;
pub(super) mod epoll;
mod provided;
pub(super) mod uring;

use std::os::fd::OwnedFd;
use std::time::Duration;

use super::op::Op;
use epoll::Epoll;
use uring::Ring;

/// A completion event of an operation.
pub(super) struct Completion {
    /// The id of the operation, as passed to [`Kernel::begin`].
    pub(super) number: u64,
    /// A byte count, a descriptor or an event mask, or a negated errno.
    pub(super) result: i32,
    /// Whether more completions of this operation will follow.
    pub(super) has_more: bool,
}

/// A shard's I/O backend. Used only on the shard's thread.
pub(super) enum Kernel {
    Uring(Ring),
    Epoll(Epoll),
}

/// Evaluates `$call` with `$kernel` bound to the backend.
macro_rules! dispatch {
    ($self:expr, $kernel:ident => $call:expr) => {
        match $self {
            Kernel::Uring($kernel) => $call,
            Kernel::Epoll($kernel) => $call,
        }
    };
}

impl Kernel {
    /// Submits an operation. The memory that it references must stay valid until its last
    /// completion has been taken.
    pub(super) fn begin(&self, number: u64, op: &mut Op) {
        dispatch!(self, kernel => kernel.begin(number, op));
    }

    /// Binds the threads that perform blocking file I/O to `cpu`, or lets them use any CPU. Returns
    /// whether they are bound.
    pub(super) fn bind_workers(&self, cpu: Option<usize>) -> bool {
        dispatch!(self, kernel => kernel.bind_workers(cpu))
    }

    /// Handles an operation whose future was dropped. Socket waits depend on the peer and are
    /// cancelled; other operations run to completion.
    pub(super) fn abandon(&self, number: u64, op: &Op) {
        if matches!(op, Op::Wait { .. } | Op::Watch { .. }) {
            dispatch!(self, kernel => kernel.cancel(number, op));
        }
    }

    /// Stops reporting the events of a socket that stays open through another descriptor.
    pub(super) fn deregister(&self, socket: &OwnedFd) {
        if let Kernel::Epoll(epoll) = self {
            epoll.deregister(socket);
        }
    }

    /// Returns whether the backend supports [`Op::WriteAndSync`].
    pub(super) fn writes_and_syncs_at_once(&self) -> bool {
        matches!(self, Kernel::Epoll(_))
    }

    /// Returns the io_uring, if socket I/O and cross-shard wakeups can use it.
    pub(super) fn ring_for_sockets(&self) -> Option<&Ring> {
        match self {
            Kernel::Uring(ring) if ring.has_buffers() => Some(ring),
            _ => None,
        }
    }

    /// Returns the number of sends and cross-shard wakeups queued for the next `io_uring_enter`.
    pub(super) fn sends(&self) -> usize {
        self.ring_for_sockets().map_or(0, Ring::sends)
    }

    /// Returns whether the operation always runs on a worker thread. Other file operations may do
    /// so if they would block.
    pub(super) fn runs_on_worker(&self, op: &Op) -> bool {
        match self {
            Kernel::Uring(_) => matches!(op, Op::Sync { .. } | Op::Open { .. }),
            Kernel::Epoll(_) => op.is_file_op(),
        }
    }

    /// Returns whether a non-blocking poll needs a system call, either to submit operations or to
    /// discover completions.
    pub(super) fn needs_syscall(&self) -> bool {
        match self {
            Kernel::Uring(ring) => ring.needs_syscall(),
            // epoll readiness is visible only through a system call.
            Kernel::Epoll(_) => true,
        }
    }

    /// Returns whether completions are available without a system call.
    pub(super) fn has_completions(&self) -> bool {
        dispatch!(self, kernel => kernel.has_completions())
    }

    /// Submits queued operations and checks for completions, without blocking.
    pub(super) fn enter_without_waiting(&self) {
        dispatch!(self, kernel => kernel.enter_without_waiting());
    }

    /// Waits up to `timeout` for a completion or a wakeup. May return spuriously.
    pub(super) fn enter_and_wait(&self, timeout: Option<Duration>) {
        dispatch!(self, kernel => kernel.enter_and_wait(timeout));
    }

    /// Appends the completions since the last call to `batch`.
    pub(super) fn take_completions(&self, batch: &mut Vec<Completion>) {
        dispatch!(self, kernel => kernel.take_completions(batch));
    }
}

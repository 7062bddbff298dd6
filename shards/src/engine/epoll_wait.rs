//! Waiting on an epoll instance with a timeout in nanoseconds, on any kernel.
//!
//! `epoll_pwait2` would need Linux 5.11 and a newer seccomp profile than many systems have.

use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;

use rustix::buffer::spare_capacity;
use rustix::event::epoll::{self, Event};
use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::io::Errno;

use super::host;
use crate::counters::{Counter, count};

/// Waits up to `timeout` for events, and appends as many as fit the capacity of `events`.
///
/// May return early without an event: after a signal, and because a timeout of 1 ms or more is
/// rounded down to whole milliseconds.
#[inline]
pub(super) fn wait(epoll: &OwnedFd, events: &mut Vec<Event>, timeout: Option<Duration>) {
    // A wait of less than a millisecond needs a call with a finer resolution. The call after it
    // then only collects the events.
    if let Some(timeout) = timeout
        && !timeout.is_zero()
        && timeout < Duration::from_millis(1)
    {
        let mut requested = [PollFd::from_borrowed_fd(epoll.as_fd(), PollFlags::IN)];
        let timeout = Timespec::try_from(timeout).expect("less than a millisecond");
        count(Counter::ReactorSyscalls);
        // Treat a signal or a temporary memory shortage as a spurious wakeup.
        let _waited = rustix::event::poll(&mut requested, Some(&timeout));
    }

    let whole_millis = timeout.map(|timeout| Timespec {
        tv_sec: timeout.as_secs().cast_signed(),
        tv_nsec: (timeout.subsec_millis() * 1_000_000).into(),
    });
    count(Counter::ReactorSyscalls);
    match epoll::wait(epoll, spare_capacity(events), whole_millis.as_ref()) {
        Ok(_) | Err(Errno::INTR) => {}
        Err(errno) => host::fatal(&format!("epoll_wait failed: {errno}")),
    }
}

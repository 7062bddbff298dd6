//! The epoll backend: epoll for sockets, and a thread pool for files.
//!
//! It imitates io_uring for the event loop. [`Epoll::begin`] records a socket wait as an
//! *interest*, `enter_and_wait` turns epoll's events into completions of the matching interests,
//! and `take_completions` returns them. A one-shot wait completes once, and a *multishot* watch
//! reports events until it is cancelled.
//!
//! A socket is registered on its first wait and stays registered until it is closed or detached.
//! Registration is edge-triggered: an event is reported again only when more data arrives or a new
//! wait rearms it. So starting a wait costs a system call, but repeated events of a multishot watch
//! cost none.
//!
//! Limits: one interest per socket operation, and [`EVENTS_MAX`] events per poll; further events
//! are returned by the next poll.

use std::cell::{Cell, RefCell};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use rustix::event::epoll::{self, CreateFlags, Event, EventData, EventFlags};
use rustix::io::Errno;
use rustix::thread::CpuSet;

use super::Completion;
use super::disk::Disk;
use crate::engine::native::op::Op;
use crate::engine::native::queue::RunQueue;
use crate::engine::{epoll_wait, napi};

/// The maximum number of events returned by one `epoll_wait`.
const EVENTS_MAX: usize = 512;

/// The epoll token of the wakeup eventfd. A socket's token is its descriptor.
const WAKE_TOKEN: u64 = u64::MAX;

/// Events that are always reported, even if not requested. epoll uses the same bits as poll(2).
const ALWAYS_REPORTED: u32 = EventFlags::ERR.union(EventFlags::HUP).bits();

/// An operation that is waiting for events on a socket.
struct Interest {
    /// The operation's id, which its completions carry back.
    number: u64,
    events: u32,
    /// Whether the operation is multishot and stays registered after an event.
    has_more: bool,
}

/// A shard's epoll backend.
pub(in crate::engine::native) struct Epoll {
    epoll: OwnedFd,
    /// The waiting operations of each socket, indexed by descriptor. Grows to the highest
    /// descriptor used.
    sockets: RefCell<Vec<Vec<Interest>>>,
    /// Socket completions. File completions are held by `disk`.
    completed: RefCell<Vec<Completion>>,
    /// The event buffer, kept to reuse its allocation.
    events: Cell<Vec<Event>>,
    disk: Disk,
}

impl Epoll {
    /// Creates the backend for the shard of `queue`, whose eventfd interrupts waits. The disk
    /// threads run on `cpus`.
    pub(in crate::engine::native) fn new(queue: Arc<RunQueue>, cpus: CpuSet) -> io::Result<Epoll> {
        let epoll = epoll::create(CreateFlags::CLOEXEC)?;
        let flags = EventFlags::IN | EventFlags::ET;
        epoll::add(
            &epoll,
            queue.signal.eventfd(),
            EventData::new_u64(WAKE_TOKEN),
            flags,
        )?;
        Ok(Epoll {
            epoll,
            sockets: RefCell::default(),
            completed: RefCell::default(),
            events: Cell::new(Vec::with_capacity(EVENTS_MAX)),
            disk: Disk::new(queue, cpus)?,
        })
    }

    pub(in crate::engine::native) fn enable_napi(&self, busy_poll_us: u32) -> io::Result<()> {
        napi::enable_for_epoll(&self.epoll, busy_poll_us)
    }

    pub(super) fn bind_workers(&self, cpu: Option<usize>) -> bool {
        self.disk.bind_threads(cpu);
        cpu.is_some()
    }

    /// Submits an operation: a socket wait to epoll, and a file operation to the disk threads.
    pub(super) fn begin(&self, number: u64, op: &mut Op) {
        let (socket, events, has_more) = match op {
            Op::Wait { socket, events } => (&*socket, *events, false),
            Op::Watch { socket, events } => (&*socket, *events, true),
            _ => return self.disk.begin(number, op),
        };
        let interest = Interest {
            number,
            events,
            has_more,
        };
        if let Err(errno) = self.add(socket, interest) {
            self.complete(number, errno.raw_os_error().wrapping_neg());
        }
    }

    /// Adds an interest and updates the socket's epoll registration. The kernel then reports any
    /// events that are already pending.
    fn add(&self, socket: &OwnedFd, interest: Interest) -> rustix::io::Result<()> {
        let index = index_of(socket);
        let mut sockets = self.sockets.borrow_mut();
        if sockets.len() <= index {
            sockets.resize_with(index + 1, Vec::new);
        }
        let interests = &mut sockets[index];

        // Register the socket for the union of all its interests.
        let bits = interests
            .iter()
            .fold(interest.events, |bits, other| bits | other.events);
        let flags = EventFlags::from_bits_retain(bits) | EventFlags::ET;
        let data = EventData::new_u64(index as u64);
        let epoll = &self.epoll;
        if !interests.is_empty() {
            epoll::modify(epoll, socket, data, flags)?;
        } else if let Err(errno) = epoll::add(epoll, socket, data, flags) {
            match errno {
                // The socket is still registered from an earlier wait.
                Errno::EXIST => epoll::modify(epoll, socket, data, flags)?,
                errno => return Err(errno),
            }
        }

        interests.push(interest);
        Ok(())
    }

    /// Removes a socket's registration, which would last until its last descriptor is closed.
    pub(super) fn deregister(&self, socket: &OwnedFd) {
        // This fails if the socket has never waited.
        let _removed = epoll::delete(&self.epoll, socket);
    }

    fn complete(&self, number: u64, result: i32) {
        self.completed.borrow_mut().push(Completion {
            number,
            result,
            has_more: false,
        });
    }

    /// Removes the operation's interest and completes it with ECANCELED, if it is still waiting.
    pub(super) fn cancel(&self, number: u64, op: &Op) {
        let (Op::Wait { socket, .. } | Op::Watch { socket, .. }) = op else {
            unreachable!("file operations are never cancelled");
        };
        let mut sockets = self.sockets.borrow_mut();
        let Some(interests) = sockets.get_mut(index_of(socket)) else {
            return;
        };
        if let Some(position) = interests
            .iter()
            .position(|interest| interest.number == number)
        {
            interests.swap_remove(position);
            self.complete(number, -libc::ECANCELED);
        }
    }

    pub(super) fn has_completions(&self) -> bool {
        !self.completed.borrow().is_empty() || self.disk.has_completions()
    }

    pub(super) fn take_completions(&self, batch: &mut Vec<Completion>) {
        batch.append(&mut self.completed.borrow_mut());
        self.disk.take_completions(batch);
    }

    pub(super) fn enter_without_waiting(&self) {
        self.enter_and_wait(Some(Duration::ZERO));
    }

    pub(super) fn enter_and_wait(&self, timeout: Option<Duration>) {
        let mut events = self.events.take();
        epoll_wait::wait(&self.epoll, &mut events, timeout);
        for event in events.drain(..) {
            // Copy the fields, because `Event` may be packed.
            let flags = event.flags;
            let data = event.data;
            if data.u64() != WAKE_TOKEN {
                self.deliver_events(data.u64() as usize, flags.bits());
            }
        }
        self.events.set(events);
    }

    /// Completes the socket's operations that are interested in `events`. The events may be stale,
    /// so waiters must recheck.
    fn deliver_events(&self, index: usize, events: u32) {
        let mut sockets = self.sockets.borrow_mut();
        let mut completed = self.completed.borrow_mut();
        sockets[index].retain(|interest| {
            let reported = events & (interest.events | ALWAYS_REPORTED);
            if reported == 0 {
                return true;
            }
            completed.push(Completion {
                number: interest.number,
                result: reported.cast_signed(),
                has_more: interest.has_more,
            });
            interest.has_more
        });
    }
}

fn index_of(socket: &OwnedFd) -> usize {
    usize::try_from(socket.as_raw_fd()).expect("a descriptor is not below zero")
}

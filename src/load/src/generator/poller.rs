//! Finds a thread's ready sockets, by busy-polling or by blocking in epoll.

use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};

use anyhow::Context;
use rustix::event::{PollFd, PollFlags, Timespec, epoll, poll};
use serde::{Deserialize, Serialize};

use crate::clock::{self, SECOND_NS};

/// The way a thread waits for I/O.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum WaitMode {
    /// Busy-poll on a dedicated core, so that wakeup time is not part of the measurement.
    Spin,
    /// Block in the kernel, so that wakeup time is part of the measurement.
    Park,
}

/// The maximum socket count at which a busy-polling thread reads each socket directly instead of
/// calling epoll.
const READ_ALL_MAX: usize = 2;
const EVENTS: usize = 256;
/// Maximum time that a thread blocks in one call.
const SLEEP_NS_MAX: u64 = SECOND_NS / 10;

/// The sockets of one thread, identified by number.
pub struct Poller {
    /// `None` if every socket is always reported as ready; see [`READ_ALL_MAX`].
    epoll: Option<OwnedFd>,
    wait: WaitMode,
    /// The registered sockets, if there is no epoll instance.
    numbers: Vec<usize>,
    ready: Vec<usize>,
}

fn epoll_failed(error: rustix::io::Errno) -> anyhow::Error {
    anyhow::Error::from(error).context("epoll")
}

impl Poller {
    /// Creates an empty poller for an expected number of `sockets`.
    pub fn new(wait: WaitMode, sockets: usize) -> anyhow::Result<Self> {
        let by_reading = wait == WaitMode::Spin && sockets <= READ_ALL_MAX;
        let epoll = if by_reading {
            None
        } else {
            Some(epoll::create(epoll::CreateFlags::CLOEXEC).map_err(epoll_failed)?)
        };
        Ok(Self {
            epoll,
            wait,
            numbers: Vec::new(),
            ready: Vec::with_capacity(EVENTS.max(sockets)),
        })
    }

    /// Registers a socket for readability.
    pub fn add(&mut self, socket: impl AsFd, number: usize) -> anyhow::Result<()> {
        let Some(epoll) = &self.epoll else {
            if !self.numbers.contains(&number) {
                self.numbers.push(number);
            }
            return Ok(());
        };
        let data = epoll::EventData::new_u64(number as u64);
        epoll::add(epoll, socket, data, epoll::EventFlags::IN).map_err(epoll_failed)
    }

    /// Sets whether a socket is also polled for writability, which is needed after a write would
    /// have blocked.
    pub fn blocked(&self, socket: impl AsFd, number: usize, blocked: bool) -> anyhow::Result<()> {
        let Some(epoll) = &self.epoll else {
            return Ok(());
        };
        let data = epoll::EventData::new_u64(number as u64);
        let writable = if blocked {
            epoll::EventFlags::OUT
        } else {
            epoll::EventFlags::empty()
        };
        epoll::modify(epoll, socket, data, epoll::EventFlags::IN | writable).map_err(epoll_failed)
    }

    /// Returns the sockets that may be ready. With `WaitMode::Park`, blocks until one is ready or
    /// until `until_ns`.
    pub fn ready(&mut self, until_ns: u64) -> anyhow::Result<&[usize]> {
        self.ready.clear();
        let Some(epoll) = &self.epoll else {
            self.ready.extend(&self.numbers);
            return Ok(&self.ready);
        };

        let sleep_ns = match self.wait {
            WaitMode::Spin => 0,
            WaitMode::Park => until_ns.saturating_sub(clock::now_ns()).min(SLEEP_NS_MAX),
        };
        let mut timeout = Timespec {
            tv_sec: 0,
            tv_nsec: i64::try_from(sleep_ns)?,
        };

        // `epoll_wait` rounds its timeout up to a millisecond, which would delay scheduled
        // requests. So wait on the epoll descriptor with `poll`, whose timeout is exact, and then
        // collect the events without waiting.
        if (1..SLEEP_NS_MAX).contains(&sleep_ns) {
            match poll(&mut [PollFd::new(epoll, PollFlags::IN)], Some(&timeout)) {
                Ok(_) | Err(rustix::io::Errno::INTR) => timeout.tv_nsec = 0,
                Err(error) => return Err(epoll_failed(error)),
            }
        }

        let mut events = [const { MaybeUninit::<epoll::Event>::uninit() }; EVENTS];
        match epoll::wait(epoll, events.as_mut_slice(), Some(&timeout)) {
            Ok((found, _)) => {
                for event in found {
                    let number = usize::try_from(event.data.u64());
                    self.ready
                        .push(number.context("socket number out of range")?);
                }
            }
            Err(rustix::io::Errno::INTR) => {}
            Err(error) => return Err(epoll_failed(error)),
        }
        Ok(&self.ready)
    }

    /// Returns the socket at index `at` in the last result of [`Poller::ready`].
    pub fn nth(&self, at: usize) -> usize {
        self.ready[at]
    }
}

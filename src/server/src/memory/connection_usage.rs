//! Tracks the memory that a connection holds, and how long its peer has been stalled.
//!
//! The connection updates its [`ConnectionUsage`] as it reads and writes. When other connections
//! are waiting for memory, the slow client evictor reads that usage to choose which connections to
//! close.
//!
//! A *stall* begins when the broker has to wait for the peer: a request (*frame*) is incomplete and
//! no bytes arrive, or responses are ready and the peer does not read them. The stall ends or
//! restarts when a frame completes, a response is sent, or [`SLOW_PROGRESS_BYTES`] are transferred.
//!
//! A busy broker must not blame the peer for its own delays. Stall time is therefore measured only
//! up to the connection's last poll of the socket. The time for which the task waited to be
//! scheduled before that poll is not counted either, provided that the poll transfers
//! [`QUEUED_PROGRESS_BYTES`]. For example, if the task waited 300 ms for the CPU and then reads 8
//! KiB, those 300 ms do not count. If it reads a single byte, they do.

use std::cell::{Cell, OnceCell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tailwater_broker::Owner;
use tailwater_fair_share::{FairBudget, Priority};
use tailwater_shards::{Instant, now, scheduling_delay};

use crate::constants::{QUEUED_PROGRESS_BYTES, SLOW_PROGRESS_BYTES, STALL_OBSERVATION_AGE_MAX};
use crate::memory::request_memory::{POOLS, Pool};

/// The state of one wait for the peer.
#[derive(Debug, Clone, Copy)]
struct Stall {
    /// The time of the peer's last progress, moved forward by the scheduling delays that do not
    /// count.
    since: Instant,
    /// When the connection was last seen blocked on the peer.
    seen: Instant,
    /// The bytes transferred since the last progress.
    bytes: usize,
    /// The scheduling delay before the current poll. It becomes zero once it has been credited to
    /// the peer.
    delay: Duration,
    /// The bytes transferred in the current poll.
    poll_bytes: usize,
}

impl Stall {
    fn new(at: Instant) -> Self {
        Self {
            since: at,
            seen: at,
            bytes: 0,
            delay: Duration::ZERO,
            poll_bytes: 0,
        }
    }
}

/// Stall tracking for one direction of a connection. It holds `None` while the connection is not
/// blocked on the peer.
#[derive(Debug, Default)]
pub(crate) struct IoProgress(Cell<Option<Stall>>);

impl IoProgress {
    /// Records that the connection is blocked on the peer. An existing stall keeps its start time.
    pub(crate) fn begin(&self) {
        let at = now();
        let stall = self.0.get().unwrap_or_else(|| Stall::new(at));
        self.0.set(Some(Stall { seen: at, ..stall }));
    }

    /// Records the start of a poll that was preceded by the given scheduling delay.
    pub(crate) fn begin_poll(&self, delay: Duration) {
        if let Some(stall) = self.0.get() {
            self.0.set(Some(Stall {
                delay,
                poll_bytes: 0,
                ..stall
            }));
        }
    }

    /// Records that `bytes` bytes were transferred during a stall.
    pub(crate) fn passed(&self, bytes: usize) {
        let Some(mut stall) = self.0.get() else {
            return;
        };
        stall.bytes = stall.bytes.saturating_add(bytes);
        stall.poll_bytes = stall.poll_bytes.saturating_add(bytes);

        if stall.bytes >= SLOW_PROGRESS_BYTES {
            // The peer has made progress, so restart the clock.
            stall = Stall::new(now());
        } else if stall.poll_bytes >= QUEUED_PROGRESS_BYTES {
            // The peer's bytes were waiting for the shard, so do not count the scheduling delay
            // against the peer.
            stall.since = stall.since + std::mem::take(&mut stall.delay);
        }
        self.0.set(Some(stall));
    }

    /// Records that the connection is no longer blocked on the peer.
    pub(crate) fn end(&self) {
        self.0.set(None);
    }

    /// Returns how long the peer had been stalled at the last poll. Returns `None` if the
    /// connection is not blocked on the peer, or if that poll is more than
    /// [`STALL_OBSERVATION_AGE_MAX`] before `at` and thus outdated.
    pub(crate) fn stalled_for(&self, at: Instant) -> Option<Duration> {
        let stall = self
            .0
            .get()
            .filter(|stall| stall.seen + STALL_OBSERVATION_AGE_MAX >= at)?;
        Some(stall.seen - stall.since)
    }

    /// Returns whether the connection is blocked on the peer, however briefly.
    pub(crate) fn is_blocked(&self) -> bool {
        self.0.get().is_some()
    }

    /// Returns whether the peer could have been stalled for the duration `least` by time `at`.
    fn may_be_stalled(&self, at: Instant, least: Duration) -> bool {
        let stall = self.0.get();
        stall.is_some_and(|stall| at - stall.since >= least)
    }
}

/// The bytes that each ordinary user holds in a shard's [`Pool::Parked`].
pub(crate) type ParkedBytes = Rc<RefCell<FairBudget<Arc<str>>>>;

/// Converts bytes to the units of a [`FairBudget`].
pub(crate) fn to_units(bytes: u64) -> usize {
    usize::try_from(bytes).unwrap_or(usize::MAX)
}

/// The memory usage and I/O progress of one connection.
#[derive(Debug, Default)]
pub(crate) struct ConnectionUsage {
    /// The client's principal once it has authenticated, with the priority that it had then.
    owner: OnceCell<Owner>,
    /// The name of the client's address, if the client has to authenticate.
    address: OnceCell<Arc<str>>,
    /// The counts to which an ordinary user's parked requests are added.
    parked_bytes: OnceCell<ParkedBytes>,
    /// The bytes of request memory held, indexed by [`Pool`].
    held: [Cell<u64>; POOLS],
    /// Bytes held by unsent responses in each of the two response memory pools: index 0 for clients
    /// that read promptly, and index 1 for slow readers.
    pub(crate) replies: Cell<[u64; 2]>,
    /// Set when other connections are waiting for response memory. This connection then copies its
    /// unsent bytes, to free the larger buffers that those bytes reference.
    pub(crate) copies: Cell<bool>,
    /// Progress of reading an incomplete frame.
    pub(crate) reading: IoProgress,
    /// Progress of writing responses to a full socket.
    pub(crate) writing: IoProgress,
}

impl ConnectionUsage {
    /// Charges the connection's memory to `owner` from now on. Does nothing after a
    /// re-authentication, which cannot change the principal.
    pub(crate) fn set_owner(&self, owner: Owner, parked_bytes: &ParkedBytes) {
        let priority = owner.priority;
        if self.owner.set(owner).is_ok() && priority == Priority::Normal {
            self.parked_bytes.get_or_init(|| Rc::clone(parked_bytes));
        }
    }

    /// Charges the connection's memory to `address` until the connection has an owner.
    pub(crate) fn require_authentication(&self, address: Arc<str>) {
        self.address.get_or_init(|| address);
    }

    /// Returns whether the client has to authenticate and has not done so yet.
    #[inline]
    pub(crate) fn is_unauthenticated(&self) -> bool {
        self.owner.get().is_none() && self.address.get().is_some()
    }

    /// Returns the name to which the connection's memory is charged: its principal, or its address
    /// until it has authenticated.
    pub(crate) fn holder(&self) -> Option<&Arc<str>> {
        self.principal().or_else(|| self.address.get())
    }

    /// Returns the connection's owner, or `None` until the client has authenticated.
    pub(crate) fn owner(&self) -> Option<&Owner> {
        self.owner.get()
    }

    /// Returns the name of the connection's owner.
    pub(crate) fn principal(&self) -> Option<&Arc<str>> {
        self.owner().map(|owner| &owner.principal)
    }

    /// Records that the connection holds `bytes` more in `pool`.
    pub(crate) fn add(&self, pool: Pool, bytes: u64) {
        let held = &self.held[pool as usize];
        held.set(held.get() + bytes);
        if pool == Pool::Parked
            && let Some(parked_bytes) = self.parked_bytes.get()
            && let Some(principal) = self.principal()
        {
            parked_bytes.borrow_mut().charge(principal, to_units(bytes));
        }
    }

    /// Records that the connection holds `bytes` fewer in `pool`.
    pub(crate) fn release(&self, pool: Pool, bytes: u64) {
        let held = &self.held[pool as usize];
        held.set(held.get() - bytes);
        if pool == Pool::Parked
            && let Some(parked_bytes) = self.parked_bytes.get()
            && let Some(principal) = self.principal()
        {
            parked_bytes
                .borrow_mut()
                .release(principal, to_units(bytes));
        }
    }

    /// Returns the bytes held in `pool`.
    pub(crate) fn held(&self, pool: Pool) -> u64 {
        self.held[pool as usize].get()
    }

    /// Returns the total request and response memory held, in bytes.
    pub(crate) fn all(&self) -> u64 {
        let replies = self.replies.get().iter().sum::<u64>();
        self.held.iter().map(Cell::get).sum::<u64>() + replies
    }

    /// Returns the longer stall of the two directions; see [`IoProgress::stalled_for`].
    pub(crate) fn stalled_for(&self, at: Instant) -> Duration {
        let stalls = [&self.reading, &self.writing].map(|direction| direction.stalled_for(at));
        stalls.into_iter().flatten().max().unwrap_or_default()
    }

    /// Returns whether the peer could have been stalled for the duration `least`. If so, the socket
    /// must be polled to confirm the stall.
    pub(crate) fn may_be_stalled(&self, at: Instant, least: Duration) -> bool {
        self.reading.may_be_stalled(at, least) || self.writing.may_be_stalled(at, least)
    }

    /// Records the start of a poll of the socket.
    pub(crate) fn begin_poll(&self) {
        if self.reading.0.get().is_some() || self.writing.0.get().is_some() {
            let delay = scheduling_delay();
            self.reading.begin_poll(delay);
            self.writing.begin_poll(delay);
        }
    }
}

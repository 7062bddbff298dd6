//! Tracks the shard memory that a connection holds, and how long its peer has been stalled.
//!
//! The broker waits for a peer while a frame is incomplete and no bytes arrive, or while responses are ready and the
//! peer does not read them. The peer makes progress when a frame completes, a response is sent, or
//! [`SLOW_PROGRESS_BYTES`] are transferred.
//!
//! Stall time is measured only up to the connection's last poll of the socket, because the peer's data may lie unread
//! while other tasks run. The scheduling delay before that poll is not counted either, provided that the poll transfers
//! [`QUEUED_PROGRESS_BYTES`]. A peer that trickles single bytes still counts as stalled.

use std::cell::Cell;
use std::time::Duration;

use tailwater_shards::{Instant, now, scheduling_delay};

use crate::constants::{QUEUED_PROGRESS_BYTES, SLOW_PROGRESS_BYTES, STALL_OBSERVATION_AGE_MAX};
use crate::memory::request_memory::{POOLS, Pool};

/// The time of a peer's last progress, and the bytes transferred since.
#[derive(Debug, Clone, Copy)]
struct Mark {
    since: Instant,
    /// When the connection was last seen blocked on the peer.
    seen: Instant,
    bytes: usize,
    /// The scheduling delay before the current poll, and the bytes transferred in this poll.
    delay: Duration,
    poll_bytes: usize,
}

impl Mark {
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

/// Stall tracking for one direction of a connection.
#[derive(Debug, Default)]
pub(crate) struct IoProgress(Cell<Option<Mark>>);

impl IoProgress {
    /// Records that the connection is blocked on the peer. An existing stall keeps its start time.
    pub(crate) fn begin(&self) {
        let at = now();
        let mark = self.0.get().unwrap_or_else(|| Mark::new(at));
        self.0.set(Some(Mark { seen: at, ..mark }));
    }

    /// Records the start of a poll that was preceded by the given scheduling delay.
    pub(crate) fn begin_poll(&self, delay: Duration) {
        if let Some(mark) = self.0.get() {
            let poll_bytes = 0;
            self.0.set(Some(Mark {
                delay,
                poll_bytes,
                ..mark
            }));
        }
    }

    /// Records transferred bytes.
    pub(crate) fn passed(&self, bytes: usize) {
        let Some(mut mark) = self.0.get() else { return };
        mark.bytes = mark.bytes.saturating_add(bytes);
        mark.poll_bytes = mark.poll_bytes.saturating_add(bytes);
        if mark.bytes >= SLOW_PROGRESS_BYTES {
            mark = Mark::new(now());
        } else if mark.poll_bytes >= QUEUED_PROGRESS_BYTES {
            mark.since = mark.since + std::mem::take(&mut mark.delay);
        }
        self.0.set(Some(mark));
    }

    /// Records that the connection is no longer blocked on the peer.
    pub(crate) fn end(&self) {
        self.0.set(None);
    }

    /// Returns how long the peer had been stalled at the last poll. Returns `None` if the connection is not blocked on
    /// the peer, or if that poll is more than [`STALL_OBSERVATION_AGE_MAX`] before `at` and thus outdated.
    pub(crate) fn stalled_for(&self, at: Instant) -> Option<Duration> {
        let mark = self
            .0
            .get()
            .filter(|mark| mark.seen + STALL_OBSERVATION_AGE_MAX >= at)?;
        Some(mark.seen - mark.since)
    }

    /// Returns whether the peer could have been stalled for the duration `least` by time `at`.
    fn may_be_stalled(&self, at: Instant, least: Duration) -> bool {
        let mark = self.0.get();
        mark.is_some_and(|mark| at - mark.since >= least)
    }
}

/// The memory usage and I/O progress of one connection.
#[derive(Debug, Default)]
pub(crate) struct ConnectionUsage {
    held: [Cell<u64>; POOLS],
    /// Bytes held by unsent responses in each of the two response memory pools: one for clients that read promptly, one
    /// for slow readers.
    pub(crate) replies: Cell<[u64; 2]>,
    /// Set when other connections are waiting for response memory. This connection then copies its unsent bytes, to
    /// free the larger buffers that those bytes reference.
    pub(crate) copies: Cell<bool>,
    /// Progress of reading an incomplete frame.
    pub(crate) reading: IoProgress,
    /// Progress of writing responses to a full socket.
    pub(crate) writing: IoProgress,
}

impl ConnectionUsage {
    pub(crate) fn add(&self, pool: Pool, bytes: u64) {
        let held = &self.held[pool as usize];
        held.set(held.get() + bytes);
    }

    pub(crate) fn release(&self, pool: Pool, bytes: u64) {
        let held = &self.held[pool as usize];
        held.set(held.get() - bytes);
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
        let stalls = [&self.reading, &self.writing].map(|waits| waits.stalled_for(at));
        stalls.into_iter().flatten().max().unwrap_or_default()
    }

    /// Returns whether the peer could have been stalled for the duration `least`. If so, the socket must be polled to
    /// confirm the stall.
    pub(crate) fn may_be_stalled(&self, at: Instant, least: Duration) -> bool {
        let mut waits = [&self.reading, &self.writing].into_iter();
        waits.any(|waits| waits.may_be_stalled(at, least))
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

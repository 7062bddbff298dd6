//! What one connection holds of its shard's memory, and since when its peer has it wait.
//!
//! Owns the marks of both directions. A peer has the broker wait while a frame has begun and its
//! next bytes do not come, and while replies are there and the peer does not take them. It gets on
//! when a frame is whole, a reply has left, or [`SLOW_PROGRESS_BYTES`] have passed.
//!
//! How long a peer stands still is known as of its connection's last look at the socket, and not
//! since: while others are served first, what the peer has sent lies there unread. The time for which
//! the connection had been ready before it looked is the broker's, too, if [`LINE_PROGRESS_BYTES`] pass
//! then. A peer that moves a byte now and then stands still all the same.

use std::cell::Cell;
use std::time::Duration;

use tailwater_shards::{Instant, now, stood_in_line};

use crate::limits::{LINE_PROGRESS_BYTES, SEEN_MAX, SLOW_PROGRESS_BYTES};
use crate::request_memory::{POOLS, Pool};

/// When a peer last got on, and the bytes that have passed since.
#[derive(Debug, Clone, Copy)]
struct Mark {
    since: Instant,
    /// When nothing could be done without the peer, last.
    seen: Instant,
    bytes: usize,
    /// For how long its connection had been ready before this look, and the bytes that have passed in
    /// it.
    line: Duration,
    line_bytes: usize,
}

impl Mark {
    fn new(at: Instant) -> Self {
        Self {
            since: at,
            seen: at,
            bytes: 0,
            line: Duration::ZERO,
            line_bytes: 0,
        }
    }
}

/// One direction.
#[derive(Debug, Default)]
pub(crate) struct Waits(Cell<Option<Mark>>);

impl Waits {
    /// Nothing more can be done without the peer from now on, unless it was so already.
    pub(crate) fn begin(&self) {
        let at = now();
        let mark = self.0.get().unwrap_or_else(|| Mark::new(at));
        self.0.set(Some(Mark { seen: at, ..mark }));
    }

    /// The connection looks at its socket again, for which it had been ready for so long.
    pub(crate) fn look(&self, line: Duration) {
        if let Some(mark) = self.0.get() {
            let line_bytes = 0;
            self.0.set(Some(Mark {
                line,
                line_bytes,
                ..mark
            }));
        }
    }

    /// Bytes have passed.
    pub(crate) fn passed(&self, bytes: usize) {
        let Some(mut mark) = self.0.get() else { return };
        mark.bytes = mark.bytes.saturating_add(bytes);
        mark.line_bytes = mark.line_bytes.saturating_add(bytes);
        if mark.bytes >= SLOW_PROGRESS_BYTES {
            mark = Mark::new(now());
        } else if mark.line_bytes >= LINE_PROGRESS_BYTES {
            mark.since = mark.since + std::mem::take(&mut mark.line);
        }
        self.0.set(Some(mark));
    }

    /// The peer is waited for no more.
    pub(crate) fn end(&self) {
        self.0.set(None);
    }

    /// How long it had not got on when its connection looked last, if it is waited for and that was no more than
    /// [`SEEN_MAX`] before `at`: what was seen earlier says nothing of now.
    pub(crate) fn stands_still(&self, at: Instant) -> Option<Duration> {
        let mark = self.0.get().filter(|mark| mark.seen + SEEN_MAX >= at)?;
        Some(mark.seen - mark.since)
    }

    /// Whether it may have stood still for so long by now.
    fn may_stand_still(&self, at: Instant, least: Duration) -> bool {
        let mark = self.0.get();
        mark.is_some_and(|mark| at - mark.since >= least)
    }
}

/// One connection's.
#[derive(Debug, Default)]
pub(crate) struct Holding {
    held: [Cell<u64>; POOLS],
    /// Bytes of each half of the reply memory, while the socket does not take them.
    pub(crate) replies: Cell<[u64; 2]>,
    /// What is left of those replies is to be copied: others wait for the memory around it.
    pub(crate) copies: Cell<bool>,
    /// For the rest of a frame that has begun.
    pub(crate) reading: Waits,
    /// For room for replies.
    pub(crate) writing: Waits,
}

impl Holding {
    pub(crate) fn takes(&self, pool: Pool, bytes: u64) {
        let held = &self.held[pool as usize];
        held.set(held.get() + bytes);
    }

    pub(crate) fn gives_back(&self, pool: Pool, bytes: u64) {
        let held = &self.held[pool as usize];
        held.set(held.get() - bytes);
    }

    /// Bytes held of that pool.
    pub(crate) fn held(&self, pool: Pool) -> u64 {
        self.held[pool as usize].get()
    }

    /// Bytes held of all that others may wait for.
    pub(crate) fn all(&self) -> u64 {
        let replies = self.replies.get().iter().sum::<u64>();
        self.held.iter().map(Cell::get).sum::<u64>() + replies
    }

    /// How long its peer has had the broker wait, in the direction that has stood still longer; see
    /// [`Waits::stands_still`].
    pub(crate) fn stands_still(&self, at: Instant) -> Duration {
        let still = [&self.reading, &self.writing].map(|waits| waits.stands_still(at));
        still.into_iter().flatten().max().unwrap_or_default()
    }

    /// Whether its connection has to look to say whether the peer has stood still for so long.
    pub(crate) fn may_stand_still(&self, at: Instant, least: Duration) -> bool {
        let mut waits = [&self.reading, &self.writing].into_iter();
        waits.any(|waits| waits.may_stand_still(at, least))
    }

    /// The connection looks at its socket.
    pub(crate) fn look(&self) {
        if self.reading.0.get().is_some() || self.writing.0.get().is_some() {
            let line = stood_in_line();
            self.reading.look(line);
            self.writing.look(line);
        }
    }
}

//! A lock-free rate limit with two priorities, for one resource of a device.
//!
//! Each priority is a virtual queue (the generic cell rate algorithm, ITU-T I.371): an operation
//! atomically reserves the next free interval, and its shard sleeps until then. Shards are thus
//! served in FIFO order, and never wake each other. The WAL's queue runs on the real clock. The
//! other queue runs on a clock that stops for as long as WAL writes use the resource, so the WAL
//! overtakes even reservations that were made before.
//!
//! For example, at 1,000 operations per second each operation takes 1 ms. The reads A, B and C have
//! reserved the intervals that start at 0, 1 and 2 ms. At 1 ms the WAL write W starts. W sets the
//! other queue's clock back by 1 ms, which postpones B and C without changing their reservations:
//!
//! ```text
//!   real clock (ms)       0     1     2     3     4
//!   other queue's clock   0     1     1     2     3
//!   the device serves     |  A  |  W  |  B  |  C  |
//! ```
//!
//! Invariant: while the other queue is in use, the WAL takes at most half of the rate. Nothing
//! starves, and segment flushes can write each byte of the WAL again.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicI64, AtomicU64};

/// The unused time that each queue may catch up on. It absorbs late timers, and must stay below a
/// device's own burst.
const BURST_NANOS: i64 = 4_000_000;

/// While other operations are waiting, a WAL write reserves this multiple of its own time, which
/// leaves half of the rate to them.
const CONTENDED_WAL_FACTOR: i64 = 2;

const NANOS_PER_S: u64 = 1_000_000_000;

/// The budget that all shards share. Times are nanoseconds.
#[derive(Debug, Default)]
#[repr(align(128))]
pub(super) struct RateBudget {
    /// Units per second, or 0 for no limit.
    rate: AtomicU64,

    /// The end of the last reservation in the WAL's queue, on the real clock.
    wal_free_at: AtomicI64,
    /// The total time that WAL writes have used, by which the other queue's clock is behind.
    wal_used: AtomicI64,
    /// The end of the last reservation in the other queue, on that queue's clock.
    others_free_at: AtomicI64,
}

/// A reserved interval in the queue of operations other than WAL writes.
#[derive(Clone, Copy)]
pub(super) struct Reservation {
    start: i64,
    length: i64,
}

impl RateBudget {
    /// Returns the units per second, or `None` if there is no limit.
    pub(super) fn rate(&self) -> Option<u64> {
        let rate = self.rate.load(Relaxed);
        if rate == 0 { None } else { Some(rate) }
    }

    pub(super) fn set_rate(&self, rate: Option<u64>) {
        self.rate.store(rate.unwrap_or(0), Relaxed);
    }

    /// Returns the time that `units` take, or `None` if they need no reservation.
    fn length_of(&self, units: u64) -> Option<i64> {
        if units == 0 {
            return None;
        }
        let rate = self.rate()?;
        Some((units.saturating_mul(NANOS_PER_S) / rate).cast_signed())
    }

    /// Returns whether `units` at once could form a queue in the device.
    pub(super) fn exceeds_burst(&self, units: u64) -> bool {
        self.length_of(units)
            .is_some_and(|length| length > BURST_NANOS)
    }

    /// Converts a time on the real clock to the other queue's clock.
    fn others_clock(&self, now: i64) -> i64 {
        now - self.wal_used.load(Relaxed)
    }

    /// Reserves `units` for a WAL write, and returns how long it must wait.
    pub(super) fn reserve_for_wal(&self, units: u64, now: i64) -> i64 {
        let Some(mut length) = self.length_of(units) else {
            return 0;
        };
        if self.backlog(now) > 0 {
            length *= CONTENDED_WAL_FACTOR;
        }

        let start = reserve(&self.wal_free_at, now, length);
        (start - now).max(0)
    }

    /// Delays the other queue by a WAL write that is starting.
    pub(super) fn start_wal_write(&self, units: u64) {
        if let Some(length) = self.length_of(units) {
            self.wal_used.fetch_add(length, Relaxed);
        }
    }

    /// Reserves `units` for an operation other than a WAL write. Returns `None` if no reservation
    /// is needed.
    pub(super) fn reserve(&self, units: u64, now: i64) -> Option<Reservation> {
        let length = self.length_of(units)?;
        let start = reserve(&self.others_free_at, self.others_clock(now), length);
        Some(Reservation { start, length })
    }

    /// Returns how much longer a reservation must wait if no further WAL write starts.
    pub(super) fn wait_of(&self, reservation: Reservation, now: i64) -> i64 {
        (reservation.start - self.others_clock(now)).max(0)
    }

    /// Returns how long a new reservation of another operation would have to wait.
    pub(super) fn backlog(&self, now: i64) -> i64 {
        (self.others_free_at.load(Relaxed) - self.others_clock(now)).max(0)
    }

    /// Gives an unused reservation back. Otherwise clients could lengthen the queue without limit
    /// by disconnecting.
    pub(super) fn cancel(&self, reservation: Reservation) {
        self.others_free_at.fetch_sub(reservation.length, Relaxed);
    }
}

/// Appends an interval to a virtual queue, and returns its start.
fn reserve(free_at: &AtomicI64, clock: i64, length: i64) -> i64 {
    // An idle queue accumulates at most `BURST_NANOS` of credit.
    free_at.fetch_max(clock - BURST_NANOS, Relaxed);
    free_at.fetch_add(length, Relaxed)
}

//! Estimates when requests arrived that piled up in a socket because their *shard* (server thread)
//! did not run. The estimates go only into the latency metrics.
//!
//! A *pause* is a period in which the shard did not run, which [`PauseDetector`] notices from a
//! late timer. A connection is *sending* if it has recently received a produce request. For each
//! request that it reads, a connection asks [`SocketWaits::arrival_in_pause`] for the arrival time.
//!
//! The kernel's receive timestamp is that of a read's latest bytes, which is exact for a single
//! request. If the client kept sending during the pause, its first request is taken to have arrived
//! when the pause began, and the other requests to be evenly spaced up to the latest arrival:
//!
//! ```text
//!   pause begins                  latest arrival     pause ends
//!        |--------|--------|--------|-------------------|
//!        r1       r2       r3       r4                  all four are read
//! ```

use std::cell::Cell;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use tailwater_shards::sync::Notify;
use tailwater_shards::{Instant, metrics, now, sleep_until};

use crate::constants::SHARD_PAUSE_MIN;

/// The time after its last produce request for which a connection counts as sending.
const SENDING_FOR: Duration = Duration::from_millis(200);

/// Detects the periods in which a shard did not run, from a timer that fires late. An idle shard
/// has no timer. The I/O scheduler is told of each pause, so that it does not blame the disk.
#[derive(Default)]
pub(crate) struct PauseDetector {
    /// When any connection of the shard last read a produce request.
    last_produce: Cell<Option<Instant>>,
    /// Wakes the timer's task when a connection starts sending.
    produced: Notify,
    /// When the timer should fire.
    due: Cell<Option<Instant>>,
    /// The start and the end of the last pause.
    last_pause: Cell<Option<(Instant, Instant)>>,
}

impl PauseDetector {
    /// Runs the timer whenever a connection is sending. Never returns.
    pub(crate) async fn watch(self: Rc<Self>) {
        loop {
            self.produced.notified().await;
            while is_sending(self.last_produce.get(), now()) {
                let due = now() + SHARD_PAUSE_MIN;
                self.due.set(Some(due));
                sleep_until(due).await;
                if due.elapsed() >= SHARD_PAUSE_MIN {
                    self.last_pause.set(Some((due, now())));
                    for (_, device) in metrics().io_devices.iter() {
                        device.record_pause();
                    }
                }
            }
            self.due.set(None);
        }
    }

    /// Returns the start of the pause that has ended just before `at`. The timer may not have fired
    /// yet.
    #[inline]
    fn pause_before(&self, at: Instant) -> Option<Instant> {
        if let Some(due) = self.due.get()
            && at >= due + SHARD_PAUSE_MIN
        {
            return Some(due);
        }

        // Check the pause's start too, because the reading of a large request can have begun before
        // the pause.
        let (start, end) = self.last_pause.get()?;
        (start..end + SHARD_PAUSE_MIN)
            .contains(&at)
            .then_some(start)
    }
}

/// Returns whether a connection whose last produce request came at `last_produce` still counts as
/// sending at `at`.
fn is_sending(last_produce: Option<Instant>, at: Instant) -> bool {
    last_produce.is_some_and(|last| at < last + SENDING_FOR)
}

/// The requests that one read found after a pause.
struct Backlog {
    /// The times at which the first and the last request are taken to have arrived.
    arrivals: Range<Instant>,
    /// The bytes that followed the first request.
    bytes: usize,
    /// The part of `bytes` that has not been taken as requests yet.
    bytes_left: usize,
}

/// The state with which one connection measures its requests' waits.
pub(super) struct SocketWaits {
    pauses: Rc<PauseDetector>,
    last_produce: Option<Instant>,
    backlog: Option<Box<Backlog>>,
}

impl SocketWaits {
    pub(super) fn new(pauses: Rc<PauseDetector>) -> Self {
        Self {
            pauses,
            last_produce: None,
            backlog: None,
        }
    }

    /// Returns whether any connection of the shard is sending produce requests.
    #[inline]
    pub(super) fn shard_has_producers(&self) -> bool {
        self.pauses.due.get().is_some()
    }

    /// Records a produce request that was read at `at`.
    #[inline]
    pub(super) fn record_produce(&mut self, at: Instant) {
        self.last_produce = Some(at);
        self.pauses.last_produce.set(Some(at));
        if self.pauses.due.get().is_none() {
            self.pauses.produced.notify_one();
        }
    }

    /// Returns when a request that was read at `at` arrived, if its client kept sending during a
    /// pause.
    ///
    /// `last_arrival` is the receive timestamp of the read. `bytes_ahead` is the number of bytes
    /// that were read beyond the request. `requests_ahead` estimates how many requests those bytes
    /// hold, or returns `None` if the socket may hold more.
    #[inline]
    pub(super) fn arrival_in_pause(
        &mut self,
        at: Instant,
        last_arrival: Instant,
        bytes_ahead: usize,
        requests_ahead: impl FnOnce() -> Option<usize>,
    ) -> Option<Instant> {
        // A later request of a known backlog: interpolate by its position in the bytes.
        if let Some(mut backlog) = self.backlog.take()
            && bytes_ahead < backlog.bytes_left
        {
            let Range { start, end } = backlog.arrivals;
            let fraction = 1.0 - bytes_ahead as f64 / backlog.bytes as f64;
            backlog.bytes_left = bytes_ahead;
            self.backlog = (bytes_ahead > 0).then_some(backlog);
            return Some(start + (end - start).mul_f64(fraction));
        }

        // Otherwise this may be the first request after a pause. The connection must have been
        // sending when the pause began, and must not have read a produce request since.
        let start = self.pauses.pause_before(at)?;
        if self.last_produce > Some(start) || !is_sending(self.last_produce, start) {
            return None;
        }

        // The timestamp of a single request is exact.
        let requests_ahead = requests_ahead();
        if bytes_ahead == 0 && requests_ahead.is_some() {
            return None;
        }

        let end = last_arrival.clamp(start, at);
        // A client that keeps sending has a request at least every `SENDING_FOR`. With fewer
        // requests than that, only the wait since the last arrival is certain.
        let is_sparse =
            requests_ahead.is_some_and(|count| SENDING_FOR * (count as u32) < end - start);
        let start = if is_sparse { end } else { start };

        self.backlog = Some(Box::new(Backlog {
            arrivals: start..end,
            bytes: bytes_ahead,
            bytes_left: bytes_ahead,
        }));
        Some(start)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ignores_a_pause_that_began_while_a_request_was_being_read() {
        let at = |ms: u64| Instant::from_nanos(ms * 1_000_000);
        let mut waits = SocketWaits::new(Rc::default());
        waits.record_produce(at(900));
        waits.pauses.last_pause.set(Some((at(1000), at(2000))));
        assert_eq!(waits.arrival_in_pause(at(950), at(940), 0, || None), None);
    }

    #[test]
    fn spreads_a_backlog_over_the_pause() {
        let at = |ms: u64| Instant::from_nanos(ms * 1_000_000);
        let paused = |last_produce_ms| {
            let mut waits = SocketWaits::new(Rc::default());
            waits.pauses.due.set(Some(at(1000)));
            waits.record_produce(at(last_produce_ms));
            waits
        };
        let read = |waits: &mut SocketWaits, bytes_ahead, requests_ahead| {
            let arrival =
                waits.arrival_in_pause(at(2000), at(1800), bytes_ahead, || requests_ahead);
            waits.record_produce(at(2000));
            arrival
        };
        let mut sender = paused(990);
        let arrivals = [200, 100, 0, 0].map(|ahead| read(&mut sender, ahead, None));
        assert_eq!(
            arrivals,
            [Some(at(1000)), Some(at(1400)), Some(at(1800)), None]
        );
        assert_eq!(read(&mut paused(990), 0, Some(0)), None);
        assert_eq!(read(&mut paused(990), 100, Some(1)), Some(at(1800)));
        assert_eq!(read(&mut paused(990), 900, Some(9)), Some(at(1000)));
        assert_eq!(read(&mut paused(100), 200, None), None);
    }
}

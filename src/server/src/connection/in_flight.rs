//! The order of requests and replies on one connection.
//!
//! Owns what has begun and is not yet answered. It must not know sockets or APIs. Only the oldest request
//! without a reply is ever polled: a younger one cannot leave before it, and whatever that waits for happens
//! without its being polled.
//!
//! Invariant: at most [`IN_FLIGHT_COUNT_MAX`] requests and [`IN_FLIGHT_BYTES_MAX`] bytes (or one larger
//! request) are in flight.

use std::collections::VecDeque;
use std::task::Poll;

use super::{Exchange, Reply};
use crate::limits::{IN_FLIGHT_BYTES_MAX, IN_FLIGHT_COUNT_MAX};

/// Requests in flight on one connection.
pub(super) struct InFlight<R> {
    exchanges: VecDeque<Box<Exchange<R>>>,
    /// So many at the front have their replies, which are being written.
    ready: usize,
    bytes: usize,
}

impl<R> Default for InFlight<R> {
    fn default() -> Self {
        Self {
            exchanges: VecDeque::new(),
            ready: 0,
            bytes: 0,
        }
    }
}

impl<R> InFlight<R> {
    /// Whether a request may begin: one that overlaps others when there is room, any other when all before it
    /// are answered.
    pub(super) fn admits(&self, exchange: &Exchange<R>) -> bool {
        self.is_empty()
            || exchange.overlaps()
                && self.exchanges.len() < IN_FLIGHT_COUNT_MAX
                && self.bytes + exchange.frame_bytes <= IN_FLIGHT_BYTES_MAX
    }

    /// Whether everything that came has been answered.
    pub(super) fn is_empty(&self) -> bool {
        self.exchanges.is_empty()
    }

    /// Takes in a request whose ordered stage is over.
    pub(super) fn push(&mut self, exchange: Box<Exchange<R>>) {
        assert!(self.admits(&exchange), "it was admitted");
        self.bytes += exchange.frame_bytes;
        self.exchanges.push_back(exchange);
    }

    /// Finds the replies that are ready, and gives the first; pending when the oldest is not.
    pub(super) fn poll_ready(
        &mut self,
        mut poll: impl FnMut(&mut Exchange<R>) -> Poll<()>,
    ) -> Poll<&mut Reply> {
        assert_eq!(self.ready, 0, "the replies found before have left");
        while let Some(oldest) = self.exchanges.get_mut(self.ready)
            && poll(oldest).is_ready()
        {
            let brings_answer = oldest.reply.answer.total_bytes > 0;
            assert!(
                self.ready == 0 || !brings_answer,
                "only a request that began alone, and so is the first, has an answer of its own"
            );
            self.ready += 1;
        }
        match self.ready {
            0 => Poll::Pending,
            _ => Poll::Ready(&mut self.exchanges[0].reply),
        }
    }

    /// Takes out the oldest of these, once all of them have left.
    pub(super) fn pop_answered(&mut self) -> Option<Box<Exchange<R>>> {
        self.ready = self.ready.checked_sub(1)?;
        let exchange = self.exchanges.pop_front()?;
        self.bytes -= exchange.frame_bytes;
        Some(exchange)
    }
}

#[cfg(test)]
#[path = "in_flight_tests.rs"]
mod tests;

//! The single mechanism for awaiting acknowledgement: waits until offsets in this shard's logs satisfy `acks`.
//!
//! Every poll asks [`Partition::owes`] again, because a topic's `write.caching` may change during the wait. This module
//! must not depend on its callers.

use crate::BrokerError;
use crate::broker::Inner;
use crate::partition::{Acks, End, Partition};
use smallvec::SmallVec;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use tailwater_shards::planted::{self, Planted};
use tailwater_shards::{Instant, Sleep, poll_began, sleep_until};
use tailwater_storage::{CommitTimes, Reached, Ticket};

/// A log position that must satisfy `acks` before a response is sent.
pub(crate) enum Position {
    /// A partition's records below this offset.
    Records(Rc<Partition>, i64),
    /// A partition's log start offset being at least this offset. Always awaited until durable.
    LogStart(Rc<Partition>, i64),
    /// The metadata log's entries below this index. Always awaited until durable.
    Metadata(u64),
}

impl Partition {
    /// Returns the position that covers this partition's records below `offset`.
    pub(crate) fn position(self: &Rc<Self>, offset: i64) -> Position {
        Position::Records(Rc::clone(self), offset)
    }
}

impl Position {
    /// Returns the WAL batch and durability level still to wait for, or `None` if `acks` is satisfied.
    fn owes(&self, broker: &Inner, acks: Acks) -> Option<(Ticket, End)> {
        let acks = planted::twist(Planted::AckOneBeforeWrite, acks, |acks| match acks {
            Acks::Leader => Acks::None,
            others => others,
        });
        let ticket = match self {
            Self::Records(partition, offset) => return partition.owes(acks, *offset),
            Self::LogStart(partition, offset) => partition.log().ticket_of_log_start(*offset),
            Self::Metadata(end) => broker.storage.ticket_of_metadata(*end),
        };
        Some((ticket?, End::Durable))
    }
}

/// A future that completes when all positions satisfy `acks`, or fails with REQUEST_TIMED_OUT at the deadline `due`.
pub(crate) struct Until {
    pub(crate) broker: Rc<Inner>,
    pub(crate) acks: Acks,
    pub(crate) positions: SmallVec<[Position; 1]>,
    pub(crate) due: Option<Instant>,
    /// The WAL batch that is currently awaited.
    waits: Option<(Ticket, End, Reached)>,
    /// The most recently awaited WAL batch.
    last: Option<Ticket>,
    timer: Option<Sleep>,
}

impl Until {
    /// Waits without a deadline until `position` is durable. Used for the broker's own writes.
    pub(crate) fn durable(broker: &Rc<Inner>, position: Position) -> Self {
        let mut until = Self::new(broker);
        until.positions.push(position);
        until
    }

    /// Creates a waiter with no positions and no deadline, which requires durability.
    #[inline]
    pub(crate) fn new(broker: &Rc<Inner>) -> Self {
        Self {
            broker: Rc::clone(broker),
            acks: Acks::Durable,
            positions: SmallVec::new(),
            due: None,
            waits: None,
            last: None,
            timer: None,
        }
    }

    /// Registers the wait with the WAL before this future is first polled.
    pub(crate) fn tell_log(&mut self) {
        let _known = self.poll_commits(&mut Context::from_waker(Waker::noop()));
    }

    /// Returns the timings of the most recently awaited WAL batch, or zeros if there was none.
    pub(crate) fn commit_times(&self) -> CommitTimes {
        let times = |ticket| self.broker.storage.commit_times(ticket);
        self.last.map(times).unwrap_or_default()
    }

    fn poll_commits(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BrokerError>> {
        loop {
            let owes = |position: &Position| position.owes(&self.broker, self.acks);
            // WAL batches complete in order, so waiting for the last one covers the earlier ones.
            let owed = self.positions.iter().filter_map(owes);
            let Some((ticket, end)) = owed.max_by_key(|(ticket, _)| *ticket) else {
                return Poll::Ready(Ok(()));
            };
            let is_for = |(of, upto, _): &(Ticket, End, Reached)| (*of, *upto) == (ticket, end);
            if !self.waits.as_ref().is_some_and(is_for) {
                let storage = &self.broker.storage;
                let reached = match end {
                    End::Written => storage.written(ticket),
                    End::Durable => storage.durable(ticket),
                };
                self.waits = Some((ticket, end, reached));
                self.last = Some(ticket);
            }
            let Some((.., reached)) = &mut self.waits else {
                unreachable!("the WAL wait was set above");
            };
            match Pin::new(reached).poll(cx) {
                Poll::Ready(Ok(())) => self.waits = None,
                Poll::Ready(Err(error)) => return Poll::Ready(Err(error.into())),
                Poll::Pending => return Poll::Pending,
            }
        }
    }
}

impl Future for Until {
    type Output = Result<(), BrokerError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        if let Poll::Ready(ended) = self.poll_commits(cx) {
            return Poll::Ready(ended);
        }
        let is_near = |due: &Instant| *due <= poll_began() + 2 * Reached::REMINDER;
        let Some(due) = self.due.filter(is_near) else {
            return Poll::Pending;
        };
        let timer = self.timer.get_or_insert_with(|| sleep_until(due));
        match Pin::new(timer).poll(cx) {
            Poll::Ready(()) => Poll::Ready(Err(BrokerError::RequestTimedOut)),
            Poll::Pending => Poll::Pending,
        }
    }
}

//! The one wait for an acknowledgement: until positions in this shard's logs are what `acks`
//! promises.
//!
//! What that takes is [`Partition::owes`]'s to say, each time anew: a topic may have become durable that
//! was write-cached, or the other way round. Must not know who waits.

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

/// What an answer promises.
pub(crate) enum Position {
    /// The records of a partition below this offset.
    Records(Rc<Partition>, i64),
    /// That a partition starts at this offset or later. Always durably.
    LogStart(Rc<Partition>, i64),
    /// The entries of the metadata below this number. Always durably.
    Metadata(u64),
}

impl Partition {
    /// Its records below the offset.
    pub(crate) fn position(self: &Rc<Self>, offset: i64) -> Position {
        Position::Records(Rc::clone(self), offset)
    }
}

impl Position {
    /// What has yet to happen: a commit, and how far it has to come.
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

/// Ends when all positions have passed what `acks` promises, or with REQUEST_TIMED_OUT when that is
/// due.
pub(crate) struct Until {
    pub(crate) broker: Rc<Inner>,
    pub(crate) acks: Acks,
    pub(crate) positions: SmallVec<[Position; 1]>,
    pub(crate) due: Option<Instant>,
    /// The commit that is waited for.
    waits: Option<(Ticket, End, Reached)>,
    /// The last one that was.
    last: Option<Ticket>,
    timer: Option<Sleep>,
}

impl Until {
    /// Until the position is durable, however long that takes: of what the broker writes itself.
    pub(crate) fn durable(broker: &Rc<Inner>, position: Position) -> Self {
        let mut until = Self::new(broker);
        until.positions.push(position);
        until
    }

    /// Without positions yet. They are to be durable, however long that takes.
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

    /// Tells the log that somebody waits, though nobody polls this yet.
    pub(crate) fn tell_log(&mut self) {
        let _known = self.poll_commits(&mut Context::from_waker(Waker::noop()));
    }

    /// When the commit that was waited for last came how far; zeros if none was.
    pub(crate) fn commit_times(&self) -> CommitTimes {
        let times = |ticket| self.broker.storage.commit_times(ticket);
        self.last.map(times).unwrap_or_default()
    }

    fn poll_commits(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BrokerError>> {
        loop {
            let owes = |position: &Position| position.owes(&self.broker, self.acks);
            // Commits come through in their order: the last one covers those before it.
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
                unreachable!("it was set just now");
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

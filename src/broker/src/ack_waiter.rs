//! The single mechanism for awaiting acknowledgement: waits until offsets in this shard's logs satisfy `acks`.
//!
//! Every poll asks [`Partition::pending`] again, because a topic's `write.caching` may change during the wait. This module
//! must not depend on its callers.

use crate::BrokerError;
use crate::broker::BrokerShard;
use crate::partition::{Acks, DurabilityLevel, Partition};
use smallvec::SmallVec;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::{Instant, Sleep, poll_began, sleep_until};
use tailwater_storage::{WalBatchTimes, WalSeq, WalWait};

/// A log position that must satisfy `acks` before a response is sent.
pub(crate) enum RequiredOffset {
    /// Requires the partition's records below this offset.
    Records(Rc<Partition>, i64),
    /// Requires the partition's log start offset to be at least this offset. The wait always lasts until that is
    /// durable.
    LogStart(Rc<Partition>, i64),
    /// Requires the metadata log's entries below this index. The wait always lasts until they are durable.
    Metadata(u64),
}

impl Partition {
    /// Returns the log position to wait for before this partition's records below `offset` are acknowledged.
    pub(crate) fn required_offset(self: &Rc<Self>, offset: i64) -> RequiredOffset {
        RequiredOffset::Records(Rc::clone(self), offset)
    }
}

impl RequiredOffset {
    /// Returns the WAL batch and durability level still to wait for, or `None` if `acks` is satisfied.
    fn pending(&self, broker: &BrokerShard, acks: Acks) -> Option<(WalSeq, DurabilityLevel)> {
        let acks = mutant::mutate(Mutant::AckOneBeforeWrite, acks, |acks| match acks {
            Acks::Leader => Acks::None,
            others => others,
        });
        let wal_seq = match self {
            Self::Records(partition, offset) => return partition.pending(acks, *offset),
            Self::LogStart(partition, offset) => partition.log().wal_seq_of_log_start(*offset),
            Self::Metadata(end) => broker.storage.wal_seq_of_metadata(*end),
        };
        Some((wal_seq?, DurabilityLevel::Durable))
    }
}

/// A future that completes when all positions satisfy `acks`, or fails with REQUEST_TIMED_OUT at the deadline `due`.
pub(crate) struct AckWaiter {
    pub(crate) broker: Rc<BrokerShard>,
    pub(crate) acks: Acks,
    pub(crate) positions: SmallVec<[RequiredOffset; 1]>,
    pub(crate) due: Option<Instant>,
    /// The WAL batch that is currently awaited.
    waits: Option<(WalSeq, DurabilityLevel, WalWait)>,
    /// The most recently awaited WAL batch.
    last: Option<WalSeq>,
    timer: Option<Sleep>,
}

impl AckWaiter {
    /// Waits without a deadline until `required_offset` is durable. Used for the broker's own writes.
    pub(crate) fn durable(broker: &Rc<BrokerShard>, required_offset: RequiredOffset) -> Self {
        let mut ack_waiter = Self::new(broker);
        ack_waiter.positions.push(required_offset);
        ack_waiter
    }

    /// Creates a waiter that requires durability and initially has no log positions and no deadline.
    #[inline]
    pub(crate) fn new(broker: &Rc<BrokerShard>) -> Self {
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
    pub(crate) fn notify_log(&mut self) {
        let _known = self.poll_wal(&mut Context::from_waker(Waker::noop()));
    }

    /// Returns the timings of the most recently awaited WAL batch, or zeros if there was none.
    pub(crate) fn wal_batch_times(&self) -> WalBatchTimes {
        let times = |wal_seq| self.broker.storage.wal_batch_times(wal_seq);
        self.last.map(times).unwrap_or_default()
    }

    fn poll_wal(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BrokerError>> {
        loop {
            let pending =
                |required_offset: &RequiredOffset| required_offset.pending(&self.broker, self.acks);
            // WAL batches complete in order, so waiting for the last one covers the earlier ones.
            let owed = self.positions.iter().filter_map(pending);
            let Some((wal_seq, end)) = owed.max_by_key(|(wal_seq, _)| *wal_seq) else {
                return Poll::Ready(Ok(()));
            };
            let is_for =
                |(of, upto, _): &(WalSeq, DurabilityLevel, WalWait)| (*of, *upto) == (wal_seq, end);
            if !self.waits.as_ref().is_some_and(is_for) {
                let storage = &self.broker.storage;
                let reached = match end {
                    DurabilityLevel::Written => storage.written(wal_seq),
                    DurabilityLevel::Durable => storage.durable(wal_seq),
                };
                self.waits = Some((wal_seq, end, reached));
                self.last = Some(wal_seq);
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

impl Future for AckWaiter {
    type Output = Result<(), BrokerError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        if let Poll::Ready(ended) = self.poll_wal(cx) {
            return Poll::Ready(ended);
        }
        let is_near = |due: &Instant| *due <= poll_began() + 2 * WalWait::WAKE_INTERVAL;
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

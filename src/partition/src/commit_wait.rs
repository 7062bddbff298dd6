//! Waiting until a partition has committed an offset: the only way to obtain an acknowledgement.
//!
//! [`Partition::wait_committed`] returns a [`CommitWait`]. That future first waits for the local
//! log to write or fsync the records. If the acknowledgement level requires it, the future then
//! waits for the high watermark, which covers the in-sync followers or the journal of a diskless
//! partition.
//!
//! The *WAL* is the shard's write-ahead log, which writes the appends of many partitions together
//! as one *WAL batch*. A *diskless* partition commits its records by uploading them to object
//! storage, in a shared log called the *journal*.
//!
//! Callers never wait for the WAL itself. On one node a record is durable whenever a later one is,
//! but followers copy each partition separately, so that order means nothing in a cluster.
//!
//! The `mutant::` calls are deliberate bugs that only the simulator's self-test enables. Otherwise
//! `is_injected` is false, and `mutate` returns its second argument unchanged.

use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::{Counter, Instant, Sleep, count, poll_began, sleep_until};
use tailwater_storage::{WalBatchTimes, WalWait};

use crate::acks::{Acks, DurabilityLevel};
use crate::commit_waiters::WaiterId;
use crate::{Partition, PartitionError};

/// The event that advanced the high watermark: a fetch by the slowest follower, or that follower's
/// removal from the ISR.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FollowerAck {
    /// The follower's broker ID.
    pub broker_id: i32,
    /// When the leader handled the fetch or the removal.
    pub at: Instant,
}

impl Partition {
    /// Waits until the records below `end_offset` satisfy `acks`: first in the local log, then
    /// below the high watermark. Each partition commits independently of the others.
    ///
    /// If the replica may have lost and regained the leadership since the append, `end_offset` may
    /// name other records. So either call this without an await after the append, or check that the
    /// leader epoch has not changed since.
    ///
    /// # Errors
    /// The wait fails if this replica is a follower or its leader epoch ends, if the broker shuts
    /// down, or if the [deadline](CommitWait::with_deadline) passes. While it waits for followers,
    /// it also fails if the partition is deleted, and with [`Acks::All`] if the ISR is too small.
    /// After any failure the records may still be committed.
    #[inline]
    pub fn wait_committed(self: &Rc<Self>, end_offset: i64, acks: Acks) -> CommitWait {
        let acks = mutant::mutate(Mutant::AckOneBeforeWrite, acks, |acks| match acks {
            Acks::Leader => Acks::None,
            other => other,
        });
        let acks = match acks {
            // The local log of a diskless partition does not survive a restart, so even acks=1 must
            // wait for the journal.
            Acks::Leader
                if self.is_diskless() && !mutant::is_injected(Mutant::AckOneBeforeJournal) =>
            {
                Acks::All
            }
            other => other,
        };

        CommitWait {
            partition: Rc::clone(self),
            end_offset,
            acks,
            leadership: self.leadership(),
            log_wait: None,
            waiter: None,
            deadline: None,
            timer: None,
        }
    }
}

/// The future of [`Partition::wait_committed`].
#[must_use = "futures do nothing unless awaited"]
pub struct CommitWait {
    partition: Rc<Partition>,
    end_offset: i64,
    acks: Acks,
    /// A number that identifies the partition's leadership when the wait began, or `None` if the
    /// replica was a follower. Once it changes, `end_offset` may be reused for another leader's
    /// records.
    leadership: Option<u32>,
    /// The latest wait for the local log.
    log_wait: Option<(DurabilityLevel, WalWait)>,
    /// Set once this wait has registered for the high watermark.
    waiter: Option<WaiterId>,
    deadline: Option<Instant>,
    /// Boxed, because most waits end before they need a timer.
    timer: Option<Box<Sleep>>,
}

impl CommitWait {
    /// Makes the wait fail with [`PartitionError::TimedOut`] at `deadline`.
    #[inline]
    pub fn with_deadline(mut self, deadline: Instant) -> Self {
        self.deadline = Some(deadline);
        self
    }

    /// Registers the wait with the log now, for a caller whose first poll may come late. Until a
    /// wait is registered, the log does not know that it should copy the records to the staging
    /// buffer, or fsync write-cached data. Returns whether the log has anything left to do.
    #[inline]
    pub fn start(&mut self) -> bool {
        // The next poll finds the result again.
        self.poll_log(&mut Context::from_waker(Waker::noop()))
            .is_pending()
    }

    /// Looks up the WAL batch to wait for, so that its [timings](Self::wal_batch_times) are known
    /// even if it is durable before the first poll.
    #[inline]
    pub fn find_wal_batch(&mut self) {
        let log = self.partition.log();
        let level = self.acks.local_level(self.partition.write_caching());
        if let Some(level) = level.filter(|level| level.end_offset(log) < self.end_offset) {
            self.log_wait = Some((level, level.wait(log, self.end_offset)));
        }
    }

    /// Returns the timings of the WAL batch that was awaited, or `None` if the log already had the
    /// records.
    #[inline]
    pub fn wal_batch_times(&self) -> Option<WalBatchTimes> {
        self.log_wait.as_ref().map(|(_, wait)| wait.batch_times())
    }

    /// Returns the slowest follower of a wait that has just completed, or `None` if the local log
    /// was slower than all followers or none was awaited. Only the latest advance of the high
    /// watermark is remembered, so a late call may return the follower behind a later advance.
    #[inline]
    pub fn slowest_follower(&self) -> Option<FollowerAck> {
        let ack = self.partition.replica()?.last_ack;
        if self.acks.needs_high_watermark() {
            ack
        } else {
            None
        }
    }

    /// Returns whether this is a wait for the journal of a diskless partition.
    #[inline]
    pub fn awaits_journal(&self) -> bool {
        self.partition.is_diskless() && self.acks.needs_high_watermark()
    }

    /// Polls the local log. The required level is computed on every poll, because `write.caching`
    /// can change.
    fn poll_log(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), PartitionError>> {
        if self.leadership.is_none() || self.leadership != self.partition.leadership() {
            return Poll::Ready(Err(PartitionError::WrongRole));
        }

        let log = self.partition.log();
        let level = self.acks.local_level(self.partition.write_caching());

        // The wait is over if `acks` needs nothing from the log, or the log has reached the level.
        let Some(level) = level.filter(|level| level.end_offset(log) < self.end_offset) else {
            if let Some((_, wait)) = &mut self.log_wait {
                // Poll once more, only so that `wal_batch_times` has a result. A large append that
                // bypassed the WAL learns which WAL batch covers it only in a poll.
                _ = Pin::new(wait).poll(&mut Context::from_waker(Waker::noop()));
            }
            return Poll::Ready(Ok(()));
        };

        // Continue the previous wait, unless it was for another level.
        let wait = match &mut self.log_wait {
            Some((awaited, wait)) if *awaited == level => wait,
            other => &mut other.insert((level, level.wait(log, self.end_offset))).1,
        };
        Pin::new(wait).poll(cx).map_err(PartitionError::from)
    }

    /// Polls the high watermark, and registers the task with the partition if the records are still
    /// above it.
    fn poll_high_watermark(&mut self, cx: &Context<'_>) -> Poll<Result<(), PartitionError>> {
        let partition = &*self.partition;
        if !self.acks.needs_high_watermark() || self.end_offset <= partition.high_watermark().0 {
            return Poll::Ready(Ok(()));
        }

        // A diskless partition waits for its journal instead of followers.
        if let Some(diskless) = &partition.diskless {
            partition.check_available()?;
            diskless.check_controller_responds()?;
            if diskless.is_stalled() {
                return Poll::Ready(Err(PartitionError::NotEnoughReplicasAfterAppend));
            }
            let mut waiters = diskless.waiters.borrow_mut();
            self.waiter = Some(waiters.register(self.end_offset, self.waiter, cx.waker()));
            return Poll::Pending;
        }

        let is_below_min_isr = partition.is_below_min_isr();

        // A standalone broker has no followers to wait for.
        let Some(mut replica) = partition.replica() else {
            return Poll::Ready(Ok(()));
        };
        partition.check_available()?;
        // Only acks=all fails early. Coordinators (`Acks::Durable`) keep waiting, because their
        // state depends on the records.
        if is_below_min_isr && self.acks == Acks::All {
            return Poll::Ready(Err(PartitionError::NotEnoughReplicasAfterAppend));
        }

        self.waiter = Some(
            replica
                .waiters
                .register(self.end_offset, self.waiter, cx.waker()),
        );
        Poll::Pending
    }

    /// Polls the deadline. A timer is only started if the deadline is within `horizon` of now, or
    /// if there is no horizon.
    fn poll_deadline(
        &mut self,
        cx: &mut Context<'_>,
        horizon: Option<Duration>,
    ) -> Poll<PartitionError> {
        let is_near =
            |deadline: &Instant| horizon.is_none_or(|horizon| *deadline <= poll_began() + horizon);
        let Some(deadline) = self.deadline.filter(is_near) else {
            return Poll::Pending;
        };

        let timer = self
            .timer
            .get_or_insert_with(|| Box::new(sleep_until(deadline)));
        Pin::new(&mut **timer)
            .poll(cx)
            .map(|()| PartitionError::TimedOut)
    }
}

impl Future for CommitWait {
    type Output = Result<(), PartitionError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        if self.poll_log(cx)?.is_pending() {
            // The WAL wakes its waiters every `WAKE_INTERVAL`, so a distant deadline needs no timer
            // yet. That saves a timer per request.
            return self
                .poll_deadline(cx, Some(2 * WalWait::WAKE_INTERVAL))
                .map(Err);
        }

        // A leader that may have been replaced makes acks=1 wait like acks=all.
        if self.acks == Acks::Leader && !self.partition.try_ack_early(self.end_offset) {
            count(Counter::DeferredAcks);
            self.acks = Acks::All;
            return self.poll(cx);
        }

        if self.poll_high_watermark(cx)?.is_pending() {
            return self.poll_deadline(cx, None).map(Err);
        }
        Poll::Ready(Ok(()))
    }
}

impl Drop for CommitWait {
    #[inline]
    fn drop(&mut self) {
        let Some(id) = self.waiter else { return };
        if let Some(diskless) = &self.partition.diskless {
            diskless
                .waiters
                .borrow_mut()
                .unregister(self.end_offset, id);
        } else if let Some(mut replica) = self.partition.replica() {
            replica.waiters.unregister(self.end_offset, id);
        }
    }
}

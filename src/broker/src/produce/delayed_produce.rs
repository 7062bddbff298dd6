//! The wait for `acks` of the batches that one request appended on one shard, like Kafka's
//! `DelayedProduce`.
//!
//! Each append adds a [`CommitWait`], which completes when the partition has stored and replicated
//! the batch as `acks` demands. [`DelayedProduce::poll`] drives them all. It also records what the
//! request waited for, for the latency metrics: the *WAL batch* (one write to the shard's
//! write-ahead log), the slowest follower, or the *journal* (the object store writes of a diskless
//! partition).

use std::task::{Context, Poll, ready};

use futures_util::FutureExt;
use tailwater_partition::CommitWait;
use tailwater_shards::poll_began;

use super::ProduceTimes;
use super::part::ProducePartition;
use crate::Parts;

/// The partitions of a produce that have yet to commit their batch. Each succeeds, fails or times
/// out separately.
#[derive(Default)]
pub(super) struct DelayedProduce {
    /// Each wait with the index of its partition in the request, in append order.
    waits: Parts<(usize, CommitWait)>,
    /// Whether the timings of a WAL batch have been recorded.
    has_times: bool,
}

impl DelayedProduce {
    /// Makes room for exactly `count` waits.
    #[inline]
    pub(super) fn reserve(&mut self, count: usize) {
        self.waits.reserve_exact(count);
    }

    #[inline]
    pub(super) fn push(&mut self, index: usize, wait: CommitWait) {
        self.waits.push((index, wait));
    }

    pub(super) fn is_complete(&self) -> bool {
        self.waits.is_empty()
    }

    /// Registers the wait with the log now, instead of at the first poll, so that the log starts
    /// any write or fsync that the wait needs. Only the last incomplete append is registered. The
    /// log completes appends in order, so that wait covers the earlier appends too.
    pub(super) fn start(&mut self) {
        for (_, wait) in self.waits.iter_mut().rev() {
            if wait.start() {
                break;
            }
        }
    }

    /// Notes which WAL batch the last append waits for, so that its timings are known even if it is
    /// durable before the first poll.
    #[inline]
    pub(super) fn find_wal_batch(&mut self) {
        if let Some((_, wait)) = self.waits.last_mut() {
            wait.find_wal_batch();
        }
    }

    /// Completes when every wait has ended. A partition whose wait fails gets the error as its
    /// result in `parts`.
    pub(super) fn poll(
        &mut self,
        parts: &mut [ProducePartition],
        times: &mut ProduceTimes,
        cx: &mut Context<'_>,
    ) -> Poll<()> {
        // Begin with the last append: it usually commits last, so the task is woken only once.
        while let Some((index, wait)) = self.waits.last_mut() {
            if let Err(error) = ready!(wait.poll_unpin(cx)) {
                parts[*index] = ProducePartition::Done(Err(error.into()));
            } else if let Some(ack) = wait.slowest_follower()
                && ack.at.as_nanos() > times.replicated_ns.max(times.appended_ns)
            {
                times.replicated_ns = ack.at.as_nanos();
                times.slowest_follower = ack.broker_id;
            }

            // Record the stages for the latency metrics.
            if !self.has_times
                && let Some(wal_batch) = wait.wal_batch_times()
            {
                times.wal_batch = wal_batch;
                self.has_times = true;
            }
            times.awaited_journal |= wait.awaits_journal();
            times.done_ns = times.done_ns.max(poll_began().as_nanos());

            self.waits.truncate(self.waits.len() - 1);
        }
        Poll::Ready(())
    }
}

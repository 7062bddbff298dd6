//! *Early acknowledgements*: those of acks=1, which are sent before the records are committed.
//!
//! With several replicas, another leader may lack such records. A leader therefore acknowledges
//! early only while it cannot have been replaced: its node has a [lease](crate::Lease), and it is
//! not handing over. Otherwise acks=1 waits like acks=all.
//!
//! With one replica, Kafka's high watermark follows the log end offset, so every request that
//! follows an acknowledgement sees its records. Here the high watermark passes only fsynced
//! records. The producer does not wait for the disk, so the readers do.
//!
//! ```text
//! producer   Produce -> ack
//! WAL                write ........ fsync
//! reader                     ListOffsets ...> response, with the record
//! ```
//!
//! The partition remembers where its early acknowledgements end. A request whose result depends on
//! the high watermark notes that offset when it arrives, and waits until the high watermark has
//! reached it. Later acknowledgements do not prolong the wait. With several replicas, Kafka gives
//! no such guarantee, and nothing waits.
//!
//! Showing records before their fsync would let a power loss remove what a consumer has seen, and
//! making acks=1 wait for the fsync would make it as slow as acks=all.

use std::rc::Rc;

use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::{Counter, count_many};

use crate::election::Handover;
use crate::role::Replica;
use crate::{Acks, CommitWait, Partition};

/// The early acknowledgements of a replica in a cluster.
#[derive(Clone, Copy, Debug)]
pub(crate) struct EarlyAcks {
    /// Present from the start of a handover to the end of its leader epoch.
    pub(crate) handover: Option<Handover>,
    /// The offset below which this node may have acknowledged records. It starts at the end of the
    /// recovered log, because what an earlier process acknowledged is unknown.
    end_offset: i64,
}

impl EarlyAcks {
    pub(crate) fn new(recovered_end: i64) -> Self {
        Self {
            handover: None,
            end_offset: recovered_end,
        }
    }
}

impl Replica {
    /// Returns whether no other replica can have been elected, nor will be before the followers have
    /// had time to fetch what is acknowledged now.
    #[inline]
    pub(crate) fn may_ack_early(&self) -> bool {
        let has_lease = || self.context.has_lease() || mutant::is_injected(Mutant::LeaseIgnored);
        self.state.replicas.len() == 1 || (self.early_acks.handover.is_none() && has_lease())
    }

    /// Returns the offset that this leader's successor must reach: the end of the records that this
    /// leader has acknowledged early, or has inherited from leaders that may have.
    pub(crate) fn uncommitted_acks_end(&self, log_end: i64) -> i64 {
        match &self.isr {
            Some(isr) => self.early_acks.end_offset.max(isr.epoch_start()),
            None if self.has_been_in_sync => log_end,
            // The records are from before a restart, and the replica may be unable to lead at all.
            None => 0,
        }
    }

    /// Follows a truncation to `end`. If that `is_loss`, logs and counts the acknowledged records
    /// that it has removed.
    pub(crate) fn truncate_acks(&mut self, partition: &Partition, end: i64, is_loss: bool) {
        let acknowledged_end = self.early_acks.end_offset;
        self.early_acks.end_offset = acknowledged_end.min(end);
        if end < acknowledged_end && is_loss {
            count_many(
                Counter::AcknowledgedRecordsTruncated,
                acknowledged_end.abs_diff(end),
            );
            tracing::warn!(
                partition = %partition.name(),
                first_offset = end,
                last_offset = acknowledged_end - 1,
                "truncated records that this node may have acknowledged; any that it did are lost"
            );
        }
    }
}

impl Partition {
    /// Notes that the records below `end_offset` are about to be acknowledged with acks=1. Returns
    /// false instead if they must be committed first.
    #[inline]
    pub(crate) fn try_ack_early(&self, end_offset: i64) -> bool {
        if end_offset <= self.acknowledged_end() {
            return true;
        }
        if let Some(mut replica) = self.replica() {
            if !replica.may_ack_early() {
                return false;
            }
            replica.early_acks.end_offset = replica.early_acks.end_offset.max(end_offset);
        }

        if self.is_only_replica() && !mutant::is_injected(Mutant::EarlyAckNotAwaited) {
            if !self.has_early_acks() {
                self.require_reads_from_owner();
            }
            self.early_acks_end.set(end_offset);
        }
        true
    }

    /// Returns the offset that the high watermark must reach before a request that arrives now sees
    /// all that it is entitled to. This is the high watermark itself unless there are early
    /// acknowledgements.
    #[inline]
    pub fn acknowledged_end(&self) -> i64 {
        self.early_acks_end.get().max(self.high_watermark().0)
    }

    #[inline]
    pub(crate) fn has_early_acks(&self) -> bool {
        self.early_acks_end.get() > self.high_watermark().0
    }

    /// Returns a wait for the records that have been acknowledged so far to become visible, or
    /// `None` if they are visible already.
    pub fn wait_acknowledged(self: &Rc<Self>) -> Option<CommitWait> {
        self.has_early_acks()
            .then(|| self.wait_committed(self.early_acks_end.get(), Acks::All))
    }

    /// Returns whether the local fsync is all that the high watermark waits for.
    fn is_only_replica(&self) -> bool {
        let has_no_followers = self
            .replica()
            .is_none_or(|replica| replica.state.replicas.len() == 1);
        has_no_followers && !self.is_below_min_isr()
    }
}

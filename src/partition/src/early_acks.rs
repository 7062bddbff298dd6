//! Read-your-writes for acks=1 on a partition with one replica.
//!
//! With one replica, Kafka's high watermark follows the log end offset, so every request that
//! follows an acknowledgement sees its records. Here acks=1 is an *early acknowledgement*: it is
//! sent before the fsync, and the high watermark passes only fsynced records. The producer does not
//! wait for the disk, so the readers do.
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

use crate::{Acks, CommitWait, Partition};

impl Partition {
    /// Notes that the records below `end_offset` are about to be acknowledged with acks=1.
    #[inline]
    pub(crate) fn record_early_ack(&self, end_offset: i64) {
        if end_offset <= self.acknowledged_end()
            || !self.is_only_replica()
            || mutant::is_injected(Mutant::EarlyAckNotAwaited)
        {
            return;
        }

        if !self.has_early_acks() {
            self.require_reads_from_owner();
        }
        self.early_acks_end.set(end_offset);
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

//! The WAL's part in the [erasure](crate::erasure) of deleted records.
//!
//! The `mutant::` calls inject deliberate bugs, which only the simulator's self-test enables.

use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::{Instant, yield_if_due};

use super::staging::Staging;
use super::{Wal, WalSeq};
use crate::ids::TopicPartition;

impl Wal {
    /// Returns whether this batch and all earlier ones are staged or written.
    pub(crate) fn is_written(&self, wal_seq: WalSeq) -> bool {
        self.progress.borrow().kept_seq >= wal_seq.0
    }

    /// Marks the files that have records of `tp` below `end_offset`, and all that is staged.
    pub(crate) fn mark_deleted(&self, tp: TopicPartition, end_offset: i64, deadline: Instant) {
        self.ring.borrow().mark_deleted(tp, end_offset, deadline);
        if let Some(staging) = &self.staging {
            staging.mark_deleted(deadline);
        }
    }

    /// Returns whether a file or the staging buffer is marked.
    pub(crate) fn has_deleted_records(&self) -> bool {
        let staging_deadline = self.staging.as_ref().and_then(Staging::erasure_deadline);
        staging_deadline.is_some() || self.ring.borrow().has_deleted_records()
    }

    /// Makes the files due whose deadlines are not after `horizon`.
    pub(crate) fn advance_erasure_horizon(&self, horizon: Instant) {
        self.ring.borrow_mut().advance_erasure_horizon(horizon);
    }

    /// Returns whether the ring must turn, so that a marked file is recycled.
    pub(crate) fn is_erasure_due(&self) -> bool {
        self.ring.borrow().is_erasure_due()
    }

    /// Makes the next batch start a new file, so that the current file can be freed. Does nothing
    /// if an append would have to wait for that.
    pub(crate) fn close_current_file(&self) {
        let mut ring = self.ring.borrow_mut();
        let has_durable_batch = self.durable_lsn() > ring.current().start_lsn.get();
        if has_durable_batch && ring.close_current() {
            self.signals.flusher_work.notify_one();
        }
    }

    /// Zeroes the marked blocks of the staging buffer, if its deadline is not after `horizon`. The
    /// only copy of a batch is left for a later call.
    pub(crate) async fn erase_staging_if_due(&self, horizon: Instant) {
        let Some(staging) = &self.staging else { return };
        if staging.erasure_deadline().is_none_or(|due| due > horizon) {
            return;
        }

        for index in 0..staging.block_count() {
            let unwritten_lsn = self.progress.borrow().unwritten_lsn();
            let unwritten_lsn =
                mutant::mutate(Mutant::UnwrittenBatchErased, unwritten_lsn, |_| None);
            staging.erase_block(index, unwritten_lsn.unwrap_or(u64::MAX));
            yield_if_due().await;
        }
        staging.end_erasure();
    }
}

//! The leader of a partition that is both a *mirror* (a copy of another cluster's partition, its
//! *source*) and *diskless* (its records are committed in the *bucket*, and its log is a cache).
//!
//! The leader appends the source's batches to its log and to the shard's *journal*, with their own
//! offsets and leader epochs. They are committed like a producer's batches. A *takeover*, which
//! loads the partition from the bucket, covers everything else that a mirror does to its log:
//!
//! | Event | What the leader does |
//! |---|---|
//! | The source's leader epoch passes the local one | It takes over in the new epoch |
//! | The source's log starts above the local log end | It takes over, and restarts the log there |
//! | The mirror is promoted | It takes over in the new epoch, and journals the abort markers |
//! | The source has lost records | Nothing. The bucket is never truncated, so the topic is held |
//!
//! Invariant: while the partition serves, its log ends where its journal stream does.

use bytes::Bytes;

use crate::{Partition, PartitionError};

/// Mirrors stop fetching when the journal has this fraction of its limit on pending bytes. The rest
/// is left for producers, whom a full journal rejects.
const JOURNAL_SHARE_DIVISOR: usize = 2;

impl Partition {
    /// Returns whether a mirror may fetch more batches. A diskless mirror waits while its shard's
    /// journal is busy, or cannot commit.
    pub fn has_room_for_copies(&self) -> bool {
        let Some(stream) = self.journal_stream() else {
            return true;
        };
        let journal = stream.journal();
        let is_marker = false;
        self.check_journal_room(is_marker).is_ok()
            && journal.pending_bytes() < journal.pending_bytes_max() / JOURNAL_SHARE_DIVISOR
    }

    /// Returns whether this is a diskless partition whose journal waits for a bucket that does not
    /// respond.
    pub fn is_journal_stalled(&self) -> bool {
        self.diskless
            .as_ref()
            .is_some_and(|diskless| diskless.is_stalled())
    }

    /// Makes a diskless mirror delete its records and continue at `offset`, which must not be below
    /// the log end offset. The partition stops serving, and its next takeover makes the change in
    /// the bucket. If that takeover fails, the request is forgotten.
    pub fn restart_in_bucket(&self, offset: i64) {
        assert!(offset >= self.log_end(), "the bucket is never truncated");
        if let Some(diskless) = &self.diskless {
            diskless.restart_offset.set(Some(offset));
            self.reload_from_bucket();
        }
    }

    /// Appends the first batch of an empty diskless mirror, if the log start offset lies inside
    /// that batch. The log start offset does not change. Not cancellation safe.
    ///
    /// # Errors
    /// Fails like [`Self::append_as_follower`]. `WrongRole` if a takeover has to come first.
    pub async fn append_across_log_start(&self, batch: &Bytes) -> Result<(), PartitionError> {
        self.check_follower()?;
        let diskless = self.diskless.as_ref().ok_or(PartitionError::WrongRole)?;

        // Empty the partition in the bucket too. A replay would otherwise find the batch on top of
        // records that are deleted only here.
        if diskless.manifest_log_start.get() < self.log_end() {
            self.restart_in_bucket(self.log_end());
            return Err(PartitionError::WrongRole);
        }

        // A failure can leave the log at the start of the batch, below the journal stream's end.
        self.replay_journal(batch)
            .await
            .inspect_err(|_| self.reload_from_bucket())
    }
}

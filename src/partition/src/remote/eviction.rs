//! A replica's part in freeing disk space. The broker chooses the segments, and the partition's
//! tiering task uploads and deletes them by its usual rules.

use std::cell::{Cell, OnceCell};
use std::time::Duration;

use tailwater_shards::sync::Notify;
use tailwater_shards::timeout;
use tailwater_storage::LocalUsage;

use super::TieringMode;
use crate::Partition;

/// What a partition keeps for evictions, apart from the requests, which its log has.
#[derive(Default)]
pub(crate) struct EvictionState {
    /// Wakes the tiering task of a partition that is not diskless. It is allocated on first use,
    /// because most partitions are not tiered.
    tiering_due: OnceCell<Box<Notify>>,
    uploaded_bytes: Cell<u64>,
    /// See [`Partition::take_attach_request`].
    pub(super) is_attach_due: Cell<bool>,
}

impl EvictionState {
    pub(super) fn count_uploaded(&self, bytes: u64) {
        self.uploaded_bytes.update(|total| total + bytes);
    }
}

impl Partition {
    /// Returns the local segments whose space could be freed, or `None` if the partition is not
    /// tiered or not available.
    pub fn local_usage(&self) -> Option<LocalUsage> {
        if !self.is_tiered() || self.is_recovering() || self.check_available().is_err() {
            return None;
        }

        // While uploads are paused, only the earlier ones count. A follower finds out about those
        // by requesting an upload, which its leader ignores.
        let mut usage = self.log().local_usage();
        if self.is_leader() && self.tiering_mode() != TieringMode::Copy {
            usage.unuploaded_bytes = 0;
        }
        Some(usage)
    }

    /// Asks for the deletion of the uploaded local segments below `offset`.
    pub fn request_eviction(&self, offset: i64) {
        self.log().request_eviction(offset);
    }

    /// Asks for the records below `offset` to be uploaded now, and closes their segment. A follower
    /// must pass the request on to its leader.
    pub fn request_upload(&self, offset: i64) {
        let is_needed = if self.is_leader() {
            self.tiering_mode() == TieringMode::Copy && offset > self.uploaded_end()
        } else {
            self.is_tiered()
        };
        if is_needed {
            self.log().request_upload(offset);
        }
    }

    /// Returns the offset below which an eviction or an upload has been requested, unless both have
    /// happened.
    pub fn pending_space_request(&self) -> Option<i64> {
        let log = self.log();
        let offset = log.pending_eviction().max(log.pending_upload());
        offset.filter(|_| self.is_tiered())
    }

    /// Returns whether a requested eviction has yet to happen.
    pub fn is_eviction_pending(&self) -> bool {
        self.log().pending_eviction().is_some()
    }

    /// Returns the offset below which this replica knows that no record needs an upload.
    pub fn uploaded_end(&self) -> i64 {
        self.log().uploaded_end()
    }

    /// Returns the bytes that this replica has uploaded since it was opened, including those of
    /// unfinished segments.
    pub fn uploaded_bytes(&self) -> u64 {
        self.eviction.uploaded_bytes.get()
    }

    /// Returns, once, whether this follower is short of space and behind the remote records. It
    /// should then [attach](Self::attach_as_follower), which frees its whole log.
    #[inline]
    pub fn take_attach_request(&self) -> bool {
        self.eviction.is_attach_due.take()
    }

    /// Makes the partition's tiering task take its next step now.
    pub fn wake_tiering(&self) {
        self.tiering_due().notify_one();
    }

    /// Sleeps for `delay`, or until something waits for the partition's tiering task.
    pub async fn wait_until_tiering_is_due(&self, delay: Duration) {
        _ = timeout(delay, self.tiering_due().notified()).await;
    }

    /// Returns whether the topic keeps records in the bucket, even if its uploads are paused.
    pub(super) fn is_tiered(&self) -> bool {
        let topic = self.topic();
        topic.config.remote_storage_enable && !topic.config.compact
    }

    fn tiering_due(&self) -> &Notify {
        match &self.diskless {
            Some(diskless) => &diskless.tiering_due,
            None => self.eviction.tiering_due.get_or_init(Box::default),
        }
    }
}

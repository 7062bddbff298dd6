//! Decides whether appends to a full disk wait for an eviction or are rejected. This module does no
//! I/O.
//!
//! Appends wait while the rounds make *progress*. Not every eviction counts as that: transaction
//! markers are appended even to a full disk, and evicting them would keep producers waiting for ever
//! on a disk that is full of other data. Progress is either of:
//!
//! - The tiered partitions take less space than at any time since the disk became full.
//! - Another [`PROGRESS_BYTES_MIN`] have been uploaded or evicted.
//!
//! After a stall, appends are rejected until the disk has space again. The broker would otherwise
//! alternate between degraded and healthy, and move its partitions each time.

use std::time::Duration;

use tailwater_shards::Instant;

use super::plan::Survey;

/// How long appends wait after the last progress.
pub(super) const STALL_MAX: Duration = Duration::from_secs(10);
/// How long appends wait for the file system to free the last segments that were deleted.
const DELETION_TIME_MAX: Duration = Duration::from_secs(2);
const PROGRESS_BYTES_MIN: u64 = 1 << 20;

/// What earlier rounds have seen.
#[derive(Default)]
pub(super) struct StallDetector {
    was_out_of_space: bool,
    /// The previous round's [`Survey::freeable_bytes`].
    freeable_bytes: u64,
    /// The lowest `freeable_bytes` since the disk became full.
    freeable_bytes_min: u64,
    /// The previous round's [`Survey::uploaded_bytes`].
    uploaded_bytes: u64,
    /// The bytes that were uploaded or evicted since the last progress.
    work_bytes: u64,
    /// The time at which appends stop waiting.
    deadline: Option<Instant>,
}

impl StallDetector {
    /// Records a round's survey. Returns whether appends that find the disk full should wait.
    /// `is_starting` says that the node is about to use the bucket for the first time.
    pub(super) fn expects_eviction(
        &mut self,
        survey: &Survey,
        is_starting: bool,
        now: Instant,
    ) -> bool {
        let freeable_bytes = survey.freeable_bytes();
        let is_out_of_space = survey.is_out_of_space();

        // Uploads that fail in the end are no progress, however many bytes they send.
        self.work_bytes += self.freeable_bytes.saturating_sub(freeable_bytes);
        if !survey.is_bucket_failing {
            self.work_bytes += survey.uploaded_bytes.saturating_sub(self.uploaded_bytes);
        }
        let has_progress =
            freeable_bytes < self.freeable_bytes_min || self.work_bytes >= PROGRESS_BYTES_MIN;

        // A disk that has just become full gets a whole period, unless it needs an upload and the
        // bucket is known to fail.
        let has_become_full = is_out_of_space && !self.was_out_of_space;
        let can_begin =
            survey.evictable_bytes() > 0 || (freeable_bytes > 0 && !survey.is_bucket_failing);
        let is_working = has_progress || (can_begin && (has_become_full || is_starting));
        let has_stalled = self.was_out_of_space && !self.is_waiting(now);
        if is_working && !has_stalled {
            let period = if freeable_bytes > 0 {
                STALL_MAX
            } else {
                DELETION_TIME_MAX
            };
            self.deadline = Some(now + period);
            self.work_bytes = 0;
        }

        if !self.was_out_of_space || freeable_bytes < self.freeable_bytes_min {
            self.freeable_bytes_min = freeable_bytes;
        }
        self.was_out_of_space = is_out_of_space;
        self.freeable_bytes = freeable_bytes;
        self.uploaded_bytes = survey.uploaded_bytes;

        // While there is space, the next round decides. It starts as soon as the disk is full.
        !is_out_of_space || self.is_waiting(now)
    }

    fn is_waiting(&self, now: Instant) -> bool {
        self.deadline.is_some_and(|deadline| now < deadline)
    }
}

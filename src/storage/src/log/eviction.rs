//! The requests with which a broker that is short of disk space overrides a tiered log's local
//! retention and upload schedule.
//!
//! ```text
//!   local log start   evict_below    remote end     upload_below      log end
//!   |   requested     |   evictable  |   requested  |   unuploaded    |
//! ```
//!
//! A request deletes nothing by itself. [`Log::apply_local_retention`] treats the segments below
//! `evict_below` as expired, so an eviction passes the same checks as any other local deletion.
//! Requests are not stored, and a truncation cancels them.

use super::Log;
use super::segments::BoundedSegment;
use crate::ids::Timeline;

/// A local segment whose records are all in the recorded manifest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EvictableSegment {
    /// The offset after the segment's last record.
    pub end_offset: i64,
    /// The segment's size.
    pub bytes: u64,
    /// The time of the last append, in Unix ms.
    pub modified_ms: i64,
}

/// The local segments of a tiered log, by what it takes to free their space.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LocalUsage {
    /// The segments that could be evicted now, oldest first.
    pub evictable: Vec<EvictableSegment>,
    /// The size of the segments that must be uploaded first.
    pub unuploaded_bytes: u64,
    /// The size of the other segments, whose eviction or upload has been requested.
    pub requested_bytes: u64,
}

/// A log's requests. Both offsets are segment boundaries.
#[derive(Debug, Clone, Copy)]
pub(super) struct SpaceRequests {
    /// The timeline (truncation count) in which the requests were made.
    timeline: Timeline,
    pub(super) evict_below: i64,
    pub(super) upload_below: i64,
}

impl Log {
    /// Classifies the local segments.
    #[must_use]
    pub fn local_usage(&self) -> LocalUsage {
        let requests = self.space_requests();
        let leaving_end = requests.evict_below.max(self.local_log_start());
        let evictable_end = self.uploaded_end().min(self.committed_end());

        let mut usage = LocalUsage::default();
        let segments = self.inner.segments.borrow();
        for BoundedSegment { segment, end } in segments.with_ends(self.inner.offsets.end()) {
            if end > leaving_end && end <= evictable_end && segment.closed {
                usage.evictable.push(EvictableSegment {
                    end_offset: end,
                    bytes: segment.len,
                    modified_ms: segment.modified_ms,
                });
            } else if end <= leaving_end.max(requests.upload_below) {
                usage.requested_bytes += segment.len;
            } else {
                usage.unuploaded_bytes += segment.len;
            }
        }
        usage
    }

    /// Lets the uploaded segments below `offset` expire, regardless of the local retention.
    pub fn request_eviction(&self, offset: i64) {
        let mut requests = self.space_requests();
        requests.evict_below = requests.evict_below.max(offset.min(self.uploaded_end()));
        self.set_space_requests(requests);
    }

    /// Makes the segments with records below `offset` due for their upload, and closes the active
    /// segment if it is among them.
    pub fn request_upload(&self, offset: i64) {
        if offset <= self.local_log_start() || self.inner.health.check_writable().is_err() {
            return;
        }

        let next_base = self.inner.segments.borrow().floor(offset - 1).next_base;
        if next_base.is_none() {
            self.close_active();
        }
        let segment_end = next_base.unwrap_or(self.inner.offsets.end());

        let mut requests = self.space_requests();
        requests.upload_below = requests.upload_below.max(segment_end);
        self.set_space_requests(requests);
    }

    /// Returns the offset below which an eviction has been requested, unless it has happened.
    #[must_use]
    pub fn pending_eviction(&self) -> Option<i64> {
        let offset = self.space_requests().evict_below;
        (offset > self.local_log_start()).then_some(offset)
    }

    /// Returns the offset below which an upload has been requested, unless the recorded manifest
    /// reaches it.
    #[must_use]
    pub fn pending_upload(&self) -> Option<i64> {
        let offset = self.space_requests().upload_below;
        (offset > self.uploaded_end()).then_some(offset)
    }

    /// Returns the end of the recorded manifest, or the log start offset if that is higher.
    #[must_use]
    pub fn uploaded_end(&self) -> i64 {
        let remote_end = self.remote().map_or(0, |summary| summary.end_offset);
        remote_end.max(self.log_start())
    }

    /// Returns the size of the segments that a pending eviction covers and that end at or below
    /// `offset`.
    pub(super) fn evicted_bytes_below(&self, offset: i64) -> u64 {
        let upto = offset.min(self.space_requests().evict_below);
        let ends = self.local_log_start() + 1..=upto;
        let segments = self.inner.segments.borrow();
        let all = segments.with_ends(self.inner.offsets.end());
        let evicted = all.filter(|bounded| ends.contains(&bounded.end));
        evicted.map(|bounded| bounded.segment.len).sum()
    }

    pub(super) fn space_requests(&self) -> SpaceRequests {
        let timeline = self.timeline();
        let state = self.inner.remote.get();
        let stored = state.and_then(|state| state.space_requests.get());
        let current = stored.filter(|requests| requests.timeline == timeline);
        current.unwrap_or(SpaceRequests {
            timeline,
            evict_below: 0,
            upload_below: 0,
        })
    }

    fn set_space_requests(&self, requests: SpaceRequests) {
        let state = self.inner.remote.get_or_init(Box::default);
        state.space_requests.set(Some(requests));
    }
}

//! Searches in a partition's remote segments: by offset, in order, and for retention.
//!
//! The partition's *manifest* lists only its newest segments itself. The older ones are listed in
//! *pages*, separate objects for which the manifest has just the offset range and totals. These
//! functions use the totals to download only the pages that they need.

use std::rc::Rc;

use tailwater_storage::TopicPartition;

use crate::{Bucket, Manifest, RemoteError, RemoteSegment};

/// An iterator over a manifest's segments, oldest first, that holds one page at a time.
#[derive(Debug)]
pub struct SegmentCursor {
    bucket: Bucket,
    tp: TopicPartition,
    manifest: Rc<Manifest>,
    /// The offset after the last segment that was returned.
    offset: i64,
    /// The remaining segments of the current page.
    loaded: std::vec::IntoIter<RemoteSegment>,
}

impl SegmentCursor {
    /// Returns the next segment, or `None` after the last.
    ///
    /// # Errors
    /// If a page cannot be loaded. The call can be retried.
    pub async fn next(&mut self) -> Result<Option<RemoteSegment>, RemoteError> {
        if self.loaded.len() == 0 {
            let segments = self
                .bucket
                .page_from(self.tp, &self.manifest, self.offset)
                .await?;
            self.loaded = segments.into_iter();
        }

        let next = self.loaded.next();
        if let Some(segment) = &next {
            self.offset = segment.end_offset;
        }
        Ok(next)
    }
}

impl Bucket {
    /// Returns a cursor over the segments that end after `from_offset`.
    pub fn segments(
        &self,
        tp: TopicPartition,
        manifest: &Rc<Manifest>,
        from_offset: i64,
    ) -> SegmentCursor {
        SegmentCursor {
            bucket: self.clone(),
            tp,
            manifest: manifest.clone(),
            offset: from_offset,
            loaded: Vec::new().into_iter(),
        }
    }

    /// Returns the first segment that ends after `offset`. Loads at most one page.
    pub async fn find_segment(
        &self,
        tp: TopicPartition,
        manifest: &Manifest,
        offset: i64,
    ) -> Result<Option<RemoteSegment>, RemoteError> {
        Ok(self.page_from(tp, manifest, offset).await?.first().copied())
    }

    /// Returns the log start offset that retention calls for. As in Kafka, the oldest segments are
    /// dropped while each is older than `expired_before_ms`, or while their total size is within
    /// `excess_bytes`. Pages that are dropped whole are not loaded.
    pub async fn retention_start(
        &self,
        tp: TopicPartition,
        manifest: &Manifest,
        expired_before_ms: Option<i64>,
        mut excess_bytes: u64,
    ) -> Result<i64, RemoteError> {
        let mut start = manifest.log_start;
        if expired_before_ms.is_none() && excess_bytes == 0 {
            return Ok(start);
        }

        // Moves `start` past a page or a segment if retention allows that, and returns whether it
        // did.
        let mut try_drop = |bytes: u64, newest_ms: i64, end_offset: i64| {
            let is_dropped = expired_before_ms.is_some_and(|limit| newest_ms < limit)
                || bytes.max(1) <= excess_bytes;
            if is_dropped {
                excess_bytes = excess_bytes.saturating_sub(bytes);
                start = start.max(end_offset);
            }
            is_dropped
        };

        for page in &manifest.pages {
            if try_drop(page.bytes, page.newest_ms, page.end_offset) {
                continue;
            }
            // The page cannot be dropped whole, but some of its segments may be.
            for segment in self.load_page(tp, page).await? {
                if !try_drop(segment.bytes, segment.newest_ms, segment.end_offset) {
                    return Ok(start);
                }
            }
        }
        for segment in &manifest.segments {
            if !try_drop(segment.bytes, segment.newest_ms, segment.end_offset) {
                break;
            }
        }
        Ok(start)
    }

    /// Returns the first segment that ends after `offset`, and the segments that follow it in the
    /// same page or manifest.
    async fn page_from(
        &self,
        tp: TopicPartition,
        manifest: &Manifest,
        offset: i64,
    ) -> Result<Vec<RemoteSegment>, RemoteError> {
        let skipped = manifest
            .pages
            .partition_point(|page| page.end_offset <= offset);
        let mut segments = match manifest.pages.get(skipped) {
            Some(page) => self.load_page(tp, page).await?,
            None => manifest.segments.clone(),
        };
        segments.retain(|segment| segment.end_offset > offset);
        Ok(segments)
    }
}

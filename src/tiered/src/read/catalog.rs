//! Maps an offset or a timestamp to a byte range of a remote segment, and downloads such ranges as
//! *blocks* of whole batches.
//!
//! A partition's *manifest* lists its newest segments, and references *pages* that list the older
//! ones. The search goes from the manifest through a page to a segment ([`Catalog::find_segment`]),
//! and then through the segment's index to a [`BlockLocation`]. Manifests, pages and indexes are
//! cached.

use std::ops::Range;
use std::rc::Rc;

use bytes::Bytes;
use tailwater_record::BatchHeader;
use tailwater_storage::{AbortedTransaction, TopicPartition};

use super::RemoteLog;
use super::block::{Block, BlockError};
use super::object_cache::ObjectCache;
use crate::{Bucket, Manifest, PageRef, RemoteError, RemoteSegment, SegmentIndex};

/// The location of a block. It starts and ends at index entries, so its offsets are known before it
/// is downloaded.
pub(super) struct BlockLocation {
    segment: RemoteSegment,
    positions: Range<u64>,
    pub(super) offsets: Range<i64>,
    aborted: Vec<AbortedTransaction>,
}

impl BlockLocation {
    /// Locates the block that contains `offset`, which is in `segment`. It has at most `bytes_max`
    /// bytes and does not extend past the offset `upto`, as far as the index entries allow.
    pub(super) fn new(
        segment: RemoteSegment,
        index: &SegmentIndex,
        offset: i64,
        upto: i64,
        bytes_max: usize,
    ) -> Self {
        // The block starts at the last index entry at or before `offset`.
        let entries = &index.entries;
        let (before, after) =
            entries.split_at(entries.partition_point(|entry| entry.offset <= offset));
        let (start_offset, start) = match before.last() {
            Some(entry) => (entry.offset, entry.position),
            None => (segment.base_offset, 0),
        };

        // It ends at one of the later entries: the last that fits in `bytes_max`, or the first that
        // reaches `upto`, whichever comes first. An index past the last entry stands for the end of
        // the segment.
        let end_max = start + bytes_max as u64;
        let last_fitting = if segment.bytes <= end_max {
            after.len()
        } else {
            after
                .partition_point(|entry| entry.position <= end_max)
                .saturating_sub(1)
        };
        let first_sufficient = after.partition_point(|entry| entry.offset < upto);
        let (end_offset, end) = match after.get(last_fitting.min(first_sufficient)) {
            Some(entry) => (entry.offset, entry.position),
            None => (segment.end_offset, segment.bytes),
        };

        let aborted = index.aborted.iter().copied();
        let aborted = aborted.filter(|aborted| {
            aborted.first_offset < end_offset && aborted.last_offset >= start_offset
        });
        Self {
            segment,
            positions: start..end,
            offsets: start_offset..end_offset.min(upto),
            aborted: aborted.collect(),
        }
    }

    pub(super) fn bytes(&self) -> usize {
        (self.positions.end - self.positions.start) as usize
    }
}

/// The key of a cached manifest. It changes whenever the log learns of a new manifest or finds the
/// cached one stale.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct ManifestKey {
    log_id: u64,
    /// The number of the last manifest that the log has seen.
    known_number: u64,
    reloads: u64,
}

/// The bucket, with caches of the objects that describe segments.
pub(super) struct Catalog {
    pub(super) bucket: Bucket,
    manifests: ObjectCache<ManifestKey, Manifest>,
    pages: ObjectCache<(TopicPartition, PageRef), Vec<RemoteSegment>>,
    indexes: ObjectCache<(TopicPartition, RemoteSegment), SegmentIndex>,
}

impl Catalog {
    pub(super) fn new(bucket: Bucket, bytes_max: usize) -> Self {
        Self {
            bucket,
            manifests: ObjectCache::new(bytes_max / 4, |manifest| {
                size_of_val(&manifest.pages[..])
                    + size_of_val(&manifest.segments[..])
                    + size_of_val(&manifest.epochs[..])
                    + size_of_val(&manifest.aborted[..])
            }),
            pages: ObjectCache::new(bytes_max / 4, |page| size_of_val(&page[..])),
            indexes: ObjectCache::new(bytes_max / 2, |index| {
                size_of_val(&index.entries[..]) + size_of_val(&index.aborted[..])
            }),
        }
    }

    /// Returns a log's manifest. It is loaded by number if the log knows the latest number, which
    /// saves a listing.
    async fn manifest(&self, log: &RemoteLog) -> Result<Rc<Manifest>, RemoteError> {
        let bucket = self.bucket.clone();
        let tp = log.tp;
        let state = log.owner.state();
        let is_latest = state.is_latest && log.stale_manifest.get() != Some(state.manifest);
        let load = async move {
            if is_latest {
                return bucket.load_manifest_number(tp, state.manifest).await;
            }
            let latest = bucket.load_manifest(tp).await?;
            latest.ok_or_else(|| RemoteError::Missing {
                object: format!("manifest of {tp}"),
            })
        };

        let key = ManifestKey {
            log_id: log.id,
            known_number: state.manifest,
            reloads: log.reloads.get(),
        };
        self.manifests.get(key, load).await
    }

    /// Returns the segment that contains `offset`.
    pub(super) async fn segment_at(
        &self,
        log: &RemoteLog,
        offset: i64,
    ) -> Result<RemoteSegment, RemoteError> {
        // With the lowest timestamp, only the offset decides.
        let found = self.find_segment(log, offset..offset + 1, i64::MIN).await?;
        found.ok_or_else(|| missing_offset(log, offset))
    }

    /// Returns the first segment that overlaps `offsets` and has a timestamp of at least
    /// `timestamp`. Fails if the manifest does not cover `offsets`, because a reader would
    /// otherwise skip records.
    pub(super) async fn find_segment(
        &self,
        log: &RemoteLog,
        offsets: Range<i64>,
        timestamp: i64,
    ) -> Result<Option<RemoteSegment>, RemoteError> {
        let manifest = self.manifest(log).await?;
        if offsets.start < manifest.log_start {
            return Err(missing_offset(log, offsets.start));
        }
        if offsets.end > manifest.end_offset().min(log.owner.state().end_offset) {
            return Err(missing_offset(log, offsets.end - 1));
        }

        let matches = |base, end, max_timestamp| {
            base < offsets.end && end > offsets.start && max_timestamp >= timestamp
        };
        let find = |segments: &[RemoteSegment]| {
            segments.iter().copied().find(|segment| {
                matches(
                    segment.base_offset,
                    segment.end_offset,
                    segment.max_timestamp,
                )
            })
        };

        // A page's totals only say that it may have a match, so continue with the next page if it
        // has none.
        for &page in &manifest.pages {
            if matches(page.base_offset, page.end_offset, page.max_timestamp) {
                let bucket = self.bucket.clone();
                let tp = log.tp;
                let load = async move { bucket.load_page(tp, &page).await.map(Rc::new) };
                if let Some(segment) = find(&self.pages.get((tp, page), load).await?) {
                    return Ok(Some(segment));
                }
            }
        }
        Ok(find(&manifest.segments))
    }

    pub(super) fn has_index(&self, tp: TopicPartition, segment: RemoteSegment) -> bool {
        self.indexes.contains((tp, segment))
    }

    pub(super) async fn index(
        &self,
        tp: TopicPartition,
        segment: RemoteSegment,
    ) -> Result<Rc<SegmentIndex>, RemoteError> {
        let bucket = self.bucket.clone();
        let load = async move { bucket.load_index(tp, &segment).await.map(Rc::new) };
        self.indexes.get((tp, segment), load).await
    }

    /// Loads a block, and checks that it belongs to the log's history. `head` is the part of the
    /// segment's start that has been downloaded already.
    pub(super) async fn load_block(
        &self,
        log: &RemoteLog,
        location: BlockLocation,
        head: Bytes,
    ) -> Result<Block, RemoteError> {
        let BlockLocation {
            segment,
            positions,
            offsets,
            mut aborted,
        } = location;

        // Add the transactions that were aborted after the segment's upload, which only the
        // manifest has.
        for late in &self.manifest(log).await?.aborted {
            let overlaps = late.first_offset < offsets.end && late.last_offset >= offsets.start;
            if overlaps
                && !aborted
                    .iter()
                    .any(|known| known.first_offset == late.first_offset)
            {
                aborted.push(*late);
            }
        }

        let data = if positions.end <= head.len() as u64 {
            head.slice(positions.start as usize..positions.end as usize)
        } else {
            self.bucket.read_range(log.tp, &segment, positions).await?
        };

        // A batch with another leader epoch than the local log expects is from a different history.
        let check = |header: &BatchHeader| {
            let offset = header.last_offset();
            let epoch = header.partition_leader_epoch;
            match log.owner.epoch_at(offset) {
                Some(expected) if expected != epoch && offsets.contains(&offset) => {
                    Err(BlockError::WrongEpoch {
                        offset,
                        epoch,
                        expected,
                    })
                }
                _ => Ok(()),
            }
        };
        let block = Block::parse(data, aborted, check).await;
        block.map_err(|error| RemoteError::Corrupt {
            object: format!("segment {} of {}", segment.base_offset, log.tp),
            detail: error.to_string(),
        })
    }
}

fn missing_offset(log: &RemoteLog, offset: i64) -> RemoteError {
    RemoteError::Missing {
        object: format!("segment with offset {offset} of {}", log.tp),
    }
}

//! Searches of the records in tiered storage by timestamp, for ListOffsets and consumer lag.
//!
//! A search narrows down in three steps. The partition's *manifest* (its list of segments) has each
//! segment's largest timestamp, the segment's index gives a position, and a [`BatchScan`] downloads
//! *blocks* of whole batches from there. The blocks are small and bypass the consumers' cache, so
//! that a search neither waits for consumers nor evicts their data.

use std::ops::Range;

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use tailwater_record::{BatchHeader, Limits, Workspace, first_at_or_after};
use tailwater_shards::sync::Permit;
use tailwater_shards::{YieldBudget, offload};
use tailwater_storage::TimestampHit;

use super::block::Block;
use super::catalog::BlockLocation;
use super::{RemoteLog, RemoteReader};
use crate::RemoteError;

/// A running search. It fails if a download fails. The caller limits its time by dropping it.
type Lookup<'a, T> = LocalBoxFuture<'a, Result<Option<T>, RemoteError>>;

impl RemoteReader {
    /// Returns the first record in `offsets` whose timestamp is at least `timestamp`, in Unix ms.
    pub fn offset_for_timestamp<'a>(
        &'a self,
        log: &'a RemoteLog,
        offsets: Range<i64>,
        timestamp: i64,
    ) -> Lookup<'a, TimestampHit> {
        self.look_up(log, async move || {
            self.find_record(log, offsets.clone(), timestamp).await
        })
    }

    /// Returns the first record with the largest timestamp in `offsets`. No timestamp exceeds
    /// `bound`.
    pub fn max_timestamp<'a>(
        &'a self,
        log: &'a RemoteLog,
        offsets: Range<i64>,
        bound: i64,
    ) -> Lookup<'a, TimestampHit> {
        self.look_up(log, async move || {
            if let Some(hit) = self.find_record(log, offsets.clone(), bound).await? {
                return Ok(Some(hit));
            }
            // No record has the timestamp `bound`, because that record has been deleted or is not
            // in `offsets`. Find the largest timestamp that remains.
            let largest = self.largest_timestamp(log, offsets.clone()).await?;
            self.find_record(log, offsets.clone(), largest).await
        })
    }

    /// Returns the header of the first batch in `offsets` that is not a transaction marker.
    pub fn first_data_batch<'a>(
        &'a self,
        log: &'a RemoteLog,
        offsets: Range<i64>,
    ) -> Lookup<'a, BatchHeader> {
        self.look_up(log, async move || {
            let mut scan = BatchScan::new(self, log, offsets.clone());
            while let Some((header, _)) = scan.next(i64::MIN).await? {
                if !header.attributes.is_control() {
                    return Ok(Some(header));
                }
            }
            Ok(None)
        })
    }

    /// Runs a search within the shard's limit on lookups, and repeats it if the manifest was stale.
    fn look_up<'a, T: 'a>(
        &'a self,
        log: &'a RemoteLog,
        search: impl AsyncFn() -> Result<Option<T>, RemoteError> + 'a,
    ) -> Lookup<'a, T> {
        Box::pin(async move {
            let _permit = self.lookups.acquire(1).await;
            log.retry_if_stale(search).await
        })
    }

    /// Finds the first record in `offsets` whose timestamp is at least `timestamp`.
    async fn find_record(
        &self,
        log: &RemoteLog,
        offsets: Range<i64>,
        timestamp: i64,
    ) -> Result<Option<TimestampHit>, RemoteError> {
        let from = offsets.start;
        let mut scan = BatchScan::new(self, log, offsets);
        while let Some((header, slices)) = scan.next(timestamp).await? {
            // The batch may have to be decompressed, so search it off the shard.
            let search = move || {
                let limits = Limits::default();
                let workspace = &mut Workspace::default();
                first_at_or_after(
                    &slices.concat(),
                    &header,
                    timestamp,
                    from,
                    &limits,
                    workspace,
                )
            };
            let found = offload(search)
                .await
                .map_err(|error| RemoteError::Corrupt {
                    object: format!("batch at offset {} of {}", header.base_offset, log.tp),
                    detail: error.to_string(),
                })?;

            if let Some(found) = found {
                let leader_epoch = header.partition_leader_epoch;
                return Ok(Some(TimestampHit {
                    offset: found.offset,
                    timestamp: found.timestamp,
                    leader_epoch,
                }));
            }
        }
        Ok(None)
    }

    /// Returns the largest timestamp in `offsets`, or 0. Only the segments that are partly outside
    /// `offsets` are scanned, because the manifest has the largest timestamp of a whole segment.
    async fn largest_timestamp(
        &self,
        log: &RemoteLog,
        mut offsets: Range<i64>,
    ) -> Result<i64, RemoteError> {
        let mut largest = 0;
        let mut work = YieldBudget::default();
        while !offsets.is_empty()
            && let Some(segment) = self
                .catalog
                .find_segment(log, offsets.clone(), largest)
                .await?
        {
            if offsets.start <= segment.base_offset && segment.end_offset <= offsets.end {
                largest = segment.max_timestamp;
            } else {
                let mut scan = BatchScan::new(
                    self,
                    log,
                    offsets.start..offsets.end.min(segment.end_offset),
                );
                while let Some((header, slices)) = scan.next(largest).await? {
                    largest = largest.max(largest_from(header, slices, offsets.start).await);
                }
            }
            offsets.start = segment.end_offset;
            work.spend(8).await;
        }
        Ok(largest)
    }
}

/// Returns the largest timestamp of a batch's records from offset `from` on, or 0.
async fn largest_from(header: BatchHeader, slices: Vec<Bytes>, from: i64) -> i64 {
    if header.record_count == 0 {
        return 0;
    }
    if header.base_offset >= from {
        return header.max_timestamp;
    }

    // The batch begins before `from`, which only happens at the log start offset, so its header's
    // timestamp may belong to a deleted record. Do a binary search for the highest timestamp that a
    // record from `from` on still reaches.
    offload(move || {
        let batch = slices.concat();
        let workspace = &mut Workspace::default();
        let mut low = 0;
        let mut high = header.max_timestamp;
        while low < high {
            let middle = high - (high - low) / 2;
            match first_at_or_after(&batch, &header, middle, from, &Limits::default(), workspace) {
                Ok(Some(found)) => low = found.timestamp,
                _ => high = middle - 1,
            }
        }
        low
    })
    .await
}

/// A cursor over the batches of an offset range. Most scans end in their first block, so blocks
/// start small and double.
struct BatchScan<'a> {
    reader: &'a RemoteReader,
    log: &'a RemoteLog,
    /// The offsets after the current block.
    offsets: Range<i64>,
    /// The current block and the indexes of its remaining batches.
    block: Option<(Block, Range<usize>)>,
    /// The size of the next block.
    block_bytes: usize,
    /// Held once the blocks grow.
    long_scan: Option<Permit>,
    work: YieldBudget,
}

impl<'a> BatchScan<'a> {
    fn new(reader: &'a RemoteReader, log: &'a RemoteLog, offsets: Range<i64>) -> Self {
        Self {
            reader,
            log,
            offsets,
            block: None,
            block_bytes: reader.block_bytes_max / 16,
            long_scan: None,
            work: YieldBudget::default(),
        }
    }

    /// Returns the next batch with a timestamp of at least `timestamp`.
    async fn next(
        &mut self,
        timestamp: i64,
    ) -> Result<Option<(BatchHeader, Vec<Bytes>)>, RemoteError> {
        loop {
            while let Some((block, batches)) = &mut self.block
                && let Some(batch) = batches.next()
            {
                self.work.spend(1).await;
                let header = block.header(batch);
                if header.max_timestamp >= timestamp {
                    return Ok(Some((header, block.batch(batch))));
                }
            }

            // The block is exhausted, so load the next.
            if self.block.take().is_some() {
                self.grow_blocks();
            }
            if self.offsets.is_empty() || !Box::pin(self.load_next_block(timestamp)).await? {
                return Ok(None);
            }
        }
    }

    /// Doubles the block size, unless too many other scans on the shard are using large blocks.
    fn grow_blocks(&mut self) {
        if self.long_scan.is_none() {
            self.long_scan = self.reader.long_scans.try_acquire(1);
        }
        if self.long_scan.is_some() {
            self.block_bytes = self.reader.block_bytes_max.min(self.block_bytes * 2);
        }
    }

    /// Loads the next block that may have a timestamp of at least `timestamp`. Returns false if
    /// there is none.
    async fn load_next_block(&mut self, timestamp: i64) -> Result<bool, RemoteError> {
        let catalog = &self.reader.catalog;
        let offsets = self.offsets.clone();
        let Some(segment) = catalog
            .find_segment(self.log, offsets.clone(), timestamp)
            .await?
        else {
            return Ok(false);
        };

        // Start at the last index entry before which all timestamps are too low.
        let index = catalog.index(self.log.tp, segment).await?;
        let earlier = index
            .entries
            .partition_point(|entry| entry.max_timestamp_before < timestamp);
        let first = index.entries[..earlier]
            .last()
            .map_or(segment.base_offset, |entry| entry.offset);
        let from = first.max(offsets.start);
        if from >= offsets.end {
            return Ok(false);
        }

        let location = BlockLocation::new(segment, &index, from, offsets.end, self.block_bytes);
        self.offsets.start = location.offsets.end;
        let block = catalog.load_block(self.log, location, Bytes::new()).await?;
        let batches = block.batches_in(from..self.offsets.start);
        self.block = Some((block, batches));
        Ok(true)
    }
}

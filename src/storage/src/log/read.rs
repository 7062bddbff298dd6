//! The read path: recent extents come from memory, evicted extents from the WAL, and older data
//! from segment files.
//!
//! [`Log::read`] repeats two steps until it reaches a limit: it looks up the [`ReadSource`] of the
//! next offset, and takes as many batches from that source as it may. [`Log::try_read`] is the
//! synchronous path for data in memory.
//!
//! An *extent* is a run of the log's record batches in the write-ahead log (WAL), and the log's
//! *tail* is its list of recent extents. An *external* extent is a large append that was written
//! directly to its segment file. The WAL holds only its batch headers and its last block.
//!
//! While a read waits for the disk, an extent can *move*: it is copied to its segment or to a newer
//! WAL file, truncated or deleted. Every disk read is therefore followed by a check that its source
//! is still valid. A truncation shows in the log's *timeline*, a counter that it increases.
//!
//! Reads return slices that together form whole batches. No records are copied, except that a log's
//! last external extent is joined from its segment and the WAL.
//!
//! The `mutant::` calls inject deliberate bugs, which only the simulator's self-test enables.

use super::scrub::CheckRequest;
use super::segments::Floor;
use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use tailwater_record::{batches, crc_is_valid_in_steps};
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::{IoClass, yield_now};

use super::txn_index::{self, AbortedLookup};
use super::{AbortedTransaction, Log, Read, WalExtent, cold};
use crate::bypass::ROUND_BYTES_MAX;
use crate::error::{Corrupt, ReadError};
use crate::segment::cache::{Key, Lookup};
use crate::segment::{Lease, SegmentName, aborted_path};
use crate::wal::file::usize_of;
use crate::wal::listener::WalPosition;

/// Offset and size limits of a read.
pub(super) struct ReadLimits {
    /// Exclusive upper bound. A batch that contains this offset or a higher one is not returned.
    pub(super) upto: i64,
    pub(super) max_bytes: usize,
    /// The size up to which the first batch may exceed `max_bytes`.
    pub(super) first_batch_bytes_max: usize,
    /// Whether data from segment files stays out of the read cache.
    pub(super) is_uncached: bool,
}

impl ReadLimits {
    /// Returns whether a batch of `len` bytes that ends at offset `end` may be added to `read`,
    /// after `pending_bytes` that are not in it yet. Records the size of a first batch that is too
    /// large.
    pub(super) fn admit(
        &self,
        read: &mut Read,
        pending_bytes: usize,
        end: i64,
        len: usize,
    ) -> bool {
        if end > self.upto {
            return false;
        }
        let bytes = read.bytes + pending_bytes;
        let fits = len <= self.bytes_left(bytes);
        if !fits && bytes == 0 {
            read.oversized_batch_bytes = len;
        }
        fits
    }

    /// Returns the size of the largest batch that may follow `bytes`.
    fn bytes_left(&self, bytes: usize) -> usize {
        match bytes {
            0 => self.max_bytes.max(self.first_batch_bytes_max),
            _ => self.max_bytes.saturating_sub(bytes),
        }
    }
}

/// Location of the data for an offset.
pub(super) enum ReadSource {
    /// An extent of the tail, and its records in memory.
    Memory(WalExtent, Bytes),
    /// An extent of the tail whose records were evicted from memory.
    Wal(WalExtent),
    Segment(SegmentSource),
    /// Compaction has removed all records up to this offset.
    Gap(i64),
    /// The log has no data at or after the offset.
    Nowhere,
}

/// The durable part of a segment file, up to where the log's tail (batches read from memory or the
/// WAL) begins.
#[derive(Debug, Clone)]
pub(super) struct SegmentSource {
    pub(super) name: SegmentName,
    /// Prevents deletion of the file.
    pub(super) _lease: Lease,
    /// Base offset of the next segment, if compaction may have left a gap before it.
    pub(super) next: Option<i64>,
    /// Exclusive upper bound of the file positions to read.
    pub(super) limit: u64,
    /// Length of the segment, if it is complete.
    pub(super) complete_len: Option<u64>,
}

impl Log {
    /// Reads whole batches, starting with the one that contains `from` and ending below `upto`, up
    /// to `max_bytes`. The first batch may exceed that, up to `first_batch_bytes_max` bytes. A
    /// still larger one is not loaded, and its size is returned in [`Read::oversized_batch_bytes`].
    ///
    /// # Errors
    /// Fails if `from` is out of range, the data is corrupt, the log is dropped or truncated during
    /// the read, or I/O fails.
    pub fn read(
        &self,
        from: i64,
        upto: i64,
        max_bytes: usize,
        first_batch_bytes_max: usize,
    ) -> LocalBoxFuture<'_, Result<Read, ReadError>> {
        let limits = ReadLimits {
            upto,
            max_bytes,
            first_batch_bytes_max,
            is_uncached: false,
        };
        self.read_within(from, limits)
    }

    /// Reads like [`Self::read`], at least one batch, without evicting consumers' data from the
    /// read cache.
    ///
    /// # Errors
    /// Fails like [`Self::read`].
    pub fn read_uncached(
        &self,
        from: i64,
        upto: i64,
        max_bytes: usize,
    ) -> LocalBoxFuture<'_, Result<Read, ReadError>> {
        let limits = ReadLimits {
            upto,
            max_bytes,
            first_batch_bytes_max: usize::MAX,
            is_uncached: true,
        };
        self.read_within(from, limits)
    }

    /// Reads from the offset `from` within `limits`, continuing across sources.
    fn read_within(
        &self,
        from: i64,
        mut limits: ReadLimits,
    ) -> LocalBoxFuture<'_, Result<Read, ReadError>> {
        Box::pin(async move {
            limits.upto = limits.upto.min(self.inner.readable());
            let upto = limits.upto;
            let mut read = Read::default();
            let mut at = from;
            let timeline = self.timeline();
            self.check_range(from)?;

            while at < upto && limits.bytes_left(read.bytes) > 0 {
                let step_start = at;
                self.check_timeline(timeline)?;
                if read.bytes == 0 {
                    // The offset may have been deleted during the disk read. Report that as out of
                    // range, not as an empty result.
                    self.check_range(from)?;
                }

                // Read from the source of the next offset. `Ok(false)` means that a limit was
                // reached.
                let step = match self.source(at) {
                    ReadSource::Memory(extent, mem) => {
                        self.read_batches(&mut read, &mut at, &extent, &mem, &limits)
                    }
                    ReadSource::Wal(extent) => {
                        // Do not load a huge batch only to reject it.
                        if is_single_huge_batch(&extent)
                            && !limits.admit(&mut read, 0, extent.span.end, extent.len as usize)
                        {
                            break;
                        }
                        match self.read_extent(&extent).await {
                            Ok(Some(mem)) => {
                                self.read_batches(&mut read, &mut at, &extent, &mem, &limits)
                            }
                            // The extent has moved. Look it up again.
                            Ok(None) => continue,
                            Err(error) => Err(error),
                        }
                    }
                    ReadSource::Gap(next) => {
                        at = next;
                        continue;
                    }
                    ReadSource::Segment(source) => {
                        Box::pin(cold::read_segment(
                            self, &mut read, &mut at, source, &limits,
                        ))
                        .await
                    }
                    ReadSource::Nowhere => break,
                };

                self.check_timeline(timeline)?;

                // Continue only if no limit was reached, and the offset has advanced.
                match step {
                    Ok(true) if at > step_start => {}
                    Ok(_) => break,
                    Err(error) => {
                        // Report concurrently deleted data as out of range, not as corrupt.
                        self.check_range(from)?;

                        // Have the background check find out whether the log is damaged.
                        self.request_check(CheckRequest::Records(at..at + 1));
                        // Return the batches before the failure. The next read will report the
                        // error.
                        if read.bytes > 0 {
                            break;
                        }
                        return Err(error);
                    }
                }
            }

            read.next = at;
            Ok(read)
        })
    }

    /// Reads like [`Self::read`], but only from memory. Returns `None` if a disk read is needed.
    #[must_use]
    pub fn try_read(
        &self,
        from: i64,
        upto: i64,
        max_bytes: usize,
        first_batch_bytes_max: usize,
    ) -> Option<Result<Read, ReadError>> {
        if let Err(error) = self.check_range(from) {
            return Some(Err(error));
        }

        let upto = upto.min(self.inner.readable());
        let limits = ReadLimits {
            upto,
            max_bytes,
            first_batch_bytes_max,
            is_uncached: false,
        };
        let mut read = Read::default();
        let mut at = from;
        let found = |read: Read, next: i64| Some(Ok(Read { next, ..read }));
        if at >= upto {
            return found(read, at);
        }

        // Take consecutive extents from the tail for as long as they are in memory.
        let tail = self.inner.tail.borrow();
        if tail.first_offset().is_none_or(|first| first > from) {
            return None;
        }
        for extent in tail.from(from) {
            let Some(mem) = &extent.mem else { break };
            match self.read_batches(&mut read, &mut at, extent, mem, &limits) {
                Ok(true) => {}
                Ok(false) => return found(read, at),
                Err(error) => return Some(Err(error)),
            }
            if at >= upto {
                return found(read, at);
            }
        }

        // Return a partial result if memory had any data. Otherwise the caller must read from disk.
        if read.bytes > 0 {
            found(read, at)
        } else {
            None
        }
    }

    /// Reads like [`Self::read`], and also returns the aborted transactions that overlap the
    /// returned batches.
    ///
    /// # Errors
    /// Fails like [`Self::read`], or if a transaction index file is corrupt or unreadable.
    pub async fn read_committed(
        &self,
        from: i64,
        upto: i64,
        max_bytes: usize,
        first_batch_bytes_max: usize,
    ) -> Result<(Read, Vec<AbortedTransaction>), ReadError> {
        let timeline = self.timeline();
        loop {
            let removals = self.inner.txn_index.removals();
            let read = self
                .read(from, upto, max_bytes, first_batch_bytes_max)
                .await?;
            let aborted = self.aborted(from, read.next).await?;
            self.check_timeline(timeline)?;
            // Retry if records were deleted concurrently: their aborted transaction entries may
            // have been deleted with them.
            if self.inner.txn_index.removals() == removals {
                return Ok((read, aborted));
            }
        }
    }

    /// Returns the aborted transactions that overlap `from..upto`, or `None` if an index file would
    /// have to be read.
    pub fn try_aborted(&self, from: i64, upto: i64) -> Option<Vec<AbortedTransaction>> {
        if self.inner.txn_index.is_empty() {
            return Some(Vec::new());
        }
        let found = self.find_aborted(from, upto);
        found.filed.is_empty().then_some(found.listed)
    }

    /// Returns the aborted transactions that overlap `from..upto`.
    ///
    /// # Errors
    /// Fails if a transaction index file is corrupt or unreadable.
    pub fn aborted(
        &self,
        from: i64,
        upto: i64,
    ) -> LocalBoxFuture<'_, Result<Vec<AbortedTransaction>, ReadError>> {
        Box::pin(async move {
            let AbortedLookup { mut listed, filed } = self.find_aborted(from, upto);

            // Add the transactions from the index files, which go through the read cache.
            for name in filed {
                let shared = self.shared().map_err(|_| ReadError::Dropped)?;
                let key = Key::Aborted(self.inner.tp, name);

                // A length of 0 accepts a cached value of any size.
                let entries = match shared.cache.bytes(key, 0) {
                    Some(entries) => entries,
                    None => {
                        let path = aborted_path(&shared.config.data_dir, self.inner.tp, name);
                        let read = txn_index::read(&path, name.base).await;
                        // The segment may have been deleted during the read.
                        if read.is_err() && !self.has_segment(name) {
                            continue;
                        }
                        let read = read
                            .inspect_err(|_| self.request_check(CheckRequest::Records(from..upto)));
                        shared.cache.keep_bytes(key, read?)
                    }
                };

                let txns = txn_index::entries_of(&entries);
                listed.extend(txns.filter(|txn| txn.overlaps(from, upto)));
            }
            Ok(listed)
        })
    }

    fn find_aborted(&self, from: i64, upto: i64) -> AbortedLookup {
        let segments = self.inner.segments.borrow();
        self.inner.txn_index.lookup(from, upto, &segments)
    }

    /// Checks that the log is readable, and that `from` is within its local range.
    fn check_range(&self, from: i64) -> Result<(), ReadError> {
        self.inner.health.check_readable()?;
        let log_start = self.inner.offsets.start();
        let end = self.inner.offsets.end();
        if from < log_start || from > end {
            return Err(ReadError::OffsetOutOfRange {
                offset: from,
                log_start,
                end,
            });
        }

        // With tiered storage, older records may exist only remotely.
        if from < self.offloaded_end() {
            return Err(ReadError::NotLocal);
        }
        Ok(())
    }

    /// Returns where the batch with the offset `at` can be read now. The tail takes precedence over
    /// the segments.
    pub(super) fn source(&self, at: i64) -> ReadSource {
        let tail = self.inner.tail.borrow();
        if let Some(extent) = tail.at(at) {
            return match self.records_in_memory(extent) {
                Some(mem) => ReadSource::Memory(extent.clone(), mem),
                None => ReadSource::Wal(extent.clone()),
            };
        }

        let at = mutant::mutate(Mutant::ReadStuckAtRoll, at, |at| at - 1);
        let segments = self.inner.segments.borrow();
        let Floor { segment, next_base } = segments.floor(at);

        // A read may skip missing offsets only in a compacted log. In any other log they indicate
        // lost data.
        let next = if self.inner.cleaner.has_gaps() {
            next_base
        } else {
            None
        };
        let Some(segment) = segment else {
            // Do not skip a segment that local retention has deleted during a read.
            return match next {
                Some(next) if at >= self.offloaded_end() => ReadSource::Gap(next),
                _ => ReadSource::Nowhere,
            };
        };

        // Read the file only as far as it is durable, and stop where the tail takes over. Also stop
        // before a large append that is in the file already, but whose WAL entry is not durable
        // yet.
        let tail_position = match tail.front() {
            Some(extent) if extent.span.segment_base == segment.base => extent.span.position,
            _ => segment.len,
        };
        let mut limit = tail_position.min(segment.durable_len);
        if let Some(queue) = self.inner.bypass.get()
            && let Some(position) = queue.uncommitted_position(segment.base)
        {
            limit = limit.min(position);
        }

        ReadSource::Segment(SegmentSource {
            name: segment.name(),
            _lease: segment.lease.clone(),
            next,
            limit,
            complete_len: segment.is_complete().then_some(segment.len),
        })
    }

    /// Adds the batches of an extent from offset `at` to `read`, and advances `at` past them. `mem`
    /// holds the extent's records. Returns `false` if one of the `limits` was reached.
    fn read_batches(
        &self,
        read: &mut Read,
        at: &mut i64,
        extent: &WalExtent,
        mem: &Bytes,
        limits: &ReadLimits,
    ) -> Result<bool, ReadError> {
        // Take the whole extent without parsing it if all of it is wanted and fits. This check does
        // not allow for an oversized first batch, because an extent can hold several batches.
        let fits = extent.span.end <= limits.upto && read.bytes + mem.len() <= limits.max_bytes;
        if extent.span.base >= *at && fits {
            read.push(mem.clone());
            *at = extent.span.end;
            return Ok(true);
        }

        // Otherwise find the byte range of the wanted batches.
        let mut begin = None;
        let mut end = 0;
        let mut taken_bytes = 0;
        let mut is_within_limits = true;
        for batch in batches(mem) {
            let Ok(batch) = batch else {
                return Err(self.corrupt_extent(extent, "invalid record batch header"));
            };
            if batch.header.next_offset() <= *at {
                continue;
            }
            if !limits.admit(
                read,
                taken_bytes,
                batch.header.next_offset(),
                batch.range.len(),
            ) {
                is_within_limits = false;
                break;
            }
            begin.get_or_insert(batch.range.start);
            end = batch.range.end;
            taken_bytes += batch.range.len();
            *at = batch.header.next_offset();
        }

        if let Some(begin) = begin {
            read.push(mem.slice(begin..end));
        }
        Ok(is_within_limits)
    }

    /// Takes the log offline because an extent is corrupt in the WAL, and returns the error.
    pub(super) fn corrupt_extent(&self, extent: &WalExtent, what: &str) -> ReadError {
        let corruption = Corrupt {
            file: extent.location.file.path.clone(),
            position: extent.location.position,
            what: what.to_owned(),
        };
        self.take_offline(corruption.clone());
        ReadError::Corrupt(corruption)
    }

    /// Reads an extent (a run of record batches) from its WAL file. Returns `None` if the extent
    /// was flushed or copied elsewhere during the read, in which case the caller must look it up
    /// again.
    pub(crate) async fn read_extent(&self, extent: &WalExtent) -> Result<Option<Bytes>, ReadError> {
        let shared = self.shared().map_err(|_| ReadError::Dropped)?;
        let key = Key::WalExtent(self.inner.tp, extent.span.timeline, extent.span.base);
        let len = extent.len as usize;

        // An extent can be as large as a batch, so concurrent readers share one read.
        let _loading = match shared.cache.bytes_or_load(key, len).await {
            // A truncation may have shortened the extent since it was cached.
            Lookup::Cached(bytes) => return Ok(Some(bytes.slice(..len))),
            Lookup::MustLoad(guard) => guard,
        };

        let read = if extent.is_external() {
            Box::pin(self.read_external(&shared, extent)).await?
        } else {
            self.read_from_wal(extent).await?
        };

        let Some(bytes) = read else { return Ok(None) };

        // Validate the bytes, unless `read_external` has done so.
        if !extent.is_external() && !extent_is_valid(&bytes, extent, self).await {
            // Validation yields, and a truncation in the meantime changes the expected epochs.
            // Invalid bytes therefore prove corruption only if the extent is still in place.
            if self.has_moved(extent)? {
                return Ok(None);
            }
            return Err(self.corrupt_extent(
                extent,
                "WAL extent does not contain the expected record batches",
            ));
        }

        Ok(Some(shared.cache.keep_bytes(key, bytes)))
    }

    /// Reads the bytes at an extent's location, without validating them. Returns `None` if the
    /// extent has moved meanwhile.
    pub(super) async fn read_from_wal(
        &self,
        extent: &WalExtent,
    ) -> Result<Option<Bytes>, ReadError> {
        let WalPosition { file, position } = &extent.location;
        let len = usize_of(extent.wal_bytes());
        let result = file.read(IoClass::TailRead, *position, len).await;

        // A WAL file is reused only after all its record batches have moved elsewhere. If this
        // extent's location is unchanged, the file was not reused and the bytes just read are
        // valid.
        if self.has_moved(extent)? {
            return Ok(None);
        }
        result
            .map(Some)
            .map_err(|error| ReadError::io(&file.path, &error))
    }

    /// Returns whether an extent was flushed, relocated, truncated or deleted. Fails if it was, and
    /// the log is now dropped or offline.
    pub(super) fn has_moved(&self, extent: &WalExtent) -> Result<bool, ReadError> {
        let is_same = |current: &WalExtent| {
            current.location.same(&extent.location) && current.span == extent.span
        };
        let has_moved = !self
            .inner
            .tail
            .borrow()
            .at(extent.span.base)
            .is_some_and(is_same);
        if has_moved {
            self.inner.health.check_readable()?;
        }
        Ok(has_moved)
    }
}

/// Returns whether an extent is known to be one huge batch. An external extent of several batches
/// is at most [`ROUND_BYTES_MAX`] long, so a longer one has only one.
fn is_single_huge_batch(extent: &WalExtent) -> bool {
    extent.is_external() && extent.len as usize > ROUND_BYTES_MAX
}

/// Returns whether `bytes` are the extent's batches, with valid CRCs and the expected leader
/// epochs, which the CRC does not cover. Yields within a large batch, so the extent may have been
/// truncated by the time that this returns.
pub(super) async fn extent_is_valid(bytes: &Bytes, extent: &WalExtent, log: &Log) -> bool {
    let mut next_offset = extent.span.base;
    for batch in batches(bytes) {
        let Ok(batch) = batch else { return false };
        let Some(body) = bytes.get(batch.range) else {
            return false;
        };

        // A batch must start where the previous one ended. A follower of a compacted log receives
        // batches with offset gaps, so a batch may start later, up to the end of the last such gap.
        let header = &batch.header;
        let epoch = log.epoch_at(header.last_offset());
        let base_offset_max = log.gaps_upto().max(next_offset);
        let has_expected_offset = (next_offset..=base_offset_max).contains(&header.base_offset);
        let has_expected_epoch = epoch.is_none_or(|epoch| epoch == header.partition_leader_epoch);
        if !has_expected_offset
            || !crc_is_valid_in_steps(body, yield_now).await
            || !has_expected_epoch
        {
            return false;
        }
        next_offset = batch.header.next_offset();
    }
    next_offset == extent.span.end
}

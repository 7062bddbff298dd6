//! Cold reads: reads from segment files, in pieces, through the read cache and with read-ahead.
//!
//! [`read_segment`] finds its first batch from the reader's saved [`Cursor`], or else from the
//! nearest entry of the sparse index. It then walks from header to header. A *piece* is the unit of
//! reading and caching: the blocks that a read needs of one *chunk* (an aligned 256 KiB of the
//! file). Batches can span pieces, so a [`SegmentWindow`] holds the pieces under the current
//! batches, and the result consists of slices of them.
//!
//! A batch is returned only after its offset, leader epoch and checksum have been validated.
//!
//! The *read limit* is the file position at which a read must stop, because the later bytes are not
//! durable in the file yet or are served from the write-ahead log. A segment is *complete* once it
//! is closed and entirely durable in its file. A log's *timeline* is a counter that increases with
//! every truncation.

use std::collections::VecDeque;
use std::ops::Range;
use std::path::PathBuf;
use std::rc::Rc;

use bytes::Bytes;
use futures_util::future::join_all;
use tailwater_record::{BatchHeader, HEADER_BYTES, crc32c, crc32c_append};
use tailwater_shards::{BLOCK_BYTES, IoClass, YieldBudget, yield_now};

use super::read::{ReadLimits, SegmentSource};
use super::read_ahead::SegmentRead;
use super::shorten::TruncationPoint;
use super::{Log, Read};
use crate::error::{Corrupt, ReadError};
use crate::ids::Timeline;
use crate::segment::cache::{CHUNK_BYTES, Key, Lookup};
use crate::segment::index::{CHUNK_CRC_MISMATCH, IndexEntry, MemIndex};
use crate::segment::{SegmentName, index_path, log_path};
use crate::storage::StorageShard;

/// Position in a record batch at which its CRC coverage starts.
const CRC_FROM: u64 = 21;

/// The most pieces of one large batch that are requested at a time.
const CONCURRENT_PIECES_MAX: usize = 8;

/// The chunks of one large batch that are validated without yielding.
const CRC_STEP_CHUNKS: u32 = 8;

/// The bytes whose validation counts as one unit of a [`YieldBudget`].
const BYTES_PER_WORK_UNIT: usize = 8 << 10;

/// A read is expected to end within 1/`MARGIN_DIVISOR` of its byte limit after the position at
/// which batches of equal size would end.
const MARGIN_DIVISOR: usize = 64;

/// A batch boundary in a segment file.
#[derive(Debug, Clone, Copy)]
pub(super) struct Cursor {
    pub(super) segment: SegmentName,
    pub(super) position: u64,
    /// The offset at which the next batch starts, unless there is a gap.
    offset: i64,
    /// The size of the next batch, or 0 if unknown.
    pub(super) batch_bytes: usize,
}

impl Cursor {
    pub(super) fn start_of(segment: SegmentName) -> Self {
        Self {
            segment,
            position: 0,
            offset: segment.base,
            batch_bytes: 0,
        }
    }

    /// Returns how far a read of at most `bytes_max` bytes is expected to look from here: as many
    /// batches of the next one's size as fit, and the header that follows them.
    pub(super) fn bytes_expected(&self, bytes_max: usize) -> usize {
        let unused_bytes = bytes_max.checked_rem(self.batch_bytes).unwrap_or(0);
        let skipped_bytes = unused_bytes.saturating_sub(bytes_max / MARGIN_DIVISOR);
        (bytes_max - skipped_bytes).saturating_add(HEADER_BYTES)
    }

    /// Moves the cursor past the batch with this header.
    fn skip(&mut self, header: &BatchHeader) {
        self.position += header.total_bytes() as u64;
        self.offset = header.next_offset();
        self.batch_bytes = 0;
    }
}

impl SegmentSource {
    /// Returns the piece to load for the bytes from `position` up to `end`. It stops at the end of
    /// the chunk and at the read limit. `position` must be below `end` and the limit.
    pub(super) fn piece(&self, position: u64, end: u64) -> Range<u64> {
        // A compacted segment has a checksum for each chunk, so it is read in whole chunks.
        let alignment = if self.is_compacted() {
            CHUNK_BYTES
        } else {
            BLOCK_BYTES as u64
        };
        let chunk_end = (position + 1).next_multiple_of(CHUNK_BYTES);
        let aligned_end = end.min(chunk_end).next_multiple_of(alignment);
        position - position % alignment..aligned_end.min(self.limit)
    }

    fn is_compacted(&self) -> bool {
        self.name.version > 0
    }

    /// Returns whether the segment is complete and the read limit is its end.
    fn reaches_segment_end(&self) -> bool {
        self.complete_len == Some(self.limit)
    }
}

/// The part of a piece that a [`SegmentWindow`] holds.
struct HeldBytes {
    /// The file position of the first byte.
    start: u64,
    bytes: Bytes,
}

impl HeldBytes {
    fn end(&self) -> u64 {
        self.start + self.bytes.len() as u64
    }
}

/// A read handle for one segment file, which holds a sliding window of its pieces.
struct SegmentWindow<'a> {
    log: &'a Log,
    shared: Rc<StorageShard>,
    source: &'a SegmentSource,
    /// The log's timeline when the read began.
    timeline: Timeline,
    /// The segment's index, once loaded. For a compacted segment it provides the chunk checksums.
    index: Option<Rc<MemIndex>>,
    /// Adjacent parts of the file, up to `held_end`. They are held so that the bytes that are
    /// returned are the ones that were validated, whatever the cache evicts meanwhile.
    held: VecDeque<HeldBytes>,
    held_end: u64,
    /// The position at which the read is expected to end. Later bytes are loaded only on demand,
    /// because the cache may evict them before the reader returns.
    expected_end: u64,
    /// Whether a piece was not in the cache.
    has_waited: bool,
    /// Whether no read needs the data yet, in which case corruption does not take the log offline.
    is_speculative: bool,
    /// Whether the pieces that are read stay out of the cache.
    is_uncached: bool,
}

impl<'a> SegmentWindow<'a> {
    fn new(log: &'a Log, source: &'a SegmentSource) -> Result<Self, ReadError> {
        Ok(Self {
            log,
            shared: log.shared().map_err(|_| ReadError::Dropped)?,
            source,
            timeline: log.timeline(),
            index: None,
            held: VecDeque::new(),
            held_end: 0,
            expected_end: source.limit,
            has_waited: false,
            is_speculative: false,
            is_uncached: false,
        })
    }

    /// Creates a window for a prefetch, which does not take the log offline if it finds corruption.
    fn speculative(log: &'a Log, source: &'a SegmentSource) -> Option<Self> {
        let mut window = Self::new(log, source).ok()?;
        window.is_speculative = true;
        Some(window)
    }

    fn path(&self) -> PathBuf {
        let tp = self.log.topic_partition();
        log_path(&self.shared.config.data_dir, tp, self.source.name)
    }

    fn key(&self, piece: &Range<u64>) -> Key {
        Key::Piece(self.log.topic_partition(), self.source.name, piece.start)
    }

    fn io_error(&self, error: &std::io::Error) -> ReadError {
        ReadError::io(self.path(), error)
    }

    /// Returns the error for invalid data at `position`, and takes the log offline unless a
    /// concurrent change explains the data or the read is speculative.
    fn corrupted(&self, position: u64, what: &str) -> ReadError {
        if self.log.timeline() != self.timeline {
            // Not corruption: the bytes may have been truncated.
            return ReadError::Truncated;
        }
        if self.log.is_dropped() || !self.log.has_segment(self.source.name) {
            // Not corruption: the segment is being deleted, which truncates its file first.
            return ReadError::Io {
                path: self.path(),
                what: "the segment was deleted".to_owned(),
                is_damage: false,
            };
        }

        let corruption = Corrupt {
            file: self.path(),
            position,
            what: what.to_owned(),
        };
        if !self.is_speculative {
            self.log.take_offline(corruption.clone());
        }
        ReadError::Corrupt(corruption)
    }

    /// Returns the bytes of a piece.
    async fn load(&self, piece: &Range<u64>) -> Result<Bytes, ReadError> {
        let begin = piece.start;
        let key = self.key(piece);
        let len = (piece.end - begin) as usize;

        // Use the cached piece, or wait for another task's read of it. Otherwise this task reads
        // it, and others wait until the guard is dropped.
        let _loading_guard = match self.shared.cache.bytes_or_load(key, len).await {
            Lookup::Cached(bytes) => return Ok(bytes.slice(..len)),
            Lookup::MustLoad(guard) => guard,
        };

        let tp = self.log.topic_partition();
        let path = self.path();
        let file = self.shared.cache.file(tp, self.source.name, &path).await;
        let file = file.map_err(|error| self.io_error(&error))?;
        if self.log.is_dropped() || !self.log.has_segment(self.source.name) {
            // A cached handle would keep the deleted file's space allocated.
            self.shared.cache.forget(tp, Some(self.source.name));
        }

        let aligned_len = len.next_multiple_of(BLOCK_BYTES);
        let bytes = file.read(IoClass::ColdRead, begin, aligned_len).await;
        let bytes = bytes.map_err(|error| self.io_error(&error))?;
        if bytes.len() < len {
            return Err(self.corrupted(
                begin + bytes.len() as u64,
                "segment file is shorter than expected",
            ));
        }

        // Cut off the bytes beyond the read limit before caching, because that part of the file may
        // still be being written.
        let bytes = bytes.slice(..len);

        // The copy that a truncation makes also has checksums, but is not read in whole chunks.
        let index = self.index.as_ref().filter(|_| self.source.is_compacted());
        if let Some(at) = index.and_then(|index| index.first_corrupt_chunk(begin, &bytes)) {
            return Err(self.corrupted(at, CHUNK_CRC_MISMATCH));
        }

        if self.is_uncached {
            return Ok(bytes);
        }
        Ok(self.shared.cache.keep_bytes(key, bytes))
    }

    /// Releases the held bytes that end at or before `position`.
    fn release_before(&mut self, position: u64) {
        let count = self.held.partition_point(|held| held.end() <= position);
        self.held.drain(..count);
        if self.held.is_empty() {
            self.held_end = position;
        }
    }

    /// Extends the held bytes up to position `end`, which must be within the read limit.
    async fn hold_until(&mut self, end: u64) -> Result<(), ReadError> {
        let tp = self.log.topic_partition();
        let name = self.source.name;
        while self.held_end < end {
            let cache = &self.shared.cache;
            if let Some(piece) = cache.piece_at(tp, name, self.held_end)
                && let Some(bytes) = cache.bytes(self.key(&piece), 0)
            {
                self.hold(&piece, &bytes);
                continue;
            }

            // Load several pieces at once. The last one includes at least the next batch's header.
            let wanted_end = self.expected_end.max(end + HEADER_BYTES as u64);
            let mut pieces = Vec::new();
            let mut position = self.held_end;
            while position < end && pieces.len() < CONCURRENT_PIECES_MAX {
                let cached = cache.piece_at(tp, name, position);
                let piece = cached.unwrap_or_else(|| self.source.piece(position, wanted_end));
                position = piece.end;
                pieces.push(piece);
            }

            self.has_waited = true;
            let loaded = join_all(pieces.iter().map(|piece| self.load(piece))).await;
            for (piece, bytes) in pieces.iter().zip(loaded) {
                self.hold(piece, &bytes?);
            }
        }
        Ok(())
    }

    /// Extends the held bytes with the rest of a piece that contains `held_end`.
    fn hold(&mut self, piece: &Range<u64>, bytes: &Bytes) {
        let start = self.held_end;
        let bytes = bytes.slice((start - piece.start) as usize..);
        self.held.push_back(HeldBytes { start, bytes });
        self.held_end = piece.end;
    }

    /// Returns the held bytes that contain the file positions `range`, each with its part of the
    /// range.
    fn parts(&self, range: Range<u64>) -> impl Iterator<Item = (&Bytes, Range<usize>)> {
        let first = self.held.partition_point(|held| held.end() <= range.start);
        let last = self.held.partition_point(|held| held.start < range.end);
        self.held.range(first..last).map(move |held| {
            let within = |at: u64| (at.clamp(held.start, held.end()) - held.start) as usize;
            (&held.bytes, within(range.start)..within(range.end))
        })
    }

    /// Reads and validates the batch header at `cursor`. The batch must end within the limit and
    /// start at the cursor's offset, or above it where offset gaps are possible.
    async fn header(&mut self, cursor: Cursor) -> Result<BatchHeader, ReadError> {
        let Cursor {
            position, offset, ..
        } = cursor;
        let end = position + HEADER_BYTES as u64;
        if end > self.source.limit {
            return Err(self.corrupted(position, "segment ends inside a record batch header"));
        }
        self.hold_until(end).await?;

        let mut bytes = [0; HEADER_BYTES];
        let mut filled = 0;
        for (chunk, part) in self.parts(position..end) {
            let len = part.len();
            bytes[filled..filled + len].copy_from_slice(&chunk[part]);
            filled += len;
        }
        let Ok(header) = BatchHeader::parse(&bytes) else {
            return Err(self.corrupted(position, "invalid record batch header"));
        };

        // The CRC does not cover the base offset, so compare it with the expected one. It may be
        // higher in a compacted segment, and up to `gaps_upto`, the end of the last gap that this
        // log has copied from a compacted leader.
        let gaps_upto = self.log.gaps_upto();
        let name = self.source.name;
        let has_expected_offset = name.follows(offset, header.base_offset, gaps_upto);
        if !has_expected_offset {
            return Err(self.corrupted(position, "record batch has an unexpected base offset"));
        }

        // The CRC does not cover the leader epoch, so compare it with the log's epoch history. Look
        // the epoch up by the batch's last offset, because the log start offset may be inside the
        // batch.
        let epoch = self.log.epoch_at(header.last_offset());
        if epoch.is_some_and(|epoch| epoch != header.partition_leader_epoch) {
            return Err(self.corrupted(
                position,
                "record batch leader epoch does not match the log's epoch history",
            ));
        }

        if header.last_offset_delta < 0
            || position + header.total_bytes() as u64 > self.source.limit
        {
            return Err(
                self.corrupted(position, "record batch extends past the end of the segment")
            );
        }
        Ok(header)
    }

    /// Verifies the CRC of the batch at `position`. A mismatch takes the log offline, unless the
    /// read is speculative.
    async fn verify_crc(&mut self, position: u64, header: &BatchHeader) -> Result<(), ReadError> {
        let end = position + header.total_bytes() as u64;
        self.hold_until(end).await?;

        let parts = self.parts(position + CRC_FROM..end);
        let mut parts = parts.map(|(chunk, part)| &chunk[part]);
        let mut computed = parts.next().map_or(0, crc32c);
        for (count, part) in (1..).zip(parts) {
            if count % CRC_STEP_CHUNKS == 0 || tailwater_shards::is_yield_due() {
                yield_now().await;
            }
            computed = crc32c_append(computed, part);
        }

        if computed != header.crc {
            return Err(self.corrupted(position, "record batch CRC mismatch"));
        }
        Ok(())
    }

    /// Returns the position of the index entry that `select` chooses, or the start of the segment
    /// if it chooses none. Uses the in-memory index, the index file, or a rebuilt index.
    async fn find(
        &mut self,
        select: impl Fn(&MemIndex) -> Option<IndexEntry>,
    ) -> Result<Cursor, ReadError> {
        let source = self.source;
        let start = Cursor::start_of(source.name);
        let cursor_of = |index: &MemIndex| {
            let entry = select(index).filter(|entry| u64::from(entry.position) < source.limit)?;
            Some(Cursor {
                position: u64::from(entry.position),
                offset: source.name.base + i64::from(entry.relative),
                ..start
            })
        };

        let in_memory = {
            let segments = self.log.inner.segments.borrow();
            segments
                .by_name(source.name)
                .and_then(|segment| segment.index.clone())
        };

        // A segment that is not complete has its index in memory. That index knows only the batches
        // that this process appended, so after a restart it lacks the segment's earlier part.
        if let Some(index) = in_memory {
            let index = index.borrow();
            if let Some(cursor) = cursor_of(&index) {
                return Ok(cursor);
            }
            if index.is_whole() {
                return Ok(start);
            }
        }

        let index = self.load_index().await?;
        Ok(cursor_of(&index).unwrap_or(start))
    }

    /// Returns the segment's index from the cache, from the index file, or else by rebuilding it.
    /// The window keeps the index, to check chunks against its checksums.
    async fn load_index(&mut self) -> Result<Rc<MemIndex>, ReadError> {
        let source = self.source;
        let tp = self.log.topic_partition();
        let shared = Rc::clone(&self.shared);
        let index = match shared.cache.index_or_load(tp, source.name).await {
            Lookup::Cached(index) => index,
            // Other tasks that need this index wait until the guard is dropped.
            Lookup::MustLoad(_loading_guard) => {
                // Only a complete segment has an index file.
                let from_file = match source.complete_len {
                    Some(len) => {
                        let path = index_path(&shared.config.data_dir, tp, source.name);
                        let base = source.name.base;
                        MemIndex::read(&path, IoClass::ColdRead, base, len).await
                    }
                    None => None,
                };
                let index = match from_file {
                    Some(index) => index,
                    None => self.rebuild_index().await?,
                };
                let index = Rc::new(index);
                shared.cache.keep_index(tp, source.name, Rc::clone(&index));
                index
            }
        };

        self.index = Some(Rc::clone(&index));
        Ok(index)
    }

    /// Loads the chunk checksums if the segment has any. This or [`Self::find`] must precede
    /// reading a chunk.
    async fn load_checksums(&mut self) -> Result<(), ReadError> {
        // Only a compacted segment needs checksums. They are part of its index.
        if self.source.is_compacted() {
            self.load_index().await?;
        }
        Ok(())
    }

    /// Rebuilds the index by scanning the whole segment.
    async fn rebuild_index(&mut self) -> Result<MemIndex, ReadError> {
        let mut index = MemIndex::default();
        let name = self.source.name;
        let mut cursor = Cursor::start_of(name);
        while cursor.position < self.source.limit {
            self.release_before(cursor.position);
            let header = self.header(cursor).await?;
            let relative = header.base_offset - name.base;
            index.note(relative, cursor.position, header.max_timestamp);
            cursor.skip(&header);
        }

        // The caller continues at an earlier position, so start the window afresh.
        self.held.clear();
        self.held_end = 0;
        Ok(index)
    }

    /// Finds the first batch that ends after `offset`, or else the read limit.
    async fn seek(&mut self, offset: i64) -> Result<Cursor, ReadError> {
        // The first batch needs no index, which might have to be rebuilt from the whole segment.
        let relative = offset - self.source.name.base;
        let mut cursor = if relative > 0 {
            self.find(|index| index.at_offset(relative)).await?
        } else {
            self.load_checksums().await?;
            Cursor::start_of(self.source.name)
        };

        while cursor.position < self.source.limit {
            self.release_before(cursor.position);
            let header = self.header(cursor).await?;
            if header.next_offset() > offset {
                cursor.batch_bytes = header.total_bytes();
                break;
            }
            cursor.skip(&header);
        }
        Ok(cursor)
    }
}

/// Validates a segment's batches one by one, without caching them or taking the log offline.
pub(super) struct SegmentCheck<'a> {
    window: SegmentWindow<'a>,
    cursor: Cursor,
}

impl<'a> SegmentCheck<'a> {
    /// Starts at the batch with `offset`.
    pub(super) async fn start(
        log: &'a Log,
        source: &'a SegmentSource,
        offset: i64,
    ) -> Result<Self, ReadError> {
        let mut window = SegmentWindow::new(log, source)?;
        window.is_speculative = true;
        window.is_uncached = true;
        window.load_checksums().await?;
        let cursor = if offset > source.name.base {
            window.seek(offset).await?
        } else {
            Cursor::start_of(source.name)
        };
        Ok(Self { window, cursor })
    }

    /// Returns the offset after the last valid batch.
    pub(super) fn offset(&self) -> i64 {
        self.cursor.offset
    }

    /// Validates the next batch and returns its size, or `None` at the end.
    pub(super) async fn next(&mut self) -> Result<Option<usize>, ReadError> {
        let window = &mut self.window;
        let position = self.cursor.position;
        if position >= window.source.limit {
            return Ok(None);
        }

        let header = window.header(self.cursor).await?;
        let _memory = window
            .shared
            .scan_memory
            .acquire(header.total_bytes() as u64)
            .await;
        window.verify_crc(position, &header).await?;
        self.cursor.skip(&header);
        window.release_before(self.cursor.position);
        Ok(Some(header.total_bytes()))
    }
}

/// Finds the batch with `offset` for a prefetch. Returns `None` on an error.
pub(super) async fn locate(log: &Log, source: &SegmentSource, offset: i64) -> Option<Cursor> {
    let mut window = SegmentWindow::speculative(log, source)?;
    window.seek(offset).await.ok()
}

/// Loads pieces into the read cache concurrently. Ignores errors: the read that needs a piece will
/// hit them again.
pub(super) async fn load_pieces(log: &Log, source: &SegmentSource, pieces: &[Range<u64>]) {
    let Some(mut window) = SegmentWindow::speculative(log, source) else {
        return;
    };
    if window.load_checksums().await.is_ok() {
        let window = &window;
        // Drop each piece at once, so that only the cache holds it.
        let load = |piece| async move { drop(window.load(piece).await) };
        join_all(pieces.iter().map(load)).await;
    }
}

/// Adds the batches of one segment to `read`, starting at `next_offset`, and advances `next_offset`
/// past them. Returns `false` if one of the `limits` was reached.
///
/// `source.limit` is the file position at which to stop, and `limits.upto` the offset.
pub(super) async fn read_segment(
    log: &Log,
    read: &mut Read,
    next_offset: &mut i64,
    source: SegmentSource,
    limits: &ReadLimits,
) -> Result<bool, ReadError> {
    let mut window = SegmentWindow::new(log, &source)?;
    window.is_uncached = limits.is_uncached;

    // Find the first batch. A sequential reader has saved its position.
    let start_offset = *next_offset;
    let start_cursor = match window.shared.read_ahead.cursor(log, &source, start_offset) {
        Some(saved_cursor) => {
            window.load_checksums().await?;
            saved_cursor
        }
        None => window.seek(start_offset).await?,
    };
    window.release_before(start_cursor.position);

    let expected_bytes = start_cursor.bytes_expected(limits.max_bytes.saturating_sub(read.bytes));
    let expected_end = start_cursor.position.saturating_add(expected_bytes as u64);
    window.expected_end = expected_end.min(source.limit);
    if limits.is_uncached {
        // There is no read-ahead without the cache, so request the pieces together.
        window.hold_until(window.expected_end).await?;
    }

    // Validate batches until a limit or the end of the readable data is reached.
    let mut work = YieldBudget::default();
    let mut taken_bytes = 0;
    let mut cursor = start_cursor;
    let mut end_offset = start_offset;
    let mut is_within_limits = true;
    while cursor.position < source.limit {
        let header = window.header(cursor).await?;
        cursor.batch_bytes = header.total_bytes();
        if !limits.admit(read, taken_bytes, header.next_offset(), cursor.batch_bytes) {
            // If this batch starts at or after the requested end offset, then compaction has
            // removed any records that are missing before it, and the request is complete.
            if header.base_offset >= limits.upto {
                end_offset = limits.upto;
            }
            is_within_limits = false;
            break;
        }
        window.verify_crc(cursor.position, &header).await?;
        work.spend(1 + cursor.batch_bytes / BYTES_PER_WORK_UNIT)
            .await;
        taken_bytes += cursor.batch_bytes;
        cursor.skip(&header);
        end_offset = cursor.offset;
    }

    // Return the validated range as slices of its pieces.
    if cursor.position > start_cursor.position {
        for (chunk, part) in window.parts(start_cursor.position..cursor.position) {
            read.push(chunk.slice(part));
        }
    }

    // Compaction may have removed the records at the end of the segment. After its last batch,
    // continue at the next segment's base offset.
    if is_within_limits
        && source.reaches_segment_end()
        && let Some(next_segment_base) = source.next
    {
        end_offset = end_offset.max(next_segment_base);
    }
    *next_offset = end_offset;
    log.check_timeline(window.timeline)?;

    // Tell the read-ahead where this reader will continue.
    if limits.is_uncached {
        return Ok(is_within_limits);
    }
    let completed = SegmentRead {
        offsets: start_offset..end_offset,
        first: start_cursor,
        next: cursor,
        bytes_max: limits.max_bytes,
        has_waited: window.has_waited,
    };
    let shared = &window.shared;
    shared.read_ahead.advance(log, &shared.cache, &completed);
    Ok(is_within_limits)
}

/// Finds the end of the segment's last batch that is entirely below `offset`.
pub(super) async fn truncation_point(
    log: &Log,
    source: &SegmentSource,
    offset: i64,
) -> Result<TruncationPoint, ReadError> {
    let segment_base = source.name.base;
    let point_at = |cursor: Cursor| TruncationPoint {
        end: cursor.offset,
        segment: segment_base,
        position: cursor.position,
    };
    if offset == segment_base {
        return Ok(point_at(Cursor::start_of(source.name)));
    }

    let mut window = SegmentWindow::new(log, source)?;
    // Start one index entry earlier than a read would. The batch at the read's entry may be the
    // first one to be cut, and the result is the end offset of the batch before it. After an offset
    // gap that end is below the entry's offset, so the earlier batch has to be read.
    let previous_entry = |index: &MemIndex| {
        let entry = index.at_offset(offset - segment_base)?;
        index.at_offset(i64::from(entry.relative) - 1)
    };

    let mut cursor = window.find(previous_entry).await?;
    while cursor.position < source.limit {
        window.release_before(cursor.position);
        let header = window.header(cursor).await?;
        if header.next_offset() > offset {
            break;
        }
        window.verify_crc(cursor.position, &header).await?;
        cursor.skip(&header);
    }
    Ok(point_at(cursor))
}

/// Returns the offset of a batch in the segment such that all earlier batches are older than
/// `timestamp`.
pub(super) async fn offset_before_timestamp(
    log: &Log,
    base: i64,
    timestamp: i64,
) -> Result<i64, ReadError> {
    let source = {
        let segments = log.inner.segments.borrow();
        let Some(segment) = segments.by_base(base) else {
            return Ok(base);
        };
        SegmentSource {
            name: segment.name(),
            _lease: segment.lease.clone(),
            next: None,
            limit: segment.durable_len,
            complete_len: segment.is_complete().then_some(segment.len),
        }
    };

    if source.complete_len.is_none() {
        // The segment is not complete yet. Use its in-memory index if that covers the start of the
        // segment.
        let segments = log.inner.segments.borrow();
        let Some(index) = segments
            .by_base(base)
            .and_then(|segment| segment.index.as_ref())
        else {
            return Ok(base);
        };
        let index = index.borrow();
        if index.is_whole()
            && let Some(entry) = index.before_timestamp(timestamp)
        {
            return Ok(base + i64::from(entry.relative));
        }
        return Ok(base);
    }

    let mut window = SegmentWindow::new(log, &source)?;
    let cursor = window.find(|index| index.before_timestamp(timestamp));
    Ok(cursor.await?.offset)
}

//! Read-ahead for *cold reads*, which read segment files through the shard's read cache.
//!
//! Files are divided into *chunks* of 256 KiB, and are read and cached in *pieces* of up to one
//! chunk. A *reader* is a sequence of reads of one log, each of which starts where the previous one
//! ended. Its *window* is the chunks from its position on, across segment boundaries. They are
//! loaded in the background and pinned in the read cache, so that other readers cannot evict them
//! before they are used. The window doubles whenever the reader has to wait for the disk, up to an
//! equal share of the cache's limit on pins.
//!
//! A reader has no window if its share is too small, or if it returns too seldom. Its reads then
//! load only what they return, so that no byte is read twice however many readers there are.
//!
//! Every cold read ends with [`ReadAhead::advance`], which moves its reader's window. A fetch can
//! also start its disk reads early, with [`Log::prefetch`].
//!
//! Invariant: nothing here validates batches or reports errors. The read that needs the data does
//! both.
//!
//! Readers are recognized by offset, so consumers, followers and coordinators need no session.
//! Chunks are no larger because a larger read delays a WAL write for longer, and a slice of it
//! keeps more memory alive.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use futures_util::future::join_all;
use tailwater_record::HEADER_BYTES;
use tailwater_shards::{Instant, now, spawn};

use super::Log;
use super::cold::{self, Cursor};
use super::read::{ReadSource, SegmentSource};
use crate::ids::{Timeline, TopicPartition};
use crate::segment::SegmentName;
use crate::segment::cache::{CHUNK_BYTES, Key, Pinned, ReadCache};

/// The largest window, in chunks.
const WINDOW_MAX: usize = 32;
/// The smallest share that is used for a window although it holds less than one read, in chunks.
/// Smaller windows would take the pins that prefetches need, and their readers would still wait.
const PARTIAL_WINDOW_MIN: usize = 6;
/// The most readers that a shard tracks. Further ones get no read-ahead.
const READERS_MAX: usize = 4096;
/// The time without a read after which a reader is idle, and its pieces become evictable.
const IDLE_AFTER: Duration = Duration::from_secs(5);
/// The time without a read after which a reader's position is forgotten too.
const FORGET_AFTER: Duration = Duration::from_secs(60);
/// The minimum time between two searches for idle readers.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(1);

/// The identity of a sequential reader.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct ReaderKey {
    /// The log.
    tp: TopicPartition,
    /// The log's timeline (truncation count).
    timeline: Timeline,
    /// The offset at which the reader's next read starts.
    offset: i64,
}

/// The state of one sequential reader.
struct Reader {
    /// Where the next read starts.
    cursor: Cursor,
    /// The offset and the position at which the last read started. A fetch repeats a read if it
    /// could not use the result.
    previous: Option<(i64, Cursor)>,
    /// The wanted window, in chunks.
    window: usize,
    /// Whether a prefetch for the next read found pieces missing.
    has_waited: bool,
    /// The pieces of the window, or of a prefetch.
    pinned: Vec<PinnedPiece>,
    /// When the reader was last used.
    used: Instant,
    /// Whether the reader has become idle since its last read.
    is_idle: bool,
}

/// A piece that is cached or being loaded, with the guard that keeps it in the cache.
struct PinnedPiece {
    segment: SegmentName,
    positions: Range<u64>,
    _guard: Pinned,
}

/// The sequential readers of one shard.
#[derive(Default)]
pub(crate) struct ReadAhead {
    readers: RefCell<BTreeMap<ReaderKey, Reader>>,
    next_expiry: Cell<Option<Instant>>,
    /// The number of idle readers at the last expiry. They need no share of the cache.
    idle_readers: Cell<usize>,
}

/// A read of one segment that has just completed.
pub(super) struct SegmentRead {
    /// The offsets that were read.
    pub(super) offsets: Range<i64>,
    /// The position at which the read started.
    pub(super) first: Cursor,
    /// The position after its last batch.
    pub(super) next: Cursor,
    /// The byte limit of the whole read.
    pub(super) bytes_max: usize,
    /// Whether the read had to wait for the disk.
    pub(super) has_waited: bool,
}

/// A range of one segment's file.
struct SegmentRange {
    source: SegmentSource,
    positions: Range<u64>,
}

/// Consecutive pieces of one segment.
#[derive(Debug)]
struct SegmentPieces {
    source: SegmentSource,
    pieces: Vec<Range<u64>>,
}

/// The disk reads that [`Log::prefetch`] has started.
#[derive(Debug, Default)]
pub struct Prefetch {
    segments: Vec<SegmentPieces>,
    bytes: usize,
}

impl Prefetch {
    /// Returns about how many bytes the read will find in segments.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }
}

fn key_of(log: &Log, offset: i64) -> ReaderKey {
    ReaderKey {
        tp: log.topic_partition(),
        timeline: log.timeline(),
        offset,
    }
}

/// Returns the reader that continues at `key` or whose last read started there, with its cursor for
/// that offset.
fn find(readers: &BTreeMap<ReaderKey, Reader>, key: ReaderKey) -> Option<(ReaderKey, Cursor)> {
    // Only the nearest reader at or after the offset is considered.
    let last_of_log = ReaderKey {
        offset: i64::MAX,
        ..key
    };
    let (found, reader) = readers.range(key..=last_of_log).next()?;
    if *found == key {
        return Some((key, reader.cursor));
    }
    match reader.previous {
        Some((start, cursor)) if start == key.offset => Some((*found, cursor)),
        _ => None,
    }
}

impl Reader {
    fn new(cursor: Cursor) -> Self {
        Self {
            cursor,
            previous: None,
            // One read is not a sequence, so keep only the chunk in which it ended.
            window: 1,
            has_waited: false,
            pinned: Vec::new(),
            used: now(),
            is_idle: false,
        }
    }

    /// Remembers where `read` started, and grows the window if the reader is sequential.
    fn record_read(&mut self, read: &SegmentRead) {
        let previous = self.previous.replace((read.offsets.start, read.first));
        let has_waited = std::mem::take(&mut self.has_waited) || read.has_waited;

        // Neither a first read nor its repetition shows that the reader is sequential. A window
        // that has grown means that earlier reads have shown it.
        let has_advanced = previous.is_some_and(|(start, _)| start < read.offsets.start);
        let is_sequential = has_advanced || self.window > 1;
        if !is_sequential {
            return;
        }

        // The window doubles after a wait, and covers at least one read.
        let grown = if has_waited {
            self.window * 2
        } else {
            self.window
        };
        self.window = grown.max(read.chunks_needed()).min(WINDOW_MAX);
    }

    /// Pins the pieces of `ranges` in order, as far as the cache allows, and starts to load those
    /// that are new. Returns the pinned pieces.
    fn pin(
        &mut self,
        log: &Log,
        cache: &ReadCache,
        ranges: Vec<SegmentRange>,
    ) -> Vec<SegmentPieces> {
        let tp = log.topic_partition();
        let mut segments = Vec::new();
        for SegmentRange { source, positions } in ranges {
            let mut pieces = Vec::new();
            let mut missing = Vec::new();
            let mut position = positions.start;
            while position < positions.end {
                if let Some(piece) = self.pinned_at(source.name, position) {
                    position = piece.end;
                    pieces.push(piece);
                    continue;
                }

                let cached = cache.piece_at(tp, source.name, position);
                let is_cached = cached.is_some();
                let piece = cached.unwrap_or_else(|| source.piece(position, positions.end));
                let Some(guard) = cache.pin(Key::Piece(tp, source.name, piece.start)) else {
                    break;
                };
                self.pinned.push(PinnedPiece {
                    segment: source.name,
                    positions: piece.clone(),
                    _guard: guard,
                });
                if !is_cached {
                    missing.push(piece.clone());
                }
                position = piece.end;
                pieces.push(piece);
            }

            if !missing.is_empty() {
                let log = log.clone();
                let source = source.clone();
                let load = async move { cold::load_pieces(&log, &source, &missing).await };
                spawn("read-ahead", load).detach();
            }
            if !pieces.is_empty() {
                segments.push(SegmentPieces { source, pieces });
            }
        }
        segments
    }

    /// Returns the pinned piece that contains a file position.
    fn pinned_at(&self, segment: SegmentName, position: u64) -> Option<Range<u64>> {
        let mut pinned = self.pinned.iter();
        let piece =
            pinned.find(|piece| piece.segment == segment && piece.positions.contains(&position))?;
        Some(piece.positions.clone())
    }

    /// Unpins the pieces that are outside `ranges`.
    fn unpin_others(&mut self, ranges: &[SegmentRange]) {
        self.pinned.retain(|piece| {
            ranges.iter().any(|range| {
                range.source.name == piece.segment
                    && range.positions.start < piece.positions.end
                    && piece.positions.start < range.positions.end
            })
        });
    }
}

impl SegmentRead {
    /// Returns the chunks that a next read of this size may touch. It may start and end with a
    /// partial chunk.
    fn chunks_needed(&self) -> usize {
        self.bytes_max.max(self.next.batch_bytes) / CHUNK_BYTES as usize + 2
    }
}

impl ReadAhead {
    /// Returns the position of `offset` in `source` if a reader knows it, which saves a scan from
    /// the nearest index entry.
    pub(super) fn cursor(&self, log: &Log, source: &SegmentSource, offset: i64) -> Option<Cursor> {
        let (_, cursor) = find(&self.readers.borrow(), key_of(log, offset))?;
        if cursor.segment == source.name {
            return (cursor.position <= source.limit).then_some(cursor);
        }
        // The reader stopped in another segment, so its position helps only at the start of this
        // one.
        if offset == source.name.base {
            return Some(Cursor::start_of(source.name));
        }
        None
    }

    /// Moves a reader and its window past a read, or starts to track a new reader.
    pub(super) fn advance(&self, log: &Log, cache: &ReadCache, read: &SegmentRead) {
        self.expire();

        let mut readers = self.readers.borrow_mut();
        let found = find(&readers, key_of(log, read.offsets.start));
        let mut reader = match found.and_then(|(key, _)| readers.remove(&key)) {
            Some(reader) => reader,
            None if readers.len() < READERS_MAX => Reader::new(read.next),
            None => return,
        };

        if !read.offsets.is_empty() {
            reader.record_read(read);
        }
        reader.cursor = read.next;
        reader.used = now();

        // Two readers that meet continue as one.
        let key = key_of(log, read.offsets.end);
        if let Some(other) = readers.remove(&key) {
            reader.window = reader.window.max(other.window);
        }

        // Forget a reader that has caught up with the records in memory or the write-ahead log.
        let ReadSource::Segment(source) = log.source(read.offsets.end) else {
            return;
        };

        // After a read that returned nothing, the reader still needs the pieces that it has pinned.
        if read.offsets.is_empty() {
            readers.insert(key, reader);
            return;
        }

        // Limit the window to the reader's share of the cache. A reader that was idle would
        // probably lose its window again before using it.
        let other_readers = readers.len().saturating_sub(self.idle_readers.get());
        let share = cache.pins_max() / (other_readers + 1);
        let window = if reader.is_idle || share < read.chunks_needed().min(PARTIAL_WINDOW_MIN) {
            0
        } else {
            reader.window.min(share)
        };

        // Move the window. If the read has finished its segment, the window begins at the start of
        // the next one.
        let has_finished_segment = source.name != read.next.segment;
        let position = if has_finished_segment {
            0
        } else {
            read.next.position
        };
        let ranges = ranges_from(log, source, position, usize::MAX, window);
        reader.unpin_others(&ranges);
        reader.pin(log, cache, ranges);

        // A read that continues in the next segment does not show that the reader is active again.
        reader.is_idle &= has_finished_segment;
        readers.insert(key, reader);
    }

    /// Pins and starts to load `ranges` for the read from `offset`, which is at `cursor`. Returns
    /// the pieces for which the cache has room.
    fn prefetch(
        &self,
        log: &Log,
        cache: &ReadCache,
        offset: i64,
        cursor: Cursor,
        ranges: Vec<SegmentRange>,
    ) -> Vec<SegmentPieces> {
        let mut readers = self.readers.borrow_mut();
        let key = key_of(log, offset);
        let key = match find(&readers, key) {
            Some((found, _)) => found,
            None if readers.len() < READERS_MAX => key,
            None => return Vec::new(),
        };

        let reader = readers.entry(key).or_insert_with(|| Reader::new(cursor));
        reader.used = now();
        reader.has_waited |= !are_cached(log, cache, &ranges);
        reader.pin(log, cache, ranges)
    }

    /// Unpins the pieces of idle readers, and forgets the readers that stay idle.
    fn expire(&self) {
        let now = now();
        if self.next_expiry.get().is_some_and(|due| now < due) {
            return;
        }
        self.next_expiry.set(Some(now + EXPIRY_INTERVAL));

        // At the limit, idle readers make room for new ones.
        let mut readers = self.readers.borrow_mut();
        let forget_after = if readers.len() < READERS_MAX {
            FORGET_AFTER
        } else {
            IDLE_AFTER
        };
        readers.retain(|_, reader| now - reader.used < forget_after);

        let mut idle_readers = 0;
        for reader in readers.values_mut() {
            if now - reader.used >= IDLE_AFTER {
                reader.is_idle = true;
                reader.pinned = Vec::new();
                idle_readers += 1;
            }
        }
        self.idle_readers.set(idle_readers);
    }
}

/// Returns the ranges that hold the `bytes` bytes from `position` in `source` on, continuing in
/// later segments. They touch at most `chunks_max` chunks.
fn ranges_from(
    log: &Log,
    mut source: SegmentSource,
    mut position: u64,
    bytes: usize,
    chunks_max: usize,
) -> Vec<SegmentRange> {
    let mut ranges = Vec::new();
    let mut bytes_left = bytes as u64;
    let mut chunks_left = chunks_max as u64;

    while bytes_left > 0 && chunks_left > 0 {
        let first_chunk = position / CHUNK_BYTES;
        let chunks_end = (first_chunk + chunks_left) * CHUNK_BYTES;
        let end = position
            .saturating_add(bytes_left)
            .min(source.limit)
            .min(chunks_end);
        let next = next_source(log, &source);
        if end > position {
            bytes_left -= end - position;
            chunks_left -= end.div_ceil(CHUNK_BYTES) - first_chunk;
            let positions = position..end;
            ranges.push(SegmentRange { source, positions });
        }

        let Some(next) = next else { break };
        source = next;
        position = 0;
    }
    ranges
}

/// Returns the segment in which a read continues after the end of `source`, if it does.
fn next_source(log: &Log, source: &SegmentSource) -> Option<SegmentSource> {
    if source.complete_len != Some(source.limit) {
        return None;
    }
    let next_base = log
        .inner
        .segments
        .borrow()
        .floor(source.name.base)
        .next_base;
    match log.source(next_base?) {
        ReadSource::Segment(next) if next.name.base > source.name.base => Some(next),
        _ => None,
    }
}

/// Returns whether all bytes of `ranges` are in the read cache.
fn are_cached(log: &Log, cache: &ReadCache, ranges: &[SegmentRange]) -> bool {
    for SegmentRange { source, positions } in ranges {
        let mut position = positions.start;
        while position < positions.end {
            let Some(piece) = cache.piece_at(log.topic_partition(), source.name, position) else {
                return false;
            };
            position = piece.end;
        }
    }
    true
}

impl Cursor {
    /// Returns how far a read of `bytes_max` bytes is expected to look from here, if its first
    /// batch may exceed that limit.
    fn bytes_needed(&self, bytes_max: usize) -> usize {
        self.bytes_expected(bytes_max.max(self.batch_bytes))
    }
}

impl Log {
    /// Returns whether a read of `max_bytes` from `from` may have to wait for a segment file.
    #[must_use]
    pub fn needs_prefetch(&self, from: i64, max_bytes: usize) -> bool {
        let ReadSource::Segment(source) = self.source(from) else {
            return false;
        };
        let Ok(shared) = self.shared() else {
            return false;
        };
        let Some(cursor) = shared.read_ahead.cursor(self, &source, from) else {
            return true;
        };

        let bytes = cursor.bytes_needed(max_bytes);
        let chunks_max = shared.cache.pins_max();
        let ranges = ranges_from(self, source, cursor.position, bytes, chunks_max);
        !are_cached(self, &shared.cache, &ranges)
    }

    /// Starts to load what a read of `max_bytes` from `from` needs from segment files into the read
    /// cache, as far as the cache has room to keep it until that read. Waits only to find the
    /// offset's position. Errors are left to the read.
    pub async fn prefetch(&self, from: i64, max_bytes: usize) -> Prefetch {
        self.try_prefetch(from, max_bytes).await.unwrap_or_default()
    }

    /// Starts a [prefetch](Self::prefetch). Returns `None` if the offset is not in a segment file
    /// or cannot be located.
    async fn try_prefetch(&self, from: i64, max_bytes: usize) -> Option<Prefetch> {
        let ReadSource::Segment(source) = self.source(from) else {
            return None;
        };
        let shared = self.shared().ok()?;
        let cache = &shared.cache;
        let read_ahead = &shared.read_ahead;
        let timeline = self.timeline();

        read_ahead.expire();
        let cursor = match read_ahead.cursor(self, &source, from) {
            Some(cursor) => cursor,
            None => {
                // The search for the offset holds a chunk in memory. Count it against the limit on
                // pins, and skip the prefetch at that limit, so that such searches are bounded.
                let _search_pin = cache.pin(Key::Index(self.topic_partition(), source.name))?;
                cold::locate(self, &source, from).await?
            }
        };

        self.check_timeline(timeline).ok()?;
        let bytes = cursor.bytes_needed(max_bytes);
        let ranges = ranges_from(self, source, cursor.position, bytes, cache.pins_max());
        let lengths = ranges
            .iter()
            .map(|range| range.positions.end - range.positions.start);
        let found_bytes = lengths.sum::<u64>() as usize;
        Some(Prefetch {
            segments: read_ahead.prefetch(self, cache, from, cursor, ranges),
            bytes: found_bytes.saturating_sub(HEADER_BYTES),
        })
    }

    /// Waits until the reads of a [prefetch](Self::prefetch) of this log have completed.
    pub async fn wait_prefetched(&self, prefetch: Prefetch) {
        let segments = prefetch.segments.iter();
        join_all(segments.map(|segment| cold::load_pieces(self, &segment.source, &segment.pieces)))
            .await;
    }
}

//! Read-ahead for *cold reads*, which read segment files through the shard's read cache. See
//! docs/decisions/read-ahead.md.
//!
//! Files are read and cached in *chunks* of 256 KiB. A *reader* is a sequence of reads of one log,
//! each of which starts where the previous one ended. Its *window* is the chunks from its position
//! on, across segment boundaries. They are loaded in the background and pinned in the read cache,
//! so that other readers cannot evict them before they are used. The window doubles whenever the
//! reader has to wait for the disk, up to an equal share of the cache's limit on pins.
//!
//! Every cold read ends with [`ReadAhead::advance`], which moves its reader's window. A fetch can
//! also start its disk reads early, with [`Log::prefetch`].
//!
//! Invariant: nothing here validates batches or reports errors. The read that needs the data does
//! both.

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
use crate::segment::cache::{CHUNK_BYTES, Key, Pinned, ReadCache};

/// The largest window, in chunks.
const WINDOW_MAX: usize = 32;
/// The most readers that a shard tracks. Further ones get no read-ahead.
const READERS_MAX: usize = 1024;
/// The time without a read after which a reader is forgotten, and its chunks become evictable.
const IDLE_MAX: Duration = Duration::from_secs(5);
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
    /// Whether a prefetch for the next read found chunks missing.
    has_waited: bool,
    /// The chunks of the window.
    pinned: Vec<Pinned>,
    /// When the reader was last used.
    used: Instant,
}

/// The sequential readers of one shard.
#[derive(Default)]
pub(crate) struct ReadAhead {
    readers: RefCell<BTreeMap<ReaderKey, Reader>>,
    next_expiry: Cell<Option<Instant>>,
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

/// Consecutive chunks of one segment.
#[derive(Debug, Clone)]
struct ChunkRun {
    source: SegmentSource,
    chunks: Range<u64>,
}

/// The disk reads that [`Log::prefetch`] has started.
#[derive(Debug, Default)]
pub struct Prefetch {
    runs: Vec<ChunkRun>,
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

        // The window doubles after a wait. It covers at least one read, which may start and end
        // with a partial chunk.
        let grown = if has_waited {
            self.window * 2
        } else {
            self.window
        };
        let chunks_per_read = read.next.bytes_needed(read.bytes_max) / CHUNK_BYTES as usize + 2;
        self.window = grown.max(chunks_per_read).min(WINDOW_MAX);
    }

    /// Pins the chunks of `runs` in order, as far as the cache allows, and starts to load those
    /// that are new. Shortens `runs` to the pinned chunks.
    fn pin(&mut self, log: &Log, cache: &ReadCache, runs: &mut Vec<ChunkRun>) {
        let tp = log.topic_partition();
        for run in runs.iter_mut() {
            let mut missing = Vec::new();
            for n in run.chunks.clone() {
                let key = Key::Chunk(tp, run.source.name, n);
                if self.pinned.iter().any(|pinned| pinned.key() == key) {
                    continue;
                }
                let Some(pinned) = cache.pin(key) else {
                    run.chunks.end = n;
                    break;
                };
                self.pinned.push(pinned);
                if !cache.has_bytes(key, run.source.chunk_len(n)) {
                    missing.push(n);
                }
            }

            if !missing.is_empty() {
                let log = log.clone();
                let source = run.source.clone();
                let load = async move { cold::load_chunks(&log, &source, missing).await };
                spawn("read-ahead", load).detach();
            }
        }
        runs.retain(|run| !run.chunks.is_empty());
    }

    /// Unpins the chunks that are not in `runs`.
    fn unpin_others(&mut self, runs: &[ChunkRun]) {
        self.pinned.retain(|pinned| {
            let Key::Chunk(_, name, chunk) = pinned.key() else {
                return false;
            };
            runs.iter()
                .any(|run| run.source.name == name && run.chunks.contains(&chunk))
        });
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

        // Move the window, within the reader's share of the cache. If the read has finished its
        // segment, the window begins at the start of the next one.
        let position = if source.name == read.next.segment {
            read.next.position
        } else {
            0
        };

        let window = reader.window.min(cache.pins_max() / (readers.len() + 1));
        let mut runs = chunks_from(log, source, position, usize::MAX, window).runs;
        reader.unpin_others(&runs);
        reader.pin(log, cache, &mut runs);
        readers.insert(key, reader);
    }

    /// Pins and starts to load `runs` for the read from `offset`, which is at `cursor`. Returns the
    /// part of `runs` for which the cache has room.
    fn prefetch(
        &self,
        log: &Log,
        cache: &ReadCache,
        offset: i64,
        cursor: Cursor,
        mut runs: Vec<ChunkRun>,
    ) -> Vec<ChunkRun> {
        let mut readers = self.readers.borrow_mut();
        let key = key_of(log, offset);
        let key = match find(&readers, key) {
            Some((found, _)) => found,
            None if readers.len() < READERS_MAX => key,
            None => return Vec::new(),
        };

        let reader = readers.entry(key).or_insert_with(|| Reader::new(cursor));
        reader.used = now();
        reader.has_waited |= !are_cached(log, cache, &runs);
        reader.pin(log, cache, &mut runs);
        runs
    }

    /// Forgets idle readers.
    fn expire(&self) {
        let now = now();
        if self.next_expiry.get().is_none_or(|due| now >= due) {
            self.next_expiry.set(Some(now + EXPIRY_INTERVAL));
            let mut readers = self.readers.borrow_mut();
            readers.retain(|_, reader| now - reader.used < IDLE_MAX);
        }
    }
}

/// Returns up to `chunks_max` chunks that hold the `bytes` bytes from `position` in `source` on,
/// continuing in later segments. Also returns how many of the bytes these segments have.
fn chunks_from(
    log: &Log,
    mut source: SegmentSource,
    mut position: u64,
    bytes: usize,
    chunks_max: usize,
) -> Prefetch {
    let mut runs = Vec::new();
    let mut bytes_left = bytes as u64;
    let mut chunks_left = chunks_max as u64;

    while bytes_left > 0 && chunks_left > 0 {
        let len = source.limit.saturating_sub(position).min(bytes_left);
        let next = next_source(log, &source);
        if len > 0 {
            let first = position / CHUNK_BYTES;
            let count = ((position + len).div_ceil(CHUNK_BYTES) - first).min(chunks_left);
            let chunks = first..first + count;
            runs.push(ChunkRun { source, chunks });
            bytes_left -= len;
            chunks_left -= count;
        }

        let Some(next) = next else { break };
        source = next;
        position = 0;
    }
    Prefetch {
        runs,
        bytes: bytes - bytes_left as usize,
    }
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

/// Returns whether all chunks of `runs` are in the read cache.
fn are_cached(log: &Log, cache: &ReadCache, runs: &[ChunkRun]) -> bool {
    runs.iter().all(|ChunkRun { source, chunks }| {
        let key = |n| Key::Chunk(log.topic_partition(), source.name, n);
        let mut chunks = chunks.clone();
        chunks.all(|n| cache.has_bytes(key(n), source.chunk_len(n)))
    })
}

impl Cursor {
    /// Returns how far a read of `bytes_max` bytes looks from here: at least one batch, and the
    /// header that follows.
    fn bytes_needed(&self, bytes_max: usize) -> usize {
        bytes_max.max(self.batch_bytes).saturating_add(HEADER_BYTES)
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
        let runs = chunks_from(self, source, cursor.position, bytes, chunks_max).runs;
        !are_cached(self, &shared.cache, &runs)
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
        let wanted = chunks_from(self, source, cursor.position, bytes, cache.pins_max());
        Some(Prefetch {
            runs: read_ahead.prefetch(self, cache, from, cursor, wanted.runs),
            bytes: wanted.bytes.saturating_sub(HEADER_BYTES),
        })
    }

    /// Waits until the reads of a [prefetch](Self::prefetch) of this log have completed.
    pub async fn wait_prefetched(&self, prefetch: Prefetch) {
        let runs = prefetch.runs.iter();
        join_all(runs.map(|run| cold::load_chunks(self, &run.source, run.chunks.clone()))).await;
    }
}

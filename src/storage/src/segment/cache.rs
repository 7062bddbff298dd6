//! Per-shard LRU cache for cold reads. Holds segment chunks, extents read from the WAL, indexes and open files. Data is
//! limited by size and files by count.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::rc::Rc;

use bytes::Bytes;
use tailwater_shards::sync::Notify;
use tailwater_shards::{File, OpenOptions, footprint};

use super::SegmentName;
use super::index::MemIndex;
use crate::ids::{Timeline, TopicPartition};

/// Size and alignment of cold reads.
pub(crate) const CHUNK_BYTES: u64 = 256 << 10;
/// Maximum read-ahead in chunks. The read-ahead window grows by a fraction of a chunk whenever a prefetched chunk is
/// used, and resets to one chunk whenever a prefetched chunk is evicted unused.
const AHEAD_MAX: u64 = 4;
const AHEAD_PARTS: u64 = 4;
const FILES_MAX: usize = 128;
/// Memory overhead of a cache entry in bytes.
const ENTRY_BYTES: usize = 256;
/// Reads smaller than this are copied to an exact-size allocation, because block padding and allocator overhead would
/// outweigh the data.
const COPIED_BYTES: usize = 64 << 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Key {
    /// The `n`-th chunk of a segment.
    Chunk(TopicPartition, SegmentName, u64),
    /// The WAL extent with this base offset.
    WalExtent(TopicPartition, Timeline, i64),
    /// A complete segment's index.
    Index(TopicPartition, SegmentName),
    /// The aborted transactions of a complete segment.
    Aborted(TopicPartition, SegmentName),
}

#[derive(Clone)]
enum Value {
    Bytes(Bytes),
    Index(Rc<MemIndex>),
}

impl Value {
    /// Returns the entry's memory footprint in bytes.
    fn bytes(&self) -> usize {
        let held = match self {
            Value::Bytes(bytes) if bytes.len() < COPIED_BYTES => bytes.len(),
            Value::Bytes(bytes) => footprint(bytes.len()),
            Value::Index(index) => index.memory_bytes(),
        };
        held + ENTRY_BYTES
    }
}

#[derive(Default)]
struct Entries {
    values: BTreeMap<Key, (u64, Value)>,
    by_use: BTreeMap<u64, Key>,
    /// Prefetched entries that have not been used yet.
    unused: BTreeSet<Key>,
    bytes: usize,
    tick: u64,
    files: BTreeMap<(TopicPartition, SegmentName), (u64, File)>,
}

/// The read cache of one shard.
pub(crate) struct ReadCache {
    state: RefCell<Entries>,
    bytes_max: Cell<usize>,
    /// Current read-ahead window, in units of 1/[`AHEAD_PARTS`] of a chunk.
    ahead: Cell<u64>,
    /// Keys that are being loaded, each by exactly one task.
    loading: RefCell<BTreeSet<Key>>,
    /// Notified when a load finishes.
    loaded: Notify,
}

/// Guard that gives its holder the exclusive right to load a key.
pub(crate) struct Loading<'a> {
    cache: &'a ReadCache,
    key: Key,
}

impl Drop for Loading<'_> {
    fn drop(&mut self) {
        self.cache.loading.borrow_mut().remove(&self.key);
        self.cache.loaded.notify_all();
    }
}

impl ReadCache {
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self {
            state: RefCell::default(),
            bytes_max: Cell::new(bytes_max),
            ahead: Cell::new(AHEAD_PARTS),
            loading: RefCell::default(),
            loaded: Notify::new(),
        }
    }

    fn find(&self, key: Key) -> Option<Value> {
        let mut state = self.state.borrow_mut();
        state.tick += 1;
        let tick = state.tick;
        let (used, value) = state.values.get_mut(&key)?;
        let before = std::mem::replace(used, tick);
        let value = value.clone();
        state.by_use.remove(&before);
        state.by_use.insert(tick, key);
        if state.unused.remove(&key) {
            let more = self.ahead.get() + 1;
            self.ahead.set(more.min(AHEAD_MAX * AHEAD_PARTS));
        }
        Some(value)
    }

    fn insert(&self, key: Key, value: Value) {
        let mut state = self.state.borrow_mut();
        state.tick += 1;
        let tick = state.tick;
        state.bytes += value.bytes();
        if let Some((used, before)) = state.values.insert(key, (tick, value)) {
            state.bytes -= before.bytes();
            state.by_use.remove(&used);
        }
        state.by_use.insert(tick, key);
        drop(state);
        self.evict();
    }

    fn evict(&self) {
        let mut state = self.state.borrow_mut();
        while state.bytes > self.bytes_max.get() {
            let Some((_, oldest)) = state.by_use.pop_first() else {
                break;
            };
            if let Some((_, value)) = state.values.remove(&oldest) {
                state.bytes -= value.bytes();
            }
            if state.unused.remove(&oldest) {
                self.ahead.set(AHEAD_PARTS);
            }
        }
    }

    /// Lends up to half of the cache's capacity until [`Self::take_back`] is called. Returns the bytes lent.
    pub(crate) fn lend(&self, bytes: usize) -> usize {
        let lent = bytes.min(self.bytes_max.get() / 2);
        self.bytes_max.set(self.bytes_max.get() - lent);
        self.evict();
        lent
    }

    pub(crate) fn take_back(&self, lent: usize) {
        self.bytes_max.set(self.bytes_max.get() + lent);
    }

    /// Returns the cached bytes for `key` if there are at least `len`.
    pub(crate) fn bytes(&self, key: Key, len: usize) -> Option<Bytes> {
        match self.find(key)? {
            Value::Bytes(bytes) if bytes.len() >= len => Some(bytes),
            _ => None,
        }
    }

    /// Returns at least `len` cached bytes for `key`, or else a guard with the exclusive right to load them.
    pub(crate) async fn bytes_or_load(&self, key: Key, len: usize) -> Result<Bytes, Loading<'_>> {
        loop {
            if let Some(bytes) = self.bytes(key, len) {
                return Ok(bytes);
            }
            let loaded = self.loaded.notified();
            if self.loading.borrow_mut().insert(key) {
                return Err(Loading { cache: self, key });
            }
            loaded.await;
        }
    }

    /// Returns the memory used by cached entries, excluding open files.
    pub(crate) fn held_bytes(&self) -> usize {
        self.state.borrow().bytes
    }

    /// Caches bytes read from a file, and returns the cached version.
    pub(crate) fn keep_bytes(&self, key: Key, bytes: Bytes) -> Bytes {
        let kept = match bytes.len() < COPIED_BYTES {
            true => Bytes::copy_from_slice(&bytes),
            false => bytes,
        };
        self.insert(key, Value::Bytes(kept.clone()));
        kept
    }

    pub(crate) fn index(&self, tp: TopicPartition, name: SegmentName) -> Option<Rc<MemIndex>> {
        match self.find(Key::Index(tp, name))? {
            Value::Index(index) => Some(index),
            Value::Bytes(_) => None,
        }
    }

    pub(crate) fn keep_index(&self, tp: TopicPartition, name: SegmentName, index: Rc<MemIndex>) {
        self.insert(Key::Index(tp, name), Value::Index(index));
    }

    /// Returns the number of chunks to read ahead.
    pub(crate) fn ahead(&self) -> u64 {
        self.ahead.get() / AHEAD_PARTS
    }

    /// Marks the entry for `key` as prefetched.
    pub(crate) fn note_ahead(&self, key: Key) {
        let mut state = self.state.borrow_mut();
        if state.values.contains_key(&key) {
            state.unused.insert(key);
        }
    }

    /// Returns whether `key` is cached or being loaded, so that prefetching it is unnecessary.
    pub(crate) fn has(&self, key: Key) -> bool {
        self.state.borrow().values.contains_key(&key) || self.loading.borrow().contains(&key)
    }

    /// Returns a read-only handle to the segment's file, opening it if necessary.
    pub(crate) async fn file(
        &self,
        tp: TopicPartition,
        name: SegmentName,
        path: &Path,
    ) -> std::io::Result<File> {
        {
            let mut state = self.state.borrow_mut();
            state.tick += 1;
            let tick = state.tick;
            if let Some((used, file)) = state.files.get_mut(&(tp, name)) {
                *used = tick;
                return Ok(file.clone());
            }
        }
        let file = File::open(path, OpenOptions::READ).await?;
        let evicted = {
            let mut state = self.state.borrow_mut();
            state.tick += 1;
            let tick = state.tick;
            state.files.insert((tp, name), (tick, file.clone()));
            let oldest = state
                .files
                .iter()
                .min_by_key(|(_, (used, _))| *used)
                .map(|(key, _)| *key);
            oldest
                .filter(|_| state.files.len() > FILES_MAX)
                .and_then(|oldest| state.files.remove(&oldest))
        };
        if let Some((_, file)) = evicted {
            file.close().await;
        }
        Ok(file)
    }

    /// Closes the cached file handles of a deleted segment, or of the whole log if `name` is `None`.
    pub(crate) fn forget(&self, tp: TopicPartition, name: Option<SegmentName>) {
        let mut state = self.state.borrow_mut();
        state.files.retain(|(cached_tp, segment), _| {
            *cached_tp != tp || name.is_some_and(|name| name != *segment)
        });
    }

    pub(crate) fn clear(&self) {
        *self.state.borrow_mut() = Entries::default();
    }
}

#[cfg(test)]
mod tests {
    use tailwater_shards::sim::Simulation;
    use tailwater_shards::{DmaBuf, allocation_of};
    use uuid::Uuid;

    use super::*;

    fn run(base: i64) -> Key {
        let tp = TopicPartition {
            topic: Uuid::from_u128(1),
            partition: 0,
        };
        Key::WalExtent(tp, Timeline::FIRST, base)
    }

    #[test]
    fn read_ahead_grows_on_hits_and_resets_on_eviction() {
        Simulation::new(1).run(async {
            let chunk = || DmaBuf::zeroed(COPIED_BYTES).freeze().bytes();
            let cache = ReadCache::new(10 * footprint(COPIED_BYTES));
            for base in 0..20 {
                cache.keep_bytes(run(base), chunk());
                cache.note_ahead(run(base));
                assert!(cache.bytes(run(base), 1).is_some());
                assert!(
                    cache.bytes(run(base), 1).is_some(),
                    "a repeated hit must not grow the window"
                );
                assert_eq!(cache.ahead(), ((base as u64 + 1) / 4 + 1).min(AHEAD_MAX));
            }
            cache.keep_bytes(run(20), chunk());
            cache.note_ahead(run(20));
            for base in 21..40 {
                cache.keep_bytes(run(base), chunk());
            }
            assert_eq!(
                cache.ahead(),
                1,
                "evicting an unused chunk must reset the window"
            );
            assert!(cache.state.borrow().unused.is_empty());
        });
    }

    #[test]
    fn small_read_is_copied_and_charged_with_overhead() {
        Simulation::new(1).run(async {
            let cache = ReadCache::new(1 << 20);
            // Cache many small WAL ranges, each of which was read together with the rest of its disk blocks.
            for base in 0..10_000 {
                let read = DmaBuf::zeroed(8192).freeze().bytes().slice(4000..4170);
                let kept = cache.keep_bytes(run(base), read.clone());
                assert_eq!(kept, read);
                let is_copy = kept.as_ptr() != read.as_ptr();
                assert!(
                    is_copy,
                    "small read was not copied: retains {:?}",
                    allocation_of(&kept)
                );
                assert!(cache.held_bytes() <= 1 << 20);
            }
            let held = cache.state.borrow().values.len();
            assert_eq!(held, (1 << 20) / (170 + ENTRY_BYTES));
            let large = DmaBuf::zeroed(COPIED_BYTES).freeze().bytes();
            let kept = cache.keep_bytes(run(-1), large.clone());
            assert_eq!(
                kept.as_ptr(),
                large.as_ptr(),
                "large reads must not be copied"
            );
            cache.clear();
            cache.keep_bytes(run(-1), large);
            assert_eq!(cache.held_bytes(), footprint(COPIED_BYTES) + ENTRY_BYTES);
        });
    }
}

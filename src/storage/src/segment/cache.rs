//! Per-shard LRU cache for *cold reads*, which need records that are no longer in memory from their
//! append.
//!
//! It holds *pieces* of segment files, *extents* (runs of record batches read back from the
//! write-ahead log), indexes and open files. A piece is the result of one disk read: a *chunk* (an
//! aligned 256 KiB of the file), or some consecutive blocks of one. Data is limited by size and
//! files by count. Read-ahead pins entries, which are then evicted last.
//!
//! On a miss, [`ReadCache::bytes_or_load`] gives one task a [`Loading`] guard. Other
//! tasks that want the same key wait until the guard is dropped, so they share one disk read.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::Path;
use std::rc::Rc;

use bytes::Bytes;
use tailwater_shards::sync::Notify;
use tailwater_shards::{File, OpenOptions, footprint};

use super::SegmentName;
use super::index::MemIndex;
use crate::ids::{Timeline, TopicPartition};

/// The size and alignment of a chunk. No cold read crosses the end of one.
pub(crate) const CHUNK_BYTES: u64 = 256 << 10;
/// The most segment files that stay open for reading.
const FILES_MAX: usize = 128;
/// Memory overhead of a cache entry in bytes.
const ENTRY_BYTES: usize = 256;
/// Reads smaller than this are copied to an exact-size allocation, because block padding and
/// allocator overhead would outweigh the data.
const COPIED_BYTES: usize = 64 << 10;

/// The identity of a cache entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Key {
    /// The piece of a segment that starts at this file position.
    Piece(TopicPartition, SegmentName, u64),
    /// The extent with this base offset. The timeline (truncation count) keeps a reused offset from
    /// finding the old records.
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

/// The contents of the cache. Values and files are stored with the tick of their last use.
#[derive(Default)]
struct Entries {
    values: BTreeMap<Key, (u64, Value)>,
    /// The keys in eviction order: by whether they are pinned, and then by their last use.
    by_use: BTreeMap<(bool, u64), Key>,
    /// The number of pins of each pinned key, which need not have a value yet.
    pins: BTreeMap<Key, usize>,
    /// The total number of pins.
    pin_count: usize,
    /// The memory footprint of all values.
    bytes: usize,
    /// A logical clock that advances with every use.
    tick: u64,
    files: BTreeMap<(TopicPartition, SegmentName), (u64, File)>,
}

impl Entries {
    /// Moves `key` to the end of the eviction order. `before` is the tick of its previous use, or
    /// `None` for a new entry.
    fn touch(&mut self, key: Key, before: Option<u64>) {
        let is_pinned = self.pins.contains_key(&key);
        if let Some(before) = before {
            self.by_use.remove(&(is_pinned, before));
        }
        self.by_use.insert((is_pinned, self.tick), key);
    }

    /// Updates the eviction order after `key` has been pinned or unpinned.
    fn reorder(&mut self, key: Key, is_pinned: bool) {
        if let Some((used, _)) = self.values.get(&key) {
            self.by_use.remove(&(!is_pinned, *used));
            self.by_use.insert((is_pinned, *used), key);
        }
    }
}

/// Guard that protects a key's entry from eviction while there are unpinned entries.
pub(crate) struct Pinned {
    state: Rc<RefCell<Entries>>,
    key: Key,
}

impl Drop for Pinned {
    fn drop(&mut self) {
        let mut state = self.state.borrow_mut();
        state.pin_count -= 1;
        let pins = state.pins.get_mut(&self.key).expect("the key is pinned");
        *pins -= 1;
        if *pins == 0 {
            state.pins.remove(&self.key);
            state.reorder(self.key, false);
        }
    }
}

/// The read cache of one shard.
pub(crate) struct ReadCache {
    state: Rc<RefCell<Entries>>,
    bytes_max: Cell<usize>,
    /// Keys that are being loaded, each by exactly one task.
    loading: RefCell<BTreeSet<Key>>,
    /// Notified when a load finishes.
    loaded: Notify,
}

/// The result of a lookup that may make the caller load the value.
pub(crate) enum Lookup<'a, T> {
    Cached(T),
    /// The caller must load the value. Other tasks that want it wait until the guard is dropped.
    MustLoad(Loading<'a>),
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
            state: Rc::default(),
            bytes_max: Cell::new(bytes_max),
            loading: RefCell::default(),
            loaded: Notify::new(),
        }
    }

    /// Returns the value for `key`, and marks it as the most recently used.
    fn find(&self, key: Key) -> Option<Value> {
        let mut state = self.state.borrow_mut();
        state.tick += 1;
        let tick = state.tick;
        let (used, value) = state.values.get_mut(&key)?;
        let before = std::mem::replace(used, tick);
        let value = value.clone();
        state.touch(key, Some(before));
        Some(value)
    }

    /// Adds or replaces a value, and then evicts down to the capacity.
    fn insert(&self, key: Key, value: Value) {
        let mut state = self.state.borrow_mut();
        state.tick += 1;
        let tick = state.tick;
        state.bytes += value.bytes();
        let before = state.values.insert(key, (tick, value));
        state.bytes -= before.as_ref().map_or(0, |(_, value)| value.bytes());
        state.touch(key, before.map(|(used, _)| used));
        drop(state);
        self.evict();
    }

    /// Removes the least recently used values until the cache is within its capacity.
    fn evict(&self) {
        let mut state = self.state.borrow_mut();
        while state.bytes > self.bytes_max.get() {
            let Some((_, oldest)) = state.by_use.pop_first() else {
                break;
            };
            if let Some((_, value)) = state.values.remove(&oldest) {
                state.bytes -= value.bytes();
            }
        }
    }

    /// Lends up to half of the cache's capacity until [`Self::take_back`] is called. Returns the
    /// bytes lent.
    pub(crate) fn lend(&self, bytes: usize) -> usize {
        let lent = bytes.min(self.bytes_max.get() / 2);
        self.bytes_max.set(self.bytes_max.get() - lent);
        self.evict();
        lent
    }

    /// Restores the capacity that [`Self::lend`] has lent.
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

    /// Returns at least `len` cached bytes for `key`, or else a guard with the exclusive right to
    /// load them.
    pub(crate) async fn bytes_or_load(&self, key: Key, len: usize) -> Lookup<'_, Bytes> {
        self.find_or_load(key, || self.bytes(key, len)).await
    }

    /// Returns a segment's cached index, or else a guard with the exclusive right to load it.
    pub(crate) async fn index_or_load(
        &self,
        tp: TopicPartition,
        name: SegmentName,
    ) -> Lookup<'_, Rc<MemIndex>> {
        let key = Key::Index(tp, name);
        let cached = || match self.find(key)? {
            Value::Index(index) => Some(index),
            Value::Bytes(_) => None,
        };
        self.find_or_load(key, cached).await
    }

    /// Waits until `cached` finds a value, or until no other task is loading `key`, in which case
    /// this task must load it.
    async fn find_or_load<T>(&self, key: Key, cached: impl Fn() -> Option<T>) -> Lookup<'_, T> {
        loop {
            if let Some(value) = cached() {
                return Lookup::Cached(value);
            }
            let loaded = self.loaded.notified();
            if self.loading.borrow_mut().insert(key) {
                return Lookup::MustLoad(Loading { cache: self, key });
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
        let kept = if bytes.len() < COPIED_BYTES {
            Bytes::copy_from_slice(&bytes)
        } else {
            bytes
        };
        // Do not cache a value that exceeds the whole capacity: it would evict all others, and then
        // itself.
        if kept.len() <= self.bytes_max.get() {
            self.insert(key, Value::Bytes(kept.clone()));
        }
        kept
    }

    pub(crate) fn keep_index(&self, tp: TopicPartition, name: SegmentName, index: Rc<MemIndex>) {
        self.insert(Key::Index(tp, name), Value::Index(index));
    }

    /// Returns the limit on pins: as many chunks as fill three quarters of the cache.
    pub(crate) fn pins_max(&self) -> usize {
        self.bytes_max.get() / 4 * 3 / (footprint(CHUNK_BYTES as usize) + ENTRY_BYTES)
    }

    /// Pins `key`, or returns `None` at the limit.
    pub(crate) fn pin(&self, key: Key) -> Option<Pinned> {
        let mut state = self.state.borrow_mut();
        if state.pin_count >= self.pins_max() {
            return None;
        }
        state.pin_count += 1;
        *state.pins.entry(key).or_default() += 1;
        state.reorder(key, true);
        Some(Pinned {
            state: Rc::clone(&self.state),
            key,
        })
    }

    /// Returns the file positions of the cached piece that contains `position` and reaches
    /// furthest. Does not count as a use.
    pub(crate) fn piece_at(
        &self,
        tp: TopicPartition,
        name: SegmentName,
        position: u64,
    ) -> Option<Range<u64>> {
        let chunk_start = position - position % CHUNK_BYTES;
        let keys = Key::Piece(tp, name, chunk_start)..=Key::Piece(tp, name, position);

        let state = self.state.borrow();
        let pieces = state.values.range(keys).filter_map(|entry| match entry {
            (Key::Piece(_, _, start), (_, Value::Bytes(bytes))) => {
                Some(*start..start + bytes.len() as u64)
            }
            _ => None,
        });
        let furthest = pieces.max_by_key(|piece| piece.end)?;
        furthest.contains(&position).then_some(furthest)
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

        // Open the file, and close the least recently used one if too many are open.
        let file = File::open(path, OpenOptions::READ).await?;
        let evicted = {
            let mut state = self.state.borrow_mut();
            state.tick += 1;
            let tick = state.tick;
            state.files.insert((tp, name), (tick, file.clone()));
            if state.files.len() > FILES_MAX {
                let oldest = state
                    .files
                    .iter()
                    .min_by_key(|(_, (used, _))| *used)
                    .map(|(key, _)| *key);
                oldest.and_then(|oldest| state.files.remove(&oldest))
            } else {
                None
            }
        };
        if let Some((_, file)) = evicted {
            file.close().await;
        }
        Ok(file)
    }

    /// Closes the cached file handles of a deleted segment, or of the whole log if `name` is
    /// `None`.
    pub(crate) fn forget(&self, tp: TopicPartition, name: Option<SegmentName>) {
        let mut state = self.state.borrow_mut();
        state.files.retain(|(cached_tp, segment), _| {
            let is_deleted = *cached_tp == tp && name.is_none_or(|name| name == *segment);
            !is_deleted
        });
    }

    /// Drops all values and files. Pins remain, because their guards may still exist.
    pub(crate) fn clear(&self) {
        let mut state = self.state.borrow_mut();
        *state = Entries {
            pins: std::mem::take(&mut state.pins),
            pin_count: state.pin_count,
            ..Entries::default()
        };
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
    fn pins_are_limited_and_pinned_entries_are_evicted_last() {
        Simulation::new(1).run(async {
            let chunk = || DmaBuf::zeroed(CHUNK_BYTES as usize).freeze().bytes();
            let cache = ReadCache::new(2 << 20);
            let cached = |bases: std::ops::Range<i64>| {
                let state = cache.state.borrow();
                bases
                    .filter(|base| state.values.contains_key(&run(*base)))
                    .count()
            };
            let fill = |bases: std::ops::Range<i64>| {
                bases.for_each(|base| drop(cache.keep_bytes(run(base), chunk())));
            };
            fill(0..2);
            let pinned: Vec<_> = (0..20).map_while(|base| cache.pin(run(base))).collect();
            assert_eq!(pinned.len(), 5);
            fill(2..20);
            assert_eq!((cached(0..5), cached(5..20)), (5, 2));
            let lent = cache.lend(1 << 20);
            assert_eq!(
                (cached(0..5), cached(5..20)),
                (3, 0),
                "the size limit holds"
            );
            cache.take_back(lent);
            drop(pinned);
            fill(20..30);
            assert_eq!(cached(0..5), 0);
            assert!(cache.pin(run(0)).is_some());
        });
    }

    #[test]
    fn small_read_is_copied_and_charged_with_overhead() {
        Simulation::new(1).run(async {
            let cache = ReadCache::new(1 << 20);
            // Cache many small WAL ranges, each of which was read together with the rest of its
            // disk blocks.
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

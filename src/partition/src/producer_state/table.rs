//! A partition's producers by ID: compact [pages](super::page), with a write-back cache for the
//! producers that are appending.
//!
//! An append finds its producer in the cache with one hash lookup. A checkpoint first *writes back*
//! the changed producers, which rebuilds only their pages, and then stores only the rebuilt pages.
//! *Packing* the table writes the producers back and empties the cache.
//!
//! Invariant: the pages are sorted, and their ranges cover all IDs, unless there is no page. Every
//! producer is in a page or in the cache, and the cache has the newer state.

use std::borrow::Cow;
use std::ops::Range;

use hashbrown::HashMap;
use hashbrown::hash_map::Entry as CacheEntry;
use rustc_hash::FxBuildHasher;
use tailwater_codec::disk::Writer;

use super::Producer;
use super::page::{self, Entry, Page};

/// The most producers in a page. A change of one of them rebuilds and stores the whole page.
pub(super) const PAGE_ENTRIES_MAX: usize = 64;
/// The number of pages that one step of a sweep visits.
pub(super) const STEP_PAGES: usize = 16;
/// The most producers in the cache, which bounds the work of one write-back. A hash table of 2,048
/// buckets holds exactly this many.
pub(super) const CACHED_MAX: usize = 1792;
/// The memory that a cached producer's list of batches may take.
const BATCH_LIST_BYTES: usize = 192;

/// The size of the producer state of a partition or a shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ProducerUsage {
    /// The number of producers. A producer counts once for each partition that it has written to.
    pub producers: usize,
    /// The approximate memory, in bytes.
    pub bytes: usize,
    /// The part of the memory that packing and eviction can free, to which the budget applies. The
    /// rest belongs to open transactions, or is bounded for each partition.
    pub evictable_bytes: usize,
}

#[derive(Debug)]
struct Cached {
    producer: Producer,
    /// Whether the producer may differ from its entry in a page.
    is_dirty: bool,
}

/// The result of one step of a sweep over the table.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SweepStep {
    /// The producer ID at which the next step starts, or `None` after the last step.
    pub(crate) next_id: Option<i64>,
    /// The number of producers that the step has encoded or decoded.
    pub(crate) visited: usize,
}

/// The producers of one partition.
#[derive(Debug, Default)]
pub(super) struct ProducerTable {
    cache: HashMap<i64, Cached, FxBuildHasher>,
    pages: Vec<Page>,
    len: usize,
    /// A counter that rises whenever pages are rebuilt.
    version: u64,
    /// The sum of [`Page::heap_bytes`].
    page_bytes: usize,
    /// The sum of [`Page::evictable_bytes`].
    evictable_bytes: usize,
    /// Whether the budget knows the current [usage](Self::usage).
    pub(super) is_accounted: bool,
}

impl ProducerTable {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Returns the pages, which lack the changes since the last write-back.
    pub(super) fn pages(&self) -> &[Page] {
        &self.pages
    }

    pub(super) fn version(&self) -> u64 {
        self.version
    }

    pub(super) fn usage(&self) -> ProducerUsage {
        let cache_bytes = self.cache.allocation_size() + self.cache.len() * BATCH_LIST_BYTES;
        ProducerUsage {
            producers: self.len,
            bytes: cache_bytes + self.page_bytes + self.pages.capacity() * size_of::<Page>(),
            evictable_bytes: cache_bytes + self.evictable_bytes,
        }
    }

    /// Returns a producer without caching it, so that rejected batches take no memory.
    #[inline]
    pub(super) fn get(&self, id: i64) -> Option<Cow<'_, Producer>> {
        match self.cache.get(&id) {
            Some(cached) => Some(Cow::Borrowed(&cached.producer)),
            None => load(&self.pages, id).map(Cow::Owned),
        }
    }

    /// Returns a producer for a change. If the table lacks the producer, `new` creates it.
    #[inline]
    pub(super) fn get_or_insert_with(
        &mut self,
        id: i64,
        new: impl FnOnce() -> Producer,
    ) -> &mut Producer {
        if self.cache.len() >= CACHED_MAX && !self.cache.contains_key(&id) {
            self.pack();
        }

        let cached = match self.cache.entry(id) {
            CacheEntry::Occupied(occupied) => occupied.into_mut(),
            CacheEntry::Vacant(vacant) => {
                let packed = load(&self.pages, id);
                self.len += usize::from(packed.is_none());
                self.is_accounted = false;
                vacant.insert(Cached {
                    producer: packed.unwrap_or_else(new),
                    is_dirty: true,
                })
            }
        };
        cached.is_dirty = true;
        &mut cached.producer
    }

    /// Returns a producer for a change, if the table has it.
    pub(super) fn get_mut(&mut self, id: i64) -> Option<&mut Producer> {
        if !self.cache.contains_key(&id) {
            self.insert(id, load(&self.pages, id)?);
        }
        let cached = self.cache.get_mut(&id)?;
        cached.is_dirty = true;
        Some(&mut cached.producer)
    }

    /// Adds or replaces a producer.
    pub(super) fn insert(&mut self, id: i64, producer: Producer) {
        *self.get_or_insert_with(id, || Producer::new(0, 0)) = producer;
    }

    pub(super) fn remove(&mut self, id: i64) -> Option<Producer> {
        let cached = self.cache.remove(&id).map(|cached| cached.producer);
        let packed = load(&self.pages, id);
        if packed.is_some() {
            let index = page::index_of(&self.pages, id);
            let page = self.pages[index].clone();
            let others: Vec<_> = page.entries().filter(|entry| entry.id != id).collect();
            self.replace_pages(index..index + 1, &others);
        }

        let removed = cached.or(packed)?;
        self.record_removed(1);
        Some(removed)
    }

    /// Returns all producers with their IDs, in no particular order.
    pub(super) fn iter(&self) -> impl Iterator<Item = (i64, Cow<'_, Producer>)> {
        let cached = self.cache.iter();
        let cached = cached.map(|(id, cached)| (*id, Cow::Borrowed(&cached.producer)));
        let packed = self.pages.iter().flat_map(Page::entries);
        let packed = packed.filter(|entry| !self.cache.contains_key(&entry.id));
        cached.chain(packed.map(|entry| (entry.id, Cow::Owned(entry.producer()))))
    }

    /// Lets `keeps` change every producer, and removes those for which it returns `false`.
    pub(super) fn retain(&mut self, mut keeps: impl FnMut(i64, &mut Producer) -> bool) {
        self.pack();

        let mut removed_count = 0;
        for index in 0..self.pages.len() {
            let page = self.pages[index].clone();
            let mut kept = Bodies::default();
            for entry in page.entries() {
                let mut producer = entry.producer();
                if keeps(entry.id, &mut producer) {
                    kept.push(entry.id, &producer);
                } else {
                    removed_count += 1;
                }
            }

            let kept = kept.entries();
            if !page.entries().eq(kept.iter().copied()) {
                self.replace_pages(index..index + 1, &kept);
            }
        }
        self.record_removed(removed_count);
    }

    /// Packs the table, and shows `is_removed` the entries of a few pages in order, starting with
    /// the page of `from_id`. Removes the entries for which it returns `true`. Skips the pages
    /// unless one of them [has](Page::oldest_use_ms) a producer last used by `used_by_ms`.
    pub(super) fn sweep(
        &mut self,
        from_id: i64,
        used_by_ms: i64,
        mut is_removed: impl FnMut(Entry<'_>) -> bool,
    ) -> SweepStep {
        let mut visited = self.pack();
        let start = page::index_of(&self.pages, from_id);
        let indexes = start..self.pages.len().min(start + STEP_PAGES);
        let next_id = self.pages.get(indexes.end).map(|page| page.first_id);

        // An empty page is merged with its neighbours here.
        let pages = &self.pages[indexes.clone()];
        let can_merge = pages.len() > 1 && pages.iter().any(Page::is_empty);
        if !can_merge && pages.iter().all(|page| page.oldest_use_ms > used_by_ms) {
            return SweepStep { next_id, visited };
        }

        let pages = pages.to_vec();
        let mut entries: Vec<_> = pages.iter().flat_map(Page::entries).collect();
        let count_before = entries.len();
        visited += count_before;
        entries.retain(|entry| !is_removed(*entry));
        if can_merge || entries.len() < count_before {
            self.replace_pages(indexes, &entries);
            self.record_removed(count_before - entries.len());
        }
        SweepStep { next_id, visited }
    }

    /// Writes the changed producers back and frees the cache. Returns their number.
    #[cold]
    pub(super) fn pack(&mut self) -> usize {
        if self.cache.capacity() == 0 {
            return 0;
        }
        let written_count = self.write_back();
        self.cache = HashMap::default();
        self.is_accounted = false;
        written_count
    }

    /// Rebuilds the pages of the changed producers. Returns the number of those producers.
    pub(super) fn write_back(&mut self) -> usize {
        let mut bodies = Bodies::default();
        for (id, cached) in &mut self.cache {
            if std::mem::take(&mut cached.is_dirty) {
                bodies.push(*id, &cached.producer);
            }
        }
        let mut changed = bodies.entries();
        changed.sort_unstable_by_key(|entry| entry.id);

        if self.pages.is_empty() && !changed.is_empty() {
            self.replace_pages(0..0, &changed);
            return changed.len();
        }

        let mut rest = &changed[..];
        while let Some(first) = rest.first() {
            let index = page::index_of(&self.pages, first.id);
            let last_id = self.last_id_before(index + 1);
            let (in_page, later) = rest.split_at(rest.partition_point(|entry| entry.id <= last_id));
            rest = later;

            // The sort is stable, so a changed entry comes before the entry that it replaces.
            let page = self.pages[index].clone();
            let mut entries: Vec<_> = in_page.iter().copied().chain(page.entries()).collect();
            entries.sort_by_key(|entry| entry.id);
            entries.dedup_by_key(|entry| entry.id);
            self.replace_pages(index..index + 1, &entries);
        }
        changed.len()
    }

    /// Returns the end of the range of the page before `index`.
    fn last_id_before(&self, index: usize) -> i64 {
        let next = self.pages.get(index);
        next.map_or(i64::MAX, |next| next.first_id - 1)
    }

    /// Replaces the pages at `indexes` by pages that cover the same IDs, and have these sorted
    /// entries. The new pages are equally full, so that a later insertion rarely splits one.
    fn replace_pages(&mut self, indexes: Range<usize>, entries: &[Entry<'_>]) {
        self.version += 1;
        self.is_accounted = false;

        let first_page = self.pages.get(indexes.start);
        let mut first_id = first_page.map_or(i64::MIN, |page| page.first_id);
        let last_id = self.last_id_before(indexes.end);
        let page_count = entries.len().div_ceil(PAGE_ENTRIES_MAX).max(1);

        let mut new_pages = Vec::with_capacity(page_count);
        let mut rest = entries;
        for pages_left in (1..=page_count).rev() {
            let (in_page, later) = rest.split_at(rest.len().div_ceil(pages_left));
            let page_last_id = later.first().map_or(last_id, |next| next.id - 1);
            let page = Page::new(first_id..=page_last_id, in_page, self.version);
            self.page_bytes += page.heap_bytes();
            self.evictable_bytes += page.evictable_bytes;
            new_pages.push(page);
            first_id = page_last_id.saturating_add(1);
            rest = later;
        }

        // Most partitions only ever have one page, so the first pages get no spare capacity.
        if self.pages.is_empty() {
            self.pages = new_pages;
            return;
        }
        for page in self.pages.splice(indexes, new_pages) {
            self.page_bytes -= page.heap_bytes();
            self.evictable_bytes -= page.evictable_bytes;
        }
    }

    /// Counts removed producers, and frees the memory that the others do not need.
    fn record_removed(&mut self, count: usize) {
        self.len -= count;
        self.is_accounted = false;
        if self.len == 0 {
            *self = Self {
                version: self.version,
                ..Self::default()
            };
        } else if self.pages.capacity() > 4 * self.pages.len() {
            self.pages.shrink_to_fit();
        }
    }

    /// Panics if an invariant of the pages is violated.
    pub(super) fn check_invariants(&self) {
        assert!(self.cache.len() <= CACHED_MAX, "the cache is bounded");
        assert!(
            self.pages
                .first()
                .is_none_or(|page| page.first_id == i64::MIN)
                && self.pages.is_sorted_by(|a, b| a.first_id < b.first_id),
            "the pages cover all IDs in order"
        );

        let page_bytes: usize = self.pages.iter().map(Page::heap_bytes).sum();
        let evictable_bytes: usize = self.pages.iter().map(|page| page.evictable_bytes).sum();
        assert_eq!(page_bytes, self.page_bytes);
        assert_eq!(evictable_bytes, self.evictable_bytes);
    }
}

#[cold]
fn load(pages: &[Page], id: i64) -> Option<Producer> {
    page::find(pages, id).map(|entry| entry.producer())
}

/// Newly encoded producers, which share one buffer.
#[derive(Default)]
struct Bodies {
    bytes: Writer,
    /// The ID of each producer, and the position of its body.
    positions: Vec<(i64, Range<usize>)>,
}

impl Bodies {
    fn push(&mut self, id: i64, producer: &Producer) {
        let start = self.bytes.len();
        page::write_body(producer, &mut self.bytes);
        self.positions.push((id, start..self.bytes.len()));
    }

    fn entries(&self) -> Vec<Entry<'_>> {
        let entry = |(id, position): &(i64, Range<usize>)| Entry {
            id: *id,
            body: &self.bytes.as_slice()[position.clone()],
        };
        self.positions.iter().map(entry).collect()
    }
}

//! The tail cache: keeps the records of recent WAL batches in memory for caught-up consumers.
//!
//! A *WAL batch* is one write to the shard's write-ahead log, and an *extent* is one log's records
//! in it. For each new batch, the WAL gets memory from [`TailCache::memory_of`], gives each log a
//! slice of it, and registers the batch with [`TailCache::insert`]. [`TailCache::shrink`] evicts.
//! An *LSN* is a byte position in a shard's WAL.
//!
//! A large WAL batch keeps its own buffer. The records of a small one are copied to a shared chunk,
//! because its aligned buffer costs two to three times its size, and that size is a whole block
//! even for one 100-byte record.
//!
//! Memory is accounted per buffer and per chunk, since any slice keeps the whole allocation alive,
//! plus the bookkeeping for each batch and extent. Above the limit, the oldest batches are evicted,
//! and their logs read those extents from the WAL or the segment instead. Slices held by readers
//! stay valid.
//!
//! The cache announces its evictions, so that the segment flush task can [save unflushed
//! records](crate::segment_flush) first. It divides its contents into *stripes* of an eighth of its
//! size. Whenever a stripe is full, the *horizon* advances to the LSN that was inserted five
//! stripes earlier, which leaves two stripes before anything newer than the last horizon is
//! evicted.

use std::cell::Cell;
use std::collections::{BTreeSet, VecDeque};
use std::rc::Rc;

use bytes::Bytes;
use smallvec::SmallVec;
use tailwater_shards::{Arena, BLOCK_BYTES, footprint};

use super::batch::{BatchLayout, EncodedBatch};
use super::format::{ENTRY_HEADER_BYTES, EntryHeader};
use super::listener::{WalExtent, WalListener};
use super::write_queue::ExternalEntry;
use crate::deque::PagedDeque;

/// Size of the shared chunks for small WAL batches, unless the cache is too small for it.
const CHUNK_BYTES: usize = 256 << 10;

/// A chunk is at most the cache size divided by this, rounded down to whole blocks.
const CHUNK_DIVISOR: usize = 12;

/// The number of stripes that fit in the cache.
const STRIPES: usize = 8;

/// The number of stripes that are newer than the horizon.
const STRIPES_AFTER_HORIZON: usize = 5;

/// Bookkeeping bytes charged per cached WAL batch. This cost and the per-extent cost are twice the
/// item size, because a short queue may use only half of its allocated capacity.
const WAL_BATCH_COST: usize = 2 * size_of::<CachedWalBatch>() + 128;
const EXTENT_COST: usize = 2 * size_of::<WalExtent>() + size_of::<(Rc<dyn WalListener>, i64)>();

/// Returns the maximum cache memory used by WAL batches of this total size.
pub(crate) const fn cost_max(wal_batch_bytes: usize) -> usize {
    let wal_batches = wal_batch_bytes.div_ceil(BLOCK_BYTES);
    let extents = wal_batch_bytes / ENTRY_HEADER_BYTES;
    wal_batch_bytes + wal_batches * (footprint(0) + WAL_BATCH_COST) + extents * EXTENT_COST
}

/// Returns the maximum cache memory used by a WAL batch with one extent.
pub(crate) const fn cost_of_one(wal_batch_bytes: usize) -> usize {
    footprint(wal_batch_bytes) + WAL_BATCH_COST + EXTENT_COST
}

/// The memory that holds a WAL batch's extents.
#[derive(Clone)]
pub(crate) struct BatchMemory {
    bytes: Bytes,
    /// Position in the WAL batch at which `bytes` starts.
    begin: usize,
    weight: Weight,
}

/// The cache's accounting for a WAL batch's memory.
#[derive(Clone)]
enum Weight {
    /// A dedicated buffer of this size.
    Dedicated(usize),
    /// Part of a shared chunk.
    Shared(Rc<Chunk>),
}

/// Guard that counts a shared chunk against the cache's memory until no cached batch uses the
/// chunk.
struct Chunk {
    /// The cache's counter of the bytes in all its chunks.
    total: Rc<Cell<usize>>,
    bytes: usize,
}

impl Chunk {
    fn new(total: &Rc<Cell<usize>>, bytes: usize) -> Rc<Self> {
        total.set(total.get() + bytes);
        let total = Rc::clone(total);
        Rc::new(Self { total, bytes })
    }
}

impl Drop for Chunk {
    fn drop(&mut self) {
        self.total.set(self.total.get() - self.bytes);
    }
}

impl BatchMemory {
    /// Returns the memory of a large append that was written directly to its segment. Its records
    /// have their own buffer.
    pub(crate) fn of_external(entry: &ExternalEntry) -> Self {
        Self {
            bytes: entry.records.clone(),
            begin: 0,
            weight: Weight::Dedicated(entry.memory_bytes),
        }
    }

    /// Returns the bytes of the extent with this header.
    pub(crate) fn slice(&self, header: &EntryHeader) -> Bytes {
        let begin = header.body_offset as usize - self.begin;
        self.bytes.slice(begin..begin + header.body_len as usize)
    }
}

/// A WAL batch whose records are in the cache.
struct CachedWalBatch {
    lsn: u64,
    weight: Weight,
    extents: CachedExtents,
}

/// The extents that hold slices of a WAL batch's memory.
pub(crate) type CachedExtents = SmallVec<CachedExtent, 1>;

/// An extent whose log must be told when its WAL batch is evicted.
pub(crate) struct CachedExtent {
    /// The extent's log.
    pub(crate) log: Rc<dyn WalListener>,
    /// The extent's base offset.
    pub(crate) base: i64,
}

impl CachedWalBatch {
    /// Returns the memory charged for this batch, excluding its shared chunk.
    fn bytes(&self) -> usize {
        let dedicated = match &self.weight {
            Weight::Dedicated(bytes) => *bytes,
            Weight::Shared(_) => 0,
        };
        dedicated + WAL_BATCH_COST + self.extents.len() * EXTENT_COST
    }
}

/// A shard's tail cache.
pub(crate) struct TailCache {
    /// The cached batches, oldest first.
    wal_batches: PagedDeque<CachedWalBatch>,
    /// Memory charged for the cached batches, excluding shared chunks.
    bytes: usize,
    /// Total size of the shared chunks that are in use.
    chunk_bytes: Rc<Cell<usize>>,
    /// The allocator of shared chunks, or `None` if the cache is too small for them.
    arena: Option<Arena>,
    /// The chunk that is being filled.
    open_chunk: Option<Rc<Chunk>>,
    bytes_max: usize,
    /// The part of `bytes_max` that is temporarily used outside the cache.
    lent: usize,
    /// The two loans that make up `lent`, before it is capped.
    lent_to_coordinators: usize,
    lent_to_producers: usize,
    /// The memory of the batches in the stripe that is being filled.
    stripe_bytes: usize,
    /// The last LSN of each full stripe after the horizon, oldest first.
    stripe_ends: VecDeque<u64>,
    /// The horizon, until it is taken.
    horizon: Option<u64>,
}

impl TailCache {
    pub(crate) fn new(bytes_max: usize) -> Self {
        let chunk_bytes = CHUNK_BYTES.min(bytes_max / CHUNK_DIVISOR / BLOCK_BYTES * BLOCK_BYTES);
        Self {
            wal_batches: PagedDeque::default(),
            bytes: 0,
            chunk_bytes: Rc::default(),
            arena: (chunk_bytes > 0).then(|| Arena::new(chunk_bytes)),
            open_chunk: None,
            bytes_max,
            lent: 0,
            lent_to_coordinators: 0,
            lent_to_producers: 0,
            stripe_bytes: 0,
            stripe_ends: VecDeque::new(),
            horizon: None,
        }
    }

    /// Returns the memory in which to cache a WAL batch's extents: a copy in a shared chunk if they
    /// are small, and otherwise the batch's own buffer.
    pub(crate) fn memory_of(&mut self, plan: &BatchLayout, built: &EncodedBatch) -> BatchMemory {
        let extents = plan.extents_range();
        let copy = self.copy_to_chunk(&built.buf[extents.clone()], extents.start);
        copy.unwrap_or_else(|| BatchMemory {
            bytes: built.buf.bytes(),
            begin: 0,
            weight: Weight::Dedicated(footprint(plan.length)),
        })
    }

    /// Returns a copy of the extents that `plan` has added to the open batch `open_batch`.
    pub(crate) fn copy_of(&mut self, plan: &BatchLayout, open_batch: &[u8]) -> BatchMemory {
        let extents = plan.extents_range();
        let begin = extents.start;
        let records = &open_batch[extents];
        let copy = self.copy_to_chunk(records, begin);
        copy.unwrap_or_else(|| BatchMemory {
            bytes: Bytes::copy_from_slice(records),
            begin,
            weight: Weight::Dedicated(records.len()),
        })
    }

    /// Gives a small extent a copy of its records, which is cached under `lsn`. Returns the memory
    /// that the copy takes.
    pub(crate) fn recache(
        &mut self,
        log: &Rc<dyn WalListener>,
        extent: &mut WalExtent,
        lsn: u64,
    ) -> usize {
        let records = extent.mem.as_ref();
        let Some(copy) = records.and_then(|records| self.copy_to_chunk(records, 0)) else {
            return 0;
        };

        let cached = CachedExtent {
            log: Rc::clone(log),
            base: extent.span.base,
        };
        self.insert(lsn, &copy, CachedExtents::from([cached]));
        extent.lsn = lsn;
        extent.mem = Some(copy.bytes);
        extent.len as usize + WAL_BATCH_COST + EXTENT_COST
    }

    /// Returns how much memory [`Self::recache`] may take for each horizon. That is less than a
    /// stripe, so that the copies alone cannot keep advancing the horizon.
    pub(crate) fn recache_bytes_max(&self) -> usize {
        self.stripe_bytes_max() * 3 / 4
    }

    fn stripe_bytes_max(&self) -> usize {
        (self.bytes_max - self.lent) / STRIPES
    }

    /// Takes the horizon, if it has advanced since the last call.
    pub(crate) fn take_horizon(&mut self) -> Option<u64> {
        self.horizon.take()
    }

    /// Returns the horizon, unless it has been taken.
    pub(crate) fn horizon(&self) -> Option<u64> {
        self.horizon
    }

    /// Copies `records`, which start at position `begin` of their WAL batch, to a shared chunk.
    /// Returns `None` if they are empty or too large for that.
    #[inline]
    fn copy_to_chunk(&mut self, records: &[u8], begin: usize) -> Option<BatchMemory> {
        let arena = self.arena.as_mut()?;
        if !(1..=arena.part_bytes_max()).contains(&records.len()) {
            return None;
        }

        // Copy the records to the open chunk. If they start a new chunk, replace the guard. The old
        // chunk stays counted for as long as a cached batch holds its guard.
        let packed = arena.put(records);
        if packed.is_first {
            self.open_chunk = None;
        }
        let chunk_bytes = arena.chunk_bytes();
        let chunk = self
            .open_chunk
            .get_or_insert_with(|| Chunk::new(&self.chunk_bytes, chunk_bytes));
        Some(BatchMemory {
            bytes: packed.bytes,
            begin,
            weight: Weight::Shared(Rc::clone(chunk)),
        })
    }

    /// Registers a WAL batch whose extents' logs hold slices of `memory`.
    pub(crate) fn insert(&mut self, lsn: u64, memory: &BatchMemory, extents: CachedExtents) {
        if extents.is_empty() {
            // No log references this batch's memory.
            return;
        }
        let weight = memory.weight.clone();
        let wal_batch = CachedWalBatch {
            lsn,
            weight,
            extents,
        };
        self.bytes += wal_batch.bytes();
        self.stripe_bytes += wal_batch.bytes();
        if let Weight::Shared(_) = wal_batch.weight {
            self.stripe_bytes += memory.bytes.len();
        }
        self.wal_batches.push_back(wal_batch);

        // What exceeds a stripe counts towards the next, so that large batches do not delay the
        // horizon.
        if let Some(excess) = self.stripe_bytes.checked_sub(self.stripe_bytes_max()) {
            self.stripe_bytes = excess.min(self.stripe_bytes_max());
            self.stripe_ends.push_back(lsn);
            if self.stripe_ends.len() > STRIPES_AFTER_HORIZON {
                self.horizon = self.stripe_ends.pop_front();
            }
        }
    }

    /// Evicts the oldest batches until the cache is within its limit.
    ///
    /// The batches from `unwritten_lsn` on are not on disk yet, and are never evicted. Consumers
    /// may already read their records, and only the cache can serve those reads.
    pub(crate) fn shrink(&mut self, unwritten_lsn: Option<u64>) {
        while self.bytes() > self.bytes_max - self.lent {
            let is_written =
                |oldest: &CachedWalBatch| unwritten_lsn.is_none_or(|lsn| oldest.lsn < lsn);
            let Some(oldest) = self.wal_batches.pop_front_if(is_written) else {
                break;
            };
            self.bytes -= oldest.bytes();
            for CachedExtent { log, base } in oldest.extents {
                log.evicted(base, oldest.lsn);
            }
        }
    }

    /// Sets how much of the cache's budget is lent out, capped at half.
    pub(crate) fn lend(&mut self, bytes: usize) {
        self.lent_to_coordinators = bytes.min(self.bytes_max / 2);
        self.lend_to_producers(self.lent_to_producers);
    }

    /// Sets the loan to producer state. Both loans together are capped at three quarters.
    pub(crate) fn lend_to_producers(&mut self, bytes: usize) {
        self.lent_to_producers = bytes;
        self.lent = (self.lent_to_coordinators + bytes).min(self.bytes_max / 4 * 3);
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes + self.chunk_bytes.get()
    }

    pub(crate) fn clear(&mut self) {
        self.wal_batches = PagedDeque::default();
        self.bytes = 0;
        self.open_chunk = None;
    }

    pub(crate) fn check_invariants(&self) {
        let bytes: usize = self.wal_batches.iter().map(CachedWalBatch::bytes).sum();
        assert_eq!(bytes, self.bytes);
        // Count distinct chunks, because batches of relocated (copied) records can be inserted out
        // of chunk order.
        let chunks = self
            .wal_batches
            .iter()
            .filter_map(|wal_batch| match &wal_batch.weight {
                Weight::Shared(chunk) => Some(Rc::as_ptr(chunk)),
                Weight::Dedicated(_) => None,
            });
        let chunks = chunks.collect::<BTreeSet<_>>().len();
        let chunk = self.arena.as_ref().map_or(0, Arena::chunk_bytes);
        assert!(chunks * chunk <= self.chunk_bytes.get());
    }
}

//! The blocks that a shard has downloaded or is downloading, and the policy that divides memory
//! between their readers.
//!
//! A plain LRU cache would thrash when readers outnumber its blocks: each download would evict a
//! block before its reader comes back for it. Here a block stays until it has been read or its
//! reader has gone, and new downloads wait.
//!
//! Each entry tracks how far its reader has come ([`Usage`]), which decides when it may be evicted:
//!
//! ```text
//!   Ahead -> Awaited -> Reading    after UNREAD_HOLD without a fetch, or at the age HOLD_MAX
//!   Finished                       after FINISHED_HOLD
//!   Passed                         at once
//! ```
//!
//! A *block* is a run of whole batches from one remote segment. A *reader* is a consumer that moves
//! through a partition's blocks, one fetch after another. A block is *charged* for the memory that
//! is reserved for it.

use std::collections::BTreeMap;
use std::ops::{Bound, Range, RangeInclusive};
use std::time::Duration;

use tailwater_shards::Instant;

use super::block::Block;

/// The time after its last use for which an unread block is kept while other readers wait for
/// memory.
pub(super) const UNREAD_HOLD: Duration = Duration::from_secs(2);
/// The time for which a block that was read to its end is kept, because a fetch may discard what it
/// has read and read it again.
const FINISHED_HOLD: Duration = Duration::from_millis(200);
/// The age from which a block is evicted even if it is in use, so that slow readers cannot block
/// others indefinitely.
const HOLD_MAX: Duration = Duration::from_secs(30);
/// The time without a fetch after which a reader loses its share of the memory.
const READER_IDLE: Duration = Duration::from_secs(10);
/// The most blocks in memory, which bounds the scans below. Smaller blocks are charged as this
/// fraction of the memory.
const BLOCKS_MAX: usize = 512;

/// The key of a block in the cache.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct BlockKey {
    /// The ID of the [`RemoteLog`](super::RemoteLog).
    log: u64,
    end_offset: i64,
}

/// The progress of a block's most recent reader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Usage {
    /// The block was read ahead, and no fetch has reached it.
    Ahead,
    /// A fetch needs the block, and has not read from it yet.
    Awaited,
    /// A fetch has read a part.
    Reading,
    /// A fetch has read up to the end.
    Finished,
    /// A later fetch has continued after the end.
    Passed,
}

/// A block's place in the cache.
pub(super) struct Entry {
    start_offset: i64,
    /// `None` until the download has ended.
    pub(super) block: Option<Block>,
    pub(super) usage: Usage,
    /// The time of the last fetch that asked for the block or was about to.
    pub(super) used_at: Instant,
    loaded_at: Instant,
    /// The memory reserved for the block; 0 while it waits for memory.
    pub(super) charged_bytes: usize,
    /// The number of blocks to read ahead once this one is read.
    pub(super) read_ahead_blocks: usize,
}

impl Entry {
    /// Returns whether no reader is expected to use the block.
    fn is_unused(&self, now: Instant) -> bool {
        self.block.is_some() && (self.usage == Usage::Passed || self.used_at + READER_IDLE <= now)
    }

    /// Returns whether the block may be evicted for a reader that last fetched at `requested_at`.
    ///
    /// The holds are measured up to that time and not up to `now`. Otherwise, while a consumer
    /// pauses, its queued downloads would evict its completed ones.
    fn yields_to(&self, requested_at: Instant, now: Instant) -> bool {
        if self.block.is_none() {
            return false;
        }
        match self.usage {
            Usage::Passed => true,
            Usage::Finished if self.used_at + FINISHED_HOLD <= now => true,
            _ => {
                let held_until = (self.used_at + UNREAD_HOLD).min(self.loaded_at + HOLD_MAX);
                held_until <= requested_at
            }
        }
    }
}

/// The blocks of one shard.
///
/// Invariant: the offset ranges of a log's entries do not overlap. Only its download removes an
/// entry without a block.
pub(super) struct BlockCache {
    entries: BTreeMap<BlockKey, Entry>,
    bytes_max: usize,
    charged_bytes: usize,
}

impl BlockCache {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self {
            entries: BTreeMap::new(),
            bytes_max,
            charged_bytes: 0,
        }
    }

    /// Returns the entry that contains `offset`, and its end offset.
    pub(super) fn find(&mut self, log: u64, offset: i64) -> Option<(i64, &mut Entry)> {
        let (key, entry) = self.entries.range_mut(ending_after(log, offset)).next()?;
        (entry.start_offset <= offset).then_some((key.end_offset, entry))
    }

    /// Returns the entry of a download in progress.
    pub(super) fn loading(&mut self, key: BlockKey) -> &mut Entry {
        self.entries
            .get_mut(&key)
            .expect("a loading entry is not evicted")
    }

    /// Returns the largest range around `offset` that has no entry, or `None` if `offset` has one.
    pub(super) fn vacancy(&self, log: u64, offset: i64) -> Option<Range<i64>> {
        let before = self.entries.range(ending_by(log, offset)).next_back();
        let after = self.entries.range(ending_after(log, offset)).next();
        let start = before.map_or(0, |(key, _)| key.end_offset);
        let end = after.map_or(i64::MAX, |(_, entry)| entry.start_offset);
        (offset < end).then_some(start..end)
    }

    /// Adds an entry without memory for `offsets`, which must be [vacant](Self::vacancy).
    pub(super) fn insert(
        &mut self,
        log: u64,
        offsets: Range<i64>,
        usage: Usage,
        read_ahead_blocks: usize,
        now: Instant,
    ) -> BlockKey {
        let entry = Entry {
            start_offset: offsets.start,
            block: None,
            usage,
            used_at: now,
            loaded_at: now,
            charged_bytes: 0,
            read_ahead_blocks,
        };
        let key = BlockKey {
            log,
            end_offset: offsets.end,
        };
        let replaced = self.entries.insert(key, entry);
        assert!(replaced.is_none(), "blocks do not overlap");
        key
    }

    /// Stores a downloaded block. Its batch table is charged only now, and the next reservation
    /// makes room for it.
    pub(super) fn fill(&mut self, key: BlockKey, block: Block, now: Instant) {
        self.charge(key, block.memory_bytes());
        let entry = self.loading(key);
        entry.block = Some(block);
        entry.loaded_at = now;
        entry.used_at = now;
    }

    pub(super) fn remove(&mut self, key: BlockKey) {
        if let Some(entry) = self.entries.remove(&key) {
            self.charged_bytes -= entry.charged_bytes;
        }
    }

    /// Marks the finished blocks directly before `offset` as passed, because a fetch now reads from
    /// there. Returns whether there were any.
    pub(super) fn pass(&mut self, log: u64, offset: i64) -> bool {
        let before = self.entries.range_mut(ending_by(log, offset)).rev();
        let mut has_passed = false;
        for (_, entry) in before.take_while(|(_, entry)| entry.usage == Usage::Finished) {
            entry.usage = Usage::Passed;
            has_passed = true;
        }
        has_passed
    }

    /// Returns the memory for one reader's blocks, in bytes. `waiting_readers` is the number of
    /// readers without a block.
    pub(super) fn reader_share(&self, waiting_readers: usize, now: Instant) -> usize {
        let is_current = |entry: &&Entry| {
            entry.block.is_some()
                && matches!(entry.usage, Usage::Awaited | Usage::Reading)
                && !entry.is_unused(now)
        };
        let readers = waiting_readers + self.entries.values().filter(is_current).count();
        self.read_ahead_bytes_max() / readers.max(1)
    }

    /// Reserves memory for a block that a fetch needs, and returns whether there was enough. A
    /// block that is larger than the cache needs an empty cache.
    pub(super) fn reserve(&mut self, key: BlockKey, bytes: usize, now: Instant) -> bool {
        let requested_at = self.loading(key).used_at;
        self.reserve_within(key, bytes, self.bytes_max, |entry| {
            entry.yields_to(requested_at, now)
        })
    }

    /// Reserves memory for read-ahead, which evicts only unused blocks and leaves room for new
    /// readers.
    pub(super) fn reserve_ahead(&mut self, key: BlockKey, bytes: usize, now: Instant) -> bool {
        self.reserve_within(key, bytes, self.read_ahead_bytes_max(), |entry| {
            entry.is_unused(now)
        })
    }

    /// Returns the memory that read-ahead may fill. The last quarter is left for new readers.
    fn read_ahead_bytes_max(&self) -> usize {
        self.bytes_max - self.bytes_max / 4
    }

    /// Reserves `bytes` if they and the blocks that are not evictable fit in `limit`, and evicts
    /// blocks as necessary.
    fn reserve_within(
        &mut self,
        key: BlockKey,
        bytes: usize,
        limit: usize,
        is_evictable: impl Fn(&Entry) -> bool,
    ) -> bool {
        let mut candidates = Vec::new();
        let mut needed = self.charge_for(bytes);
        for (key, entry) in &self.entries {
            if is_evictable(entry) {
                candidates.push((entry.usage != Usage::Passed, entry.used_at, *key))
            } else {
                needed += entry.charged_bytes;
            }
        }
        if needed > limit {
            return false;
        }

        // Evict only as much as is needed: passed blocks first, and then the least recently used.
        self.charge(key, bytes);
        candidates.sort_unstable();
        for (_, _, key) in candidates {
            if self.charged_bytes <= self.bytes_max {
                break;
            }
            self.remove(key);
        }
        true
    }

    /// Returns the memory that is charged for a block of this size.
    fn charge_for(&self, bytes: usize) -> usize {
        bytes.clamp(self.bytes_max.div_ceil(BLOCKS_MAX), self.bytes_max)
    }

    fn charge(&mut self, key: BlockKey, bytes: usize) {
        let bytes = self.charge_for(bytes);
        let before = std::mem::replace(&mut self.loading(key).charged_bytes, bytes);
        self.charged_bytes = self.charged_bytes - before + bytes;
    }
}

/// Returns the range of the keys of a log's blocks that end at or before `offset`.
fn ending_by(log: u64, offset: i64) -> RangeInclusive<BlockKey> {
    let key = |end_offset| BlockKey { log, end_offset };
    key(i64::MIN)..=key(offset)
}

/// Returns the range of the keys of a log's blocks that end after `offset`.
fn ending_after(log: u64, offset: i64) -> (Bound<BlockKey>, Bound<BlockKey>) {
    let key = |end_offset| BlockKey { log, end_offset };
    (Bound::Excluded(key(offset)), Bound::Included(key(i64::MAX)))
}

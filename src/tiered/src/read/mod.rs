//! Reads of remote records for fetches and offset lookups.
//!
//! A fetch never waits for the bucket here. [`RemoteReader::try_read`] returns what is in memory,
//! or starts a download and wakes the partition's fetches when it ends.
//!
//! - `catalog` finds a segment and its index, through a cache of manifests, pages and indexes
//!   (`object_cache`).
//! - `download` loads the block that a fetch needs, and reads ahead.
//! - `block_cache` holds the blocks and decides which to evict.
//! - `lookup` finds records by timestamp.
//!
//! A *block* is the unit of downloading and caching: consecutive whole batches of one segment. A
//! *manifest* and its *pages* are the objects that list a partition's segments.
//!
//! Remote reads bypass the local log's read path, so a failed download cannot take a log offline.
//! Unread blocks are kept for a while, because with more readers than blocks an LRU cache would
//! evict every block before its reader returns. An error is reported once per attempt, because
//! repeating it during the backoff would make consumers spin.

mod block;
mod block_cache;
mod catalog;
mod download;
mod lookup;
mod object_cache;
mod remote_log;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;

use tailwater_shards::sync::{Notify, Semaphore};
use tailwater_shards::{Counter, count_many, now};
use tailwater_storage::{AbortedTransaction, Read, TopicPartition};

use self::block_cache::{BlockCache, Usage};
use self::catalog::Catalog;
use self::download::Miss;
pub use self::remote_log::{RemoteLog, RemoteLogOwner, RemoteLogState};
use crate::{Bucket, RemoteError};

/// The most block downloads in flight per shard, and the most searches for a block. Further ones
/// wait.
const DOWNLOADS_MAX: u64 = 32;
/// The most offset lookups in progress per shard. Further ones wait.
const LOOKUPS_MAX: u64 = 16;
/// The most lookups per shard whose blocks grow beyond the smallest size. Further ones continue
/// with small blocks.
const LONG_SCANS_MAX: u64 = 2;
/// The most downloads per shard that start before their segment's index has arrived. Further ones
/// wait for the index.
const EARLY_DOWNLOADS_MAX: u64 = 2;

/// The limits of one read.
#[derive(Clone, Copy, Debug)]
pub struct ReadLimits {
    /// The most bytes to return.
    pub bytes_max: usize,
    /// The size up to which the first batch may exceed `bytes_max` (KIP-74).
    pub first_batch_bytes_max: usize,
    /// Whether to return aborted transactions.
    pub wants_aborted: bool,
}

/// The result of [`RemoteReader::try_read`].
#[derive(Debug, Default)]
pub struct RemoteRead {
    /// Whole batches. It is empty if not even one fit.
    pub read: Read,
    /// The aborted transactions that overlap the batches, if requested.
    pub aborted: Vec<AbortedTransaction>,
}

/// A shard's reader of remote records. Its caches use half of
/// [`RemoteConfig::memory_bytes`](crate::RemoteConfig).
pub struct RemoteReader {
    catalog: Catalog,
    /// The size of a block while memory is plentiful.
    block_bytes_max: usize,
    blocks: RefCell<BlockCache>,
    /// The cache misses that are being served or have failed recently, by log ID and offset.
    misses: RefCell<BTreeMap<(u64, i64), Miss>>,
    /// Held by the download that is next to get memory, so that downloads get it in FIFO order.
    memory_queue: Semaphore,
    memory_released: Notify,
    // These semaphores enforce the limits at the top of this file.
    searches: Semaphore,
    downloads: Semaphore,
    early_downloads: Semaphore,
    read_aheads: Semaphore,
    lookups: Semaphore,
    long_scans: Semaphore,
    /// The ID of the most recently opened [`RemoteLog`].
    last_log_id: Cell<u64>,
}

impl RemoteReader {
    /// Creates a reader with empty caches. Does no I/O.
    pub fn new(bucket: Bucket) -> Rc<Self> {
        let memory_bytes = bucket.config().memory_bytes / 2;
        let catalog_bytes = memory_bytes / 8;
        Rc::new(Self {
            block_bytes_max: bucket.config().read_bytes,
            catalog: Catalog::new(bucket, catalog_bytes),
            blocks: RefCell::new(BlockCache::new(memory_bytes - catalog_bytes)),
            misses: RefCell::default(),
            memory_queue: Semaphore::new(1),
            memory_released: Notify::new(),
            searches: Semaphore::new(DOWNLOADS_MAX),
            downloads: Semaphore::new(DOWNLOADS_MAX),
            early_downloads: Semaphore::new(EARLY_DOWNLOADS_MAX),
            read_aheads: Semaphore::new(DOWNLOADS_MAX),
            lookups: Semaphore::new(LOOKUPS_MAX),
            long_scans: Semaphore::new(LONG_SCANS_MAX),
            last_log_id: Cell::new(0),
        })
    }

    /// Opens the remote part of a log. It shares no cached records with earlier handles, so an
    /// owner opens a new one after a truncation.
    pub fn open(&self, tp: TopicPartition, owner: Box<dyn RemoteLogOwner>) -> Rc<RemoteLog> {
        self.last_log_id.update(|id| id + 1);
        Rc::new(RemoteLog::new(self.last_log_id.get(), tp, owner))
    }

    /// Reads whole batches from the start of `offsets`, as far as they are in memory. Returns
    /// `None` if no batch is in memory. The log's owner is then
    /// [woken](RemoteLogOwner::wake_fetches) when the read should be repeated. The caller must have
    /// [skipped known gaps](RemoteLog::skip_gaps).
    ///
    /// # Errors
    /// Returns the error of a failed download once. Reads then return `None` until the retry, so
    /// that a fetch with other partitions can still wait for them.
    pub fn try_read(
        self: &Rc<Self>,
        log: &Rc<RemoteLog>,
        offsets: Range<i64>,
        limits: ReadLimits,
    ) -> Option<Result<RemoteRead, RemoteError>> {
        let mut blocks = self.blocks.borrow_mut();
        let now = now();

        // The reader has moved on from the blocks before this offset, so their memory can be
        // reused.
        if blocks.pass(log.id, offsets.start) {
            self.memory_released.notify_all();
        }

        // Read from consecutive cached blocks until one is missing or the limits are reached.
        let mut out = RemoteRead::default();
        let mut at = offsets.start;
        let mut has_batches = false;
        let mut read_ahead = None;
        out.read.next = at;
        while at < offsets.end
            && let Some((end, entry)) = blocks.find(log.id, at)
        {
            entry.used_at = now;
            let Some(block) = &entry.block else {
                // The block is still being downloaded. If the read begins in it, the download must
                // wake the fetch.
                if at == offsets.start {
                    entry.usage = Usage::Awaited;
                    return None;
                }
                break;
            };

            let batches = block.batches_in(at..end.min(offsets.end));
            has_batches |= !batches.is_empty();
            let is_finished = batches.is_empty() || block.read_into(batches, limits, &mut out);

            // The first read from a block starts the read-ahead after it.
            if !matches!(entry.usage, Usage::Reading | Usage::Finished) {
                read_ahead = Some((end..offsets.end, entry.read_ahead_blocks));
            }
            if !is_finished {
                entry.usage = Usage::Reading;
                break;
            }
            entry.usage = Usage::Finished;
            at = end;
        }
        drop(blocks);

        if let Some((offsets, count)) = read_ahead {
            download::start_read_ahead(self, log, offsets, count);
        }
        if has_batches {
            count_many(Counter::RemoteFetchBytes, out.read.bytes as u64);
            return Some(Ok(out));
        }

        // The blocks had no batch in the range, because compaction has removed those offsets.
        // Remember the gap, so that the repeated fetch starts after it.
        if at > offsets.start {
            log.record_gap(offsets.start..at.min(offsets.end));
            log.owner.wake_fetches();
            return None;
        }
        download::handle_miss(self, log, at).map(Err)
    }
}

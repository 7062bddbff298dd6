//! The background tasks that fill the block cache. They outlive the fetches that start them.
//!
//! [`handle_miss`] loads the one block that a fetch is waiting for, and queues for memory if
//! necessary. [`start_read_ahead`] loads the blocks after the one that is being read, but only
//! while memory is free. Its [`Window`] doubles for as long as the reader continues.
//!
//! A *block* is a run of whole batches from one remote segment, and the unit of caching. A *reader*
//! in the comments is a consumer that moves through the blocks, and the readers get equal *shares*
//! of the cache's memory. The variables named `reader` are something else: the shard's one
//! [`RemoteReader`], which serves all of them.

use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join;
use futures_util::stream::{FuturesOrdered, StreamExt};
use tailwater_shards::{Counter, count, now, sleep, spawn, timeout};

use super::block_cache::{BlockKey, UNREAD_HOLD, Usage};
use super::catalog::BlockLocation;
use super::{RemoteLog, RemoteReader};
use crate::{RemoteError, RemoteSegment, SegmentIndex};

/// The most cache misses that a shard serves at once. Further ones are ignored until their fetch is
/// repeated.
const MISSES_MAX: usize = 1024;
/// The number of blocks to read ahead after a cache miss. It doubles while the reader continues.
const READ_AHEAD_BLOCKS_MIN: usize = 2;
const READ_AHEAD_BLOCKS_MAX: usize = 16;
/// The interval at which a download that waits for memory checks whether a block has become
/// evictable.
const MEMORY_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// A cache miss whose block is being loaded, or whose retry is being delayed.
#[derive(Default)]
pub(super) struct Miss {
    /// The error that no fetch has received yet.
    error: Option<RemoteError>,
}

/// Starts to load the block that contains `offset`, unless that is in progress. If the load has
/// failed, returns its error to the first caller.
pub(super) fn handle_miss(
    reader: &Rc<RemoteReader>,
    log: &Rc<RemoteLog>,
    offset: i64,
) -> Option<RemoteError> {
    let mut misses = reader.misses.borrow_mut();
    if let Some(miss) = misses.get_mut(&(log.id, offset)) {
        return miss.error.take();
    }
    if misses.len() < MISSES_MAX {
        misses.insert((log.id, offset), Miss::default());
        let task = Downloader::new(reader, log).serve_miss(offset);
        spawn("remote read", Box::pin(task)).detach();
    }
    None
}

/// Starts to load up to `blocks` blocks from the start of `offsets`, as far as memory is free.
pub(super) fn start_read_ahead(
    reader: &Rc<RemoteReader>,
    log: &Rc<RemoteLog>,
    offsets: Range<i64>,
    blocks: usize,
) {
    if !offsets.is_empty()
        && let Some(permit) = reader.read_aheads.try_acquire(1)
    {
        let downloader = Downloader::new(reader, log);
        let task = async move {
            // Ignore a failure. The fetch that reaches the missing block repeats the download and
            // gets the error.
            let _ = downloader.read_ahead(offsets, blocks).await;
            drop(permit);
        };
        spawn("remote read-ahead", Box::pin(task)).detach();
    }
}

/// A task's access to one log.
#[derive(Clone)]
struct Downloader {
    reader: Rc<RemoteReader>,
    log: Rc<RemoteLog>,
}

/// The sizes that apply to each reader at present. Both shrink as readers are added.
struct ReaderSizes {
    block_bytes: usize,
    /// One reader's share of the memory.
    share_bytes: usize,
}

impl Downloader {
    fn new(reader: &Rc<RemoteReader>, log: &Rc<RemoteLog>) -> Self {
        Self {
            reader: Rc::clone(reader),
            log: Rc::clone(log),
        }
    }

    /// Loads the block for a cache miss, and then wakes the log's fetches.
    async fn serve_miss(self, offset: i64) {
        let misses = &self.reader.misses;
        let log = &self.log;
        if let Err(error) = log
            .retry_if_stale(async || self.load_at(offset).await)
            .await
        {
            // Report the error to one fetch. The miss stays registered during the pause, so that no
            // fetch starts a retry.
            misses
                .borrow_mut()
                .insert((log.id, offset), Miss { error: Some(error) });
            log.owner.wake_fetches();
            sleep(log.next_backoff()).await;
        }

        misses.borrow_mut().remove(&(log.id, offset));
        log.owner.wake_fetches();
    }

    /// Loads the block that contains `offset`, unless another task does, or its reader goes away
    /// first.
    async fn load_at(&self, offset: i64) -> Result<(), RemoteError> {
        let reader = &self.reader;
        let catalog = &self.reader.catalog;
        let tp = self.log.tp;
        let search = reader.searches.acquire(1).await;
        let segment = catalog.segment_at(&self.log, offset).await?;
        // The first block is small, because a fetch waits for it.
        let bytes_max = self.sizes().block_bytes.min(reader.block_bytes_max / 4);

        // Load the index. The start of a segment can be downloaded at the same time, which saves a
        // round trip.
        let is_at_start =
            offset == segment.base_offset && segment.bytes > 0 && !catalog.has_index(tp, segment);
        let early_download = if is_at_start {
            reader.early_downloads.try_acquire(1)
        } else {
            None
        };
        let head = async {
            if early_download.is_none() {
                return Ok(Bytes::new());
            }
            let range = 0..segment.bytes.min(bytes_max as u64);
            catalog.bucket.read_range(tp, &segment, range).await
        };
        let (index, head) = join(catalog.index(tp, segment), head).await;
        let index = index?;
        let head = head?;

        // Release the index and the search permit before waiting for memory.
        let location = self.locate_vacant(segment, &index, offset..i64::MAX, bytes_max);
        drop(index);
        drop(search);
        let Some(location) = location else {
            return Ok(());
        };

        // Add the entry before it has memory, so that later fetches find it and keep it alive.
        let offsets = location.offsets.clone();
        let key = reader.blocks.borrow_mut().insert(
            self.log.id,
            offsets,
            Usage::Awaited,
            READ_AHEAD_BLOCKS_MIN,
            now(),
        );
        if !self.wait_for_memory(key, location.bytes()).await {
            reader.blocks.borrow_mut().remove(key);
            return Ok(());
        }
        self.download(key, location, head).await
    }

    /// Waits until memory is reserved for a block. Gives up and returns false if no fetch has asked
    /// for the block for a while.
    async fn wait_for_memory(&self, key: BlockKey, bytes: usize) -> bool {
        let reader = &self.reader;
        let _first_in_queue = reader.memory_queue.acquire(1).await;
        let mut has_waited = false;
        while !reader.blocks.borrow_mut().reserve(key, bytes, now()) {
            if reader.blocks.borrow_mut().loading(key).used_at.elapsed() >= UNREAD_HOLD {
                return false;
            }
            if !has_waited {
                has_waited = true;
                count(Counter::RemoteFetchMemoryWaits);
            }
            let _ = timeout(MEMORY_RETRY_INTERVAL, reader.memory_released.notified()).await;
        }
        true
    }

    /// Downloads the block of a cache entry that has memory. `head` has the segment's first bytes
    /// if they are already downloaded, and is otherwise empty. Removes the entry if the download
    /// fails.
    async fn download(
        &self,
        key: BlockKey,
        location: BlockLocation,
        head: Bytes,
    ) -> Result<(), RemoteError> {
        let _permit = self.reader.downloads.acquire(1).await;
        let result = self
            .reader
            .catalog
            .load_block(&self.log, location, head)
            .await;

        let mut blocks = self.reader.blocks.borrow_mut();
        if blocks.loading(key).usage == Usage::Awaited {
            self.log.owner.wake_fetches();
        }
        match result {
            Ok(block) => {
                blocks.fill(key, block, now());
                Ok(())
            }
            Err(error) => {
                blocks.remove(key);
                self.reader.memory_released.notify_all();
                Err(error)
            }
        }
    }

    /// Divides the memory between the current readers. A share holds three blocks, within the
    /// limits on the block size.
    fn sizes(&self) -> ReaderSizes {
        let reader = &self.reader;
        let waiting_readers = reader.misses.borrow().len();
        let share_bytes = reader.blocks.borrow().reader_share(waiting_readers, now());
        let bytes_max = reader.block_bytes_max;
        ReaderSizes {
            block_bytes: (share_bytes / 3).clamp(bytes_max / 8, bytes_max),
            share_bytes,
        }
    }

    /// Locates a block at the start of `offsets` that overlaps no cached block. Returns `None` if
    /// that offset is cached or is no longer remote.
    fn locate_vacant(
        &self,
        segment: RemoteSegment,
        index: &SegmentIndex,
        offsets: Range<i64>,
        bytes_max: usize,
    ) -> Option<BlockLocation> {
        let vacant = self
            .reader
            .blocks
            .borrow()
            .vacancy(self.log.id, offsets.start)?;
        let upto = offsets
            .end
            .min(vacant.end)
            .min(self.log.owner.state().end_offset);
        let mut location = BlockLocation::new(segment, index, offsets.start, upto, bytes_max);
        location.offsets.start = location.offsets.start.max(vacant.start);
        (offsets.start < upto).then_some(location)
    }

    /// Starts the downloads of up to `blocks` blocks from the start of `offsets`, within the
    /// reader's share of the memory.
    async fn read_ahead(&self, offsets: Range<i64>, blocks: usize) -> Result<(), RemoteError> {
        let catalog = &self.reader.catalog;
        let ReaderSizes {
            block_bytes,
            share_bytes,
        } = self.sizes();
        let mut window = Window {
            offsets,
            // The block that is being read takes a part of the share.
            bytes_left: share_bytes.saturating_sub(block_bytes),
            blocks_left: blocks,
            block_bytes,
            next_blocks: READ_AHEAD_BLOCKS_MAX.min(blocks * 2),
        };
        self.skip_cached(&mut window);

        // Load the indexes of all segments in the window at once, or small segments would take a
        // round trip each. Without an index, the bytes that remain in a segment can only be
        // estimated from its offsets.
        let mut indexes = FuturesOrdered::new();
        let mut estimate = window.clone();
        while estimate.has_room() {
            let segment = catalog
                .segment_at(&self.log, estimate.offsets.start)
                .await?;
            let part_left = (segment.end_offset - estimate.offsets.start) as f64
                / (segment.end_offset - segment.base_offset) as f64;
            estimate.advance(
                segment.end_offset,
                (segment.bytes as f64 * part_left) as usize,
            );
            indexes.push_back(async move { (segment, catalog.index(self.log.tp, segment).await) });
        }

        while let Some((segment, index)) = indexes.next().await {
            if !self.read_ahead_in(segment, &*index?, &mut window) {
                break;
            }
        }
        Ok(())
    }

    /// Starts the downloads of the window's part in `segment`. Returns whether the window continues
    /// after it.
    fn read_ahead_in(
        &self,
        segment: RemoteSegment,
        index: &SegmentIndex,
        window: &mut Window,
    ) -> bool {
        loop {
            // Stop if a fetch is waiting for memory, because it has priority. Each round also skips
            // the block that the previous round has added.
            self.skip_cached(window);
            let is_fetch_waiting = self.reader.memory_queue.available() == 0;
            if !window.has_room() || is_fetch_waiting {
                return false;
            }
            if window.offsets.start >= segment.end_offset {
                return true;
            }

            let Some(location) =
                self.locate_vacant(segment, index, window.offsets.clone(), window.block_bytes)
            else {
                return false;
            };
            let mut blocks = self.reader.blocks.borrow_mut();
            let key = blocks.insert(
                self.log.id,
                location.offsets.clone(),
                Usage::Ahead,
                window.next_blocks,
                now(),
            );
            if !blocks.reserve_ahead(key, location.bytes(), now()) {
                blocks.remove(key);
                return false;
            }

            let this = self.clone();
            let task = async move { this.download(key, location, Bytes::new()).await };
            spawn("remote read-ahead", Box::pin(task)).detach();
        }
    }

    /// Advances the window past the blocks that are cached or loading, and keeps them from being
    /// evicted.
    fn skip_cached(&self, window: &mut Window) {
        let mut blocks = self.reader.blocks.borrow_mut();
        while window.has_room()
            && let Some((end, entry)) = blocks.find(self.log.id, window.offsets.start)
        {
            entry.used_at = now();
            if entry.usage == Usage::Passed {
                entry.usage = Usage::Ahead;
            }
            window.advance(end, entry.charged_bytes);
        }
    }
}

/// A reader's remaining read-ahead window.
#[derive(Clone)]
struct Window {
    offsets: Range<i64>,
    bytes_left: usize,
    blocks_left: usize,
    block_bytes: usize,
    /// The window's length in blocks once the reader reaches the blocks that are loaded now.
    next_blocks: usize,
}

impl Window {
    fn has_room(&self) -> bool {
        !self.offsets.is_empty() && self.blocks_left > 0 && self.bytes_left >= self.block_bytes
    }

    /// Moves the window's start to `offset`, past one block of `bytes`.
    fn advance(&mut self, offset: i64, bytes: usize) {
        self.offsets.start = offset;
        self.bytes_left = self.bytes_left.saturating_sub(bytes);
        self.blocks_left -= 1;
    }
}

//! Reads small evicted extents back from the WAL with shared reads, for a flush or a relocation.
//!
//! A flush goes log by log, but the WAL is in the order of the appends. Reading each extent alone
//! costs a whole block and a round trip to the disk, even for 70 bytes. A flush that does so is
//! slower than the appends, so it finds ever more extents evicted, until the WAL is full.
//!
//! ```text
//!   WAL    | headers  A1 B1 C1 D1 | headers  A2 B2 C2 D2 |
//!   reads             '---------'            '---------'
//! ```
//!
//! When log A has evicted extents, [`ReadBack`] therefore also loads those of the logs that follow
//! it, up to a memory limit. It sorts them by WAL position, and merges neighbours into one read.
//! The extents keep their records, as if they were cached, until their [`LoadedExtents`] is
//! dropped.
//!
//! This is only an optimization. An extent that cannot be read or is invalid stays evicted, and
//! [`Log::read_extent`] then reports the error.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use tailwater_shards::{IoClass, YieldBudget};

use super::read::extent_is_valid;
use super::{Log, WalExtent};
use crate::config::StorageConfig;
use crate::ids::Timeline;
use crate::wal::file::{WalFile, usize_of};
use crate::wal::listener::WalPosition;

/// The memory for the extents of the logs ahead, unless the read cache is smaller. One log gets at
/// most a quarter, so the four logs that are being flushed hold at most as much again.
const AHEAD_BYTES_MAX: usize = 4 << 20;
/// The most logs that one load looks at, which bounds its CPU time.
const AHEAD_LOGS_MAX: usize = 1024;
/// The memory of an extent besides its records: its [`WantedExtent`], offset and allocation.
const EXTENT_OVERHEAD_BYTES: usize = 96;

/// A larger extent is worth a read of its own.
const EXTENT_BYTES_MAX: u32 = 16 << 10;
/// The most unwanted bytes between two extents that share a read.
const GAP_BYTES_MAX: u64 = 16 << 10;
const READ_BYTES_MAX: u64 = 128 << 10;
const CONCURRENT_READS_MAX: usize = 8;

/// The [`WalExtent::lsn`] of a loaded extent. The tail cache neither evicts nor copies it.
const LOADED_LSN: u64 = u64::MAX;

/// A guard that keeps the records of one log's loaded extents in memory.
pub(crate) struct LoadedExtents<'a> {
    pub(crate) log: &'a Log,
    bases: Vec<i64>,
    bytes: usize,
}

impl<'a> LoadedExtents<'a> {
    fn new(log: &'a Log) -> Self {
        Self {
            log,
            bases: Vec::new(),
            bytes: 0,
        }
    }

    /// Gives an extent its records, unless they are invalid or it has moved during the read.
    async fn keep(&mut self, wanted: &WantedExtent, records: Bytes) {
        let tail = &self.log.inner.tail;
        let extent = tail.borrow().at(wanted.base).cloned();
        let Some(extent) = extent.filter(|extent| wanted.matches(extent)) else {
            return;
        };

        // Validation can yield, so the extent is checked again afterwards.
        if extent_is_valid(&records, &extent, self.log).await
            && matches!(self.log.has_moved(&extent), Ok(false))
        {
            self.bases.push(wanted.base);
            self.bytes += memory_bytes(&extent);
            tail.borrow_mut()
                .set_memory(wanted.base, LOADED_LSN, records);
        }
    }
}

impl Drop for LoadedExtents<'_> {
    fn drop(&mut self) {
        for base in &self.bases {
            let mut tail = self.log.inner.tail.borrow_mut();
            tail.evict_memory(*base, LOADED_LSN);
        }
    }
}

/// An extent that is about to be read.
struct WantedExtent {
    /// The index of its log's [`LoadedExtents`].
    owner: usize,
    base: i64,
    timeline: Timeline,
    location: WalPosition,
    len: u32,
}

impl WantedExtent {
    fn new(owner: usize, extent: &WalExtent) -> Self {
        Self {
            owner,
            base: extent.span.base,
            timeline: extent.span.timeline,
            location: extent.location.clone(),
            len: extent.len,
        }
    }

    /// Returns whether `extent` is still this one, in the same place. Its WAL file was then not
    /// reused.
    fn matches(&self, extent: &WalExtent) -> bool {
        extent.span.base == self.base
            && extent.span.timeline == self.timeline
            && extent.location.same(&self.location)
            && extent.len == self.len
    }

    fn end_position(&self) -> u64 {
        self.location.position + u64::from(self.len)
    }
}

/// A sequence of logs, each of which is returned with its small evicted extents loaded.
pub(crate) struct ReadBack<'a> {
    /// The logs that have not been returned yet.
    logs: &'a [&'a Log],
    /// Selects the WAL files whose extents are loaded.
    is_wanted_file: &'a dyn Fn(&WalFile) -> bool,
    /// The guards of the first of `logs`, which share their reads. No log is added until all are
    /// returned, because a log that joined alone would need its own reads.
    ahead: VecDeque<LoadedExtents<'a>>,
    bytes_max: usize,
}

impl<'a> ReadBack<'a> {
    pub(crate) fn new(
        config: &StorageConfig,
        logs: &'a [&'a Log],
        is_wanted_file: &'a dyn Fn(&WalFile) -> bool,
    ) -> Self {
        Self {
            logs,
            is_wanted_file,
            ahead: VecDeque::new(),
            bytes_max: AHEAD_BYTES_MAX.min(config.read_cache_bytes()),
        }
    }

    /// Returns the next log. Loads first if it has evicted extents, which may have been evicted
    /// since the last load.
    pub(crate) async fn next(&mut self) -> Option<LoadedExtents<'a>> {
        let logs = self.logs;
        let (log, rest) = logs.split_first()?;
        let has_evicted = {
            let tail = log.inner.tail.borrow();
            tail.unflushed().any(|extent| self.is_wanted(log, extent))
        };
        if has_evicted {
            Box::pin(self.load_ahead()).await;
        }

        self.logs = rest;
        let loaded = self.ahead.pop_front();
        Some(loaded.unwrap_or_else(|| LoadedExtents::new(log)))
    }

    fn is_wanted(&self, log: &Log, extent: &WalExtent) -> bool {
        is_small_and_evicted(log, extent) && (self.is_wanted_file)(&extent.location.file)
    }

    /// Loads what the logs ahead lack, and releases the logs that exceed the memory limit.
    async fn load_ahead(&mut self) {
        if self.ahead.is_empty() {
            let logs = self.logs.iter().take(AHEAD_LOGS_MAX);
            self.ahead.extend(logs.copied().map(LoadedExtents::new));
        }

        let mut wanted = Vec::new();
        let mut total_bytes = 0;
        let mut owner = 0;
        let mut yield_budget = YieldBudget::default();
        while owner < self.ahead.len() && total_bytes < self.bytes_max {
            yield_budget.spend(1).await;
            let log = self.ahead[owner].log;
            let mut log_bytes = self.ahead[owner].bytes;
            for extent in log.inner.tail.borrow().unflushed() {
                if log_bytes >= self.bytes_max / 4 {
                    break;
                }
                if self.is_wanted(log, extent) {
                    log_bytes += memory_bytes(extent);
                    wanted.push(WantedExtent::new(owner, extent));
                }
            }
            total_bytes += log_bytes;
            owner += 1;
        }

        self.ahead.truncate(owner);
        load(wanted, self.ahead.make_contiguous()).await;
    }
}

impl Log {
    /// Loads the small evicted extents that overlap these byte positions of a segment.
    pub(crate) async fn read_back(
        &self,
        segment_base: i64,
        range: Range<u64>,
    ) -> LoadedExtents<'_> {
        let mut wanted = Vec::new();
        if let Some(first) = self.extent_at_position(segment_base, range.start) {
            for extent in self.inner.tail.borrow().from(first.span.base) {
                if extent.span.segment_base != segment_base || extent.span.position >= range.end {
                    break;
                }
                if is_small_and_evicted(self, extent) {
                    wanted.push(WantedExtent::new(0, extent));
                }
            }
        }

        let mut loaded = LoadedExtents::new(self);
        if !wanted.is_empty() {
            Box::pin(load(wanted, std::slice::from_mut(&mut loaded))).await;
        }
        loaded
    }
}

fn is_small_and_evicted(log: &Log, extent: &WalExtent) -> bool {
    extent.mem.is_none()
        && !extent.is_external()
        && extent.len <= EXTENT_BYTES_MAX
        && extent.span.end <= log.inner.offsets.durable()
}

fn memory_bytes(extent: &WalExtent) -> usize {
    extent.len as usize + EXTENT_OVERHEAD_BYTES
}

/// Reads the extents in WAL order, and hands each to its owner.
async fn load(mut wanted: Vec<WantedExtent>, owners: &mut [LoadedExtents<'_>]) {
    wanted.sort_unstable_by_key(|extent| (extent.location.file.name, extent.location.position));

    let mut reads = stream::iter(runs(&wanted))
        .map(|run| async move {
            let WalPosition { file, position } = &run[0].location;
            let len = usize_of(run[run.len() - 1].end_position() - position);
            (run, file.read(IoClass::TailRead, *position, len).await)
        })
        .buffer_unordered(CONCURRENT_READS_MAX);

    let mut yield_budget = YieldBudget::default();
    while let Some((run, read)) = reads.next().await {
        let Ok(bytes) = read else { continue };
        for extent in run {
            yield_budget.spend(1).await;

            // The records are copied, because a slice would keep the whole read alive.
            let from = usize_of(extent.location.position - run[0].location.position);
            let records = Bytes::copy_from_slice(&bytes[from..from + extent.len as usize]);
            owners[extent.owner].keep(extent, records).await;
        }
    }
}

/// Splits sorted extents into the runs that share a read. A run's extents do not overlap, which
/// they could if their file was reused while they were collected.
fn runs(mut rest: &[WantedExtent]) -> impl Iterator<Item = &[WantedExtent]> {
    std::iter::from_fn(move || {
        let first = &rest.first()?.location;
        let shares_read = |[previous, next]: &&[WantedExtent; 2]| {
            let gap = next.location.position.checked_sub(previous.end_position());
            next.location.file.name == first.file.name
                && gap.is_some_and(|gap| gap <= GAP_BYTES_MAX)
                && next.end_position() - first.position <= READ_BYTES_MAX
        };
        let count = 1 + rest.array_windows::<2>().take_while(shares_read).count();
        rest.split_off(..count)
    })
}

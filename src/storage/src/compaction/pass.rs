//! Compacts one log, in as many passes as the offset map needs.
//!
//! The *offset map* is a fixed-size table from each key to its latest offset. As in Kafka, records
//! are *dirty* until a compaction has processed them.
//!
//! Each pass of [`clean`] fills the offset map, starting where the previous pass stopped. It then
//! rewrites all segments from the log start up to the end of the mapped range, merging small
//! neighbours into one.
//!
//! ```text
//!   log start        first_dirty        covered_upto        upto
//!    |---- clean -----|-- in offset map --|--- next pass ----|-- not cleanable
//!    '------------- rewritten ------------'
//! ```

use std::rc::Rc;

use tailwater_record::Limits;
use tailwater_shards::{expiry_clock_ms, random_u64};

use super::filter::{BatchRetention, Filter};
use super::new_segment::NewSegment;
use super::offset_map::OffsetMap;
use super::reader::SegmentReader;
use super::{CleanerError, ObsoleteSegments, YieldBudget, retire_obsolete};
use crate::log::{CleanSource, Log};
use crate::segment::SegmentName;
use crate::storage::StorageShard;

/// Once the replaced segment files reach this total size, they are deleted before compaction
/// continues.
const OLD_BYTES_MAX: u64 = 64 << 20;
/// Maximum total size of the segments merged into one, regardless of `segment.bytes`.
const GROUP_BYTES_MAX: u64 = i32::MAX as u64;

/// Lower bound of the size limit for one decompressed record, however small the memory budget.
const RECORD_BYTES_MIN: usize = 4 << 20;
/// Upper bound of the size limit for one decompressed record, however large the memory budget.
const RECORD_BYTES_MAX: usize = 64 << 20;
/// Lower bound of the zstd window limit, as a power of two: 8 MiB, which most compressors stay
/// below.
const WINDOW_LOG_MIN: u32 = 23;

/// Memory borrowed from the read cache during compaction, for the offset map and one decompressed
/// record.
struct MemoryLoan<'a> {
    shared: &'a StorageShard,
    bytes: usize,
}

impl<'a> MemoryLoan<'a> {
    fn take(shared: &'a StorageShard) -> Self {
        let bytes = shared.cache.lend(shared.config.cleaner_bytes());
        shared.cleaner.bytes.set(bytes);
        Self { shared, bytes }
    }

    /// Returns the bytes set aside for one decompressed record.
    fn record_bytes(&self) -> usize {
        (self.bytes / 2).min(RECORD_BYTES_MAX)
    }

    fn map_bytes(&self) -> usize {
        self.bytes - self.record_bytes()
    }

    /// Returns the decompression limits. A batch that exceeds them is retained unchanged.
    fn limits(&self) -> Limits {
        let record_bytes_max = self.record_bytes().max(RECORD_BYTES_MIN);
        let unlimited = Limits::default();
        let window = record_bytes_max.ilog2().max(WINDOW_LOG_MIN);
        Limits {
            record_bytes_max,
            zstd_window_log_max: window.min(unlimited.zstd_window_log_max),
            ..unlimited
        }
    }
}

impl Drop for MemoryLoan<'_> {
    fn drop(&mut self) {
        self.shared.cleaner.bytes.set(0);
        self.shared.cache.take_back(self.bytes);
    }
}

/// Compacts the cleanable part of a log.
pub(super) async fn clean(
    shared: &Rc<StorageShard>,
    log: &Log,
    old: &mut ObsoleteSegments,
) -> Result<(), CleanerError> {
    let loan = MemoryLoan::take(shared);
    loop {
        // Find the dirty range that may be compacted now.
        let now_ms = expiry_clock_ms();
        let Some(compaction) = log.compaction() else {
            return Ok(());
        };
        let sources = log.clean_sources(now_ms);
        let first_dirty = log.first_dirty();
        let upto = sources.last().map_or(0, |last| last.end);
        if upto <= first_dirty {
            return Ok(());
        }

        // Set up the filter for this pass.
        let mut yield_budget = YieldBudget {
            shared,
            log,
            timeline: log.timeline(),
            spent: 0,
        };
        // The offset range is an upper bound on the number of keys, even if compaction has left
        // gaps.
        let keys_max = u64::try_from(upto - first_dirty).expect("upto is above first_dirty");
        let secret = [random_u64(), random_u64()];
        let map = OffsetMap::new(loan.map_bytes(), keys_max, secret);
        let retention_ms = compaction.delete_retention_ms;
        let mut filter = Filter::new(map, loan.limits(), now_ms, retention_ms);

        // Keep expired tombstones while a replica may still lack them.
        filter.keeps_expired = !log.is_fully_replicated();
        filter.add_aborted(&Box::pin(log.aborted(0, upto)).await?);

        // Find the latest offset of as many keys as fit in the map.
        //
        // The call is boxed, like the one below, to avoid a miscompilation. With everything inlined
        // into one function, rustc 1.95.0 (LLVM 22.1) overwrote the lowest byte of the exception
        // pointer in a landing pad (`mov %r14b,%al`), and release builds of the simulator crashed
        // when a killed shard unwound through it.
        Box::pin(build_offset_map(
            &mut filter,
            &sources,
            first_dirty,
            &mut yield_budget,
        ))
        .await?;
        assert!(
            filter.covered_upto > first_dirty,
            "every compaction pass must make progress"
        );

        // Rewrite the segments without the superseded records.
        filter.last_batches = log.last_batches();
        for group in groups(sources, filter.covered_upto, log.segment_bytes()) {
            let bytes: u64 = group.iter().map(|source| source.len).sum();
            Box::pin(clean_group(
                shared,
                group,
                &mut filter,
                &mut yield_budget,
                old,
            ))
            .await?;
            old.bytes += bytes;
            if old.bytes >= OLD_BYTES_MAX {
                retire_obsolete(shared, old).await;
            }
        }

        yield_budget.check()?;
        log.set_cleaned(filter.covered_upto);
    }
}

/// Fills the offset map starting at `first_dirty`, and records the offset it reached.
async fn build_offset_map(
    filter: &mut Filter,
    sources: &[CleanSource],
    first_dirty: i64,
    yield_budget: &mut YieldBudget<'_>,
) -> Result<(), CleanerError> {
    for source in sources.iter().filter(|source| source.end > first_dirty) {
        yield_budget.check()?;
        let mut reader = SegmentReader::open(yield_budget.shared, yield_budget.log, source).await?;
        while let Some((header, batch)) = reader.next().await? {
            yield_budget.pause_if_wal_starved().await?;
            if header.next_offset() <= first_dirty {
                continue;
            }
            let first_unmapped = filter
                .add_keys_to_map(&header, batch, first_dirty, yield_budget)
                .await?;
            if let Some(first_unmapped) = first_unmapped {
                // The map is full.
                filter.covered_upto = first_unmapped;
                reader.close().await;
                return Ok(());
            }
        }
        reader.close().await;
        filter.covered_upto = source.end;
    }
    Ok(())
}

/// Groups the consecutive segments that start below `upto`, so that each group fits into one output
/// segment.
fn groups(sources: Vec<CleanSource>, upto: i64, segment_bytes: u64) -> Vec<Vec<CleanSource>> {
    let bytes_max = segment_bytes.min(GROUP_BYTES_MAX);
    let mut groups: Vec<Vec<CleanSource>> = Vec::new();
    let mut group_bytes = 0;
    for source in sources {
        if source.name.base >= upto {
            break;
        }

        // A group's size is limited, and so are its offsets relative to its base offset.
        if let Some(group) = groups.last_mut()
            && group_bytes + source.len <= bytes_max
            && source.end - group[0].name.base <= i64::from(i32::MAX)
        {
            group_bytes += source.len;
            group.push(source);
        } else {
            group_bytes = source.len;
            groups.push(vec![source]);
        }
    }
    groups
}

/// Compacts a group of segments into one and swaps it into the log.
async fn clean_group(
    shared: &Rc<StorageShard>,
    group: Vec<CleanSource>,
    filter: &mut Filter,
    yield_budget: &mut YieldBudget<'_>,
    old: &mut ObsoleteSegments,
) -> Result<(), CleanerError> {
    let Some(first) = group.first() else {
        return Ok(());
    };

    // Reserve disk space for the new file, which is at most as large as the input segments. The
    // inputs are deleted only later.
    let bytes = group.iter().map(|source| source.len).sum();
    if shared.is_full() || !shared.disk_budget.take(bytes) {
        return Err(CleanerError::NoSpace);
    }

    // Write the new segment, under the first input's name with the next version.
    let Some(version) = first.name.version.checked_add(1) else {
        return Err(CleanerError::Stopped);
    };
    let name = SegmentName {
        version,
        ..first.name
    };
    let log = yield_budget.log;
    let mut new = NewSegment::new(shared, log, name);
    let finished = match fill(&mut new, &group, filter, yield_budget).await {
        Ok(()) => new.finish(&group).await,
        Err(cleaner_error) => Err(cleaner_error),
    };
    let segment = match finished {
        Ok(segment) => segment,
        Err(cleaner_error) => {
            new.abandon().await;
            return Err(cleaner_error);
        }
    };

    // Swap it in while no segment flush runs, unless the log has changed meanwhile.
    let permit = shared.lock_all_flushes().await;
    let replaced = match yield_budget.check() {
        Ok(()) => log.replace(&group, segment),
        Err(_) => None,
    };
    drop(permit);
    let Some(obsolete) = replaced else {
        new.abandon().await;
        return Err(CleanerError::Stopped);
    };

    old.files
        .extend(obsolete.into_iter().map(|obsolete| (log.clone(), obsolete)));
    Ok(())
}

/// Writes the group's retained batches to the new segment.
async fn fill(
    new: &mut NewSegment<'_>,
    group: &[CleanSource],
    filter: &mut Filter,
    yield_budget: &mut YieldBudget<'_>,
) -> Result<(), CleanerError> {
    for source in group {
        yield_budget.check()?;
        let mut reader = SegmentReader::open(yield_budget.shared, yield_budget.log, source).await?;
        while let Some((header, batch)) = reader.next().await? {
            yield_budget.pause_if_wal_starved().await?;
            match filter.apply(&header, batch, yield_budget).await? {
                BatchRetention::Keep => new.push(&header, batch).await?,
                BatchRetention::Discard => {}
                BatchRetention::Emptied(header, batch) => new.push(&header, &batch).await?,
                BatchRetention::Rewritten(header) => new.push(&header, &filter.out).await?,
            }
            yield_budget.spend(batch_cost(&header)).await?;
        }
        reader.close().await;
    }
    Ok(())
}

/// Returns the yield budget cost of copying and checksumming a batch, which is far cheaper than
/// decoding its records.
fn batch_cost(header: &tailwater_record::BatchHeader) -> usize {
    header.total_bytes() / 16
}

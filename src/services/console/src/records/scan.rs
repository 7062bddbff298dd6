//! Reads one page of matching records for the console's message browser, forwards or backwards,
//! from several partitions.
//!
//! In [`scan`], each partition contributes up to a page of matches. These are merged by timestamp,
//! keeping the offset order within each partition, and each partition's position is moved back to
//! its first match that did not fit. The positions form the *cursor* in the link to the next page.
//! Consecutive pages therefore contain every match exactly once.
//!
//! Kafka can only be read forwards, so a backward scan reads *windows* of growing length, each of
//! which ends where the previous one began:
//!
//! ```text
//!   limit                                  first position
//!   |<------ 3rd: 800 ------>|<- 2nd: 200 ->|<- 1st: 50 ->|
//! ```

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use maud::Html;
use tailwater_client::{Consumer, OffsetQuery, Record, Tokio, Topic};
use tokio::task::block_in_place;
use tokio::time::Instant;

use super::decoder::Decoder;
use super::filter::Filter;
use super::{Cursor, cursor_of, render, selected_partitions};
use crate::context::Context;
use crate::error::Result;
use crate::kafka;

pub(super) const PAGE_RECORDS: usize = 50;
/// A scan returns what it has found after this time, and the user can continue it.
pub(crate) const SCAN_TIME_MAX: Duration = Duration::from_secs(4);
/// Partitions that are read at once. Each holds up to a page of matches.
const CONCURRENT_PARTITIONS_MAX: usize = 16;
/// A backward scan reads ranges of offsets that grow up to this length.
const WINDOW_MAX: i64 = 20_000;
const POLL_WAIT: Duration = Duration::from_millis(100);

/// One page of a scan.
pub(crate) struct ScanResult {
    pub(crate) rows: Vec<Html>,
    /// The partition and offset of each row.
    pub(crate) positions: Vec<(i32, i64)>,
    /// The position to continue from, or `None` if everything was read.
    pub(crate) next: Option<Cursor>,
    pub(crate) examined: usize,
    pub(crate) is_timed_out: bool,
    pub(crate) is_backward: bool,
}

/// A record that passed the filter, already rendered.
struct Match {
    timestamp: i64,
    offset: i64,
    row: Html,
}

/// The progress in one partition.
struct PartitionScan {
    /// The boundary between the examined offsets and the rest. In a forward scan it is the next
    /// offset to examine, and in a backward scan it is one above that.
    position: i64,
    /// The position at which the partition is exhausted: the end of the log in a forward scan, and
    /// its start in a backward scan.
    limit: i64,
    /// The matches, in display order.
    matches: Vec<Match>,
}

/// The offsets `start..end` of one partition.
struct OffsetRange {
    partition: i32,
    start: i64,
    end: i64,
}

/// A row of the page, as a reference to one of a partition's matches.
struct PageEntry {
    partition: i32,
    /// The index in [`PartitionScan::matches`].
    rank: usize,
}

/// The state of one scan.
struct Scanner<'a> {
    consumer: Consumer<Tokio>,
    topic: Arc<str>,
    decoder: &'a mut Decoder,
    filter: Filter,
    is_backward: bool,
    deadline: Instant,
    examined: usize,
    partitions: BTreeMap<i32, PartitionScan>,
}

/// Reads the page that the URL describes.
pub(crate) async fn scan(
    cx: &mut Context,
    topic: &Topic,
    decoder: &mut Decoder,
) -> Result<ScanResult> {
    let filter = Filter::of(&cx.location)?;
    let is_backward = cx.location.get("from").unwrap_or("newest") == "newest";
    let partitions = starting_positions(cx, topic, is_backward).await?;

    let _permits = cx.console.admit_scan(&cx.session).await?;
    let mut consumer = cx.console.consumer(&cx.session).await?;

    // If retention deletes records during the scan, continue at the new start of the log.
    consumer.reset = Some(OffsetQuery::Earliest);
    let deadline = Instant::now() + SCAN_TIME_MAX;
    let indexes: Vec<i32> = partitions.keys().copied().collect();
    let topic = Arc::clone(&topic.name);
    let mut scanner = Scanner {
        consumer,
        topic,
        decoder,
        filter,
        is_backward,
        deadline,
        examined: 0,
        partitions,
    };

    // Read a few partitions at a time, and trim the matches to one page after each group. That
    // bounds the memory.
    let mut order = Vec::new();
    for indexes in indexes.chunks(CONCURRENT_PARTITIONS_MAX) {
        if is_backward {
            scanner.read_backward(indexes).await?
        } else {
            scanner.read_forward(indexes).await?
        }
        order = keep_first_page(&mut scanner.partitions, is_backward);
    }

    // The next page continues in the partitions that are not exhausted.
    let unfinished = scanner
        .partitions
        .iter()
        .filter(|(_, scan)| scan.position != scan.limit);
    let next: Cursor = unfinished
        .map(|(index, scan)| (*index, scan.position))
        .collect();

    let mut rows = Vec::new();
    let mut positions = Vec::new();
    for PageEntry { partition, rank } in order {
        let found = &scanner.partitions[&partition].matches[rank];
        rows.push(found.row.clone());
        positions.push((partition, found.offset));
    }
    Ok(ScanResult {
        rows,
        positions,
        is_timed_out: !next.is_empty() && Instant::now() >= deadline,
        next: if next.is_empty() { None } else { Some(next) },
        examined: scanner.examined,
        is_backward,
    })
}

/// Returns the initial state of each selected partition, from the URL's cursor or else from its
/// `from` parameter.
async fn starting_positions(
    cx: &mut Context,
    topic: &Topic,
    is_backward: bool,
) -> Result<BTreeMap<i32, PartitionScan>> {
    let selected = selected_partitions(topic, &cx.location)?;
    let starts = kafka::offsets(&mut cx.client, &selected, OffsetQuery::Earliest).await?;
    let ends = kafka::offsets(&mut cx.client, &selected, OffsetQuery::Latest).await?;

    let first_page_positions = match cx.location.get("from").unwrap_or("newest") {
        "newest" => ends.clone(),
        "time" => {
            let query = OffsetQuery::At(cx.location.time_ms("at")?);
            kafka::offsets(&mut cx.client, &selected, query).await?
        }
        "offset" => {
            let offset: i64 = cx.location.required_number("at")?;
            starts
                .keys()
                .map(|partition| (partition.clone(), offset))
                .collect()
        }
        _ => starts.clone(),
    };

    let cursor = cursor_of(&cx.location)?;
    let mut scans = BTreeMap::new();
    for partition in &selected {
        let index = &partition.partition;
        let position = match &cursor {
            Some(cursor) => cursor.get(index),
            None => Some(&first_page_positions[partition]),
        };
        // A cursor omits the partitions that are exhausted.
        let Some(&position) = position else {
            continue;
        };

        let start = starts[partition];
        let end = ends[partition].max(start);
        let scan = PartitionScan {
            position: position.clamp(start, end),
            limit: if is_backward { start } else { end },
            matches: Vec::new(),
        };
        scans.insert(*index, scan);
    }
    Ok(scans)
}

impl Scanner<'_> {
    /// Returns the unexamined offsets of each partition in `indexes` that needs more matches.
    fn unexamined(&self, indexes: &[i32]) -> Vec<OffsetRange> {
        let mut ranges = Vec::new();
        for &partition in indexes {
            let scan = &self.partitions[&partition];
            if scan.position == scan.limit || scan.matches.len() >= PAGE_RECORDS {
                continue;
            }
            ranges.push(if self.is_backward {
                OffsetRange {
                    partition,
                    start: scan.limit,
                    end: scan.position,
                }
            } else {
                OffsetRange {
                    partition,
                    start: scan.position,
                    end: scan.limit,
                }
            });
        }
        ranges
    }

    /// Reads each partition in `indexes` until it has a page of matches or is exhausted, or the
    /// time is up.
    async fn read_forward(&mut self, indexes: &[i32]) -> Result<()> {
        let ranges = self.unexamined(indexes);
        for (index, read) in self.read(&ranges).await? {
            if let Some(scan) = self.partitions.get_mut(&index) {
                scan.position = read.next;
                scan.matches = read.found.into();
            }
        }
        Ok(())
    }

    /// Does the same as [`Self::read_forward`] towards older records, one window at a time.
    async fn read_backward(&mut self, indexes: &[i32]) -> Result<()> {
        let mut window = PAGE_RECORDS as i64;
        loop {
            let mut ranges = self.unexamined(indexes);
            if ranges.is_empty() || Instant::now() >= self.deadline {
                return Ok(());
            }

            // Read only the newest `window` offsets of each range.
            for range in &mut ranges {
                range.start = range.start.max(range.end - window);
            }
            for (index, read) in self.read(&ranges).await? {
                // Discard an incomplete range, which lacks its newest records. The next scan reads
                // it again.
                if read.next == read.end
                    && let Some(scan) = self.partitions.get_mut(&index)
                {
                    scan.position = read.start;
                    scan.matches.extend(read.found.into_iter().rev());
                }
            }
            window = (window * 4).min(WINDOW_MAX);
        }
    }

    /// Reads a range of offsets in each of some partitions, until they are done or the time is up.
    async fn read(&mut self, ranges: &[OffsetRange]) -> Result<BTreeMap<i32, RangeRead>> {
        let mut reads = BTreeMap::new();
        self.consumer.clear();
        for &OffsetRange {
            partition,
            start,
            end,
        } in ranges
        {
            self.consumer.assign(&self.topic, partition, start);
            reads.insert(
                partition,
                RangeRead {
                    start,
                    next: start,
                    end,
                    found: VecDeque::new(),
                },
            );
        }

        // Poll until every partition has been dropped from the consumer, which happens when its
        // range needs no more records.
        while !self.consumer.positions().is_empty() && Instant::now() < self.deadline {
            let fetched = Box::pin(self.consumer.poll(POLL_WAIT)).await?;
            let mut records: BTreeMap<_, _> = fetched
                .into_iter()
                .map(|batch| (batch.partition, batch.records))
                .collect();

            // Visit the partitions without records too, because their positions may have advanced.
            for (name, fetched_to) in self.consumer.positions().clone() {
                let index = name.partition;
                let Some(read) = reads.get_mut(&index) else {
                    continue;
                };
                let records = records.remove(&index).unwrap_or_default();
                if !block_in_place(|| self.examine(index, read, records, fetched_to)) {
                    self.consumer.drop_partition(&self.topic, index);
                }
            }
        }
        Ok(reads)
    }

    /// Decodes and filters one fetch's `records`, and adds the matches to `read`. `fetched_to` is
    /// the consumer's position after that fetch. Returns whether the range needs more records.
    fn examine(
        &mut self,
        partition: i32,
        read: &mut RangeRead,
        records: Vec<Record>,
        fetched_to: i64,
    ) -> bool {
        let end = read.end;
        for record in records.into_iter().take_while(|record| record.offset < end) {
            if Instant::now() >= self.deadline {
                return false;
            }
            self.examined += 1;
            read.next = record.offset + 1;
            let decoded = self.decoder.decode(&record);
            if self.filter.matches(&decoded.record) {
                // Render the record now, because a row is much smaller than a large record.
                let row = render::row(self.decoder, partition, &decoded);
                read.found.push_back(Match {
                    timestamp: record.timestamp,
                    offset: record.offset,
                    row,
                });
            }

            // A backward scan wants the last matches of the range, so it continues and drops the
            // oldest. A forward scan stops at a full page.
            if read.found.len() > PAGE_RECORDS {
                read.found.pop_front();
            }
            if read.found.len() == PAGE_RECORDS && !self.is_backward {
                return false;
            }
        }

        // The consumer's position can be beyond the last record, as after compaction.
        read.next = fetched_to.min(end);
        read.next < end
    }
}

/// The progress in one range of offsets.
struct RangeRead {
    start: i64,
    /// The first offset that has not been examined.
    next: i64,
    end: i64,
    /// Up to a page of matches: the first ones in a forward scan, and the last ones in a backward
    /// scan.
    found: VecDeque<Match>,
}

/// Merges the partitions' matches into one page, and returns the page in display order. Drops the
/// other matches, and moves the positions back so that the next page finds them again.
fn keep_first_page(
    partitions: &mut BTreeMap<i32, PartitionScan>,
    is_backward: bool,
) -> Vec<PageEntry> {
    // Repeatedly take the oldest, or for a backward scan the newest, of the partitions' next
    // matches.
    let mut taken: BTreeMap<i32, usize> = partitions.keys().map(|index| (*index, 0)).collect();
    let mut order = Vec::new();
    while order.len() < PAGE_RECORDS {
        let heads = taken.iter().filter_map(|(&partition, &rank)| {
            let head = partitions[&partition].matches.get(rank)?;
            Some((head.timestamp, partition, rank))
        });
        let next = if is_backward {
            heads.max()
        } else {
            heads.min()
        };
        let Some((_, partition, rank)) = next else {
            break;
        };
        order.push(PageEntry { partition, rank });
        taken.insert(partition, rank + 1);
    }

    for (index, scan) in partitions {
        let taken_count = taken[index];
        if let Some(first_dropped) = scan.matches.drain(taken_count..).next() {
            // A backward scan's position is an exclusive end, so it must be above the match.
            scan.position = if is_backward {
                first_dropped.offset + 1
            } else {
                first_dropped.offset
            };
        } else if is_backward
            && taken_count == PAGE_RECORDS
            && let Some(last) = scan.matches.last()
        {
            // This partition has filled the page by itself. Its last window may have had older
            // matches that `examine` dropped, so continue just below the oldest match that is
            // shown.
            scan.position = last.offset;
        }
    }
    order
}

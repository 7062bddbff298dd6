//! Reads one page of matching records, forwards or backwards, from several partitions.
//!
//! Each partition contributes up to a page of matches. These are merged by timestamp, keeping the offset order within
//! each partition, and each partition's position is moved back to its first match that did not fit. Consecutive pages
//! therefore contain every match exactly once.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use maud::Markup;
use tailwater_client::{Consumer, OffsetQuery, Record, Tokio, Topic};
use tailwater_schema::RecordDecoder;
use tokio::task::block_in_place;
use tokio::time::Instant;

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
    pub(crate) rows: Vec<Markup>,
    /// The partition and offset of each row.
    pub(crate) positions: Vec<(i32, i64)>,
    /// The position to continue from, or `None` if everything was read.
    pub(crate) next: Option<Cursor>,
    pub(crate) examined: usize,
    pub(crate) is_timed_out: bool,
    pub(crate) is_backward: bool,
}

struct Match {
    timestamp: i64,
    offset: i64,
    row: Markup,
}

/// The progress in one partition.
struct PartitionScan {
    /// The boundary between what was examined and what was not.
    position: i64,
    /// The position at which the partition is exhausted.
    limit: i64,
    /// The matches, in display order.
    matches: Vec<Match>,
}

struct Scanner {
    consumer: Consumer<Tokio>,
    topic: Arc<str>,
    decoder: RecordDecoder,
    filter: Filter,
    is_backward: bool,
    deadline: Instant,
    examined: usize,
    partitions: BTreeMap<i32, PartitionScan>,
}

/// Reads the page that the URL describes.
pub(crate) async fn scan(cx: &mut Context, topic: &Topic) -> Result<ScanResult> {
    let filter = Filter::of(&cx.location)?;
    let (partitions, is_backward) = starting_positions(cx, topic).await?;
    let _permits = cx.console.admit_scan(&cx.session).await?;
    let mut consumer = cx.console.consumer(&cx.session).await?;
    consumer.reset = Some(OffsetQuery::Earliest);
    let deadline = Instant::now() + SCAN_TIME_MAX;
    let indexes: Vec<i32> = partitions.keys().copied().collect();
    let topic = Arc::clone(&topic.name);
    let mut scanner = Scanner {
        consumer,
        topic,
        decoder: RecordDecoder::new(cx.console.registry(&cx.session)),
        filter,
        is_backward,
        deadline,
        examined: 0,
        partitions,
    };
    let mut order = Vec::new();
    for indexes in indexes.chunks(CONCURRENT_PARTITIONS_MAX) {
        if is_backward {
            scanner.read_backward(indexes).await?
        } else {
            scanner.read_forward(indexes).await?
        }
        order = keep_first_page(&mut scanner.partitions, is_backward);
    }
    let unfinished = scanner
        .partitions
        .iter()
        .filter(|(_, scan)| scan.position != scan.limit);
    let next: Cursor = unfinished
        .map(|(index, scan)| (*index, scan.position))
        .collect();
    let found = |(index, rank): (i32, usize)| &scanner.partitions[&index].matches[rank];
    Ok(ScanResult {
        rows: order.iter().map(|it| found(*it).row.clone()).collect(),
        positions: order.iter().map(|it| (it.0, found(*it).offset)).collect(),
        is_timed_out: !next.is_empty() && Instant::now() >= deadline,
        next: (!next.is_empty()).then_some(next),
        examined: scanner.examined,
        is_backward,
    })
}

/// Returns where each partition starts, and whether the scan goes backward.
async fn starting_positions(
    cx: &mut Context,
    topic: &Topic,
) -> Result<(BTreeMap<i32, PartitionScan>, bool)> {
    let selected = selected_partitions(topic, &cx.location)?;
    let starts = kafka::offsets(&mut cx.client, &selected, OffsetQuery::Earliest).await?;
    let ends = kafka::offsets(&mut cx.client, &selected, OffsetQuery::Latest).await?;
    let from = cx.location.get("from").unwrap_or("newest");
    let is_backward = from == "newest";
    let mut positions = match from {
        "newest" => ends.clone(),
        "time" => {
            kafka::offsets(
                &mut cx.client,
                &selected,
                OffsetQuery::At(cx.location.time_ms("at")?),
            )
            .await?
        }
        _ => starts.clone(),
    };
    if from == "offset" {
        let offset = cx.location.required_number("at")?;
        positions
            .values_mut()
            .for_each(|position| *position = offset);
    }
    let cursor = cursor_of(&cx.location)?;
    let scans = selected.iter().filter_map(|partition| {
        // A cursor omits the partitions that are exhausted.
        let position = cursor
            .as_ref()
            .map_or(Some(positions[partition]), |cursor| {
                cursor.get(&partition.1).copied()
            })?;
        let start = starts[partition];
        let end = ends[partition].max(starts[partition]);
        let limit = if is_backward { start } else { end };
        Some((
            partition.1,
            PartitionScan {
                position: position.clamp(start, end),
                limit,
                matches: Vec::new(),
            },
        ))
    });
    Ok((scans.collect(), is_backward))
}

impl Scanner {
    /// Returns the position and limit of those of `indexes` that need more matches.
    fn unfilled(&self, indexes: &[i32]) -> Vec<(i32, i64, i64)> {
        let scans = indexes
            .iter()
            .map(|index| (*index, &self.partitions[index]));
        let unfilled = scans
            .filter(|(_, scan)| scan.position != scan.limit && scan.matches.len() < PAGE_RECORDS);
        unfilled
            .map(|(index, scan)| (index, scan.position, scan.limit))
            .collect()
    }

    async fn read_forward(&mut self, indexes: &[i32]) -> Result<()> {
        let ranges = self.unfilled(indexes);
        for (index, range) in self.read(&ranges).await? {
            if let Some(scan) = self.partitions.get_mut(&index) {
                scan.position = range.next;
                scan.matches = range.found.into();
            }
        }
        Ok(())
    }

    async fn read_backward(&mut self, indexes: &[i32]) -> Result<()> {
        let mut window = PAGE_RECORDS as i64;
        loop {
            let ranges = self.unfilled(indexes).into_iter();
            let ranges: Vec<_> = ranges
                .map(|(index, position, limit)| (index, limit.max(position - window), position))
                .collect();
            if ranges.is_empty() || Instant::now() >= self.deadline {
                return Ok(());
            }
            for (index, range) in self.read(&ranges).await? {
                // An incomplete range lacks its newest records, so it is read again by the next scan.
                if let Some(scan) = self
                    .partitions
                    .get_mut(&index)
                    .filter(|_| range.next == range.end)
                {
                    scan.position = range.start;
                    scan.matches.extend(range.found.into_iter().rev());
                }
            }
            window = (window * 4).min(WINDOW_MAX);
        }
    }

    /// Reads a range of offsets in each of some partitions, until they are done or the time is up.
    async fn read(&mut self, ranges: &[(i32, i64, i64)]) -> Result<BTreeMap<i32, RangeRead>> {
        let mut reads = BTreeMap::new();
        self.consumer.clear();
        for &(index, start, end) in ranges {
            self.consumer.assign(&self.topic, index, start);
            reads.insert(
                index,
                RangeRead {
                    start,
                    next: start,
                    end,
                    found: VecDeque::new(),
                },
            );
        }
        while !self.consumer.positions().is_empty() && Instant::now() < self.deadline {
            let fetched = Box::pin(self.consumer.poll(POLL_WAIT)).await?;
            let mut records: BTreeMap<_, _> = fetched
                .into_iter()
                .map(|it| (it.partition, it.records))
                .collect();
            for ((_, index), fetched_to) in self.consumer.positions().clone() {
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

    /// Filters the records that precede the offset `fetched_to`. Returns whether the range needs more.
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
            let record = self.decoder.decode(&record);
            if self.filter.matches(&record) {
                // A row is much smaller than a large record.
                let row = render::row(&self.topic, partition, &record);
                read.found.push_back(Match {
                    timestamp: record.timestamp,
                    offset: record.offset,
                    row,
                });
            }
            if read.found.len() > PAGE_RECORDS {
                read.found.pop_front();
            }
            if read.found.len() == PAGE_RECORDS && !self.is_backward {
                return false;
            }
        }
        read.next = fetched_to.min(end);
        read.next < end
    }
}

/// The progress in one range of offsets.
struct RangeRead {
    start: i64,
    next: i64,
    end: i64,
    /// Up to a page of matches: the first ones in a forward scan, and the last ones in a backward scan.
    found: VecDeque<Match>,
}

/// Drops the matches beyond the first page, and moves the positions back to them. Returns the page as pairs of
/// partition and index into its matches.
fn keep_first_page(
    partitions: &mut BTreeMap<i32, PartitionScan>,
    is_backward: bool,
) -> Vec<(i32, usize)> {
    let mut taken: BTreeMap<i32, usize> = partitions.keys().map(|index| (*index, 0)).collect();
    let mut order = Vec::new();
    while order.len() < PAGE_RECORDS {
        let heads = taken.iter().filter_map(|(index, rank)| {
            Some((
                partitions[index].matches.get(*rank)?.timestamp,
                *index,
                *rank,
            ))
        });
        let Some((_, index, rank)) = (if is_backward {
            heads.max()
        } else {
            heads.min()
        }) else {
            break;
        };
        order.push((index, rank));
        taken.insert(index, rank + 1);
    }
    for (index, scan) in partitions {
        if let Some(first_dropped) = scan.matches.drain(taken[index]..).next() {
            scan.position = first_dropped.offset + i64::from(is_backward);
        } else if let Some(last) = scan
            .matches
            .last()
            .filter(|_| is_backward && taken[index] == PAGE_RECORDS)
        {
            // Its range may have had more matches than were kept.
            scan.position = last.offset;
        }
    }
    order
}

//! Merges checkpoints and WAL entries into the cluster metadata and the recovered state of each log. This module does
//! no I/O.
//!
//! Extents (runs of record batches) are ordered by offset, regardless of which file, shard or broker run wrote them.
//! Relocation, which copies an extent to a newer WAL file, leaves duplicates; these are detected by offset and dropped.
#![deny(clippy::indexing_slicing)]

mod extents;
mod timelines;

use std::collections::BTreeMap;
use std::path::PathBuf;

use bytes::Bytes;

use super::reconcile::{extend_segments, fits_segments, length_fits};
use super::scan::{LostRange, ScanSink};
use crate::error::{Corrupt, StorageError};
use crate::ids::{Timeline, TopicPartition};
use crate::log::{BatchSummary, Epochs, LogCheckpoint, RecoveredExtent, RecoveredLog};
use crate::wal::end_marker::{LogEndEntry, WalEndMarker};
use crate::wal::format::{EntryHeader, EntryKind};

/// The checkpoint entry and WAL entries collected for one partition.
#[derive(Default)]
pub(crate) struct Partition {
    pub(crate) record: Option<LogCheckpoint>,
    /// The timeline whose WAL entries belong to the log.
    timeline: Timeline,
    extents: Vec<RecoveredExtent>,
    /// See [`RecoveredLog::last_blocks`].
    last_blocks: BTreeMap<i64, (u64, Bytes)>,
    /// Leader epochs that start inside extents, with their start offsets.
    epochs: Vec<(i32, i64)>,
    summaries: Vec<BatchSummary>,
    /// Leader epochs started by explicit WAL entries.
    epoch_starts: Vec<(i32, i64)>,
    gaps_upto: i64,
    /// Whether a WAL or end marker shows a truncation that no checkpoint records.
    lacks_truncation: bool,
    log_start: i64,
    lost: Vec<(i64, i64, Corrupt)>,
    /// Lower bound of the end offset according to an end marker, and the lost WAL range that may have held the last
    /// records.
    ended: Option<(i64, Option<Corrupt>)>,
}

#[derive(Default)]
pub(crate) struct Replay {
    pub(crate) partitions: BTreeMap<TopicPartition, Partition>,
    /// Dropped logs, each with the timeline from its tombstone.
    dropped: BTreeMap<TopicPartition, Timeline>,
    /// A timeline above that of every entry that belongs to no log.
    pub(crate) new_log_timeline: Timeline,
    is_cluster_node: bool,
    pub(crate) metadata: BTreeMap<u64, Bytes>,
    pub(crate) metadata_snapshot: Option<(u64, Bytes)>,
    /// Metadata entries with a valid header but a corrupt body, by entry number.
    lost_metadata: BTreeMap<u64, Corrupt>,
    /// Unreadable ranges of all WALs.
    unread: Vec<Unread>,
    /// The highest metadata entry number seen so far, plus one.
    metadata_seen_end: u64,
    /// Corruption that caused no data loss.
    pub(crate) harmless_corruption: Vec<Corrupt>,
    pub(crate) unattributed_losses: Vec<Corrupt>,
    /// Unreadable ranges of the WAL being scanned, in LSN order.
    lost_ranges: Vec<LostRange>,
    /// The metadata entry number below which all entries were durable, and the unreadable WAL range that may have held
    /// the last of those entries.
    metadata_end: (u64, Option<Corrupt>),
    /// File and position to report for missing records whose location is unknown.
    pub(crate) fallback_location: Option<(PathBuf, u64)>,
    /// Offset added to file indexes, so that the files of all WALs are numbered consecutively.
    pub(crate) file_base: usize,
    /// Whether the WAL being scanned belongs to the metadata shard.
    pub(crate) has_metadata: bool,
}

/// A range of unreadable WAL batches.
struct Unread {
    /// Index of the file among the files of all WALs, or `None` if the file is missing.
    file: Option<usize>,
    position: u64,
    /// Number of the next expected metadata entry, if the range may contain metadata.
    metadata: Option<u64>,
    corruption: Corrupt,
}

/// A range of missing offsets: its end, and the WAL locations of the extents before and after it.
struct Gap {
    until: i64,
    before: Option<(usize, u64)>,
    after: (usize, u64),
}

impl Unread {
    fn is_within(&self, gap: &Gap) -> bool {
        let location = self.file.map(|file| (file, self.position));
        let follows = |location| gap.before.is_none_or(|before| before < location);
        location.is_none_or(|location| follows(location) && location < gap.after)
    }
}

/// Maximum number of additional candidate locations listed in an error about lost data.
const LOCATIONS_MAX: usize = 4;

/// Formats the other locations that may have held the lost data, listing at most [`LOCATIONS_MAX`].
fn format_other_locations<'a>(locations: impl Iterator<Item = &'a Corrupt>) -> String {
    let locations: Vec<&Corrupt> = locations.collect();
    let named = locations.iter().take(LOCATIONS_MAX);
    let named = named.map(|at| format!(", or at byte {} of {}", at.position, at.file.display()));
    let more = locations.len().saturating_sub(LOCATIONS_MAX);
    let more = (more > 0).then(|| format!(", or at one of {more} other locations"));
    named.chain(more).collect()
}

/// Explanation and remedy appended to the error for lost metadata.
const METADATA_REMEDY: &str = "they may define topics, so startup was aborted without modifying any data; \
                               restore this file or the whole data directory from a backup";

impl ScanSink for Replay {
    fn entry(&mut self, header: &EntryHeader, body: &[u8], file: usize, position: u64) {
        let file = self.file_base + file;
        if let Some((partition, end)) = self.truncated_at(header) {
            return partition.add_below(end, header, body, file, position);
        }
        if !self.counts(header.tp, header.timeline) {
            return;
        }
        match header.kind {
            EntryKind::WalExtent | EntryKind::Relocated | EntryKind::External => {
                self.partitions
                    .entry(header.tp)
                    .or_default()
                    .add(header, body, file, position);
            }
            EntryKind::LogStart => {
                let partition = self.partitions.entry(header.tp).or_default();
                partition.log_start = partition.log_start.max(header.base);
            }
            EntryKind::Metadata => {
                let number = self.note_metadata_entry(header);
                self.metadata.insert(number, Bytes::copy_from_slice(body));
            }
            EntryKind::EpochStart => {
                let partition = self.partitions.entry(header.tp).or_default();
                let epoch = i32::try_from(header.segment).ok();
                partition.epoch_starts.extend(epoch.zip(Some(header.base)));
            }
            EntryKind::Truncated => {
                let partition = self.partitions.entry(header.tp).or_default();
                partition.lacks_truncation |= partition.record.is_none();
            }
            EntryKind::Seal => {}
        }
    }

    fn lost(&mut self, header: &EntryHeader, corruption: &Corrupt) {
        if let Some((partition, end)) = self.truncated_at(header) {
            let lost = (header.base, header.end.min(end), corruption.clone());
            return partition.lost.push(lost);
        }
        if !self.counts(header.tp, header.timeline) {
            return;
        }
        match header.kind {
            EntryKind::WalExtent | EntryKind::Relocated | EntryKind::External => {
                let partition = self.partitions.entry(header.tp).or_default();
                partition
                    .lost
                    .push((header.base, header.end, corruption.clone()));
            }
            EntryKind::Metadata => {
                let number = self.note_metadata_entry(header);
                self.lost_metadata.insert(number, corruption.clone());
            }
            EntryKind::LogStart
            | EntryKind::Seal
            | EntryKind::Truncated
            | EntryKind::EpochStart => self.unattributed_losses.push(corruption.clone()),
        }
    }

    fn harmless_corruption(&mut self, corruption: Corrupt) {
        self.harmless_corruption.push(corruption);
    }

    fn lost_range(&mut self, lost: LostRange) {
        let next = self.metadata_seen_end.max(self.metadata_from());
        self.unread.push(Unread {
            file: lost.file.map(|file| self.file_base + file),
            position: lost.corruption.position,
            metadata: self.has_metadata.then_some(next),
            corruption: lost.corruption.clone(),
        });
        let list = if lost.accounted {
            &mut self.harmless_corruption
        } else {
            &mut self.unattributed_losses
        };
        list.push(lost.corruption.clone());
        self.lost_ranges.push(lost);
    }
}

impl Partition {
    /// Applies this log's row from the WAL end marker, which gives a lower bound of the log end offset. `lost` is the
    /// unreadable WAL range that may have held the log's last records.
    fn ended(&mut self, row: &LogEndEntry, lost: Option<&Corrupt>) {
        self.log_start = self.log_start.max(row.log_start);
        if self.ended.as_ref().is_none_or(|(end, _)| *end < row.end) {
            self.ended = Some((row.end, lost.cloned()));
        }
    }

    /// Builds the recovered log from its checkpoint entry and extents.
    pub(crate) fn assemble(
        mut self,
        tp: TopicPartition,
        now_ms: i64,
        replay: &Replay,
    ) -> RecoveredLog {
        let record = self.record.take();
        let mut log = RecoveredLog {
            timeline: self.timeline,
            last_blocks: std::mem::take(&mut self.last_blocks),
            ..RecoveredLog::default()
        };
        let mut expected_end = 0;
        let mut epochs = Vec::new();
        if let Some(record) = record {
            log.log_start = record.log_start;
            log.remote = record.remote;
            log.end = record.tail_offset;
            log.segments = record.segments;
            log.producers = record.producers;
            log.aborted = record.aborted;
            log.corruption = record.corruption;
            log.cleaned_upto = record.cleaned_upto;
            log.has_gaps = record.has_gaps;
            log.gaps_upto = record.gaps_upto;
            log.high_watermark = record.high_watermark;
            expected_end = record.end;
            epochs = record.epochs;
        }
        // Sort by offset. Among duplicates prefer the longer extent, then the newer one, whose file is freed last.
        self.extents.sort_by_key(|extent| {
            (
                extent.span.base,
                std::cmp::Reverse(extent.span.end),
                std::cmp::Reverse(extent.file),
            )
        });
        let gap = self.join(&mut log, now_ms);
        log.segments
            .iter_mut()
            .for_each(|segment| segment.set_default_append_time(now_ms));
        self.take_epochs_and_producers(&mut log, epochs);
        if log.corruption.is_none() {
            log.corruption = self.corruption(tp, &log, gap, expected_end, replay);
        }
        if log.corruption.is_none() && !length_fits(&log) {
            let (file, position) = replay.fallback_location();
            log.corruption = Some(Corrupt {
                file,
                position,
                what: format!("the length of the last segment of {tp} does not match its records"),
            });
        }
        let elsewhere = self.lost.drain(..).filter(|(_, end, _)| *end <= log.end);
        log.harmless_corruption = elsewhere.map(|(_, _, corruption)| corruption).collect();
        log.log_start = log.log_start.max(self.log_start).min(log.end);
        log.gaps_upto = log.gaps_upto.max(self.gaps_upto);
        log.epochs.trim_start(log.log_start);
        // The log is empty and its last segment's file may already be deleted, so the next append must start a new
        // segment.
        if log.local_start() == log.end
            && let Some(last) = log.segments.last_mut()
        {
            last.closed = true;
        }
        log
    }

    /// Appends the extents to the log in order. Stops at the first gap and returns it.
    fn join(&self, log: &mut RecoveredLog, now_ms: i64) -> Option<Gap> {
        let gap = |log: &RecoveredLog, extent: &RecoveredExtent| {
            let before = log.extents.last();
            Some(Gap {
                until: extent.span.base,
                before: before.map(|before| (before.file, before.position)),
                after: (extent.file, extent.position),
            })
        };
        for extent in &self.extents {
            if extent.span.end <= log.end {
                continue;
            }
            if extent.span.base > log.end {
                return gap(log, extent);
            }
            // Copying extents to a newer WAL file can merge them but never splits them, so a longer copy replaces the
            // extents that it covers.
            while log
                .extents
                .last()
                .is_some_and(|last| last.span.base >= extent.span.base)
            {
                log.extents.pop();
            }
            if log
                .extents
                .last()
                .is_some_and(|last| last.span.end != extent.span.base)
            {
                return gap(log, extent);
            }
            if !fits_segments(log, extent) {
                return gap(log, extent);
            }
            extend_segments(log, extent, now_ms);
            log.extents.push(*extent);
            log.end = extent.span.end;
        }
        None
    }

    fn take_epochs_and_producers(&mut self, log: &mut RecoveredLog, known: Vec<(i32, i64)>) {
        let end = log.end;
        log.epochs = Epochs::from_entries(known);
        self.epochs.retain(|(_, start)| *start < end);
        self.epoch_starts
            .retain(|(_, start)| (0..=end).contains(start));
        self.epochs.append(&mut self.epoch_starts);
        self.epochs
            .sort_unstable_by_key(|(epoch, start)| (*start, *epoch));
        for (epoch, start) in &self.epochs {
            log.epochs.begin(*epoch, *start);
        }
        let upto = log.producers.snapshot.as_ref().map_or(0, |(upto, _)| *upto);
        let mut batches = std::mem::take(&mut log.producers.batches);
        let new = self.summaries.drain(..);
        batches.extend(new.filter(|batch| batch.base_offset >= upto && batch.last_offset < end));
        batches.sort_by_key(|batch| batch.base_offset);
        batches.dedup_by_key(|batch| batch.base_offset);
        log.producers.batches = batches;
    }

    /// Returns an error if acknowledged records are missing, with the best known location of the loss.
    fn corruption(
        &self,
        tp: TopicPartition,
        log: &RecoveredLog,
        gap: Option<Gap>,
        expected_end: i64,
        replay: &Replay,
    ) -> Option<Corrupt> {
        if self.lacks_truncation {
            let (file, position) = replay.fallback_location();
            let what = format!("the checkpoint that records a truncation of {tp} is missing");
            return Some(Corrupt {
                file,
                position,
                what,
            });
        }
        let named = self.lost.iter().find(|(_, end, _)| *end > log.end);
        if let Some((_, _, corruption)) = named {
            return Some(corruption.clone());
        }
        let ended = self.ended.as_ref();
        let expected_end = expected_end.max(ended.map_or(0, |(end, _)| *end));
        let at_the_end = || Gap {
            until: expected_end,
            before: log.extents.last().map(|last| (last.file, last.position)),
            after: (usize::MAX, u64::MAX),
        };
        let is_between = gap.is_some();
        let is_short = log.end < expected_end;
        let gap = gap.or_else(|| is_short.then(at_the_end))?;
        let until = gap.until;
        let mut unread = replay.unreadable_candidates(&gap).into_iter();
        // The WAL end marker has the LSN of the log's last records, so prefer that location when records are missing
        // from the end of the log.
        let marker_coverage = ended.and_then(|(_, lost)| lost.as_ref());
        let (lost, others) = match marker_coverage {
            Some(lost) if !is_between => (Some(lost), String::new()),
            _ => (
                unread.next().or(marker_coverage),
                format_other_locations(unread),
            ),
        };
        let location = lost.map(|lost| (lost.file.clone(), lost.position));
        let (file, position) = location.unwrap_or_else(|| replay.fallback_location());
        let end = log.end;
        Some(Corrupt {
            file,
            position,
            what: format!(
                "previously durable records {end}..{until} of {tp} are missing here{others}"
            ),
        })
    }
}

impl Replay {
    /// Compares the WAL just scanned with its end marker. Rows below `from_lsn` are skipped, because the checkpoint
    /// covers them.
    pub(crate) fn compare(&mut self, end_marker: Option<&WalEndMarker>, from_lsn: u64) {
        let lost = std::mem::take(&mut self.lost_ranges);
        let Some(end_marker) = end_marker else { return };
        let last = lost.last().map(|lost| &lost.corruption);
        for row in end_marker.rows.iter().filter(|row| row.lsn >= from_lsn) {
            if !self.counts(row.tp, row.timeline) {
                continue;
            }
            // If the log's last WAL entry was lost, it was in the last unreadable range that starts at or before the
            // row's LSN.
            let cause = lost.iter().rev().find(|lost| lost.from <= row.lsn);
            let cause = cause.map(|lost| &lost.corruption).or(last);
            self.partitions.entry(row.tp).or_default().ended(row, cause);
        }
        if end_marker.metadata_end > self.metadata_end.0 {
            self.metadata_end = (end_marker.metadata_end, last.cloned());
        }
    }

    /// Returns the unreadable WAL ranges that may have held the missing records. Ranges between the records before and
    /// after the gap come first. All other ranges follow, because freeing a WAL file copies old records to positions
    /// after newer ones.
    fn unreadable_candidates(&self, gap: &Gap) -> Vec<&Corrupt> {
        let mut unread: Vec<&Unread> = self.unread.iter().collect();
        unread.sort_by_key(|unread| !unread.is_within(gap));
        unread.iter().map(|unread| &unread.corruption).collect()
    }

    /// Returns the location to report for missing data whose real location is unknown.
    fn fallback_location(&self) -> (PathBuf, u64) {
        self.fallback_location
            .clone()
            .unwrap_or_else(|| ("WAL".into(), 0))
    }

    /// Returns the number of the first metadata entry after the snapshot.
    fn metadata_from(&self) -> u64 {
        self.metadata_snapshot.as_ref().map_or(0, |(upto, _)| *upto)
    }

    /// Records that a metadata entry was seen, and returns its number.
    fn note_metadata_entry(&mut self, header: &EntryHeader) -> u64 {
        let number = u64::try_from(header.base).unwrap_or(0);
        self.metadata_seen_end = self.metadata_seen_end.max(number.saturating_add(1));
        number
    }

    /// Returns the metadata entries after the snapshot, in order, and the next entry number.
    pub(crate) fn metadata_entries(&self) -> Result<(Vec<Bytes>, u64), StorageError> {
        let mut next = self.metadata_from();
        let mut entries = Vec::new();
        for (number, body) in self.metadata.range(next..) {
            if *number != next {
                return Err(self.metadata_lost(next, *number));
            }
            entries.push(body.clone());
            next += 1;
        }
        let lost = self.lost_metadata.last_key_value();
        let lost_upto = lost.map_or(0, |(number, _)| number.saturating_add(1));
        let upto = self.metadata_end.0.max(lost_upto);
        if next < upto {
            Err(self.metadata_lost(next, upto))
        } else {
            Ok((entries, next))
        }
    }

    /// Builds the error for the lost metadata entries `from..upto`. The error gives the entries' positions if their
    /// headers are valid, or else the unreadable ranges between the neighbouring entries.
    fn metadata_lost(&self, from: u64, upto: u64) -> StorageError {
        let candidates = self.lost_metadata.range(from..upto).map(|(_, lost)| lost);
        let mut locations: Vec<&Corrupt> = candidates.collect();
        if (locations.len() as u64) < upto - from {
            let is_between = |next| (from..upto).contains(&next);
            let unread = self.unread.iter();
            let unread = unread.filter(|unread| unread.metadata.is_some_and(is_between));
            locations.extend(unread.map(|unread| &unread.corruption));
        }
        let location = locations.first().copied();
        let location = location.or(self.metadata_end.1.as_ref());
        let location = location.or(self.unattributed_losses.first());
        let location = location.map(|location| (location.file.clone(), location.position));
        let (file, position) = location.unwrap_or_else(|| self.fallback_location());
        let others = format_other_locations(locations.into_iter().skip(1));
        let what = format!(
            "previously durable metadata entries {from}..{upto} were lost here{others}: \
             {METADATA_REMEDY}"
        );
        StorageError::corrupt(file, position, what)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_first_locations_and_counts_the_rest() {
        let at = |position| Corrupt {
            file: "a.wal".into(),
            position,
            what: String::new(),
        };
        let locations: Vec<Corrupt> = (1..8).map(at).collect();
        let named = ", or at byte 1 of a.wal, or at byte 2 of a.wal, or at byte 3 of a.wal, or at byte \
                     4 of a.wal";
        assert_eq!(format_other_locations(locations.iter().take(4)), named);
        let all = format_other_locations(locations.iter());
        assert_eq!(all, format!("{named}, or at one of 3 other locations"));
    }
}

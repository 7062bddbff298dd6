//! Rebuilds the cluster metadata and the state of each log after a restart. It starts from the
//! *checkpoints*, which store that state, and adds the later entries of the write-ahead log (WAL).
//! This module does no I/O.
//!
//! Replay has two phases. During the scans, [`Replay`] only collects each partition's entries, and
//! what is known to be lost. Afterwards, [`Partition::assemble`] starts from the log's checkpoint
//! entry and joins the extents (runs of record batches) to it. If the result ends before an offset
//! that was durable, the log is corrupt.
//!
//! Extents are ordered by offset, regardless of which file, shard or broker run wrote them.
//! Relocation, which copies extents to a newer WAL file, leaves duplicates, which are detected by
//! offset and dropped:
//!
//! ```text
//!   checkpoint    in segments below 100
//!   WAL file 7    100..110  110..120
//!   WAL file 8                        120..130
//!   WAL file 9    100..............120            (relocated copy)
//!   result        100..120 from file 9, and 120..130 from file 8
//! ```
//!
//! Other terms:
//!
//! - A *tombstone* is the checkpoint entry of a dropped log.
//! - A log's *timeline* is a counter that increases with every truncation.
//! - An *LSN* is a byte position in a shard's WAL.
//! - The *end marker* is a small file beside a WAL that records how far the WAL and each log were
//!   durable.
#![deny(clippy::indexing_slicing)]

mod extents;
mod timelines;
mod unconfirmed;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::PathBuf;

use bytes::Bytes;

use self::timelines::EntryOrigin;
pub(super) use self::unconfirmed::UnconfirmedRound;
use super::reconcile::{extend_segments, fits_segments, length_fits};
use super::scan::{BodyLocation, LostRange, ScanSink};
use crate::error::{Corrupt, StorageError};
use crate::ids::{Timeline, TopicPartition, WalId};
use crate::log::{BatchSummary, EpochStart, LogCheckpoint, RecoveredExtent, RecoveredLog};
use crate::wal::end_marker::{LogEndEntry, WalEndMarker};
use crate::wal::format::{EntryHeader, EntryKind};

/// The checkpoint entry and WAL entries collected for one partition.
#[derive(Default)]
pub(crate) struct Partition {
    /// The log's newest checkpoint entry, if it has one.
    pub(crate) record: Option<LogCheckpoint>,
    /// The timeline whose WAL entries belong to the log.
    timeline: Timeline,
    /// The latest generation and shard that has a checkpoint entry or records of the log.
    last_writer: WalId,
    extents: Vec<RecoveredExtent>,
    /// The external extents that their WAL does not confirm, in offset order.
    unconfirmed: Vec<UnconfirmedRound>,
    /// For each segment with an external extent, by base offset: the file position and the bytes of
    /// the last such extent's last block. See [`RecoveredLog::last_blocks`].
    last_blocks: BTreeMap<i64, (u64, Bytes)>,
    /// Leader epochs that start inside extents, with their start offsets.
    extent_epochs: Vec<EpochStart>,
    /// The batches in the extents that affect producer state.
    summaries: Vec<BatchSummary>,
    /// Leader epochs started by explicit WAL entries.
    explicit_epochs: Vec<EpochStart>,
    /// The end of the last offset gap in the extents.
    gaps_upto: i64,
    /// Whether a WAL or end marker shows a truncation that no checkpoint records.
    lacks_truncation: bool,
    /// The highest log start offset in a WAL entry or an end marker.
    log_start: i64,
    lost: Vec<LostExtent>,
    /// A lower bound of the log end offset.
    marked_end: Option<MarkedEnd<i64>>,
}

/// A durable extent whose records are corrupt in the WAL. A copy may exist elsewhere.
struct LostExtent {
    /// The offset after the extent's last record.
    end: i64,
    corruption: Corrupt,
}

/// The end of a log or of the metadata, according to a WAL end marker.
#[derive(Default)]
struct MarkedEnd<T> {
    end: T,
    /// The unreadable WAL range that may have held the last entries before that end.
    lost: Option<Corrupt>,
}

/// Everything that the checkpoints and the WAL scans have found so far.
#[derive(Default)]
pub(crate) struct Replay {
    pub(crate) partitions: BTreeMap<TopicPartition, Partition>,
    /// Dropped logs, each with the timeline from its tombstone.
    dropped: BTreeMap<TopicPartition, Timeline>,
    /// The origin of the checkpoint entry that counts for each partition, dropped or not.
    entry_origins: BTreeMap<TopicPartition, EntryOrigin>,
    /// A timeline above that of every entry that belongs to no log.
    pub(crate) new_log_timeline: Timeline,
    is_cluster_node: bool,
    /// The bodies of the valid metadata entries, by entry number.
    pub(crate) metadata: BTreeMap<u64, Bytes>,
    /// The newest metadata snapshot, and the number of entries that it covers.
    pub(crate) metadata_snapshot: Option<(u64, Bytes)>,
    /// Metadata entries with a valid header but a corrupt body, by entry number.
    lost_metadata: BTreeMap<u64, Corrupt>,
    /// Unreadable ranges of all WALs, from which an error picks the location of a loss.
    unreadable: Vec<UnreadableRange>,
    /// The highest metadata entry number seen so far, plus one.
    metadata_seen_end: u64,
    /// Corruption that caused no data loss.
    pub(crate) harmless_corruption: Vec<Corrupt>,
    /// Corruption that may have lost data of unknown partitions.
    pub(crate) unattributed_losses: Vec<Corrupt>,
    /// Unreadable ranges of the WAL being scanned, in LSN order. [`Self::apply_end_marker`] takes
    /// them after that scan, to match them with the marker's rows.
    lost_ranges: Vec<LostRange>,
    /// The metadata entry number below which all entries were durable.
    metadata_end: MarkedEnd<u64>,
    /// File and position to report for missing records whose location is unknown.
    pub(crate) fallback_location: Option<FileLocation>,
    /// Offset added to file indexes, so that the files of all WALs are numbered consecutively.
    pub(crate) file_base: usize,
    /// The WAL being scanned.
    pub(crate) wal: WalId,
    /// Whether the WAL being scanned belongs to the metadata shard.
    pub(crate) has_metadata: bool,
    /// The LSNs of the entries that the seal of the WAL being scanned cancels. `None` if it has no
    /// seal.
    pub(crate) cancelled: Option<BTreeSet<u64>>,
    /// The entries of the WAL being scanned that are not confirmed so far, in LSN order.
    unconfirmed: VecDeque<UnconfirmedRound>,
}

/// A range of unreadable WAL batches.
struct UnreadableRange {
    /// Index of the file among the files of all WALs, or `None` if the file is missing.
    file: Option<usize>,
    position: u64,
    /// Number of the next expected metadata entry, if the range may contain metadata.
    metadata: Option<u64>,
    corruption: Corrupt,
}

/// A place in a file, for a report of corruption.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct FileLocation {
    /// The file's path.
    pub(crate) file: PathBuf,
    /// The byte position in the file.
    pub(crate) position: u64,
}

impl FileLocation {
    pub(crate) fn new(file: impl Into<PathBuf>, position: u64) -> Self {
        Self {
            file: file.into(),
            position,
        }
    }
}

/// The metadata entries that follow the snapshot.
pub(crate) struct MetadataEntries {
    /// The entries, in order.
    pub(crate) entries: Vec<Bytes>,
    /// The number of the next entry to be written.
    pub(crate) next: u64,
}

/// A log that was truncated after an extent had been written.
struct Truncated<'a> {
    /// The log.
    partition: &'a mut Partition,
    /// The offset at which the log was truncated.
    end: i64,
}

/// A position in the files of all WALs, ordered by file and then by byte.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct WalLocation {
    file: usize,
    position: u64,
}

impl WalLocation {
    /// A location after all others.
    const END: Self = Self {
        file: usize::MAX,
        position: u64::MAX,
    };

    fn of(extent: &RecoveredExtent) -> Self {
        Self {
            file: extent.file,
            position: extent.position,
        }
    }
}

/// A range of missing offsets, which starts at the end of the log recovered so far.
struct Gap {
    /// The end of the range.
    until: i64,
    /// The location of the extent before the range, if there is one.
    before: Option<WalLocation>,
    /// The location of the extent after the range.
    after: WalLocation,
}

impl Gap {
    /// Returns the gap between the end of `log` and the extent `next`.
    fn between(log: &RecoveredLog, next: &RecoveredExtent) -> Self {
        Self {
            until: next.span.base,
            before: log.extents.last().map(WalLocation::of),
            after: WalLocation::of(next),
        }
    }
}

impl UnreadableRange {
    /// Returns whether the range may lie between the extents on both sides of `gap`. A missing file
    /// may lie anywhere.
    fn is_within(&self, gap: &Gap) -> bool {
        let Some(file) = self.file else { return true };
        let location = WalLocation {
            file,
            position: self.position,
        };
        gap.before.is_none_or(|before| before < location) && location < gap.after
    }
}

/// Maximum number of additional candidate locations listed in an error about lost data.
const LOCATIONS_MAX: usize = 4;

/// Formats the other locations that may have held the lost data, listing at most [`LOCATIONS_MAX`].
fn format_other_locations<'a>(locations: impl Iterator<Item = &'a Corrupt>) -> String {
    let locations: Vec<&Corrupt> = locations.collect();
    let mut text = String::new();
    for location in locations.iter().take(LOCATIONS_MAX) {
        text += &format!(
            ", or at byte {} of {}",
            location.position,
            location.file.display()
        );
    }
    if locations.len() > LOCATIONS_MAX {
        let more = locations.len() - LOCATIONS_MAX;
        text += &format!(", or at one of {more} other locations");
    }
    text
}

/// Explanation and remedy appended to the error for lost metadata.
const METADATA_REMEDY: &str = "they may define topics, so startup was aborted without modifying \
                               any data; restore this file or the whole data directory from a \
                               backup";

impl ScanSink for Replay {
    fn entry(&mut self, header: &EntryHeader, body: &[u8], location: BodyLocation) {
        let file = self.file_base + location.file;
        let position = location.position;
        if self.is_cancelled(header, location.lsn) {
            return;
        }

        // An extent from before a truncation counts only up to the offset of that truncation. Any
        // other entry must be from the log's current timeline.
        if let Some(Truncated { partition, end }) = self.truncated_at(header) {
            return partition.add_below(end, header, body, file, position);
        }
        if !self.accept_timeline(header.tp, header.timeline) {
            return;
        }

        match header.kind {
            EntryKind::WalExtent
            | EntryKind::Relocated
            | EntryKind::External
            | EntryKind::Unconfirmed => {
                let partition = self.partitions.entry(header.tp).or_default();
                partition.last_writer = partition.last_writer.max(self.wal);

                // A seal confirms all entries that it does not cancel.
                let is_sealed = self.cancelled.is_some();
                if header.kind == EntryKind::Unconfirmed && !is_sealed {
                    self.hold_unconfirmed(header, body, BodyLocation { file, ..location });
                } else {
                    partition.add(header, body, file, position);
                }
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
                // This kind of entry stores its epoch in `segment_base`.
                if let Ok(epoch) = i32::try_from(header.segment_base) {
                    partition
                        .explicit_epochs
                        .push(EpochStart::new(epoch, header.base));
                }
            }
            EntryKind::Truncated => {
                // A truncation's entry is written after its checkpoint, so the log must have a
                // checkpoint entry. If it has none, that checkpoint is lost.
                let partition = self.partitions.entry(header.tp).or_default();
                partition.lacks_truncation |= partition.record.is_none();
            }
            // The seals are read separately, before the scan.
            EntryKind::Seal | EntryKind::Cancel => {}
        }
    }

    fn confirmed(&mut self, lsn: u64) {
        self.confirm_below(lsn);
    }

    fn lost(&mut self, header: &EntryHeader, lsn: u64, corruption: &Corrupt) {
        if self.is_cancelled(header, lsn) {
            return;
        }
        if let Some(Truncated { partition, end }) = self.truncated_at(header) {
            partition.lost.push(LostExtent {
                end: header.end.min(end),
                corruption: corruption.clone(),
            });
            return;
        }
        if !self.accept_timeline(header.tp, header.timeline) {
            return;
        }

        match header.kind {
            EntryKind::WalExtent
            | EntryKind::Relocated
            | EntryKind::External
            | EntryKind::Unconfirmed => {
                let partition = self.partitions.entry(header.tp).or_default();
                partition.lost.push(LostExtent {
                    end: header.end,
                    corruption: corruption.clone(),
                });
            }
            EntryKind::Metadata => {
                let number = self.note_metadata_entry(header);
                self.lost_metadata.insert(number, corruption.clone());
            }
            EntryKind::LogStart
            | EntryKind::Seal
            | EntryKind::Cancel
            | EntryKind::Truncated
            | EntryKind::EpochStart => self.unattributed_losses.push(corruption.clone()),
        }
    }

    fn harmless_corruption(&mut self, corruption: Corrupt) {
        self.harmless_corruption.push(corruption);
    }

    fn lost_range(&mut self, lost: LostRange) {
        let next_metadata = self
            .metadata_seen_end
            .max(self.first_metadata_after_snapshot());
        self.unreadable.push(UnreadableRange {
            file: lost.file.map(|file| self.file_base + file),
            position: lost.corruption.position,
            metadata: self.has_metadata.then_some(next_metadata),
            corruption: lost.corruption.clone(),
        });

        // If the end marker shows which logs the range changed, each of those logs is checked for
        // missing records later. Otherwise any log may have lost some.
        let list = if lost.is_covered_by_end_marker {
            &mut self.harmless_corruption
        } else {
            &mut self.unattributed_losses
        };
        list.push(lost.corruption.clone());
        self.lost_ranges.push(lost);
    }
}

impl Partition {
    /// Applies this log's row from the WAL end marker, which gives a lower bound of the log end
    /// offset. `lost` is the unreadable WAL range that may have held the log's last records.
    fn apply_marked_end(&mut self, row: &LogEndEntry, lost: Option<&Corrupt>) {
        self.log_start = self.log_start.max(row.log_start);
        if self
            .marked_end
            .as_ref()
            .is_none_or(|marked| marked.end < row.end)
        {
            self.marked_end = Some(MarkedEnd {
                end: row.end,
                lost: lost.cloned(),
            });
        }
    }

    /// Builds the recovered log from its checkpoint entry and extents.
    pub(crate) fn assemble(
        mut self,
        tp: TopicPartition,
        now_ms: i64,
        replay: &Replay,
    ) -> RecoveredLog {
        assert!(self.unconfirmed.is_empty(), "rounds are checked first");

        // Start from the checkpoint entry, with the log ending where its segment files end.
        let record = self.record.take();
        let expected_end = record.as_ref().map_or(0, |record| record.end);
        let mut log = RecoveredLog {
            timeline: self.timeline,
            last_blocks: std::mem::take(&mut self.last_blocks),
            last_shard: self.last_writer.shard,
            ..record.map(RecoveredLog::from).unwrap_or_default()
        };

        // Join the extents in offset order. Among duplicates prefer the longer extent, then the
        // newer one, whose file is freed last.
        self.extents.sort_by_key(|extent| {
            (
                extent.span.base,
                std::cmp::Reverse(extent.span.end),
                std::cmp::Reverse(extent.file),
            )
        });
        let gap = self.join(&mut log, now_ms);
        for segment in &mut log.segments {
            segment.set_default_append_time(now_ms);
        }
        self.add_epochs_and_producers(&mut log);

        // Check that nothing durable is missing. A log that is offline already keeps its reason.
        if log.corruption.is_none() {
            log.corruption = self.find_loss(tp, &log, gap, expected_end, replay);
        }
        if log.corruption.is_none() && !length_fits(&log) {
            let FileLocation { file, position } = replay.fallback_location();
            log.corruption = Some(Corrupt {
                file,
                position,
                what: format!("the length of the last segment of {tp} does not match its records"),
            });
        }

        // A corrupt extent within the recovered log had a valid copy elsewhere.
        let copied_elsewhere = self.lost.drain(..).filter(|lost| lost.end <= log.end);
        log.harmless_corruption = copied_elsewhere.map(|lost| lost.corruption).collect();

        log.log_start = log.log_start.max(self.log_start).min(log.end);
        log.gaps_upto = log.gaps_upto.max(self.gaps_upto);
        log.epochs.trim_start(log.log_start);

        // If the log is empty, its last segment's file may already be deleted, so the next append
        // must start a new segment.
        if log.local_start() == log.end
            && let Some(last) = log.segments.last_mut()
        {
            last.closed = true;
        }
        log
    }

    /// Appends the extents to the log in order. Stops at the first gap and returns it.
    fn join(&self, log: &mut RecoveredLog, now_ms: i64) -> Option<Gap> {
        for extent in &self.extents {
            // Skip a duplicate, or an extent that is already in a segment.
            if extent.span.end <= log.end {
                continue;
            }
            if extent.span.base > log.end {
                return Some(Gap::between(log, extent));
            }

            // Copying extents to a newer WAL file can merge them but never splits them, so a longer
            // copy replaces the extents that it covers.
            while log
                .extents
                .last()
                .is_some_and(|last| last.span.base >= extent.span.base)
            {
                log.extents.pop();
            }

            // The extent must continue the log exactly, both in offsets and in segment positions.
            if log
                .extents
                .last()
                .is_some_and(|last| last.span.end != extent.span.base)
            {
                return Some(Gap::between(log, extent));
            }
            if !fits_segments(log, extent) {
                return Some(Gap::between(log, extent));
            }

            extend_segments(log, extent, now_ms);
            log.extents.push(*extent);
            log.end = extent.span.end;
        }
        None
    }

    /// Gives the log its leader epochs and producer batches: those of its checkpoint, followed by
    /// those from the WAL that lie within the recovered offsets.
    fn add_epochs_and_producers(&mut self, log: &mut RecoveredLog) {
        let end = log.end;

        // An epoch from an extent needs a recovered record. An explicitly started one may have no
        // records yet, so it may also start at the log end offset.
        let wal_epochs = &mut self.extent_epochs;
        wal_epochs.retain(|entry| entry.start_offset < end);
        self.explicit_epochs
            .retain(|entry| (0..=end).contains(&entry.start_offset));
        wal_epochs.append(&mut self.explicit_epochs);
        wal_epochs.sort_unstable_by_key(|entry| (entry.start_offset, entry.leader_epoch));
        for entry in wal_epochs.iter() {
            log.epochs.begin(entry.leader_epoch, entry.start_offset);
        }

        // Keep the batches after the producer snapshot, each once, although relocation may have
        // duplicated them.
        let upto = log.producers.snapshot.as_ref().map_or(0, |(upto, _)| *upto);
        let mut batches = std::mem::take(&mut log.producers.batches);
        let new = self.summaries.drain(..);
        batches.extend(new.filter(|batch| batch.base_offset >= upto && batch.last_offset < end));
        batches.sort_by_key(|batch| batch.base_offset);
        batches.dedup_by_key(|batch| batch.base_offset);
        log.producers.batches = batches;
    }

    /// Returns an error if acknowledged records are missing, with the best known location of the
    /// loss. `gap` is where the join of the extents stopped, and `expected_end` is the log end
    /// offset in the checkpoint.
    fn find_loss(
        &self,
        tp: TopicPartition,
        log: &RecoveredLog,
        gap: Option<Gap>,
        expected_end: i64,
        replay: &Replay,
    ) -> Option<Corrupt> {
        if self.lacks_truncation {
            let FileLocation { file, position } = replay.fallback_location();
            let what =
                format!("the checkpoint that records a truncation or move of {tp} is missing");
            return Some(Corrupt {
                file,
                position,
                what,
            });
        }

        // A corrupt extent that was not recovered from elsewhere gives the exact location.
        if let Some(lost) = self.lost.iter().find(|lost| lost.end > log.end) {
            return Some(lost.corruption.clone());
        }

        // Otherwise records are missing if there is a gap, or if the log is shorter than its
        // checkpoint or end marker says.
        let marked_end = self.marked_end.as_ref();
        let expected_end = expected_end.max(marked_end.map_or(0, |marked| marked.end));
        let is_loss_at_log_end = gap.is_none();
        let gap = match gap {
            Some(gap) => gap,
            None if log.end < expected_end => Gap {
                until: expected_end,
                before: log.extents.last().map(WalLocation::of),
                after: WalLocation::END,
            },
            None => return None,
        };

        // Name the unreadable WAL range that most likely held them. The end marker has the LSN of
        // the log's last records, so prefer its range when records are missing from the end of the
        // log.
        let mut candidates = replay.unreadable_candidates(&gap).into_iter();
        let named_by_marker = marked_end.and_then(|marked| marked.lost.as_ref());
        let (likeliest, others) = if is_loss_at_log_end && named_by_marker.is_some() {
            (named_by_marker, String::new())
        } else {
            let likeliest = candidates.next().or(named_by_marker);
            (likeliest, format_other_locations(candidates))
        };
        let FileLocation { file, position } = match likeliest {
            Some(lost) => FileLocation::new(&lost.file, lost.position),
            None => replay.fallback_location(),
        };

        let end = log.end;
        let until = gap.until;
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
    /// Takes the end offsets from the end marker of the WAL just scanned, so that
    /// [`Partition::assemble`] can detect missing records. The marker has one *row* per log. Rows
    /// below `from_lsn` are skipped, because the checkpoint covers them.
    pub(crate) fn apply_end_marker(&mut self, end_marker: Option<&WalEndMarker>, from_lsn: u64) {
        let lost = std::mem::take(&mut self.lost_ranges);
        let Some(end_marker) = end_marker else { return };
        let last_lost = lost.last().map(|lost| &lost.corruption);

        for row in end_marker.rows.iter().filter(|row| row.lsn >= from_lsn) {
            if !self.accept_timeline(row.tp, row.timeline) {
                continue;
            }

            // If the log's last WAL entry was lost, it was in the last unreadable range that starts
            // at or before the row's LSN.
            let cause = lost.iter().rev().find(|lost| lost.from <= row.lsn);
            let cause = cause.map(|lost| &lost.corruption).or(last_lost);
            self.partitions
                .entry(row.tp)
                .or_default()
                .apply_marked_end(row, cause);
        }

        if end_marker.metadata_end > self.metadata_end.end {
            self.metadata_end = MarkedEnd {
                end: end_marker.metadata_end,
                lost: last_lost.cloned(),
            };
        }
    }

    /// Returns the unreadable WAL ranges that may have held the missing records. Ranges between the
    /// records before and after the gap come first. All other ranges follow, because freeing a WAL
    /// file copies old records to positions after newer ones.
    fn unreadable_candidates(&self, gap: &Gap) -> Vec<&Corrupt> {
        let mut unreadable: Vec<&UnreadableRange> = self.unreadable.iter().collect();
        unreadable.sort_by_key(|unreadable| !unreadable.is_within(gap));
        unreadable
            .iter()
            .map(|unreadable| &unreadable.corruption)
            .collect()
    }

    /// Returns the location to report for missing data whose real location is unknown.
    fn fallback_location(&self) -> FileLocation {
        self.fallback_location
            .clone()
            .unwrap_or_else(|| FileLocation::new("WAL", 0))
    }

    /// Returns the number of the first metadata entry after the snapshot.
    fn first_metadata_after_snapshot(&self) -> u64 {
        self.metadata_snapshot.as_ref().map_or(0, |(upto, _)| *upto)
    }

    /// Records that a metadata entry was seen, and returns its number.
    fn note_metadata_entry(&mut self, header: &EntryHeader) -> u64 {
        let number = u64::try_from(header.base).unwrap_or(0);
        self.metadata_seen_end = self.metadata_seen_end.max(number.saturating_add(1));
        number
    }

    /// Returns the metadata entries after the snapshot, in order, and the next entry number.
    pub(crate) fn metadata_entries(&self) -> Result<MetadataEntries, StorageError> {
        let mut next = self.first_metadata_after_snapshot();
        let mut entries = Vec::new();
        for (number, body) in self.metadata.range(next..) {
            if *number != next {
                return Err(self.metadata_lost(next, *number));
            }
            entries.push(body.clone());
            next += 1;
        }

        // Entries may also be missing from the end, as a corrupt entry or an end marker shows.
        let lost = self.lost_metadata.last_key_value();
        let lost_upto = lost.map_or(0, |(number, _)| number.saturating_add(1));
        let upto = self.metadata_end.end.max(lost_upto);
        if next < upto {
            Err(self.metadata_lost(next, upto))
        } else {
            Ok(MetadataEntries { entries, next })
        }
    }

    /// Builds the error for the lost metadata entries `from..upto`. The error gives the entries'
    /// positions if their headers are valid, or else the unreadable ranges between the neighbouring
    /// entries.
    fn metadata_lost(&self, from: u64, upto: u64) -> StorageError {
        let candidates = self.lost_metadata.range(from..upto).map(|(_, lost)| lost);
        let mut locations: Vec<&Corrupt> = candidates.collect();
        let are_all_located = locations.len() as u64 >= upto - from;
        if !are_all_located {
            let is_between = |next| (from..upto).contains(&next);
            let unreadable = self.unreadable.iter();
            let unreadable =
                unreadable.filter(|unreadable| unreadable.metadata.is_some_and(is_between));
            locations.extend(unreadable.map(|unreadable| &unreadable.corruption));
        }

        // Report the first candidate, or else the best remaining guess.
        let location = locations.first().copied();
        let location = location.or(self.metadata_end.lost.as_ref());
        let location = location.or(self.unattributed_losses.first());
        let location =
            location.map(|location| FileLocation::new(&location.file, location.position));
        let FileLocation { file, position } = location.unwrap_or_else(|| self.fallback_location());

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
        let named = ", or at byte 1 of a.wal, or at byte 2 of a.wal, or at byte 3 of a.wal, or at \
                     byte 4 of a.wal";
        assert_eq!(format_other_locations(locations.iter().take(4)), named);
        let all = format_other_locations(locations.iter());
        assert_eq!(all, format!("{named}, or at one of 3 other locations"));
    }
}

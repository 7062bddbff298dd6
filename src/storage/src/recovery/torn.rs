//! Finds out which records recovery drops with the torn writes.
//!
//! A write that a crash has interrupted cannot be told from a last write that was acknowledged and
//! then damaged, because only a later write proves that it was durable. Recovery drops both, and
//! reports the offsets in [`TornWrites`], so that an operator can check them against the producers.
//!
//! Each entry header of a WAL batch has its own checksum, and so usually outlives damage to the rest
//! of the batch. Where one does not, the report says where the logs end instead. Nothing that this
//! module reads is replayed.
#![deny(clippy::indexing_slicing)]

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use tailwater_shards::BLOCK_BYTES;
use uuid::Uuid;

use super::scan::{OldWal, infer_shape};
use crate::ids::TopicPartition;
use crate::log::RecoveredLog;
use crate::wal::file::usize_of;
use crate::wal::format::{
    ENTRY_HEADER_BYTES, EntryHeader, EntryKind, WAL_BATCH_HEADER_BYTES, WalBatchHeader,
    repair_entry_header, repair_header,
};
use crate::wal::reader::OldFile;

/// The most partitions that a description lists.
const LISTED_PARTITIONS_MAX: usize = 100;

/// The contents of the writes that recovery has dropped as torn, as far as they are known.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TornWrites {
    /// The dropped offsets of each partition. A range starts where the log now ends.
    pub records: BTreeMap<TopicPartition, Range<i64>>,
    /// The number of dropped changes to a standalone broker's metadata, such as new topics.
    pub metadata_changes: usize,
    /// Whether some contents are unknown, so that any partition may have lost its last records.
    pub has_unknown_contents: bool,
    /// If some contents are unknown, the end offset of every log. The logs that the affected WALs
    /// wrote last come first.
    pub log_ends: Vec<(TopicPartition, i64)>,
}

impl TornWrites {
    /// Returns whether neither records nor metadata can have been dropped.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.records.is_empty() && self.metadata_changes == 0 && !self.has_unknown_contents
    }

    /// Describes the losses in one line of bounded length, such as `orders-0 offsets 10 to 12`. A
    /// topic for which `topic_name` returns `None` appears with its ID.
    #[must_use]
    pub fn describe(&self, topic_name: impl Fn(Uuid) -> Option<String>) -> String {
        let name = |tp: &TopicPartition| match topic_name(tp.topic) {
            Some(topic) => format!("{topic}-{}", tp.partition),
            None => tp.to_string(),
        };

        let mut parts = Vec::new();
        if !self.records.is_empty() {
            parts.push(list(self.records.iter().map(|(tp, offsets)| {
                let last = offsets.end - 1;
                format!("{} offsets {} to {last}", name(tp), offsets.start)
            })));
        }
        match self.metadata_changes {
            0 => {}
            1 => parts.push("1 metadata change".to_owned()),
            count => parts.push(format!("{count} metadata changes")),
        }
        if self.has_unknown_contents {
            let mut unknown = "unreadable entries, which may belong to any partition".to_owned();
            if !self.log_ends.is_empty() {
                let log_ends = self.log_ends.iter();
                let log_ends = log_ends.map(|(tp, end)| format!("{} from offset {end}", name(tp)));
                unknown += &format!(": {}", list(log_ends));
            }
            parts.push(unknown);
        }
        parts.join("; ")
    }
}

/// Joins the first [`LISTED_PARTITIONS_MAX`] items, and counts the others.
fn list(items: impl ExactSizeIterator<Item = String>) -> String {
    let unlisted = items.len().saturating_sub(LISTED_PARTITIONS_MAX);
    let mut listed: Vec<String> = items.take(LISTED_PARTITIONS_MAX).collect();
    if unlisted > 0 {
        listed.push(format!("and {unlisted} more"));
    }
    listed.join(", ")
}

/// The entries that recovery has found in torn writes so far.
#[derive(Default)]
pub(super) struct TornEntries {
    /// The highest end offset of each partition's entries.
    ends: BTreeMap<TopicPartition, i64>,
    metadata_changes: usize,
    /// The shards whose WALs end with unreadable entries.
    unreadable_shards: BTreeSet<u16>,
}

impl TornEntries {
    /// Notes that the records of `tp` below `end` were written.
    pub(super) fn add_records(&mut self, tp: TopicPartition, end: i64) {
        let known_end = self.ends.entry(tp).or_default();
        *known_end = end.max(*known_end);
    }

    /// Reads the entry headers after the end of `wal`, which is at `end_lsn`. `later_lsns` are the
    /// positions of the valid batch headers after it. Returns whether anything was written there.
    pub(super) async fn read_tail(
        &mut self,
        wal: &mut OldWal,
        end_lsn: u64,
        later_lsns: &[u64],
    ) -> bool {
        // The first dropped batch is at the end, or starts the next file because it did not fit.
        let end_file = wal.files.iter().find(|file| file.covers(end_lsn));
        let next_file_lsn = end_file.map(OldFile::end_lsn);
        let mut last_lsn = None;
        for lsn in std::iter::once(end_lsn).chain(next_file_lsn) {
            if let Some(file) = wal.files.iter_mut().find(|file| file.covers(lsn))
                && !later_lsns.contains(&lsn)
                && let Some(entries) = count_entries(file, lsn).await
            {
                self.read_entries(file, lsn, entries).await;
                last_lsn = Some(lsn);
            }
        }

        // The later batches are dropped too. Each names its predecessor, which shows whether a
        // batch before it has left no trace.
        for &lsn in later_lsns {
            if let Some(file) = wal.files.iter_mut().find(|file| file.covers(lsn))
                && let Some(decoded) = file.header_at(lsn).await
            {
                if last_lsn != Some(decoded.header.prev_lsn) {
                    self.unreadable_shards.insert(wal.shard);
                }
                let entries = usize_of(decoded.header.entries.into());
                self.read_entries(file, lsn, entries).await;
                last_lsn = Some(lsn);
            }
        }
        last_lsn.is_some()
    }

    /// Reads the `count` entry headers of the batch at `lsn`.
    async fn read_entries(&mut self, file: &mut OldFile, lsn: u64, count: usize) {
        let header_position = |index| WAL_BATCH_HEADER_BYTES + index * ENTRY_HEADER_BYTES;
        let head = file.at(file.position_of(lsn), header_position(count)).await;
        let Some(head) = head else {
            self.unreadable_shards.insert(file.name.shard);
            return;
        };

        for index in 0..count {
            let entry = head
                .get(header_position(index)..)
                .and_then(EntryHeader::decode)
                .or_else(|| repair_entry_header(&head, index));
            match entry {
                Some(entry) if entry.kind.is_extent() => self.add_records(entry.tp, entry.end),
                Some(entry) if entry.kind == EntryKind::Metadata => self.metadata_changes += 1,
                Some(_) => {}
                None => {
                    self.unreadable_shards.insert(file.name.shard);
                }
            }
        }
    }

    /// Compares the entries with the recovered logs, and returns what those lack.
    pub(super) fn into_report(self, logs: &[(TopicPartition, RecoveredLog)]) -> TornWrites {
        // An entry that relocated records to a newer WAL file was only a copy, and is no loss.
        let mut records: BTreeMap<_, _> =
            self.ends.iter().map(|(tp, end)| (*tp, 0..*end)).collect();
        for (tp, log) in logs {
            if let Some(offsets) = records.get_mut(tp) {
                offsets.start = log.end;
            }
        }
        records.retain(|_, offsets| !offsets.is_empty());

        let has_unknown_contents = !self.unreadable_shards.is_empty();
        let mut candidates = Vec::new();
        if has_unknown_contents {
            candidates.extend(logs);
        }
        candidates.sort_by_key(|(_, log): &&(TopicPartition, RecoveredLog)| {
            let last_extent = log.extents.last();
            let last_write = last_extent.map(|extent| (extent.file, extent.position));
            Reverse((self.unreadable_shards.contains(&log.last_shard), last_write))
        });

        TornWrites {
            records,
            metadata_changes: self.metadata_changes,
            has_unknown_contents,
            log_ends: candidates.iter().map(|(tp, log)| (*tp, log.end)).collect(),
        }
    }
}

/// Returns the number of entries of the batch at `lsn`, even if its header is damaged. Returns
/// `None` if nothing shows that a batch was written there: a reused file has arbitrary old data
/// after the end of the WAL.
async fn count_entries(file: &mut OldFile, lsn: u64) -> Option<usize> {
    if let Some(decoded) = file.header_at(lsn).await {
        return Some(usize_of(decoded.header.entries.into()));
    }
    if file.is_unused(lsn).await {
        return None;
    }

    let block = file.at(file.position_of(lsn), BLOCK_BYTES).await?;
    if let Some(repaired) = repair_header(&block, WalBatchHeader::decode) {
        let header = repaired.header;
        let belongs_here = header.lsn == lsn && header.generation == file.name.generation;
        return belongs_here.then(|| usize_of(header.entries.into()));
    }

    let rest = usize_of(file.end_lsn() - lsn);
    let shape = infer_shape(file, lsn, &block, rest).await?;
    Some(shape.entries)
}

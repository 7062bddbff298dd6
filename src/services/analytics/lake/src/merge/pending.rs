//! The last uncommitted change of each key.
//!
//! Within a topic partition, the last change is the one with the highest offset. A key has changes
//! in several partitions only if it has *moved*, and the later timestamp then wins.

use std::collections::BTreeMap;
use std::ops::Bound::{Included, Unbounded};
use std::sync::Arc;

use arrow::array::RecordBatch;
use tailwater_source::Record;

use super::columns::ColumnChange;
use crate::committer::StoredFile;
use crate::error::Result;
use crate::files::Bounds;

/// The size of a node of [`RowVersion::unchanged`], which is allocated even for one field.
const NODE_BYTES: usize = 600;

/// The place of a row in [`PendingChanges::batches`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct RowPosition {
    pub batch: usize,
    pub row: usize,
}

/// The topic partition and the timestamp of a change.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Origin {
    pub partition: i32,
    pub timestamp_ms: i64,
}

impl Origin {
    pub(super) fn of(partition: i32, record: &Record) -> Self {
        Self {
            partition,
            timestamp_ms: record.timestamp,
        }
    }

    /// Returns whether this change is newer than one that was read after it. Offsets order only one
    /// partition.
    pub(super) fn supersedes(self, other: Self) -> bool {
        self.partition != other.partition && self.timestamp_ms > other.timestamp_ms
    }
}

/// The place that has the value of an unchanged field.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ValueSource {
    Pending(RowPosition),
    /// The table's row with this key. All fields of one row that come from the table have the same.
    Stored(Arc<str>),
    Missing,
}

/// The time of a committed delete in another partition, relative to a pending row.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Deletion {
    /// The delete has the same timestamp, or an earlier one but follows a record that does not.
    Unordered,
    Later,
}

/// The latest state of a key.
pub(super) struct RowVersion {
    pub origin: Origin,
    pub is_deleted: bool,
    /// Whether any pending change of the key was a delete.
    pub has_delete: bool,
    /// The key's oldest pending change.
    pub oldest: Origin,
    /// Whether the oldest change is a delete for which no row has been found.
    pub starts_with_delete: bool,
    /// A committed delete of the key. If the table has the key, the key was inserted again and the
    /// delete does not apply.
    pub deletion: Option<Deletion>,
    /// The row. A delete keeps it, because the row may continue under another key.
    pub row: Option<RowPosition>,
    pub unchanged: BTreeMap<String, ValueSource>,
}

impl RowVersion {
    /// Returns the state of a key whose only change is an upsert or a delete.
    fn new(origin: Origin, is_deleted: bool) -> Self {
        Self {
            origin,
            is_deleted,
            has_delete: is_deleted,
            oldest: origin,
            starts_with_delete: is_deleted,
            deletion: None,
            row: None,
            unchanged: BTreeMap::new(),
        }
    }

    /// Gives two versions of one key what both know about its pending changes.
    fn share_history(&mut self, next: &mut Self) {
        self.has_delete |= next.has_delete;
        if self.oldest.supersedes(next.oldest) {
            self.oldest = next.oldest;
            self.starts_with_delete = next.is_deleted;
        }
        next.has_delete = self.has_delete;
        next.oldest = self.oldest;
        next.starts_with_delete = self.starts_with_delete;
    }

    /// Estimates the memory that this version takes in a map.
    fn size_bytes(&self, key: &str) -> usize {
        let fields = self.unchanged.keys();
        let field_bytes: usize = fields
            .map(|field| field.len() + key.len() + NODE_BYTES)
            .sum();
        key.len() + 2 * size_of::<Self>() + field_bytes
    }

    /// Returns the key of the stored row that this one needs values of.
    pub(super) fn stored_source(&self) -> Option<&Arc<str>> {
        self.unchanged.values().find_map(|source| match source {
            ValueSource::Stored(key) if !self.is_deleted => Some(key),
            _ => None,
        })
    }
}

/// The changes since the last commit.
#[derive(Default)]
pub(super) struct PendingChanges {
    /// The new rows, including replaced ones. Each batch has the table's schema at its time.
    pub batches: Vec<RecordBatch>,
    pub versions: BTreeMap<Arc<str>, RowVersion>,
    /// Whether all stored rows are deleted.
    pub is_truncated: bool,
    /// Whether all files are rewritten, because they do not suit the new columns.
    pub rewrites_all: bool,
    /// The changes that stored rows need to match the table's new columns, oldest first.
    pub column_changes: Vec<ColumnChange>,
    /// A key with a row and a delete whose order is unknown.
    pub unordered: Option<Arc<str>>,
    /// A key that has been found in two partitions.
    pub moved: Option<Arc<str>>,
    /// An estimate of the memory in use.
    pub size_bytes: usize,
}

impl PendingChanges {
    /// Makes `row` the key's row. It omits the values of the `unchanged` fields, and continues the
    /// row of `old_key` if there is one.
    pub(super) fn upsert(
        &mut self,
        key: &str,
        origin: Origin,
        row: RowPosition,
        unchanged: Vec<String>,
        old_key: Option<&str>,
    ) {
        let mut version = RowVersion::new(origin, false);
        version.row = Some(row);
        for field in unchanged {
            let source = self.value_source(&field, key, old_key, origin);
            version.unchanged.insert(field, source);
        }
        self.insert(key, version);
    }

    /// Returns the place that has the value of an upsert's unchanged `field`.
    fn value_source(
        &self,
        field: &str,
        key: &str,
        old_key: Option<&str>,
        origin: Origin,
    ) -> ValueSource {
        let changes_key = old_key.is_some();
        let previous_key = old_key.unwrap_or(key);
        let Some(last) = self.versions.get(previous_key) else {
            // A change of the key is a delete and then an insert, and that delete is not here.
            if changes_key {
                return ValueSource::Missing;
            }
            return ValueSource::Stored(previous_key.into());
        };

        // The row of a delete is gone, unless the delete is part of a change of the key.
        if last.is_deleted != changes_key || last.origin.partition != origin.partition {
            return ValueSource::Missing;
        }
        match (last.unchanged.get(field), last.row) {
            (Some(source), _) => source.clone(),
            (None, Some(row)) => ValueSource::Pending(row),
            (None, None) => ValueSource::Stored(previous_key.into()),
        }
    }

    pub(super) fn delete(&mut self, key: &str, origin: Origin) {
        let mut version = RowVersion::new(origin, true);
        if let Some(last) = self.versions.get(key) {
            version.row = last.row;
            version.unchanged.clone_from(&last.unchanged);
        }
        self.insert(key, version);
    }

    /// Returns a batch with one pending row.
    pub(super) fn row(&self, position: RowPosition) -> RecordBatch {
        self.batches[position.batch].slice(position.row, 1)
    }

    /// Converts the pending rows, and notes the change for the stored ones. Blocks.
    pub(super) fn change_columns(&mut self, change: ColumnChange) -> Result<()> {
        for batch in &mut self.batches {
            let old_bytes = batch.get_array_memory_size();
            *batch = change.apply(batch)?;
            self.size_bytes += batch.get_array_memory_size().saturating_sub(old_bytes);
        }
        for version in self.versions.values_mut() {
            for (field, source) in std::mem::take(&mut version.unchanged) {
                if let Some(name) = change.new_name(&field) {
                    version.unchanged.insert(name, source);
                }
            }
        }
        self.column_changes.push(change);
        Ok(())
    }

    pub(super) fn truncate(&mut self) {
        self.versions.clear();
        self.is_truncated = true;
    }

    /// Returns the origin of each partition's oldest row, in ascending order of time.
    pub(super) fn oldest_rows(&self) -> Vec<Origin> {
        let mut oldest = BTreeMap::new();
        for version in self.versions.values().filter(|version| !version.is_deleted) {
            let origin = version.origin;
            let known = oldest.entry(origin.partition).or_insert(origin);
            known.timestamp_ms = known.timestamp_ms.min(origin.timestamp_ms);
        }
        let mut origins = Vec::from_iter(oldest.into_values());
        origins.sort_by_key(|origin| origin.timestamp_ms);
        origins
    }

    /// Adds a change, which replaces the key's last one unless that is newer.
    fn insert(&mut self, key: &str, mut version: RowVersion) {
        if let Some(last) = self.versions.get_mut(key) {
            last.share_history(&mut version);

            let last_ms = last.origin.timestamp_ms;
            if last.origin.partition == version.origin.partition {
                // A change is not older than the one before it, whatever its timestamp.
                version.origin.timestamp_ms = version.origin.timestamp_ms.max(last_ms);
            } else {
                self.moved = Some(key.into());
                if last_ms == version.origin.timestamp_ms && last.is_deleted != version.is_deleted {
                    self.unordered = Some(key.into());
                }
            }

            if last.origin.supersedes(version.origin) {
                // The older change may have replaced the stored values that the newer one needs.
                for source in last.unchanged.values_mut() {
                    if matches!(source, ValueSource::Stored(_)) {
                        *source = ValueSource::Missing;
                    }
                }
                return;
            }
        }

        self.size_bytes += version.size_bytes(key);
        self.versions.insert(key.into(), version);
    }

    /// Returns whether a file's bounds admit a changed key.
    pub(super) fn overlaps(&self, file: &StoredFile) -> bool {
        let Some(Bounds { lower, upper }) = &file.key_bounds else {
            return true;
        };
        let range = (Included(lower.as_str()), Unbounded);
        let Some((first_key, _)) = self.versions.range::<str, _>(range).next() else {
            return false;
        };

        // A Delta writer may cut the upper bound short.
        **first_key <= **upper || first_key.starts_with(upper)
    }
}

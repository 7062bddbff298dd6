//! The last uncommitted change of each key.

use std::collections::BTreeMap;
use std::ops::Bound::{Included, Unbounded};
use std::sync::Arc;

use arrow::array::RecordBatch;

use crate::committer::StoredFile;
use crate::files::Bounds;

/// A position in [`PendingChanges::batches`], as batch and row.
pub(super) type RowPosition = (usize, usize);

/// The topic partition and the timestamp of a change.
#[derive(Debug, Clone, Copy)]
pub(super) struct Origin {
    pub partition: i64,
    pub timestamp_ms: i64,
}

impl Origin {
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
    /// It has the same timestamp, or an earlier one but follows a record that does not.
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
    /// Whether that is a delete for which no row has been found.
    pub starts_with_delete: bool,
    /// It applies only if the table lacks the key, which has otherwise been inserted again.
    pub deletion: Option<Deletion>,
    /// The row. A delete keeps it, because the row may continue under another key.
    pub row: Option<RowPosition>,
    pub unchanged: BTreeMap<String, ValueSource>,
}

impl RowVersion {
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
    /// Whether all files are rewritten, because a column has a wider type.
    pub rewrites_all: bool,
    /// A key with a row and a delete whose order is unknown.
    pub unordered: Option<Arc<str>>,
    /// A key that has been found in two partitions.
    pub moved: Option<Arc<str>>,
    /// An estimate of the memory in use.
    pub size_bytes: usize,
}

impl PendingChanges {
    pub(super) fn upsert(
        &mut self,
        key: &str,
        origin: Origin,
        row: RowPosition,
        unchanged: Vec<String>,
        old_key: Option<&str>,
    ) {
        let source = |field: &str| {
            let key = old_key.unwrap_or(key);
            match self.versions.get(key) {
                // A change of the key is a delete and then an insert. The row of any other delete
                // is gone.
                Some(last) if last.is_deleted != old_key.is_some() => ValueSource::Missing,
                Some(last) if last.origin.partition != origin.partition => ValueSource::Missing,
                None if old_key.is_some() => ValueSource::Missing,
                Some(RowVersion {
                    row: Some(row),
                    unchanged,
                    ..
                }) => unchanged
                    .get(field)
                    .cloned()
                    .unwrap_or(ValueSource::Pending(*row)),
                _ => ValueSource::Stored(key.into()),
            }
        };
        let unchanged = unchanged
            .into_iter()
            .map(|field| (field.clone(), source(&field)))
            .collect();
        self.insert(
            key,
            RowVersion {
                origin,
                is_deleted: false,
                has_delete: false,
                oldest: origin,
                starts_with_delete: false,
                deletion: None,
                row: Some(row),
                unchanged,
            },
        );
    }

    pub(super) fn delete(&mut self, key: &str, origin: Origin) {
        let last = self
            .versions
            .get(key)
            .map(|last| (last.row, last.unchanged.clone()));
        let (row, unchanged) = last.unwrap_or_default();
        self.insert(
            key,
            RowVersion {
                origin,
                is_deleted: true,
                has_delete: true,
                oldest: origin,
                starts_with_delete: true,
                deletion: None,
                row,
                unchanged,
            },
        );
    }

    pub(super) fn truncate(&mut self) {
        self.versions.clear();
        self.is_truncated = true;
    }

    /// Returns the origin of each partition's oldest row, in ascending order of time.
    pub(super) fn oldest_rows(&self) -> Vec<Origin> {
        let mut oldest = BTreeMap::new();
        for RowVersion { origin, .. } in
            self.versions.values().filter(|version| !version.is_deleted)
        {
            let known = oldest.entry(origin.partition).or_insert(*origin);
            known.timestamp_ms = known.timestamp_ms.min(origin.timestamp_ms);
        }
        let mut origins = Vec::from_iter(oldest.into_values());
        origins.sort_by_key(|origin| origin.timestamp_ms);
        origins
    }

    fn insert(&mut self, key: &str, mut version: RowVersion) {
        /// The size of a node of [`RowVersion::unchanged`], which is allocated even for one field.
        const NODE_BYTES: usize = 600;
        if let Some(last) = self.versions.get_mut(key) {
            last.has_delete |= version.has_delete;
            version.has_delete = last.has_delete;
            if last.oldest.supersedes(version.oldest) {
                last.oldest = version.oldest;
                last.starts_with_delete = version.is_deleted;
            }
            version.oldest = last.oldest;
            version.starts_with_delete = last.starts_with_delete;
            let old = last.origin;
            let new = &mut version.origin;
            if old.partition == new.partition {
                // A change is not older than the one before it, whatever its timestamp.
                new.timestamp_ms = new.timestamp_ms.max(old.timestamp_ms);
            } else {
                self.moved = Some(key.into());
                if old.timestamp_ms == new.timestamp_ms && last.is_deleted != version.is_deleted {
                    self.unordered = Some(key.into());
                }
            }
        }
        if self
            .versions
            .get(key)
            .is_none_or(|last| !last.origin.supersedes(version.origin))
        {
            let fields = version
                .unchanged
                .keys()
                .map(|field| field.len() + key.len() + NODE_BYTES);
            self.size_bytes += key.len() + 2 * size_of::<RowVersion>() + fields.sum::<usize>();
            self.versions.insert(key.into(), version);
        } else if let Some(newer) = self.versions.get_mut(key) {
            // This change may have replaced the stored values.
            for source in newer.unchanged.values_mut() {
                if matches!(source, ValueSource::Stored(_)) {
                    *source = ValueSource::Missing;
                }
            }
        }
    }

    /// Returns whether a file's bounds admit a changed key. A Delta writer may cut the upper bound
    /// short.
    pub(super) fn overlaps(&self, file: &StoredFile) -> bool {
        file.key_bounds
            .as_ref()
            .is_none_or(|Bounds { lower, upper }| {
                let mut keys = self
                    .versions
                    .range::<str, _>((Included(lower.as_str()), Unbounded));
                keys.next()
                    .is_some_and(|(key, _)| **key <= **upper || key.starts_with(upper))
            })
    }
}

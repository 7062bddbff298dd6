//! The last uncommitted change of each key.

use std::collections::BTreeMap;
use std::ops::Bound::{Included, Unbounded};
use std::sync::Arc;

use arrow::array::RecordBatch;

use crate::committer::StoredFile;

/// A position in [`PendingChanges::batches`], as batch and row.
pub(super) type RowPosition = (usize, usize);

/// The topic partition and the timestamp of a change.
#[derive(Debug, Clone, Copy)]
pub(super) struct Origin {
    pub partition: i64,
    pub timestamp_ms: i64,
}

impl Origin {
    /// Returns whether this change is newer than one that was read after it. Offsets order only one partition.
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

/// The latest state of a key.
pub(super) struct RowVersion {
    pub origin: Origin,
    pub is_deleted: bool,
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
                // A change of the key is a delete and then an insert. The row of any other delete is gone.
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
                row: Some(row),
                unchanged,
            },
        );
    }

    pub(super) fn delete(&mut self, key: &str, origin: Origin) {
        let last = self
            .versions
            .get(key)
            .map(|it| (it.row, it.unchanged.clone()));
        let (row, unchanged) = last.unwrap_or_default();
        self.insert(
            key,
            RowVersion {
                origin,
                is_deleted: true,
                row,
                unchanged,
            },
        );
    }

    pub(super) fn truncate(&mut self) {
        self.versions.clear();
        self.is_truncated = true;
    }

    fn insert(&mut self, key: &str, version: RowVersion) {
        /// The size of a node of [`RowVersion::unchanged`], which is allocated even for one field.
        const NODE_BYTES: usize = 600;
        if self
            .versions
            .get(key)
            .is_none_or(|last| !last.origin.supersedes(version.origin))
        {
            let fields = version
                .unchanged
                .keys()
                .map(|it| it.len() + key.len() + NODE_BYTES);
            self.size_bytes += key.len() + 2 * size_of::<RowVersion>() + fields.sum::<usize>();
            self.versions.insert(key.into(), version);
        } else if let Some(newer) = self.versions.get_mut(key) {
            // This change may have replaced the stored values.
            newer
                .unchanged
                .values_mut()
                .filter(|it| matches!(it, ValueSource::Stored(_)))
                .for_each(|it| *it = ValueSource::Missing);
        }
    }

    /// Returns whether a file's bounds admit a changed key. A Delta writer may cut the upper bound short.
    pub(super) fn overlaps(&self, file: &StoredFile) -> bool {
        file.key_bounds.as_ref().is_none_or(|(lower, upper)| {
            let mut keys = self
                .versions
                .range::<str, _>((Included(lower.as_str()), Unbounded));
            keys.next()
                .is_some_and(|(key, _)| **key <= **upper || key.starts_with(upper))
        })
    }
}

//! Decides what one commit makes of the pending changes, given the stored rows with their keys.
//! There is no I/O here, but the functions block.
//!
//! Usually a stored row is deleted and the key's pending row is written. There are two exceptions:
//!
//! - With several topic partitions, the stored row can be the newer one. It then stays.
//! - A pending row can omit *unchanged* values, such as PostgreSQL's TOAST values. It must then be
//!   *completed* from an earlier row, which may be pending or stored.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use arrow::array::RecordBatch;
use arrow::compute::{concat_batches, interleave_record_batch};
use arrow::datatypes::SchemaRef;
use roaring::RoaringBitmap;
use tailwater_table::FieldCopier;

use super::pending::{Deletion, PendingChanges, RowVersion, ValueSource};
use crate::committer::StoredFile;
use crate::error::{OrFatal, Result};
use crate::key_index::StoredRow;
use crate::scan::conform;

const MERGING: &str = "merge rows";
const BATCH_ROWS: usize = 4096;
/// The number of rows that exist as batches of their own at a time.
const SINGLE_ROWS_MAX: usize = 64;

/// An unchanged field for which no value was found.
pub(super) struct MissingValue {
    pub key: Arc<str>,
    pub field: String,
}

/// An example of each kind of row that may be wrong.
#[derive(Default)]
pub(super) struct Doubts {
    /// A key that has been found in two partitions.
    pub moved: Option<Arc<str>>,
    /// A key with a row and a delete whose order is unknown.
    pub unordered: Option<Arc<str>>,
    pub missing: Option<MissingValue>,
    /// A key whose row was left out, because there is no stored row to complete it from.
    pub skipped: Option<Arc<str>>,
}

/// The stored rows of one file from which pending rows need values.
pub(super) struct ValueRequests {
    pub file: Arc<StoredFile>,
    /// The keys of the pending rows, by the position of the stored row.
    pub keys_by_row: BTreeMap<u32, Vec<Arc<str>>>,
}

/// The outcome of one merge. Call [`Self::complete_from`] for all `value_requests`, and then
/// [`Self::next_rows`] for the other new rows.
pub(super) struct Resolution {
    /// The positions of the stored rows to delete, by the name of their file.
    pub deletes: BTreeMap<String, RoaringBitmap>,
    /// The stored rows to read, by the name of their file.
    pub value_requests: BTreeMap<String, ValueRequests>,
    pending: PendingChanges,
    schema: SchemaRef,
    copier: FieldCopier,
    /// The keys whose pending change is older than the stored row.
    outdated: BTreeSet<Arc<str>>,
    doubts: Doubts,
}

impl Resolution {
    /// Compares the changes with the `stored_rows` that have their keys. New rows get `schema`.
    pub(super) fn new(
        mut pending: PendingChanges,
        schema: SchemaRef,
        stored_rows: &[StoredRow],
    ) -> Result<Self> {
        for batch in &mut pending.batches {
            if *batch.schema_ref() != schema {
                *batch = conform(batch, &schema, &[]).or_fatal(MERGING)?;
            }
        }
        let doubts = Doubts {
            moved: pending.moved.take(),
            unordered: pending.unordered.take(),
            ..Doubts::default()
        };
        let mut resolution = Self {
            deletes: BTreeMap::new(),
            value_requests: BTreeMap::new(),
            pending,
            copier: FieldCopier::new(&schema),
            schema,
            outdated: BTreeSet::new(),
            doubts,
        };

        let by_key: HashMap<&str, &StoredRow> =
            stored_rows.iter().map(|row| (&*row.key, row)).collect();
        resolution.skip_incompletable_rows(&by_key);
        for row in stored_rows {
            resolution.compare(row);
        }
        resolution.request_values(&by_key);
        Ok(resolution)
    }

    /// Leaves out the pending rows that need values of a row that the table lacks. That is routine
    /// during a snapshot, which supplies the whole row later.
    fn skip_incompletable_rows(&mut self, stored: &HashMap<&str, &StoredRow>) {
        self.pending.versions.retain(|key, version| {
            let source = version.stored_source();
            if source.is_none_or(|source| stored.contains_key(&**source)) {
                return true;
            }
            if version.deletion != Some(Deletion::Later) {
                self.doubts.skipped = Some(Arc::clone(key));
            }

            // An earlier delete of the key still applies.
            version.is_deleted = true;
            version.has_delete
        });
    }

    /// Decides whether a stored row or the pending change of its key is the newer one.
    fn compare(&mut self, stored: &StoredRow) {
        let key = &stored.key;
        let Some(version) = self.pending.versions.get_mut(key) else {
            return;
        };

        // The table has the key, so it was inserted again after any committed delete.
        version.deletion = None;
        version.starts_with_delete = false;

        let mut stays = false;
        if let Some(origin) = stored.origin
            && origin.partition != version.origin.partition
        {
            self.doubts.moved = Some(Arc::clone(key));

            // A delete has arrived after the row, but its timestamp does not confirm that order.
            if version.has_delete && !version.origin.supersedes(origin) {
                self.doubts.unordered = Some(Arc::clone(key));
            }
            stays = origin.supersedes(version.origin) && self.outdated.insert(Arc::clone(key));
        }

        if !stays {
            let rows = self.deletes.entry(stored.file.name.clone()).or_default();
            rows.insert(stored.position);
        }
    }

    /// Notes the stored row from which each pending row must be completed.
    fn request_values(&mut self, stored: &HashMap<&str, &StoredRow>) {
        for (key, version) in &self.pending.versions {
            let Some(row) = version.stored_source().and_then(|key| stored.get(&**key)) else {
                continue;
            };
            if version.deletion.is_some() || self.outdated.contains(key) {
                continue;
            }
            let requests = self.value_requests.entry(row.file.name.clone());
            let requests = requests.or_insert_with(|| ValueRequests {
                file: Arc::clone(&row.file),
                keys_by_row: BTreeMap::new(),
            });
            let keys = requests.keys_by_row.entry(row.position).or_default();
            keys.push(Arc::clone(key));
        }
    }

    /// Returns the new rows that take values from the `stored` rows. `keys_by_row` has their keys
    /// for each stored row.
    pub(super) fn complete_from(
        &mut self,
        stored: &RecordBatch,
        keys_by_row: &[Vec<Arc<str>>],
    ) -> Result<Vec<RecordBatch>> {
        let mut batches = Vec::new();
        let mut rows = Vec::new();
        for (index, keys) in keys_by_row.iter().enumerate() {
            for key in keys {
                if let Some(version) = self.pending.versions.remove(key) {
                    rows.push(self.complete(key, &version, Some(&stored.slice(index, 1)))?);
                }
            }
            if rows.len() >= SINGLE_ROWS_MAX || index + 1 == keys_by_row.len() {
                batches.push(concat_batches(&self.schema, &rows).or_fatal(MERGING)?);
                rows.clear();
            }
        }
        Ok(batches)
    }

    /// Removes and returns some of the remaining new rows in the order of their keys, or no batch
    /// at the end.
    pub(super) fn next_rows(&mut self) -> Result<Option<RecordBatch>> {
        // Completed rows are batches of their own, which are numbered after the pending batches.
        let mut positions = Vec::new();
        let mut completed = Vec::new();
        while positions.len() < BATCH_ROWS
            && completed.len() < SINGLE_ROWS_MAX
            && let Some((key, version)) = self.pending.versions.pop_first()
        {
            let is_outdated = self.outdated.contains(&key);
            if version.is_deleted || is_outdated || version.deletion == Some(Deletion::Later) {
                continue;
            }

            // A delete that had nothing to delete may be meant for this row, from a producer whose
            // clock is behind.
            let follows_unmatched_delete =
                version.starts_with_delete && version.oldest.partition != version.origin.partition;
            if follows_unmatched_delete || version.deletion == Some(Deletion::Unordered) {
                self.doubts.unordered = Some(Arc::clone(&key));
            }

            if version.unchanged.is_empty() {
                positions.extend(version.row.map(|row| (row.batch, row.row)));
            } else {
                positions.push((self.pending.batches.len() + completed.len(), 0));
                completed.push(self.complete(&key, &version, None)?);
            }
        }

        if positions.is_empty() {
            return Ok(None);
        }
        let batches = Vec::from_iter(self.pending.batches.iter().chain(&completed));
        let rows = interleave_record_batch(&batches, &positions).or_fatal(MERGING)?;
        Ok(Some(rows))
    }

    pub(super) fn take_doubts(&mut self) -> Doubts {
        std::mem::take(&mut self.doubts)
    }

    /// Returns a new row with the values of its unchanged fields. A field without one stays null.
    fn complete(
        &mut self,
        key: &Arc<str>,
        version: &RowVersion,
        stored: Option<&RecordBatch>,
    ) -> Result<RecordBatch> {
        let mut row = self.pending.row(version.row.expect("an upsert has a row"));
        for (field, source) in &version.unchanged {
            let earlier = match source {
                ValueSource::Pending(position) => Some(self.pending.row(*position)),
                ValueSource::Stored(_) => stored.cloned(),
                ValueSource::Missing => None,
            };
            let copied = match earlier {
                Some(earlier) => self.copier.copy(field, &earlier, &row).or_fatal(MERGING)?,
                None => None,
            };

            if let Some(copied) = copied {
                row = copied;
            } else {
                self.doubts.missing = Some(MissingValue {
                    key: Arc::clone(key),
                    field: field.clone(),
                });
            }
        }
        Ok(row)
    }
}

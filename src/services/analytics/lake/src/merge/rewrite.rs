//! The rows that result from applying pending changes to stored ones. The functions here block.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use arrow::array::{Array as _, AsArray as _, BooleanArray, RecordBatch};
use arrow::compute::{cast, concat_batches, filter_record_batch, interleave_record_batch};
use arrow::datatypes::{DataType, Int64Type, SchemaRef};
use tailwater_jobs::JobError;
use tailwater_table::{FieldCopier, KEY, PARTITION, TIMESTAMP};

use super::pending::{Deletion, Origin, PendingChanges, RowVersion, ValueSource};
use crate::error::{OrFatal, Result};
use crate::scan::conform;

const MERGING: &str = "merge rows";
const BATCH_ROWS: usize = 4096;
/// The number of rows that exist as batches of their own at a time.
const SINGLE_ROWS_MAX: usize = 64;

/// One merge. It gets all stored rows with changed keys, and then yields the remaining new rows.
pub(super) struct Rewrite {
    pub pending: PendingChanges,
    schema: SchemaRef,
    copier: FieldCopier,
    /// The keys of the new rows that need values of each stored row.
    dependents: BTreeMap<Arc<str>, Vec<Arc<str>>>,
    /// The keys whose new row has been written, or is older than the stored one.
    finished: BTreeSet<Arc<str>>,
    /// A key and a field for which no value was found.
    pub missing: Option<(Arc<str>, String)>,
}

fn keys(stored: &RecordBatch) -> Result<impl Iterator<Item = &str>> {
    match stored[KEY]
        .as_string_opt::<i32>()
        .filter(|keys| keys.null_count() == 0)
    {
        Some(keys) => Ok(keys.iter().flatten()),
        None => Err(JobError::Fatal(format!(
            "cannot merge: the table has rows without a {KEY}; delete them or use a new table"
        ))),
    }
}

impl Rewrite {
    pub(super) fn new(mut pending: PendingChanges, schema: SchemaRef) -> Result<Self> {
        for batch in pending
            .batches
            .iter_mut()
            .filter(|batch| *batch.schema_ref() != schema)
        {
            *batch = conform(batch, &schema, &[]).or_fatal(MERGING)?;
        }
        let mut dependents = BTreeMap::<_, Vec<_>>::new();
        for (key, version) in &pending.versions {
            if let Some(source) = version.stored_source() {
                dependents
                    .entry(Arc::clone(source))
                    .or_default()
                    .push(Arc::clone(key));
            }
        }
        Ok(Self {
            pending,
            copier: FieldCopier::new(&schema),
            schema,
            dependents,
            finished: BTreeSet::new(),
            missing: None,
        })
    }

    /// Returns whether any of the stored keys has a change.
    pub(super) fn affects(&self, stored: &RecordBatch) -> Result<bool> {
        Ok(keys(stored)?
            .any(|key| self.pending.rewrites_all || self.pending.versions.contains_key(key)))
    }

    /// Returns the stored rows that remain, and the new rows that take values from the others.
    pub(super) fn apply(&mut self, stored: &RecordBatch) -> Result<Vec<RecordBatch>> {
        let integers = |name| {
            cast(&stored[name], &DataType::Int64)
                .map(|column| column.as_primitive::<Int64Type>().clone())
                .or_fatal(MERGING)
        };
        let partitions = integers(PARTITION)?;
        let timestamps = integers(TIMESTAMP)?;
        let origins = partitions
            .iter()
            .zip(&timestamps)
            .map(|(partition, micros)| {
                Some(Origin {
                    partition: partition?,
                    timestamp_ms: micros? / 1000,
                })
            });
        let mut remains = Vec::new();
        let mut completed = Vec::new();
        for (row, (key, origin)) in keys(stored)?.zip(origins).enumerate() {
            let version = self.pending.versions.get(key);
            let is_newer = version
                .zip(origin)
                .is_some_and(|(new, old)| old.supersedes(new.origin))
                && self.finished.insert(key.into());
            remains.push(version.is_none() || is_newer);
            if let Some(version) = self.pending.versions.get_mut(key) {
                version.deletion = None;
                version.starts_with_delete = false;
                if origin.is_some_and(|old| old.partition != version.origin.partition) {
                    self.pending.moved = Some(key.into());
                }
                // A delete has arrived after the row, but its timestamp does not confirm that
                // order.
                let is_disputed = |old: Origin| {
                    old.partition != version.origin.partition && !version.origin.supersedes(old)
                };
                if version.has_delete && origin.is_some_and(is_disputed) {
                    self.pending.unordered = Some(key.into());
                }
            }
            for dependent in self.dependents.remove(key).unwrap_or_default() {
                if self.pending.versions[&dependent].deletion.is_none()
                    && self.finished.insert(Arc::clone(&dependent))
                {
                    completed.push((dependent, row));
                }
            }
        }
        let mut batches =
            vec![filter_record_batch(stored, &BooleanArray::from(remains)).or_fatal(MERGING)?];
        for group in completed.chunks(SINGLE_ROWS_MAX) {
            let mut rows = Vec::new();
            for (key, row) in group {
                let (row, missing) =
                    self.complete(&self.pending.versions[key], Some(stored.slice(*row, 1)))?;
                self.note_missing(key, missing);
                rows.push(row);
            }
            batches.push(concat_batches(&self.schema, &rows).or_fatal(MERGING)?);
        }
        Ok(batches)
    }

    /// Removes and returns some of the remaining new rows in the order of their keys, or no batch
    /// at the end.
    pub(super) fn next_rows(&mut self) -> Result<Option<RecordBatch>> {
        let mut positions = Vec::new();
        let mut completed = Vec::new();
        while positions.len() < BATCH_ROWS
            && completed.len() < SINGLE_ROWS_MAX
            && let Some((key, version)) = self.pending.versions.pop_first()
        {
            if version.is_deleted || self.finished.contains(&key) {
                continue;
            }
            // A delete that had nothing to delete may be meant for this row, from a producer whose
            // clock is behind.
            let is_doubtful =
                version.starts_with_delete && version.oldest.partition != version.origin.partition;
            match version.deletion {
                Some(Deletion::Later) => continue,
                None if !is_doubtful => {}
                _ => self.pending.unordered = Some(Arc::clone(&key)),
            }
            if version.unchanged.is_empty() {
                positions.extend(version.row);
            } else {
                let (row, missing) = self.complete(&version, None)?;
                self.note_missing(&key, missing);
                positions.push((self.pending.batches.len() + completed.len(), 0));
                completed.push(row);
            }
        }
        let batches = Vec::from_iter(self.pending.batches.iter().chain(&completed));
        (!positions.is_empty())
            .then(|| interleave_record_batch(&batches, &positions).or_fatal(MERGING))
            .transpose()
    }

    /// Returns a new row with the values of its unchanged fields, and a field that has none.
    fn complete(
        &self,
        version: &RowVersion,
        stored: Option<RecordBatch>,
    ) -> Result<(RecordBatch, Option<String>)> {
        let pending = |(batch, row): (usize, usize)| self.pending.batches[batch].slice(row, 1);
        let mut row = pending(version.row.expect("an upsert has a row"));
        let mut missing = None;
        for (field, source) in &version.unchanged {
            let old = match source {
                ValueSource::Pending(position) => Some(pending(*position)),
                ValueSource::Stored(_) => stored.clone(),
                ValueSource::Missing => None,
            };
            match old
                .map_or(Ok(None), |old| self.copier.copy(field, &old, &row))
                .or_fatal(MERGING)?
            {
                Some(copied) => row = copied,
                None => missing = Some(field.clone()),
            }
        }
        Ok((row, missing))
    }

    fn note_missing(&mut self, key: &Arc<str>, field: Option<String>) {
        if let Some(field) = field {
            self.missing = Some((Arc::clone(key), field));
        }
    }
}

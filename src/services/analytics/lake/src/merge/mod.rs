//! Keeps the latest row of each key in a table, at a cost that follows the number of changes.
//!
//! A [`Merger`] collects the last change of each key in memory. [`commit()`] then looks up those
//! keys in the [key index](crate::key_index), marks their stored rows as deleted, and writes their
//! new rows to a new file. No existing file is rewritten until a
//! [compaction](crate::compaction) finds that worthwhile.
//!
//! ```text
//! update b, delete c     file 1: a b c         file 1: a - -
//!                                        ==>   file 2: b
//! ```
//!
//! With *copy-on-write*, which is for readers that cannot skip deleted rows, the commit instead
//! replaces each affected file with a copy that lacks them.
//!
//! Two operations concern the whole table, and take effect in one version: [`change_columns`], and
//! a reload from [`start_reload`] to [`finish_reload`].
//!
//! Equality deletes would need no lookup, but PyIceberg cannot read them, Delta Lake has none, and
//! every reader would pay for a join. A row's identity is `_key` and not the primary key's columns,
//! because `_key` works for every keyed topic and for tombstones, and survives a wider key type.

mod columns;
mod commit;
mod dropped;
mod history;
mod keys;
mod pending;
mod reload;
mod resolution;

use std::collections::BTreeMap;
use std::sync::Arc;

use arrow::datatypes::{DataType, Fields, Schema};
use tailwater_jobs::Rejection;
use tailwater_service::is_memory_short;
use tailwater_source::{Offsets, Record, RecordChunk, SourceError};
use tailwater_table::{Change, ChangeDecoder};

pub(crate) use self::columns::{ColumnSource, NewColumn, change_columns};
pub(crate) use self::commit::commit;
pub(crate) use self::history::DeleteHistory;
pub(crate) use self::keys::restore_key_state;
use self::keys::{KeyColumns, KeyState};
pub(crate) use self::pending::Origin;
use self::pending::{PendingChanges, RowPosition};
pub(crate) use self::reload::{Reload, finish_reload, resume_reload, start_reload};
use crate::error::{OrFatal, Result};
use crate::files::PartitionedBatch;
use crate::rows::RowOptions;

/// The size of the pending changes at which the writer asks for a commit.
const PENDING_BYTES: usize = 64 << 20;
/// The size that one chunk must not take them beyond. Nulls make rows much larger than their
/// records.
const PENDING_BYTES_MAX: usize = 512 << 20;
/// The size at which the writer asks for a commit while memory is short.
const LOW_MEMORY_PENDING_BYTES: usize = PENDING_BYTES / 16;

/// What a record of the current chunk means.
enum ClassifiedRecord {
    Accepted {
        change: Change,
        origin: Origin,
        key_columns: KeyColumns,
    },
    /// The record is rejected for this reason.
    Rejected(String),
}

/// An upsert, as a sample of the source's current columns.
struct NewestUpsert {
    origin: Origin,
    record: Record,
}

/// The changes of a sink in merge mode. For each chunk, call [`Self::classify`], [`Self::add_rows`]
/// and [`Self::apply`], which block.
pub(crate) struct Merger {
    options: Arc<RowOptions>,
    decoder: ChangeDecoder,
    pending: PendingChanges,
    keys: KeyState,
    /// The number of the topic's partitions.
    pub partitions: usize,
    /// The records of the current chunk.
    classified: Vec<ClassifiedRecord>,
    /// The rows of the chunk's upserts, by their index among the upserts.
    rows: BTreeMap<usize, RowPosition>,
    /// The newest upsert that has not been compared with the table's columns.
    newest: Option<NewestUpsert>,
}

impl Merger {
    pub(crate) fn new(options: Arc<RowOptions>) -> Self {
        let mut decoder = ChangeDecoder::new(
            &options.topic,
            options.registry.clone(),
            options.rules.decodes_keys,
        );
        decoder.appends_keyless_rows = options.is_one_of_capture;
        Self {
            decoder,
            options,
            pending: PendingChanges::default(),
            keys: KeyState::default(),
            partitions: 1,
            classified: Vec::new(),
            rows: BTreeMap::new(),
            newest: None,
        }
    }

    /// Notes a new schema. Without type promotions, a table's files must have exactly its types.
    pub(crate) fn change_schema(&mut self, old: &Schema, new: &Schema) {
        self.pending.rewrites_all |=
            !self.options.rules.promotes_types && has_new_type(old.fields(), new.fields());
    }

    /// Discards the pending changes, and makes the next commit remove all stored rows. The following
    /// records may have another primary key.
    fn start_over(&mut self) {
        self.pending = PendingChanges::default();
        self.pending.truncate();
        self.keys.forget_columns();
        self.newest = None;
    }

    pub(crate) fn is_full(&self) -> bool {
        let size = self.pending.size_bytes;
        size >= PENDING_BYTES || (size >= LOW_MEMORY_PENDING_BYTES && is_memory_short())
    }

    /// Counts the delete and the tombstone at the end of `records` whose row continues under
    /// another key. With several partitions, that can be in another one.
    pub(crate) fn incomplete_records(&self, records: &[Record]) -> usize {
        records
            .iter()
            .rev()
            .take(2)
            .take_while(|record| self.partitions == 1 && Change::moves_row(record))
            .count()
    }

    /// Returns the records that need a row, each with the text of its key.
    pub(crate) fn classify(&mut self, chunk: &RecordChunk) -> Result<RecordChunk> {
        let mut upserts = Vec::new();
        for (index, record) in chunk.records.iter().enumerate() {
            let mut classified = self.classify_record(chunk.partition, record)?;

            if let ClassifiedRecord::Accepted { change, .. } = &mut classified
                && let Change::Upsert { key, old_key, .. } = change
            {
                // The header with the old key is always JSON, which can spell a key differently
                // from its Avro form. So take the key of the delete that belongs to this upsert.
                if let Some(old_key) = old_key
                    && let Some(deleted) = self.last_deleted_key()
                    && self.incomplete_records(&chunk.records[..index]) > 0
                {
                    deleted.clone_into(old_key);
                }
                upserts.push(Record {
                    key: Some(key.clone().into()),
                    ..record.clone()
                });
            }

            let is_rejected = matches!(classified, ClassifiedRecord::Rejected(_));
            self.classified.push(classified);
            if is_rejected && self.options.stops_at_rejection {
                break;
            }
        }

        if let Some(last) = upserts.last() {
            self.note_upsert(chunk.partition, last);
        }
        Ok(RecordChunk {
            records: upserts,
            ..*chunk
        })
    }

    fn classify_record(&mut self, partition: i32, record: &Record) -> Result<ClassifiedRecord> {
        let change = match self.decoder.decode(record) {
            Ok(change) => change,
            Err(SourceError::Undecodable(reason)) => return Ok(ClassifiedRecord::Rejected(reason)),
            Err(error) => return Err(error.into()),
        };
        if change == Change::Truncate && self.partitions > 1 {
            return Ok(ClassifiedRecord::Rejected(
                "a TRUNCATE has no order among the records of other partitions; use a topic with \
                 one partition"
                    .to_owned(),
            ));
        }

        let key_columns = self.decoder.primary_key_columns(&change);
        keys::admit(self, partition, record)?;
        Ok(ClassifiedRecord::Accepted {
            change,
            origin: Origin::of(partition, record),
            key_columns,
        })
    }

    /// Returns the key of the last classified record, if that is a delete.
    fn last_deleted_key(&self) -> Option<&str> {
        match self.classified.last()? {
            ClassifiedRecord::Accepted {
                change: Change::Delete(key),
                ..
            } => Some(key),
            _ => None,
        }
    }

    /// Keeps an upsert for [`Self::check_columns`], unless a newer one is known.
    fn note_upsert(&mut self, partition: i32, record: &Record) {
        let origin = Origin::of(partition, record);
        let known = self.newest.as_ref();
        if !known.is_some_and(|newest| newest.origin.supersedes(origin)) {
            let record = record.clone();
            self.newest = Some(NewestUpsert { origin, record });
        }
    }

    /// Returns a warning if the source has dropped columns of `table`, which has the records before
    /// `offsets`. Blocks.
    pub(crate) fn check_columns(
        &mut self,
        table: &Schema,
        offsets: &Offsets,
    ) -> Result<Option<String>> {
        let mut ends = self.options.sampled_ends.iter();
        let is_past_sample = ends.all(|(partition, end)| offsets.get(partition) >= Some(end));
        match self.newest.take_if(|_| is_past_sample) {
            Some(upsert) => dropped::warning(&self.options, table, upsert.record),
            None => Ok(None),
        }
    }

    /// Returns a warning if the table may have decimals in Base64.
    pub(crate) fn check_decimals(&self) -> Option<String> {
        let field = self.decoder.suspected_decimal()?;
        if self.options.rules.excludes(field) {
            return None;
        }
        Some(format!(
            "field {field:.100} has no schema and looks like Base64; if it is a decimal, capture \
             with schemas or with `--decimals string` (Debezium's decimal.handling.mode), into a \
             new table"
        ))
    }

    /// Keeps rows. `indices` has each one's position in the result of [`Self::classify`].
    pub(crate) fn add_rows(&mut self, rows: PartitionedBatch, indices: &[usize]) -> Result<()> {
        let batch = self.pending.batches.len();
        for (row, &index) in indices.iter().enumerate() {
            self.rows.insert(index, RowPosition { batch, row });
        }
        self.pending.size_bytes += rows.batch.get_array_memory_size();
        self.pending.batches.push(rows.batch);

        if self.pending.size_bytes >= PENDING_BYTES_MAX {
            return Err(format!(
                "the rows of one fetch exceed {PENDING_BYTES_MAX} bytes; use a table with fewer \
                 columns"
            ))
            .or_fatal("merge");
        }
        Ok(())
    }

    /// Applies the chunk's changes but the `rejected` upserts, and returns all of the chunk's
    /// rejections.
    pub(crate) fn apply(&mut self, rejected: Vec<Rejection>) -> Result<Vec<Rejection>> {
        let rows = std::mem::take(&mut self.rows);
        let classified = std::mem::take(&mut self.classified);

        // Both `rejected` and `rows` count only the upserts, and the result counts all records.
        let mut rejected = rejected.into_iter().peekable();
        let mut upsert_index = 0;
        let mut rejections = Vec::new();
        for (index, record) in classified.into_iter().enumerate() {
            if self.options.stops_at_rejection && !rejections.is_empty() {
                break;
            }
            let (change, origin) = match record {
                ClassifiedRecord::Rejected(reason) => {
                    rejections.push(Rejection { index, reason });
                    continue;
                }
                ClassifiedRecord::Accepted {
                    change,
                    origin,
                    key_columns,
                } => {
                    self.keys.check_columns(&change, key_columns.as_deref())?;
                    (change, origin)
                }
            };

            match change {
                Change::Truncate => self.pending.truncate(),
                Change::Delete(key) => self.pending.delete(&key, origin),
                Change::Upsert {
                    key,
                    mut unchanged,
                    old_key,
                } => {
                    if let Some(rejection) = rejected.next_if(|next| next.index == upsert_index) {
                        rejections.push(Rejection { index, ..rejection });
                    } else {
                        unchanged.retain(|field| !self.options.rules.excludes(field));
                        let row = rows[&upsert_index];
                        self.pending
                            .upsert(&key, origin, row, unchanged, old_key.as_deref());
                    }
                    upsert_index += 1;
                }
            }
        }
        Ok(rejections)
    }
}

/// Returns whether a column has another type in `new`, which may have more columns at its end.
fn has_new_type(old: &Fields, new: &Fields) -> bool {
    let mut columns = old.iter().zip(new);
    columns.any(|(old, new)| is_new_type(old.data_type(), new.data_type()))
}

fn is_new_type(old: &DataType, new: &DataType) -> bool {
    match (old, new) {
        (DataType::Struct(old), DataType::Struct(new)) => has_new_type(old, new),
        (DataType::List(old), DataType::List(new))
        | (DataType::Map(old, _), DataType::Map(new, _)) => {
            is_new_type(old.data_type(), new.data_type())
        }
        (old, new) => old != new,
    }
}

/// Joins the warnings that are present into one.
pub(crate) fn join_warnings(all: impl IntoIterator<Item = Option<String>>) -> Option<String> {
    all.into_iter()
        .flatten()
        .reduce(|first, second| format!("{first}; {second}"))
}

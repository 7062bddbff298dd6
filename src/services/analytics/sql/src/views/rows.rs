//! Converts the changes of a materialized view's result to the records of the view's topic.
//!
//! A record's value is a row as a JSON object. Its key identifies the row, and is:
//!
//! - an object with the key columns, if the view has any;
//! - otherwise a sequence number, if rows are never deleted;
//! - otherwise the row's hash and the number of the copy, since equal rows can occur many times.
//!
//! A *step* is the processing of one batch of input records, and the *store* is the view's local
//! key-value state. [`RowWriter::write`] applies a step's changes to the store, where they can be
//! undone if the step fails. Before each commit, [`RowWriter::flush`] derives the records from the
//! store's difference to the last commit. Only the rows that are final from the start become records
//! at once: those with a sequence number, and those of `EMIT ON WINDOW CLOSE`. Other rows with an
//! event time leave the store when they become final, and get no tombstone for it.
//!
//! The 0 in each call of `outputs.push` is a partition for records without a key. It has no effect,
//! because these records all have keys.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use datafusion::arrow::array::{ArrayRef, AsArray as _, RecordBatch, StringArray, StructArray};
use datafusion::arrow::datatypes::SchemaRef;
use ring::digest::{SHA256, digest};
use tailwater_client::Record;
use tailwater_dataflow::{Changes, DataflowError, Result, RowCodec, StateStore, closing_index};
use tailwater_jobs::Outputs;

use super::StoredTable;
use crate::error::QueryResult;
use crate::formats::to_json_text;

/// The first byte of the store's key for a row, which the row's encoded key columns follow.
pub(super) const ROW: u8 = b'r';
/// The first byte of the store's key for a row's number of copies, which the row's hash follows.
const COUNT: u8 = b'n';
/// The store's key for the next sequence number.
const SEQUENCE_KEY: &[u8] = b"sequence";
/// The limit on the size of one step's records.
const STEP_BYTES_MAX: usize = 128 << 20;
/// The size of buffered records at which the job should commit.
const BUFFER_BYTES: usize = 16 << 20;
const RECORD_OVERHEAD_BYTES: usize = 256;
/// A dummy key for size checks. It is at least as long as any sequence number or hash key.
const LONGEST_KEY: [u8; 64] = [0; 64];

/// The writer that turns a dataflow's changes into the records of a view's topic.
pub(super) struct RowWriter {
    topic: String,
    schema: SchemaRef,
    /// The codec of whole rows, whose bytes stay the same when their types widen.
    codec: RowCodec,
    key: Option<ViewKey>,
    is_append_only: bool,
    emits_on_close: bool,
    closing_column: Option<usize>,
    /// The rows whose counts have changed since the last commit.
    by_hash: HashMap<u128, Bytes>,
    buffered_bytes: usize,
}

/// The key of a view.
struct ViewKey {
    /// The indexes of the key columns.
    columns: Vec<usize>,
    codec: RowCodec,
}

/// The record of a row, which the store keeps as its key, a line break and its value.
pub(super) struct StoredRow<'a> {
    key: &'a [u8],
    pub(super) value: &'a [u8],
}

impl<'a> StoredRow<'a> {
    pub(super) fn parse(stored: &'a [u8]) -> Self {
        let key_end = stored.iter().position(|byte| *byte == b'\n').unwrap_or(0);
        let (key, rest) = stored.split_at(key_end);
        Self {
            key,
            value: rest.trim_ascii_start(),
        }
    }
}

/// Encodes each row as a JSON object.
pub(super) fn objects(rows: RecordBatch) -> Result<StringArray> {
    let structs: ArrayRef = Arc::new(StructArray::from(rows));
    Ok(to_json_text(&structs)?.as_string().clone())
}

/// Decodes a counter of the store. A missing counter is 0.
fn number(stored: Option<&[u8]>) -> i64 {
    stored
        .and_then(|bytes| bytes.try_into().ok())
        .map_or(0, i64::from_be_bytes)
}

/// Adds to a counter of the store, and deletes it at 0. Returns its previous value.
fn add_to_counter(store: &mut StateStore, key: Vec<u8>, amount: i64) -> Result<i64> {
    let old = number(store.get(&key)?.as_deref());
    let new = old + amount;
    store.put(key, (new != 0).then(|| new.to_be_bytes().into()))?;
    Ok(old)
}

fn record(key: impl Into<Bytes>, value: Option<Bytes>) -> Record {
    Record {
        key: Some(key.into()),
        value,
        ..Record::default()
    }
}

impl RowWriter {
    pub(super) fn new(topic: &str, table: &StoredTable) -> QueryResult<Self> {
        let schema = Arc::clone(table.columns()?.arrow());
        let mut key = None;
        if let Some(columns) = table.key.clone() {
            let codec = RowCodec::new(&schema.project(&columns)?)?;
            key = Some(ViewKey { columns, codec });
        }

        Ok(Self {
            topic: topic.to_owned(),
            codec: RowCodec::new(&schema)?,
            schema,
            key,
            is_append_only: table.is_append_only,
            emits_on_close: table.emits_on_close,
            closing_column: table.closing_column,
            by_hash: HashMap::new(),
            buffered_bytes: 0,
        })
    }

    pub(super) fn is_full(&self) -> bool {
        self.buffered_bytes >= BUFFER_BYTES
    }

    /// Checks the limits on the records of a step, and returns their size.
    fn check(
        &self,
        keys: Option<&StringArray>,
        values: &StringArray,
        weights: &[i64],
        outputs: &Outputs,
    ) -> Result<usize> {
        let key = |row| keys.map_or(&LONGEST_KEY[..], |keys| keys.value(row).as_bytes());
        let size = |row| RECORD_OVERHEAD_BYTES + key(row).len() + values.value(row).len();

        // If the topic accepts the largest inserted row, it accepts them all.
        let inserted = (0..weights.len()).filter(|row| weights[*row] > 0);
        if let Some(row) = inserted.max_by_key(|row| size(*row)) {
            let largest = record(key(row).to_vec(), Some(values.value(row).to_owned().into()));
            outputs
                .check(&self.topic, &largest)
                .map_err(|error| DataflowError::Limit(error.to_string()))?;
        }

        let mut bytes: usize = 0;
        for (row, weight) in weights.iter().enumerate() {
            bytes = bytes.saturating_add(size(row).saturating_mul(weight.unsigned_abs() as usize));
        }
        if bytes > STEP_BYTES_MAX {
            return Err(DataflowError::Limit(format!(
                "it changes more than {} MiB of the view at once",
                STEP_BYTES_MAX >> 20
            )));
        }
        Ok(bytes)
    }

    /// Applies the changes of one step. A row's weight is the number of its copies that were
    /// inserted, or deleted if it is negative.
    pub(super) fn write(
        &mut self,
        store: &mut StateStore,
        changes: Changes,
        outputs: &mut Outputs,
    ) -> Result<()> {
        // Convert the rows to the view's stored types.
        let changes = Changes::new(&self.schema, changes.rows.columns(), changes.weights)?;
        let times = match self.closing_column {
            Some(column) => closing_index::times(&changes, column)?,
            None => vec![None; changes.weights.len()],
        };
        let Changes { rows, weights } = changes;
        let values = objects(rows.clone())?;

        // With key columns, the store has the current row of each key.
        if let Some(ViewKey { columns, codec }) = &self.key {
            let keys = rows.project(columns)?;
            let encoded = codec.encode(keys.columns())?;
            let keys = objects(keys)?;
            let bytes = self.check(Some(&keys), &values, &weights, outputs)?;

            // Write closed windows in their order, on which other views rely.
            if self.emits_on_close {
                self.buffered_bytes += bytes;
                for (key, value) in keys.iter().flatten().zip(values.iter().flatten()) {
                    let value = Some(value.to_owned().into());
                    outputs.push(&self.topic, 0, record(key.to_owned(), value));
                }
                return Ok(());
            }

            // Sum the weights of equal rows, and keep the index of one of them.
            let mut net = HashMap::new();
            for (row, weight) in weights.iter().enumerate() {
                let (sum, _) = net
                    .entry((encoded.get(row), values.value(row)))
                    .or_insert((0, row));
                *sum += weight;
            }

            // Apply the deletions first, by sorting on the weight. An update deletes and inserts
            // rows with the same key, and the inserted row must remain.
            let mut net = Vec::from_iter(net.into_values().filter(|(weight, _)| *weight != 0));
            net.sort_unstable();
            let mut indexed = HashMap::<_, i64>::new();
            for (weight, row) in net {
                if let Some(time) = times[row] {
                    *indexed.entry((time, encoded.get(row))).or_default() += weight;
                }
                let stored =
                    (weight > 0).then(|| [keys.value(row), values.value(row)].join("\n").into());
                store.put([&[ROW], encoded.get(row)].concat(), stored)?;
            }

            // An update that keeps a row's time leaves the index as it is.
            for ((time, key), weight) in indexed {
                if weight != 0 {
                    closing_index::track(store, time, &[&[ROW], key].concat(), weight > 0)?;
                }
            }
            return Ok(());
        }

        self.buffered_bytes += self.check(None, &values, &weights, outputs)?;
        if self.is_append_only {
            self.append_rows(store, &values, &weights, outputs)
        } else {
            self.count_rows(store, &rows, &values, &weights, &times)
        }
    }

    /// Outputs each copy of each row, with the next sequence number as its key.
    fn append_rows(
        &self,
        store: &mut StateStore,
        values: &StringArray,
        weights: &[i64],
        outputs: &mut Outputs,
    ) -> Result<()> {
        if weights.is_empty() {
            return Ok(());
        }

        let mut sequence = add_to_counter(store, SEQUENCE_KEY.into(), weights.iter().sum())?;
        for (value, weight) in values.iter().flatten().zip(weights) {
            let value = Bytes::from(value.to_owned());
            for copy in std::iter::repeat_n(value, *weight as usize) {
                outputs.push(&self.topic, 0, record(sequence.to_string(), Some(copy)));
                sequence += 1;
            }
        }
        Ok(())
    }

    /// Updates the number of copies of each row, which the store keeps by the row's hash.
    fn count_rows(
        &mut self,
        store: &mut StateStore,
        rows: &RecordBatch,
        values: &StringArray,
        weights: &[i64],
        times: &[Option<i64>],
    ) -> Result<()> {
        let encoded = self.codec.encode(rows.columns())?;
        for (row, weight) in weights.iter().enumerate() {
            let value = Bytes::from(values.value(row).to_owned());
            let hash: [u8; 16] = *digest(&SHA256, encoded.get(row))
                .as_ref()
                .first_chunk()
                .expect("SHA-256 has 32 bytes");
            let key = [&[COUNT], &hash[..]].concat();
            let copies = add_to_counter(store, key.clone(), *weight)? + weight;
            if let Some(time) = times[row] {
                closing_index::track(store, time, &key, copies != 0)?;
            }
            self.by_hash.insert(u128::from_be_bytes(hash), value);
        }
        Ok(())
    }

    /// Adds the records for the rows that have changed since the last commit, and then removes from
    /// the store the rows whose time is before `final_before_us`. A commit must follow.
    pub(super) fn flush(
        &mut self,
        store: &mut StateStore,
        final_before_us: i64,
        outputs: &mut Outputs,
    ) -> Result<()> {
        for (key, new) in store
            .pending()
            .filter(|(key, _)| matches!(key[0], ROW | COUNT))
        {
            let old = store.get_committed(key)?;
            if key[0] == COUNT
                && let Ok(hash) = key[1..].try_into().map(u128::from_be_bytes)
            {
                // Write the copies that were added, or tombstones for the copies that were removed.
                let old = number(old.as_deref());
                let new = number(new);
                assert!(new >= 0, "only an existing row is deleted");
                for copy in old.min(new)..old.max(new) {
                    let value = (new > old).then(|| self.by_hash[&hash].clone());
                    outputs.push(&self.topic, 0, record(format!("{hash:032x}-{copy}"), value));
                }
            } else if old.as_deref() != new
                && let Some(stored) = new.or(old.as_deref())
            {
                // Write the new row, or a tombstone with the key of the deleted row.
                let row = StoredRow::parse(stored);

                // A wider type can give the same key another text, such as 10.0 for 10.
                let old_key = old.as_deref().map(|old| StoredRow::parse(old).key);
                if let Some(old_key) = old_key.filter(|old_key| *old_key != row.key) {
                    outputs.push(&self.topic, 0, record(old_key.to_vec(), None));
                }

                let value = new.is_some().then(|| row.value.to_vec().into());
                outputs.push(&self.topic, 0, record(row.key.to_vec(), value));
            }
        }

        if self.closing_column.is_some() {
            closing_index::forget(store, final_before_us)?;
        }

        self.by_hash = HashMap::new();
        self.buffered_bytes = 0;
        Ok(())
    }
}

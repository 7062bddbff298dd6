//! The records of a view's topic. A value is a row as a JSON object, and a key identifies it:
//!
//! - an object with the key columns, if the view has any;
//! - otherwise a sequence number, if rows are never deleted;
//! - otherwise the row's hash and the number of the copy.
//!
//! A step changes only the store, so it can be undone. The records follow from the difference to the last commit.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use datafusion::arrow::array::{ArrayRef, AsArray as _, RecordBatch, StringArray, StructArray};
use datafusion::arrow::datatypes::SchemaRef;
use ring::digest::{SHA256, digest};
use tailwater_client::{Header, Record};
use tailwater_dataflow::{Changes, DataflowError, Result, RowCodec, StateStore};
use tailwater_jobs::Outputs;

use super::{StoredTable, VIEW_HEADER};
use crate::error::QueryResult;
use crate::formats::to_json_text;

/// The first bytes of the store's keys for rows by their key, and for counts by hash.
pub(super) const ROW: u8 = b'r';
const COUNT: u8 = b'n';
const SEQUENCE_KEY: &[u8] = b"sequence";
/// The limit on the records of one step, and the size at which those of several should be committed.
const STEP_BYTES_MAX: usize = 128 << 20;
const BUFFER_BYTES: usize = 16 << 20;
const RECORD_OVERHEAD_BYTES: usize = 256;
/// It is as long as any key that is not made of columns.
const LONGEST_KEY: [u8; 64] = [0; 64];

pub(super) struct RowWriter {
    topic: String,
    header: Header,
    schema: SchemaRef,
    key: Option<(Vec<usize>, RowCodec)>,
    is_append_only: bool,
    /// The rows whose counts have changed since the last commit.
    by_hash: HashMap<u128, Bytes>,
    buffered_bytes: usize,
}

/// Splits a stored row into the record's key and value.
pub(super) fn split(stored: &[u8]) -> (&[u8], &[u8]) {
    let (key, rest) = stored.split_at(stored.iter().position(|it| *it == b'\n').unwrap_or(0));
    (key, rest.trim_ascii_start())
}

fn objects(rows: RecordBatch) -> Result<StringArray> {
    Ok(
        to_json_text(&(Arc::new(StructArray::from(rows)) as ArrayRef))?
            .as_string()
            .clone(),
    )
}

fn number(stored: Option<&[u8]>) -> i64 {
    stored
        .and_then(|it| it.try_into().ok())
        .map_or(0, i64::from_be_bytes)
}

impl RowWriter {
    pub(super) fn new(topic: &str, table: &StoredTable) -> QueryResult<Self> {
        let schema = Arc::clone(table.columns()?.arrow());
        let key = table
            .key
            .clone()
            .map(|key| RowCodec::new(&schema.project(&key)?).map(|codec| (key, codec)))
            .transpose()?;
        let header = Header {
            key: VIEW_HEADER.into(),
            value: Some(topic.to_owned().into()),
        };
        Ok(Self {
            topic: topic.to_owned(),
            header,
            schema,
            key,
            is_append_only: table.is_append_only,
            by_hash: HashMap::new(),
            buffered_bytes: 0,
        })
    }

    fn record(&self, key: impl Into<Bytes>, value: Option<Bytes>) -> Record {
        Record {
            key: Some(key.into()),
            value,
            headers: vec![self.header.clone()],
            ..Record::default()
        }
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
        let key = |row| keys.map_or(&LONGEST_KEY[..], |it| it.value(row).as_bytes());
        let size = |row| RECORD_OVERHEAD_BYTES + key(row).len() + values.value(row).len();
        if let Some(row) = (0..weights.len())
            .filter(|it| weights[*it] > 0)
            .max_by_key(|it| size(*it))
        {
            outputs
                .check(
                    &self.topic,
                    &self.record(key(row).to_vec(), Some(values.value(row).to_owned().into())),
                )
                .map_err(DataflowError::Limit)?;
        }
        let bytes = weights
            .iter()
            .zip(0..)
            .map(|(weight, row)| size(row).saturating_mul(weight.unsigned_abs() as usize))
            .fold(0, usize::saturating_add);
        Some(bytes)
            .filter(|it| *it <= STEP_BYTES_MAX)
            .ok_or_else(|| {
                DataflowError::Limit(format!(
                    "it changes more than {} MiB of the view at once",
                    STEP_BYTES_MAX >> 20
                ))
            })
    }

    pub(super) fn write(
        &mut self,
        store: &mut StateStore,
        changes: Changes,
        outputs: &mut Outputs,
    ) -> Result<()> {
        let Changes { rows, weights } =
            Changes::new(&self.schema, changes.rows.columns(), changes.weights)?;
        let values = objects(rows.clone())?;
        if let Some((columns, codec)) = &self.key {
            let keys = rows.project(columns)?;
            let encoded = codec.encode(keys.columns())?;
            let keys = objects(keys)?;
            let mut net = HashMap::new();
            self.check(Some(&keys), &values, &weights, outputs)?;
            weights.iter().zip(0..).for_each(|(weight, row)| {
                net.entry((encoded.get(row), values.value(row)))
                    .or_insert((0, row))
                    .0 += weight
            });
            // Deletions come first, because the same key may be inserted.
            let mut net = Vec::from_iter(net.into_values().filter(|it| it.0 != 0));
            net.sort_unstable();
            return net.into_iter().try_for_each(|(weight, row)| {
                store.put(
                    [&[ROW], encoded.get(row)].concat(),
                    (weight > 0).then(|| [keys.value(row), values.value(row)].join("\n").into()),
                )
            });
        }
        self.buffered_bytes += self.check(None, &values, &weights, outputs)?;
        let mut add = |key: Vec<u8>, weight: i64| {
            let old = number(store.get(&key)?.as_deref());
            store
                .put(
                    key,
                    (old + weight != 0).then(|| (old + weight).to_be_bytes().into()),
                )
                .map(|()| old)
        };
        let values = values
            .iter()
            .flatten()
            .map(|it| Bytes::from(it.to_owned()))
            .zip(&weights);
        if self.is_append_only && !weights.is_empty() {
            let copies =
                values.flat_map(|(value, weight)| std::iter::repeat_n(value, *weight as usize));
            for (value, sequence) in copies.zip(add(SEQUENCE_KEY.into(), weights.iter().sum())?..) {
                outputs.push(
                    &self.topic,
                    0,
                    self.record(sequence.to_string(), Some(value)),
                );
            }
            return Ok(());
        }
        for (value, weight) in values {
            let hash: [u8; 16] = *digest(&SHA256, &value)
                .as_ref()
                .first_chunk()
                .expect("SHA-256 has 32 bytes");
            add([&[COUNT], &hash[..]].concat(), *weight)?;
            self.by_hash.insert(u128::from_be_bytes(hash), value);
        }
        Ok(())
    }

    /// Adds the records for the rows that have changed since the last commit.
    pub(super) fn flush(&mut self, store: &StateStore, outputs: &mut Outputs) -> Result<()> {
        for (key, new) in store.pending().filter(|it| matches!(it.0[0], ROW | COUNT)) {
            let old = store.get_committed(key)?;
            if let (COUNT, Ok(hash)) = (key[0], key[1..].try_into().map(u128::from_be_bytes)) {
                let old = number(old.as_deref());
                let new = number(new);
                assert!(new >= 0, "only an existing row is deleted");
                for copy in old.min(new)..old.max(new) {
                    outputs.push(
                        &self.topic,
                        0,
                        self.record(
                            format!("{hash:032x}-{copy}"),
                            (new > old).then(|| self.by_hash[&hash].clone()),
                        ),
                    );
                }
            } else if let Some((key, value)) = new
                .or(old.as_deref())
                .filter(|_| old.as_deref() != new)
                .map(split)
            {
                outputs.push(
                    &self.topic,
                    0,
                    self.record(key.to_vec(), new.map(|_| value.to_vec().into())),
                );
            }
        }
        self.by_hash = HashMap::new();
        self.buffered_bytes = 0;
        Ok(())
    }
}

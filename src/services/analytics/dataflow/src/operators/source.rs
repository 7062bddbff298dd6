//! The rows of a topic.
//!
//! In a *stream* every record is a row, and nothing is stored. In a *table* only the latest record
//! of each key is a row, so each key's row is stored in order to retract it later.

use datafusion::arrow::array::ArrayRef;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use super::{Operator, Step};
use crate::changes::EncodedChanges;
use crate::store::{decode, prefixed};
use crate::{Changes, DataflowError, Input, Removal, Result, RowCodec, UNORDERED_TRUNCATE};

/// The variable with the partition in which a table has had a TRUNCATE.
const TRUNCATED_PARTITION: &str = "truncated";
/// The variable with the last key that an unfinished removal has examined.
const REMOVAL_CURSOR: &str = "cursor";

/// A scan of a topic.
pub(crate) struct Source {
    pub(crate) topic: usize,
    /// Present if the topic is read as a table.
    pub(crate) latest: Option<RowCodec>,
    /// Whether a tombstone is stored, to hide an older record in a partition that is read later.
    pub(crate) keeps_tombstones: bool,
}

/// A key's last record in one partition. The greatest version of a key is its current one. The
/// short names are in every entry.
#[derive(PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Version {
    #[serde(rename = "t")]
    timestamp_ms: i64,
    #[serde(rename = "p")]
    partition: i32,
    #[serde(rename = "o")]
    offset: i64,
    /// `None` for a tombstone.
    #[serde(rename = "r")]
    row: Option<ByteBuf>,
}

fn unordered_truncate() -> DataflowError {
    DataflowError::Limit(UNORDERED_TRUNCATE.to_owned())
}

/// Emits a key's current row, if it has one.
fn emit_current(versions: &[Version], weight: i64, output: &mut EncodedChanges) -> Result<()> {
    match versions.iter().max() {
        Some(Version { row: Some(row), .. }) => output.push(&[row], weight),
        _ => Ok(()),
    }
}

/// Examines a table's next keys, and removes those whose last record is old.
fn remove(removal: Removal, partition: i32, step: &mut Step<'_>) -> Result<EncodedChanges> {
    // Continue after the last key of the previous step. Appending a zero byte gives the lowest key
    // that is greater.
    let mut range = prefixed(&step.keys.data(&[]));
    if let Some(last_key) = step.store.get(&step.keys.variable(REMOVAL_CURSOR))? {
        range.start = [&last_key[..], &[0]].concat();
    }

    let mut old_keys = Vec::new();
    let mut examined = 0;
    let mut cursor = None;
    let mut output = EncodedChanges::default();
    step.store.scan(range, |key, value| {
        let versions: Vec<Version> = decode(value)?;
        let [version] = &versions[..] else {
            return Err(unordered_truncate());
        };
        if version.partition != partition {
            return Err(unordered_truncate());
        }
        if version.offset < removal.before_offset {
            old_keys.push(key.to_vec());
            emit_current(&versions, -1, &mut output)?;
        }

        examined += 1;
        cursor = (examined == removal.keys_max).then(|| key.to_vec());
        Ok(cursor.is_none())
    })?;

    for key in old_keys {
        step.store.put(key, None)?;
    }
    step.is_removing = cursor.is_some();
    step.store.put(step.keys.variable(REMOVAL_CURSOR), cursor)?;
    step.store
        .save(step.keys.variable(TRUNCATED_PARTITION), Some(partition))?;
    Ok(output)
}

impl Source {
    /// Replaces the row of each record's key.
    fn upsert(
        &self,
        input: Input<'_>,
        columns: &[ArrayRef],
        codec: &RowCodec,
        step: &mut Step<'_>,
    ) -> Result<EncodedChanges> {
        let rows = codec.encode(columns)?;
        let (_, partition) = input.partition;
        let truncated: Option<i32> = step.store.load(&step.keys.variable(TRUNCATED_PARTITION))?;

        let mut output = EncodedChanges::default();
        for (index, record) in input.records.iter().enumerate() {
            let Some(key) = &record.key else {
                if !input.is_truncate {
                    step.warning = Some("some records have no key, so latest() leaves them out");
                }
                continue;
            };
            if truncated.is_some_and(|truncated| truncated != partition) {
                return Err(unordered_truncate());
            }

            let key = step.keys.data(&[key]);
            let mut versions: Vec<Version> = step.store.load(&key)?.unwrap_or_default();
            emit_current(&versions, -1, &mut output)?;

            versions.retain(|version| version.partition != partition);
            let is_tombstone = record.value.is_none();
            if !is_tombstone || self.keeps_tombstones || !versions.is_empty() {
                versions.push(Version {
                    timestamp_ms: record.timestamp,
                    partition,
                    offset: record.offset,
                    row: (!is_tombstone).then(|| ByteBuf::from(rows.get(index))),
                });
            }

            emit_current(&versions, 1, &mut output)?;
            step.store
                .save(key, (!versions.is_empty()).then_some(versions))?;
        }
        Ok(output)
    }
}

impl Operator for Source {
    fn apply(&self, _: &[Changes], step: &mut Step<'_>) -> Result<Changes> {
        let Some(input) = step.input.filter(|input| input.partition.0 == self.topic) else {
            return Ok(Changes::empty(step.schema));
        };

        let fields = step.schema.fields().iter();
        let columns = Vec::from_iter(fields.map(|field| input.rows[field.name()].clone()));
        let Some(codec) = &self.latest else {
            return Changes::new(step.schema, &columns, vec![1; input.records.len()]);
        };

        let output = match input.removal {
            Some(removal) => remove(removal, input.partition.1, step)?,
            None => self.upsert(input, &columns, codec, step)?,
        };
        output.consolidate().decode(codec, Vec::new(), step.schema)
    }
}

//! The rows of a topic.

use datafusion::arrow::array::ArrayRef;
use serde_bytes::ByteBuf;

use super::{Operator, Step};
use crate::changes::EncodedChanges;
use crate::store::{decode, prefixed};
use crate::{Changes, DataflowError, Input, Removal, Result, RowCodec, UNORDERED_TRUNCATE};

/// A scan of a topic.
pub(crate) struct Source {
    pub(crate) topic: usize,
    /// Present if only the latest record of each key is a row.
    pub(crate) latest: Option<RowCodec>,
    pub(crate) keeps_tombstones: bool,
}

/// The timestamp, the partition, the offset and the row of a key's last record in one partition.
/// The greatest is the current one.
type Version = (i64, i32, i64, Option<ByteBuf>);

fn unordered() -> DataflowError {
    DataflowError::Limit(UNORDERED_TRUNCATE.to_owned())
}

/// Examines a table's next keys, and removes those whose last record is old.
fn remove(
    removal: Removal,
    partition: i32,
    codec: &RowCodec,
    step: &mut Step<'_>,
) -> Result<Changes> {
    // Continue after the last key of the previous step. Appending a zero byte gives the lowest key
    // that is greater.
    let mut range = prefixed(&step.keys.data(&[]));
    if let Some(last_key) = step.store.get(&step.keys.removal_cursor())? {
        range.start = [&last_key[..], &[0]].concat();
    }

    let mut old_keys = Vec::new();
    let mut examined = 0;
    let mut cursor = None;
    let mut output = EncodedChanges::default();
    step.store.scan(range, |key, value| {
        for (_, stored_partition, offset, row) in decode::<Vec<Version>>(value)? {
            if stored_partition != partition {
                return Err(unordered());
            }
            if offset < removal.before_offset {
                old_keys.push(key.to_vec());
                row.map_or(Ok(()), |row| output.push(&[&row], -1))?;
            }
        }
        examined += 1;
        cursor = (examined == removal.keys_max).then(|| key.to_vec());
        Ok(cursor.is_none())
    })?;

    for key in old_keys {
        step.store.put(key, None)?;
    }
    step.is_removing = cursor.is_some();
    step.store.put(step.keys.removal_cursor(), cursor)?;
    step.store.save(step.keys.truncation(), Some(partition))?;
    output.consolidate().decode(codec, Vec::new(), step.schema)
}

impl Source {
    fn upsert(
        &self,
        input: Input<'_>,
        columns: &[ArrayRef],
        codec: &RowCodec,
        step: &mut Step<'_>,
    ) -> Result<Changes> {
        let rows = codec.encode(columns)?;
        let partition = input.partition.1;
        let mut output = EncodedChanges::default();
        let mut emit = |versions: &[Version], weight| match versions.iter().max() {
            Some((_, _, _, Some(row))) => output.push(&[row], weight),
            _ => Ok(()),
        };
        let truncated: Option<i32> = step.store.load(&step.keys.truncation())?;
        for (index, record) in input.records.iter().enumerate() {
            let Some(key) = &record.key else {
                if !input.is_truncate {
                    step.warning = Some("some records have no key, so latest() leaves them out");
                }
                continue;
            };
            if truncated.is_some_and(|truncated| truncated != partition) {
                return Err(unordered());
            }
            let key = step.keys.data(&[key]);
            let mut versions: Vec<Version> = step.store.load(&key)?.unwrap_or_default();
            emit(&versions, -1)?;
            versions.retain(|version| version.1 != partition);
            // A tombstone also hides an older record in a partition that is read later.
            if record.value.is_some() || self.keeps_tombstones || !versions.is_empty() {
                versions.push((
                    record.timestamp,
                    partition,
                    record.offset,
                    record
                        .value
                        .as_ref()
                        .map(|_| ByteBuf::from(rows.get(index))),
                ));
            }
            emit(&versions, 1)?;
            step.store
                .save(key, Some(versions).filter(|versions| !versions.is_empty()))?;
        }
        output.consolidate().decode(codec, Vec::new(), step.schema)
    }
}

impl Operator for Source {
    fn apply(&self, _: &[Changes], step: &mut Step<'_>) -> Result<Changes> {
        let Some(input) = step.input.filter(|input| input.partition.0 == self.topic) else {
            return Ok(Changes::empty(step.schema));
        };
        let columns = Vec::from_iter(
            step.schema
                .fields()
                .iter()
                .map(|field| input.rows[field.name()].clone()),
        );
        match (&self.latest, input.removal) {
            (Some(codec), Some(removal)) => remove(removal, input.partition.1, codec, step),
            (Some(codec), None) => self.upsert(input, &columns, codec, step),
            (None, _) => Changes::new(step.schema, &columns, vec![1; input.records.len()]),
        }
    }
}

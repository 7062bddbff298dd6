//! The rows of a topic.

use datafusion::arrow::array::ArrayRef;
use serde_bytes::ByteBuf;

use super::{Operator, Step};
use crate::changes::EncodedChanges;
use crate::store::{decode, prefixed};
use crate::{Changes, DataflowError, Input, Result, RowCodec, UNORDERED_TRUNCATE};

/// A scan of a topic.
pub(crate) struct Source {
    pub(crate) topic: usize,
    /// Present if only the latest record of each key is a row.
    pub(crate) latest: Option<RowCodec>,
    pub(crate) keeps_tombstones: bool,
}

/// The timestamp, the partition and the row of a key's last record in one partition. The greatest
/// is the current one.
type Version = (i64, i32, Option<ByteBuf>);

fn unordered() -> DataflowError {
    DataflowError::Limit(UNORDERED_TRUNCATE.to_owned())
}

/// Removes some of a table's keys.
fn truncate(input: Input<'_>, codec: &RowCodec, step: &mut Step<'_>) -> Result<Changes> {
    let mut keys = Vec::new();
    let mut output = EncodedChanges::default();
    step.store
        .scan(prefixed(&step.keys.data(&[])), |key, value| {
            for (_, partition, row) in decode::<Vec<Version>>(value)? {
                if partition != input.partition.1 {
                    return Err(unordered());
                }
                row.map_or(Ok(()), |row| output.push(&[&row], -1))?;
            }
            keys.push(key.to_vec());
            Ok(keys.len() < input.truncated_keys)
        })?;
    step.is_truncating = keys.len() == input.truncated_keys;
    keys.into_iter()
        .try_for_each(|key| step.store.put(key, None))?;
    step.store
        .save(step.keys.truncation(), Some(input.partition.1))?;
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
            Some((_, _, Some(row))) => output.push(&[row], weight),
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
        match &self.latest {
            Some(codec) if input.truncated_keys > 0 => truncate(input, codec, step),
            Some(codec) => self.upsert(input, &columns, codec, step),
            None => Changes::new(step.schema, &columns, vec![1; input.records.len()]),
        }
    }
}

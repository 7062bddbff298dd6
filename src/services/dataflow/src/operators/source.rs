//! The rows of a topic.

use datafusion::arrow::array::ArrayRef;
use serde_bytes::ByteBuf;

use super::{Operator, Step};
use crate::changes::EncodedChanges;
use crate::{Changes, Input, Result, RowCodec};

/// A scan of a topic.
pub(crate) struct Source {
    pub(crate) topic: usize,
    /// Present if only the latest record of each key is a row.
    pub(crate) latest: Option<RowCodec>,
    pub(crate) keeps_tombstones: bool,
}

/// The timestamp, the partition and the row of a key's last record in one partition. The greatest is the current one.
type Version = (i64, i32, Option<ByteBuf>);

impl Source {
    fn upsert(
        &self,
        input: Input<'_>,
        columns: &[ArrayRef],
        codec: &RowCodec,
        step: &mut Step<'_>,
    ) -> Result<Changes> {
        let (rows, partition, mut output) = (
            codec.encode(columns)?,
            input.partition.1,
            EncodedChanges::default(),
        );
        let mut emit = |versions: &[Version], weight| match versions.iter().max() {
            Some((_, _, Some(row))) => output.push(&[row], weight),
            _ => Ok(()),
        };
        for (index, record) in input.records.iter().enumerate() {
            let Some(key) = &record.key else {
                step.warning = Some("some records have no key, so latest() leaves them out");
                continue;
            };
            let key = step.keys.data(&[key]);
            let mut versions: Vec<Version> = step.store.load(&key)?.unwrap_or_default();
            emit(&versions, -1)?;
            versions.retain(|it| it.1 != partition);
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
                .save(key, Some(versions).filter(|it| !it.is_empty()))?;
        }
        output.consolidate().decode(codec, Vec::new(), step.schema)
    }
}

impl Operator for Source {
    fn apply(&self, _: &[Changes], step: &mut Step<'_>) -> Result<Changes> {
        let Some(input) = step.input.filter(|it| it.partition.0 == self.topic) else {
            return Ok(Changes::empty(step.schema));
        };
        let columns = Vec::from_iter(
            step.schema
                .fields()
                .iter()
                .map(|it| input.rows[it.name()].clone()),
        );
        match &self.latest {
            Some(codec) => self.upsert(input, &columns, codec, step),
            None => Changes::new(step.schema, &columns, vec![1; input.records.len()]),
        }
    }
}

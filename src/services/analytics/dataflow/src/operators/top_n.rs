//! `ORDER BY .. LIMIT`, and a filter on `row_number()`.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use datafusion::arrow::array::UInt64Array;
use datafusion::arrow::datatypes::DataType;

use super::{Operator, Step};
use crate::changes::EncodedChanges;
use crate::encoding::{EncodedRows, KeyExprs};
use crate::store::{decode, prefixed};
use crate::{Changes, Result, RowCodec, StateStore};

/// The first rows of each partition. A row is stored under its partition, sort key and content,
/// with its count and length.
pub(crate) struct TopN {
    pub(crate) partitions: KeyExprs,
    pub(crate) order: KeyExprs,
    pub(crate) input: RowCodec,
    pub(crate) output: RowCodec,
    /// The positions that are in the result, from 0.
    pub(crate) positions: Range<usize>,
    /// The row number of each position, if it is a column of the output.
    pub(crate) numbers: Option<EncodedRows>,
    /// Whether a row that has left the first ones can never return.
    pub(crate) is_append_only: bool,
}

impl TopN {
    pub(crate) fn row_numbers(count: usize) -> Result<EncodedRows> {
        RowCodec::of_types([DataType::UInt64])?
            .encode(&[Arc::new(UInt64Array::from_iter_values(1..=count as u64))])
    }

    /// Emits a partition's current result, and returns the first key after it.
    fn emit(
        &self,
        prefix: &[u8],
        weight: i64,
        store: &StateStore,
        output: &mut EncodedChanges,
    ) -> Result<Option<Vec<u8>>> {
        let mut next = 0;
        let mut rest = None;
        store.scan(prefixed(prefix), |key, entry| {
            let (count, length): (usize, usize) = decode(entry)?;
            rest = (next >= self.positions.end).then(|| key.to_vec());
            for position in next.max(self.positions.start)..self.positions.end.min(next + count) {
                output.push(
                    &[
                        &key[key.len().saturating_sub(length)..],
                        self.numbers
                            .as_ref()
                            .map_or(&[], |numbers| numbers.get(position)),
                    ],
                    weight,
                )?;
            }
            next += count;
            Ok(rest.is_none())
        })?;
        Ok(rest)
    }
}

impl Operator for TopN {
    fn apply(&self, inputs: &[Changes], step: &mut Step<'_>) -> Result<Changes> {
        let input = &inputs[0];
        let mut output = EncodedChanges::default();
        let partitions = self.partitions.encode(input)?;
        let order = self.order.encode(input)?;
        let rows = self.input.encode(input.rows.columns())?;
        let mut changed = BTreeMap::<_, Vec<_>>::new();
        for index in 0..input.len() {
            changed
                .entry(partitions.get(index))
                .or_default()
                .push(index);
        }
        for (partition, indexes) in changed {
            let prefix = step.keys.data(&[partition]);
            self.emit(&prefix, -1, step.store, &mut output)?;
            for index in indexes {
                let key = [&prefix, order.get(index), rows.get(index)].concat();
                let count = input.weights[index]
                    + step
                        .store
                        .load::<(i64, usize)>(&key)?
                        .map_or(0, |(count, _)| count);
                step.store
                    .save(key, (count != 0).then_some((count, rows.get(index).len())))?;
            }
            if let Some(rest) = self
                .emit(&prefix, 1, step.store, &mut output)?
                .filter(|_| self.is_append_only)
            {
                step.store
                    .keys(rest..prefixed(&prefix).end)?
                    .into_iter()
                    .try_for_each(|key| step.store.put(key, None))?;
            }
        }
        output
            .consolidate()
            .decode(&self.output, Vec::new(), step.schema)
    }
}

//! Rows with weights.

use std::sync::Arc;

use datafusion::arrow::array::{
    ArrayRef, AsArray as _, RecordBatch, RecordBatchOptions, UInt32Array,
};
use datafusion::arrow::compute::take_arrays;
use datafusion::arrow::datatypes::{DataType, Int64Type, SchemaRef, TimeUnit};
use datafusion::physical_expr::PhysicalExprRef;

use crate::encoding::cast;
use crate::{DataflowError, Result, RowCodec};

/// Limits on the rows that one operator handles in one step.
const ROWS_MAX: usize = 1_000_000;
const BYTES_MAX: usize = 128 << 20;

/// Changes to a multiset of rows, in no order: a Z-set (Budiu et al., "DBSP", VLDB 2023).
#[derive(Debug, Clone)]
pub struct Changes {
    /// The rows, which may repeat.
    pub rows: RecordBatch,
    /// The number of copies of each row that are inserted, or deleted if it is negative.
    pub weights: Vec<i64>,
}

impl Changes {
    /// Creates changes, with each column cast to its type in `schema`.
    ///
    /// # Errors
    /// A value does not fit that type.
    pub fn new(schema: &SchemaRef, columns: &[ArrayRef], weights: Vec<i64>) -> Result<Self> {
        let columns = columns
            .iter()
            .zip(schema.fields())
            .map(|(column, field)| cast(column, field.data_type()));
        let options = RecordBatchOptions::new().with_row_count(Some(weights.len()));
        let rows = RecordBatch::try_new_with_options(
            Arc::clone(schema),
            columns.collect::<Result<_>>()?,
            &options,
        )?;
        Ok(Self { rows, weights })
    }

    pub(crate) fn empty(schema: &SchemaRef) -> Self {
        Self {
            rows: RecordBatch::new_empty(Arc::clone(schema)),
            weights: Vec::new(),
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.weights.len()
    }

    pub(crate) fn evaluate(&self, expr: &PhysicalExprRef) -> Result<ArrayRef> {
        Ok(expr.evaluate(&self.rows)?.into_array(self.len())?)
    }

    pub(crate) fn evaluate_all(&self, exprs: &[PhysicalExprRef]) -> Result<Vec<ArrayRef>> {
        exprs.iter().map(|expr| self.evaluate(expr)).collect()
    }

    /// Returns for each row whether `predicate` is true or absent.
    pub(crate) fn test(&self, predicate: Option<&PhysicalExprRef>) -> Result<Vec<bool>> {
        let Some(predicate) = predicate else {
            return Ok(vec![true; self.len()]);
        };
        let results = cast(&self.evaluate(predicate)?, &DataType::Boolean)?;
        Ok(results
            .as_boolean()
            .iter()
            .map(|result| result == Some(true))
            .collect())
    }

    /// Returns the values of a timestamp expression, in Unix microseconds.
    pub(crate) fn times(&self, expr: &PhysicalExprRef) -> Result<Vec<Option<i64>>> {
        let times = cast(
            &self.evaluate(expr)?,
            &DataType::Timestamp(TimeUnit::Microsecond, None),
        )?;
        Ok(cast(&times, &DataType::Int64)?
            .as_primitive::<Int64Type>()
            .iter()
            .collect())
    }

    pub(crate) fn take(&self, indexes: impl Iterator<Item = usize>) -> Result<Self> {
        let indexes = UInt32Array::from_iter_values(indexes.map(|index| index as u32));
        let weights = indexes
            .values()
            .iter()
            .map(|index| self.weights[*index as usize])
            .collect();
        Self::new(
            self.rows.schema_ref(),
            &take_arrays(self.rows.columns(), &indexes, None)?,
            weights,
        )
    }
}

/// Checks the limits on the rows that an operator handles in one step.
pub(crate) fn check_size(rows: usize, bytes: usize) -> Result<()> {
    if rows <= ROWS_MAX && bytes <= BYTES_MAX {
        Ok(())
    } else {
        Err(DataflowError::Limit(format!(
            "it affects more than {ROWS_MAX} rows or {} MiB at once",
            BYTES_MAX >> 20
        )))
    }
}

/// Changes whose rows are in the format of a [`RowCodec`].
#[derive(Default)]
pub(crate) struct EncodedChanges {
    pub(crate) rows: Vec<(Vec<u8>, i64)>,
    bytes: usize,
}

impl EncodedChanges {
    /// Adds the row that has the columns of all `parts`.
    pub(crate) fn push(&mut self, parts: &[&[u8]], weight: i64) -> Result<()> {
        let row = parts.concat();
        self.bytes += row.len();
        self.rows.push((row, weight));
        check_size(self.rows.len(), self.bytes)
    }

    /// Returns the size of the rows that have been added.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Adds up the weights of equal rows, and removes those that cancel.
    pub(crate) fn consolidate(mut self) -> Self {
        self.rows.sort_unstable();
        self.rows
            .dedup_by(|next, kept| (next.0 == kept.0).then(|| kept.1 += next.1).is_some());
        self.rows.retain(|(_, weight)| *weight != 0);
        self
    }

    /// Returns the rows, followed by the columns `appended`.
    pub(crate) fn decode(
        &self,
        codec: &RowCodec,
        appended: Vec<ArrayRef>,
        schema: &SchemaRef,
    ) -> Result<Changes> {
        let columns = [
            codec.decode(self.rows.iter().map(|(row, _)| &row[..]))?,
            appended,
        ]
        .concat();
        Changes::new(
            schema,
            &columns,
            self.rows.iter().map(|(_, weight)| *weight).collect(),
        )
    }
}

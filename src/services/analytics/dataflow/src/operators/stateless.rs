//! The operators without state.

use std::sync::Arc;

use datafusion::arrow::array::{Array as _, ArrayRef, AsArray as _, UInt32Array, new_null_array};
use datafusion::arrow::compute::{concat_batches, take};
use datafusion::arrow::datatypes::{DataType, Int64Type};
use datafusion::physical_expr::PhysicalExprRef;

use super::{Operator, Step};
use crate::changes::check_size;
use crate::encoding::cast;
use crate::{Changes, DataflowError, Result};

/// Computes a column for each expression.
pub(crate) struct Project(pub(crate) Vec<PhysicalExprRef>);

impl Operator for Project {
    fn apply(&self, inputs: &[Changes], step: &mut Step<'_>) -> Result<Changes> {
        let input = &inputs[0];
        let columns = input.evaluate_all(&self.0)?;
        Changes::new(step.schema, &columns, input.weights.clone())
    }
}

/// Keeps the rows for which a predicate is true.
pub(crate) struct Filter(pub(crate) PhysicalExprRef);

impl Operator for Filter {
    fn apply(&self, inputs: &[Changes], _: &mut Step<'_>) -> Result<Changes> {
        let input = &inputs[0];
        let passes = input.test(Some(&self.0))?;
        input.take((0..input.len()).filter(|row| passes[*row]))
    }
}

/// Passes its input on, but fails if one of the expressions does. It finds the rows at fault before
/// they reach an operator with state.
pub(crate) struct Check(pub(crate) Vec<PhysicalExprRef>);

impl Operator for Check {
    fn apply(&self, inputs: &[Changes], _: &mut Step<'_>) -> Result<Changes> {
        let input = &inputs[0];
        input.evaluate_all(&self.0)?;
        Ok(input.clone())
    }
}

/// `UNION ALL`.
pub(crate) struct Union;

impl Operator for Union {
    fn apply(&self, inputs: &[Changes], step: &mut Step<'_>) -> Result<Changes> {
        let mut batches = Vec::new();
        let mut weights = Vec::new();
        for input in inputs {
            let converted = Changes::new(step.schema, input.rows.columns(), input.weights.clone())?;
            batches.push(converted.rows);
            weights.extend(converted.weights);
        }

        let rows = concat_batches(step.schema, &batches)?;
        Ok(Changes { rows, weights })
    }
}

/// Replaces a list with each of its elements.
///
/// If the lists have the starts of each row's hopping windows, the operator can have their
/// watermark. It then leaves out the closed windows, and a row is late only if all of its are.
pub(crate) struct Unnest {
    pub(crate) column: usize,
    pub(crate) preserves_nulls: bool,
}

/// Returns for each start of a window whether the window is still open.
fn open_windows(starts: &ArrayRef, watermark: i64) -> Result<Vec<bool>> {
    if watermark == i64::MIN {
        return Ok(vec![true; starts.len()]);
    }
    let starts = cast(starts, &DataType::Int64)?;
    let starts = starts.as_primitive::<Int64Type>().iter();
    Ok(starts
        .map(|start| start.is_none_or(|start| start >= watermark))
        .collect())
}

impl Operator for Unnest {
    fn apply(&self, inputs: &[Changes], step: &mut Step<'_>) -> Result<Changes> {
        let input = &inputs[0];
        let element = &step.schema.fields()[self.column];
        let list_type = DataType::List(Arc::clone(element));
        let lists = cast(input.rows.column(self.column), &list_type)?;
        let lists = lists.as_list::<i32>();
        let is_open = open_windows(lists.values(), step.watermark)?;

        // For each output row, find its input row and its element.
        let mut rows = Vec::new();
        let mut elements = Vec::new();
        for (row, bounds) in lists.offsets().windows(2).enumerate() {
            if lists.is_null(row) {
                elements.extend(self.preserves_nulls.then_some(None));
            } else {
                let all = bounds[0] as u32..bounds[1] as u32;
                let open = all.clone().filter(|element| is_open[*element as usize]);
                elements.extend(open.map(Some));
                if !all.is_empty() && elements.len() == rows.len() {
                    return Err(DataflowError::Late);
                }
            }
            rows.resize(elements.len(), row);
        }

        // Repeat the other columns, without copying the lists.
        let mut columns = input.rows.columns().to_vec();
        columns[self.column] = new_null_array(element.data_type(), input.len());
        let bytes: usize = columns
            .iter()
            .flat_map(|column| column.to_data().get_slice_memory_size())
            .sum();
        check_size(rows.len(), bytes / input.len().max(1) * rows.len())?;
        let others = Changes::new(step.schema, &columns, input.weights.clone())?;
        let repeated = others.take(rows.into_iter())?;

        let mut columns = repeated.rows.columns().to_vec();
        columns[self.column] = take(lists.values(), &UInt32Array::from(elements), None)?;
        Changes::new(step.schema, &columns, repeated.weights)
    }
}

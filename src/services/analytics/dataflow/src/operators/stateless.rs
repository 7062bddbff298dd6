//! The operators without state.

use std::sync::Arc;

use datafusion::arrow::array::{Array as _, AsArray as _, UInt32Array, new_null_array};
use datafusion::arrow::compute::{concat_batches, take};
use datafusion::arrow::datatypes::DataType;
use datafusion::physical_expr::PhysicalExprRef;

use super::{Operator, Step};
use crate::changes::check_size;
use crate::encoding::cast;
use crate::{Changes, Result};

pub(crate) struct Project(pub(crate) Vec<PhysicalExprRef>);

impl Operator for Project {
    fn apply(&self, inputs: &[Changes], step: &mut Step<'_>) -> Result<Changes> {
        Changes::new(
            step.schema,
            &inputs[0].evaluate_all(&self.0)?,
            inputs[0].weights.clone(),
        )
    }
}

pub(crate) struct Filter(pub(crate) PhysicalExprRef);

impl Operator for Filter {
    fn apply(&self, inputs: &[Changes], _: &mut Step<'_>) -> Result<Changes> {
        let passes = inputs[0].test(Some(&self.0))?;
        inputs[0].take((0..passes.len()).filter(|row| passes[*row]))
    }
}

pub(crate) struct Union;

impl Operator for Union {
    fn apply(&self, inputs: &[Changes], step: &mut Step<'_>) -> Result<Changes> {
        let parts = inputs.iter().map(|input| {
            Ok(Changes::new(step.schema, input.rows.columns(), input.weights.clone())?.rows)
        });
        let rows = concat_batches(step.schema, &parts.collect::<Result<Vec<_>>>()?)?;
        Ok(Changes {
            rows,
            weights: inputs
                .iter()
                .flat_map(|input| &input.weights)
                .copied()
                .collect(),
        })
    }
}

/// Replaces a list with each of its elements.
pub(crate) struct Unnest {
    pub(crate) column: usize,
    pub(crate) preserves_nulls: bool,
}

impl Operator for Unnest {
    fn apply(&self, inputs: &[Changes], step: &mut Step<'_>) -> Result<Changes> {
        let input = &inputs[0];
        let element = &step.schema.fields()[self.column];
        let mut columns = input.rows.columns().to_vec();
        let lists = std::mem::replace(
            &mut columns[self.column],
            new_null_array(element.data_type(), input.len()),
        );
        let lists = cast(&lists, &DataType::List(Arc::clone(element)))?;
        let lists = lists.as_list::<i32>();
        let mut pairs = Vec::new();
        for (row, bounds) in lists.offsets().windows(2).enumerate() {
            if lists.is_null(row) {
                pairs.extend(self.preserves_nulls.then_some((row, None)))
            } else {
                pairs.extend((bounds[0]..bounds[1]).map(|element| (row, Some(element as u32))))
            }
        }
        let bytes: usize = columns
            .iter()
            .flat_map(|column| column.to_data().get_slice_memory_size())
            .sum();
        check_size(pairs.len(), bytes / input.len().max(1) * pairs.len())?;
        let repeated = Changes::new(step.schema, &columns, input.weights.clone())?
            .take(pairs.iter().map(|(row, _)| *row))?;
        let mut columns = repeated.rows.columns().to_vec();
        columns[self.column] = take(
            lists.values(),
            &UInt32Array::from_iter(pairs.iter().map(|(_, element)| *element)),
            None,
        )?;
        Changes::new(step.schema, &columns, repeated.weights)
    }
}

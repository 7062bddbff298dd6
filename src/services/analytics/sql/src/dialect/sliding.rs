//! Aggregates of doubles over a moving window frame, such as `sum(x) OVER (ROWS 1 PRECEDING)`.
//!
//! DataFusion keeps a running total and subtracts each value that leaves the frame. After a large
//! value has left, its rounding error stays in all later results. So `coercion` swaps in the
//! aggregate that [`replacement`] returns. Like PostgreSQL, that aggregate keeps the frame's values
//! and computes each result from scratch.

use std::collections::VecDeque;
use std::sync::Arc;

use datafusion::arrow::array::{ArrayRef, AsArray as _};
use datafusion::arrow::datatypes::{DataType, Float64Type};
use datafusion::common::{Result, ScalarValue, internal_err};
use datafusion::logical_expr::{Accumulator, AggregateUDF, Volatility, create_udaf};

/// The function that computes an aggregate from the values of a frame. The frame has at least one
/// value.
type Formula = fn(&[f64]) -> Option<f64>;

fn mean(values: &[f64]) -> f64 {
    values.iter().sum::<f64>() / values.len() as f64
}

fn variance(values: &[f64], is_sample: bool) -> Option<f64> {
    let divisor = if is_sample {
        values.len() - 1
    } else {
        values.len()
    };
    if divisor == 0 {
        return None;
    }

    let mean = mean(values);
    let squares: f64 = values.iter().map(|value| (value - mean).powi(2)).sum();
    Some(squares / divisor as f64)
}

/// Returns the replacement of DataFusion's aggregate `name` for an operand of this type, if it
/// needs one.
pub(super) fn replacement(name: &str, operand: &DataType) -> Option<AggregateUDF> {
    let formula: Formula = match name {
        "sum" if operand.is_floating() => |values| Some(values.iter().sum()),
        "avg" if operand.is_floating() => |values| Some(mean(values)),
        "var" => |values| variance(values, true),
        "var_pop" => |values| variance(values, false),
        "stddev" => |values| variance(values, true).map(f64::sqrt),
        "stddev_pop" => |values| variance(values, false).map(f64::sqrt),
        _ => return None,
    };

    Some(create_udaf(
        name,
        vec![DataType::Float64],
        Arc::new(DataType::Float64),
        Volatility::Immutable,
        Arc::new(move |_| {
            Ok(Box::new(FrameValues {
                values: VecDeque::new(),
                formula,
            }))
        }),
        Arc::default(),
    ))
}

/// An accumulator that keeps all values of the current frame.
#[derive(Debug)]
struct FrameValues {
    /// The values that are not null, oldest first.
    values: VecDeque<f64>,
    formula: Formula,
}

impl Accumulator for FrameValues {
    fn update_batch(&mut self, entering: &[ArrayRef]) -> Result<()> {
        self.values
            .extend(entering[0].as_primitive::<Float64Type>().iter().flatten());
        Ok(())
    }

    fn retract_batch(&mut self, leaving: &[ArrayRef]) -> Result<()> {
        self.values
            .drain(..leaving[0].len() - leaving[0].null_count());
        Ok(())
    }

    fn supports_retract_batch(&self) -> bool {
        true
    }

    fn evaluate(&mut self) -> Result<ScalarValue> {
        if self.values.is_empty() {
            return Ok(ScalarValue::Float64(None));
        }
        Ok((self.formula)(self.values.make_contiguous()).into())
    }

    fn size(&self) -> usize {
        size_of::<Self>() + self.values.capacity() * size_of::<f64>()
    }

    fn state(&mut self) -> Result<Vec<ScalarValue>> {
        internal_err!("window frames are not merged")
    }

    fn merge_batch(&mut self, _: &[ArrayRef]) -> Result<()> {
        internal_err!("window frames are not merged")
    }
}

//! Window functions that pass a state from each row to the next.
//!
//! A [`Fold`] is defined by one function, [`Fold::step`], from a state and a row's operands to the
//! row's result. A batch query calls it for a whole partition. A view stores the state with each
//! row, so that it can continue from any row.

use std::sync::LazyLock;

use datafusion::arrow::array::ArrayRef;
use datafusion::arrow::datatypes::{DataType, Field, FieldRef};
use datafusion::common::{Result, exec_datafusion_err, plan_err};
use datafusion::logical_expr::function::{PartitionEvaluatorArgs, WindowUDFFieldArgs};
use datafusion::logical_expr::{PartitionEvaluator, Signature, Volatility, WindowUDFImpl};

use super::{scores, timestamp_type};
use crate::encoding::Datum::{self, Float, Int, Null};

const MICROS_PER_SECOND: f64 = 1e6;

/// A window function with a state. The comments list the operands.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Fold {
    /// `(value)`: the last value that is not null.
    Locf,
    /// `(value, flag)`: the value in the last row whose flag is 1.
    LastFlagged,
    /// `(value, time)`: the increase per second. A decrease is a reset to zero, as in Prometheus.
    CounterRate,
    /// `(value, alpha)`: see [`scores::ewma_score`].
    EwmaScore,
    /// `(value, count)`: see [`scores::mad_score`].
    MadScore,
}

impl Fold {
    pub(crate) const ALL: [Self; 5] = [
        Self::Locf,
        Self::LastFlagged,
        Self::CounterRate,
        Self::EwmaScore,
        Self::MadScore,
    ];

    /// Returns whether the first operand and the result can have any type.
    fn is_generic(self) -> bool {
        matches!(self, Self::Locf | Self::LastFlagged)
    }

    /// Returns the operands of each row.
    pub(crate) fn operands(self, arrays: &[ArrayRef]) -> crate::Result<Vec<Vec<Datum>>> {
        let mut rows = vec![Vec::new(); arrays[0].len()];
        for (index, array) in arrays.iter().enumerate() {
            let values = if index == 0 && self.is_generic() {
                Datum::rows(array)?
            } else {
                Datum::numbers(array)?
            };
            for (row, value) in rows.iter_mut().zip(values) {
                row.push(value);
            }
        }
        Ok(rows)
    }

    /// Returns the result for a row, and updates `state`, which is empty before a partition's first
    /// row.
    pub(crate) fn step(self, state: &mut Vec<Datum>, operands: &[Datum]) -> Result<Datum> {
        Ok(match (self, operands) {
            (Self::Locf, [Null]) | (Self::LastFlagged, [_, Int(0)]) => {
                state.first().cloned().unwrap_or(Null)
            }
            (Self::Locf | Self::LastFlagged, [value, ..]) => {
                *state = vec![value.clone()];
                value.clone()
            }
            // Ignore NaN and the infinities, which would spoil all later results.
            (_, [Float(value), _]) if !value.is_finite() => Null,
            (Self::CounterRate, &[Float(value), Int(time)]) => counter_rate(state, value, time),
            (Self::EwmaScore, &[Float(value), Float(alpha)]) => {
                scores::ewma_score(state, value, alpha)?
            }
            (Self::MadScore, &[Float(value), Int(count)]) => {
                scores::mad_score(state, value, count)?
            }
            _ => Null,
        })
    }

    fn result_type(self, operand: &DataType) -> DataType {
        if self.is_generic() {
            operand.clone()
        } else {
            DataType::Float64
        }
    }
}

/// Returns the increase per second since the value and the time in `state`.
fn counter_rate(state: &mut Vec<Datum>, value: f64, time_us: i64) -> Datum {
    let previous = std::mem::replace(state, vec![Float(value), Int(time_us)]);
    let [Float(previous_value), Int(previous_time_us)] = previous[..] else {
        return Null;
    };
    if time_us <= previous_time_us {
        return Null;
    }

    let was_reset = value < previous_value;
    let increase = if was_reset {
        value
    } else {
        value - previous_value
    };
    Float(increase * MICROS_PER_SECOND / time_us.abs_diff(previous_time_us) as f64)
}

impl WindowUDFImpl for Fold {
    fn name(&self) -> &str {
        match self {
            Self::Locf => "locf",
            Self::LastFlagged => "#last_flagged",
            Self::CounterRate => "counter_rate",
            Self::EwmaScore => "ewma_score",
            Self::MadScore => "mad_score",
        }
    }

    fn signature(&self) -> &Signature {
        static SIGNATURE: LazyLock<Signature> =
            LazyLock::new(|| Signature::user_defined(Volatility::Immutable));
        &SIGNATURE
    }

    fn coerce_types(&self, types: &[DataType]) -> Result<Vec<DataType>> {
        use DataType::{Float64, Int64};
        Ok(match (self, types) {
            (Self::Locf, [_]) | (Self::LastFlagged, [_, Int64]) => types.to_vec(),
            (Self::CounterRate, [_, time]) if !time.is_numeric() => vec![Float64, timestamp_type()],
            (Self::EwmaScore, [_, _]) => vec![Float64, Float64],
            (Self::MadScore, [_, _]) => vec![Float64, Int64],
            _ => {
                return plan_err!(
                    "expected locf(value), counter_rate(value, timestamp), ewma_score(value, \
                     alpha) or mad_score(value, count)"
                );
            }
        })
    }

    fn partition_evaluator(
        &self,
        _: PartitionEvaluatorArgs,
    ) -> Result<Box<dyn PartitionEvaluator>> {
        Ok(Box::new(*self))
    }

    fn field(&self, call: WindowUDFFieldArgs) -> Result<FieldRef> {
        let operand = call.input_fields().first();
        let operand_type = operand.map_or(&DataType::Null, |field| field.data_type());
        Ok(Field::new(call.name(), self.result_type(operand_type), true).into())
    }
}

impl PartitionEvaluator for Fold {
    fn evaluate_all(&mut self, arrays: &[ArrayRef], _: usize) -> Result<ArrayRef> {
        let failed = |error| exec_datafusion_err!("{error}");

        let mut state = Vec::new();
        let mut results = Vec::new();
        for operands in self.operands(arrays).map_err(failed)? {
            results.push(self.step(&mut state, &operands)?);
        }
        Datum::to_array(&results, &self.result_type(arrays[0].data_type())).map_err(failed)
    }
}

//! Window functions that pass a state from each row to the next.

use std::sync::LazyLock;

use datafusion::arrow::array::ArrayRef;
use datafusion::arrow::datatypes::{DataType, Field, FieldRef};
use datafusion::common::{Result, exec_datafusion_err, exec_err, plan_err};
use datafusion::logical_expr::function::{PartitionEvaluatorArgs, WindowUDFFieldArgs};
use datafusion::logical_expr::{PartitionEvaluator, Signature, Volatility, WindowUDFImpl};

use super::timestamp_type;
use crate::encoding::Datum::{self, Float, Int, Null};

/// The values that a score needs before it is not null.
const WARM_UP_VALUES: i64 = 5;
const MAD_VALUES_MAX: i64 = 1000;
/// The standard deviation of a normal distribution over its median absolute deviation.
const MAD_TO_SIGMA: f64 = 1.4826;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Fold {
    /// `(value)`: that of the previous row. Batch queries use DataFusion's.
    Lag,
    /// `(value)`: the last one that is not null.
    Locf,
    /// See [`super::last_flagged`].
    LastFlagged,
    /// `(time, gap)`: the time of the session's first row in the window's order.
    SessionBound,
    /// `(value, time)`: the increase per second. A decrease is a reset to zero, as in Prometheus.
    CounterRate,
    /// `(value, alpha)`: the distance from the exponentially weighted mean, in standard deviations
    /// (Finch, 2009).
    EwmaScore,
    /// `(value, count)`: the modified z-score among the previous values (Iglewicz and Hoaglin,
    /// 1993).
    MadScore,
}

fn score(distance: f64, spread: f64) -> Datum {
    Float(if distance == 0.0 {
        0.0
    } else {
        distance / spread
    })
}

fn median(values: impl Iterator<Item = f64>) -> f64 {
    let mut values = Vec::from_iter(values);
    values.sort_by(f64::total_cmp);
    values[(values.len() - 1) / 2].midpoint(values[values.len() / 2])
}

fn ewma_score(state: &mut Vec<Datum>, value: f64, alpha: f64) -> Result<Datum> {
    if !(alpha > 0.0 && alpha < 1.0) {
        return exec_err!("in ewma_score(value, alpha), alpha must be between 0 and 1");
    }
    let (count, mean, variance) = match state[..] {
        [Int(count), Float(mean), Float(variance)] => (count, mean, variance),
        _ => (0, value, 0.0),
    };
    // The first values get equal weights, or the variance would start far too low.
    let distance = value - mean;
    let weight = alpha.max(1.0 / (count + 1) as f64);
    let is_counted = count < WARM_UP_VALUES || weight > alpha;
    *state = vec![
        Int(count + i64::from(is_counted)),
        Float(mean + weight * distance),
        Float((1.0 - weight) * (variance + weight * distance * distance)),
    ];
    Ok(if count < WARM_UP_VALUES {
        Null
    } else {
        score(distance, variance.sqrt())
    })
}

fn mad_score(state: &mut Vec<Datum>, value: f64, count: i64) -> Result<Datum> {
    if !(WARM_UP_VALUES..=MAD_VALUES_MAX).contains(&count) {
        return exec_err!(
            "in mad_score(value, count), count must be from {WARM_UP_VALUES} to {MAD_VALUES_MAX}"
        );
    }
    let result = (state.len() as i64 >= WARM_UP_VALUES).then(|| {
        let earlier = state.iter().filter_map(Datum::as_float);
        let centre = median(earlier.clone());
        score(
            value - centre,
            MAD_TO_SIGMA * median(earlier.map(|value| (value - centre).abs())),
        )
    });
    state.push(Float(value));
    state.drain(..state.len().saturating_sub(count as usize));
    Ok(result.unwrap_or(Null))
}

impl Fold {
    pub(crate) const ALL: [Self; 7] = [
        Self::Lag,
        Self::Locf,
        Self::LastFlagged,
        Self::SessionBound,
        Self::CounterRate,
        Self::EwmaScore,
        Self::MadScore,
    ];

    /// Returns whether the first operand and the result can have any type.
    fn is_generic(self) -> bool {
        matches!(self, Self::Lag | Self::Locf | Self::LastFlagged)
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
            rows.iter_mut()
                .zip(values)
                .for_each(|(row, value)| row.push(value));
        }
        Ok(rows)
    }

    /// Returns the result for a row. `state` is empty before a partition's first.
    pub(crate) fn step(self, state: &mut Vec<Datum>, operands: &[Datum]) -> Result<Datum> {
        Ok(match (self, operands) {
            (Self::Lag, _) => std::mem::replace(state, operands.to_vec())
                .pop()
                .unwrap_or(Null),
            (Self::Locf, [Null]) | (Self::LastFlagged, [_, Int(0)]) => {
                state.first().cloned().unwrap_or(Null)
            }
            (Self::Locf | Self::LastFlagged, [value, ..]) => {
                *state = vec![value.clone()];
                value.clone()
            }
            (Self::SessionBound, &[Int(time), Int(gap)]) => {
                let first = match state[..] {
                    [Int(first), Int(last)] if time.abs_diff(last) <= gap.unsigned_abs() => first,
                    _ => time,
                };
                *state = vec![Int(first), Int(time)];
                Int(first)
            }
            // It would spoil all later results.
            (_, [Float(value), _]) if !value.is_finite() => Null,
            (Self::CounterRate, &[Float(value), Int(time)]) => {
                match std::mem::replace(state, operands.to_vec())[..] {
                    [Float(last), Int(since)] if since < time => Float(
                        if value < last { value } else { value - last } * 1e6
                            / time.abs_diff(since) as f64,
                    ),
                    _ => Null,
                }
            }
            (Self::EwmaScore, &[Float(value), Float(alpha)]) => ewma_score(state, value, alpha)?,
            (Self::MadScore, &[Float(value), Int(count)]) => mad_score(state, value, count)?,
            _ => Null,
        })
    }

    fn result_type(self, operand: &DataType) -> DataType {
        match self {
            _ if self.is_generic() => operand.clone(),
            Self::SessionBound => timestamp_type(),
            _ => DataType::Float64,
        }
    }
}

impl WindowUDFImpl for Fold {
    fn name(&self) -> &str {
        match self {
            Self::Lag => "lag",
            Self::Locf => "locf",
            Self::LastFlagged => "#last_flagged",
            Self::SessionBound => "#session_bound",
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
            (Self::Lag | Self::Locf, [_]) | (Self::LastFlagged, [_, Int64]) => types.to_vec(),
            (Self::SessionBound, [_, _]) => vec![timestamp_type(), Int64],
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
        let operand = call
            .input_fields()
            .first()
            .map_or(&DataType::Null, |field| field.data_type());
        Ok(Field::new(call.name(), self.result_type(operand), true).into())
    }
}

impl PartitionEvaluator for Fold {
    fn evaluate_all(&mut self, arrays: &[ArrayRef], _: usize) -> Result<ArrayRef> {
        let mut state = Vec::new();
        let failed = |error| exec_datafusion_err!("{error}");
        let results: Vec<_> = self
            .operands(arrays)
            .map_err(failed)?
            .iter()
            .map(|row| self.step(&mut state, row))
            .collect::<Result<_>>()?;
        Datum::to_array(&results, &self.result_type(arrays[0].data_type())).map_err(failed)
    }
}

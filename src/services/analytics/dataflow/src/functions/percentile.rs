//! Exact percentiles, with PostgreSQL's definitions (manual, section 9.21).
//!
//! The SQL dialect turns `percentile_disc(0.9) WITHIN GROUP (ORDER BY x DESC)` into the call
//! `percentile_disc(x, 0.9, true)`, and likewise for `percentile_cont`. Batch queries use the
//! accumulator here, which sorts its values. Views keep the values sorted in their state. Both find
//! the result with [`Percentile::ranks`], so they agree to the last bit.

use std::collections::VecDeque;
use std::sync::{Arc, LazyLock};

use datafusion::arrow::array::{Array, ArrayRef, AsArray as _, new_empty_array};
use datafusion::arrow::compute::{concat, filter, is_not_null, sort};
use datafusion::arrow::datatypes::{DataType, Field, FieldRef, Float64Type, i256};
use datafusion::common::utils::SingleRowListArrayBuilder;
use datafusion::common::{Result, ScalarValue, exec_err, plan_err};
use datafusion::logical_expr::function::{AccumulatorArgs, StateFieldsArgs};
use datafusion::logical_expr::{
    Accumulator, AggregateUDF, AggregateUDFImpl, Signature, Volatility,
};
use datafusion::physical_expr::expressions::Literal;

use crate::encoding::Datum;

/// The memory of an array apart from its values.
const ARRAY_OVERHEAD_BYTES: usize = 160;

/// Returns `percentile_cont` and `percentile_disc`.
pub(super) fn all() -> [AggregateUDF; 2] {
    [
        AggregateUDF::from(PercentileKind::Continuous).with_aliases(["quantile_cont"]),
        AggregateUDF::from(PercentileKind::Discrete).with_aliases(["quantile_disc"]),
    ]
}

/// What a percentile is if its position falls between two values.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum PercentileKind {
    /// The linear interpolation between both values.
    Continuous,
    /// The later value.
    Discrete,
}

/// A percentile with its constant parameters.
#[derive(Clone, Copy)]
pub(crate) struct Percentile {
    kind: PercentileKind,
    fraction: f64,
    is_descending: bool,
}

/// The place of a percentile among values in ascending order, which are counted from 0.
pub(crate) struct Ranks {
    pub(crate) low: i64,
    pub(crate) high: i64,
    /// The distance from the low value, as a part of that to the high value.
    weight: f64,
}

impl Percentile {
    pub(crate) const MEDIAN: Self = Self {
        kind: PercentileKind::Continuous,
        fraction: 0.5,
        is_descending: false,
    };

    /// Fails if the fraction is not between 0 and 1.
    pub(crate) fn new(kind: PercentileKind, fraction: f64, is_descending: bool) -> Result<Self> {
        if !(0.0..=1.0).contains(&fraction) {
            return exec_err!("percentile value {fraction} is not between 0 and 1");
        }
        Ok(Self {
            kind,
            fraction,
            is_descending,
        })
    }

    pub(crate) fn interpolates(self) -> bool {
        self.kind == PercentileKind::Continuous
    }

    /// Returns the place of the percentile among `count` values, of which there is at least one.
    pub(crate) fn ranks(self, count: i64) -> Ranks {
        let last = (count - 1) as f64;
        let mut position = match self.kind {
            PercentileKind::Continuous => self.fraction * last,
            PercentileKind::Discrete => ((self.fraction * count as f64).ceil() - 1.0).max(0.0),
        };
        if self.is_descending {
            position = last - position;
        }

        Ranks {
            low: position as i64,
            high: position.ceil() as i64,
            weight: position.fract(),
        }
    }
}

impl Ranks {
    /// Interpolates between the numbers at the two ranks. Only a median has exact numbers, and it
    /// is rounded towards zero to their scale, as in DataFusion.
    pub(crate) fn interpolate(&self, low: &Datum, high: &Datum) -> Datum {
        if let (Some(low), Some(high)) = (low.as_float(), high.as_float()) {
            return Datum::Float(self.interpolate_floats(low, high));
        }
        match (low.as_exact(), high.as_exact()) {
            (Some(low), Some(high)) => Datum::decimal(low.wrapping_add(high) / i256::from(2)),
            _ => Datum::Null,
        }
    }

    fn interpolate_floats(&self, low: f64, high: f64) -> f64 {
        // The difference of two equal infinities would be NaN.
        if self.low == self.high || low == high {
            low
        } else if self.weight == 0.5 {
            low.midpoint(high)
        } else {
            low + self.weight * (high - low)
        }
    }
}

impl AggregateUDFImpl for PercentileKind {
    fn name(&self) -> &str {
        match self {
            Self::Continuous => "percentile_cont",
            Self::Discrete => "percentile_disc",
        }
    }

    fn signature(&self) -> &Signature {
        static SIGNATURE: LazyLock<Signature> =
            LazyLock::new(|| Signature::user_defined(Volatility::Immutable));
        &SIGNATURE
    }

    fn coerce_types(&self, types: &[DataType]) -> Result<Vec<DataType>> {
        let ([value, fraction] | [value, fraction, DataType::Boolean]) = types else {
            return plan_err!(
                "expected {}(fraction) WITHIN GROUP (ORDER BY value)",
                self.name()
            );
        };
        if fraction.is_nested() {
            return plan_err!("several fractions must be written as ARRAY[0.5, 0.9]");
        }

        let mut coerced = vec![
            self.return_type(std::slice::from_ref(value))?,
            DataType::Float64,
        ];
        coerced.extend_from_slice(&types[2..]);
        Ok(coerced)
    }

    fn return_type(&self, types: &[DataType]) -> Result<DataType> {
        Ok(match self {
            Self::Continuous => DataType::Float64,
            Self::Discrete => types[0].clone(),
        })
    }

    fn state_fields(&self, call: StateFieldsArgs) -> Result<Vec<FieldRef>> {
        let values = DataType::new_list(call.return_type().clone(), true);
        Ok(vec![
            Field::new(format!("{}[values]", call.name), values, true).into(),
            Field::new(format!("{}[fraction]", call.name), DataType::Float64, true).into(),
        ])
    }

    fn accumulator(&self, call: AccumulatorArgs) -> Result<Box<dyn Accumulator>> {
        if call.is_distinct || !call.order_bys.is_empty() {
            return plan_err!(
                "expected {}(fraction) WITHIN GROUP (ORDER BY value), without DISTINCT",
                self.name()
            );
        }

        let direction = call.exprs.get(2);
        let direction = direction.and_then(|expr| expr.downcast_ref::<Literal>());
        Ok(Box::new(CollectedValues {
            kind: *self,
            is_descending: direction.is_some_and(|flag| *flag.value() == ScalarValue::from(true)),
            data_type: call.return_type().clone(),
            fraction: None,
            chunks: VecDeque::new(),
            bytes: 0,
        }))
    }
}

/// The accumulator of a batch query, which holds all values of a group or a frame.
#[derive(Debug)]
struct CollectedValues {
    kind: PercentileKind,
    is_descending: bool,
    data_type: DataType,
    /// The fraction, which may differ between groups.
    fraction: Option<f64>,
    /// The values that are not null, oldest first.
    chunks: VecDeque<ArrayRef>,
    bytes: usize,
}

fn chunk_bytes(chunk: &ArrayRef) -> Result<usize> {
    Ok(ARRAY_OVERHEAD_BYTES + chunk.to_data().get_slice_memory_size()?)
}

impl CollectedValues {
    fn push(&mut self, values: &ArrayRef) -> Result<()> {
        let chunk = filter(values, &is_not_null(values)?)?;
        if !chunk.is_empty() {
            self.bytes += chunk_bytes(&chunk)?;
            self.chunks.push_back(chunk);
        }
        Ok(())
    }

    fn note_fractions(&mut self, fractions: &ArrayRef) -> Result<()> {
        for fraction in fractions.as_primitive::<Float64Type>().iter().flatten() {
            if *self.fraction.get_or_insert(fraction) != fraction && !fraction.is_nan() {
                return exec_err!("the fraction of a percentile must be the same in all its rows");
            }
        }
        Ok(())
    }

    fn values(&self) -> Result<ArrayRef> {
        if self.chunks.is_empty() {
            return Ok(new_empty_array(&self.data_type));
        }
        let chunks: Vec<&dyn Array> = self.chunks.iter().map(Arc::as_ref).collect();
        Ok(concat(&chunks)?)
    }
}

impl Accumulator for CollectedValues {
    fn update_batch(&mut self, columns: &[ArrayRef]) -> Result<()> {
        self.note_fractions(&columns[1])?;
        self.push(&columns[0])
    }

    /// Removes the oldest values, which have left a window frame.
    fn retract_batch(&mut self, columns: &[ArrayRef]) -> Result<()> {
        let mut remaining = columns[0].len() - columns[0].logical_null_count();
        while remaining > 0
            && let Some(oldest) = self.chunks.pop_front()
        {
            self.bytes -= chunk_bytes(&oldest)?;
            if oldest.len() > remaining {
                let rest = oldest.slice(remaining, oldest.len() - remaining);
                self.bytes += chunk_bytes(&rest)?;
                self.chunks.push_front(rest);
            }
            remaining = remaining.saturating_sub(oldest.len());
        }
        Ok(())
    }

    fn supports_retract_batch(&self) -> bool {
        true
    }

    fn evaluate(&mut self) -> Result<ScalarValue> {
        let values = sort(&self.values()?, None)?;
        let Some(fraction) = self.fraction.filter(|_| !values.is_empty()) else {
            return ScalarValue::try_from(&self.data_type);
        };

        let percentile = Percentile::new(self.kind, fraction, self.is_descending)?;
        let ranks = percentile.ranks(values.len() as i64);
        if !percentile.interpolates() {
            return ScalarValue::try_from_array(&values, ranks.low as usize);
        }

        let numbers = values.as_primitive::<Float64Type>();
        let low = numbers.value(ranks.low as usize);
        let high = numbers.value(ranks.high as usize);
        Ok(ranks.interpolate_floats(low, high).into())
    }

    fn size(&self) -> usize {
        size_of::<Self>() + self.bytes
    }

    fn state(&mut self) -> Result<Vec<ScalarValue>> {
        let values = SingleRowListArrayBuilder::new(self.values()?).build_list_scalar();
        Ok(vec![values, ScalarValue::Float64(self.fraction)])
    }

    fn merge_batch(&mut self, states: &[ArrayRef]) -> Result<()> {
        self.note_fractions(&states[1])?;
        for values in states[0].as_list::<i32>().iter().flatten() {
            self.push(&values)?;
        }
        Ok(())
    }
}

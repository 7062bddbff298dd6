//! The choice of how an aggregate function is maintained.

use datafusion::arrow::datatypes::{DataType, Schema, i256};
use datafusion::common::{ScalarValue, plan_datafusion_err};
use datafusion::physical_expr::PhysicalExprRef;
use datafusion::physical_expr::aggregate::LoweredAggregate;
use datafusion::physical_expr::expressions::Literal;

use crate::encoding::scale;
use crate::functions::percentile::{Percentile, PercentileKind};
use crate::{Result, RowCodec};

/// The starts of the names of the functions whose own state is smaller than their input.
const SUMMARIZING: [&str; 7] = ["approx_", "bit_", "corr", "covar", "crdt_", "regr_", "sum"];

/// The way in which a function is maintained.
pub(super) enum Strategy {
    Count,
    Sum,
    /// A sum divided by a count. The value is the factor between the decimal scales of the result
    /// and of the operand.
    Average(i256),
    /// A variance or a standard deviation, from the sums of the values and of their squares.
    Spread {
        is_sample: bool,
        is_deviation: bool,
    },
    /// The operand of the first row in some order, as for `min`, `max` and `last_value`.
    First,
    /// A value at a rank among the sorted operands.
    Percentile(Percentile),
    /// DataFusion's accumulator, with its state in this format. It cannot delete.
    Merge(RowCodec),
    /// DataFusion's accumulator, over all values of the group at each change.
    Recompute,
}

impl Strategy {
    /// Chooses the cheapest strategy for a call, whose first operand has the type `operand`.
    pub(super) fn choose(
        call: &LoweredAggregate,
        operand: &DataType,
        is_append_only: bool,
    ) -> Result<Self> {
        let function = &call.aggregate;
        let name = function.fun().name();
        let is_summarizing = SUMMARIZING.iter().any(|prefix| name.starts_with(prefix));

        Ok(match name {
            "count" => Self::Count,
            "sum" if operand.is_numeric() => Self::Sum,
            "avg" if operand.is_numeric() => {
                let places = scale(function.field().data_type()) - scale(operand);
                Self::Average(i256::from(10).wrapping_pow(places.unsigned_abs().into()))
            }
            "var" | "var_pop" | "stddev" | "stddev_pop" if operand.is_floating() => Self::Spread {
                is_sample: !name.ends_with("_pop"),
                is_deviation: name.starts_with("stddev"),
            },
            "first_value" | "last_value" | "nth_value" if call.order_bys.is_empty() => {
                return Err(plan_datafusion_err!(
                    "in a view, {name} needs an order, as in {name}(price ORDER BY _timestamp)"
                )
                .into());
            }
            "min" | "max" | "bool_and" | "bool_or" | "first_value" | "last_value" => Self::First,
            _ if function.is_distinct() => Self::Recompute,
            _ if is_append_only && is_summarizing => {
                Self::Merge(RowCodec::new(&Schema::new(function.state_fields()?))?)
            }
            _ => percentile(call)?.map_or(Self::Recompute, Self::Percentile),
        })
    }
}

fn constant(expr: Option<&PhysicalExprRef>) -> Option<&ScalarValue> {
    Some(expr?.downcast_ref::<Literal>()?.value())
}

/// Recognizes a percentile with a constant fraction. An approximate percentile gets here only if
/// its rows can be deleted. A sketch cannot forget a value, so the result is then exact.
fn percentile(call: &LoweredAggregate) -> Result<Option<Percentile>> {
    let kind = match call.aggregate.fun().name() {
        "median" | "approx_median" => return Ok(Some(Percentile::MEDIAN)),
        "percentile_cont" | "approx_percentile_cont" => PercentileKind::Continuous,
        "percentile_disc" => PercentileKind::Discrete,
        _ => return Ok(None),
    };

    let operands = call.aggregate.expressions();
    let Some(ScalarValue::Float64(Some(fraction))) = constant(operands.get(1)) else {
        return Ok(None);
    };
    let is_descending = constant(operands.get(2)) == Some(&ScalarValue::Boolean(Some(true)))
        || call.order_bys.iter().any(|key| key.options.descending);
    Ok(Some(Percentile::new(kind, *fraction, is_descending)?))
}

//! The SQL functions for streams. Batch queries have them too, with the same results.

mod crdt;
pub(crate) mod fold;
pub(crate) mod percentile;
mod scores;
pub(crate) mod sessions;
pub(crate) mod windows;

use datafusion::arrow::datatypes::{DataType, TimeUnit};
use datafusion::common::Result;
use datafusion::common::ScalarValue::{Float64, Int64};
use datafusion::logical_expr::{Expr, WindowUDF};
use datafusion::prelude::SessionContext;

use self::fold::Fold;
use crate::encoding::Datum;

fn timestamp_type() -> DataType {
    DataType::Timestamp(TimeUnit::Microsecond, Some("+00:00".into()))
}

/// Adds all functions to a session. Those whose names start with `#` are for rewritten queries.
pub fn register(context: &SessionContext) {
    for function in windows::all() {
        context.register_udf(function);
    }
    for function in sessions::all() {
        context.register_udwf(function);
    }
    for function in crdt::all().into_iter().chain(percentile::all()) {
        context.register_udaf(function);
    }
    for fold in Fold::ALL {
        context.register_udwf(fold.into());
    }
}

/// Returns the window function `(value, flag)`: the value in the last row whose flag is 1.
#[must_use]
pub fn last_flagged() -> WindowUDF {
    Fold::LastFlagged.into()
}

/// Checks the constant parameters of a call of one of these functions, which would otherwise fail
/// for every row.
///
/// # Errors
/// A parameter is out of range.
pub fn check_constant_operands(expr: &Expr) -> Result<()> {
    let (name, operands) = match expr {
        Expr::ScalarFunction(call) => (call.name(), &call.args),
        Expr::WindowFunction(call) => (call.fun.name(), &call.params.args),
        _ => return Ok(()),
    };
    let try_fold = |fold: Fold, parameter| {
        fold.step(&mut Vec::new(), &[Datum::Float(0.0), parameter])
            .map(drop)
    };
    match (
        name,
        &Vec::from_iter(operands.iter().map(Expr::as_literal))[..],
    ) {
        (windows::STARTS, [_, Some(Int64(Some(slide))), Some(Int64(Some(size)))]) => {
            windows::hopping_starts([0, *slide, *size]).map(drop)
        }
        ("ewma_score", [_, Some(Float64(Some(alpha)))]) => {
            try_fold(Fold::EwmaScore, Datum::Float(*alpha))
        }
        ("mad_score", [_, Some(Int64(Some(count)))]) => {
            try_fold(Fold::MadScore, Datum::Int(*count))
        }
        _ => Ok(()),
    }
}

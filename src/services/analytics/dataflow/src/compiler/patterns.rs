//! Recognition of the expressions that bound an operator's state.

use datafusion::arrow::datatypes::DataType;
use datafusion::common::tree_node::{Transformed, TreeNode as _};
use datafusion::common::{DFSchema, ScalarValue};
use datafusion::logical_expr::utils::split_conjunction;
use datafusion::logical_expr::{BinaryExpr, Expr, ExprSchemable as _, Operator, Projection};

use crate::functions::windows;
use crate::operators::aggregate::WindowBound;

pub(super) fn unaliased(expr: &Expr) -> &Expr {
    match expr {
        Expr::Alias(alias) => unaliased(&alias.expr),
        other => other,
    }
}

/// Returns the position of the column that an expression consists of.
pub(super) fn column(expr: &Expr, schema: &DFSchema) -> Option<usize> {
    schema.maybe_index_of_column(unaliased(expr).try_as_col()?)
}

/// Expresses a predicate on a projection's output in terms of its input.
pub(super) fn inline(predicate: &Expr, projection: &Projection) -> crate::Result<Expr> {
    let inlined = predicate.clone().transform_up(|expr| {
        Ok(
            match expr
                .try_as_col()
                .and_then(|column| projection.schema.maybe_index_of_column(column))
            {
                Some(index) => Transformed::yes(unaliased(&projection.expr[index]).clone()),
                None => Transformed::no(expr),
            },
        )
    })?;
    Ok(inlined.data)
}

fn integer(expr: &Expr) -> Option<i64> {
    unaliased(expr)
        .as_literal()?
        .cast_to(&DataType::Int64)
        .ok()?
        .try_into()
        .ok()
}

pub(super) fn is_timestamp(expr: &Expr, schema: &DFSchema) -> bool {
    matches!(expr.get_type(schema), Ok(DataType::Timestamp(..)))
}

/// Returns the bound of a fixed-size window that an expression computes.
pub(super) fn window_bound(expr: &Expr) -> Option<WindowBound> {
    match unaliased(expr) {
        Expr::ScalarFunction(call)
            if [windows::START, windows::STARTS, windows::END].contains(&call.name()) =>
        {
            Some(WindowBound {
                size_us: integer(call.args.last()?)?,
                is_end: call.name() == windows::END,
            })
        }
        _ => None,
    }
}

/// Returns each pair `(a, b)` for which a conjunct implies `a <= b`.
fn inequalities(predicate: &Expr) -> impl Iterator<Item = (&Expr, &Expr)> {
    split_conjunction(predicate)
        .into_iter()
        .flat_map(|condition| match condition {
            Expr::BinaryExpr(BinaryExpr { left, op, right }) => match op {
                Operator::Lt | Operator::LtEq => vec![(&**left, &**right)],
                Operator::Gt | Operator::GtEq => vec![(&**right, &**left)],
                Operator::Eq => vec![(&**left, &**right), (&**right, &**left)],
                _ => Vec::new(),
            },
            _ => Vec::new(),
        })
}

/// Returns the greatest value that `predicate` allows in an integer column.
pub(super) fn upper_bound(predicate: &Expr, schema: &DFSchema, position: usize) -> Option<usize> {
    let is_column = |expr: &Expr| {
        let converted = match expr {
            Expr::Cast(cast) if cast.field.data_type().is_numeric() => &*cast.expr,
            Expr::ScalarFunction(call) if call.name() == "#coerce" => &call.args[0],
            other => other,
        };
        column(converted, schema) == Some(position)
    };
    inequalities(predicate)
        .filter(|(lower, _)| is_column(lower))
        .filter_map(|(_, upper)| Some(integer(upper)?.max(0) as usize))
        .min()
}

/// Splits `time + interval` or `time - interval` into the time and microseconds.
fn shifted(expr: &Expr) -> (&Expr, i64) {
    const DAY_US: i64 = 86_400_000_000;
    if let Expr::ScalarFunction(call) = expr
        && let (
            sign @ ("+" | "-"),
            [
                time,
                Expr::Literal(ScalarValue::IntervalMonthDayNano(Some(interval)), _),
            ],
        ) = (call.name(), &call.args[..])
        && interval.months == 0
        && let Ok(days) = i16::try_from(interval.days)
    {
        let micros = i64::from(days) * DAY_US + interval.nanoseconds / 1000;
        return (time, if sign == "+" { micros } else { -micros });
    }
    (expr, 0)
}

/// Returns a time of each side of a join, and the least and greatest value of right minus left that
/// `filter` allows.
pub(super) fn join_interval<'a>(
    filter: &'a Expr,
    sides: [&DFSchema; 2],
) -> Option<([&'a Expr; 2], i64, i64)> {
    let is_time_of = |expr: &Expr, side: &DFSchema| {
        expr.any_column_refs()
            && expr
                .column_refs()
                .iter()
                .all(|column| side.has_column(column))
            && is_timestamp(expr, side)
    };
    // Each says that `b - a` is at least the distance.
    let bounds = inequalities(filter).map(|(a, b)| (shifted(a), shifted(b)));
    let bounds = Vec::from_iter(bounds.map(|(a, b)| (a.0, b.0, a.1 - b.1)));
    bounds
        .iter()
        .filter(|bound| is_time_of(bound.0, sides[0]) && is_time_of(bound.1, sides[1]))
        .find_map(|&(left, right, low)| {
            let opposite = bounds
                .iter()
                .find(|bound| (bound.0, bound.1) == (right, left))?;
            Some(([left, right], low, -opposite.2))
        })
}

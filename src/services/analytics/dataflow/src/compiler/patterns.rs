//! Recognition of the expressions that bound an operator's state.

use datafusion::arrow::datatypes::DataType;
use datafusion::common::tree_node::{Transformed, TreeNode as _};
use datafusion::common::{DFSchema, ScalarValue};
use datafusion::logical_expr::utils::split_conjunction;
use datafusion::logical_expr::{BinaryExpr, Expr, ExprSchemable as _, Operator, Projection};

const DAY_US: i64 = 86_400_000_000;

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

/// Returns an expression for each column of a schema.
pub(super) fn columns(schema: &DFSchema) -> Vec<Expr> {
    schema.columns().into_iter().map(Expr::Column).collect()
}

/// Replaces each column of `schema` with its entry in `exprs`. Returns `None` if the expression has
/// any other column.
pub(super) fn substitute(expr: &Expr, schema: &DFSchema, exprs: &[Option<Expr>]) -> Option<Expr> {
    let mut is_complete = true;
    let substituted = expr.clone().transform_up(|part| {
        let Expr::Column(column) = &part else {
            return Ok(Transformed::no(part));
        };
        let index = schema.maybe_index_of_column(column);
        if let Some(Some(replacement)) = index.and_then(|index| exprs.get(index)) {
            return Ok(Transformed::yes(unaliased(replacement).clone()));
        }
        is_complete = false;
        Ok(Transformed::no(part))
    });
    is_complete.then_some(substituted.ok()?.data)
}

/// Expresses a predicate on a projection's output in terms of its input.
pub(super) fn inline(predicate: &Expr, projection: &Projection) -> Option<Expr> {
    let exprs = Vec::from_iter(projection.expr.iter().cloned().map(Some));
    substitute(predicate, &projection.schema, &exprs)
}

/// Returns the value of an integer constant.
pub(super) fn integer(expr: &Expr) -> Option<i64> {
    let constant = unaliased(expr).as_literal()?;
    constant.cast_to(&DataType::Int64).ok()?.try_into().ok()
}

pub(super) fn is_timestamp(expr: &Expr, schema: &DFSchema) -> bool {
    matches!(expr.get_type(schema), Ok(DataType::Timestamp(..)))
}

/// Returns each pair `(a, b)` for which a conjunct implies `a <= b`.
pub(super) fn inequalities(predicate: &Expr) -> impl Iterator<Item = (&Expr, &Expr)> {
    let mut pairs = Vec::new();
    for condition in split_conjunction(predicate) {
        let Expr::BinaryExpr(BinaryExpr { left, op, right }) = condition else {
            continue;
        };
        if matches!(op, Operator::Lt | Operator::LtEq | Operator::Eq) {
            pairs.push((&**left, &**right));
        }
        if matches!(op, Operator::Gt | Operator::GtEq | Operator::Eq) {
            pairs.push((&**right, &**left));
        }
    }
    pairs.into_iter()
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

/// Splits `time + interval` or `time - interval` into the time and microseconds. Any other
/// expression is returned as it is, with 0.
pub(super) fn shifted(expr: &Expr) -> (&Expr, i64) {
    // The SQL dialect has functions for these operators, and plain DataFusion has its own.
    let (time, amount, sign) = match expr {
        Expr::ScalarFunction(call) => match (call.name(), &call.args[..]) {
            ("+", [time, amount]) => (time, amount, 1),
            ("-", [time, amount]) => (time, amount, -1),
            _ => return (expr, 0),
        },
        Expr::BinaryExpr(BinaryExpr { left, op, right }) => match op {
            Operator::Plus => (&**left, &**right, 1),
            Operator::Minus => (&**left, &**right, -1),
            _ => return (expr, 0),
        },
        _ => return (expr, 0),
    };

    if let Expr::Literal(ScalarValue::IntervalMonthDayNano(Some(interval)), _) = amount
        && interval.months == 0
        && let Ok(days) = i16::try_from(interval.days)
    {
        let micros = i64::from(days) * DAY_US + interval.nanoseconds / 1000;
        return (time, sign * micros);
    }
    (expr, 0)
}

/// Names the columns on which some keys depend, for a message.
pub(super) fn describe(keys: &[Expr]) -> String {
    let mut names = Vec::new();
    for key in keys {
        let mut columns = Vec::from_iter(key.column_refs());
        columns.sort();
        for column in columns {
            if !names.contains(&column.name()) {
                names.push(column.name());
            }
        }
    }

    // The planner's own columns have names that would mean nothing to the user.
    let is_internal = |name: &&str| name.starts_with("__") || name.contains(['#', '(']);
    if names.is_empty() || names.iter().any(is_internal) {
        return "key".to_owned();
    }
    names.join(" and ")
}

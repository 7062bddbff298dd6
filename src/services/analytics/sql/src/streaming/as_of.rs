//! `a ASOF JOIN b MATCH_CONDITION (a.time >= b.time) ON a.key = b.key`: a left join with the last
//! right row that is not later.
//!
//! DataFusion cannot plan this join, so [`mark`] first disguises it as a left join, and [`replace`]
//! later replaces that join in the plan. A continuous query has an operator for it. A one-off query
//! sorts the rows of both sides together by key and time. A window function carries each right row
//! forward, and then only the left rows are kept:
//!
//! ```text
//!   side   time  left  right  carried
//!   right  1           x      x
//!   left   2     a            x        =>  (a, x)
//!   right  3           y      y
//!   left   3     b            y        =>  (b, y)
//! ```
//!
//! The generated columns have names that start with `#`, which keeps them apart from the user's.

use std::sync::Arc;

use datafusion::common::{DFSchema, Result, ScalarValue, plan_err};
use datafusion::logical_expr::{
    Expr, ExprFunctionExt as _, ExprSchemable as _, Join, LogicalPlan, LogicalPlanBuilder,
    Operator, ident, lit,
};
use datafusion::sql::sqlparser::ast::{self, JoinConstraint, JoinOperator};
use tailwater_dataflow::functions::last_flagged;
use tailwater_dataflow::{AsOfTimes, TemporalJoin, Version};

use super::Execution;
use super::temporal_joins::Comparison;
use crate::dialect::template;
use crate::error::{ErrorKind, QueryResult};

/// The tag of an as-of join's condition in a plan.
pub(super) const TAG: &str = "as of";
const USAGE: &str = "expected `x ASOF JOIN y MATCH_CONDITION (x.time >= y.time) ON x.key = y.key`, \
                     with only equalities after ON";
const IS_RIGHT: &str = "#is_right";

/// A side of the join. Its number is the value of the column [`IS_RIGHT`].
#[derive(Clone, Copy, PartialEq)]
enum Side {
    Left = 0,
    Right = 1,
}

/// Replaces an as-of join in the syntax tree with `LEFT JOIN ... ON "#opaque"(condition, 'as of')
/// AND keys`.
pub(super) fn mark(join: &mut ast::Join) -> QueryResult<()> {
    let JoinOperator::AsOf {
        match_condition,
        constraint,
    } = &join.join_operator
    else {
        return Ok(());
    };
    join.join_operator = JoinOperator::Left(JoinConstraint::On(match constraint {
        JoinConstraint::On(keys) => template(
            r##""#opaque"($1, 'as of') AND ($2)"##,
            [match_condition, keys],
        ),
        JoinConstraint::None => template(r##""#opaque"($1, 'as of')"##, [match_condition]),
        _ => return Err(ErrorKind::Syntax.error(USAGE)),
    }));
    Ok(())
}

/// Splits a condition into an operand from each side. Its operator, read from left to right, must
/// be one of `allowed`.
fn split(condition: &Expr, join: &Join, allowed: &[Operator]) -> Result<Comparison> {
    match Comparison::between_sides(condition, join)? {
        Some(comparison) if allowed.contains(&comparison.operator) => Ok(comparison),
        _ => plan_err!("{USAGE}"),
    }
}

/// Returns the name of the column for a comparison's operands. Comparison 0 is of the times, and
/// the others are of the keys.
fn operand_name(index: usize) -> String {
    format!("#operand{index}")
}

/// Returns the name that a column of one side has in the union of both sides.
fn column_name(side: Side, index: usize) -> String {
    format!("#column{}_{index}", side as usize)
}

/// Returns the name of the column that carries a column of the right side forward.
fn carried_name(index: usize) -> String {
    format!("#column2_{index}")
}

/// Returns one side's rows in the shape that both sides need for their union: the operands of the
/// comparisons, [`IS_RIGHT`], the left columns and the right columns. The other side's columns are
/// null.
fn padded(join: &Join, side: Side, comparisons: &[Comparison]) -> Result<LogicalPlanBuilder> {
    let mut exprs = Vec::new();
    for (index, comparison) in comparisons.iter().enumerate() {
        let operand = if side == Side::Left {
            &comparison.left
        } else {
            &comparison.right
        };
        exprs.push(operand.clone().alias(operand_name(index)));
    }
    exprs.push(lit(side as i64).alias(IS_RIGHT));

    for (origin, input) in [(Side::Left, &join.left), (Side::Right, &join.right)] {
        for (index, (qualifier, field)) in input.schema().iter().enumerate() {
            let value = if origin == side {
                Expr::from((qualifier, field))
            } else {
                lit(ScalarValue::try_from(field.data_type())?)
            };
            exprs.push(value.alias(column_name(origin, index)));
        }
    }

    let input = if side == Side::Left {
        &join.left
    } else {
        &join.right
    };
    LogicalPlanBuilder::from(Arc::clone(input)).project(exprs)
}

/// Returns, for each column of the right side, the window function that carries it forward.
fn carried_columns(right: &DFSchema, comparisons: &[Comparison]) -> Result<Vec<Expr>> {
    // Left rows without a time form partitions of their own, so they match nothing.
    let time = ident(operand_name(0));
    let mut partition = Vec::from_iter((1..comparisons.len()).map(operand_name).map(ident));
    partition.push(time.clone().is_null());

    // Sort by time, and then by side. With `>=`, a right row matches a left row of the same time,
    // so it comes first. With `>`, it comes last. The arguments of `sort` are `ascending` and
    // `nulls_first`.
    let is_strict = comparisons[0].operator == Operator::Gt;
    let mut order = vec![time.sort(true, true), ident(IS_RIGHT).sort(is_strict, true)];

    // Of several right rows with the same time, the last record wins.
    if let Some(index) = right.index_of_column_by_name(None, tailwater_table::OFFSET) {
        order.push(ident(column_name(Side::Right, index)).sort(true, true));
    }

    // `last_flagged(value, flag)` returns the value of the latest row so far whose flag is set,
    // which here is the latest right row.
    let mut columns = Vec::new();
    for index in 0..right.fields().len() {
        let call = last_flagged().call(vec![
            ident(column_name(Side::Right, index)),
            ident(IS_RIGHT),
        ]);
        let window = call
            .partition_by(partition.clone())
            .order_by(order.clone())
            .build()?;
        columns.push(window.alias(carried_name(index)));
    }
    Ok(columns)
}

/// Builds the plan that replaces a marked join.
pub(super) fn replace(
    join: &Join,
    condition: &Expr,
    keys: &[&Expr],
    execution: Execution,
) -> Result<LogicalPlan> {
    let times = split(condition, join, &[Operator::Gt, Operator::GtEq])?;
    if times.left.get_type(join.left.schema())?.is_string() {
        return plan_err!("the times in MATCH_CONDITION are text; cast them to timestamptz");
    }
    let mut comparisons = vec![times];
    for key in keys {
        comparisons.push(split(key, join, &[Operator::Eq])?);
    }

    match execution {
        Execution::Batch => sorted_union(join, &comparisons),
        Execution::Continuous => Ok(temporal_join(join, comparisons)),
    }
}

/// Builds the plan for a continuous query.
fn temporal_join(join: &Join, mut comparisons: Vec<Comparison>) -> LogicalPlan {
    let times = comparisons.remove(0);
    let right = join.right.schema();
    let offset = right.index_of_column_by_name(None, tailwater_table::OFFSET);
    let version = Version::AsOf(Box::new(AsOfTimes {
        left: times.left,
        right: times.right,
        is_strict: times.operator == Operator::Gt,
        tie_breaker: offset.map(|index| right.qualified_field(index).into()),
    }));

    let keys = comparisons.into_iter().map(|key| (key.left, key.right));
    let join = Join {
        on: keys.collect(),
        filter: None,
        ..join.clone()
    };
    TemporalJoin::plan(join, version)
}

/// Builds the plan for a one-off query.
fn sorted_union(join: &Join, comparisons: &[Comparison]) -> Result<LogicalPlan> {
    // A right row whose time or key is null matches nothing.
    let can_match = (0..comparisons.len())
        .map(|index| ident(operand_name(index)).is_not_null())
        .fold(lit(true), Expr::and);
    let left_rows = padded(join, Side::Left, comparisons)?;
    let right_rows = padded(join, Side::Right, comparisons)?
        .filter(can_match)?
        .build()?;

    // Give the left columns and the carried columns the names that the join's columns had.
    let mut outputs = Vec::new();
    for (index, column) in join.left.schema().columns().into_iter().enumerate() {
        outputs.push(
            ident(column_name(Side::Left, index)).alias_qualified(column.relation, column.name),
        );
    }
    for (index, column) in join.right.schema().columns().into_iter().enumerate() {
        outputs.push(ident(carried_name(index)).alias_qualified(column.relation, column.name));
    }

    left_rows
        .union(right_rows)?
        .window(carried_columns(join.right.schema(), comparisons)?)?
        .filter(ident(IS_RIGHT).eq(lit(Side::Left as i64)))?
        .project(outputs)?
        .build()
}

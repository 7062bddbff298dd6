//! `a ASOF JOIN b MATCH_CONDITION (a.time >= b.time) ON a.key = b.key`: a left join with the last row that is not later.
//!
//! The rows of both sides are sorted together by key and time, and a window function carries each right row forward.

use std::sync::Arc;

use datafusion::common::tree_node::Transformed;
use datafusion::common::{DFSchema, Result, ScalarValue, plan_datafusion_err, plan_err};
use datafusion::logical_expr::type_coercion::binary::comparison_coercion;
use datafusion::logical_expr::utils::{find_valid_equijoin_key_pair, split_conjunction};
use datafusion::logical_expr::{
    BinaryExpr, Expr, ExprFunctionExt as _, ExprSchemable as _, Join, LogicalPlan,
    LogicalPlanBuilder, Operator, ident, lit,
};
use datafusion::sql::sqlparser::ast::{self, JoinConstraint, JoinOperator};
use tailwater_dataflow::functions::last_flagged;

use crate::dialect::template;
use crate::error::{ErrorKind, QueryResult};

const USAGE: &str = "expected a ASOF JOIN b MATCH_CONDITION (a.time >= b.time) ON a.key = b.key, with only equalities after ON";
const IS_RIGHT: &str = "#is_right";

/// Replaces an as-of join with a left join that [`replace_marked`] recognizes.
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

/// Replaces the marked joins of a plan whose comparisons have been coerced.
pub(crate) fn replace_marked(plan: LogicalPlan) -> Result<LogicalPlan> {
    let replaced = plan.transform_up_with_subqueries(|node| {
        if let LogicalPlan::Join(
            join @ Join {
                filter: Some(filter),
                ..
            },
        ) = &node
            && let [Expr::ScalarFunction(marker), keys @ ..] = &split_conjunction(filter)[..]
            && let ("#opaque", [condition, tag]) = (marker.name(), &marker.args[..])
            && *tag == lit("as of")
        {
            return replace(join, condition, keys).map(Transformed::yes);
        }
        Ok(Transformed::no(node))
    })?;
    Ok(replaced.data)
}

/// Returns the operands of a comparison from the left and the right side, with one type, and the operator between them.
fn split(
    comparison: &Expr,
    sides: [&DFSchema; 2],
    allowed: &[Operator],
) -> Result<([Expr; 2], Operator)> {
    let usage = || plan_datafusion_err!("{USAGE}");
    let Expr::BinaryExpr(BinaryExpr {
        left: first,
        op,
        right: second,
    }) = comparison
    else {
        return Err(usage());
    };
    let (left, right) =
        find_valid_equijoin_key_pair(first, second, sides[0], sides[1])?.ok_or_else(usage)?;
    let op = if left == **first {
        Some(*op)
    } else {
        op.swap()
    };
    let common = comparison_coercion(&left.get_type(sides[0])?, &right.get_type(sides[1])?)
        .ok_or_else(usage)?;
    Ok((
        [
            left.cast_to(&common, sides[0])?,
            right.cast_to(&common, sides[1])?,
        ],
        op.filter(|it| allowed.contains(it)).ok_or_else(usage)?,
    ))
}

fn replace(join: &Join, condition: &Expr, keys: &[&Expr]) -> Result<LogicalPlan> {
    let inputs = [&join.left, &join.right];
    let sides = [&**join.left.schema(), &**join.right.schema()];
    let (times, operator) = split(condition, sides, &[Operator::Gt, Operator::GtEq])?;
    if times[0].get_type(sides[0])?.is_string() {
        return plan_err!("the times in MATCH_CONDITION are text; cast them to timestamptz");
    }
    let compared: Vec<_> = [Ok(times)]
        .into_iter()
        .chain(
            keys.iter()
                .map(|it| Ok(split(it, sides, &[Operator::Eq])?.0)),
        )
        .collect::<Result<_>>()?;
    let operand = |index: usize| format!("#operand{index}");
    let column = |side: usize, index: usize| format!("#column{side}_{index}");
    let padded = |side: usize| {
        let mut exprs = Vec::from_iter(
            compared
                .iter()
                .zip(0..)
                .map(|(pair, index)| pair[side].clone().alias(operand(index))),
        );
        exprs.push(lit(side as i64).alias(IS_RIGHT));
        for (origin, schema) in sides.iter().enumerate() {
            for (index, field) in schema.iter().enumerate() {
                let value = if origin == side {
                    field.into()
                } else {
                    lit(ScalarValue::try_from(field.1.data_type())?)
                };
                exprs.push(value.alias(column(origin, index)));
            }
        }
        LogicalPlanBuilder::from(Arc::clone(inputs[side])).project(exprs)
    };
    let can_match = (0..compared.len())
        .map(|it| ident(operand(it)).is_not_null())
        .fold(lit(true), Expr::and);
    let mut order = vec![
        ident(operand(0)).sort(true, true),
        ident(IS_RIGHT).sort(operator == Operator::Gt, true),
    ];
    // Of right rows with one time, the last record wins.
    order.extend(
        sides[1]
            .index_of_column_by_name(None, tailwater_table::OFFSET)
            .map(|it| ident(column(1, it)).sort(true, true)),
    );
    let carry = |index| {
        let call = last_flagged().call(vec![ident(column(1, index)), ident(IS_RIGHT)]);
        Ok(call
            .partition_by(
                (1..compared.len())
                    .map(operand)
                    .map(ident)
                    .chain([ident(operand(0)).is_null()])
                    .collect(),
            )
            .order_by(order.clone())
            .build()?
            .alias(column(2, index)))
    };
    let named = |side: usize, origin| {
        sides[side]
            .columns()
            .into_iter()
            .zip(0..)
            .map(move |(it, index)| {
                ident(column(origin, index)).alias_qualified(it.relation, it.name)
            })
    };
    padded(0)?
        .union(padded(1)?.filter(can_match)?.build()?)?
        .window(
            (0..sides[1].fields().len())
                .map(carry)
                .collect::<Result<Vec<_>>>()?,
        )?
        .filter(ident(IS_RIGHT).eq(lit(0_i64)))?
        .project(named(0, 0).chain(named(1, 2)))?
        .build()
}

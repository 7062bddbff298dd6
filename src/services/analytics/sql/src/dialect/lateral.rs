//! `FROM t, unnest(t.tags)`, which DataFusion plans as a lateral join that it cannot execute.

use std::sync::Arc;

use datafusion::common::tree_node::{Transformed, TreeNode as _};
use datafusion::common::{Column, JoinType, Result, UnnestOptions};
use datafusion::functions_nested::expr_fn::array_length;
use datafusion::logical_expr::{Expr, Join, LogicalPlan, LogicalPlanBuilder, lit, when};

const ELEMENT: &str = "#element";

/// Replaces each join with an `unnest` of its left side by that operation itself.
pub(super) fn replace_unnest_joins(plan: LogicalPlan) -> Result<LogicalPlan> {
    let replaced = plan.transform_up_with_subqueries(|node| match &node {
        LogicalPlan::Join(join) => {
            Ok(replace(join)?.map_or(Transformed::no(node), Transformed::yes))
        }
        _ => Ok(Transformed::no(node)),
    })?;
    Ok(replaced.data)
}

/// Returns the argument of a plan that only unnests one list and renames the result.
fn unnested_list(plan: &LogicalPlan) -> Option<Expr> {
    let only_expr = |plan: &LogicalPlan| match plan {
        LogicalPlan::Projection(it) if it.expr.len() == 1 => Some((
            it.expr[0].clone().unalias_nested().data,
            Arc::clone(&it.input),
        )),
        _ => None,
    };
    match plan {
        LogicalPlan::SubqueryAlias(it) => unnested_list(&it.input),
        LogicalPlan::Subquery(it) => unnested_list(&it.subquery),
        LogicalPlan::Unnest(it) if matches!(it.list_type_columns[..], [(_, ref list)] if list.depth == 1) =>
        {
            let (list, input) = only_expr(&it.input)?;
            matches!(*input, LogicalPlan::EmptyRelation(ref it) if it.produce_one_row)
                .then_some(list)
        }
        other => match only_expr(other)? {
            (Expr::Column(_), input) => unnested_list(&input),
            _ => None,
        },
    }
}

fn replace(join: &Join) -> Result<Option<LogicalPlan>> {
    let is_unconditional = join.filter.as_ref().is_none_or(|it| *it == lit(true));
    let is_supported = join.on.is_empty()
        && (join.join_type == JoinType::Inner
            || join.join_type == JoinType::Left && is_unconditional);
    let Some(list) = unnested_list(&join.right).filter(|it| is_supported && it.contains_outer())
    else {
        return Ok(None);
    };
    let resolved = list.transform_up(|expr| match expr {
        Expr::OuterReferenceColumn(_, column) if join.left.schema().has_column(&column) => {
            Ok(Transformed::yes(column.into()))
        }
        other => Ok(Transformed::no(other)),
    })?;
    // An outer join keeps the rows whose list is null, and so those whose list is empty.
    let is_outer = join.join_type == JoinType::Left;
    let list = if is_outer {
        when(
            array_length(resolved.data.clone()).gt(lit(0)),
            resolved.data,
        )
        .end()?
    } else {
        resolved.data
    };
    let left = || join.left.schema().columns().into_iter().map(Expr::Column);
    let element = Column::from_name(ELEMENT);
    let named = join.right.schema().columns().swap_remove(0);
    let mut plan = LogicalPlanBuilder::from(Arc::clone(&join.left))
        .project(left().chain([list.alias(ELEMENT)]))?
        .unnest_column_with_options(
            element.clone(),
            UnnestOptions::new().with_preserve_nulls(is_outer),
        )?
        .project(
            left().chain([Expr::Column(element).alias_qualified(named.relation, named.name)]),
        )?;
    if let Some(filter) = &join.filter {
        plan = plan.filter(filter.clone())?;
    }
    plan.build().map(Some)
}

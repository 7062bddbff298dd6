//! `FROM t, unnest(t.tags)`, which DataFusion plans as a lateral join that it cannot execute.
//!
//! [`replace_unnest_joins`] finds such joins in the logical plan. It replaces each with a plan that
//! adds the list to the left side as a column, and unnests that column:
//!
//! ```text
//!   FROM t, unnest(t.tags) u  =>  FROM (SELECT t.*, unnest(t.tags) AS u FROM t)
//! ```

use std::sync::Arc;

use datafusion::common::tree_node::{Transformed, TreeNode as _};
use datafusion::common::{Column, JoinType, Result, UnnestOptions};
use datafusion::functions_nested::expr_fn::array_length;
use datafusion::logical_expr::{Expr, Join, LogicalPlan, LogicalPlanBuilder, lit, when};

/// The temporary name of the unnested column. The `#` keeps it apart from the user's columns.
const ELEMENT: &str = "#element";

/// Replaces each join whose right side only unnests a list from its left side.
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
    // Returns the expression and the input of a projection that has a single expression.
    let only_expr = |plan: &LogicalPlan| match plan {
        LogicalPlan::Projection(projection) if projection.expr.len() == 1 => Some((
            projection.expr[0].clone().unalias_nested().data,
            Arc::clone(&projection.input),
        )),
        _ => None,
    };
    match plan {
        LogicalPlan::SubqueryAlias(alias) => unnested_list(&alias.input),
        LogicalPlan::Subquery(lateral) => unnested_list(&lateral.subquery),
        LogicalPlan::Unnest(unnest) if matches!(unnest.list_type_columns[..], [(_, ref list)] if list.depth == 1) =>
        {
            // The list must be computed from outer columns alone, without reading a table.
            let (list, input) = only_expr(&unnest.input)?;
            let reads_no_table =
                matches!(*input, LogicalPlan::EmptyRelation(ref empty) if empty.produce_one_row);
            reads_no_table.then_some(list)
        }
        other => match only_expr(other)? {
            (Expr::Column(_), input) => unnested_list(&input),
            _ => None,
        },
    }
}

/// Returns the replacement of a join, or `None` if it is not a supported join with `unnest`.
fn replace(join: &Join) -> Result<Option<LogicalPlan>> {
    // Only an inner join or a `LEFT JOIN ... ON true` can be replaced, and only if the list comes
    // from the left side.
    let is_unconditional = join
        .filter
        .as_ref()
        .is_none_or(|filter| *filter == lit(true));
    let is_supported = join.on.is_empty()
        && (join.join_type == JoinType::Inner
            || join.join_type == JoinType::Left && is_unconditional);
    let Some(list) =
        unnested_list(&join.right).filter(|list| is_supported && list.contains_outer())
    else {
        return Ok(None);
    };

    // The list is now computed on the left side, so its outer references become plain columns.
    let resolved = list.transform_up(|expr| match expr {
        Expr::OuterReferenceColumn(_, column) if join.left.schema().has_column(&column) => {
            Ok(Transformed::yes(column.into()))
        }
        other => Ok(Transformed::no(other)),
    })?;

    // A left join keeps the rows whose list is null or empty. `unnest` has an option to keep null
    // lists but not empty lists, so turn an empty list into null.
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

    // Add the list as a column, unnest it, and give it the name of the right side's only column.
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

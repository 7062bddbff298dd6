//! Rewrites of subqueries in a logical plan, before it is optimized.
//!
//! DataFusion can execute some subqueries only if they are aggregates. It also ignores the order of
//! a sorted subquery that an aggregate reads, which PostgreSQL keeps. So [`aggregate`] makes these
//! rewrites:
//!
//! ```text
//!   SELECT EXISTS (SELECT ...)         =>  SELECT (SELECT count(1) ...) > 0
//!   (SELECT x ... WHERE <correlated>)  =>  (SELECT array_agg(x) ... WHERE <correlated>)[1]
//!   array_agg(x) FROM (... ORDER BY y) =>  array_agg(x ORDER BY y)
//! ```
//!
//! A subquery is *correlated* if it uses a column of the outer query.

use std::sync::Arc;

use datafusion::common::tree_node::{Transformed, TreeNode as _};
use datafusion::common::{Result, not_impl_err};
use datafusion::functions_aggregate::expr_fn::{array_agg, count};
use datafusion::functions_nested::expr_fn::array_element;
use datafusion::logical_expr::expr::{Exists, Sort};
use datafusion::logical_expr::expr_rewriter::NamePreserver;
use datafusion::logical_expr::{
    Expr, ExprFunctionExt as _, FetchType, LogicalPlan, LogicalPlanBuilder, Subquery, ident, lit,
};

use super::function::invoke;

/// The name of the array that collects a scalar subquery's values. The `#` keeps it apart from the
/// user's columns.
const VALUES: &str = "#values";

/// Rewrites `EXISTS` outside of filters, and correlated scalar subqueries that have no aggregate.
pub(super) fn aggregate(plan: LogicalPlan) -> Result<LogicalPlan> {
    let rewritten = plan.transform_up_with_subqueries(|node| {
        let names = NamePreserver::new(&node);
        let is_projection = matches!(node, LogicalPlan::Projection(_));

        // The rows that the node's aggregates or window functions read, which may be sorted.
        let input = match &node {
            LogicalPlan::Aggregate(aggregate) => Some(Arc::clone(&aggregate.input)),
            LogicalPlan::Window(window) => Some(Arc::clone(&window.input)),
            _ => None,
        };

        node.map_expressions(|expr| {
            let name = names.save(&expr);
            let rewritten = expr.transform_up(|expr| match expr {
                Expr::Exists(test) if is_projection && is_plain(&test.subquery)? => {
                    count_rows(test).map(Transformed::yes)
                }
                Expr::ScalarSubquery(subquery)
                    if !subquery.outer_ref_columns.is_empty() && is_plain(&subquery)? =>
                {
                    only_value(subquery).map(Transformed::yes)
                }
                Expr::AggregateFunction(mut call)
                    if call.func.name().ends_with("_agg") && call.params.order_by.is_empty() =>
                {
                    call.params.order_by = input.as_deref().map_or(Ok(Vec::new()), sort_keys)?;
                    Ok(Transformed::yes(Expr::AggregateFunction(call)))
                }
                // `DISTINCT ON` has been rewritten to `row_number() OVER (PARTITION BY ...) = 1`.
                // If it has no order of its own, it must keep each group's first row in the input's
                // order.
                Expr::WindowFunction(mut call)
                    if call.fun.name() == "row_number"
                        && !call.params.partition_by.is_empty()
                        && call.params.order_by.is_empty() =>
                {
                    call.params.order_by = input.as_deref().map_or(Ok(Vec::new()), sort_keys)?;
                    Ok(Transformed::yes(Expr::WindowFunction(call)))
                }
                other => Ok(Transformed::no(other)),
            })?;
            Ok(rewritten.update_data(|expr| name.restore(expr)))
        })
    })?;
    Ok(rewritten.data)
}

/// Returns the order of a sorted subquery's rows. In PostgreSQL, `array_agg` and `string_agg` keep
/// it.
fn sort_keys(plan: &LogicalPlan) -> Result<Vec<Sort>> {
    // Find the node's input, and the expression over that input for each output column.
    let (input, outputs) = match plan {
        LogicalPlan::Sort(sort) => return Ok(sort.expr.clone()),
        LogicalPlan::Limit(_) | LogicalPlan::Filter(_) => return sort_keys(plan.inputs()[0]),
        LogicalPlan::SubqueryAlias(alias) => (
            &alias.input,
            alias
                .input
                .schema()
                .columns()
                .into_iter()
                .map(Expr::Column)
                .collect(),
        ),
        LogicalPlan::Projection(projection) => (
            &projection.input,
            Vec::from_iter(projection.expr.iter().map(|expr| expr.clone().unalias())),
        ),
        _ => return Ok(Vec::new()),
    };

    // Express each of the input's sort keys as an output column.
    let rename = |key: Sort| match outputs.iter().position(|output| *output == key.expr) {
        Some(index) => Ok(key.with_expr(plan.schema().qualified_field(index).into())),
        None => not_impl_err!("using the order of a subquery that does not select its sort keys"),
    };
    sort_keys(input)?.into_iter().map(rename).collect()
}

/// Returns the input of `LIMIT 1`.
fn below_limit(plan: &LogicalPlan) -> Option<&LogicalPlan> {
    match plan {
        LogicalPlan::Limit(limit)
            if limit.skip.is_none()
                && matches!(limit.get_fetch_type(), Ok(FetchType::Literal(Some(1)))) =>
        {
            Some(&limit.input)
        }
        _ => None,
    }
}

/// Returns whether a subquery is simple enough for these rewrites: apart from a final `LIMIT 1`, no
/// aggregate, `DISTINCT`, limit or window in it depends on the outer query.
fn is_plain(subquery: &Subquery) -> Result<bool> {
    use LogicalPlan::{Aggregate, Distinct, Limit, Window};
    let plan = below_limit(&subquery.subquery).unwrap_or(&subquery.subquery);
    let combines =
        |node: &LogicalPlan| matches!(node, Aggregate(_) | Distinct(_) | Limit(_) | Window(_));
    Ok(!plan.exists(|node| Ok(combines(node) && !node.all_out_ref_exprs().is_empty()))?)
}

/// Turns `EXISTS` into a comparison of the subquery's number of rows with zero.
fn count_rows(Exists { subquery, negated }: Exists) -> Result<Expr> {
    let mut rows = LogicalPlanBuilder::from(
        below_limit(&subquery.subquery)
            .unwrap_or(&subquery.subquery)
            .clone(),
    );

    // Without a correlation, the first row decides.
    if subquery.outer_ref_columns.is_empty() {
        rows = rows.limit(0, Some(1))?;
    }

    let plan = rows.aggregate(None::<Expr>, [count(lit(1_i64))])?.build()?;
    let rows = Expr::ScalarSubquery(Subquery {
        subquery: Arc::new(plan),
        ..subquery
    });
    Ok(if negated {
        rows.eq(lit(0_i64))
    } else {
        rows.gt(lit(0_i64))
    })
}

/// Turns `(SELECT x ...)` into `(SELECT array_agg(x) ...)[1]`. Unless the subquery had `LIMIT 1`, a
/// second element is an error, as a second row is in PostgreSQL.
fn only_value(subquery: Subquery) -> Result<Expr> {
    let limited = below_limit(&subquery.subquery);
    let mut rows = limited.unwrap_or(&subquery.subquery);
    let [column] = &rows.schema().columns()[..] else {
        return Ok(Expr::ScalarSubquery(subquery));
    };

    // Move the subquery's ORDER BY into the aggregate, so that the first element is the right one.
    let mut values = array_agg(column.clone().into());
    // Skip a projection directly above the sort. It only removes the sort keys, which the aggregate
    // needs.
    if let LogicalPlan::Projection(projection) = rows
        && matches!(*projection.input, LogicalPlan::Sort(_))
    {
        rows = &projection.input;
    }
    if let LogicalPlan::Sort(sort) = rows {
        values = values.order_by(sort.expr.clone()).build()?;
        rows = &sort.input;
    } else if limited.is_some()
        && let LogicalPlan::Projection(projection) = rows
        && let keys = sort_keys(&projection.input)?
        && !keys.is_empty()
    {
        // The order comes from a sorted subquery further down.
        values = array_agg(projection.expr[0].clone().unalias())
            .order_by(keys)
            .build()?;
        rows = &projection.input;
    }

    let plan =
        LogicalPlanBuilder::from(rows.clone()).aggregate(None::<Expr>, [values.alias(VALUES)])?;
    let plan = Arc::new(plan.project([ident(VALUES)])?.build()?);
    let values = Expr::ScalarSubquery(Subquery {
        subquery: plan,
        ..subquery.clone()
    });

    Ok(match limited {
        Some(_) => array_element(values, lit(1_i64)),
        None => array_element(
            invoke(super::conversions::AT_MOST_ONE, vec![values]),
            lit(1_i64),
        ),
    })
}

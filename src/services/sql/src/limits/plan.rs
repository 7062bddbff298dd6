//! Limits on the logical plan.

use std::sync::Arc;

use datafusion::arrow::datatypes::DataType;
use datafusion::common::tree_node::{Transformed, TreeNode, TreeNodeRecursion};
use datafusion::common::{Result, ScalarValue, not_impl_err};
use datafusion::logical_expr::{ColumnarValue, Expr, LogicalPlan, Volatility, create_udf};

use super::size::value_bytes;
use super::{BATCH_ROWS, check_count, memory_error};
use crate::query::QueryContext;

const EXPANDED_NODES_MAX: usize = 100_000;
const CENTROIDS_MAX: usize = 10_000;

/// Checks the size that expressions can reach in the optimizer, which replaces columns with their definitions and
/// copies some operands. Both can double the size at each level. Returns that size for each output column.
pub(crate) fn check_expansion(plan: &LogicalPlan) -> Result<Vec<usize>> {
    let inputs = plan
        .inputs()
        .into_iter()
        .map(|input| Ok((input, check_expansion(input)?)))
        .collect::<Result<Vec<_>>>()?;
    plan.apply_subqueries(|subquery| {
        check_expansion(subquery).map(|_| TreeNodeRecursion::Continue)
    })?;
    let sizes = plan
        .expressions()
        .iter()
        .map(|expr| expanded_size(expr, &inputs))
        .collect::<Result<Vec<_>>>()?;
    check_count(
        sizes.iter().sum(),
        EXPANDED_NODES_MAX,
        "expressions after expansion",
    )?;
    let columns = plan.schema().columns().into_iter();
    match plan {
        LogicalPlan::Projection(_) | LogicalPlan::Aggregate(_) if sizes.len() == columns.len() => {
            Ok(sizes)
        }
        LogicalPlan::SubqueryAlias(_) | LogicalPlan::Union(_) => {
            let largest = |index| {
                inputs
                    .iter()
                    .filter_map(|(_, sizes)| sizes.get(index))
                    .copied()
                    .max()
                    .unwrap_or(1)
            };
            Ok((0..columns.len()).map(largest).collect())
        }
        _ => columns
            .map(|column| expanded_size(&Expr::Column(column), &inputs))
            .collect(),
    }
}

fn expanded_size(expr: &Expr, inputs: &[(&LogicalPlan, Vec<usize>)]) -> Result<usize> {
    let mut children = Vec::new();
    expr.apply_children(|child| {
        children.push(expanded_size(child, inputs)?);
        Ok(TreeNodeRecursion::Continue)
    })?;
    let copied = match expr {
        Expr::Column(column) => {
            let defined = inputs.iter().find_map(|(input, sizes)| {
                sizes.get(input.schema().maybe_index_of_column(column)?)
            });
            return Ok(defined.copied().unwrap_or(1));
        }
        Expr::Between(_) => children[0],
        Expr::InList(_) => 2 * children[0],
        Expr::Case(case) if case.expr.is_none() => children
            .iter()
            .step_by(2)
            .take(case.when_then_expr.len())
            .sum(),
        Expr::ScalarFunction(call) if matches!(call.name(), "coalesce" | "nvl") => {
            children.iter().rev().skip(1).sum()
        }
        // Their results grow with the square of the number of rows.
        Expr::WindowFunction(call) if matches!(call.fun.name(), "array_agg" | "string_agg") => {
            return not_impl_err!("{} as a window function; use GROUP BY", call.fun.name());
        }
        _ => 0,
    };
    let size = 1 + copied + children.iter().sum::<usize>();
    check_count(size, EXPANDED_NODES_MAX, "expressions after expansion")?;
    Ok(size)
}

/// Checks the constants of an optimized plan. Each may be copied into every row of a batch.
pub(crate) fn check_constants(plan: &LogicalPlan, memory_bytes: usize) -> Result<()> {
    let mut bytes = 0;
    let mut visit = |expr: &Expr| {
        match expr {
            Expr::Literal(value, _) if !value.data_type().is_primitive() => {
                bytes += value_bytes(&value.to_array()?, 0..1)
            }
            Expr::AggregateFunction(call) => check_centroids(call.func.name(), &call.params.args)?,
            Expr::WindowFunction(call) => check_centroids(call.fun.name(), &call.params.args)?,
            _ => {}
        }
        Ok(TreeNodeRecursion::Continue)
    };
    plan.apply_with_subqueries(|node| node.apply_expressions(|expr| expr.apply(&mut visit)))?;
    match bytes > memory_bytes / BATCH_ROWS {
        true => Err(memory_error("the size of the query's constants").into()),
        false => Ok(()),
    }
}

/// Checks the size of a t-digest, which is allocated up front.
fn check_centroids(function: &str, arguments: &[Expr]) -> Result<()> {
    let argument = match function {
        "approx_percentile_cont" => arguments.get(2),
        "approx_percentile_cont_with_weight" => arguments.get(3),
        _ => None,
    };
    let literal = |argument: &Expr| {
        argument
            .as_literal()
            .map(ScalarValue::to_string)?
            .parse()
            .ok()
    };
    let centroids = argument.map_or(0, |argument| literal(argument).unwrap_or(usize::MAX));
    Ok(check_count(centroids, CENTROIDS_MAX, "centroids")?)
}

/// Makes the filter of each join fail once the query has been stopped. A join that finds no match can otherwise compare
/// billions of pairs without yielding.
pub(crate) fn make_joins_interruptible(
    plan: LogicalPlan,
    query: &Arc<QueryContext>,
) -> Result<LogicalPlan> {
    let query = Arc::clone(query);
    let identity = move |arguments: &[ColumnarValue]| {
        query.check_running()?;
        Ok(arguments[0].clone())
    };
    let check = create_udf(
        "interruptible",
        vec![DataType::Boolean],
        DataType::Boolean,
        Volatility::Immutable,
        Arc::new(identity),
    );
    let rewritten = plan.transform_up_with_subqueries(|mut node| {
        if let LogicalPlan::Join(join) = &mut node {
            join.filter = join.filter.take().map(|filter| check.call(vec![filter]));
        }
        Ok(Transformed::yes(node))
    })?;
    Ok(rewritten.data)
}

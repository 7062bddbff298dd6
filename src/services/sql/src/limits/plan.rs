//! Limits on the logical plan.

use std::sync::Arc;

use datafusion::common::tree_node::{Transformed, TreeNode, TreeNodeRecursion};
use datafusion::common::{Result, ScalarValue, not_impl_err};
use datafusion::execution::{SessionState, SessionStateBuilder};
use datafusion::logical_expr::{Expr, LogicalPlan, Operator};
use datafusion::optimizer::{Optimizer, OptimizerConfig, OptimizerRule};
use tailwater_service::lock;

use super::size::value_bytes;
use super::{BATCH_ROWS, check_count, memory_error};
use crate::query::QueryContext;

const EXPANDED_NODES_MAX: usize = 100_000;
/// The bytes of a constant or a name that count as one node of an expression.
const NODE_BYTES: usize = 256;
/// The limit for all operators together, each of which counts as `OPERATOR_NODES` besides its expressions.
const PLAN_NODES_MAX: usize = 500_000;
const OPERATOR_NODES: usize = 200;
const CENTROIDS_MAX: usize = 10_000;
const SEPARATOR_BYTES_MAX: usize = 64;

/// Makes the optimizer check the plan whenever it has folded constants, before other rules copy them.
pub(crate) fn limit_optimizer(
    builder: SessionStateBuilder,
    query: &Arc<QueryContext>,
) -> SessionStateBuilder {
    let mut rules = Vec::new();
    for rule in Optimizer::new().rules {
        rules.push(Arc::clone(&rule));
        if rule.name() == "simplify_expressions" {
            rules.push(Arc::new(ExpansionCheck(Arc::clone(query))));
        }
    }
    builder.with_optimizer_rules(rules)
}

/// Optimizes a plan, with a limit on the total size of the constants that this computes.
pub(crate) fn optimize(
    plan: &LogicalPlan,
    state: &SessionState,
    query: &QueryContext,
) -> Result<LogicalPlan> {
    *lock(&query.folded_bytes) = Some(0);
    let optimized = state.optimize(plan);
    *lock(&query.folded_bytes) = None;
    optimized
}

#[derive(Debug)]
struct ExpansionCheck(Arc<QueryContext>);

impl OptimizerRule for ExpansionCheck {
    fn name(&self) -> &str {
        "check_expansion"
    }

    fn rewrite(
        &self,
        plan: LogicalPlan,
        _: &dyn OptimizerConfig,
    ) -> Result<Transformed<LogicalPlan>> {
        self.0.check_running()?;
        // The optimizer ignores the errors of the calls that it folds.
        if *lock(&self.0.folded_bytes) > Some(self.0.memory_bytes) {
            return Err(memory_error("the size of the query's constants").into());
        }
        check_expansion(&plan)?;
        Ok(Transformed::no(plan))
    }
}

/// Checks the size that expressions can reach in the optimizer, which replaces columns with their definitions and
/// copies some operands. Both can double the size at each level.
pub(crate) fn check_expansion(plan: &LogicalPlan) -> Result<()> {
    column_sizes(plan, &mut 0).map(drop)
}

/// Returns the expanded size of each output column, and adds the size of the plan to `total`.
fn column_sizes(plan: &LogicalPlan, total: &mut usize) -> Result<Vec<usize>> {
    // It keeps the text of the plan after every rule.
    if matches!(plan, LogicalPlan::Explain(explain) if explain.verbose) {
        return not_impl_err!("EXPLAIN VERBOSE");
    }
    let inputs = plan
        .inputs()
        .into_iter()
        .map(|input| Ok((input, column_sizes(input, total)?)))
        .collect::<Result<Vec<_>>>()?;
    plan.apply_subqueries(|subquery| {
        column_sizes(subquery, total).map(|_| TreeNodeRecursion::Continue)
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
    *total += OPERATOR_NODES + sizes.iter().sum::<usize>();
    check_count(*total, PLAN_NODES_MAX, "expressions after expansion")?;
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
            return Ok(defined
                .copied()
                .unwrap_or(1)
                .max(column.name.len() / NODE_BYTES));
        }
        Expr::Literal(value, _) => value.size() / NODE_BYTES,
        Expr::Between(_) => children[0],
        Expr::InList(_) => 2 * children[0],
        Expr::Case(case) if case.expr.is_none() => {
            // For a branch that returns true, the conditions before it are repeated.
            let branches = &case.when_then_expr;
            let repeats = branches
                .iter()
                .filter(|(_, result)| matches!(result.as_literal(), Some(ScalarValue::Boolean(_))))
                .count();
            children
                .iter()
                .step_by(2)
                .take(branches.len())
                .sum::<usize>()
                * (1 + repeats / 2)
        }
        // A comparison of their result becomes two comparisons of their argument.
        Expr::ScalarFunction(call) if matches!(call.name(), "floor" | "date_part") => {
            children.iter().sum()
        }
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
            // The separator is not reserved from the pool with ORDER BY or DISTINCT.
            Expr::AggregateFunction(call) if call.func.name() == "string_agg" => {
                let separator = call
                    .params
                    .args
                    .get(1)
                    .and_then(|argument| argument.as_literal()?.try_as_str()?);
                check_count(
                    separator.map_or(0, str::len),
                    SEPARATOR_BYTES_MAX,
                    "bytes in a separator",
                )?
            }
            Expr::ScalarFunction(call) if call.name().starts_with("regexp_") => {
                call.args.get(1).map_or(Ok(()), check_pattern)?
            }
            Expr::BinaryExpr(binary)
                if matches!(
                    binary.op,
                    Operator::RegexMatch
                        | Operator::RegexIMatch
                        | Operator::RegexNotMatch
                        | Operator::RegexNotIMatch
                ) =>
            {
                check_pattern(&binary.right)?
            }
            Expr::SimilarTo(like) => check_pattern(&like.pattern)?,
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

/// Rejects a regular expression that varies by row. Those of a batch are all kept, at up to 10 MiB each.
fn check_pattern(pattern: &Expr) -> Result<()> {
    match pattern.any_column_refs() || pattern.is_volatile() {
        true => not_impl_err!("a regular expression that is not a constant"),
        false => Ok(()),
    }
}

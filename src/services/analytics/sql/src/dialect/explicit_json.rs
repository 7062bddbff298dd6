//! Tells JSON that a query has asked for from a field whose type has varied, which stands for its content.

use datafusion::common::{Result, ScalarValue};
use datafusion::logical_expr::{Expr, LogicalPlan, TableType, lit};
use tailwater_table::JSON;

use super::conversions::CAST;
use super::function::invoke;

/// Returns whether a query has asked for JSON in this expression.
pub(super) fn is_explicit_json(expr: &Expr) -> bool {
    is_explicit(expr, &[])
}

/// Like [`is_explicit_json`], but also follows columns into `inputs`.
fn is_explicit(expr: &Expr, inputs: &[&LogicalPlan]) -> bool {
    match expr {
        Expr::Alias(it) => is_explicit(&it.expr, inputs),
        Expr::Column(column) => inputs.iter().any(|input| {
            input
                .schema()
                .maybe_index_of_column(column)
                .is_some_and(|index| is_explicit_column(input, index))
        }),
        Expr::Case(it) => it
            .when_then_expr
            .iter()
            .map(|it| &it.1)
            .chain(&it.else_expr)
            .any(|it| is_explicit(it, inputs)),
        Expr::ScalarSubquery(it) => is_explicit_column(&it.subquery, 0),
        Expr::AggregateFunction(it) => it.params.args.iter().any(|it| is_explicit(it, inputs)),
        Expr::WindowFunction(it) => it.params.args.iter().any(|it| is_explicit(it, inputs)),
        Expr::ScalarFunction(call) => match call.name() {
            "coalesce" | "#normalized" | "arrow_cast" | "array_element" | "make_array" => {
                call.args.iter().any(|it| is_explicit(it, inputs))
            }
            name => {
                matches!(name, "->" | "#>" | "#present" | "#elements" | CAST)
                    || name.contains("json")
            }
        },
        _ => false,
    }
}

fn is_explicit_column(plan: &LogicalPlan, index: usize) -> bool {
    let inputs = plan.inputs();
    let is_defined_so =
        |all: &[Expr], index: usize| all.get(index).is_some_and(|it| is_explicit(it, &inputs));
    match plan {
        LogicalPlan::Projection(it) => is_defined_so(&it.expr, index),
        LogicalPlan::Aggregate(it) => {
            let first_aggregate = plan.schema().fields().len() - it.aggr_expr.len();
            match index.checked_sub(first_aggregate) {
                Some(index) => is_defined_so(&it.aggr_expr, index),
                None => is_defined_so(&it.group_expr, index),
            }
        }
        // The rows of a recursive query's previous step.
        LogicalPlan::TableScan(it) => it.source.table_type() == TableType::Temporary,
        LogicalPlan::Values(it) => it.values.iter().any(|row| is_defined_so(row, index)),
        LogicalPlan::Window(it) if index >= it.input.schema().fields().len() => {
            is_defined_so(&it.window_expr, index - it.input.schema().fields().len())
        }
        LogicalPlan::Unnest(it) => is_explicit_column(&it.input, it.dependency_indices[index]),
        LogicalPlan::SubqueryAlias(_) | LogicalPlan::Union(_) | LogicalPlan::RecursiveQuery(_) => {
            inputs.iter().any(|it| is_explicit_column(it, index))
        }
        _ => is_explicit(&plan.schema().qualified_field(index).into(), &inputs),
    }
}

/// Makes it evident in an operand of type JSON if a subquery has asked for that.
pub(super) fn mark_operand(operand: Expr, inputs: &[&LogicalPlan]) -> Result<Expr> {
    Ok(
        if !is_explicit_json(&operand) && is_explicit(&operand, inputs) {
            invoke(CAST, vec![operand, lit(ScalarValue::try_from(JSON)?)])
        } else {
            operand
        },
    )
}

/// Makes a subscript count from 0, as in PostgreSQL, if its operand has turned out to be explicit JSON.
pub(super) fn correct_subscript(expr: &mut Expr) {
    if let Expr::ScalarFunction(call) = expr
        && let ("#field", [parent, key]) = (call.name(), &call.args[..])
        && is_explicit_json(parent)
    {
        let key = match key {
            Expr::ScalarFunction(it) if it.name() == "#from_one" => &it.args[0],
            other => other,
        };
        *expr = invoke("->", vec![parent.clone(), key.clone()]);
    }
}

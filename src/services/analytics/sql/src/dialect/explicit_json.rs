//! The difference between explicit JSON and a field of mixed types.
//!
//! Both have the column type JSON. *Explicit* JSON is what a query has asked for, with `::json`,
//! `->` or a JSON function, and it behaves as in PostgreSQL. A field whose values differ in type is
//! JSON only because no other type holds them all, so it stands for its content: the string `"a"`
//! equals the text `'a'`, and subscripts count from 1 as for an array. The types do not show the
//! difference, so this module looks at where an expression comes from.
//!
//! Functions whose names start with `#` and a letter are internal: the planner generates their
//! calls. For example, it plans `x[1]` on a field of mixed types as `#field(x, #from_one(1))`.

use datafusion::common::{Result, ScalarValue};
use datafusion::logical_expr::{Expr, LogicalPlan, TableType, lit};
use tailwater_table::JSON;

use super::conversions::CAST;
use super::function::invoke;
use super::json::{FIELD, FROM_ONE, NORMALIZED, PRESENT};

/// Returns whether a query has asked for JSON in this expression.
pub(super) fn is_explicit_json(expr: &Expr) -> bool {
    is_explicit(expr, &[])
}

/// Like [`is_explicit_json`], but also follows columns into `inputs`.
fn is_explicit(expr: &Expr, inputs: &[&LogicalPlan]) -> bool {
    let any_is_explicit = |arguments: &[Expr]| {
        arguments
            .iter()
            .any(|argument| is_explicit(argument, inputs))
    };
    match expr {
        Expr::Alias(alias) => is_explicit(&alias.expr, inputs),
        Expr::Column(column) => inputs.iter().any(|input| {
            input
                .schema()
                .maybe_index_of_column(column)
                .is_some_and(|index| is_explicit_column(input, index))
        }),
        Expr::Case(case) => {
            let results = case.when_then_expr.iter().map(|(_, then)| then);
            results
                .chain(&case.else_expr)
                .any(|result| is_explicit(result, inputs))
        }
        Expr::ScalarSubquery(scalar) => is_explicit_column(&scalar.subquery, 0),
        Expr::AggregateFunction(call) => any_is_explicit(&call.params.args),
        Expr::WindowFunction(call) => any_is_explicit(&call.params.args),
        Expr::ScalarFunction(call) => match call.name() {
            // These functions pass their arguments on.
            "coalesce" | NORMALIZED | "arrow_cast" | "array_element" | "make_array" => {
                any_is_explicit(&call.args)
            }
            // These functions return explicit JSON. `#present` wraps `->` on a struct, and
            // `#elements` implements `json_array_elements`.
            name => {
                matches!(name, "->" | "#>" | PRESENT | "#elements" | CAST) || name.contains("json")
            }
        },
        _ => false,
    }
}

/// Returns whether the column at `index` of a plan's output is explicit JSON.
fn is_explicit_column(plan: &LogicalPlan, index: usize) -> bool {
    let inputs = plan.inputs();
    let is_explicit_at = |all: &[Expr], index: usize| {
        all.get(index)
            .is_some_and(|expr| is_explicit(expr, &inputs))
    };
    match plan {
        LogicalPlan::Projection(projection) => is_explicit_at(&projection.expr, index),
        LogicalPlan::Aggregate(aggregate) => {
            // An aggregate's output has the group keys first, and then the aggregates.
            let first_aggregate = plan.schema().fields().len() - aggregate.aggr_expr.len();
            match index.checked_sub(first_aggregate) {
                Some(index) => is_explicit_at(&aggregate.aggr_expr, index),
                None => is_explicit_at(&aggregate.group_expr, index),
            }
        }
        // A temporary table holds the rows of a recursive query's previous step. Its columns count
        // as explicit, whereas a topic's columns never do.
        LogicalPlan::TableScan(scan) => scan.source.table_type() == TableType::Temporary,
        LogicalPlan::Values(rows) => rows.values.iter().any(|row| is_explicit_at(row, index)),
        // A window's output has the input's columns first, and then the window functions.
        LogicalPlan::Window(window) if index >= window.input.schema().fields().len() => {
            is_explicit_at(
                &window.window_expr,
                index - window.input.schema().fields().len(),
            )
        }
        LogicalPlan::Unnest(unnest) => {
            is_explicit_column(&unnest.input, unnest.dependency_indices[index])
        }
        LogicalPlan::SubqueryAlias(_) | LogicalPlan::Union(_) | LogicalPlan::RecursiveQuery(_) => {
            inputs.iter().any(|input| is_explicit_column(input, index))
        }
        _ => is_explicit(&plan.schema().qualified_field(index).into(), &inputs),
    }
}

/// Wraps a JSON operand in a cast if it refers to explicit JSON in `inputs`, so that
/// [`is_explicit_json`] recognizes it without them.
pub(super) fn mark_operand(operand: Expr, inputs: &[&LogicalPlan]) -> Result<Expr> {
    if !is_explicit_json(&operand) && is_explicit(&operand, inputs) {
        return Ok(invoke(
            CAST,
            vec![operand, lit(ScalarValue::try_from(JSON)?)],
        ));
    }
    Ok(operand)
}

/// Turns `#field(x, #from_one(i))` into `x -> i` if `x` has turned out to be explicit JSON. The
/// subscript then counts from 0, as it does for JSON in PostgreSQL.
pub(super) fn correct_subscript(expr: &mut Expr) {
    if let Expr::ScalarFunction(call) = expr
        && let (FIELD, [parent, key]) = (call.name(), &call.args[..])
        && is_explicit_json(parent)
    {
        let key = match key {
            Expr::ScalarFunction(shifted) if shifted.name() == FROM_ONE => &shifted.args[0],
            other => other,
        };
        *expr = invoke("->", vec![parent.clone(), key.clone()]);
    }
}

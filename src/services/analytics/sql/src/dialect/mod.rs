//! PostgreSQL's semantics, where DataFusion's differ (docs/sql.md).
//!
//! The dialect acts at three stages:
//!
//! 1. [`rewrite_statement`] changes the syntax tree. `clauses`, `names` and `expansions` replace
//!    SQL with other SQL, and `syntax` turns casts and special forms into function calls.
//!    [`expand_wildcards`] then lists the columns of `SELECT *` from a join with `USING`.
//! 2. While DataFusion plans the statement, `operators` turns operators and subscripts into
//!    function calls.
//! 3. [`rewrite_plan`] changes the plan. `coercion` makes the operands of comparisons agree, and
//!    `lateral`, `subqueries` and `sliding` replace what DataFusion cannot execute correctly.
//!
//! The functions are evaluated row by row, on `value`s. They are defined in `numbers`, `strings`,
//! `times`, `json`, `arrays` and `conversions`, and `function` chooses among their overloads. A
//! function whose name starts with `#` and a letter is internal: the rewrites generate its calls.
//!
//! To correct a function, define it in one of these modules, and add it to
//! `tests/system/analytics/expressions.py`.
//!
//! Row-by-row evaluation is slower than Arrow's kernels, but decoding JSON dominates a scan.
//! Arrow's `LargeUtf8` stands for JSON, because DataFusion loses the metadata of extension types in
//! most expressions. `test_sql_differential.py` compares generated expressions with PostgreSQL, and
//! searches longer with `SQL_SEED` and `SQL_ROUNDS`.

mod arrays;
mod cast;
mod clauses;
mod coercion;
mod conversions;
mod expansions;
mod explicit_json;
mod function;
mod interval;
mod interval_keys;
mod json;
mod lateral;
mod names;
mod numbers;
mod operators;
mod parameters;
mod pattern;
mod power;
mod sliding;
mod strings;
mod subqueries;
mod syntax;
#[cfg(test)]
mod tests;
mod time_patterns;
mod times;
mod value;
mod wildcards;

use std::sync::Arc;

use datafusion::common::Result;
use datafusion::execution::{SessionState, SessionStateBuilder};
use datafusion::functions_nested::range::gen_series_udf;
use datafusion::logical_expr::LogicalPlan;
use datafusion::sql::sqlparser::ast::Statement;

pub(crate) use self::cast::cast;
pub(crate) use self::conversions::{CAST, COERCE, opaque};
pub(crate) use self::function::Functions;
pub(crate) use self::interval::Interval;
pub(crate) use self::json::{from_value as to_json, is_valid as is_valid_json};
pub(crate) use self::names::output_name;
pub(crate) use self::parameters::infer_parameter_types;
pub(crate) use self::syntax::{call, normalized, operands, template};
pub(crate) use self::times::WINDOW_LENGTH;
pub(crate) use self::value::{Json, NUMERIC, Text, Type, Value};
pub(crate) use self::wildcards::expand_wildcards;

/// Returns `state` with this dialect's functions, operators and types.
pub(crate) fn install(state: SessionState) -> SessionState {
    let mut builder = SessionStateBuilder::new_from_existing(state);

    // Replace DataFusion's functions with ours of the same name.
    let functions = builder.scalar_functions().get_or_insert_default();
    functions.retain(|builtin| function::find(builtin.name()).is_none());
    functions.extend(function::all());
    functions.push(Arc::new(
        Arc::unwrap_or_clone(gen_series_udf()).with_aliases([expansions::SERIES]),
    ));

    // Remove the rule that drops constant keys from GROUP BY. Without any key left, the query would
    // return one row even if its input is empty.
    let optimizer = builder.optimizer().get_or_insert_default();
    optimizer
        .rules
        .retain(|rule| rule.name() != "eliminate_group_by_constant");

    // Remove projection pushdown. Below a join for `ALL` or `EXISTS`, it takes columns from the
    // wrong side.
    let optimizer = builder.physical_optimizers().get_or_insert_default();
    optimizer
        .rules
        .retain(|rule| rule.name() != "ProjectionPushdown");

    let planners = builder.expr_planners().get_or_insert_default();
    planners.insert(0, Arc::new(operators::OperatorPlanner));
    builder
        .with_type_planner(Arc::new(operators::PostgresTypes))
        .build()
}

/// Rewrites a statement for DataFusion's planner.
pub(crate) fn rewrite_statement(statement: &mut Statement) -> Result<()> {
    clauses::rewrite(statement)?;
    expansions::rewrite(statement);
    syntax::rewrite_expressions(statement);
    Ok(())
}

/// Rewrites a plan that DataFusion has not analyzed yet.
pub(crate) fn rewrite_plan(plan: LogicalPlan) -> Result<LogicalPlan> {
    let plan = lateral::replace_unnest_joins(plan)?;
    let plan = coercion::coerce(plan)?;
    subqueries::aggregate(plan)
}

//! Decides whether a query can keep its state under another plan.
//!
//! A *misfit* is a record that the types of its table cannot hold, such as 10.5 after only
//! integers. The table's types then widen as they do for a batch query, and the query is compiled
//! again. Stored rows have the same bytes under the wider types, so the state usually stays.
//!
//! The exception is a query whose meaning for the *earlier* records changes. `x / 2` stops rounding
//! once `x` is a double, and `to_json(o)` gains a member once `o` has a new field.

use std::collections::BTreeMap;

use datafusion::arrow::datatypes::{DataType, FieldRef};
use datafusion::common::tree_node::{TreeNode as _, TreeNodeRecursion};
use datafusion::common::{DFSchema, Result};
use datafusion::logical_expr::utils::merge_schema;
use datafusion::logical_expr::{Expr, ExprSchemable as _, LogicalPlan};
use tailwater_dataflow::keeps_bytes;
use tailwater_table::JSON;

use crate::sample_dependence::count_integer_divisions;
use crate::views::continuous::ContinuousQuery;

/// The functions that only pass on the parts of a nested value, or count them.
const STRUCTURAL: [&str; 12] = [
    "#aggregated",
    "#at_most_one",
    "#ordered",
    "array_element",
    "array_length",
    "array_slice",
    "cardinality",
    "coalesce",
    "get_field",
    "make_array",
    "named_struct",
    "struct",
];
/// The functions that give a value another type.
const CONVERSIONS: [&str; 5] = ["#aggregated", "#averaged", "#cast", "#coerce", "#summand"];
/// The aggregate and window functions whose state has the same meaning under wider types.
const ADAPTABLE: [&str; 11] = [
    "array_agg",
    "avg",
    "count",
    "first_value",
    "lag",
    "last_value",
    "lead",
    "max",
    "min",
    "nth_value",
    "sum",
];

/// Returns whether `new`, which is the same SQL as `old` over wider types, can continue with the
/// state and the rows of `old`.
pub(in crate::views) fn keeps_state(old: &ContinuousQuery, new: &ContinuousQuery) -> Result<bool> {
    if !new.dataflow.can_continue(&old.dataflow) {
        return Ok(false);
    }

    // `*` can gain a column, which is null in all earlier rows.
    let new_inputs = input_types(new);
    for (column, old_type) in input_types(old) {
        let new_type = new_inputs.get(&column);
        if !new_type.is_some_and(|new_type| keeps_bytes(&old_type, new_type)) {
            return Ok(false);
        }
    }

    let stores_rows = new.dataflow.stateful_operators() > 0 || !new.dataflow.is_append_only;
    keeps_meaning(&old.logical, &new.logical, stores_rows)
}

/// Returns whether a query's expressions have the same results for earlier records in both plans.
/// If the query `stores_rows`, the stored results must also have the same bytes.
pub(super) fn keeps_meaning(
    old: &LogicalPlan,
    new: &LogicalPlan,
    stores_rows: bool,
) -> Result<bool> {
    let has_same_divisions = count_integer_divisions(old)? == count_integer_divisions(new)?;
    Ok(has_same_divisions && typed_calls(old, stores_rows)? == typed_calls(new, stores_rows)?)
}

/// Returns the types of the columns that a query reads, by topic and name.
pub(super) fn input_types(query: &ContinuousQuery) -> BTreeMap<(String, String), DataType> {
    let mut types = BTreeMap::new();
    for (topic, columns) in query.input_columns() {
        for field in columns.fields() {
            let column = (topic.to_owned(), field.name().clone());
            types.insert(column, field.data_type().clone());
        }
    }
    types
}

/// Lists the calls in a plan whose results may depend on their types, together with those types.
fn typed_calls(plan: &LogicalPlan, stores_rows: bool) -> Result<Vec<String>> {
    // The nodes above the last aggregate come first, and store nothing.
    let aggregate = last_aggregate(plan);
    let mut is_stored = stores_rows && aggregate.is_none();

    let mut calls = Vec::new();
    plan.apply_with_subqueries(|node| {
        let is_last_aggregate = aggregate.is_some_and(|aggregate| std::ptr::eq(aggregate, node));
        is_stored |= is_last_aggregate;
        let scope = merge_schema(&node.inputs());
        node.apply_expressions(|root| {
            let needs_same_bytes = is_stored && !(is_last_aggregate && is_total(root));
            root.apply(|expr| {
                calls.extend(typed_call(expr, &scope));
                if needs_same_bytes {
                    calls.extend(decimal_call(expr, &scope));
                }
                Ok(TreeNodeRecursion::Continue)
            })
        })
    })?;

    calls.sort();
    calls.dedup();
    Ok(calls)
}

/// Returns whether an aggregate keeps only a running total, to which doubles can be added after
/// decimals.
fn is_total(mut expr: &Expr) -> bool {
    while let Expr::Alias(alias) = expr {
        expr = &alias.expr;
    }
    let Expr::AggregateFunction(call) = expr else {
        return false;
    };
    matches!(call.func.name(), "sum" | "avg") && !call.params.distinct
}

/// Describes a call that computes with decimal fractions, which have other bytes than doubles.
fn decimal_call(expr: &Expr, scope: &DFSchema) -> Option<String> {
    let has_fraction = |expr: &Expr| {
        let data_type = expr.get_type(scope);
        matches!(
            data_type,
            Ok(DataType::Decimal128(_, 1..) | DataType::Decimal256(_, 1..))
        )
    };
    let is_affected = match expr {
        Expr::ScalarFunction(call) if CONVERSIONS.contains(&call.name()) => {
            call.args.first().is_some_and(has_fraction) && !has_fraction(expr)
        }
        Expr::ScalarFunction(_) | Expr::Case(_) => has_fraction(expr),
        _ => false,
    };
    is_affected.then(|| expr.to_string())
}

fn typed_call(expr: &Expr, scope: &DFSchema) -> Option<String> {
    let type_of = |expr: &Expr| expr.get_type(scope).unwrap_or(DataType::Null);
    let describe = |name: &str, arguments: &[Expr]| {
        let types = Vec::from_iter(arguments.iter().map(type_of));
        format!("{name}{types:?}")
    };

    match expr {
        // A column of only nulls is text, which makes its alternatives text too.
        Expr::Case(_) if type_of(expr).is_string() => Some(expr.to_string()),
        Expr::ScalarFunction(call) if call.name() == "coalesce" && type_of(expr).is_string() => {
            Some(expr.to_string())
        }
        Expr::ScalarFunction(call) if STRUCTURAL.contains(&call.name()) => None,
        // Only the selected field matters to `->` and `->>`.
        Expr::ScalarFunction(call)
            if let ("->" | "->>", [object, Expr::Literal(name, _)]) =
                (call.name(), &call.args[..])
                && let DataType::Struct(fields) = type_of(object)
                && let Some(Some(name)) = name.try_as_str() =>
        {
            let (_, field) = fields.find(name)?;
            let is_nested = field.data_type().is_nested();
            is_nested.then(|| format!("-> {}", field.data_type()))
        }
        // Scalar functions other than division give an integer the same result as the equal double.
        Expr::ScalarFunction(call) => {
            let has_nested = call.args.iter().any(|arg| type_of(arg).is_nested());
            has_nested.then(|| describe(call.name(), &call.args))
        }
        Expr::AggregateFunction(call) if !ADAPTABLE.contains(&call.func.name()) => {
            Some(describe(call.func.name(), &call.params.args))
        }
        Expr::WindowFunction(call) if !ADAPTABLE.contains(&call.fun.name()) => {
            Some(describe(call.fun.name(), &call.params.args))
        }
        _ => None,
    }
}

/// Returns whether a column of type `new` can read the JSON that a column of type `old` has
/// written. With `is_null_text`, an old text column is known to have had only nulls.
pub(in crate::views) fn reads_values(old: &DataType, new: &DataType, is_null_text: bool) -> bool {
    let reads = |old: &FieldRef, new: &FieldRef| {
        old.name() == new.name() && reads_values(old.data_type(), new.data_type(), is_null_text)
    };
    match (old, new) {
        _ if old == new || *new == JSON => true,
        (DataType::Utf8, _) => is_null_text,
        (DataType::List(old), DataType::List(new)) => reads(old, new),
        (DataType::Map(old, _), DataType::Map(new, _)) => reads(old, new),
        (DataType::Struct(old), DataType::Struct(new)) => {
            let is_kept = |old| new.iter().any(|new| reads(old, new));
            old.iter().all(is_kept)
        }
        (_, DataType::Float64) => old.is_numeric(),
        _ => keeps_bytes(old, new),
    }
}

/// Returns the aggregate of which a plan's result is only a projection and a filter.
fn last_aggregate(mut plan: &LogicalPlan) -> Option<&LogicalPlan> {
    loop {
        plan = match plan {
            LogicalPlan::Aggregate(_) => return Some(plan),
            LogicalPlan::Projection(projection) => &projection.input,
            LogicalPlan::Filter(filter) => &filter.input,
            LogicalPlan::SubqueryAlias(alias) => &alias.input,
            LogicalPlan::Sort(sort) if sort.fetch.is_none() => &sort.input,
            _ => return None,
        };
    }
}

/// Returns whether `new` can compute its rows from a copy of the state of `old`, because they
/// differ only above their last aggregate.
pub(in crate::views) fn can_replay(old: &ContinuousQuery, new: &ContinuousQuery) -> bool {
    let aggregate = last_aggregate(&old.logical);
    aggregate.is_some()
        && aggregate == last_aggregate(&new.logical)
        && new.dataflow.can_replay(&old.dataflow)
}

/// Returns whether two queries compute the same rows with the same state.
pub(in crate::views) fn is_equivalent(old: &ContinuousQuery, new: &ContinuousQuery) -> bool {
    old.logical == new.logical && old.dataflow.layout() == new.dataflow.layout()
}

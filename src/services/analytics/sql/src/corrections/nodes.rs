//! Changes to single nodes of a plan that keep the optimizer from false conclusions, and the nodes that cannot be saved.

use std::sync::Arc;

use datafusion::common::tree_node::{Transformed, TreeNode as _};
use datafusion::common::{DFSchema, Result, not_impl_err};
use datafusion::logical_expr::expr_rewriter::NamePreserver;
use datafusion::logical_expr::{
    Aggregate, Distinct, Expr, ExprSchemable as _, LogicalPlan, LogicalPlanBuilder, Operator,
    WindowFrame, WindowFrameBound, WindowFrameUnits, lit, when,
};

use crate::dialect::opaque;

/// Corrects a node whose inputs have been corrected.
pub(super) fn correct(mut node: LogicalPlan) -> Result<LogicalPlan> {
    check(&node)?;
    match &mut node {
        // It would be dropped if its columns were unique before a join.
        LogicalPlan::Distinct(Distinct::All(input)) => {
            let keys = input
                .schema()
                .columns()
                .into_iter()
                .map(Expr::Column)
                .collect();
            return Aggregate::try_new(Arc::clone(input), keys, Vec::new())
                .map(LogicalPlan::Aggregate);
        }
        // Without a subquery in it, the columns that only the recursion needs would be pruned.
        LogicalPlan::RecursiveQuery(it) => {
            let subquery = LogicalPlanBuilder::from(Arc::clone(&it.static_term)).alias("#first")?;
            let columns = std::iter::zip(
                subquery.schema().columns(),
                it.static_term.schema().columns(),
            );
            let columns =
                columns.map(|(new, old)| Expr::Column(new).alias_qualified(old.relation, old.name));
            it.static_term = Arc::new(subquery.project(columns)?.build()?);
        }
        LogicalPlan::Unnest(it) => it.input = Arc::new(without_unique_keys(&it.input)?),
        _ => {}
    }
    let names = NamePreserver::new(&node);
    let corrected = node.map_expressions(|expr| {
        let name = names.save(&expr);
        let corrected = expr.transform_up(|it| correct_operands(it).map(Transformed::yes))?;
        Ok(corrected.update_data(|expr| name.restore(expr)))
    })?;
    corrected.data.recompute_schema()
}

fn check(node: &LogicalPlan) -> Result<()> {
    let rounds_double = |expr: &Expr| matches!(expr, Expr::Cast(it) if it.field.data_type().is_decimal() && it.expr.get_type(&DFSchema::empty()).is_ok_and(|it| it.is_floating()));
    match node {
        LogicalPlan::Join(it) if it.filter.as_ref().is_some_and(Expr::contains_outer) => {
            not_impl_err!("an outer query's column in JOIN ... ON; move the condition to WHERE")
        }
        LogicalPlan::Window(it) if is_correlated(&it.input) => {
            not_impl_err!("a window function in a correlated subquery; use PARTITION BY and a join")
        }
        LogicalPlan::Values(it) if it.values.iter().flatten().any(rounds_double) => {
            not_impl_err!("doubles and numerics in one column of VALUES; cast them to one type")
        }
        _ => Ok(()),
    }
}

/// Returns whether a plan uses an outer query's columns, other than in its own lateral subqueries.
fn is_correlated(plan: &LogicalPlan) -> bool {
    !matches!(plan, LogicalPlan::Subquery(_))
        && (plan.contains_outer_reference() || plan.inputs().into_iter().any(is_correlated))
}

/// Hides that columns are unique, which the optimizer would still believe after `unnest` has repeated them.
fn without_unique_keys(plan: &Arc<LogicalPlan>) -> Result<LogicalPlan> {
    let keys = plan.schema().functional_dependencies();
    let rows = LogicalPlanBuilder::from(Arc::clone(plan));
    let columns = plan
        .schema()
        .columns()
        .into_iter()
        .enumerate()
        .map(|(index, column)| {
            if keys.iter().any(|it| it.source_indices.contains(&index)) {
                opaque(vec![column.clone().into()]).alias_qualified(column.relation, column.name)
            } else {
                column.into()
            }
        });
    rows.project(columns)?.build()
}

/// Returns whether a frame can be empty between two that are not. Aggregates then keep the rows of the first.
fn can_have_gaps(frame: &WindowFrame) -> bool {
    use WindowFrameBound::{Following, Preceding};
    frame.units == WindowFrameUnits::Range
        && matches!((&frame.start_bound, &frame.end_bound), (Preceding(a), Preceding(b)) | (Following(a), Following(b)) if !a.is_null() && !b.is_null())
}

fn has_one_row(plan: &LogicalPlan) -> bool {
    match plan {
        LogicalPlan::Projection(it) => has_one_row(&it.input),
        other => matches!(other, LogicalPlan::Aggregate(it) if it.group_expr.is_empty()),
    }
}

fn correct_operands(mut expr: Expr) -> Result<Expr> {
    let varies = |it: &Expr| it.any_column_refs() || it.contains_outer();
    match &mut expr {
        // As a key of one join, it would make nulls equal in the neighbouring joins too.
        Expr::BinaryExpr(it)
            if matches!(
                it.op,
                Operator::IsDistinctFrom | Operator::IsNotDistinctFrom
            ) && varies(&it.left)
                && varies(&it.right) =>
        {
            return Ok(opaque(vec![expr]));
        }
        // A CASE in the list would be taken for a constant.
        Expr::InList(it) if it.list.iter().any(varies) => {
            let tests = it
                .list
                .drain(..)
                .map(|item| Expr::eq(*it.expr.clone(), item));
            let test = tests.fold(lit(false), Expr::or);
            return Ok(if it.negated { !test } else { test });
        }
        // As a join, it would lose the row that an aggregate of no rows has.
        Expr::InSubquery(it) if !it.negated && has_one_row(&it.subquery.subquery) => {
            return Ok(Expr::eq(
                *it.expr.clone(),
                Expr::ScalarSubquery(it.subquery.clone()),
            ));
        }
        // Other conditions on the operand would be copied to the subquery, and remove its nulls.
        Expr::InSubquery(it) if it.negated => *it.expr = opaque(vec![std::mem::take(&mut it.expr)]),
        Expr::WindowFunction(it) if can_have_gaps(&it.params.window_frame) => {
            return not_impl_err!(
                "a bounded RANGE frame without the current row; use ROWS or GROUPS"
            );
        }
        // Rows in the opposite order would be aggregated backwards.
        Expr::WindowFunction(it) => {
            for key in &mut it.params.order_by {
                key.expr = opaque(vec![std::mem::take(&mut key.expr), lit(key.asc)]);
            }
        }
        // The operand would be evaluated, and could fail, for the rows that FILTER excludes.
        Expr::AggregateFunction(it) => {
            if let (Some(filter), [operand @ Expr::ScalarFunction(_), ..]) =
                (&it.params.filter, &mut it.params.args[..])
            {
                *operand = when(*filter.clone(), std::mem::take(operand)).end()?;
            }
        }
        _ => {}
    }
    Ok(expr)
}

//! Corrections of single nodes of a plan.
//!
//! Each correction keeps DataFusion's optimizer from drawing a false conclusion, often by wrapping
//! an expression in [`opaque`]. A node that has no correction is rejected.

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
        // Plan DISTINCT as an aggregate. The optimizer would drop a DISTINCT whose columns were
        // unique before a join.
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
        // Wrap the first term in a subquery. Otherwise the optimizer would prune the columns that
        // only the recursion needs.
        LogicalPlan::RecursiveQuery(recursive) => {
            let subquery =
                LogicalPlanBuilder::from(Arc::clone(&recursive.static_term)).alias("#first")?;
            let columns = std::iter::zip(
                subquery.schema().columns(),
                recursive.static_term.schema().columns(),
            );
            let columns =
                columns.map(|(new, old)| Expr::Column(new).alias_qualified(old.relation, old.name));
            recursive.static_term = Arc::new(subquery.project(columns)?.build()?);
        }
        LogicalPlan::Unnest(unnest) => unnest.input = Arc::new(without_unique_keys(&unnest.input)?),
        _ => {}
    }

    let names = NamePreserver::new(&node);
    let corrected = node.map_expressions(|expr| {
        let name = names.save(&expr);
        let corrected =
            expr.transform_up(|operand| correct_operands(operand).map(Transformed::yes))?;
        Ok(corrected.update_data(|expr| name.restore(expr)))
    })?;
    corrected.data.recompute_schema()
}

/// Rejects the nodes that DataFusion evaluates incorrectly and that have no workaround.
fn check(node: &LogicalPlan) -> Result<()> {
    let rounds_double = |expr: &Expr| {
        let Expr::Cast(cast) = expr else { return false };
        cast.field.data_type().is_decimal()
            && cast
                .expr
                .get_type(&DFSchema::empty())
                .is_ok_and(|from| from.is_floating())
    };

    match node {
        LogicalPlan::Join(join) if join.filter.as_ref().is_some_and(Expr::contains_outer) => {
            not_impl_err!("an outer query's column in JOIN ... ON; move the condition to WHERE")
        }
        LogicalPlan::Window(window) if is_correlated(&window.input) => {
            not_impl_err!("a window function in a correlated subquery; use PARTITION BY and a join")
        }
        LogicalPlan::Values(rows) if rows.values.iter().flatten().any(rounds_double) => {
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

/// Hides that columns are unique, which the optimizer would still believe after `unnest` has
/// repeated them.
fn without_unique_keys(plan: &Arc<LogicalPlan>) -> Result<LogicalPlan> {
    let keys = plan.schema().functional_dependencies();
    let rows = LogicalPlanBuilder::from(Arc::clone(plan));
    let columns = plan
        .schema()
        .columns()
        .into_iter()
        .enumerate()
        .map(|(index, column)| {
            if keys.iter().any(|key| key.source_indices.contains(&index)) {
                opaque(vec![column.clone().into()]).alias_qualified(column.relation, column.name)
            } else {
                column.into()
            }
        });
    rows.project(columns)?.build()
}

/// Returns whether a window frame can be empty for a row between two rows whose frames are not.
/// DataFusion's aggregates then keep the values of the earlier frame.
fn can_have_gaps(frame: &WindowFrame) -> bool {
    use WindowFrameBound::{Following, Preceding};
    // A null offset stands for UNBOUNDED.
    let excludes_current_row = match (&frame.start_bound, &frame.end_bound) {
        (Preceding(start), Preceding(end)) | (Following(start), Following(end)) => {
            !start.is_null() && !end.is_null()
        }
        _ => false,
    };
    frame.units == WindowFrameUnits::Range && excludes_current_row
}

/// Returns whether a plan is an aggregate without `GROUP BY`, which has exactly one row.
fn has_one_row(plan: &LogicalPlan) -> bool {
    match plan {
        LogicalPlan::Projection(projection) => has_one_row(&projection.input),
        LogicalPlan::Aggregate(aggregate) => aggregate.group_expr.is_empty(),
        _ => false,
    }
}

/// Corrects one expression whose operands have been corrected.
fn correct_operands(mut expr: Expr) -> Result<Expr> {
    let varies = |operand: &Expr| operand.any_column_refs() || operand.contains_outer();
    match &mut expr {
        // Keep IS DISTINCT FROM from becoming a join key, which would make nulls equal in the
        // neighbouring joins too.
        Expr::BinaryExpr(binary)
            if matches!(
                binary.op,
                Operator::IsDistinctFrom | Operator::IsNotDistinctFrom
            ) && varies(&binary.left)
                && varies(&binary.right) =>
        {
            return Ok(opaque(vec![expr]));
        }
        // Expand the list into comparisons. DataFusion would take a CASE in the list for a
        // constant.
        Expr::InList(in_list) if in_list.list.iter().any(varies) => {
            let tests = in_list
                .list
                .drain(..)
                .map(|item| Expr::eq(*in_list.expr.clone(), item));
            let test = tests.fold(lit(false), Expr::or);
            return Ok(if in_list.negated { !test } else { test });
        }
        // Compare with the subquery's only value. A join would lose the row that an aggregate of no
        // rows has.
        Expr::InSubquery(test) if !test.negated && has_one_row(&test.subquery.subquery) => {
            return Ok(Expr::eq(
                *test.expr.clone(),
                Expr::ScalarSubquery(test.subquery.clone()),
            ));
        }
        // Hide the operand of NOT IN. The optimizer would copy other conditions on it to the
        // subquery, and so remove the subquery's nulls.
        Expr::InSubquery(test) if test.negated => {
            *test.expr = opaque(vec![std::mem::take(&mut test.expr)])
        }
        Expr::WindowFunction(call) if can_have_gaps(&call.params.window_frame) => {
            return not_impl_err!(
                "a bounded RANGE frame without the current row; use ROWS or GROUPS"
            );
        }
        // Hide the sort keys. If the input is sorted in the opposite order, DataFusion would
        // aggregate it backwards.
        Expr::WindowFunction(call) => {
            for key in &mut call.params.order_by {
                key.expr = opaque(vec![std::mem::take(&mut key.expr), lit(key.asc)]);
            }
        }
        // Guard the operand with the FILTER. It would otherwise be evaluated, and could fail, for
        // the excluded rows.
        Expr::AggregateFunction(call) => {
            if let (Some(filter), [operand @ Expr::ScalarFunction(_), ..]) =
                (&call.params.filter, &mut call.params.args[..])
            {
                *operand = when(*filter.clone(), std::mem::take(operand)).end()?;
            }
        }
        _ => {}
    }
    Ok(expr)
}

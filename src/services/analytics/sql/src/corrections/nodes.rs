//! Workarounds for DataFusion bugs that each concern a single node of a logical plan.
//!
//! `correct_plan` calls [`correct`] for every node of a query's plan, from the leaves up, before
//! the optimizer runs. Most nodes need nothing. A node that would give a wrong result is rewritten
//! to an equivalent form that avoids the bug. If there is no such form, the query is rejected.
//!
//! Many workarounds *hide* an expression by wrapping it in [`opaque`]. That function returns its
//! first argument unchanged, but the optimizer cannot see through the call, and so cannot apply the
//! faulty rule. Each comment below shows a query that needs its workaround.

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
        // Plan DISTINCT as a GROUP BY of all columns. The optimizer drops a DISTINCT whose columns
        // were unique, even if a join has since repeated their values:
        //   SELECT DISTINCT s.id FROM (SELECT id FROM t GROUP BY id) s JOIN t ON t.id = s.id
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
        // Wrap the term before UNION in a subquery, and select its columns under their old names.
        // (`#first` is just an alias for that subquery.) Otherwise the optimizer would remove a
        // column that only the recursion reads, such as `n` here:
        //   WITH RECURSIVE r(n, k) AS (SELECT 1, 10 UNION ALL SELECT n + 1, n * 2 FROM r ...)
        //   SELECT k FROM r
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

    // Correct the node's expressions. Keep their names, because parent nodes refer to the node's
    // columns by these names.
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
    // Recognizes a cast of a double to a decimal, which DataFusion adds to give a column of VALUES
    // a single type.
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

/// Returns `plan` with its unique columns hidden. `unnest` repeats a row once for each element of
/// its list, but the optimizer would still take such a column for unique afterwards.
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

/// Returns whether a window frame can be empty for a row in the middle of its partition. For
/// example, `RANGE BETWEEN 1 PRECEDING AND 1 PRECEDING` over the values 1, 2, 5, 6 is empty for 5.
/// DataFusion's aggregates would then wrongly keep the values of the previous frame.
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
        // Hide `a.x IS NOT DISTINCT FROM b.x`, so that it does not become a join key. As a key, it
        // would make nulls equal in the keys of the neighbouring joins too.
        Expr::BinaryExpr(binary)
            if matches!(
                binary.op,
                Operator::IsDistinctFrom | Operator::IsNotDistinctFrom
            ) && varies(&binary.left)
                && varies(&binary.right) =>
        {
            return Ok(opaque(vec![expr]));
        }
        // Turn `x IN (a, b)` into `x = a OR x = b` if an item depends on the row. DataFusion would
        // take the CASE in `3 IN (CASE WHEN id = 1 THEN 7 ELSE qty END, 7)` for a constant.
        Expr::InList(in_list) if in_list.list.iter().any(varies) => {
            let tests = in_list
                .list
                .drain(..)
                .map(|item| Expr::eq(*in_list.expr.clone(), item));
            let test = tests.fold(lit(false), Expr::or);
            return Ok(if in_list.negated { !test } else { test });
        }
        // Turn `0 IN (SELECT count(*) FROM c WHERE c.id = o.id)` into `0 = (SELECT ...)`. The
        // subquery always returns one row, even if nothing matches. DataFusion would run IN as a
        // join, which has no row in that case, and so would never find the count 0.
        Expr::InSubquery(test) if !test.negated && has_one_row(&test.subquery.subquery) => {
            return Ok(Expr::eq(
                *test.expr.clone(),
                Expr::ScalarSubquery(test.subquery.clone()),
            ));
        }
        // Hide `id` in `id NOT IN (SELECT x FROM t) AND id > 2`. The optimizer would add `x > 2` to
        // the subquery. That removes the subquery's nulls, which must keep NOT IN from being true.
        Expr::InSubquery(test) if test.negated => {
            *test.expr = opaque(vec![std::mem::take(&mut test.expr)])
        }
        Expr::WindowFunction(call) if can_have_gaps(&call.params.window_frame) => {
            return not_impl_err!(
                "a bounded RANGE frame without the current row; use ROWS or GROUPS"
            );
        }
        // Hide the sort keys. In `array_agg(id) OVER (ORDER BY id), row_number() OVER (ORDER BY id
        // DESC)`, DataFusion would sort only once and run one window backwards, which can reverse
        // the array. The second argument of `opaque` is the key's direction. Its value is unused:
        // it only makes the ascending and the descending key different expressions.
        Expr::WindowFunction(call) => {
            for key in &mut call.params.order_by {
                key.expr = opaque(vec![std::mem::take(&mut key.expr), lit(key.asc)]);
            }
        }
        // Turn `sum(10 / qty) FILTER (WHERE qty <> 0)` into `sum(CASE WHEN qty <> 0 THEN 10 / qty
        // END) FILTER (...)`. DataFusion evaluates the operand for the excluded rows too, where it
        // could fail. (Operators such as `/` are scalar functions in this dialect.)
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

//! Workarounds for queries to which DataFusion 54 returns wrong results.
//!
//! The planner calls this module at three stages. [`check_clauses`] rejects syntax that has no
//! workaround. [`correct_plan`] rewrites the unoptimized plan into a form that the optimizer
//! handles correctly. [`guard_filters`] fixes the order of evaluation in the optimized plan.
//!
//! `test_sql_semantics.py` or the differential test has a case for each workaround, which shows at
//! an upgrade whether it is still needed.

mod nodes;

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;

use datafusion::common::tree_node::{Transformed, TreeNode};
use datafusion::common::{Result, ScalarValue, TableReference, not_impl_err};
use datafusion::logical_expr::expr::{Case, Exists, InList, InSubquery};
use datafusion::logical_expr::expr_rewriter::NamePreserver;
use datafusion::logical_expr::utils::split_binary_owned;
use datafusion::logical_expr::{
    BinaryExpr, Expr, LogicalPlan, LogicalPlanBuilder, Operator, Subquery, TableSource, ident, lit,
    when,
};
use datafusion::sql::sqlparser::ast::{
    self, JoinConstraint, JoinOperator, Query, Select, SelectItem, SetExpr, SetOperator,
    SetQuantifier, Statement, TableFactor, Visit, Visitor,
};

use crate::error::{ErrorKind, QueryResult};

/// The name that the column of an `IN`, `ANY` or `ALL` subquery gets. The `#` keeps it apart from
/// the outer query's columns.
const COMPARED: &str = "#compared";

/// Rejects the clauses that DataFusion accepts but ignores or evaluates incorrectly.
pub(crate) fn check_clauses(statement: &Statement) -> QueryResult<()> {
    match statement.visit(&mut UnsupportedClauses) {
        ControlFlow::Continue(()) => Ok(()),
        ControlFlow::Break(clause) => {
            Err(ErrorKind::Unsupported.error(format!("not supported: {clause}")))
        }
    }
}

/// A visitor that stops at the first unsupported clause, with its description.
struct UnsupportedClauses;

impl Visitor for UnsupportedClauses {
    type Break = String;

    fn pre_visit_query(&mut self, query: &Query) -> ControlFlow<String> {
        // Reject a WITH query that calls `random()` and is read twice. Each read would get
        // different values.
        for cte in query.with.iter().flat_map(|with| &with.cte_tables) {
            if is_random(&cte.query) && count_references(query, &cte.alias.name) > 1 {
                return ControlFlow::Break(format!(
                    "several uses of {}, which has random values",
                    cte.alias.name
                ));
            }
        }

        // Reject `INTERSECT ALL` and `EXCEPT ALL`.
        let mut pending = vec![&query.body];
        while let Some(body) = pending.pop() {
            if let SetExpr::SetOperation {
                op,
                set_quantifier,
                left,
                right,
            } = &**body
            {
                if *op != SetOperator::Union && *set_quantifier == SetQuantifier::All {
                    return ControlFlow::Break(format!("{op} ALL"));
                }
                pending.extend([left, right]);
            }
        }
        ControlFlow::Continue(())
    }

    fn pre_visit_expr(&mut self, expr: &ast::Expr) -> ControlFlow<String> {
        // Reject a whole row as an argument, as in `f(t.*)`, and a fraction before a unit, as in
        // `INTERVAL '1.5' DAY`.
        let is_row = |argument: &_| {
            matches!(
                argument,
                ast::FunctionArg::Unnamed(ast::FunctionArgExpr::QualifiedWildcard(_))
            )
        };
        match expr {
            ast::Expr::Function(ast::Function {
                args: ast::FunctionArguments::List(list),
                ..
            }) if list.args.iter().any(is_row) => {
                ControlFlow::Break(format!("{expr}; name a column"))
            }
            ast::Expr::Interval(interval)
                if interval.leading_field.is_some() && interval.value.to_string().contains('.') =>
            {
                ControlFlow::Break(format!("{expr}; put the unit inside the quotes"))
            }
            _ => ControlFlow::Continue(()),
        }
    }

    /// Rejects some outer joins with `USING (n)` or `NATURAL`. DataFusion can take the shared
    /// column `n` from the side that has no matching row, and so return null for it.
    fn pre_visit_select(&mut self, select: &Select) -> ControlFlow<String> {
        use JoinConstraint::{Natural, Using};
        use JoinOperator::{FullOuter, Left, LeftOuter, Right, RightOuter};

        // The dialect replaces a plain `*` with the right columns.
        let has_wildcard = select.projection.iter().any(
            |item| matches!(item, SelectItem::Wildcard(options) if *options != Default::default()),
        );

        let mut pending: Vec<_> = select.from.iter().collect();
        while let Some(from) = pending.pop() {
            for join in &from.joins {
                let (constraint, clause) = match &join.join_operator {
                    Left(on) | LeftOuter(on) if has_wildcard => {
                        (on, "* with options, from a left join")
                    }
                    Right(on) | RightOuter(on) | FullOuter(on) => (on, "a right or full join"),
                    _ => continue,
                };
                if matches!(constraint, Using(_) | Natural) {
                    return ControlFlow::Break(format!("{clause} with USING or NATURAL; use ON"));
                }
            }

            // Also check the joins in parentheses.
            let joined = from.joins.iter().map(|join| &join.relation);
            for table in joined.chain([&from.relation]) {
                if let TableFactor::NestedJoin {
                    table_with_joins, ..
                } = table
                {
                    pending.push(table_with_joins);
                }
            }
        }
        ControlFlow::Continue(())
    }

    fn pre_visit_table_factor(&mut self, table: &TableFactor) -> ControlFlow<String> {
        let clause = match table {
            TableFactor::Table {
                sample: Some(_), ..
            }
            | TableFactor::Derived {
                sample: Some(_), ..
            } => "TABLESAMPLE",
            TableFactor::Table {
                with_ordinality: true,
                ..
            } => "WITH ORDINALITY",
            _ => return ControlFlow::Continue(()),
        };
        ControlFlow::Break(clause.to_owned())
    }
}

/// Returns whether a query calls `random` or `uuid`.
fn is_random(query: &Query) -> bool {
    let found = ast::visit_expressions(query, |expr| match expr {
        ast::Expr::Function(function)
            if ["random", "uuid"].contains(&&*function.name.to_string().to_lowercase()) =>
        {
            ControlFlow::Break(())
        }
        _ => ControlFlow::Continue(()),
    });
    found.is_break()
}

/// Counts how often `query` reads `table`.
fn count_references(query: &Query, table: &ast::Ident) -> usize {
    let mut count = 0;
    let _ = ast::visit_relations(query, |name| {
        if name
            .to_string()
            .trim_matches('"')
            .eq_ignore_ascii_case(&table.value)
        {
            count += 1;
        }
        ControlFlow::<()>::Continue(())
    });
    count
}

/// Makes the filters of an optimized plan evaluate a function only for the rows that need it, as in
/// `n > 0 AND 1 / n < 1`.
pub(crate) fn guard_filters(plan: LogicalPlan) -> Result<LogicalPlan> {
    let guarded = plan.transform_up_with_subqueries(|node| match node {
        LogicalPlan::Filter(_) => {
            node.map_expressions(|filter| guard(filter).map(Transformed::yes))
        }
        LogicalPlan::Join(mut join) => {
            join.filter = join.filter.map(guard).transpose()?;
            Ok(Transformed::yes(LogicalPlan::Join(join)))
        }
        other => Ok(Transformed::no(other)),
    })?;
    Ok(guarded.data)
}

/// Rewrites a filter's `AND` or `OR` as a `CASE`, which evaluates its branches lazily:
///
/// ```text
///   a AND f(x)  =>  CASE WHEN a IS NOT TRUE THEN false WHEN f(x) IS NOT TRUE THEN false ELSE true END
///   a OR f(x)   =>  CASE WHEN a THEN true WHEN f(x) THEN true ELSE false END
/// ```
///
/// A null result becomes false, which is the same to a filter.
pub(crate) fn guard(filter: Expr) -> Result<Expr> {
    // Only a function call can fail. In this dialect, casts and arithmetic are calls too.
    let can_fail = |test: &Expr| {
        test.exists(|node| Ok(matches!(node, Expr::ScalarFunction(_))))
            .unwrap_or(true)
    };
    let op = match filter {
        Expr::BinaryExpr(BinaryExpr {
            op: op @ (Operator::And | Operator::Or),
            ..
        }) if can_fail(&filter) => op,
        other => return Ok(other),
    };

    // Put the tests that cannot fail first. The sort is stable.
    let mut tests = split_binary_owned(filter, op);
    tests.sort_by_cached_key(can_fail);

    let branch = |test| {
        Ok(match op {
            Operator::And => (guard(test)?.is_not_true().into(), lit(false).into()),
            _ => (guard(test)?.into(), lit(true).into()),
        })
    };
    let branches = tests.into_iter().map(branch).collect::<Result<_>>()?;
    Ok(Expr::Case(Case::new(
        None,
        branches,
        Some(lit(op == Operator::And).into()),
    )))
}

/// Rewrites an unoptimized plan into an equivalent one that the optimizer handles correctly.
pub(crate) fn correct_plan(plan: LogicalPlan) -> Result<LogicalPlan> {
    let mut sources = BTreeMap::<TableReference, Vec<Arc<dyn TableSource>>>::new();
    let corrected = plan.transform_up_with_subqueries(|node| {
        if let LogicalPlan::TableScan(scan) = &node {
            // Give each further call of a table function its own name, by appending `#2`, `#3` and
            // so on. DataFusion compares scans by name, and all calls of a function have the same
            // name. So it would reuse a subquery on `latest('a')` for `latest('b')`.
            let earlier = sources.entry(scan.table_name.clone()).or_default();
            earlier.push(Arc::clone(&scan.source));
            if !Arc::ptr_eq(&earlier[0], &scan.source) {
                let name = TableReference::bare(format!("{}#{}", scan.table_name, earlier.len()));
                let renamed = LogicalPlanBuilder::scan(name, Arc::clone(&scan.source), None)?;
                return Ok(Transformed::yes(
                    renamed.alias(scan.table_name.clone())?.build()?,
                ));
            }
        }

        // Correct the node itself, and then the IN, ANY and ALL in its expressions. Keep each
        // expression's name, by which parent nodes refer to it.
        let node = nodes::correct(node)?;
        let names = NamePreserver::new(&node);
        let is_filter = matches!(node, LogicalPlan::Filter(_));
        node.map_expressions(|expr| {
            let name = names.save(&expr);
            let corrected = if is_filter {
                correct_filter(expr)
            } else {
                correct_expr(expr, NullResult::Distinct)
            };
            Ok(corrected?.update_data(|expr| name.restore(expr)))
        })
        .map(|corrected| Transformed::yes(corrected.data))
    })?;
    Ok(corrected.data)
}

/// Corrects each `AND`-separated condition of a filter. A condition `column [NOT] IN (subquery)`
/// stays as it is if the subquery is not correlated, because DataFusion has a correct and faster
/// join for it.
fn correct_filter(filter: Expr) -> Result<Transformed<Expr>> {
    match &filter {
        Expr::BinaryExpr(binary) if binary.op == Operator::And => {
            filter.map_children(correct_filter)
        }
        Expr::InSubquery(test)
            if test.subquery.outer_ref_columns.is_empty() && test.expr.any_column_refs() =>
        {
            filter.map_children(|operand| correct_expr(operand, NullResult::Distinct))
        }
        _ => correct_expr(filter, NullResult::SameAsFalse),
    }
}

/// The effect of a null result at the place where an expression stands.
#[derive(Clone, Copy, PartialEq, Eq)]
enum NullResult {
    /// Null acts like false, as in a filter, under any number of `AND`s and `OR`s.
    SameAsFalse,
    /// Null differs from false, as under `NOT` or in a select list.
    Distinct,
}

/// Corrects the handling of nulls and of column names in `IN`, `ANY` and `ALL`.
fn correct_expr(expr: Expr, null_result: NullResult) -> Result<Transformed<Expr>> {
    let null_is_false = null_result == NullResult::SameAsFalse;
    let is_and_or = matches!(
        expr,
        Expr::BinaryExpr(BinaryExpr {
            op: Operator::And | Operator::Or,
            ..
        })
    );
    let in_children = if is_and_or {
        null_result
    } else {
        NullResult::Distinct
    };
    let expr = expr.map_children(|child| correct_expr(child, in_children))?;
    expr.transform_data(|expr| {
        Ok(Transformed::yes(match expr {
            // In `n < ANY (SELECT n FROM t)`, DataFusion moves the left `n` into the subquery,
            // where it would mean the subquery's own `n`. So rename the subquery's column.
            Expr::SetComparison(mut comparison) => {
                check_correlation(&comparison.subquery)?;
                rename_column(&mut comparison.subquery)?;
                Expr::SetComparison(comparison)
            }
            Expr::Exists(test) => {
                check_correlation(&test.subquery)?;
                Expr::Exists(test)
            }
            Expr::InSubquery(test) if test.negated || !null_is_false => null_aware_in(test)?,
            Expr::InSubquery(test) => {
                check_correlation(&test.subquery)?;
                Expr::InSubquery(test)
            }
            Expr::InList(test)
                if test.negated || !null_is_false || test.list.iter().any(is_null) =>
            {
                null_aware_list(test)?
            }
            other => return Ok(Transformed::no(other)),
        }))
    })
}

/// Rewrites `x IN (1, NULL)` as `CASE WHEN x IS NOT NULL THEN x IN (1) OR NULL ELSE NULL END`. The
/// optimizer merges lists as if neither `x` nor an item could be null.
fn null_aware_list(mut test: InList) -> Result<Expr> {
    let is_negated = test.negated;
    let is_known = test.expr.clone().is_not_null();
    let has_null = test.list.iter().any(is_null);
    test.list.retain(|item| !is_null(item));
    if test.list.is_empty() {
        return Ok(unknown());
    }

    // With a null in the list, the result is null unless another item matches.
    let result = if !has_null {
        Expr::InList(test)
    } else if is_negated {
        Expr::InList(test).and(unknown())
    } else {
        Expr::InList(test).or(unknown())
    };
    when(is_known, result).otherwise(unknown())
}

fn is_null(item: &Expr) -> bool {
    item.as_literal().is_some_and(ScalarValue::is_null)
}

/// Adds the cases in which `x IN (subquery)` is null. DataFusion computes the test with a join that
/// returns only true or false. The result is:
///
/// ```text
///   (x IN (subquery)) IS TRUE
///   OR (EXISTS (a null in the subquery) OR x IS NULL AND EXISTS (subquery)) AND NULL
/// ```
fn null_aware_in(mut test: InSubquery) -> Result<Expr> {
    let is_negated = std::mem::take(&mut test.negated);
    check_correlation(&test.subquery)?;
    rename_column(&mut test.subquery)?;

    let subquery = &test.subquery;
    let exists = |rows: LogicalPlanBuilder| -> Result<Expr> {
        // Without a correlation this becomes a nested loop join, for which one row is enough.
        let rows = if subquery.outer_ref_columns.is_empty() {
            rows.limit(0, Some(1))?
        } else {
            rows
        };
        let subquery = Subquery {
            subquery: Arc::new(rows.build()?),
            ..subquery.clone()
        };
        Ok(Expr::Exists(Exists::new(subquery, false)))
    };

    // Without a match, the result is null if the subquery has a null, or if the operand is null and
    // the subquery has any row.
    let rows = LogicalPlanBuilder::from(Arc::clone(&subquery.subquery));
    let value = ident(COMPARED);
    let has_null = exists(rows.clone().filter(value.is_null())?)?;
    let is_unknown = has_null.or(test.expr.clone().is_null().and(exists(rows)?));

    // Without IS TRUE, the optimizer would turn the negation back into NOT IN.
    let result = Expr::InSubquery(test)
        .is_true()
        .or(is_unknown.and(unknown()));
    Ok(if is_negated { !result } else { result })
}

/// Rejects a correlated subquery that has `OFFSET`, or an aggregate without `GROUP BY`. DataFusion
/// converts a correlated subquery to a join, which would change the rows of these. For example,
/// `EXISTS (SELECT count(*) FROM u WHERE u.n = t.n)` is always true, but the join needs a match.
fn check_correlation(subquery: &Subquery) -> Result<()> {
    let is_affected = subquery.subquery.exists(|node| {
        let changes_rows = match node {
            LogicalPlan::Aggregate(aggregate) => aggregate.group_expr.is_empty(),
            LogicalPlan::Limit(limit) => limit.skip.is_some(),
            _ => false,
        };
        Ok(changes_rows && !node.all_out_ref_exprs().is_empty())
    })?;
    if is_affected {
        not_impl_err!(
            "OFFSET or an aggregate without GROUP BY in a correlated EXISTS, IN, ANY or ALL"
        )
    } else {
        Ok(())
    }
}

/// Gives the single column of a subquery a name that the outer query does not use.
fn rename_column(subquery: &mut Subquery) -> Result<()> {
    let rows = LogicalPlanBuilder::from(Arc::clone(&subquery.subquery));
    let columns = rows.schema().columns().into_iter();
    subquery.subquery = Arc::new(
        rows.project(columns.map(|column| Expr::Column(column).alias(COMPARED)))?
            .build()?,
    );
    Ok(())
}

/// Returns the boolean null.
fn unknown() -> Expr {
    lit(ScalarValue::Boolean(None))
}

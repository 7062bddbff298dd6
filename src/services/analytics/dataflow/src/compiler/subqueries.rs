//! Rewrites the subqueries of an optimized plan as joins that the operators can maintain.
//!
//! The optimizer has already turned `EXISTS`, `IN` and correlated scalar subqueries into joins. It
//! leaves two forms that only DataFusion can run:
//!
//! ```text
//!   SELECT x - (SELECT ...) FROM t   =>  t CROSS JOIN <one row>
//!   t WHERE x > (SELECT ...)         =>  t SEMI JOIN <one row> ON x > value
//!
//!   t WHERE x NOT IN (SELECT y ...)  =>  t ANTI JOIN <subquery> ON x = y
//!                                          ANTI JOIN <subquery> ON y IS NULL OR x IS NULL
//! ```
//!
//! The generated columns have names that start with `#`, which keeps them apart from the user's.

use std::sync::Arc;

use datafusion::arrow::array::AsArray as _;
use datafusion::arrow::datatypes::{DataType, Int64Type};
use datafusion::common::tree_node::{Transformed, TreeNode as _};
use datafusion::common::{Column, JoinType, NullEquality, Result, exec_err, plan_err};
use datafusion::functions_aggregate::expr_fn::{count, min};
use datafusion::logical_expr::expr_rewriter::NamePreserver;
use datafusion::logical_expr::utils::{conjunction, split_conjunction_owned};
use datafusion::logical_expr::{
    Aggregate, BinaryExpr, ColumnarValue, Expr, Filter, Join, JoinConstraint, LogicalPlan,
    Operator, Projection, ScalarUDF, SkipType, Sort, Volatility, create_udf, ident, lit,
};

/// Returns an equivalent plan without subqueries.
///
/// # Errors
/// The plan has a subquery that the optimizer could not separate from its outer query.
pub(super) fn replace_with_joins(plan: &LogicalPlan) -> Result<LogicalPlan> {
    let mut rewriter = Rewriter::default();
    let rewritten = plan
        .clone()
        .transform_up_with_subqueries(|node| rewriter.rewrite(node).map(Transformed::yes))?;
    Ok(rewritten.data)
}

#[derive(Default)]
struct Rewriter {
    generated_names: usize,
}

impl Rewriter {
    fn new_name(&mut self) -> String {
        self.generated_names += 1;
        format!("#subquery{}", self.generated_names)
    }

    /// Rewrites a node whose inputs and subqueries have been rewritten.
    fn rewrite(&mut self, node: LogicalPlan) -> Result<LogicalPlan> {
        let node = match node {
            LogicalPlan::Filter(filter) if has_subquery(&filter.predicate) => {
                return self.filter(filter);
            }
            LogicalPlan::Join(join) if join.null_aware => return self.not_in(&join),
            LogicalPlan::Join(join) if tests_existence(join.join_type) => narrow_right_side(join)?,
            other => other,
        };

        if node.expressions().iter().any(has_subquery) {
            self.join_values(node)
        } else {
            Ok(node)
        }
    }

    /// Rewrites a filter that has scalar subqueries. A comparison with a subquery becomes a semi
    /// join, which needs to visit only the rows for which a new value changes the outcome.
    fn filter(&mut self, filter: Filter) -> Result<LogicalPlan> {
        let (dependent, plain): (Vec<_>, Vec<_>) = split_conjunction_owned(filter.predicate)
            .into_iter()
            .partition(has_subquery);

        // Apply the plain conditions first, so that the joins store fewer rows.
        let mut rows = Arc::unwrap_or_clone(filter.input);
        if let Some(predicate) = conjunction(plain) {
            rows = LogicalPlan::Filter(Filter::try_new(predicate, Arc::new(rows))?);
        }

        for condition in dependent {
            rows = if let Some(comparison) = as_comparison(&condition) {
                self.semi_join(rows, comparison)?
            } else {
                let filter = Filter::try_new(condition, Arc::new(rows))?;
                self.join_values(LogicalPlan::Filter(filter))?
            };
        }
        Ok(rows)
    }

    /// Keeps the `rows` for which a result of [`as_comparison`] holds.
    fn semi_join(&mut self, rows: LogicalPlan, comparison: BinaryExpr) -> Result<LogicalPlan> {
        let mut subqueries = Vec::new();
        let value = self.extract(*comparison.right, &mut subqueries)?.data;
        let first = subqueries.remove(0);
        let values = subqueries.into_iter().try_fold(first, cross_join)?;

        let name = self.new_name();
        let bound = project(values, vec![value.alias(&name)])?;
        if comparison.op == Operator::Eq {
            let on = vec![(*comparison.left, ident(name))];
            return join(rows, bound, JoinType::LeftSemi, on, None);
        }

        let filter = BinaryExpr::new(comparison.left, comparison.op, ident(name).into());
        let filter = Some(Expr::BinaryExpr(filter));
        join(rows, bound, JoinType::LeftSemi, Vec::new(), filter)
    }

    /// Adds the value of each of a node's subqueries as a column to the node's first input.
    fn join_values(&mut self, node: LogicalPlan) -> Result<LogicalPlan> {
        let columns = node.schema().columns();
        let names = NamePreserver::new(&node);
        let mut subqueries = Vec::new();
        let node = node.map_expressions(|expr| {
            let name = names.save(&expr);
            let extracted = self.extract(expr, &mut subqueries)?;
            Ok(extracted.update_data(|expr| name.restore(expr)))
        })?;
        if node.data.inputs().is_empty() {
            return plan_err!("a continuous query cannot have a subquery in VALUES");
        }

        let node = node.data.map_children(|input| {
            let joined = subqueries.drain(..).try_fold(input, cross_join)?;
            Ok(Transformed::yes(joined))
        })?;
        let node = node.data.recompute_schema()?;

        // Remove the added columns if the node passes them on, as a filter does.
        if node.schema().fields().len() == columns.len() {
            Ok(node)
        } else {
            project(node, columns.into_iter().map(Expr::Column).collect())
        }
    }

    /// Replaces each scalar subquery in `expr` with a column, and adds a plan that has this column
    /// and exactly one row to `subqueries`.
    fn extract(
        &mut self,
        expr: Expr,
        subqueries: &mut Vec<LogicalPlan>,
    ) -> Result<Transformed<Expr>> {
        expr.transform_up(|part| match part {
            Expr::ScalarSubquery(subquery) if subquery.outer_ref_columns.is_empty() => {
                let name = self.new_name();
                let rows = order_limits(Arc::unwrap_or_clone(subquery.subquery))?;
                subqueries.push(single_row(rows, &name)?);
                Ok(Transformed::yes(ident(name)))
            }
            Expr::ScalarSubquery(_) => plan_err!(
                "a continuous query cannot have this correlated subquery: put it in WHERE or the \
                 select list, and compare the outer columns only for equality"
            ),
            other if is_subquery(&other) => plan_err!(
                "a continuous query cannot have this EXISTS, IN, ANY or ALL: put it in WHERE, or \
                 use a join"
            ),
            other => Ok(Transformed::no(other)),
        })
    }

    /// Rewrites the join for `x NOT IN (SELECT y ...)`, which is true if the subquery has no rows.
    /// Otherwise it is true only if every comparison is false, so that no operand may be null.
    fn not_in(&mut self, null_aware: &Join) -> Result<LogicalPlan> {
        let ([(operand, candidate)], None) = (&null_aware.on[..], &null_aware.filter) else {
            return plan_err!("a continuous query cannot have this NOT IN; use NOT EXISTS");
        };
        let left = LogicalPlan::clone(&null_aware.left);
        let right = LogicalPlan::clone(&null_aware.right);
        let on = null_aware.on.clone();
        let unequal = join(left, right.clone(), JoinType::LeftAnti, on, None)?;

        // This side has at most two distinct rows, so that it rarely changes the join.
        let name = self.new_name();
        let nulls = project(right, vec![candidate.clone().is_null().alias(&name)])?;
        let is_unknown = ident(name).or(operand.clone().is_null());
        join(
            unequal,
            nulls,
            JoinType::LeftAnti,
            Vec::new(),
            Some(is_unknown),
        )
    }
}

/// Returns whether a join only tests if a left row has a match.
pub(super) fn tests_existence(join_type: JoinType) -> bool {
    matches!(
        join_type,
        JoinType::LeftSemi | JoinType::LeftAnti | JoinType::LeftMark
    )
}

fn is_subquery(expr: &Expr) -> bool {
    matches!(
        expr,
        Expr::ScalarSubquery(_) | Expr::InSubquery(_) | Expr::Exists(_) | Expr::SetComparison(_)
    )
}

fn has_subquery(expr: &Expr) -> bool {
    let found = expr.exists(|part| Ok(is_subquery(part)));
    found.expect("the test cannot fail")
}

/// Returns a condition as a comparison of a row's value, on the left, with a value that depends
/// only on subqueries. Returns `None` if the condition has another form.
fn as_comparison(condition: &Expr) -> Option<BinaryExpr> {
    use Operator::{Eq, Gt, GtEq, Lt, LtEq};
    let Expr::BinaryExpr(BinaryExpr {
        left,
        op: op @ (Eq | Gt | GtEq | Lt | LtEq),
        right,
    }) = condition
    else {
        return None;
    };

    let comparison = if has_subquery(left) {
        BinaryExpr::new(right.clone(), op.swap()?, left.clone())
    } else {
        BinaryExpr::new(left.clone(), *op, right.clone())
    };
    let is_separated = !has_subquery(&comparison.left) && !comparison.right.any_column_refs();
    is_separated.then_some(comparison)
}

/// Reduces the right side of an existence test to the columns that the test reads. The join ignores
/// a further copy of a right row, so with fewer columns it has less to do.
fn narrow_right_side(mut join: Join) -> Result<LogicalPlan> {
    let exprs = join.on.iter().map(|(_, right)| right).chain(&join.filter);
    let read: Vec<&Column> = exprs.flat_map(Expr::column_refs).collect();
    let mut columns = join.right.schema().columns();
    columns.retain(|column| read.contains(&column));

    // The join keeps its schema, in which the name of a mark depends on the right side's columns.
    let right = order_limits(Arc::unwrap_or_clone(join.right))?;
    let columns = columns.into_iter().map(Expr::Column).collect();
    join.right = Arc::new(project(right, columns)?);
    Ok(LogicalPlan::Join(join))
}

/// Gives each `LIMIT` without an order an empty one, so that it takes the least rows. Any rows are
/// correct, and the planner itself adds such limits to subqueries.
fn order_limits(plan: LogicalPlan) -> Result<LogicalPlan> {
    let ordered = plan.transform_up(|node| match node {
        LogicalPlan::Limit(mut limit)
            if !matches!(*limit.input, LogicalPlan::Sort(_))
                && matches!(limit.get_skip_type()?, SkipType::Literal(0)) =>
        {
            limit.input = Arc::new(LogicalPlan::Sort(Sort {
                expr: Vec::new(),
                input: limit.input,
                fetch: None,
            }));
            Ok(Transformed::yes(LogicalPlan::Limit(limit)))
        }
        other => Ok(Transformed::no(other)),
    })?;
    Ok(ordered.data)
}

/// Returns whether a plan is an aggregate without `GROUP BY`.
fn has_one_row(plan: &LogicalPlan) -> bool {
    match plan {
        LogicalPlan::Projection(projection) => has_one_row(&projection.input),
        LogicalPlan::SubqueryAlias(alias) => has_one_row(&alias.input),
        LogicalPlan::Aggregate(aggregate) => aggregate.group_expr.is_empty(),
        _ => false,
    }
}

/// Returns a plan with one row, whose column `name` has a scalar subquery's value. That is null if
/// the subquery has no row, and an error if it has several.
fn single_row(rows: LogicalPlan, name: &str) -> Result<LogicalPlan> {
    let column = Expr::from(rows.schema().qualified_field(0));
    if has_one_row(&rows) {
        return project(rows, vec![column.alias(name)]);
    }

    let value_type = rows.schema().field(0).data_type().clone();
    let calls = vec![
        count(lit(1_i64)).alias("#count"),
        min(column).alias("#value"),
    ];
    let summary = Aggregate::try_new(Arc::new(rows), Vec::new(), calls)?;
    let value = only_value(value_type).call(vec![ident("#count"), ident("#value")]);
    project(LogicalPlan::Aggregate(summary), vec![value.alias(name)])
}

/// Returns the function of a number of rows and a value, which fails if there are several rows.
fn only_value(value_type: DataType) -> ScalarUDF {
    let evaluate = |arguments: &[ColumnarValue]| {
        let counts = arguments[0].to_array(1)?;
        let counts = counts.as_primitive::<Int64Type>().values();
        if counts.iter().any(|rows| *rows > 1) {
            return exec_err!("more than one row returned by a subquery used as an expression");
        }
        Ok(arguments[1].clone())
    };
    create_udf(
        "#only_value",
        vec![DataType::Int64, value_type.clone()],
        value_type,
        Volatility::Immutable,
        Arc::new(evaluate),
    )
}

fn project(input: LogicalPlan, exprs: Vec<Expr>) -> Result<LogicalPlan> {
    Projection::try_new(exprs, Arc::new(input)).map(LogicalPlan::Projection)
}

fn cross_join(left: LogicalPlan, right: LogicalPlan) -> Result<LogicalPlan> {
    join(left, right, JoinType::Inner, Vec::new(), None)
}

fn join(
    left: LogicalPlan,
    right: LogicalPlan,
    join_type: JoinType,
    on: Vec<(Expr, Expr)>,
    filter: Option<Expr>,
) -> Result<LogicalPlan> {
    let join = Join::try_new(
        Arc::new(left),
        Arc::new(right),
        on,
        filter,
        join_type,
        JoinConstraint::On,
        NullEquality::NullEqualsNothing,
        false,
    )?;
    Ok(LogicalPlan::Join(join))
}

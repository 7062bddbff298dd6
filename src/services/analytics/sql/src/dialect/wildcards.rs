//! The columns of `SELECT *` from a join with `USING` or `NATURAL`.
//!
//! In PostgreSQL the shared columns come first, then the other columns of the left side, and then
//! those of the right side. DataFusion leaves a shared column where one of the sides has it:
//!
//! ```text
//!   SELECT * FROM a(x, k) JOIN b(y, k) USING (k)  =>  SELECT a.k, a.x, b.y FROM ...
//! ```
//!
//! The order cannot be corrected in the plan, where `ORDER BY 1` and `UNION` have already used it.
//! And the syntax tree does not know the columns of a table. So [`expand_wildcards`] first plans a
//! copy of the statement in which the `FROM` clause has a marker. [`ColumnFinder`] notes the columns
//! when the planner gets to the marker, and then stops the planner.

use std::ops::ControlFlow;
use std::sync::{Arc, OnceLock};

use datafusion::common::{Column, Result, internal_err};
use datafusion::logical_expr::planner::{
    RelationPlanner, RelationPlannerContext, RelationPlanning,
};
use datafusion::logical_expr::{self as logical, LogicalPlan};
use datafusion::prelude::SessionContext;
use datafusion::sql::parser::Statement as DataFusionStatement;
use datafusion::sql::sqlparser::ast::{
    Expr, Ident, Join, JoinConstraint, JoinOperator, Select, SelectItem, Statement, TableAlias,
    TableFactor, TableWithJoins, VisitMut as _, VisitorMut,
};

/// The alias of the parentheses that mark a `FROM` clause.
const MARKER: &str = "#wildcard";

/// Replaces each `*` that stands for a join with shared columns with a list of the columns.
pub(crate) async fn expand_wildcards(
    context: &SessionContext,
    statement: &mut Statement,
) -> Result<()> {
    while change_next_select(statement, |_| {}) {
        let mut marked = Box::new(statement.clone());
        change_next_select(&mut marked, mark);

        let finder = Arc::new(ColumnFinder::default());
        let mut state = context.state();
        state.register_relation_planner(Arc::clone(&finder) as _)?;
        let planned = state
            .statement_to_plan(DataFusionStatement::Statement(marked))
            .await;

        // If the planner has not reached the marker, its error is that of the statement.
        let Some(columns) = finder.columns.get() else {
            return planned.map(drop);
        };
        change_next_select(statement, |select| list_columns(select, columns));
    }
    Ok(())
}

/// Changes the first `SELECT` that needs its `*` expanded, and returns whether there is one. Inner
/// queries come first, because their columns can be those of an outer query.
fn change_next_select(statement: &mut Statement, change: impl FnMut(&mut Select)) -> bool {
    struct Finder<F>(F);

    impl<F: FnMut(&mut Select)> VisitorMut for Finder<F> {
        type Break = ();

        fn post_visit_select(&mut self, select: &mut Select) -> ControlFlow<()> {
            if select.projection.iter().any(is_wildcard) && select.from.iter().any(shares_columns) {
                self.0(select);
                return ControlFlow::Break(());
            }
            ControlFlow::Continue(())
        }
    }

    statement.visit(&mut Finder(change)).is_break()
}

fn is_wildcard(item: &SelectItem) -> bool {
    matches!(item, SelectItem::Wildcard(options) if *options == Default::default())
}

/// Returns the constraint of an inner or left join. `corrections` rejects other joins with `USING`.
fn constraint(join: &Join) -> Option<&JoinConstraint> {
    use JoinOperator::{Inner, Join, Left, LeftOuter};
    match &join.join_operator {
        Join(constraint) | Inner(constraint) | Left(constraint) | LeftOuter(constraint) => {
            Some(constraint)
        }
        _ => None,
    }
}

/// Returns the joins inside parentheses.
fn nested_joins(table: &TableFactor) -> Option<&TableWithJoins> {
    match table {
        TableFactor::NestedJoin {
            table_with_joins,
            alias: None,
        } => Some(table_with_joins),
        _ => None,
    }
}

fn shares_columns(from: &TableWithJoins) -> bool {
    let is_nested_in = |table| nested_joins(table).is_some_and(shares_columns);
    is_nested_in(&from.relation)
        || from.joins.iter().any(|join| {
            let is_shared = matches!(
                constraint(join),
                Some(JoinConstraint::Using(_) | JoinConstraint::Natural)
            );
            is_shared || is_nested_in(&join.relation)
        })
}

/// Turns `FROM a, b` into `FROM (a CROSS JOIN b) AS "#wildcard"`.
fn mark(select: &mut Select) {
    let mut joined = select.from.remove(0);
    for item in select.from.drain(..) {
        let relation = if item.joins.is_empty() {
            item.relation
        } else {
            TableFactor::NestedJoin {
                table_with_joins: item.into(),
                alias: None,
            }
        };
        joined.joins.push(Join {
            relation,
            global: false,
            join_operator: JoinOperator::CrossJoin(JoinConstraint::None),
        });
    }

    let alias = TableAlias {
        explicit: true,
        name: Ident::new(MARKER),
        columns: Vec::new(),
        at: None,
    };
    select.from.push(TableWithJoins {
        relation: TableFactor::NestedJoin {
            table_with_joins: joined.into(),
            alias: Some(alias),
        },
        joins: Vec::new(),
    });
}

/// Replaces each `*` of a `SELECT` with `columns`.
fn list_columns(select: &mut Select, columns: &[Column]) {
    for item in std::mem::take(&mut select.projection) {
        if !is_wildcard(&item) {
            select.projection.push(item);
            continue;
        }

        for column in columns {
            let name = Ident::with_quote('"', &column.name);
            let expr = match &column.relation {
                Some(table) => {
                    let table_parts = table.to_vec().into_iter();
                    let quoted = table_parts.map(|part| Ident::with_quote('"', part));
                    Expr::CompoundIdentifier(quoted.chain([name]).collect())
                }
                None => Expr::Identifier(name),
            };
            select.projection.push(SelectItem::UnnamedExpr(expr));
        }
    }
}

/// A planner that notes the columns of the marked `FROM` clause.
#[derive(Debug, Default)]
struct ColumnFinder {
    columns: OnceLock<Vec<Column>>,
}

impl RelationPlanner for ColumnFinder {
    fn plan_relation(
        &self,
        relation: TableFactor,
        context: &mut dyn RelationPlannerContext,
    ) -> Result<RelationPlanning> {
        match relation {
            TableFactor::NestedJoin {
                table_with_joins: from,
                alias: Some(alias),
            } if alias.name == Ident::new(MARKER) => {
                let plan = context.plan(TableFactor::NestedJoin {
                    table_with_joins: from.clone(),
                    alias: None,
                })?;
                self.columns
                    .get_or_init(|| ordered_columns(&from.relation, &from.joins, &plan));
                internal_err!("the rest of the marked statement is not needed")
            }
            other => Ok(RelationPlanning::Original(other.into())),
        }
    }
}

/// Returns the columns that `*` has for the table `first` followed by `joins`, which are planned as
/// `plan`.
fn ordered_columns(first: &TableFactor, joins: &[Join], plan: &LogicalPlan) -> Vec<Column> {
    let Some((last, earlier)) = joins.split_last() else {
        return match nested_joins(first) {
            Some(nested) => ordered_columns(&nested.relation, &nested.joins, plan),
            None => plan.schema().columns(),
        };
    };
    let LogicalPlan::Join(join) = plan else {
        return plan.schema().columns();
    };

    let mut left = ordered_columns(first, earlier, &join.left);
    let mut right = ordered_columns(&last.relation, &[], &join.right);

    let mut shared_names = Vec::new();
    if join.join_constraint == logical::JoinConstraint::Using {
        let keys = join.on.iter().filter_map(|(key, _)| key.try_as_col());
        shared_names.extend(keys.map(|key| &key.name));
    }

    // A shared column has the value of the left side. `USING` gives the order of these columns, and
    // a natural join keeps that of the left side.
    let is_shared = |column: &mut Column| shared_names.contains(&&column.name);
    let mut columns: Vec<_> = left.extract_if(.., is_shared).collect();
    if constraint(last) != Some(&JoinConstraint::Natural) {
        columns.sort_by_key(|column| shared_names.iter().position(|name| **name == column.name));
    }
    right.retain_mut(|column| !is_shared(column));

    // A semi join has the columns of only one side.
    columns.extend(left.into_iter().chain(right));
    columns.retain(|column| plan.schema().has_column(column));
    columns
}

//! The names of a query's columns, and the clauses that can refer to them: `ORDER BY` and `DISTINCT
//! ON`.
//!
//! In PostgreSQL, a bare name in these clauses is an output column, and a name within an expression
//! is an input column. DataFusion always prefers the output, and allows no name twice. So a column
//! whose name is in the way gets a *hidden* name, which is its name followed by [`NAME_END`] and
//! its index (written `a·0` here):
//!
//! ```text
//!   SELECT -a AS a FROM t ORDER BY a + 1  =>  SELECT -a AS "a·0" FROM t ORDER BY a + 1
//! ```
//!
//! [`output_name`] removes the suffix from the result's columns. A subquery is instead wrapped in
//! another `SELECT` that restores the names, because the outer query refers to them.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use datafusion::common::{Result, not_impl_err, plan_err};
use datafusion::sql::sqlparser::ast::{
    AccessExpr, Distinct, Expr, GroupByExpr, Ident, OrderByExpr, OrderByKind, Query, Select,
    SelectItem, SetExpr, TableFactor, Visit, WindowSpec, WindowType, visit_expressions,
};

use super::expansions::returns_set;
use super::syntax::{function_call, function_name, normalized, number, take, template};

/// The character that separates a hidden name's suffix from the name that the result shows.
const NAME_END: char = '\u{1}';

/// Returns the name that a column of the plan has in the result.
pub(crate) fn output_name(name: &str) -> &str {
    name.rsplit_once(NAME_END).map_or(name, |(shown, _)| shown)
}

/// Returns all names of tables, columns and fields in the expressions of `node`.
pub(super) fn mentioned(node: &impl Visit) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    let _ = visit_expressions(node, |expr| {
        match expr {
            Expr::Identifier(name) => names.extend([normalized(name)]),
            Expr::CompoundIdentifier(parts) => names.extend(parts.iter().map(normalized)),
            _ => {}
        }
        ControlFlow::<()>::Continue(())
    });
    names
}

/// Returns the name of a select item without an alias. It is the name that PostgreSQL would choose.
/// Where PostgreSQL would say `?column?`, it is the item's text instead.
fn implicit_name(expr: &Expr) -> String {
    let name = match expr {
        Expr::Identifier(name) => Some(normalized(name)),
        Expr::CompoundIdentifier(names) => names.last().map(normalized),
        Expr::CompoundFieldAccess { access_chain, .. } => match access_chain.last() {
            Some(AccessExpr::Dot(Expr::Identifier(name))) => Some(normalized(name)),
            _ => None,
        },
        Expr::Nested(inner) | Expr::Cast { expr: inner, .. } => Some(implicit_name(inner)),
        Expr::Function(function) => function_name(function),
        Expr::Case { .. } => Some("case".to_owned()),
        Expr::Exists { .. } => Some("exists".to_owned()),
        Expr::Extract { .. } => Some("extract".to_owned()),
        _ => None,
    };
    name.unwrap_or_else(|| expr.to_string())
}

/// A select item that is not a wildcard.
struct OutputColumn {
    /// The position in the select list, from 0.
    index: usize,
    name: String,
    expr: Expr,
}

/// The items of a select list, with `None` for each wildcard.
struct OutputColumns(Vec<Option<OutputColumn>>);

impl OutputColumns {
    fn new(select: &Select) -> Self {
        let column = |(index, item): (usize, &SelectItem)| {
            let (name, expr) = match item {
                SelectItem::UnnamedExpr(expr) => (implicit_name(expr), expr.clone()),
                SelectItem::ExprWithAlias { expr, alias } => (normalized(alias), expr.clone()),
                _ => return None,
            };
            Some(OutputColumn { index, name, expr })
        };
        Self(select.projection.iter().enumerate().map(column).collect())
    }

    /// Returns the item that a sort key stands for: by its position, by its name, or by being the
    /// same expression.
    fn find(&self, key: &Expr) -> Option<&OutputColumn> {
        let columns = || self.0.iter().flatten();
        let with_same_expr = || columns().find(|column| column.expr == *key);
        match key {
            Expr::Nested(inner) => self.find(inner),
            Expr::Value(position) => {
                // A position at or after a wildcard cannot be resolved, because the number of the
                // wildcard's columns is unknown.
                let index = position.to_string().parse::<usize>().ok()?.checked_sub(1)?;
                columns().nth(index).filter(|column| column.index == index)
            }
            Expr::Identifier(name) => columns()
                .find(|column| column.name == normalized(name))
                .or_else(with_same_expr),
            _ => with_same_expr(),
        }
    }
}

/// Names the columns of a query, and points its sort keys at them. A subquery whose names had to be
/// hidden is wrapped in a `SELECT` that restores them. The outermost query needs no wrapper,
/// because [`output_name`] restores the names of the result.
pub(super) fn resolve(query: &mut Query, is_outermost: bool) -> Result<()> {
    let SetExpr::Select(select) = &mut *query.body else {
        return resolve_operands(&mut query.body);
    };
    let keys = match query.order_by.as_mut().map(|order_by| &mut order_by.kind) {
        Some(OrderByKind::Expressions(keys)) => &mut keys[..],
        _ => &mut [],
    };

    // If names must be restored, turn the query into `SELECT <projection> FROM (<query>)`.
    if let Some(projection) = resolve_select(select, keys, is_outermost)? {
        let Expr::Subquery(mut outer) = template("(SELECT 1 FROM (SELECT 1))", []) else {
            unreachable!("the template is a subquery");
        };
        if let SetExpr::Select(select) = &mut *outer.body
            && let TableFactor::Derived { subquery, .. } = &mut select.from[0].relation
        {
            select.projection = projection;
            std::mem::swap(query, subquery);
        }
        *query = *outer;
    }
    Ok(())
}

/// Names the columns of the operands of `UNION`, `INTERSECT` and `EXCEPT`.
fn resolve_operands(body: &mut SetExpr) -> Result<()> {
    match body {
        SetExpr::Select(select) => resolve_select(select, &mut [], false).map(drop),
        SetExpr::SetOperation { left, right, .. } => {
            resolve_operands(left).and(resolve_operands(right))
        }
        _ => Ok(()),
    }
}

/// Gives each select item an explicit name, and points the sort keys at the items. Returns the
/// items of an enclosing `SELECT` that restores the names, if one is needed.
fn resolve_select(
    select: &mut Select,
    keys: &mut [OrderByExpr],
    is_outermost: bool,
) -> Result<Option<Vec<SelectItem>>> {
    let columns = OutputColumns::new(select);
    replace_distinct_on(select, keys, &columns)?;
    resolve_grouping_sets(select, &columns);

    // Find each key's *target*: the index of the select item that the key stands for. A key without
    // a target is an expression, and the names within it mean input columns.
    let mut targets = Vec::from_iter(keys.iter().map(|key| Some(columns.find(&key.expr)?.index)));
    let mut inputs = BTreeSet::new();
    for (key, target) in keys.iter().zip(&targets) {
        if target.is_none() {
            inputs.extend(mentioned(key));
        }
    }

    // Give each item its alias. Meanwhile build `restored`, the select list of the enclosing
    // SELECT, in case one is needed.
    let has_wildcard = columns.0.iter().any(Option::is_none);
    let mut taken = BTreeSet::new();
    let mut restored = Vec::new();
    let mut needs_restoring = false;
    for OutputColumn { index, name, expr } in columns.0.into_iter().flatten() {
        let item = &mut select.projection[index];
        let is_implicit = matches!(item, SelectItem::UnnamedExpr(_));
        let is_input = matches!(&expr, Expr::Identifier(column) if normalized(column) == name);

        // Hide the name if another column may have it too, as in `SELECT a, a` or `SELECT *, a`.
        // Also hide it if it would shadow an input column that a sort key needs, as in `SELECT -a
        // AS a ... ORDER BY a + 1`.
        let is_duplicate = !taken.insert(name.clone());
        let may_repeat = is_duplicate || has_wildcard && is_implicit && is_outermost;
        let shadows_input = !is_input && inputs.contains(&name);
        let is_hidden = may_repeat || shadows_input;
        let alias = if is_hidden {
            Ident::with_quote('"', format!("{name}{NAME_END}{index}"))
        } else {
            Ident::with_quote('"', &name)
        };
        for (key, target) in keys.iter_mut().zip(&targets) {
            if *target == Some(index) {
                key.expr = Expr::Identifier(alias.clone());
            }
        }

        // An enclosing SELECT can restore every name that does not repeat.
        needs_restoring |= shadows_input && !is_outermost;
        restored.push(SelectItem::ExprWithAlias {
            expr: Expr::Identifier(alias.clone()),
            alias: if may_repeat {
                alias.clone()
            } else {
                Ident::with_quote('"', name)
            },
        });

        *item = if is_input && !is_hidden {
            SelectItem::UnnamedExpr(expr)
        } else {
            SelectItem::ExprWithAlias { expr, alias }
        };
    }

    // DataFusion cannot carry a sort key past `unnest`. Select such keys too, and let the enclosing
    // SELECT drop them.
    if !has_wildcard && select.distinct.is_none() && returns_set(&select.projection) {
        needs_restoring |= select_remaining_keys(select, keys, &mut targets);
    }
    if needs_restoring && has_wildcard {
        return not_impl_err!(
            "a subquery with * whose ORDER BY has a column's name within an expression; rename \
             that column"
        );
    }

    // Sort by position where positions are known. DataFusion finds a name ambiguous if several
    // inputs also have it.
    if !has_wildcard {
        for (key, target) in keys.iter_mut().zip(targets) {
            if let Some(index) = target {
                key.expr = number(index as u64 + 1);
            }
        }
    }
    Ok(needs_restoring.then_some(restored))
}

/// Adds a hidden select item for each sort key that has no target, and makes that item its target.
/// Returns whether any item was added.
fn select_remaining_keys(
    select: &mut Select,
    keys: &[OrderByExpr],
    targets: &mut [Option<usize>],
) -> bool {
    let original_len = select.projection.len();
    for (key, target) in keys.iter().zip(targets) {
        if target.is_none() {
            let index = select.projection.len();
            select.projection.push(SelectItem::ExprWithAlias {
                expr: key.expr.clone(),
                alias: Ident::with_quote('"', format!("{NAME_END}{index}")),
            });
            *target = Some(index);
        }
    }
    select.projection.len() > original_len
}

/// Replaces a position such as the 1 in `ROLLUP (1)` with its select item, and likewise in `CUBE`
/// and `GROUPING SETS`. DataFusion would take the position for a constant.
fn resolve_grouping_sets(select: &mut Select, columns: &OutputColumns) {
    let GroupByExpr::Expressions(items, _) = &mut select.group_by else {
        return;
    };
    for item in items {
        let (Expr::Rollup(sets) | Expr::Cube(sets) | Expr::GroupingSets(sets)) = item else {
            continue;
        };
        for key in sets.iter_mut().flatten() {
            if matches!(key, Expr::Value(_))
                && let Some(column) = columns.find(key)
            {
                key.clone_from(&column.expr);
            }
        }
    }
}

/// Replaces `DISTINCT ON (a) ... ORDER BY b` with `QUALIFY row_number() OVER (PARTITION BY a ORDER
/// BY b) = 1`.
fn replace_distinct_on(
    select: &mut Select,
    keys: &[OrderByExpr],
    columns: &OutputColumns,
) -> Result<()> {
    let Some(Distinct::On(mut partition_by)) = select
        .distinct
        .take_if(|distinct| matches!(distinct, Distinct::On(_)))
    else {
        return Ok(());
    };

    // A window cannot refer to select items, so replace their names and positions with their
    // expressions.
    let mut order_by = keys.to_vec();
    for key in partition_by
        .iter_mut()
        .chain(order_by.iter_mut().map(|key| &mut key.expr))
    {
        *key = match columns.find(key) {
            Some(column) => column.expr.clone(),
            None if matches!(key, Expr::Value(_)) => {
                return plan_err!(
                    "with DISTINCT ON, {key} must be the position of a column before any *"
                );
            }
            None => take(key),
        };
    }

    let mut row_number = function_call("row_number", []);
    row_number.over = Some(WindowType::WindowSpec(WindowSpec {
        window_name: None,
        partition_by,
        order_by,
        window_frame: None,
    }));

    if select.qualify.is_some() {
        return not_impl_err!("DISTINCT ON with QUALIFY");
    }
    select.qualify = Some(template("$1 = 1", [&Expr::Function(row_number)]));
    Ok(())
}

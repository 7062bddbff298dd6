//! The names of a query's columns, and the clauses that can refer to them: `ORDER BY` and `DISTINCT ON`.
//!
//! In PostgreSQL a bare name there is an output column, and a name within an expression is an input column. DataFusion
//! always prefers the output, and allows no name twice. So a column whose name is in the way gets a hidden one.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use datafusion::common::{Result, not_impl_err, plan_err};
use datafusion::sql::sqlparser::ast::{
    AccessExpr, Distinct, Expr, GroupByExpr, Ident, OrderByExpr, OrderByKind, Query, Select,
    SelectItem, SetExpr, TableFactor, Visit, WindowSpec, WindowType, visit_expressions,
};

use super::expansions::returns_set;
use super::syntax::{function_call, function_name, normalized, number, take, template};

/// Precedes the number that hides a name. The result does not show it.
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

/// Returns the name of a select item without an alias: PostgreSQL's, or the item's text where that is `?column?`.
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

/// The name and the expression of each select item, or `None` for a wildcard.
struct OutputColumns(Vec<Option<(String, Expr)>>);

impl OutputColumns {
    fn new(select: &Select) -> Self {
        let column = |item: &SelectItem| match item {
            SelectItem::UnnamedExpr(expr) => Some((implicit_name(expr), expr.clone())),
            SelectItem::ExprWithAlias { expr, alias } => Some((normalized(alias), expr.clone())),
            _ => None,
        };
        Self(select.projection.iter().map(column).collect())
    }

    /// Returns the index and the expression of the item that a sort key stands for.
    fn find(&self, key: &Expr) -> Option<(usize, &Expr)> {
        let columns = || {
            self.0
                .iter()
                .enumerate()
                .filter_map(|(index, it)| Some((index, it.as_ref()?)))
        };
        let found = match key {
            Expr::Nested(inner) => return self.find(inner),
            Expr::Value(position) => {
                let index = position.to_string().parse::<usize>().ok()?.checked_sub(1)?;
                Some(columns().nth(index).filter(|it| it.0 == index)?)
            }
            Expr::Identifier(name) => columns().find(|(_, it)| it.0 == normalized(name)),
            _ => None,
        };
        let (index, (_, expr)) = found.or_else(|| columns().find(|(_, it)| it.1 == *key))?;
        Some((index, expr))
    }
}

/// Names the columns of a query. Only the outermost one may be left with hidden names that are unique.
pub(super) fn resolve(query: &mut Query, is_outermost: bool) -> Result<()> {
    let SetExpr::Select(select) = &mut *query.body else {
        return resolve_operands(&mut query.body);
    };
    let keys = match query.order_by.as_mut().map(|it| &mut it.kind) {
        Some(OrderByKind::Expressions(keys)) => &mut keys[..],
        _ => &mut [],
    };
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

fn resolve_operands(body: &mut SetExpr) -> Result<()> {
    match body {
        SetExpr::Select(select) => resolve_select(select, &mut [], false).map(drop),
        SetExpr::SetOperation { left, right, .. } => {
            resolve_operands(left).and(resolve_operands(right))
        }
        _ => Ok(()),
    }
}

/// Returns the items of an enclosing `SELECT` that restores the names, if one is needed.
fn resolve_select(
    select: &mut Select,
    keys: &mut [OrderByExpr],
    is_outermost: bool,
) -> Result<Option<Vec<SelectItem>>> {
    let columns = OutputColumns::new(select);
    replace_distinct_on(select, keys, &columns)?;
    resolve_grouping_sets(select, &columns);
    let mut targets = Vec::from_iter(keys.iter().map(|key| Some(columns.find(&key.expr)?.0)));
    let other_keys = keys.iter().zip(&targets).filter(|it| it.1.is_none());
    let inputs = BTreeSet::from_iter(other_keys.flat_map(|(key, _)| mentioned(key)));
    let has_wildcard = columns.0.contains(&None);
    let mut taken = BTreeSet::new();
    let mut restored = Vec::new();
    let mut needs_restoring = false;
    for (index, (item, column)) in select.projection.iter_mut().zip(columns.0).enumerate() {
        let Some((name, expr)) = column else { continue };
        let is_implicit = matches!(item, SelectItem::UnnamedExpr(_));
        let is_input = matches!(&expr, Expr::Identifier(it) if normalized(it) == name);
        let may_repeat = !taken.insert(name.clone()) || has_wildcard && is_implicit && is_outermost;
        let shadows_input = !is_input && inputs.contains(&name);
        let hidden = (may_repeat || shadows_input).then(|| format!("{name}{NAME_END}{index}"));
        let alias = Ident::with_quote('"', hidden.as_ref().unwrap_or(&name));
        for (key, _) in keys
            .iter_mut()
            .zip(&targets)
            .filter(|it| *it.1 == Some(index))
        {
            key.expr = Expr::Identifier(alias.clone());
        }
        needs_restoring |= shadows_input && !is_outermost;
        restored.push(SelectItem::ExprWithAlias {
            expr: Expr::Identifier(alias.clone()),
            alias: if may_repeat {
                alias.clone()
            } else {
                Ident::with_quote('"', name)
            },
        });
        *item = if is_input && hidden.is_none() {
            SelectItem::UnnamedExpr(expr)
        } else {
            SelectItem::ExprWithAlias { expr, alias }
        };
    }
    // DataFusion cannot carry a sort key past `unnest` by itself.
    let adds_keys = !has_wildcard && select.distinct.is_none() && returns_set(&select.projection);
    for (key, target) in keys
        .iter()
        .zip(&mut targets)
        .filter(|it| adds_keys && it.1.is_none())
    {
        let index = select.projection.len();
        let alias = Ident::with_quote('"', format!("{NAME_END}{index}"));
        select.projection.push(SelectItem::ExprWithAlias {
            expr: key.expr.clone(),
            alias,
        });
        *target = Some(index);
        needs_restoring = true;
    }
    if needs_restoring && has_wildcard {
        return not_impl_err!(
            "a subquery with * whose ORDER BY has a column's name within an expression; rename that column"
        );
    }
    // Where a plain name is also that of several inputs, only a position is unambiguous to DataFusion.
    for (key, target) in keys.iter_mut().zip(targets).filter(|_| !has_wildcard) {
        if let Some(index) = target {
            key.expr = number(index as u64 + 1);
        }
    }
    Ok(needs_restoring.then_some(restored))
}

/// Replaces the positions in `ROLLUP`, `CUBE` and `GROUPING SETS`, which DataFusion takes for constants.
fn resolve_grouping_sets(select: &mut Select, columns: &OutputColumns) {
    let GroupByExpr::Expressions(items, _) = &mut select.group_by else {
        return;
    };
    for item in items {
        let (Expr::Rollup(sets) | Expr::Cube(sets) | Expr::GroupingSets(sets)) = item else {
            continue;
        };
        for key in sets.iter_mut().flatten() {
            if let (Expr::Value(_), Some((_, expr))) = (&*key, columns.find(key)) {
                key.clone_from(expr);
            }
        }
    }
}

/// Replaces `DISTINCT ON` with a filter on each row's number within its group.
fn replace_distinct_on(
    select: &mut Select,
    keys: &[OrderByExpr],
    columns: &OutputColumns,
) -> Result<()> {
    let Some(Distinct::On(mut partition_by)) =
        select.distinct.take_if(|it| matches!(it, Distinct::On(_)))
    else {
        return Ok(());
    };
    let mut order_by = keys.to_vec();
    for key in partition_by
        .iter_mut()
        .chain(order_by.iter_mut().map(|it| &mut it.expr))
    {
        *key = match columns.find(key) {
            Some((_, expr)) => expr.clone(),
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
    match select
        .qualify
        .replace(template("$1 = 1", [&Expr::Function(row_number)]))
    {
        Some(_) => not_impl_err!("DISTINCT ON with QUALIFY"),
        None => Ok(()),
    }
}

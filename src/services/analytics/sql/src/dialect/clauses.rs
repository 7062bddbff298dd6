//! Rewrites of the clauses that DataFusion lacks or misreads: `FETCH`, `WINDOW`, `WITH RECURSIVE`
//! and functions in `FROM`.
//!
//! [`rewrite`] visits the syntax tree once, before DataFusion plans it. It also lets `names` name
//! each query's columns. The main rewrites are:
//!
//! ```text
//!   FETCH FIRST 5 ROWS ONLY                    =>  LIMIT 5
//!   sum(x) OVER w ... WINDOW w AS (ORDER BY y) =>  sum(x) OVER (ORDER BY y)
//!   FROM string_to_table(s, ',') t             =>  FROM unnest(string_to_array(s, ',')) t(t)
//! ```
//!
//! The last is a *set-returning* function, which is PostgreSQL's term for a function that returns
//! rows.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use datafusion::common::{DataFusionError, Result, plan_datafusion_err};
use datafusion::sql::sqlparser::ast::{
    AccessExpr, Cte, Expr, Ident, LimitClause, NamedWindowDefinition, NamedWindowExpr, Query,
    Select, SelectItem, SetExpr, Statement, TableAlias, TableAliasColumnDef, TableFactor,
    TableFunctionArgs, VisitMut as _, VisitorMut, WindowSpec, WindowType, visit_expressions_mut,
};

use super::expansions::{is_interval, rows_as_array};
use super::names;
use super::syntax::{normalized, number, operands, string, take};

pub(super) fn rewrite(statement: &mut Statement) -> Result<()> {
    let mentions_value = names::mentioned(statement).contains("value");
    let mut rewriter = ClauseRewriter {
        windows: Vec::new(),
        unnamed_tables: 0,
        mentions_value,
    };
    match statement.visit(&mut rewriter) {
        ControlFlow::Continue(()) => Ok(()),
        ControlFlow::Break(error) => Err(error),
    }
}

struct ClauseRewriter {
    /// The named windows of each enclosing query's latest `SELECT`.
    windows: Vec<BTreeMap<String, WindowSpec>>,
    /// The number of subqueries in `FROM` that have been given an alias.
    unnamed_tables: usize,
    /// Whether the statement uses the name `value`. In PostgreSQL, the column of
    /// `json_array_elements(x) e` can be called both `value` and `e`. Here it can have only one
    /// name, so it is `value` if the statement uses that name anywhere.
    mentions_value: bool,
}

/// Stops a visitor at an error.
fn flow(result: Result<()>) -> ControlFlow<DataFusionError> {
    result.map_or_else(ControlFlow::Break, ControlFlow::Continue)
}

impl VisitorMut for ClauseRewriter {
    type Break = DataFusionError;

    fn pre_visit_query(&mut self, query: &mut Query) -> ControlFlow<Self::Break> {
        replace_fetch(query);
        if let Some(with) = &mut query.with
            && with.recursive
        {
            for cte in &mut with.cte_tables {
                name_first_term(cte);
            }
        }

        self.windows.push(BTreeMap::new());
        let is_outermost = self.windows.len() == 1;
        flow(names::resolve(query, is_outermost))
    }

    fn post_visit_query(&mut self, _: &mut Query) -> ControlFlow<Self::Break> {
        self.windows.pop();
        ControlFlow::Continue(())
    }

    fn pre_visit_select(&mut self, select: &mut Select) -> ControlFlow<Self::Break> {
        flow(self.collect_windows(select))
    }

    fn post_visit_select(&mut self, select: &mut Select) -> ControlFlow<Self::Break> {
        prepare_unnests(select);
        ControlFlow::Continue(())
    }

    fn pre_visit_table_factor(&mut self, table: &mut TableFactor) -> ControlFlow<Self::Break> {
        // Give every subquery an alias. In HAVING, DataFusion would prefer a select item's alias to
        // a column that has no table.
        if let TableFactor::Derived {
            alias: alias @ None,
            ..
        } = table
        {
            self.unnamed_tables += 1;
            *alias = Some(table_alias(&format!("subquery{}", self.unnamed_tables)));
        }

        if let Some(unnest) = self.rewrite_function(table) {
            *table = unnest;
        }
        ControlFlow::Continue(())
    }

    fn pre_visit_expr(&mut self, expr: &mut Expr) -> ControlFlow<Self::Break> {
        // Replace a reference to a named window with the window's definition.
        if let Expr::Function(function) = expr
            && let Some(window) = function.over.take()
        {
            let inlined = match window {
                WindowType::NamedWindow(name) => self.window_named(&name),
                WindowType::WindowSpec(window) => self.complete(window),
            };
            match inlined {
                Ok(window) => function.over = Some(WindowType::WindowSpec(window)),
                Err(error) => return ControlFlow::Break(error),
            }
        }
        ControlFlow::Continue(())
    }
}

impl ClauseRewriter {
    /// Removes the `WINDOW` clause of a `SELECT`, and remembers its definitions.
    fn collect_windows(&mut self, select: &mut Select) -> Result<()> {
        for NamedWindowDefinition(name, window) in select.named_window.drain(..) {
            let window = match window {
                NamedWindowExpr::NamedWindow(name) => self.window_named(&name)?,
                NamedWindowExpr::WindowSpec(window) => self.complete(window)?,
            };
            let windows = self.windows.last_mut().expect("a SELECT is in a query");
            windows.insert(normalized(&name), window);
        }
        Ok(())
    }

    fn window_named(&self, name: &Ident) -> Result<WindowSpec> {
        let found = self
            .windows
            .last()
            .and_then(|windows| windows.get(&normalized(name)));
        found
            .cloned()
            .ok_or_else(|| plan_datafusion_err!("window {name} does not exist"))
    }

    /// Adds the clauses of the named window that `window` extends.
    fn complete(&self, mut window: WindowSpec) -> Result<WindowSpec> {
        if let Some(name) = window.window_name.take() {
            let base = self.window_named(&name)?;
            window.partition_by.extend(base.partition_by);
            window.order_by.splice(..0, base.order_by);
            window.window_frame = window.window_frame.or(base.window_frame);
        }
        Ok(window)
    }

    /// Names the column of a set-returning function in `FROM`, and returns the `unnest` that
    /// replaces the call. Returns `None` if `table` is anything else, or if DataFusion can run the
    /// call itself.
    fn rewrite_function(&self, table: &mut TableFactor) -> Option<TableFactor> {
        let (TableFactor::Table {
            name,
            alias,
            args: Some(TableFunctionArgs { args, .. }),
            with_ordinality: false,
            ..
        }
        | TableFactor::Function {
            name,
            alias,
            args,
            with_ordinality: false,
            ..
        }) = table
        else {
            return None;
        };

        let name = normalized(name.0.last()?.as_ident()?);
        let operands = operands(args);
        let array = match (name.as_str(), &operands[..]) {
            ("unnest", [array]) => Expr::clone(array),
            _ => rows_as_array(&name, &operands)?,
        };

        // Name the column, unless the alias has a list of columns, as in `t(x)`. A column that gets
        // no name here is named later by `prepare_unnests`.
        let named = alias.get_or_insert_with(|| table_alias(&name));
        let is_series = name == "generate_series";
        let may_be_value = name.contains("array_elements") || is_series && named.name.value == name;
        let is_value = may_be_value && self.mentions_value;
        if named.columns.is_empty() && (is_series || is_value) {
            let name = if is_value {
                Ident::new("value")
            } else {
                named.name.clone()
            };
            named.columns.push(TableAliasColumnDef {
                name,
                data_type: None,
            });
        }

        // Leave a constant series of integers to DataFusion, which generates it without holding it
        // in memory.
        let is_streamed = is_series
            && !operands.last().is_some_and(|step| is_interval(step))
            && names::mentioned(&array).is_empty();
        if is_streamed {
            return None;
        }

        Some(TableFactor::UNNEST {
            alias: alias.take(),
            array_exprs: vec![array],
            with_offset: false,
            with_offset_alias: None,
            with_ordinality: false,
        })
    }
}

fn table_alias(name: &str) -> TableAlias {
    TableAlias {
        explicit: true,
        name: Ident::new(name),
        columns: Vec::new(),
        at: None,
    }
}

/// Turns `FETCH FIRST n ROWS ONLY` into `LIMIT`.
fn replace_fetch(query: &mut Query) {
    let Some(fetch) = &mut query.fetch else {
        return;
    };
    if fetch.with_ties || fetch.percent {
        return;
    }

    let no_limit = LimitClause::LimitOffset {
        limit: None,
        offset: None,
        limit_by: Vec::new(),
    };
    if let LimitClause::LimitOffset {
        limit: limit @ None,
        ..
    } = query.limit_clause.get_or_insert(no_limit)
    {
        *limit = Some(fetch.quantity.take().unwrap_or_else(|| number(1)));
        query.fetch = None;
    }
}

/// Renames the columns of the query before `UNION` in `r(a, b) AS (... UNION ...)` to `a` and `b`.
/// DataFusion takes the names for the recursive reference to `r` from that query.
fn name_first_term(cte: &mut Cte) {
    if let SetExpr::SetOperation { left, .. } = &mut *cte.query.body
        && let SetExpr::Select(select) = &mut **left
    {
        for (item, column) in select.projection.iter_mut().zip(&cte.alias.columns) {
            let (SelectItem::UnnamedExpr(expr) | SelectItem::ExprWithAlias { expr, .. }) = item
            else {
                break;
            };
            *item = SelectItem::ExprWithAlias {
                expr: take(expr),
                alias: column.name.clone(),
            };
        }
    }
}

/// Names the column of each `unnest` in `FROM` after its alias, and lets its argument be a nested
/// field.
fn prepare_unnests(select: &mut Select) {
    // The tables seen so far, which tell `table.column` from `column.field`.
    let mut tables = BTreeSet::new();
    for from in &mut select.from {
        let joined = from.joins.iter_mut().map(|join| &mut join.relation);
        for table in std::iter::once(&mut from.relation).chain(joined) {
            match table {
                TableFactor::Table {
                    alias: Some(alias), ..
                }
                | TableFactor::Derived {
                    alias: Some(alias), ..
                } => {
                    tables.insert(normalized(&alias.name));
                }
                TableFactor::Table { name, .. } => tables.extend(
                    name.0
                        .last()
                        .and_then(|part| part.as_ident())
                        .map(normalized),
                ),
                TableFactor::UNNEST {
                    alias, array_exprs, ..
                } if array_exprs.len() == 1 => {
                    let alias = alias.get_or_insert_with(|| table_alias("unnest"));
                    if alias.columns.is_empty() {
                        alias.columns.push(TableAliasColumnDef {
                            name: alias.name.clone(),
                            data_type: None,
                        });
                    } else {
                        tables.insert(normalized(&alias.name));
                    }

                    let _ = visit_expressions_mut(array_exprs, |expr| {
                        split_nested_field(expr, &tables);
                        ControlFlow::<()>::Continue(())
                    });
                }
                _ => {}
            }
        }
    }
}

/// Turns `t.a.b` into `(t.a).'b'`, because DataFusion finds no nested fields of an outer table.
fn split_nested_field(expr: &mut Expr, tables: &BTreeSet<String>) {
    let Expr::CompoundIdentifier(names) = expr else {
        return;
    };

    // The column is `table.column` or `column`. The remaining names are its fields.
    let column_parts = if tables.contains(&normalized(&names[0])) {
        2
    } else {
        1
    };
    let fields = names.split_off(column_parts);
    let root = match &names[..] {
        [column] => Expr::Identifier(column.clone()),
        _ => take(expr),
    };
    let access_chain = fields
        .iter()
        .map(|field| AccessExpr::Dot(string(normalized(field))))
        .collect();
    *expr = Expr::CompoundFieldAccess {
        root: root.into(),
        access_chain,
    };
}

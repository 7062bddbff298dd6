//! The table functions `tumble`, `hop`, `session` and `gapfill` (docs/views.md).
//!
//! Before a statement is planned, [`expand`] replaces each call with a subquery, which it generates
//! as text. The first three add the columns `window_start` and `window_end` to their source, and
//! `gapfill` adds a row for each missing step of time.
//!
//! The subqueries call internal functions, whose names start with `#`:
//!
//! | function | result |
//! |---|---|
//! | `#length(interval)` | the interval in microseconds |
//! | `#window_start(time, size)` | `time` rounded down to a multiple of `size` |
//! | `#window_starts(time, slide, size)` | the starts of the windows that contain `time` |
//! | `#window_end(start, size)` | `start + size` |
//! | `#session_start(time, gap)`, `#session_end(time, gap)` | the bounds of the row's session |
//! | `#session_limit(time, gap)` | `time + gap` |
//! | `#missing_times(previous, time, step)` | an array of the steps between two times |

use std::collections::BTreeSet;
use std::num::NonZeroUsize;
use std::ops::ControlFlow;

use datafusion::sql::sqlparser::ast::{
    Expr, GroupByExpr, Ident, Query, Select, SelectItem, TableAlias, TableFactor, VisitMut as _,
    VisitorMut, visit_expressions_mut,
};
use tokio::runtime::Handle;
use tokio::task::block_in_place;

use crate::catalog::TopicCatalog;
use crate::dialect::{WINDOW_LENGTH, normalized, operands};
use crate::error::{ErrorKind, QueryResult};
use crate::parser::parse_generated;

const START: &str = "window_start";
const END: &str = "window_end";
const SOURCE_PLACEHOLDER: &str = r##"SELECT "#source""##;

/// A call of one of these functions.
pub(crate) struct WindowCall {
    pub(crate) name: String,
    /// A name, `latest(..)`, another such call or a subquery.
    pub(crate) source: Expr,
    pub(crate) time: Expr,
    /// The slide and the size for `hop`, and a single length for the other functions.
    pub(crate) intervals: Vec<Expr>,
    pub(crate) keys: Vec<Expr>,
    alias: Option<TableAlias>,
}

fn column_name(expr: &Expr) -> Option<String> {
    if let Expr::Identifier(name) = expr {
        Some(normalized(name))
    } else {
        None
    }
}

pub(crate) fn comma_separated(items: impl IntoIterator<Item = impl ToString>) -> String {
    Vec::from_iter(items.into_iter().map(|item| item.to_string())).join(", ")
}

impl WindowCall {
    /// Returns `None` for any other table, and fails if the arguments are wrong.
    pub(crate) fn parse(table: &mut TableFactor) -> QueryResult<Option<Self>> {
        let TableFactor::Table {
            name,
            alias,
            args: Some(list),
            ..
        } = table
        else {
            return Ok(None);
        };
        let name = name.to_string().to_lowercase();
        let (usage, interval_count, has_keys) = match name.as_str() {
            "tumble" => ("time, size", 1, false),
            "hop" => ("time, slide, size", 2, false),
            "session" => ("time, gap [, key ...]", 1, true),
            "gapfill" => ("time_column, step [, key_column ...]", 1, true),
            _ => return Ok(None),
        };
        let usage_error = || {
            ErrorKind::Syntax.error(format!(
                "expected {name}(table, {usage}), with lengths such as interval '1 minute'"
            ))
        };

        // The arguments are the source, the time, the intervals and the keys, all without names.
        let mut all = Vec::from_iter(
            operands(&mut list.args)
                .into_iter()
                .map(|operand| operand.clone()),
        );
        let required = 2 + interval_count;
        if all.len() != list.args.len() || all.len() < required || all.len() > required && !has_keys
        {
            return Err(usage_error());
        }
        let keys = all.split_off(required);
        let intervals = all.split_off(2);
        let time = all.remove(1);

        // `gapfill` generates rows, so its time and keys must be columns that it can fill.
        let is_column = |expr: &Expr| column_name(expr).is_some();
        if name == "gapfill" && !(is_column(&time) && keys.iter().all(is_column)) {
            return Err(usage_error());
        }

        // A topic can also be named by a string, as in `tumble('page-views', ..)`.
        let source = match all.remove(0) {
            Expr::Value(name) => Expr::Identifier(Ident::with_quote(
                '"',
                name.into_string().unwrap_or_default(),
            )),
            other => other,
        };
        Ok(Some(Self {
            name,
            source,
            time,
            intervals,
            keys,
            alias: alias.clone(),
        }))
    }

    /// Returns the SQL for an interval's length in microseconds.
    fn length(&self, index: usize) -> String {
        format!(
            r#""{WINDOW_LENGTH}"(({})::interval)"#,
            self.intervals[index]
        )
    }

    /// Returns the query that replaces the call. `columns` is the select list for the source's
    /// columns, and `source` the text that stands for the source.
    fn query(&self, columns: &str, source: &str) -> String {
        let length = self.length(self.intervals.len() - 1);
        let time = format!("({})::timestamptz", self.time);
        let partition = if self.keys.is_empty() {
            String::new()
        } else {
            format!("PARTITION BY {}", comma_separated(&self.keys))
        };

        // The query for `tumble` and `hop`, whose windows have a fixed size, given the SQL for a
        // window's start.
        let fixed = |start: String| {
            format!(
                r##"SELECT *, "#window_end"({START}, {length}) AS {END} FROM (SELECT {columns}, {start} AS {START} FROM {source})"##
            )
        };

        match self.name.as_str() {
            "tumble" => fixed(format!(r##""#window_start"({time}, {length})"##)),
            "hop" => fixed(format!(
                r##"unnest("#window_starts"({time}, {}, {length}))"##,
                self.length(0)
            )),
            "session" => {
                let call = format!("({time}, {length}) OVER ({partition} ORDER BY {time})");
                format!(
                    r##"SELECT {columns}, "#session_start"{call} AS {START}, "#session_end"{call} AS {END} FROM {source}"##
                )
            }
            _ => {
                // For `gapfill`, pair each time with the previous time of its key, and add the
                // times between them.
                let name = &self.time;
                let keys = String::from_iter(self.keys.iter().map(|key| format!("{key}, ")));
                let pairs = format!(
                    r##"SELECT {keys}{time} AS "#time", lag({time}) OVER ({partition} ORDER BY {time}) AS "#previous" FROM {source}"##
                );
                format!(
                    r##"SELECT * FROM {source} UNION ALL BY NAME SELECT {keys}unnest("#missing_times"("#previous", "#time", {length})) AS {name} FROM ({pairs})"##
                )
            }
        }
    }
}

/// Replaces a call with a subquery.
pub(super) fn expand(table: &mut TableFactor, catalog: &TopicCatalog) -> QueryResult<()> {
    let Some(call) = WindowCall::parse(table)? else {
        return Ok(());
    };

    // If the source already has `window_start` or `window_end`, as a windowed view does, leave
    // these columns out in favour of the new ones. Ignore an unknown table here: it may be a WITH
    // query, and otherwise the planner reports it.
    let source_name = column_name(&call.source);
    let mut replaced = Vec::new();
    if let Some(name) = &source_name
        && let Ok(source) = block_in_place(|| Handle::current().block_on(catalog.table(name)))
    {
        let columns = source.columns.arrow();
        replaced.extend(
            [START, END]
                .into_iter()
                .filter(|bound| columns.index_of(bound).is_ok()),
        );
    }
    let columns = if replaced.is_empty() {
        "*".to_owned()
    } else {
        format!("* EXCLUDE ({})", comma_separated(replaced))
    };

    // Printing a subquery and parsing it again would change its strings and its lookup joins, so a
    // placeholder takes its place in the text.
    let source = match &call.source {
        Expr::Subquery(_) => format!("({SOURCE_PLACEHOLDER})"),
        other => other.to_string(),
    };
    let query = call.query(&columns, &source);

    let alias = match call.alias {
        Some(alias) => alias.to_string(),
        None => Ident::with_quote('"', source_name.unwrap_or(call.name)).to_string(),
    };
    *table = parse_generated(&format!("({query}) {alias}"), |parser| {
        parser.parse_table_factor()
    })?;
    if let Expr::Subquery(subquery) = &call.source {
        let _ = table.visit(&mut SourceSubstitution(subquery));
    }
    Ok(())
}

/// Replaces each [`SOURCE_PLACEHOLDER`] with a subquery.
struct SourceSubstitution<'a>(&'a Query);

impl VisitorMut for SourceSubstitution<'_> {
    type Break = ();

    fn post_visit_query(&mut self, query: &mut Query) -> ControlFlow<()> {
        if query.to_string() == SOURCE_PLACEHOLDER {
            query.clone_from(self.0);
        }
        ControlFlow::Continue(())
    }
}

/// Optimizes `SELECT ... FROM session(t, time, gap, key) GROUP BY key, window_start, window_end`,
/// and leaves any other query unchanged.
///
/// It removes `window_end` from the groups, and computes it as `max(time) + gap` instead. As a
/// column, `window_end` would change in every row of a session whenever the session grows, and a
/// materialized view would have to process all these rows again. The aggregate also tells a view
/// when the group closes, so it is added even if the query does not use `window_end`.
pub(super) fn aggregate_session_end(select: &mut Select) -> QueryResult<()> {
    // The query must read a single call of `session`, without filtering its rows.
    let [from] = &mut select.from[..] else {
        return Ok(());
    };
    let GroupByExpr::Expressions(groups, _) = &mut select.group_by else {
        return Ok(());
    };
    if select.selection.is_some() || select.qualify.is_some() {
        return Ok(());
    }
    let Some(call) = WindowCall::parse(&mut from.relation)? else {
        return Ok(());
    };
    if call.name != "session" || !from.joins.is_empty() {
        return Ok(());
    }

    // Replace each position in GROUP BY with the column that it selects.
    for group in &mut *groups {
        if let Expr::Value(value) = group
            && let Ok(position) = value.to_string().parse::<NonZeroUsize>()
            && let Some(SelectItem::UnnamedExpr(column @ Expr::Identifier(_))) =
                select.projection.get(position.get() - 1)
        {
            group.clone_from(column);
        }
    }

    // It must group by exactly the session's keys and its start, and may group by its end.
    let Some(mut expected) = call
        .keys
        .iter()
        .map(column_name)
        .collect::<Option<BTreeSet<_>>>()
    else {
        return Ok(());
    };
    expected.insert(START.to_owned());
    let is_end = |expr: &Expr| column_name(expr).as_deref() == Some(END);
    let other_groups = groups.iter().filter(|group| !is_end(group));
    let grouped: Option<BTreeSet<_>> = other_groups.map(column_name).collect();
    if grouped != Some(expected) || call.time.to_string().contains("window_") {
        return Ok(());
    }

    // Remove `window_end` from the groups, and replace each use of it with the aggregate.
    let is_end_grouped = groups.iter().any(is_end);
    let sql = format!(
        r##"max("#session_limit"(({})::timestamptz, {}))"##,
        call.time,
        call.length(0)
    );
    let end = parse_generated(&sql, |parser| parser.parse_expr())?;
    let replace = |expr: &mut Expr| {
        if is_end_grouped && is_end(expr) {
            expr.clone_from(&end);
        }
        ControlFlow::<()>::Continue(())
    };
    groups.retain(|group| !is_end(group));
    for item in &mut select.projection {
        if matches!(item, SelectItem::UnnamedExpr(expr) if is_end_grouped && is_end(expr)) {
            *item = SelectItem::ExprWithAlias {
                expr: end.clone(),
                alias: Ident::new(END),
            };
        }
    }
    let _ = visit_expressions_mut(&mut select.projection, replace);
    let _ = visit_expressions_mut(&mut select.having, replace);

    // Keep the optimizer from removing the aggregate, with a condition that is always true.
    let mut condition = format!("({sql} IS NULL) = ({START} IS NULL)");
    if let Some(having) = &select.having {
        condition += &format!(" AND ({having})");
    }
    select.having = Some(parse_generated(&condition, |parser| parser.parse_expr())?);
    Ok(())
}

//! `tumble`, `hop`, `session` and `gapfill`.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use datafusion::sql::sqlparser::ast::{
    Expr, GroupByExpr, Ident, Select, SelectItem, TableAlias, TableFactor, visit_expressions_mut,
};
use tokio::runtime::Handle;
use tokio::task::block_in_place;

use crate::catalog::TopicCatalog;
use crate::dialect::{normalized, operands};
use crate::error::{ErrorKind, QueryResult};
use crate::parser::parse_generated;

const START: &str = "window_start";
const END: &str = "window_end";

/// A call of one of these functions.
pub(crate) struct WindowCall {
    pub(crate) name: String,
    /// A name, `latest(..)`, another such call or a subquery.
    pub(crate) source: Expr,
    pub(crate) time: Expr,
    /// The slide and the size for `hop`, and otherwise one.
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
    Vec::from_iter(items.into_iter().map(|it| it.to_string())).join(", ")
}

impl WindowCall {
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
        let count = list.args.len();
        let (usage, intervals, has_keys) = match name.as_str() {
            "tumble" => ("time, size", 1, false),
            "hop" => ("time, slide, size", 2, false),
            "session" => ("time, gap [, key ...]", 1, true),
            "gapfill" => ("time_column, step [, key_column ...]", 1, true),
            _ => return Ok(None),
        };
        let mut all = Vec::from_iter(operands(&mut list.args).into_iter().map(|it| it.clone()));
        let has_columns = |all: &[Expr]| {
            all[3..]
                .iter()
                .chain([&all[1]])
                .all(|it| column_name(it).is_some())
        };
        if all.len() != count
            || count < 2 + intervals
            || count > 2 + intervals && !has_keys
            || name == "gapfill" && !has_columns(&all)
        {
            return Err(ErrorKind::Syntax.error(format!(
                "expected {name}(table, {usage}), with lengths such as interval '1 minute'"
            )));
        }
        let keys = all.split_off(2 + intervals);
        let intervals = all.split_off(2);
        let time = all.remove(1);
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

    fn length(&self, index: usize) -> String {
        format!(r##""#length"(({})::interval)"##, self.intervals[index])
    }

    /// Returns the query that replaces the call. `columns` selects those of the source.
    fn query(&self, columns: &str) -> String {
        let source = &self.source;
        let length = self.length(self.intervals.len() - 1);
        let time = format!("({})::timestamptz", self.time);
        let partition = if self.keys.is_empty() {
            String::new()
        } else {
            format!("PARTITION BY {}", comma_separated(&self.keys))
        };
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
                let bound = |direction| {
                    format!(
                        r##""#session_bound"({time}, {length}) OVER ({partition} ORDER BY {time} {direction})"##
                    )
                };
                format!(
                    r##"SELECT {columns}, {} AS {START}, "#window_end"({}, {length}) AS {END} FROM {source}"##,
                    bound("ASC"),
                    bound("DESC")
                )
            }
            _ => {
                let name = &self.time;
                let keys = String::from_iter(self.keys.iter().map(|it| format!("{it}, ")));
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
    // New bounds replace those of a windowed view. The planner reports an unknown table, which may also be a WITH query.
    let name = column_name(&call.source);
    let source = name
        .as_ref()
        .and_then(|it| block_in_place(|| Handle::current().block_on(catalog.table(it))).ok());
    let replaced = comma_separated([START, END].into_iter().filter(|bound| {
        source
            .as_ref()
            .is_some_and(|it| it.columns.arrow().index_of(bound).is_ok())
    }));
    let query = call.query(&if replaced.is_empty() {
        "*".to_owned()
    } else {
        format!("* EXCLUDE ({replaced})")
    });
    let alias = call.alias.map_or_else(
        || Ident::with_quote('"', name.unwrap_or(call.name)).to_string(),
        |it| it.to_string(),
    );
    *table = parse_generated(&format!("({query}) {alias}"), |it| it.parse_table_factor())?;
    Ok(())
}

/// Computes `window_end` from the last time in each group, if the groups are exactly the sessions. As a column, it changes in
/// every row of a session that grows.
pub(super) fn aggregate_session_end(select: &mut Select) -> QueryResult<()> {
    let ([from], GroupByExpr::Expressions(groups, _), None, None) = (
        &mut select.from[..],
        &mut select.group_by,
        &select.selection,
        &select.qualify,
    ) else {
        return Ok(());
    };
    let Some(call) = WindowCall::parse(&mut from.relation)?
        .filter(|it| it.name == "session" && from.joins.is_empty())
    else {
        return Ok(());
    };
    let expected: Option<BTreeSet<_>> = call
        .keys
        .iter()
        .map(column_name)
        .chain([START, END].map(|it| Some(it.to_owned())))
        .collect();
    if expected.is_none()
        || expected != groups.iter().map(column_name).collect()
        || call.time.to_string().contains("window_")
    {
        return Ok(());
    }
    let is_end = |expr: &Expr| column_name(expr).as_deref() == Some(END);
    let end = parse_generated(
        &format!(
            r##""#window_end"(max(({})::timestamptz), {})"##,
            call.time,
            call.length(0)
        ),
        |it| it.parse_expr(),
    )?;
    let replace = |expr: &mut Expr| {
        if is_end(expr) {
            expr.clone_from(&end);
        }
        ControlFlow::<()>::Continue(())
    };
    groups.retain(|it| !is_end(it));
    for item in select
        .projection
        .iter_mut()
        .filter(|it| matches!(it, SelectItem::UnnamedExpr(expr) if is_end(expr)))
    {
        *item = SelectItem::ExprWithAlias {
            expr: end.clone(),
            alias: Ident::new(END),
        };
    }
    let _ = (
        visit_expressions_mut(&mut select.projection, replace),
        visit_expressions_mut(&mut select.having, replace),
    );
    Ok(())
}

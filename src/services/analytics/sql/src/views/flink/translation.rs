//! Translation of a query to Flink's dialect. Whatever is not known to mean the same there is an error.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use datafusion::sql::sqlparser::ast::{
    BinaryOperator as Op, CastKind, DataType, Distinct, ExactNumberInfo, Expr, Function,
    FunctionArguments, GroupByExpr, Ident, Join, JoinConstraint, JoinOperator, OrderByExpr,
    OrderByKind, Query, Select, SelectItem, Statement, TableAlias, TableFactor, UnaryOperator,
    VisitMut as _, VisitorMut, WindowType, visit_expressions,
};

use super::{interval, quoted, untranslatable};
use crate::dialect::{Interval, normalized, operands};
use crate::error::{QueryError, QueryResult};
use crate::streaming::flow;
use crate::streaming::table_functions::{WindowCall, comma_separated};

const SAME_FUNCTIONS: [&str; 16] = [
    "abs",
    "char_length",
    "coalesce",
    "count",
    "exp",
    "ln",
    "lower",
    "max",
    "md5",
    "min",
    "nullif",
    "power",
    "row_number",
    "sqrt",
    "sum",
    "upper",
];
/// In Flink, these have the type of their operand, even if it is an integer.
const FRACTIONAL_FUNCTIONS: [&str; 5] = ["avg", "stddev_pop", "stddev_samp", "var_pop", "var_samp"];

#[derive(Default)]
pub(super) struct Translation {
    pub(super) query: String,
    /// The topic of each table, and whether only its latest records count.
    pub(super) tables: BTreeMap<String, (String, bool)>,
    /// The column of a topic that needs a watermark.
    pub(super) time_columns: BTreeMap<String, String>,
    /// The `CREATE VIEW` statements of versioned tables.
    pub(super) views: Vec<String>,
    /// All names in expressions.
    pub(super) names: BTreeSet<String>,
    /// The columns of all topics, and the aliases so far. They take precedence over a new alias.
    columns: BTreeSet<String>,
    has_sum: bool,
}

pub(super) fn translate(sql: &str, columns: BTreeSet<String>) -> QueryResult<Translation> {
    let mut statement = crate::parser::parse(sql)?;
    let mut translation = Translation {
        columns,
        ..Translation::default()
    };
    translation.has_sum = statement.to_string().to_lowercase().contains("sum(");
    // Flink's tables have other columns than ours.
    if let Statement::Query(query) = &statement
        && let Some(select) = query.body.as_select()
        && select.projection.iter().any(|it| {
            matches!(
                it,
                SelectItem::Wildcard(_) | SelectItem::QualifiedWildcard(..)
            )
        })
    {
        return untranslatable("SELECT *, unlike a list of columns,");
    }
    match statement.visit(&mut translation) {
        ControlFlow::Break(error) => Err(error),
        ControlFlow::Continue(()) => Ok(Translation {
            query: statement.to_string(),
            ..translation
        }),
    }
}

/// Returns an expression that prints as `sql`.
fn verbatim(sql: String) -> Expr {
    Expr::Identifier(Ident::new(sql))
}

fn requote(name: &mut Ident) {
    *name = quoted(&normalized(name));
}

fn requote_alias(alias: &mut TableAlias) {
    alias
        .columns
        .iter_mut()
        .map(|it| &mut it.name)
        .chain([&mut alias.name])
        .for_each(requote);
}

/// Spells out PostgreSQL's order of nulls, which is the opposite of Flink's.
fn order_nulls(keys: &mut [OrderByExpr]) {
    keys.iter_mut().for_each(|it| {
        it.options.nulls_first = it
            .options
            .nulls_first
            .or(Some(it.options.asc == Some(false)))
    });
}

fn interval_literal(expr: &Expr) -> QueryResult<String> {
    match Interval::parse(
        &expr
            .to_string()
            .replace("INTERVAL ", "")
            .replace('\'', "")
            .to_lowercase(),
    )
    .filter(|it| it.months == 0)
    .map(Interval::span_micros)
    {
        Some(micros @ 0..) if micros % 1000 == 0 => Ok(interval(micros.unsigned_abs() / 1000)),
        _ => untranslatable(expr),
    }
}

/// Returns the name of a plain table, and that by which the query knows it.
fn table_names(table: &TableFactor) -> QueryResult<(String, String)> {
    let TableFactor::Table {
        name,
        alias,
        args: None,
        ..
    } = table
    else {
        return untranslatable(format_args!("an as-of join of {table}"));
    };
    let name = name
        .0
        .last()
        .and_then(|it| it.as_ident())
        .map(normalized)
        .unwrap_or_default();
    Ok((
        name.clone(),
        alias.as_ref().map_or(name, |it| normalized(&it.name)),
    ))
}

/// Returns the columns in `expr` that are qualified with `table`.
fn columns_of(expr: &Expr, table: &str) -> Vec<Ident> {
    let mut found = Vec::new();
    let _ = visit_expressions(expr, |it| {
        if let Expr::CompoundIdentifier(parts) = it
            && parts.len() == 2
            && parts[0].value == table
        {
            found.push(parts[1].clone());
        }
        ControlFlow::<()>::Continue(())
    });
    found
}

fn compares_columns(condition: &Expr) -> bool {
    match condition {
        Expr::BinaryOp {
            left,
            op: Op::And | Op::Eq | Op::GtEq | Op::LtEq,
            right,
        } => compares_columns(left) && compares_columns(right),
        Expr::Nested(inner) => compares_columns(inner),
        other => matches!(other, Expr::CompoundIdentifier(_)),
    }
}

fn translate_call(function: &mut Function) -> QueryResult<()> {
    let name = match function.name.to_string().to_lowercase().as_str() {
        "length" => "char_length",
        "stddev" => "stddev_samp",
        "variance" => "var_samp",
        other => other,
    }
    .to_owned();
    if let Some(WindowType::WindowSpec(window)) = &mut function.over {
        order_nulls(&mut window.order_by);
    }
    if let (true, FunctionArguments::List(list)) =
        (FRACTIONAL_FUNCTIONS.contains(&&*name), &mut function.args)
    {
        operands(&mut list.args)
            .into_iter()
            .for_each(|it| *it = verbatim(format!("CAST({it} AS DOUBLE)")));
    } else if !SAME_FUNCTIONS.contains(&&*name) {
        return untranslatable(format_args!("{name}()"));
    }
    function.name = vec![Ident::new(name)].into();
    Ok(())
}

impl Translation {
    fn set_time(&mut self, topic: &str, column: String) -> QueryResult<()> {
        self.names.insert(column.clone());
        if *self
            .time_columns
            .entry(topic.to_owned())
            .or_insert(column.clone())
            == column
        {
            Ok(())
        } else {
            untranslatable(format_args!("a second event time of topic {topic}"))
        }
    }

    /// Returns the table function that replaces a call, and its topic.
    fn window(&mut self, mut call: WindowCall) -> QueryResult<(String, String)> {
        let time = if let Expr::Cast { expr, .. } = &call.time {
            expr
        } else {
            &call.time
        };
        let (Expr::Identifier(topic), Expr::Identifier(time), false) =
            (&call.source, time, call.name == "gapfill")
        else {
            return untranslatable(format_args!("{}({}, {time}, ..)", call.name, call.source));
        };
        let topic = normalized(topic);
        let time = normalized(time);
        call.keys.visit(self).break_value().map_or(Ok(()), Err)?;
        let keys = if call.keys.is_empty() {
            String::new()
        } else {
            format!(" PARTITION BY ({})", comma_separated(&call.keys))
        };
        let lengths = call
            .intervals
            .iter()
            .map(interval_literal)
            .collect::<QueryResult<Vec<_>>>()?
            .join(", ");
        let sql = format!(
            "TABLE({}(TABLE {}{keys}, DESCRIPTOR({}), {lengths}))",
            call.name.to_uppercase(),
            quoted(&topic),
            quoted(&time)
        );
        self.set_time(&topic, time)?;
        Ok((sql, topic))
    }

    fn table(&mut self, table: &mut TableFactor) -> QueryResult<()> {
        let window = WindowCall::parse(table)?;
        let plain = table_names(table);
        let alias = match table {
            TableFactor::Derived { alias, .. } | TableFactor::NestedJoin { alias, .. } => alias,
            TableFactor::Table {
                name, alias, args, ..
            } => {
                let (sql, table, topic) = match (window, args.take()) {
                    (Some(call), _) => self
                        .window(call)
                        .map(|(sql, topic)| (Some(sql), topic.clone(), topic))?,
                    (None, Some(latest)) => {
                        let topic = comma_separated(latest.args).replace('\'', "");
                        (None, format!("latest({topic})"), topic)
                    }
                    (None, None) => plain.map(|it| (None, it.0.clone(), it.0))?,
                };
                if sql.is_some() {
                    alias.get_or_insert(TableAlias {
                        explicit: true,
                        name: quoted(&topic),
                        columns: Vec::new(),
                        at: None,
                    });
                }
                *name = vec![sql.map_or_else(|| quoted(&table), Ident::new)].into();
                self.tables
                    .insert(table.clone(), (topic.clone(), table != topic));
                alias
            }
            other => return untranslatable(other),
        };
        alias.iter_mut().for_each(requote_alias);
        Ok(())
    }

    /// Turns an as-of join into a temporal join with a versioned view.
    fn temporal_join(&mut self, left: &TableFactor, join: &mut Join) -> QueryResult<()> {
        let JoinOperator::AsOf {
            match_condition,
            constraint,
        } = &join.join_operator
        else {
            return Ok(());
        };
        let (stream, left) = table_names(left)?;
        let (table, right) = table_names(&join.relation)?;
        let times = [&left, &right].map(|it| columns_of(match_condition, it).pop());
        let (
            JoinConstraint::On(on),
            Expr::BinaryOp {
                op: Op::GtEq | Op::LtEq,
                ..
            },
            [Some(time), Some(version)],
        ) = (constraint, match_condition, times)
        else {
            return untranslatable("an as-of join without keys, >= or the tables of its columns");
        };
        if !compares_columns(match_condition) || !compares_columns(on) {
            return untranslatable("an as-of join on expressions");
        }
        let view = quoted(&format!("{right}_versions"));
        let keys = comma_separated(columns_of(on, &right));
        // Flink's deduplication drops a version that arrives after a newer one. An OVER aggregate sorts them first.
        let sorted = format!(
            "(SELECT *, COUNT(*) OVER (PARTITION BY {keys} ORDER BY {version} ROWS BETWEEN 1 PRECEDING AND CURRENT ROW) AS `_sorted` FROM {}) WHERE `_sorted` > 0",
            quoted(&table)
        );
        self.views.push(format!("CREATE VIEW {view} AS\nSELECT * FROM (SELECT *, ROW_NUMBER() OVER (PARTITION BY {keys} ORDER BY {version} DESC) AS `_rank` FROM {sorted}) WHERE `_rank` = 1"));
        if let TableFactor::Table { name, alias, .. } = &mut join.relation {
            *name = vec![Ident::new(format!(
                "{view} FOR SYSTEM_TIME AS OF {}.{time} AS {}",
                quoted(&left),
                quoted(&right)
            ))]
            .into();
            *alias = None;
        }
        join.join_operator = JoinOperator::Left(constraint.clone());
        self.set_time(&stream, time.value)
            .and(self.set_time(&table, version.value))
    }

    fn select(&mut self, select: &mut Select) -> QueryResult<()> {
        if matches!(select.distinct, Some(Distinct::On(_))) {
            return untranslatable("DISTINCT ON");
        }
        for (item, position) in select.projection.iter_mut().zip(1..) {
            let mut references = vec![format!("{position}")];
            if let SelectItem::ExprWithAlias { alias, .. } = item {
                requote(alias);
                references.extend(
                    self.columns
                        .insert(alias.value.clone())
                        .then(|| alias.to_string()),
                );
            }
            // Flink groups by neither positions nor aliases.
            if let (
                SelectItem::UnnamedExpr(expr) | SelectItem::ExprWithAlias { expr, .. },
                GroupByExpr::Expressions(groups, _),
            ) = (item, &mut select.group_by)
            {
                groups
                    .iter_mut()
                    .filter(|it| references.contains(&it.to_string()))
                    .for_each(|it| it.clone_from(expr));
            }
        }
        select.from.iter_mut().try_for_each(|from| {
            from.joins
                .iter_mut()
                .try_for_each(|it| self.temporal_join(&from.relation, it))
        })
    }

    fn expr(&mut self, expr: &mut Expr) -> QueryResult<()> {
        let mut mention = |name: &mut Ident| {
            requote(name);
            self.names.insert(name.value.clone());
        };
        match expr {
            Expr::Identifier(name) => mention(name),
            Expr::CompoundIdentifier(parts) => parts.iter_mut().for_each(mention),
            Expr::Function(function) => translate_call(function)?,
            Expr::Interval(_) => *expr = verbatim(interval_literal(expr)?),
            // A sum of integers is numeric here, and an integer there.
            Expr::BinaryOp {
                left,
                op: Op::Divide,
                right,
            } if self.has_sum
                && ![&**left, &**right]
                    .iter()
                    .any(|it| matches!(it, Expr::Cast { .. })) =>
            {
                return untranslatable(format_args!(
                    "{left} / {right}, without a cast of an operand to numeric or float8,"
                ));
            }
            // Other casts round or print differently.
            Expr::Cast {
                kind: kind @ (CastKind::Cast | CastKind::DoubleColon),
                data_type,
                ..
            } => {
                (*kind, *data_type) = (
                    CastKind::Cast,
                    match data_type {
                        DataType::Float8
                        | DataType::DoublePrecision
                        | DataType::Float(ExactNumberInfo::None) => DataType::DoublePrecision,
                        DataType::Numeric(ExactNumberInfo::None) => {
                            DataType::Decimal(ExactNumberInfo::PrecisionAndScale(38, 18))
                        }
                        DataType::Numeric(size)
                        | DataType::Decimal(size @ ExactNumberInfo::PrecisionAndScale(..)) => {
                            DataType::Decimal(*size)
                        }
                        DataType::Date => DataType::Date,
                        other => return untranslatable(format_args!("a cast to {other}")),
                    },
                );
            }
            Expr::BinaryOp {
                op: Op::Plus | Op::Minus | Op::Multiply | Op::Divide | Op::Modulo | Op::StringConcat,
                ..
            }
            | Expr::BinaryOp {
                op: Op::Eq | Op::NotEq | Op::Lt | Op::LtEq | Op::Gt | Op::GtEq | Op::And | Op::Or,
                ..
            }
            | Expr::UnaryOp {
                op: UnaryOperator::Minus | UnaryOperator::Not,
                ..
            }
            | Expr::Value(_)
            | Expr::Nested(_)
            | Expr::Case { .. }
            | Expr::Between { .. }
            | Expr::InList { .. }
            | Expr::InSubquery { .. }
            | Expr::Exists { .. }
            | Expr::IsNull(_)
            | Expr::IsNotNull(_)
            | Expr::IsDistinctFrom(..)
            | Expr::IsNotDistinctFrom(..) => {}
            Expr::Like { pattern, .. } if !pattern.to_string().contains('\\') => {}
            other => return untranslatable(other),
        }
        Ok(())
    }
}

impl VisitorMut for Translation {
    type Break = QueryError;

    fn post_visit_query(&mut self, query: &mut Query) -> ControlFlow<QueryError> {
        query
            .with
            .iter_mut()
            .flat_map(|it| &mut it.cte_tables)
            .for_each(|it| requote_alias(&mut it.alias));
        if let Some(OrderByKind::Expressions(keys)) = query.order_by.as_mut().map(|it| &mut it.kind)
        {
            order_nulls(keys);
        }
        ControlFlow::Continue(())
    }

    fn post_visit_select(&mut self, select: &mut Select) -> ControlFlow<QueryError> {
        flow(self.select(select))
    }

    fn pre_visit_table_factor(&mut self, table: &mut TableFactor) -> ControlFlow<QueryError> {
        flow(self.table(table))
    }

    fn post_visit_expr(&mut self, expr: &mut Expr) -> ControlFlow<QueryError> {
        flow(self.expr(expr))
    }
}

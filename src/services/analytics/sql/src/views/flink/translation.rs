//! Translation of a materialized view's query from PostgreSQL's dialect to Flink's, for an export.
//!
//! [`translate`] visits the syntax tree, changes it in place, and prints it. Meanwhile it collects
//! what the `CREATE TABLE` statements need: the topics, the used names and the event-time columns.
//! Anything that is not known to mean the same in Flink is an error.
//!
//! The syntax tree cannot represent some of Flink's syntax. Such SQL is put into the tree as the
//! text of an unquoted identifier, which prints unchanged.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use datafusion::sql::sqlparser::ast::{
    BinaryOperator as Op, CastKind, DataType, Distinct, ExactNumberInfo, Expr, Function,
    FunctionArguments, GroupByExpr, Ident, Join, JoinConstraint, JoinOperator, OrderByExpr,
    OrderByKind, Query, Select, SelectItem, SetExpr, Statement, TableAlias, TableFactor,
    UnaryOperator, VisitMut as _, VisitorMut, WindowType, visit_expressions,
};

use super::{interval, over, quoted, untranslatable};
use crate::dialect::{Interval, normalized, operands};
use crate::error::{QueryError, QueryResult};
use crate::streaming::table_functions::{WindowCall, comma_separated};
use crate::streaming::{flow, lookup_join};

/// The functions that have the same name and meaning in Flink.
const SAME_FUNCTIONS: [&str; 17] = [
    "abs",
    "char_length",
    "coalesce",
    "count",
    "exp",
    "grouping",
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

/// A translated query, and what its tables must declare.
#[derive(Default)]
pub(super) struct Translation {
    pub(super) query: String,
    /// The source of each table, by its name in the translated query.
    pub(super) tables: BTreeMap<String, TableSource>,
    /// The column of a topic that needs a watermark.
    pub(super) time_columns: BTreeMap<String, String>,
    /// The `CREATE VIEW` statements of versioned tables.
    pub(super) views: Vec<String>,
    /// All names in expressions.
    pub(super) names: BTreeSet<String>,
    /// The table of each `SELECT` that has aggregates with `OVER`.
    pub(super) sorted_tables: Vec<String>,
    /// The names of the columns of all topics, and of the aliases seen so far. In `GROUP BY`, such
    /// a name does not refer to a later alias that is spelled the same.
    columns: BTreeSet<String>,
    /// Whether the query calls `sum` anywhere. Any division might then be that of a sum.
    has_sum: bool,
}

/// The records that a table consists of.
pub(super) struct TableSource {
    pub(super) topic: String,
    /// Whether only the latest record of each key counts.
    pub(super) is_latest: bool,
}

/// The names of a plain table in `FROM`.
struct TableNames {
    table: String,
    /// The alias, or else the table's own name.
    visible: String,
}

/// Translates `sql`. `columns` has the names of the columns of all its topics.
pub(super) fn translate(sql: &str, columns: BTreeSet<String>) -> QueryResult<Translation> {
    let mut statement = crate::parser::parse(sql)?;
    let mut translation = Translation {
        columns,
        ..Translation::default()
    };
    translation.has_sum = statement.to_string().to_lowercase().contains("sum(");

    // Reject `SELECT *`, because Flink's tables have other columns than ours.
    if let Statement::Query(query) = &statement
        && let Some(select) = query.body.as_select()
        && select.projection.iter().any(|item| {
            matches!(
                item,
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

/// Puts a name into Flink's quotes, in the case that it has for PostgreSQL.
fn requote(name: &mut Ident) {
    *name = quoted(&normalized(name));
}

fn requote_alias(alias: &mut TableAlias) {
    requote(&mut alias.name);
    for column in &mut alias.columns {
        requote(&mut column.name);
    }
}

/// Spells out PostgreSQL's order of nulls, which is the opposite of Flink's.
fn order_nulls(keys: &mut [OrderByExpr]) {
    for key in keys {
        let is_descending = key.options.asc == Some(false);
        key.options.nulls_first.get_or_insert(is_descending);
    }
}

/// Translates a constant interval, which must be whole milliseconds, without months, and not
/// negative.
fn interval_literal(expr: &Expr) -> QueryResult<String> {
    let text = expr
        .to_string()
        .replace("INTERVAL ", "")
        .replace('\'', "")
        .to_lowercase();
    let fixed = Interval::parse(&text).filter(|parsed| parsed.months == 0);
    match fixed.map(Interval::span_micros) {
        Some(micros @ 0..) if micros % 1000 == 0 => Ok(interval(micros.unsigned_abs() / 1000)),
        _ => untranslatable(expr),
    }
}

/// Returns the names of a plain table, and fails for any other item of `FROM`.
fn table_names(table: &TableFactor) -> QueryResult<TableNames> {
    let TableFactor::Table {
        name,
        alias,
        args: None,
        ..
    } = table
    else {
        return untranslatable(format_args!("an as-of join of {table}"));
    };

    let table = name
        .0
        .last()
        .and_then(|part| part.as_ident())
        .map(normalized)
        .unwrap_or_default();
    let visible = alias
        .as_ref()
        .map_or_else(|| table.clone(), |alias| normalized(&alias.name));
    Ok(TableNames { table, visible })
}

/// Returns the columns in `expr` that are qualified with `table`.
fn columns_of(expr: &Expr, table: &str) -> Vec<Ident> {
    let mut found = Vec::new();
    let _ = visit_expressions(expr, |node| {
        if let Expr::CompoundIdentifier(parts) = node
            && parts.len() == 2
            && parts[0].value == table
        {
            found.push(parts[1].clone());
        }
        ControlFlow::<()>::Continue(())
    });
    found
}

/// Returns whether a condition only compares qualified columns.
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

/// Returns whether a translated expression is a cast to a double.
fn is_double(expr: &Expr) -> bool {
    matches!(expr, Expr::Cast { data_type, .. } if *data_type == DataType::DoublePrecision)
}

/// Returns the keys of `GROUP BY`, including those inside grouping sets.
fn group_keys(groups: &mut [Expr]) -> Vec<&mut Expr> {
    let mut keys = Vec::new();
    for group in groups {
        match group {
            Expr::Rollup(sets) | Expr::Cube(sets) | Expr::GroupingSets(sets) => {
                keys.extend(sets.iter_mut().flatten());
            }
            key => keys.push(key),
        }
    }
    keys
}

fn translate_call(function: &mut Function) -> QueryResult<()> {
    let name = match function.name.to_string().to_lowercase().as_str() {
        "length" => "char_length",
        "pow" => "power",
        "stddev" => "stddev_samp",
        "variance" => "var_samp",
        other => other,
    }
    .to_owned();

    if let Some(WindowType::WindowSpec(window)) = &mut function.over {
        order_nulls(&mut window.order_by);
    }

    // A power of numerics is exact here, and a double in Flink.
    if name == "power"
        && let FunctionArguments::List(list) = &mut function.args
        && !operands(&mut list.args)
            .iter()
            .any(|operand| is_double(operand))
    {
        return untranslatable("power(), without a cast of an operand to float8,");
    }

    if FRACTIONAL_FUNCTIONS.contains(&&*name)
        && let FunctionArguments::List(list) = &mut function.args
    {
        for operand in operands(&mut list.args) {
            *operand = verbatim(format!("CAST({operand} AS DOUBLE)"));
        }
    } else if !SAME_FUNCTIONS.contains(&&*name) {
        return untranslatable(format_args!("{name}()"));
    }
    function.name = vec![Ident::new(name)].into();
    Ok(())
}

/// Translates the target type of a cast. Other casts than these round or print differently in
/// Flink.
fn translate_cast_type(data_type: &DataType) -> QueryResult<DataType> {
    Ok(match data_type {
        DataType::Float8 | DataType::DoublePrecision | DataType::Float(ExactNumberInfo::None) => {
            DataType::DoublePrecision
        }
        DataType::Numeric(ExactNumberInfo::None) => {
            DataType::Decimal(ExactNumberInfo::PrecisionAndScale(38, 18))
        }
        DataType::Numeric(size)
        | DataType::Decimal(size @ ExactNumberInfo::PrecisionAndScale(..)) => {
            DataType::Decimal(*size)
        }
        DataType::Date => DataType::Date,
        other => return untranslatable(format_args!("a cast to {other}")),
    })
}

/// A translated call of a window function.
struct WindowTable {
    /// The call in Flink's SQL.
    sql: String,
    /// The topic that the function reads.
    topic: String,
}

impl Translation {
    /// Makes `column` the event time of a topic. In Flink, a table can have only one.
    fn set_time(&mut self, topic: &str, column: String) -> QueryResult<()> {
        self.names.insert(column.clone());
        let time = self
            .time_columns
            .entry(topic.to_owned())
            .or_insert(column.clone());
        if *time != column {
            return untranslatable(format_args!("a second event time of topic {topic}"));
        }
        Ok(())
    }

    /// Translates a call of `tumble`, `hop` or `session`.
    fn window(&mut self, mut call: WindowCall) -> QueryResult<WindowTable> {
        let time = if let Expr::Cast { expr, .. } = &call.time {
            expr
        } else {
            &call.time
        };

        // Flink's window functions take a table and a column, and there is no `gapfill`.
        let (topic, time) = match (&call.source, time) {
            (Expr::Identifier(topic), Expr::Identifier(time)) if call.name != "gapfill" => {
                (normalized(topic), normalized(time))
            }
            _ => return untranslatable(format_args!("{}({}, {time}, ..)", call.name, call.source)),
        };

        if let ControlFlow::Break(error) = call.keys.visit(self) {
            return Err(error);
        }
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
        Ok(WindowTable { sql, topic })
    }

    /// Translates an item of `FROM`, and records its topic.
    fn table(&mut self, table: &mut TableFactor) -> QueryResult<()> {
        let window = WindowCall::parse(table)?;
        let plain = table_names(table);
        let alias = match table {
            // Flink's names for the columns of `VALUES` are not `column1` and so on.
            TableFactor::Derived {
                subquery, alias, ..
            } if matches!(*subquery.body, SetExpr::Values(_))
                && alias.as_ref().is_none_or(|alias| alias.columns.is_empty()) =>
            {
                return untranslatable("VALUES, without names for its columns,");
            }
            TableFactor::Derived { alias, .. } | TableFactor::NestedJoin { alias, .. } => alias,
            TableFactor::Table {
                name, alias, args, ..
            } => {
                let arguments = args.take();
                let replacement = if let Some(call) = window {
                    // The query may qualify columns with the topic's name, so that becomes the
                    // alias.
                    let WindowTable { sql, topic } = self.window(call)?;
                    alias.get_or_insert(TableAlias {
                        explicit: true,
                        name: quoted(&topic),
                        columns: Vec::new(),
                        at: None,
                    });
                    self.add_table(TableSource {
                        topic,
                        is_latest: false,
                    });
                    Ident::new(sql)
                } else if let Some(latest) = arguments {
                    // The only other table function in a view is `latest`.
                    self.add_table(TableSource {
                        topic: comma_separated(latest.args).replace('\'', ""),
                        is_latest: true,
                    })
                } else {
                    self.add_table(TableSource {
                        topic: plain?.table,
                        is_latest: false,
                    })
                };
                *name = vec![replacement].into();
                alias
            }
            other => return untranslatable(other),
        };

        if let Some(alias) = alias {
            requote_alias(alias);
        }
        Ok(())
    }

    /// Records that the query reads a topic, and returns the name of its table in Flink.
    fn add_table(&mut self, source: TableSource) -> Ident {
        let name = if source.is_latest {
            format!("latest({})", source.topic)
        } else {
            source.topic.clone()
        };
        let quoted_name = quoted(&name);
        self.tables.insert(name, source);
        quoted_name
    }

    /// Turns an as-of join into Flink's temporal join, and leaves any other join unchanged:
    ///
    /// ```text
    ///   a ASOF JOIN b MATCH_CONDITION (a.t >= b.t) ON a.k = b.k
    ///   =>  a LEFT JOIN b_versions FOR SYSTEM_TIME AS OF a.t AS b ON a.k = b.k
    /// ```
    fn temporal_join(&mut self, left: &TableFactor, join: &mut Join) -> QueryResult<()> {
        let JoinOperator::AsOf {
            match_condition,
            constraint,
        } = &join.join_operator
        else {
            return Ok(());
        };

        // The join must have keys, and compare a qualified column of each side with `>=` or `<=`.
        let TableNames {
            table: stream,
            visible: left,
        } = table_names(left)?;
        let TableNames {
            table,
            visible: right,
        } = table_names(&join.relation)?;
        let unsupported =
            || untranslatable("an as-of join without keys, >= or the tables of its columns");
        let JoinConstraint::On(on) = constraint else {
            return unsupported();
        };
        if !matches!(
            match_condition,
            Expr::BinaryOp {
                op: Op::GtEq | Op::LtEq,
                ..
            }
        ) {
            return unsupported();
        }
        let Some(time) = columns_of(match_condition, &left).pop() else {
            return unsupported();
        };
        let Some(version) = columns_of(match_condition, &right).pop() else {
            return unsupported();
        };
        if !compares_columns(match_condition) || !compares_columns(on) {
            return untranslatable("an as-of join on expressions");
        }

        // Declare a view with the newest version of each key, which Flink treats as a versioned
        // table.
        let view = quoted(&format!("{right}_versions"));
        let keys = comma_separated(columns_of(on, &right));

        // Flink's deduplication drops a version that arrives after a newer one. So sort the
        // versions by time first, which an OVER aggregate does as a side effect. The count is
        // always positive, so the filter on it removes no rows.
        let sorted = format!(
            "(SELECT *, COUNT(*) OVER (PARTITION BY {keys} ORDER BY {version} ROWS BETWEEN 1 \
             PRECEDING AND CURRENT ROW) AS `_sorted` FROM {}) WHERE `_sorted` > 0",
            quoted(&table)
        );

        self.views.push(format!(
            "CREATE VIEW {view} AS\nSELECT * FROM (SELECT *, ROW_NUMBER() OVER (PARTITION BY \
             {keys} ORDER BY {version} DESC) AS `_rank` FROM {sorted}) WHERE `_rank` = 1"
        ));

        // Join with that view as of the left row's time.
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

    /// Gives the stream that a `SELECT` sorts for `OVER` its event time.
    fn sort_stream(&mut self, select: &mut Select) -> QueryResult<()> {
        if let Some(stream) = over::find(select)? {
            self.set_time(&stream.table, stream.time_column)?;
            self.sorted_tables.push(stream.table);
        }
        Ok(())
    }

    /// Translates the aliases, `GROUP BY` and as-of joins of a `SELECT` whose expressions have been
    /// translated.
    fn select(&mut self, select: &mut Select) -> QueryResult<()> {
        if matches!(select.distinct, Some(Distinct::On(_))) {
            return untranslatable("DISTINCT ON");
        }

        // Flink groups by neither positions nor aliases, so replace these with the item's
        // expression.
        for (item, position) in select.projection.iter_mut().zip(1..) {
            let mut references = vec![format!("{position}")];
            if let SelectItem::ExprWithAlias { alias, .. } = item {
                requote(alias);
                let is_new_name = self.columns.insert(alias.value.clone());
                if is_new_name {
                    references.push(alias.to_string());
                }
            }

            if let SelectItem::UnnamedExpr(expr) | SelectItem::ExprWithAlias { expr, .. } = item
                && let GroupByExpr::Expressions(groups, _) = &mut select.group_by
            {
                for group in group_keys(groups) {
                    if references.contains(&group.to_string()) {
                        group.clone_from(expr);
                    }
                }
            }
        }

        for from in &mut select.from {
            for join in &mut from.joins {
                self.temporal_join(&from.relation, join)?;
            }
        }
        Ok(())
    }

    /// Translates an expression whose operands have been translated.
    fn expr(&mut self, expr: &mut Expr) -> QueryResult<()> {
        let mut mention = |name: &mut Ident| {
            requote(name);
            self.names.insert(name.value.clone());
        };

        match expr {
            Expr::Identifier(name) => mention(name),
            Expr::CompoundIdentifier(parts) => {
                for part in parts {
                    mention(part);
                }
            }
            Expr::Function(function) => translate_call(function)?,
            Expr::Interval(_) => *expr = verbatim(interval_literal(expr)?),
            // A sum of integers is numeric here and an integer in Flink, so dividing it would round
            // differently.
            Expr::BinaryOp {
                left,
                op: Op::Divide,
                right,
            } if self.has_sum
                && !matches!(**left, Expr::Cast { .. })
                && !matches!(**right, Expr::Cast { .. }) =>
            {
                return untranslatable(format_args!(
                    "{left} / {right}, without a cast of an operand to numeric or float8,"
                ));
            }
            Expr::Cast {
                kind: kind @ (CastKind::Cast | CastKind::DoubleColon),
                data_type,
                ..
            } => {
                *data_type = translate_cast_type(data_type)?;
                *kind = CastKind::Cast;
            }
            // These mean the same in both dialects.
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
            | Expr::Rollup(_)
            | Expr::Cube(_)
            | Expr::GroupingSets(_)
            | Expr::Nested(_)
            | Expr::Case { .. }
            | Expr::Between { .. }
            | Expr::InList { .. }
            | Expr::Subquery(_)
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
        if let Some(with) = &mut query.with {
            for cte in &mut with.cte_tables {
                requote_alias(&mut cte.alias);
            }
        }
        if let Some(order_by) = &mut query.order_by
            && let OrderByKind::Expressions(keys) = &mut order_by.kind
        {
            order_nulls(keys);
        }
        ControlFlow::Continue(())
    }

    fn pre_visit_select(&mut self, select: &mut Select) -> ControlFlow<QueryError> {
        // Flink looks rows up in databases, but not in Kafka topics.
        let mut joins = select.from.iter_mut().flat_map(|from| &mut from.joins);
        if joins.any(lookup_join::is_lookup) {
            return flow(untranslatable(
                "FOR SYSTEM_TIME AS OF PROCTIME() on a topic",
            ));
        }
        flow(self.sort_stream(select))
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

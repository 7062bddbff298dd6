//! The export of a materialized view as Flink SQL 2.2, so that a user can run the view in Flink.
//!
//! [`write_statements`] generates a `CREATE TABLE` for each topic that the view reads, another for
//! the result, and an `INSERT` with the view's query, which `translation` converts to Flink's
//! dialect. The export fails wherever Flink would give a different result.
//!
//! A topic is read in one of two ways. As a *stream*, every record is a row. As an *upsert* table,
//! only the latest record of each key is a row. The columns `_key`, `_value`, `_timestamp`,
//! `_partition`, `_offset` and `_headers` describe the record itself, and all others are fields of
//! its JSON value.

mod over;
mod translation;

use std::collections::BTreeSet;
use std::sync::Arc;

use datafusion::arrow::datatypes::{DataType, Field, FieldRef};
use datafusion::sql::sqlparser::ast::Ident;
use tailwater_analytics_api::{JobSpec, StartPosition};
use tailwater_dataflow::Dataflow;

use self::translation::{TableSource, Translation, translate};
use super::continuous::{ContinuousQuery, watermark_policy};
use super::{StoredTable, ViewPlan, settings};
use crate::error::{ErrorKind, QueryResult};
use crate::formats::type_name;
use crate::query::QueryContext;
use crate::streaming::emit;
use crate::streaming::table_functions::comma_separated;

/// The column that holds a record's key in the topic of a view.
const RECORD_KEY: &str = "_record_key";
const TIMESTAMP: &str = "TIMESTAMP_LTZ(3)";

fn untranslatable<T>(what: impl std::fmt::Display) -> QueryResult<T> {
    Err(ErrorKind::Unsupported.error(format!(
        "the view cannot be exported: {what} has no translation to Flink SQL with the same result"
    )))
}

fn quoted(name: &str) -> Ident {
    Ident::with_quote('`', name)
}

/// Returns an interval literal. Flink's have at most two digits in each field but the days.
fn interval(millis: u128) -> String {
    let seconds = millis / 1000;
    let minutes = seconds / 60;
    let hours = minutes / 60;
    format!(
        "INTERVAL '{} {:02}:{:02}:{:02}.{:03}' DAY(3) TO SECOND(3)",
        hours / 24,
        hours % 24,
        minutes % 60,
        seconds % 60,
        millis % 1000
    )
}

fn flink_type(field: &Field) -> QueryResult<String> {
    Ok(match field.data_type() {
        DataType::Utf8 => "STRING".to_owned(),
        DataType::Float32 => "FLOAT".to_owned(),
        DataType::Timestamp(..) => TIMESTAMP.to_owned(),
        DataType::Decimal128(precision, scale) => format!("DECIMAL({precision}, {scale})"),
        DataType::List(item) => format!("ARRAY<{}>", flink_type(item)?),
        DataType::Struct(fields) => format!(
            "ROW<{}>",
            fields
                .iter()
                .map(|member| declaration(member))
                .collect::<QueryResult<Vec<_>>>()?
                .join(", ")
        ),
        same if same.is_numeric() || matches!(same, DataType::Boolean | DataType::Date32) => {
            type_name(same).to_uppercase()
        }
        other => {
            return untranslatable(format_args!(
                "column {} of type {}",
                field.name(),
                type_name(other)
            ));
        }
    })
}

fn declaration(field: &Field) -> QueryResult<String> {
    Ok(format!("{} {}", quoted(field.name()), flink_type(field)?))
}

/// Which records of a topic are the rows of its table.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TableKind {
    /// Every record is a row.
    Stream,
    /// Only the latest record of each key is a row.
    Upsert,
}

/// A `CREATE TABLE` statement for a topic.
#[derive(Clone)]
struct KafkaTable {
    /// The columns, and the watermark.
    elements: Vec<String>,
    options: Vec<(String, String)>,
}

impl KafkaTable {
    fn new(topic: &str, query: &QueryContext, is_upsert: bool) -> Self {
        let mut table = Self {
            elements: Vec::new(),
            options: Vec::new(),
        };
        table.set(
            "connector",
            if is_upsert { "upsert-kafka" } else { "kafka" },
        );
        table.set("topic", topic);
        table.set(
            "properties.bootstrap.servers",
            &comma_separated(&query.kafka.bootstrap),
        );
        table
    }

    fn set(&mut self, key: &str, value: &str) {
        self.options.push((key.to_owned(), value.to_owned()));
    }

    fn set_format(&mut self, format: &str) {
        self.set("value.format", format);
        self.set(
            &format!("value.{format}.timestamp-format.standard"),
            "ISO-8601",
        );
    }

    /// Declares the whole key of a record as the text column `name`. A view's own key columns
    /// cannot serve as Flink's primary key, because they can be null.
    fn set_key(&mut self, name: &str, kind: TableKind) {
        let is_upsert = kind == TableKind::Upsert;
        let constraint = if is_upsert {
            " PRIMARY KEY NOT ENFORCED"
        } else {
            ""
        };
        self.elements
            .push(format!("{} STRING{constraint}", quoted(name)));
        self.set("key.format", "raw");
        self.set("value.fields-include", "EXCEPT_KEY");
        if !is_upsert {
            self.set("key.fields", name);
        }
    }

    fn statement(self, name: &str) -> String {
        let options = Vec::from_iter(
            self.options
                .iter()
                .map(|(key, value)| format!("'{key}' = '{value}'")),
        );
        format!(
            "CREATE TABLE {} (\n  {}\n) WITH (\n  {}\n)",
            quoted(name),
            self.elements.join(",\n  "),
            options.join(",\n  ")
        )
    }
}

/// A topic that the query reads.
struct Source<'a> {
    topic: &'a str,
    stored: &'a StoredTable,
    is_latest: bool,
    /// Whether it is read from its beginning wherever the view starts, as the right side of an
    /// as-of join is.
    is_read_completely: bool,
    /// The columns that the query names or reads.
    fields: Vec<FieldRef>,
    /// The column that needs a watermark.
    time_column: Option<&'a str>,
}

impl Source<'_> {
    /// Returns the statements that declare the topic as the table `name`.
    fn statements(
        &self,
        name: &str,
        spec: &JobSpec,
        query: &QueryContext,
    ) -> QueryResult<Vec<String>> {
        let Self { topic, stored, .. } = self;
        let is_upsert = if stored.is_view {
            !stored.is_append_only
        } else {
            self.is_latest
        };

        if stored.has_key_schema || stored.has_value_schema {
            return untranslatable(format_args!(
                "topic {topic}, which has a schema in the registry,"
            ));
        } else if stored.has_change_events(is_upsert)? {
            return untranslatable(format_args!("topic {topic}, which has change events,"));
        }

        let mut table = KafkaTable::new(topic, query, is_upsert);
        let mut value_columns = Vec::new();
        if is_upsert {
            table.set_key(
                if stored.is_view { RECORD_KEY } else { "_key" },
                TableKind::Upsert,
            );
        } else if spec.start == StartPosition::Latest && !self.is_read_completely {
            table.set("scan.startup.mode", "latest-offset");
        } else {
            table.set("scan.startup.mode", "earliest-offset");
        }
        table.set("properties.isolation.level", "read_committed");

        // Declare the columns of the record's key and metadata, and collect the columns in its
        // value.
        for field in &self.fields {
            match (field.name().as_str(), stored.is_view) {
                ("_key", false) if is_upsert => {}
                ("_key", false) => table.set_key("_key", TableKind::Stream),
                (name @ ("_timestamp" | "_partition" | "_offset"), false) => {
                    table.elements.push(format!(
                        "{} METADATA FROM '{}' VIRTUAL",
                        declaration(field)?,
                        &name[1..]
                    ))
                }
                (name @ ("_value" | "_headers"), false) => {
                    return untranslatable(format_args!("column {name}"));
                }
                (name, _) if self.time_column == Some(name) => {
                    value_columns.push((name, TIMESTAMP.to_owned()))
                }
                (name, _) => value_columns.push((name, flink_type(field)?)),
            }
        }

        // Declare the topic twice: `table` parses the values as JSON, and `raw` leaves them
        // undecoded. Only a stream needs `raw`.
        let lateness = interval(watermark_policy(settings(spec)).lateness.as_millis());
        let watermark = self
            .time_column
            .map(|column| format!("WATERMARK FOR {0} AS {0} - {lateness}", quoted(column)));
        let mut raw = self.raw_table(table.clone(), &value_columns);
        raw.elements.extend(watermark.clone());
        table.elements.extend(
            value_columns
                .iter()
                .map(|(name, data_type)| format!("{} {data_type}", quoted(name)))
                .chain(watermark),
        );
        table.set_format("json");

        if is_upsert || stored.is_view {
            return Ok(vec![table.statement(name)]);
        }

        // In this service, a tombstone in a stream is a row of nulls. Flink's JSON format skips
        // tombstones and its raw format does not. So add the tombstones from the raw table to the
        // rows of the JSON table.
        let json_name = format!("json({topic})");
        let raw_name = format!("raw({topic})");
        let columns = comma_separated(self.fields.iter().map(|field| quoted(field.name())));
        let union = format!(
            "CREATE VIEW {} AS\nSELECT {columns} FROM {}\nUNION ALL SELECT {columns} FROM {} WHERE `_value` IS NULL",
            quoted(name),
            quoted(&json_name),
            quoted(&raw_name)
        );
        Ok(vec![
            table.statement(&json_name),
            raw.statement(&raw_name),
            union,
        ])
    }

    /// Completes a table that reads a topic's tombstones: adds the undecoded value, and a null for
    /// each name and type in `value_columns`.
    fn raw_table(&self, mut table: KafkaTable, value_columns: &[(&str, String)]) -> KafkaTable {
        table.set("value.format", "raw");
        table.elements.push("`_value` STRING".to_owned());
        for (name, data_type) in value_columns {
            // Flink does not allow a null event time. If the record has no time, cast a text that
            // is no timestamp. That fails the Flink job with a readable error, instead of putting
            // the row into a wrong window.
            let value = if self.time_column == Some(name) {
                format!(
                    "COALESCE(REPLACE(REPLACE(JSON_VALUE(`_value`, '$[\"{}\"]'), 'T', ' '), 'Z', \
                     ''), 'a record has no event time')",
                    name.replace('\'', "''")
                )
            } else {
                "NULL".to_owned()
            };
            table
                .elements
                .push(format!("{} AS CAST({value} AS {data_type})", quoted(name)));
        }
        table
    }
}

/// Checks that each window function is a top-N, or an aggregate over a stream.
fn check_window_functions(
    translation: &Translation,
    dataflow: &Dataflow,
    plan: &ViewPlan,
) -> QueryResult<()> {
    for table in &translation.sorted_tables {
        if plan.tables.get(table).is_none_or(|stored| stored.is_view) {
            return untranslatable(format_args!("OVER on {table}, which is not a topic,"));
        }
    }

    // The syntax does not show whether a row number has a limit, but the compiled plan does: without
    // one, it has more of these operators than the aggregates need.
    let operators = dataflow.explain().into_iter();
    let over_windows = operators.filter(|line| line.trim_start().starts_with("OverWindow"));
    if over_windows.count() > translation.sorted_tables.len() {
        return untranslatable("row_number(), other than alone and with a filter such as `<= 10`,");
    }
    Ok(())
}

/// Outputs the statements that compute a view into the topic `NAME_flink`, in a worker.
pub(crate) async fn write_statements(
    spec: &JobSpec,
    plan: &ViewPlan,
    query: &Arc<QueryContext>,
) -> QueryResult<()> {
    let view = settings(spec);
    if emit::without_clause(&view.sql).is_some() || view.ttl_ms.is_some() {
        return Err(ErrorKind::Unsupported.error(
            "a view with EMIT ON WINDOW CLOSE or a ttl cannot be exported, because Flink closes \
             windows and expires state by other rules; export the view without them",
        ));
    }

    // Collect the names of all columns, which the translation must tell apart from aliases.
    let mut names = BTreeSet::from(["window_start", "window_end"].map(str::to_owned));
    for table in plan.tables.values() {
        let columns = table.columns()?;
        names.extend(
            columns
                .arrow()
                .fields()
                .iter()
                .map(|field| field.name().clone()),
        );
    }
    let compiled = Box::pin(ContinuousQuery::compile(plan, query)).await?;
    let inputs = &compiled.dataflow.inputs;
    let translation = translate(&view.sql, names)?;
    check_window_functions(&translation, &compiled.dataflow, plan)?;

    let idle_ms = watermark_policy(view).idle_timeout.as_millis();
    let mut statements = vec![
        "SET 'table.local-time-zone' = 'UTC'".to_owned(),
        format!("SET 'table.exec.source.idle-timeout' = '{idle_ms} ms'"),
    ];

    // Declare the topics that the query reads.
    for (name, TableSource { topic, is_latest }) in &translation.tables {
        let Some(stored) = plan.tables.get(topic) else {
            continue; // The name is that of a WITH query.
        };

        let mut fields = Vec::new();
        for (index, field) in stored.columns()?.arrow().fields().iter().enumerate() {
            let is_read = inputs
                .iter()
                .any(|(input, columns)| input == topic && columns.contains(&index));

            // Always declare `_offset`, because a table needs a column even if the query only
            // counts its rows.
            if is_read || translation.names.contains(field.name()) || field.name() == "_offset" {
                fields.push(Arc::clone(field));
            }
        }
        let source = Source {
            topic,
            stored,
            is_latest: *is_latest,
            is_read_completely: plan.roles.tables.contains(topic),
            fields,
            time_column: translation.time_columns.get(topic).map(String::as_str),
        };
        statements.extend(source.statements(name, spec, query)?);
    }

    statements.extend(translation.views);
    statements.extend(sink_statements(
        spec,
        &plan.result,
        &translation.query,
        query,
    )?);
    query.service.output(statements)
}

/// Returns the statements that declare the result's topic, and insert the rows of `select` into it.
fn sink_statements(
    spec: &JobSpec,
    result: &StoredTable,
    select: &str,
    query: &QueryContext,
) -> QueryResult<[String; 2]> {
    let name = format!("{}_flink", spec.name);
    let columns = result.columns()?;
    let fields = columns.arrow().fields();
    let key = result.key.as_deref();

    // Without a key, only change events can express a deletion.
    let mut sink = KafkaTable::new(&name, query, key.is_some());
    sink.set_format(if key.is_some() || result.is_append_only {
        "json"
    } else {
        "debezium-json"
    });

    let mut casts = Vec::new();
    for field in fields {
        sink.elements.push(declaration(field)?);
        casts.push(format!(
            "CAST({} AS {})",
            quoted(field.name()),
            flink_type(field)?
        ));
    }

    // A record's key is a JSON object of the key columns, as in the view's own topic.
    if let Some(key) = key {
        let members = key.iter().map(|index| {
            let column = fields[*index].name();
            format!("'{}' VALUE {}", column.replace('\'', "''"), quoted(column))
        });
        casts.push(format!("JSON_OBJECT({})", comma_separated(members)));
        sink.set_key(RECORD_KEY, TableKind::Upsert);
    }

    let names = comma_separated(fields.iter().map(|field| quoted(field.name())));
    let insert = format!(
        "INSERT INTO {}\nSELECT {}\nFROM (\n  {select}\n) AS `query` ({names})",
        quoted(&name),
        casts.join(", ")
    );
    Ok([sink.statement(&name), insert])
}

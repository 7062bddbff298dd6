//! `views`: the flags of materialized views, and their extra subcommands `get` and `export`.
//!
//! A *view* is a job of the analytics service that keeps the result of an SQL query on topics up to
//! date. [`Jobs`] implements the common subcommands, such as `create`.

use std::io::Write as _;

use clap::{Args, Subcommand};
use serde::Serialize;
use serde_json::Value;
use tailwater_analytics_api::{JobKind, LookupRequest};
use tailwater_terminal::TerminalSafe;
use tailwater_terminal::table::Column;

use super::job_options::{CommonOptions, JobOptions, StartOptions};
use super::{Jobs, parse_duration_ms};

#[derive(Debug, Args, Serialize)]
pub(crate) struct ViewOptions {
    /// SELECT statement. With `alter`, it replaces the view's query
    #[arg(long)]
    sql: Option<String>,
    /// Format of the rows in the view's topic [default: json]
    #[arg(long, value_name = "FORMAT", value_parser = ["json", "avro"])]
    #[serde(rename = "format")]
    value_format: Option<String>,
    /// Time without a change after which state that has no watermark expires [default: never]
    #[arg(long = "ttl", value_name = "DURATION", value_parser = parse_expiry)]
    ttl_ms: Option<Value>,
    /// Time after which written rows are deleted from the view's topic [default: never]
    #[arg(long = "retention", value_name = "DURATION", value_parser = parse_expiry)]
    retention_ms: Option<Value>,
    /// How far a record may be behind in event time without counting as late [default: 1h, or 10s
    /// with EMIT ON WINDOW CLOSE]
    #[arg(long = "lateness", value_name = "DURATION", value_parser = parse_duration_ms)]
    lateness_ms: Option<u64>,
    /// Time without records after which the watermark stops waiting for a partition [default: 1m]
    #[arg(long = "idle-timeout", value_name = "DURATION", value_parser = parse_duration_ms)]
    idle_timeout_ms: Option<u64>,
    /// Topic to which late records are copied
    #[arg(long, value_name = "TOPIC")]
    late_topic: Option<String>,
    #[command(flatten)]
    #[serde(flatten)]
    common: CommonOptions,
}

#[derive(Debug, Subcommand)]
pub(crate) enum ViewAction {
    /// Print the row with the given key, as JSON
    Get {
        /// View name
        name: String,
        /// Value of each key column
        #[arg(allow_negative_numbers = true)]
        key: Vec<String>,
        /// Treat a row that is older than this as missing
        #[arg(long, value_name = "DURATION", value_parser = parse_duration_ms)]
        max_age: Option<u64>,
        /// Timestamp column for --max-age [default: the view's only timestamp column]
        #[arg(long, value_name = "COLUMN", requires = "max_age")]
        time_column: Option<String>,
    },
    /// Print SQL that computes the view in another engine
    Export {
        /// View name
        name: String,
        /// Print a script for Apache Flink
        #[arg(long, required = true)]
        flink: bool,
    },
}

impl JobOptions for ViewOptions {
    const KIND: JobKind = JobKind::View;
    type Immutable = StartOptions;
    type Action = ViewAction;
}

/// Parses a duration as milliseconds. `never` becomes the empty value, which removes a setting.
fn parse_expiry(text: &str) -> anyhow::Result<Value> {
    match text {
        "" | "never" => Ok("".into()),
        _ => parse_duration_ms(text).map(Value::from),
    }
}

impl ViewAction {
    pub(crate) fn run(&self, command: &Jobs<ViewOptions>) -> anyhow::Result<()> {
        let text = match self {
            Self::Export { name, .. } if command.output.is_non_default() => {
                let statements = command.client()?.flink_sql(name)?.into_iter();
                let rows = statements.map(|statement| vec![statement.into()]).collect();
                return command
                    .output
                    .print(&[Column("statement", "SQL statement")], rows);
            }
            Self::Export { name, .. } => command.client()?.flink_sql(name)?.join(";\n\n") + ";",
            Self::Get {
                name,
                key,
                max_age,
                time_column,
            } => {
                let request = LookupRequest {
                    keys: vec![serde_json::value::to_raw_value(key)?],
                    max_age_ms: *max_age,
                    time_column: time_column.clone(),
                    forwarded: false,
                };

                // The response has one entry per requested key, which is `None` if the key has no
                // row.
                let row = command
                    .client()?
                    .lookup(name, &request)?
                    .rows
                    .pop()
                    .flatten();
                let Some(row) = row else {
                    let recent = if max_age.is_some() { "recent " } else { "" };
                    anyhow::bail!("view {name} has no {recent}row with this key");
                };
                row.to_string()
            }
        };

        Ok(writeln!(
            TerminalSafe::stdout(std::io::stdout().lock()),
            "{text}"
        )?)
    }
}

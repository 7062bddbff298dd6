//! `cdc`: the flags and the `snapshot` subcommand of change data capture.
//!
//! A *capture* is a job of the analytics service that copies database tables to topics. It first
//! reads a *snapshot* of each table's rows, and then follows the database's log of changes.
//!
//! [`Jobs`] implements `create`, `alter`, `delete` and the other common subcommands. This file
//! supplies their flags, which are serialized into the job's settings: [`CdcOptions`] for both
//! `create` and `alter`, and [`EncodingOptions`] for `create` only.

use std::io::Write as _;

use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};
use clap::{Args, Subcommand};
use serde::Serialize;
use serde_json::{Value, json};
use tailwater_analytics_api::{ALL_TABLES, Job, JobKind, is_pattern};
use tailwater_terminal::{TerminalSafe, notice};

use super::Jobs;
use super::cdc_verify::VerifyArgs;
use super::job_options::JobOptions;

// The group makes `create` require `--tables` and exactly one of `--postgres` and `--mysql`. Those
// flags are fields of `CdcOptions`, but `alter` uses that struct too and must not require them. So
// the group is declared on this struct, which only `create` has. clap flattens both structs into
// one command, and finds the flags by name.
#[derive(Debug, Args, Serialize)]
#[command(group = clap::ArgGroup::new("database").args(["postgres", "mysql"]).required(true).requires("tables"))]
pub(crate) struct EncodingOptions {
    /// Encoding of keys and values. As in Kafka Connect, json has the schema in each record
    #[arg(long, default_value = "json", value_parser = ["json", "schemaless-json", "avro"])]
    encoding: String,
    /// Form of numeric and money values, like Debezium's decimal.handling.mode
    #[arg(long, value_name = "MODE", default_value = "precise", value_parser = ["precise", "string", "double"])]
    decimals: String,
    /// Form of dates and times, like Debezium's time.precision.mode [default: each column's
    /// precision]
    #[arg(long, value_name = "MODE", value_parser = ["adaptive-time-microseconds", "connect", "microseconds", "nanoseconds", "isostring"])]
    time_precision: Option<String>,
    /// Write each row without Debezium's envelope. The value says what a delete becomes [default:
    /// tombstone]
    #[arg(long, value_name = "DELETES", num_args = 0..=1, require_equals = true, default_missing_value = "tombstone", value_parser = ["tombstone", "drop", "rewrite", "rewrite-with-tombstone"])]
    #[serde(rename = "unwrap.deletes")]
    unwrap: Option<String>,
    /// Start of the topics' names [default: the job's name]
    #[arg(long, value_name = "PREFIX")]
    topic_prefix: Option<String>,
    /// Rename the topics that a regular expression matches, as in 'shop\.public\.(.*)=$1'.
    /// Repeatable
    #[arg(long = "route", value_name = "REGEX=NAME", value_parser = parse_route)]
    routes: Option<Vec<Value>>,
    /// PostgreSQL replication slot. If it exists, the job continues at its position
    #[arg(long, value_name = "NAME")]
    slot: Option<String>,
    /// PostgreSQL publication, which may exist [default: tailwater_NAME]
    #[arg(long, value_name = "NAME")]
    publication: Option<String>,
}

#[derive(Debug, Args, Serialize)]
pub(crate) struct CdcOptions {
    /// PostgreSQL database, such as postgres://cdc@db/shop. A remote host requires verified TLS,
    /// unless you add ?sslmode=require or ?sslmode=disable
    #[arg(long, value_name = "URL")]
    postgres: Option<String>,
    /// MySQL or MariaDB server, such as mysql://cdc@db. It takes sslmode like --postgres, and its
    /// tables are named DATABASE.TABLE
    #[arg(long, value_name = "URL")]
    mysql: Option<String>,
    /// All tables to capture, separated by commas. Each gets the topic NAME.SCHEMA.TABLE. A
    /// pattern, such as 'public.*' or '/REGEX/', also selects tables that are created later
    #[arg(long, value_name = "SCHEMA.TABLE", value_delimiter = ',')]
    tables: Option<Vec<String>>,
    /// Tables or patterns to leave out, separated by commas
    #[arg(long, value_name = "SCHEMA.TABLE", value_delimiter = ',')]
    exclude_tables: Option<Vec<String>>,
    /// Columns or patterns to leave out, separated by commas
    #[arg(long, value_name = "SCHEMA.TABLE.COLUMN", value_delimiter = ',')]
    exclude_columns: Option<Vec<String>>,
    /// Columns or patterns whose values are replaced, separated by commas. RULE is hash:SECRET,
    /// with the file that has the salt, stars:LENGTH or truncate:LENGTH
    #[arg(long, value_name = "SCHEMA.TABLE.COLUMN=RULE", value_delimiter = ',')]
    mask_columns: Option<Vec<String>>,
    /// Columns to capture as they are, although they may be excluded or masked ones under a new
    /// name, separated by commas
    #[arg(long, value_name = "SCHEMA.TABLE.COLUMN", value_delimiter = ',')]
    expose_columns: Option<Vec<String>>,
    /// Columns that make up their table's record key, separated by commas [default: the primary
    /// key]
    #[arg(long, value_name = "SCHEMA.TABLE.COLUMN", value_delimiter = ',')]
    key_columns: Option<Vec<String>>,
    /// Partitions of the topics that the job creates. With more than one, they get no markers
    /// [default: 1]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(i32).range(1..))]
    topic_partitions: Option<i32>,
    /// Setting of the topics that the job creates, such as retention.ms=-1. Repeatable
    #[arg(long = "topic-config", value_name = "KEY=VALUE")]
    topic_configs: Option<Vec<String>>,
    /// Capture only changes, without the existing rows. The topics may then have earlier records,
    /// such as those of a Debezium connector
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    skip_snapshot: Option<bool>,
    /// Changes to leave out, separated by commas: c (insert), u (update), d (delete), t (TRUNCATE)
    #[arg(long, value_name = "OP", value_delimiter = ',')]
    skip_operations: Option<Vec<String>>,
    /// Whether to announce reloads and new columns with records that have neither a key nor a
    /// value. Lake sinks need them, and some other consumers fail on them [default: true]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    markers: Option<bool>,
    /// File in the service's secrets directory with the database user's password
    #[arg(long, value_name = "NAME")]
    password_secret: Option<String>,
    /// File in the service's secrets directory with the CA of the database's certificate [default:
    /// the system's CAs]
    #[arg(long, value_name = "NAME")]
    ca_secret: Option<String>,
    /// Columns to capture in the database's text form, separated by commas
    #[arg(long, value_name = "SCHEMA.TABLE.COLUMN", value_delimiter = ',')]
    text_columns: Option<Vec<String>>,
    /// Do not drop the replication slot on `delete`, for a database that no longer exists
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    keep_slot: Option<bool>,
    /// Accept MySQL tables with cascading foreign keys, although the topics will lack the cascaded
    /// changes
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    ignore_cascades: Option<bool>,
    /// Whether to read a table again after DDL changes its rows. With true, also after a column is
    /// renamed or added with a default, for consumers that ignore markers. With false, the table is
    /// paused instead. An empty value restores the default [default: only if a marker cannot
    /// describe the change]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = bool_or_empty())]
    auto_snapshot: Option<Value>,
    /// Policy for a row that is too large or cannot be converted: pause its table (stop), or leave
    /// the row out (skip) [default: stop]
    #[arg(long, value_name = "POLICY", value_parser = ["stop", "skip"])]
    on_error: Option<String>,
    /// File in the service's secrets directory with the job's Kafka credentials [default: the
    /// owner's permissions]
    #[arg(long, value_name = "NAME")]
    credentials_secret: Option<String>,
}

/// Returns a parser for `true`, `false` or the empty string. It is for a setting whose default is a
/// third behaviour. The empty string removes the setting, which restores that default.
fn bool_or_empty() -> impl TypedValueParser<Value = Value> {
    let values = ["true", "false", ""].map(|text| PossibleValue::new(text).hide(text.is_empty()));
    PossibleValuesParser::new(values).map(|text| text.parse().map_or(text.into(), Value::Bool))
}

/// Parses `REGEX=NAME`. A topic's name has no `=`, so the last one separates the parts.
fn parse_route(text: &str) -> anyhow::Result<Value> {
    let Some((from, to)) = text.rsplit_once('=') else {
        anyhow::bail!("expected REGEX=NAME")
    };
    Ok(json!({"from": from, "to": to}))
}

impl JobOptions for CdcOptions {
    const KIND: JobKind = JobKind::Cdc;
    type Immutable = EncodingOptions;
    type Action = CdcAction;

    /// Tells the user what is left to do after the job `old` was altered to `new`, or was deleted
    /// (`new` is `None`). Pipelines use this too, and return early unless they read a database.
    fn explain(old: &Job, new: Option<&Job>) {
        let Some(cdc) = old.spec.capture() else {
            return;
        };
        let name = &old.spec.name;

        // The job was altered. Name the tables that it no longer captures.
        if let Some(new_rules) = new.and_then(|job| job.spec.table_rules()) {
            let is_removed = |table: &&String| !is_pattern(table) && !new_rules.selects(table);
            for table in cdc.tables.iter().filter(is_removed) {
                notice!(
                    "warning: {table} is no longer captured; to add it again, run `tailwater {} \
                     snapshot {name} {table}`",
                    old.spec.kind().plural()
                );
            }
            return;
        }

        // The capture was removed. Only PostgreSQL has a slot and a publication to clean up.
        if cdc.mysql.is_some() {
            return;
        }
        match &old.status.source {
            Some(source) if cdc.keep_slot => notice!(
                "warning: the database retains its log until you run: SELECT \
                 pg_drop_replication_slot('{}')",
                source.slot
            ),
            _ => notice!("dropped its replication slot"),
        }
        notice!(
            "unless another cluster uses its publication, run: DROP PUBLICATION \"{}\"",
            cdc.publication_name(name)
        );
    }
}

#[derive(Debug, Subcommand)]
pub(crate) enum CdcAction {
    /// Read tables again. Their lake tables are replaced when that is complete
    Snapshot {
        /// Job name
        name: String,
        /// Tables, which are added to the job if necessary
        #[arg(value_name = "SCHEMA.TABLE", required_unless_present = "all")]
        tables: Vec<String>,
        /// Reload all tables of the job, and continue from the end of the database's log
        #[arg(long, conflicts_with = "tables")]
        all: bool,
    },
    /// Compare tables with their topics, and report those that differ. This repairs nothing
    Verify(VerifyArgs),
}

impl CdcAction {
    pub(crate) fn run<O: JobOptions>(&self, command: &Jobs<O>) -> anyhow::Result<()> {
        match self {
            Self::Snapshot { name, tables, all } => Self::snapshot(command, name, tables, *all),
            Self::Verify(arguments) => arguments.run(command),
        }
    }

    fn snapshot<O: JobOptions>(
        command: &Jobs<O>,
        name: &str,
        tables: &[String],
        all: bool,
    ) -> anyhow::Result<()> {
        command.change(name, "requested a snapshot in", |client| {
            let mut spec = client.job(O::KIND, name)?.spec;
            let rules = spec.table_rules();
            let (Some(cdc), Some(rules)) = (spec.capture_mut(), rules) else {
                anyhow::bail!("{name} reads no database, so it has no tables to snapshot")
            };

            // The job's settings count the snapshots that were requested for each table. The
            // service takes a new snapshot whenever a count rises.
            if all {
                *cdc.snapshots.entry(ALL_TABLES.to_owned()).or_default() += 1;
            }
            for table in tables {
                if is_pattern(table) {
                    anyhow::bail!("{table} is a pattern: name each table, or use --all");
                } else if rules.excludes(table) {
                    anyhow::bail!("the settings of {name} exclude table {table}");
                } else if !rules.selects(table) {
                    cdc.tables.push(table.clone());
                }
                *cdc.snapshots.entry(table.clone()).or_default() += 1;
            }
            Ok(client.alter_job(&spec)?)
        })
    }
}

/// Prints the SQL statements in a "database is not ready" error to standard output, from where they
/// can be copied or piped. Returns the error without the statements. Any other error is returned
/// unchanged.
///
/// The service rejects a capture if an administrator must first prepare the database. That error
/// arrives over HTTP as a plain message, so it is recognized by its first word. `postgres/setup.rs`
/// and `mysql/setup.rs` in the service's `cdc` crate write it in this form:
///
/// ```text
/// database shop is not ready: run these statements in it as an administrator, and try again
/// <SQL statements>
/// ```
pub(super) fn print_statements(error: anyhow::Error) -> anyhow::Error {
    let text = error.to_string();
    let mut out = TerminalSafe::stdout(std::io::stdout().lock());
    match text.split_once('\n') {
        Some((message, statements))
            if message.starts_with("database ") && writeln!(out, "{statements}").is_ok() =>
        {
            anyhow::anyhow!("{message}")
        }
        _ => error,
    }
}

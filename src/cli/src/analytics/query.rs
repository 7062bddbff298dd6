//! `query`: runs SQL on topics and prints or saves the result as it arrives.
//!
//! The analytics service streams the result as events, which [`copy_result`] writes to the output.
//! CSV and Parquet arrive already encoded. Rows for the table and JSON formats arrive as JSON, and
//! [`RowFormatter`] renders them.

use std::io::{IsTerminal as _, Write};
use std::path::PathBuf;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::{Args, ValueEnum};
use comfy_table::{CellAlignment, Table};
use serde_json::json;
use serde_json::value::RawValue;
use tailwater_analytics_api::{
    AnalyticsClient, AnalyticsError, Column, QueryEvent, QueryFormat, QueryRequest, QueryStatistics,
};
use tailwater_settings::client::Target;
use tailwater_terminal::table;
use tailwater_terminal::{Progress, Usage, counted, notice, one_line};

use super::{AnalyticsArgs, parse_duration_ms};
use crate::output_file::write_output;

/// The most rows and bytes that are aligned in one table. A longer result is printed as several
/// tables.
const TABLE_ROWS_MAX: usize = 1000;
const TABLE_BYTES_MAX: usize = 4 << 20;

/// Arguments of `query`.
#[derive(Debug, Args)]
pub(crate) struct Query {
    /// SQL statement in which each topic is a table, or - for standard input
    sql: String,
    /// Output format [default: by the extension of --output, or jsonl with --follow, or table]
    #[arg(long, alias = "output-format", value_enum)]
    format: Option<Format>,
    /// Output file, which appears only once the result is complete [default: standard output]
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,
    /// Skip and count the records that do not fit their table, instead of failing
    #[arg(long)]
    skip_invalid: bool,
    /// Keep printing changes to the result until interrupted, starting from the beginning of the
    /// topics. + marks a new row and - a deleted row
    #[arg(short, long, conflicts_with = "output")]
    follow: bool,
    /// Stop after this many rows, with a warning if there are more
    #[arg(long, value_name = "COUNT")]
    max_rows: Option<u64>,
    /// Time limit, such as 30s [default and maximum: the service's limit]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration_ms)]
    timeout: Option<u64>,
    #[command(flatten)]
    service: AnalyticsArgs,
    #[command(flatten)]
    target: Target,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Format {
    /// Human-readable table
    Table,
    /// One JSON array of objects
    Json,
    /// One JSON object per line
    Jsonl,
    /// CSV with a header line
    Csv,
    /// A Parquet file
    Parquet,
}

impl Query {
    pub(crate) fn run(&self) -> anyhow::Result<()> {
        let by_extension =
            || Format::from_str(self.output.as_ref()?.extension()?.to_str()?, true).ok();
        let default = if self.follow {
            Format::Jsonl
        } else {
            Format::Table
        };
        let format = self.format.or_else(by_extension).unwrap_or(default);
        let request = QueryRequest {
            sql: match self.sql.as_str() {
                "-" => std::io::read_to_string(std::io::stdin())?,
                sql => sql.to_owned(),
            },
            format: match format {
                Format::Table | Format::Json | Format::Jsonl => QueryFormat::Json,
                Format::Csv => QueryFormat::Csv,
                Format::Parquet => QueryFormat::Parquet,
            },
            events: true,
            follow: self.follow,
            skip_invalid: self.skip_invalid,
            timeout_ms: self.timeout,
            max_rows: self.max_rows,
        };

        // A query may run for long, so the request has no timeout. The service enforces
        // `--timeout`.
        let client = self.service.client(&self.target)?.with_timeout(None);
        let mut statistics = QueryStatistics::default();
        let written = write_output(self.output.as_deref(), |out, is_terminal| {
            if is_terminal && format == Format::Parquet {
                return Err(
                    Usage("Parquet is binary: save it with --output FILE".to_owned()).into(),
                );
            }
            statistics = copy_result(
                &client,
                &request,
                RowFormatter::new(format),
                out,
                is_terminal,
            )?;
            Ok(())
        });
        written.map_err(|error| with_excerpt(error, &request.sql))?;

        if statistics.records_skipped > 0 {
            notice!(
                "warning: skipped {}",
                counted(statistics.records_skipped, "invalid record")
            );
        }
        if statistics.is_truncated {
            let rows = counted(statistics.rows, "row");
            notice!("warning: the result is cut off after {rows} (--max-rows)");
        }
        if std::io::stderr().is_terminal() && statistics != QueryStatistics::default() {
            let rows = counted(statistics.rows, "row");
            let records = counted(statistics.records_read, "record");
            notice!("{rows} from {records} in {} ms", statistics.elapsed_ms);
        }
        Ok(())
    }
}

/// Runs the query and writes its result to `out`, flushing after every event. Returns the final
/// statistics.
fn copy_result(
    client: &AnalyticsClient,
    request: &QueryRequest,
    mut formatter: RowFormatter,
    out: &mut dyn Write,
    is_terminal: bool,
) -> anyhow::Result<QueryStatistics> {
    let mut progress = if request.follow {
        Progress::hidden()
    } else {
        Progress::steps("querying", 1)
    };
    let mut statistics = QueryStatistics::default();

    for event in client.query(request)? {
        let mut bytes = Vec::new();
        match event? {
            // The statement was a command, which has no rows. Its tag says what was done.
            QueryEvent::Command(tag) => {
                notice!("{tag}");
                break;
            }
            QueryEvent::Warning(warning) => notice!("warning: {warning}"),
            QueryEvent::Columns(columns) => formatter.columns = columns,
            QueryEvent::Rows(rows) => {
                for row in rows {
                    bytes.extend(formatter.push(row).as_bytes());
                }
            }
            QueryEvent::Data(data) => bytes = STANDARD.decode(data)?,
            QueryEvent::Progress(current) => {
                // A followed query has no final statistics, so report skipped records as they
                // occur.
                if request.follow {
                    if current.records_skipped > statistics.records_skipped {
                        notice!(
                            "warning: skipped {} so far",
                            counted(current.records_skipped, "record")
                        );
                    }
                    statistics = current;
                }
                progress.set_total(current.offsets_total.max(1));
                progress.set_position(current.offsets_read);
                progress.set_status(&counted(current.records_read, "record"));
            }
            QueryEvent::Done(last) => {
                statistics = last;
                bytes = formatter.finish().into_bytes();
            }
            QueryEvent::Error(failure) => anyhow::bail!(failure.message),
        }

        // When following, print the rows at once instead of waiting for a full table.
        if request.follow && !formatter.pending.is_empty() {
            bytes.extend(formatter.take_table().as_bytes());
        }
        if is_terminal && !bytes.is_empty() {
            // Redrawing the bar would overwrite the rows.
            progress = Progress::hidden();
        }

        out.write_all(&bytes)?;
        out.flush()?;
    }
    Ok(statistics)
}

/// Adds the offending line of the query to an error that has a position.
fn with_excerpt(error: anyhow::Error, sql: &str) -> anyhow::Error {
    match error.downcast_ref() {
        Some(AnalyticsError::Rejected {
            position: Some(position),
            ..
        }) => anyhow::anyhow!("{error}\n{}", position.excerpt(sql)),
        _ => error,
    }
}

type Row = Vec<Box<RawValue>>;

/// A converter from rows to a table or JSON. Numbers keep their exact text.
struct RowFormatter {
    format: Format,
    columns: Vec<Column>,
    has_rows: bool,
    /// The rows of the table that is not printed yet, and their size.
    pending: Vec<Row>,
    pending_bytes: usize,
}

impl RowFormatter {
    fn new(format: Format) -> Self {
        Self {
            format,
            columns: Vec::new(),
            has_rows: false,
            pending: Vec::new(),
            pending_bytes: 0,
        }
    }

    /// Adds a row, and returns the text that is ready.
    fn push(&mut self, row: Row) -> String {
        let is_first = !std::mem::replace(&mut self.has_rows, true);
        match self.format {
            Format::Table => {
                let is_full =
                    self.pending.len() >= TABLE_ROWS_MAX || self.pending_bytes >= TABLE_BYTES_MAX;
                let text = if is_full {
                    self.take_table() + "\n"
                } else {
                    String::new()
                };

                self.pending_bytes += row.iter().map(|value| value.get().len()).sum::<usize>();
                self.pending.push(row);
                text
            }
            Format::Json => format!(
                "{}\n  {}",
                if is_first { '[' } else { ',' },
                self.object(&row)
            ),
            _ => self.object(&row) + "\n",
        }
    }

    /// Returns the rest of a complete result.
    fn finish(&mut self) -> String {
        match self.format {
            Format::Table => self.take_table(),
            Format::Json => if self.has_rows { "\n]\n" } else { "[]\n" }.to_owned(),
            _ => String::new(),
        }
    }

    fn object(&self, row: &Row) -> String {
        let fields = self
            .columns
            .iter()
            .zip(row)
            .map(|(column, value)| format!("{}: {value}", json!(column.name)));
        format!("{{{}}}", fields.collect::<Vec<_>>().join(", "))
    }

    /// Renders the pending rows as a table, and removes them.
    fn take_table(&mut self) -> String {
        let mut table = Table::new();
        table.set_header(self.columns.iter().map(|column| one_line(&column.name)));

        // Escape line breaks in values, except in a query plan, whose text is not record data. The
        // result of `EXPLAIN` is recognized by its first column, `plan_type`.
        let is_plan = self
            .columns
            .first()
            .is_some_and(|column| column.name == "plan_type");
        for row in self.pending.drain(..) {
            table.add_row(row.iter().map(|value| {
                match serde_json::from_str::<Option<String>>(value.get()) {
                    Ok(Some(text)) if is_plan => {
                        text.lines().map(one_line).collect::<Vec<_>>().join("\n")
                    }
                    Ok(Some(text)) => one_line(&text),
                    Ok(None) => "NULL".to_owned(),
                    Err(_) => one_line(value.get()),
                }
            }));
        }
        self.pending_bytes = 0;

        for (shown, column) in table.column_iter_mut().zip(&self.columns) {
            if column.is_numeric() {
                shown.set_cell_alignment(CellAlignment::Right);
            }
        }
        table::render(table)
    }
}

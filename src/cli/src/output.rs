//! Prints command results as tables or JSON.
//!
//! A command declares its [`Column`]s and computes rows of JSON values. [`Output::print`] renders
//! the rows in the format that `--format` selects. [`ClusterArgs`] also connects to the cluster,
//! except for `--format help`, which only describes the columns.

use std::io::{self, IsTerminal, Write};

use clap::{Args, ValueEnum};
use serde_json::Value;
use tailwater_settings::client::{BlockingClient, Target};
use tailwater_terminal::table::{Column, Row, table};
use tailwater_terminal::{TerminalSafe, Usage};

use crate::cluster::warn_without_controller;

/// The output format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    /// Human-readable table
    Table,
    /// One JSON array of objects
    Json,
    /// One JSON object per line
    Jsonl,
    /// Describe the output fields
    Help,
}

/// The `--format` option.
#[derive(Debug, Clone, Args)]
pub(crate) struct Output {
    /// Output format
    #[arg(long, value_enum, global = true, default_value = "table")]
    format: Format,
}

/// The columns that a command prints for a change.
pub(crate) const CHANGED: [Column; 2] = [
    Column("name", "name of the affected resource"),
    Column("changed", "whether the command changed it"),
];

/// The connection and output options shared by commands that query a cluster.
#[derive(Debug, Clone, Args)]
pub(crate) struct ClusterArgs {
    #[command(flatten)]
    pub(crate) output: Output,
    #[command(flatten)]
    pub(crate) target: Target,
}

impl ClusterArgs {
    /// Connects, and warns if what the cluster reports may be stale.
    pub(crate) fn connect(&self) -> anyhow::Result<BlockingClient> {
        let mut client = self.target.connect()?;
        warn_without_controller(&mut client);
        Ok(client)
    }

    /// Connects, computes the rows and prints them. Returns the client for follow-up requests, or
    /// `None` with `--format help`.
    pub(crate) fn query(
        &self,
        columns: &[Column],
        rows: impl FnOnce(&mut BlockingClient) -> anyhow::Result<Vec<Row>>,
    ) -> anyhow::Result<Option<BlockingClient>> {
        if self.output.is_help() {
            self.output.print(columns, Vec::new())?;
            return Ok(None);
        }

        let mut client = self.connect()?;
        let rows = rows(&mut client)?;
        self.output.print(columns, rows)?;
        Ok(Some(client))
    }

    /// Like [`ClusterArgs::query`], for the partitions that a command such as `cluster rebalance`
    /// plans to change. An empty table is omitted.
    pub(crate) fn query_plan(
        &self,
        columns: &[Column],
        rows: impl FnOnce(&mut BlockingClient) -> anyhow::Result<Vec<Row>>,
    ) -> anyhow::Result<Option<BlockingClient>> {
        if self.output.is_non_default() {
            return self.query(columns, rows);
        }

        let mut client = self.connect()?;
        let rows = rows(&mut client)?;
        if !rows.is_empty() {
            self.output.print(columns, rows)?;
        }
        Ok(Some(client))
    }

    /// Like [`ClusterArgs::query`], for commands without follow-up requests.
    pub(crate) fn show(
        &self,
        columns: &[Column],
        rows: impl FnOnce(&mut BlockingClient) -> anyhow::Result<Vec<Row>>,
    ) -> anyhow::Result<()> {
        self.query(columns, rows).map(drop)
    }

    /// Like [`ClusterArgs::show`], but the rows may all omit the same trailing columns, which are
    /// then not printed.
    pub(crate) fn show_present_columns(
        &self,
        columns: &[Column],
        rows: impl FnOnce(&mut BlockingClient) -> anyhow::Result<Vec<Row>>,
    ) -> anyhow::Result<()> {
        let rows = if self.output.is_help() {
            Vec::new()
        } else {
            rows(&mut self.connect()?)?
        };
        let count = rows.first().map_or(columns.len(), Vec::len);
        self.print(&columns[..count], rows)
    }

    /// Like [`Output::change`], for a change to the cluster.
    pub(crate) fn change(
        &self,
        name: &str,
        change: impl FnOnce(&Target) -> anyhow::Result<bool>,
    ) -> anyhow::Result<()> {
        self.output.change(name, || change(&self.target))
    }

    /// Like [`ClusterArgs::change`], for several resources. `change` adds a row for each resource
    /// that succeeded, with its name and whether it was changed. These rows are printed even if
    /// `change` fails later.
    pub(crate) fn change_many(
        &self,
        change: impl FnOnce(&Target, &mut Vec<Row>) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let mut rows = Vec::new();
        if self.output.is_help() {
            return self.print(&CHANGED, rows);
        }

        let result = change(&self.target, &mut rows);
        if rows.is_empty() || !self.output.is_non_default() {
            return result;
        }

        let printed = self.print(&CHANGED, rows);
        result.and(printed)
    }

    /// Rejects output formats that cannot be printed repeatedly, like [`Output::check_repeatable`].
    pub(crate) fn check_repeatable(&self) -> Result<(), Usage> {
        self.output.check_repeatable()
    }

    /// Returns whether a format other than the default table was selected.
    pub(crate) fn has_non_default_format(&self) -> bool {
        self.output.is_non_default()
    }

    /// Prints additional rows.
    pub(crate) fn print(&self, columns: &[Column], rows: Vec<Row>) -> anyhow::Result<()> {
        self.output.print(columns, rows)
    }
}

/// Framing for lines of JSON that are printed as they arrive. For `--format json`, the framing
/// joins the lines into one array.
pub(crate) struct JsonStream {
    is_array: bool,
    is_empty: bool,
}

impl JsonStream {
    pub(crate) fn new(is_array: bool) -> Self {
        Self {
            is_array,
            is_empty: true,
        }
    }

    /// Writes what precedes the next line.
    pub(crate) fn begin_item(&mut self, out: &mut impl Write) -> io::Result<()> {
        let is_first = std::mem::take(&mut self.is_empty);
        if !self.is_array {
            return Ok(());
        }
        out.write_all(if is_first { b"[\n" } else { b"," })
    }

    /// Writes what follows the last line.
    pub(crate) fn finish(&self, out: &mut impl Write) -> io::Result<()> {
        if !self.is_array {
            return Ok(());
        }
        out.write_all(if self.is_empty { b"[]\n" } else { b"]\n" })
    }
}

/// A named table that follows a summary.
pub(crate) struct Section<'a> {
    pub(crate) name: &'static str,
    pub(crate) columns: &'a [Column],
    pub(crate) rows: Vec<Row>,
}

impl Output {
    /// Returns whether the output must be a single JSON value.
    pub(crate) fn is_json(&self) -> bool {
        self.format == Format::Json
    }

    /// Returns whether `--format help` was given, in which case the command need not run.
    pub(crate) fn is_help(&self) -> bool {
        self.format == Format::Help
    }

    /// Rejects `--format json` for repeated output, since consecutive arrays are not valid JSON.
    pub(crate) fn check_repeatable(&self) -> Result<(), Usage> {
        match self.format {
            Format::Json => Err(Usage(
                "--format json cannot be used for repeated output: use --format jsonl, or print \
                 only once"
                    .to_owned(),
            )),
            _ => Ok(()),
        }
    }

    /// Returns whether a format other than the default table was selected.
    pub(crate) fn is_non_default(&self) -> bool {
        self.format != Format::Table
    }

    /// Runs the closure `change`, which returns whether it changed anything. That result is printed
    /// as one row in the JSON formats, and not at all in table format.
    pub(crate) fn change(
        &self,
        name: &str,
        change: impl FnOnce() -> anyhow::Result<bool>,
    ) -> anyhow::Result<()> {
        match self.format {
            Format::Help => self.print(&CHANGED, Vec::new()),
            Format::Table => change().map(drop),
            Format::Json | Format::Jsonl => {
                self.print(&CHANGED, vec![vec![name.into(), change()?.into()]])
            }
        }
    }

    /// Prints a summary of one row, followed by the named tables that have rows.
    ///
    /// `rows_max` receives a table's name and returns the most rows to print, or `None` for all
    /// rows. The JSON formats ignore that limit, and print one object with each table as an array
    /// of objects.
    pub(crate) fn print_sections<'a>(
        &self,
        columns: &[Column],
        summary: Vec<Row>,
        sections: impl IntoIterator<Item = Section<'a>>,
        rows_max: impl Fn(&str) -> Option<usize>,
    ) -> anyhow::Result<()> {
        // In JSON, each table becomes one more field of the summary object.
        if self.is_non_default() && !self.is_help() {
            let mut columns = columns.to_vec();
            let mut row = summary.concat();
            for section in sections {
                let names = || section.columns.iter().map(|Column(name, _)| *name);
                let objects = section
                    .rows
                    .into_iter()
                    .map(|row| Value::from_iter(names().zip(row)));
                columns.push(Column(section.name, ""));
                row.push(objects.collect());
            }
            return self.print(&columns, vec![row]);
        }

        // Otherwise, print the tables one after another, each under its name.
        self.print(columns, summary)?;
        for Section {
            name,
            columns,
            mut rows,
        } in sections
        {
            if rows.is_empty() && !self.is_help() {
                continue;
            }

            let count = rows.len();
            rows.truncate(rows_max(name).unwrap_or(count));
            let omitted = count - rows.len();
            writeln!(TerminalSafe::stdout(io::stdout()), "\n{name}:")?;
            self.print(columns, rows)?;
            if omitted > 0 {
                tailwater_terminal::notice!("and {omitted} more; use --all to list them");
            }
        }
        Ok(())
    }

    /// Prints rows that have one value per column.
    pub(crate) fn print(&self, columns: &[Column], rows: Vec<Vec<Value>>) -> anyhow::Result<()> {
        let text = match self.format {
            Format::Table => table(columns, &rows, terminal_width()),
            Format::Json => {
                let rows: Vec<String> = rows.iter().map(|row| object(columns, row)).collect();
                match rows.as_slice() {
                    [] => "[]\n".to_owned(),
                    rows => format!("[\n  {}\n]\n", rows.join(",\n  ")),
                }
            }
            Format::Jsonl => {
                let lines = rows.iter().map(|row| object(columns, row) + "\n");
                lines.collect()
            }
            Format::Help => {
                let lines = columns
                    .iter()
                    .map(|Column(name, meaning)| format!("{name}: {meaning}\n"));
                lines.collect()
            }
        };

        Ok(TerminalSafe::stdout(io::stdout().lock()).write_all(text.as_bytes())?)
    }
}

/// Formats a row as a JSON object with its fields in column order.
fn object(columns: &[Column], row: &[Value]) -> String {
    let fields = columns.iter().zip(row);
    let fields = fields.map(|(Column(name, _), value)| format!("{}: {value}", Value::from(*name)));
    format!("{{{}}}", fields.collect::<Vec<_>>().join(", "))
}

/// Returns the terminal's width, or `None` if standard output is not a terminal.
fn terminal_width() -> Option<usize> {
    let out = io::stdout();
    if !out.is_terminal() {
        return None;
    }
    let size = rustix::termios::tcgetwinsize(&out).ok()?;
    Some(usize::from(size.ws_col)).filter(|width| *width > 0)
}

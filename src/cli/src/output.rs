//! Prints command results as tables or JSON.

use std::io::{IsTerminal, Write as _};

use clap::{Args, ValueEnum};
use comfy_table::{CellAlignment, Table, presets};
use serde_json::Value;
use tailwater_security::escape::is_unsafe;

use super::Usage;
use super::target::{BlockingClient, Target};
use super::terminal::TerminalSafe;

/// The number of spaces between table columns.
const COLUMN_GAP: u16 = 2;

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

/// The name and description of an output field.
#[derive(Debug, Clone, Copy)]
pub(super) struct Column(pub(super) &'static str, pub(super) &'static str);

const CHANGED: [Column; 2] = [
    Column("name", "name of the affected resource"),
    Column("changed", "whether the command changed it"),
];

/// The connection and output options shared by commands that query a cluster.
#[derive(Debug, Clone, Args)]
pub(crate) struct ClusterArgs {
    #[command(flatten)]
    output: Output,
    #[command(flatten)]
    pub(super) target: Target,
}

/// One value per column.
pub(super) type Row = Vec<Value>;

impl ClusterArgs {
    /// Connects, computes the rows and prints them. Returns the client for follow-up requests, or `None` with `--format
    /// help`.
    pub(super) fn query(
        &self,
        columns: &[Column],
        rows: impl FnOnce(&mut BlockingClient) -> anyhow::Result<Vec<Row>>,
    ) -> anyhow::Result<Option<BlockingClient>> {
        if self.output.is_help() {
            self.output.print(columns, Vec::new())?;
            return Ok(None);
        }
        let mut client = self.target.connect()?;
        let rows = rows(&mut client)?;
        self.output.print(columns, rows)?;
        Ok(Some(client))
    }

    /// Like [`ClusterArgs::query`], for the partitions that a plan affects. An empty table is omitted.
    pub(super) fn query_plan(
        &self,
        columns: &[Column],
        rows: impl FnOnce(&mut BlockingClient) -> anyhow::Result<Vec<Row>>,
    ) -> anyhow::Result<Option<BlockingClient>> {
        if self.output.is_non_default() {
            return self.query(columns, rows);
        }
        let mut client = self.target.connect()?;
        let rows = rows(&mut client)?;
        if !rows.is_empty() {
            self.output.print(columns, rows)?;
        }
        Ok(Some(client))
    }

    /// Like [`ClusterArgs::query`], for commands without follow-up requests.
    pub(super) fn show(
        &self,
        columns: &[Column],
        rows: impl FnOnce(&mut BlockingClient) -> anyhow::Result<Vec<Row>>,
    ) -> anyhow::Result<()> {
        self.query(columns, rows).map(drop)
    }

    /// Like [`ClusterArgs::show`], for rows that all may lack some of the last columns, which are then not printed.
    pub(super) fn show_present_columns(
        &self,
        columns: &[Column],
        rows: impl FnOnce(&mut BlockingClient) -> anyhow::Result<Vec<Row>>,
    ) -> anyhow::Result<()> {
        let rows = match self.output.is_help() {
            true => Vec::new(),
            false => rows(&mut self.target.connect()?)?,
        };
        let count = rows.first().map_or(columns.len(), Vec::len);
        self.print(&columns[..count], rows)
    }

    /// Like [`Output::change`], for a change to the cluster.
    pub(super) fn change(
        &self,
        name: &str,
        change: impl FnOnce(&Target) -> anyhow::Result<bool>,
    ) -> anyhow::Result<()> {
        self.output.change(name, || change(&self.target))
    }

    /// Like [`ClusterArgs::change`], for several resources. `change` adds the name of each resource that succeeded, and
    /// whether it was changed. Those rows are printed even if it then fails.
    pub(super) fn change_many(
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
    pub(super) fn check_repeatable(&self) -> Result<(), Usage> {
        self.output.check_repeatable()
    }

    /// Returns whether a format other than the default table was selected.
    pub(super) fn has_non_default_format(&self) -> bool {
        self.output.is_non_default()
    }

    /// Prints additional rows.
    pub(super) fn print(&self, columns: &[Column], rows: Vec<Row>) -> anyhow::Result<()> {
        self.output.print(columns, rows)
    }
}

impl Output {
    /// Returns whether `--format help` was given, in which case the command need not run.
    pub(super) fn is_help(&self) -> bool {
        self.format == Format::Help
    }

    /// Rejects `--format json` for repeated output, since consecutive arrays are not valid JSON.
    pub(super) fn check_repeatable(&self) -> Result<(), Usage> {
        match self.format {
            Format::Json => Err(Usage(
                "--format json cannot be used for repeated output: use --format jsonl, or print only once".to_owned(),
            )),
            _ => Ok(()),
        }
    }

    /// Returns whether a format other than the default table was selected.
    pub(super) fn is_non_default(&self) -> bool {
        self.format != Format::Table
    }

    /// Runs the closure `change`, which returns whether it changed anything. That result is printed as one row in the
    /// JSON formats, and not at all in table format.
    pub(super) fn change(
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

    /// Prints rows that have one value per column.
    pub(super) fn print(&self, columns: &[Column], rows: Vec<Vec<Value>>) -> anyhow::Result<()> {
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
        Ok(TerminalSafe::stdout(std::io::stdout().lock()).write_all(text.as_bytes())?)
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
    let out = std::io::stdout();
    if !out.is_terminal() {
        return None;
    }
    let size = rustix::termios::tcgetwinsize(&out).ok()?;
    Some(usize::from(size.ws_col)).filter(|width| *width > 0)
}

fn display_value(value: &Value) -> String {
    match value {
        Value::Null => "-".to_owned(),
        Value::Bool(true) => "yes".to_owned(),
        Value::Bool(false) => "no".to_owned(),
        Value::String(text) if text.is_empty() => "-".to_owned(),
        // Names are untrusted, so replace control characters.
        Value::String(text) => text
            .chars()
            .map(|c| if is_unsafe(c) { '?' } else { c })
            .collect(),
        Value::Array(values) => {
            let values: Vec<String> = values.iter().map(display_value).collect();
            values.join(",")
        }
        other => other.to_string(),
    }
}

/// Formats rows as aligned columns with numbers on the right. If the terminal is too narrow, prints each row as a block
/// of name-value lines.
pub(super) fn table(columns: &[Column], rows: &[Row], terminal_width: Option<usize>) -> String {
    let mut table = Table::new();
    table.set_header(columns.iter().map(|Column(name, _)| name.to_uppercase()));
    table.add_rows(rows.iter().map(|row| row.iter().map(display_value)));
    let widths = table.column_max_content_widths().into_iter();
    let width: usize = widths.map(usize::from).sum();
    let gaps = usize::from(COLUMN_GAP) * columns.len().saturating_sub(1);
    if terminal_width.is_some_and(|available| width + gaps > available) {
        return rows.iter().map(|row| block(columns, row) + "\n").collect();
    }
    for (index, column) in table.column_iter_mut().enumerate() {
        let mut values = rows.iter().filter_map(|row| row.get(index));
        if values.all(|value| value.is_number() || value.is_null()) {
            column.set_cell_alignment(CellAlignment::Right);
        }
    }
    render(table)
}

/// Formats a row as one name-value line per column.
pub(super) fn block(columns: &[Column], row: &[Value]) -> String {
    let mut table = Table::new();
    for (Column(name, _), value) in columns.iter().zip(row) {
        table.add_row([(*name).to_owned(), display_value(value)]);
    }
    render(table)
}

/// Renders a table without borders or trailing spaces. Cells are never truncated, and wrap only at 65,535 characters,
/// the largest column width of `comfy-table`.
pub(super) fn render(mut table: Table) -> String {
    table.load_style(presets::NOTHING);
    for column in table.column_iter_mut() {
        column.set_padding((0, COLUMN_GAP));
    }
    table.trim_fmt() + "\n"
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn table_aligns_columns_and_adapts_to_narrow_terminal() {
        let columns = [
            Column("topic", ""),
            Column("partitions", ""),
            Column("own", ""),
        ];
        let rows = vec![
            vec![json!("orders"), json!(12), json!(true)],
            vec![json!("a\u{1b}[2J"), json!(3), json!(null)],
        ];
        let wide = "TOPIC   PARTITIONS  OWN\norders          12  yes\na?[2J            3  -\n";
        assert_eq!(table(&columns, &rows, None), wide);
        let narrow = table(&columns, &rows, Some(20));
        assert!(narrow.starts_with("topic       orders\npartitions  12\nown         yes\n\n"));
        assert_eq!(table(&columns, &rows, Some(23)), wide);
        assert_eq!(table(&columns, &[], None), "TOPIC  PARTITIONS  OWN\n");
    }

    #[test]
    fn table_aligns_by_display_width() {
        let columns = [Column("group", ""), Column("lag", "")];
        let rows = [vec![json!("注文"), json!(1)]];
        assert_eq!(table(&columns, &rows, None), "GROUP  LAG\n注文     1\n");
    }

    #[test]
    fn table_does_not_truncate_long_values() {
        let columns = [Column("value", ""), Column("size", "")];
        let rows = [vec![json!("x".repeat(100_000)), json!(1)]];
        for width in [None, Some(80)] {
            assert_eq!(table(&columns, &rows, width).matches('x').count(), 100_000);
        }
    }
}

//! Tables for people, and the same as JSON for programs.

use std::fmt::Write as _;
use std::io::{IsTerminal, Write as _};

use clap::{Args, ValueEnum};
use serde_json::Value;
use tailwater_security::escape::is_unsafe;

use super::Usage;
use super::target::{Blocking, Target};
use super::terminal::TerminalSafe;

/// How what was asked for is printed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    /// Columns for people
    Table,
    /// One array of objects
    Json,
    /// An object a line
    Jsonl,
    /// The names and meanings of the fields
    Help,
}

/// See [`Format`].
#[derive(Debug, Clone, Args)]
pub(crate) struct Output {
    /// How it is printed; `help` tells the fields
    #[arg(long, value_enum, global = true, default_value = "table")]
    format: Format,
}

/// A field's name and meaning.
#[derive(Debug, Clone, Copy)]
pub(super) struct Column(pub(super) &'static str, pub(super) &'static str);

/// A question to a cluster that is answered by a table.
#[derive(Debug, Clone, Args)]
pub(crate) struct Question {
    #[command(flatten)]
    output: Output,
    #[command(flatten)]
    pub(super) target: Target,
}

/// A value for each column.
pub(super) type Row = Vec<Value>;

impl Question {
    /// Asks and prints. The client, for what is to be done next; none if only the fields were asked for.
    pub(super) fn answer(
        &self,
        columns: &[Column],
        rows: impl FnOnce(&mut Blocking) -> anyhow::Result<Vec<Row>>,
    ) -> anyhow::Result<Option<Blocking>> {
        if self.output.is_help() {
            self.output.print(columns, Vec::new())?;
            return Ok(None);
        }
        let mut client = self.target.connect()?;
        let rows = rows(&mut client)?;
        self.output.print(columns, rows)?;
        Ok(Some(client))
    }

    /// As [`Question::answer`], where nothing is to be done next.
    pub(super) fn show(
        &self,
        columns: &[Column],
        rows: impl FnOnce(&mut Blocking) -> anyhow::Result<Vec<Row>>,
    ) -> anyhow::Result<()> {
        self.answer(columns, rows).map(drop)
    }

    /// As [`Output::change`], of a change to the cluster.
    pub(super) fn change(
        &self,
        name: &str,
        change: impl FnOnce(&Target) -> anyhow::Result<bool>,
    ) -> anyhow::Result<()> {
        self.output.change(name, || change(&self.target))
    }

    /// See [`Output::may_repeat`].
    pub(super) fn may_repeat(&self) -> Result<(), Usage> {
        self.output.may_repeat()
    }

    /// Prints more of the same.
    pub(super) fn print(&self, columns: &[Column], rows: Vec<Row>) -> anyhow::Result<()> {
        self.output.print(columns, rows)
    }
}

impl Output {
    /// Whether only the fields are asked for: then nothing else has to be.
    pub(super) fn is_help(&self) -> bool {
        self.format == Format::Help
    }

    /// Refuses one array after another, which no program reads.
    pub(super) fn may_repeat(&self) -> Result<(), Usage> {
        match self.format {
            Format::Json => Err(Usage(
                "json is one array: jsonl goes on, or ask once".to_owned(),
            )),
            _ => Ok(()),
        }
    }

    /// Whether anything but a table is.
    pub(super) fn is_chosen(&self) -> bool {
        self.format != Format::Table
    }

    /// Makes a change, which says whether it has changed anything. People are told nothing more, programs a row.
    pub(super) fn change(
        &self,
        name: &str,
        change: impl FnOnce() -> anyhow::Result<bool>,
    ) -> anyhow::Result<()> {
        const COLUMNS: [Column; 2] = [
            Column("name", "what the command was about"),
            Column("changed", "whether it has changed that"),
        ];
        match self.format {
            Format::Help => self.print(&COLUMNS, Vec::new()),
            Format::Table => change().map(drop),
            Format::Json | Format::Jsonl => {
                self.print(&COLUMNS, vec![vec![name.into(), change()?.into()]])
            }
        }
    }

    /// Prints rows, each with a value for each column.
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

/// An object with its fields in the order of the columns.
fn object(columns: &[Column], row: &[Value]) -> String {
    let fields = columns.iter().zip(row);
    let fields = fields.map(|(Column(name, _), value)| format!("{}: {value}", Value::from(*name)));
    format!("{{{}}}", fields.collect::<Vec<_>>().join(", "))
}

/// Columns of a terminal; none where the output is no terminal.
fn terminal_width() -> Option<usize> {
    let out = std::io::stdout();
    if !out.is_terminal() {
        return None;
    }
    let size = rustix::termios::tcgetwinsize(&out).ok()?;
    Some(usize::from(size.ws_col)).filter(|width| *width > 0)
}

fn shown(value: &Value) -> String {
    match value {
        Value::Null => "-".to_owned(),
        Value::Bool(true) => "yes".to_owned(),
        Value::Bool(false) => "no".to_owned(),
        Value::String(text) if text.is_empty() => "-".to_owned(),
        // A name may hold anything: no terminal is told what to do by it.
        Value::String(text) => text
            .chars()
            .map(|c| if is_unsafe(c) { '?' } else { c })
            .collect(),
        Value::Array(values) => {
            let values: Vec<String> = values.iter().map(shown).collect();
            values.join(",")
        }
        other => other.to_string(),
    }
}

/// Columns as wide as they have to be, numbers to the right; a block for each row where the terminal is too
/// narrow for that.
fn table(columns: &[Column], rows: &[Vec<Value>], width: Option<usize>) -> String {
    let cells: Vec<Vec<String>> = rows
        .iter()
        .map(|row| row.iter().map(shown).collect())
        .collect();
    let length = |text: &str| text.chars().count();
    let widths: Vec<usize> = columns
        .iter()
        .enumerate()
        .map(|(at, Column(name, _))| {
            let cells = cells.iter().filter_map(|row| row.get(at));
            cells
                .map(|cell| length(cell))
                .chain([name.len()])
                .max()
                .unwrap_or(0)
        })
        .collect();
    let mut text = String::new();
    let whole = widths.iter().sum::<usize>() + 2 * widths.len().saturating_sub(1);
    if width.is_some_and(|width| whole > width) {
        let names = columns
            .iter()
            .map(|Column(name, _)| name.len())
            .max()
            .unwrap_or(0);
        for row in &cells {
            for (Column(name, _), cell) in columns.iter().zip(row) {
                // Writing to a string does not fail.
                let _ = writeln!(text, "{name:names$}  {cell}");
            }
            text.push('\n');
        }
        return text;
    }
    let is_number = |at: usize| {
        let mut values = rows.iter().filter_map(|row| row.get(at));
        values.all(|value| value.is_number() || value.is_null()) && !rows.is_empty()
    };
    let header: Vec<String> = columns
        .iter()
        .map(|Column(name, _)| name.to_uppercase())
        .collect();
    for row in std::iter::once(&header).chain(&cells) {
        let mut line = String::new();
        for (at, cell) in row.iter().enumerate() {
            let pad = " ".repeat(widths[at].saturating_sub(length(cell)));
            let between = if at == 0 { "" } else { "  " };
            let _ = match is_number(at) {
                true => write!(line, "{between}{pad}{cell}"),
                false => write!(line, "{between}{cell}{pad}"),
            };
        }
        text.push_str(line.trim_end());
        text.push('\n');
    }
    text
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_table_fits_what_is_in_it_and_a_narrow_terminal() {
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
    }
}

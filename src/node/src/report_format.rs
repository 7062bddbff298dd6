//! The output and the `--format` option of the commands that work on a host, its files or a bucket.

use std::io::{self, Write as _};

use clap::Args;
use serde_json::Value;
use tailwater_terminal::notice;
use tailwater_terminal::table::{Column, Row};

#[derive(Debug, Args)]
pub(crate) struct ReportFormat {
    /// Output format
    #[arg(long, value_parser = ["text", "json"], default_value = "text")]
    format: String,
    /// Same as --format json
    #[arg(long, hide = true, conflicts_with = "format")]
    json: bool,
}

impl ReportFormat {
    pub(crate) fn is_json(&self) -> bool {
        self.json || self.format == "json"
    }
}

/// Converts a table to an array of objects.
pub(crate) fn json_rows(columns: &[Column], rows: &[Row]) -> Value {
    let names = || columns.iter().map(|column| column.0);
    rows.iter()
        .map(|row| Value::from_iter(names().zip(row.clone())))
        .collect()
}

/// Writes to standard output. A reader such as `head` may close the pipe early; any other failure
/// ends the process.
pub(crate) fn print_output(text: &str) {
    if let Err(error) = io::stdout().write_all(text.as_bytes())
        && error.kind() != io::ErrorKind::BrokenPipe
    {
        notice!("tailwater: cannot write to standard output: {error}");
        std::process::exit(1);
    }
}

/// Like `println!`, through [`print_output`].
macro_rules! print_line {
    ($($argument:tt)*) => {
        $crate::report_format::print_output(&(format!($($argument)*) + "\n"))
    };
}
pub(crate) use print_line;

//! SQL queries (`POST /v1/query`) and tables (`GET /v1/tables` and `GET /v1/tables/NAME`).

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

/// The body of `POST /v1/query`.
///
/// A query that fails before the response has begun gets an error status and a [`QueryFailure`].
/// After that, a response with events ends with [`QueryEvent::Error`], and any other response is
/// aborted before its last HTTP chunk.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct QueryRequest {
    /// One SQL statement.
    pub sql: String,
    /// The format of the result.
    #[serde(default)]
    pub format: QueryFormat,
    /// Whether the response is a stream of [`QueryEvent`]s, which adds progress and statistics to
    /// any format.
    #[serde(default)]
    pub events: bool,
    /// Whether records that do not fit their table are skipped and counted. Otherwise they fail the
    /// query.
    #[serde(default)]
    pub skip_invalid: bool,
    /// Whether to send the result's changes until the client leaves, with `+` or `-` in a first
    /// column `_change`. It needs `events`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub follow: bool,
    /// A time limit. The service's own limit applies if it is lower.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout_ms: Option<u64>,
    /// The number of rows at which the result is cut off, which [`QueryStatistics::is_truncated`]
    /// then says.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_rows: Option<u64>,
}

/// The format of a query's result.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum QueryFormat {
    /// `{"columns": [..], "rows": [[..], ..], "statistics": {..}}`.
    #[default]
    Json,
    /// CSV with a header line. Nested values are JSON text.
    Csv,
    /// A Parquet file.
    Parquet,
}

/// One line of a response with events, such as `{"rows":[[1,"a"]]}`.
///
/// The last line is `Done` or `Error`. A response that ends without either is incomplete.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum QueryEvent {
    /// The result's columns, before any rows or data. Their names are unique.
    Columns(Vec<Column>),
    /// Rows of the JSON format, with a value for each column. The values stay JSON text so that
    /// decimals are exact.
    Rows(Vec<Vec<Box<RawValue>>>),
    /// The tag of a completed statement without a result, such as `CREATE MATERIALIZED VIEW`.
    Command(String),
    /// A remark on a command that has succeeded, before its tag.
    Warning(String),
    /// The next bytes of the CSV or Parquet format, in standard Base64.
    Data(String),
    /// The statistics so far, sent a few times a second.
    Progress(QueryStatistics),
    /// The final statistics of a complete result.
    Done(QueryStatistics),
    /// The reason why the result is incomplete.
    Error(QueryFailure),
}

/// The work of a query. The samples from which columns are inferred are not counted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueryStatistics {
    /// Rows of the result.
    pub rows: u64,
    /// Whether the result has more rows than [`QueryRequest::max_rows`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_truncated: bool,
    /// Records read from topics.
    pub records_read: u64,
    /// The size of their keys and values.
    pub bytes_read: u64,
    /// Records left out because of [`QueryRequest::skip_invalid`].
    pub records_skipped: u64,
    /// Offsets passed, including those of aborted records and gaps.
    pub offsets_read: u64,
    /// Offsets in the ranges to scan. A query with a `LIMIT` can end before it has read them all.
    pub offsets_total: u64,
    /// Time since the query arrived.
    pub elapsed_ms: u64,
}

/// The error body of all services, with the position in the SQL text if it is known.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueryFailure {
    /// The HTTP status and two more digits.
    pub error_code: i32,
    /// The reason, which also names the position.
    pub message: String,
    /// The start of the offending SQL.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub position: Option<SqlPosition>,
}

/// A position in SQL text.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SqlPosition {
    /// The line, from 1.
    pub line: usize,
    /// The character in the line, from 1.
    pub column: usize,
}

impl SqlPosition {
    /// Returns two lines: the part of `sql` around this position, and a caret below it.
    #[must_use]
    pub fn excerpt(self, sql: &str) -> String {
        const WIDTH: usize = 74;
        const BEFORE_MAX: usize = 50;

        let line = sql
            .lines()
            .nth(self.line.saturating_sub(1))
            .unwrap_or_default();

        // Scroll a long line, so that the position is visible. Control characters become spaces,
        // which keeps the caret aligned.
        let before = self.column.saturating_sub(1);
        let shown = line
            .chars()
            .skip(before.saturating_sub(BEFORE_MAX))
            .take(WIDTH);
        let shown: String = shown
            .map(|c| if c.is_control() { ' ' } else { c })
            .collect();
        format!("{shown}\n{}^", " ".repeat(before.min(BEFORE_MAX)))
    }
}

/// A column of a table or a result.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Column {
    /// The name.
    pub name: String,
    /// The SQL type, such as `bigint`, `double`, `decimal(10,2)`, `text`, `timestamp`, `text[]` or
    /// `struct<a bigint>`.
    #[serde(rename = "type")]
    pub data_type: String,
}

impl Column {
    /// Returns whether the values are numbers.
    #[must_use]
    pub fn is_numeric(&self) -> bool {
        let name = self.data_type.split(['(', ' ']).next().unwrap_or_default();
        [
            "smallint", "integer", "bigint", "real", "double", "decimal", "numeric",
        ]
        .contains(&name)
    }
}

/// The response to `GET /v1/tables/NAME`. `GET /v1/tables` returns an array of the names that the
/// caller may read.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableDescription {
    /// The topic.
    pub name: String,
    /// The columns.
    pub columns: Vec<Column>,
}

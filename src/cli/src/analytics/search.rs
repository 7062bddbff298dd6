//! `search`: finds records through a topic's search index.
//!
//! The analytics service keeps the index and runs the search. The command sends one request and
//! prints the matching records. Warnings, and a hint for a query that looks like SQL, go to
//! standard error.

use std::io::{IsTerminal as _, Write as _};

use clap::Args;
use jiff::ZonedDateTime;
use serde_json::json;
use tailwater_analytics_api::{
    SEARCH_LIMIT_DEFAULT, SearchHit, SearchMode, SearchRequest, SearchSort,
};
use tailwater_settings::client::Target;
use tailwater_terminal::table::{self, Column, Row};
use tailwater_terminal::{counted, notice};

use super::{AnalyticsArgs, format_time, one_of};
use crate::completions;
use crate::output::Output;
use crate::times::parse_time;

/// Arguments of `search`.
#[derive(Debug, Args)]
pub(crate) struct Search {
    /// Topic, which needs an index (see `tailwater indexes`)
    #[arg(add = completions::topics())]
    topic: String,
    /// Words and fields, such as 'customer:alice AND price:>10', or natural language in the other
    /// modes
    #[arg(required_unless_present = "vector")]
    query: Option<String>,
    /// Match all words (text), any word of a question (any-word), the meaning (semantic), or both
    /// words and meaning (hybrid)
    #[arg(long, default_value = "text", value_parser = one_of::<SearchMode>(&["text", "any-word", "semantic", "hybrid"]))]
    mode: SearchMode,
    /// Text query that every result must match, without affecting its score
    #[arg(long, value_name = "QUERY")]
    filter: Option<String>,
    /// Vector to compare with in semantic and hybrid mode [default: the embedding of the query]
    #[arg(
        long,
        value_name = "X,Y,...",
        value_delimiter = ',',
        allow_hyphen_values = true
    )]
    vector: Option<Vec<f32>>,
    /// Only records at or after this time, such as -1h, yesterday or 2026-01-15T14:30
    #[arg(long, alias = "since", value_name = "TIME", allow_hyphen_values = true)]
    from: Option<String>,
    /// Only records before this time
    #[arg(long, alias = "until", value_name = "TIME", allow_hyphen_values = true)]
    to: Option<String>,
    /// Order of the results
    #[arg(long, default_value = "relevance", value_parser = one_of::<SearchSort>(&["relevance", "newest"]))]
    sort: SearchSort,
    /// Maximum number of results, up to 1000
    #[arg(short = 'n', long, value_name = "N", default_value_t = SEARCH_LIMIT_DEFAULT)]
    limit: usize,
    /// Index to use [default: your own, or else an administrator's complete one]
    #[arg(long, value_name = "NAME")]
    index: Option<String>,
    #[command(flatten)]
    service: AnalyticsArgs,
    #[command(flatten)]
    output: Output,
    #[command(flatten)]
    target: Target,
}

const COLUMNS: [Column; 7] = [
    Column("partition", "partition number"),
    Column("offset", "offset of the record"),
    Column("timestamp", "time of the record; Unix milliseconds in JSON"),
    Column(
        "key",
        "text, JSON if it has a schema, or \\x and hexadecimal digits",
    ),
    Column("value", "record value, formatted like the key"),
    Column(
        "headers",
        "array of objects with a key and a value; only in JSON",
    ),
    Column("score", "relevance, where higher is better; only in JSON"),
];
/// The number of leading columns that the table format shows.
const TABLE_COLUMNS: usize = 5;

impl Search {
    pub(crate) fn run(&self) -> anyhow::Result<()> {
        if self.output.is_help() {
            return self.output.print(&COLUMNS, Vec::new());
        }

        let now = ZonedDateTime::now();
        let time =
            |text: &Option<String>| text.as_ref().map(|text| parse_time(text, &now)).transpose();
        let request = SearchRequest {
            topic: self.topic.clone(),
            index: self.index.clone(),
            query: self.query.clone().unwrap_or_default(),
            mode: self.mode,
            filter: self.filter.clone(),
            vector: self.vector.clone(),
            from_ms: time(&self.from)?,
            to_ms: time(&self.to)?,
            sort: self.sort,
            limit: Some(self.limit),
            // Only a service instance that passes the request on to another sets this.
            forwarded: false,
        };
        let response = self.service.client(&self.target)?.search(&request)?;

        let rows: Vec<Row> = response.hits.iter().map(|hit| self.row(hit)).collect();
        if self.output.is_non_default() {
            self.output.print(&COLUMNS, rows)?;
        } else {
            // Values are usually wider than the terminal, so let them wrap instead of fitting the
            // table.
            let text = table::table(&COLUMNS[..TABLE_COLUMNS], &rows, None);
            std::io::stdout().write_all(text.as_bytes())?;
        }

        for warning in &response.warnings {
            notice!("warning: {warning}");
        }
        if response.total == Some(0)
            && let Some(hint) = syntax_hint(&request.query)
        {
            notice!("no matches; {hint}");
        }

        if std::io::stderr().is_terminal() {
            let matches = match response.total {
                Some(total) => format!("{} of {}", response.hits.len(), counted(total, "match")),
                None => counted(response.hits.len(), "match"),
            };
            let lag = (response.lag > 0)
                .then(|| format!("; {} not indexed yet", counted(response.lag, "offset")));
            notice!(
                "{matches} in {} ms{}",
                response.elapsed_ms,
                lag.unwrap_or_default()
            );
        }
        Ok(())
    }

    fn row(&self, hit: &SearchHit) -> Row {
        let is_json = self.output.is_non_default();
        let time = if is_json {
            json!(hit.timestamp_ms)
        } else {
            json!(format_time(hit.timestamp_ms))
        };

        let mut row = vec![
            json!(hit.partition),
            json!(hit.offset),
            time,
            json!(hit.key),
            json!(hit.value),
        ];
        if is_json {
            row.extend([json!(hit.headers), json!(hit.score)]);
        }
        row
    }
}

/// Returns a hint if a query looks like SQL. Such a query is valid, but it searches for the
/// operators and field names as words.
fn syntax_hint(query: &str) -> Option<&'static str> {
    query.split_whitespace().find_map(|word| match word {
        "and" | "or" | "not" => Some("AND, OR and NOT are operators only in upper case"),
        _ if word.contains(['=', '<', '>']) && !word.contains(':') => {
            Some("to compare a field, write field:value or field:>10")
        }
        _ => None,
    })
}

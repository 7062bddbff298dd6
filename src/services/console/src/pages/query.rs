//! The console's SQL page. [`editor`] shows the form, [`run`] shows a query's result, and
//! [`export`] returns the result as a file.
//!
//! The analytics service runs the query, with each topic as a table, and streams back *events*: the
//! columns, batches of rows, and finally statistics. A link only fills in the form. Running a query
//! takes a POST, so that no other site can start one.

use std::sync::{Arc, Weak};

use axum::http::header;
use axum::response::{IntoResponse as _, Response};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use maud::{Html, html};
use tailwater_analytics_api::{
    AnalyticsClient, AnalyticsError, Column, QueryEvent, QueryEvents, QueryFormat, QueryRequest,
};

use crate::context::Console;
use crate::error::{ConsoleError, Result};
use crate::location::Location;
use crate::records::render::visible;
use crate::session::Session;
use crate::view::layout::Page;
use crate::view::result_chart::ResultChart;
use crate::view::{card, empty, form, format, problem};

/// The time limit of a query, which is below that of a page.
const TIMEOUT_MS: u64 = 15_000;
/// The rows and the HTML at which a result is cut off and its query is cancelled.
const ROWS_MAX: usize = 1000;
const HTML_BYTES_MAX: usize = 2 << 20;
const CELL_CHARS_MAX: usize = 2000;
const EVENT_BYTES_MAX: u64 = 16 << 20;
/// The largest export. It is buffered, so that a failed query cannot leave a file that looks
/// complete.
const EXPORT_BYTES_MAX: usize = 16 << 20;
const TABLES_MAX: usize = 200;

/// Shows the form and the tables.
pub(super) async fn editor(
    console: &Console,
    session: &Session,
    location: &Location,
) -> Result<Page> {
    check_runs_queries(console)?;
    Ok(page(session, location, &tables(console, session).await?))
}

/// Renders a link for each table, which fills in a query for its first rows.
async fn tables(console: &Console, session: &Session) -> Result<Html> {
    let mut tables = console.analytics(session, AnalyticsClient::tables).await?;

    // Hide internal topics.
    tables.retain(|name| !name.starts_with('_'));
    let select =
        |name| Location::new("/query").with("sql", format!("SELECT * FROM \"{name}\" LIMIT 100"));
    let links = html! {
        div.controls {
            @for name in tables.iter().take(TABLES_MAX) { a.mono href=(select(name)) { (name) } }
            @if tables.len() > TABLES_MAX { span.muted { "and " (tables.len() - TABLES_MAX) " more" } }
        }
    };
    Ok(card("Tables", "Every topic that you may read", &links))
}

/// Fails unless users may run queries.
fn check_runs_queries(console: &Console) -> Result<()> {
    console.check_shows_messages()?;

    // Masking the result would not be enough, because a query can rename, compute with or filter on
    // any field.
    if !console.config.masks.is_empty() {
        return Err(ConsoleError::Disabled(
            "This console masks fields, so it runs no SQL. A query could reveal any field.",
        ));
    }
    Ok(())
}

/// Returns whether a statement begins like one that only reads. The service runs one statement for
/// each request, and a query has no side effects.
fn only_reads(sql: &str) -> bool {
    const KEYWORDS: [&str; 9] = [
        "select", "with", "values", "table", "from", "explain", "describe", "desc", "show",
    ];

    // Skip parentheses and comments. Reject a comment if parsers disagree about where it ends, which
    // is so if it has a carriage return or another comment in it.
    let mut rest = sql;
    loop {
        rest = rest.trim_start_matches([' ', '\t', '\n', '(']);
        let (inside, terminator, ambiguous) = if let Some(inside) = rest.strip_prefix("--") {
            (inside, "\n", "\r")
        } else if let Some(inside) = rest.strip_prefix("/*") {
            (inside, "*/", "/*")
        } else {
            break;
        };

        let Some(end) = inside.find(terminator) else {
            return false;
        };
        if inside.find(ambiguous).is_some_and(|start| start < end) {
            return false;
        }
        rest = &inside[end + terminator.len()..];
    }

    let word = rest.split(|c: char| !c.is_ascii_alphabetic()).next();
    word.is_some_and(|word| KEYWORDS.contains(&word.to_ascii_lowercase().as_str()))
}

/// Parses a submitted query. Fails if the console is read-only and the statement may change
/// something.
fn request(console: &Console, fields: &Location) -> Result<QueryRequest> {
    let sql = fields.required("sql")?.replace("\r\n", "\n");
    if console.config.is_read_only && !only_reads(&sql) {
        return Err(ConsoleError::Disabled(
            "This console is read-only, so it runs only queries, such as SELECT, EXPLAIN, DESCRIBE \
             and SHOW TABLES.",
        ));
    }

    Ok(QueryRequest {
        sql,
        skip_invalid: fields.get("invalid") == Some("skip"),
        timeout_ms: Some(TIMEOUT_MS),
        ..QueryRequest::default()
    })
}

/// Runs a submitted query, and returns its result as a CSV or Parquet file.
pub(crate) async fn export(
    console: &Console,
    session: &Session,
    fields: &Location,
) -> Result<Response> {
    check_runs_queries(console)?;
    let (format, content_type, extension) = match fields.get("export") {
        Some("parquet") => (
            QueryFormat::Parquet,
            "application/vnd.apache.parquet",
            "parquet",
        ),
        _ => (QueryFormat::Csv, "text/csv; charset=utf-8", "csv"),
    };
    let request = QueryRequest {
        format,
        ..request(console, fields)?
    };

    // Stop reading if the browser disconnects. That drops this future and with it `connected`,
    // which the worker thread sees through `browser`.
    let connected = Arc::new(());
    let browser = Arc::downgrade(&connected);

    // Collect the file from its Base64 chunks. The result is `None` if the loop stops before
    // `Done`: the file is too large or undecodable, or the browser has gone.
    let file = console.analytics(session, move |client| {
        let mut file = Vec::new();
        for event in client
            .query(&request)?
            .take_while(|_| browser.strong_count() > 0)
        {
            match event? {
                QueryEvent::Data(data) if BASE64_STANDARD.decode_vec(&data, &mut file).is_err() => {
                    break;
                }
                QueryEvent::Done(_) => return Ok(Some(file)),
                _ => {}
            }
            if file.len() > EXPORT_BYTES_MAX {
                break;
            }
        }
        Ok(None)
    });

    let file = file.await?.ok_or_else(|| {
        let reason = "The result exceeds 16 MiB. Export it with `tailwater query --output FILE`.";
        ConsoleError::Invalid(reason.to_owned())
    })?;

    let disposition = format!("attachment; filename=\"result.{extension}\"");
    let headers = [
        (header::CONTENT_TYPE, content_type.to_owned()),
        (header::CONTENT_DISPOSITION, disposition),
    ];
    Ok((headers, file).into_response())
}

/// Runs a submitted query, and shows the form, the result and the tables.
pub(crate) async fn run(console: &Console, session: &Session, fields: &Location) -> Result<Page> {
    check_runs_queries(console)?;
    let request = request(console, fields)?;
    let sql = request.sql.clone();
    // Stop reading if the browser disconnects, as in `export`.
    let connected = Arc::new(());
    let browser = Arc::downgrade(&connected);
    let result = console.analytics(session, move |client| {
        result(client.query(&request)?, &browser)
    });

    let result = result.await.unwrap_or_else(|error| html! {
        section.card {
            (problem(&error))
            @if let ConsoleError::Analytics(AnalyticsError::Rejected { position: Some(position), .. }) = &error {
                pre { (position.excerpt(&sql)) }
            }
        }
    });

    // Ignore an error here: the result already shows why the service is unavailable.
    let tables = tables(console, session).await.unwrap_or_default();
    Ok(page(session, fields, &html! { (result) (tables) }))
}

fn page(session: &Session, fields: &Location, below: &Html) -> Page {
    let example = "SELECT item, count(*) FROM orders WHERE _timestamp > now() - interval '1 hour' \
                   GROUP BY item";
    let policies = [("fail", "Fail the query"), ("skip", "Skip them")];
    let body = html! {
        form.card.controls #query method="post" action="./query" {
            (form::hidden("csrf", &session.csrf_token))
            label.wide {
                span { "SQL" }
                textarea name="sql" rows="6" placeholder=(example) spellcheck="false" required autofocus { (fields.get("sql").unwrap_or_default()) }
            }
            (form::select("Invalid records", "invalid", &policies, fields.get("invalid")))
            button name="export" value="csv" { "Export CSV" }
            button name="export" value="parquet" { "Export Parquet" }
            button.primary title="Ctrl+Enter" { "Run" }
        }
        (below)
    };
    Page::new("Query", body).without_refresh()
}

/// Reads a query's events, and renders its rows as a table and, if possible, a chart. Stops at the
/// size limits, or when `browser` has no strong reference left.
fn result(
    mut events: QueryEvents,
    browser: &Weak<()>,
) -> std::result::Result<Html, AnalyticsError> {
    events.event_bytes_max = EVENT_BYTES_MAX;
    let mut columns = Vec::new();
    let mut rows = Vec::new();
    let mut html_bytes = 0;
    let mut statistics = None;
    let mut chart = ResultChart::default();
    let mut warnings = Vec::new();

    'events: for event in events.take_while(|_| browser.strong_count() > 0) {
        match event? {
            // A statement without rows, such as `CREATE MATERIALIZED VIEW`, returns only its name.
            QueryEvent::Command(tag) => {
                return Ok(html! {
                    p.banner.good { (tag) ": done. See " a href="./views" { "Views" } "." }
                    @for warning in &warnings { p.banner { "Warning: " (warning) "." } }
                });
            }
            QueryEvent::Warning(warning) => warnings.push(warning),
            QueryEvent::Columns(all) => columns = all,
            QueryEvent::Rows(batch) => {
                for values in batch {
                    let row = html! {
                        tr {
                            @for (column, value) in columns.iter().zip(&values) {
                                (cell(column, value.get()))
                            }
                        }
                    };
                    let row = row.into_string();
                    html_bytes += row.len();
                    if rows.len() == ROWS_MAX || html_bytes > HTML_BYTES_MAX {
                        break 'events;
                    }
                    rows.push(Html::from_already_escaped(row));
                    chart.push(&columns, &values);
                }
            }
            QueryEvent::Done(last) => statistics = Some(last),
            _ => {}
        }
    }

    // Only a complete result has statistics.
    let count = format::counted(rows.len(), "row");
    let note = statistics.map(|done| {
        let records = format::counted(done.records_read as usize, "record");
        format!(
            "{count} from {records} in {}",
            format::millis(done.elapsed_ms as f64)
        )
    });
    let body = html! {
        @match statistics.map(|done| done.records_skipped as usize) {
            None => { p.banner.warning { "The result is cut off after " (count) ". Export it, or use " code { "tailwater query" } "." } }
            Some(0) => {}
            Some(skipped) => { p.banner.warning { "Skipped " (format::counted(skipped, "invalid record")) "." } }
        }
        div.scroll tabindex="0" { table.rows {
            thead { tr {
                @for column in &columns {
                    th.number[column.is_numeric()] scope="col" title=(column.data_type) {
                        (visible(&column.name))
                    }
                }
            } }
            tbody { @for row in &rows { (row) } }
        } }
        @if rows.is_empty() && statistics.is_some() { (empty("The query returned no rows.")) }
    };

    // Chart only a complete result, because a chart of a part would look like the whole.
    let chart = if statistics.is_some() {
        chart.render()
    } else {
        None
    };
    Ok(html! {
        (chart.unwrap_or_default())
        (card("Result", &note.unwrap_or_default(), &body))
    })
}

/// Renders one value: a JSON string without its quotes, and any other JSON as it is.
fn cell(column: &Column, json: &str) -> Html {
    let text =
        serde_json::from_str::<Option<String>>(json).unwrap_or_else(|_| Some(json.to_owned()));
    html! {
        td.number[column.is_numeric()] {
            @if let Some(text) = &text {
                @match text.char_indices().nth(CELL_CHARS_MAX) {
                    Some((end, _)) => { (visible(&text[..end])) "…" }
                    None => { (visible(text)) }
                }
            } @else { i.muted { "null" } }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recognizes_queries_behind_comments_and_nothing_else() {
        for sql in [
            "select*from t",
            "-- a\n /* b */ (WITH x AS (SELECT 1) TABLE x)",
            "SHOW TABLES",
        ] {
            assert!(only_reads(sql), "{sql}");
        }
        for prefix in [
            "",
            ";",
            "/* select */",
            "-- select\n",
            "--\r",
            "--\rselect\n",
            "/* /* */ select */",
            "/* /*/ select */ */",
        ] {
            let sql = format!("{prefix} DROP MATERIALIZED VIEW v --\nselect");
            assert!(!only_reads(&sql), "{sql}");
        }
    }
}

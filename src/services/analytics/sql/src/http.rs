//! The HTTP API: `/v1/query` and `/v1/tables`.
//!
//! The worker process encodes the response body ([`write_result`]), and the service forwards the
//! bytes (`run_query`). A body has one of two forms. With *events*, it is a sequence of JSON lines,
//! of which the last reports success or failure. Without events, it is a single JSON, CSV or
//! Parquet document, and a failure after the status line can only abort the response.
//!
//! HTTP trailers could carry a late error, but browsers and most clients ignore them.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::{Version, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Extension, Json, Router};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use datafusion::arrow::array::RecordBatch;
use datafusion::arrow::datatypes::Schema;
use datafusion::execution::memory_pool::MemoryReservation;
use futures_util::{StreamExt as _, stream};
use serde_bytes::ByteBuf;
use serde_json::json;
use tailwater_analytics_api::{QueryEvent, QueryFormat, QueryRequest, TableDescription};
use tailwater_service::{Caller, ConnectionPermit};
use tokio::time::{Instant, sleep, timeout_at};

use crate::catalog::{TopicCatalog, table_names};
use crate::engine::{QueryEngine, RunningQuery};
use crate::error::{ErrorKind, QueryResult};
use crate::formats::{ResultEncoder, describe_columns};
use crate::query::{QueryContext, QueryOptions};
use crate::result::ResultRows;
use crate::views::statement::ViewStatement;
use crate::worker::Task;

/// The service holds back the start of a response without events up to this size and time, so that
/// most errors still get an error status. The time must be less than the HTTP server's time limit
/// for sending the headers.
const HOLD_BYTES: usize = 64 << 10;
const HOLD_TIME: Duration = Duration::from_secs(45);
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);
/// Time for the server to send the reason before it aborts a response, which discards unsent bytes.
const ABORT_DELAY: Duration = Duration::from_millis(250);
const DATA_EVENT_BYTES: usize = 768 << 10;

pub(crate) fn router(engine: Arc<QueryEngine>) -> Router {
    Router::new()
        .route("/v1/query", post(run_query))
        .route("/v1/tables", get(list_tables))
        .route("/v1/tables/{name}", get(describe_table))
        .with_state(engine)
}

async fn list_tables(Extension(caller): Extension<Caller>) -> QueryResult<Json<Vec<String>>> {
    table_names(caller).await.map(Json)
}

async fn describe_table(
    State(engine): State<Arc<QueryEngine>>,
    Extension(caller): Extension<Caller>,
    Path(name): Path<String>,
) -> QueryResult<Json<TableDescription>> {
    engine
        .run(caller, Task::DescribeTable(name))
        .await
        .map(Json)
}

/// Outputs a table's description, in a worker.
pub(crate) async fn write_description(name: String, query: &Arc<QueryContext>) -> QueryResult<()> {
    let table = TopicCatalog::new(Arc::clone(query)).table(&name).await?;
    query.service.output(TableDescription {
        name,
        columns: describe_columns(table.columns.arrow()),
    })
}

/// Handles `POST /v1/query`.
async fn run_query(
    State(engine): State<Arc<QueryEngine>>,
    Extension(caller): Extension<Caller>,
    Extension(connection): Extension<ConnectionPermit>,
    version: Version,
    body: Bytes,
) -> QueryResult<Response> {
    let request = parse_request(&body)?;
    let has_events = request.events;
    if request.follow && (!has_events || request.format == QueryFormat::Parquet) {
        return Err(ErrorKind::Protocol
            .error("a followed query needs \"events\": true, and a format other than Parquet"));
    }

    // The service itself executes the statements that create and drop views.
    if !request.follow
        && let Some(statement) = ViewStatement::parse(&request.sql)?
    {
        let tag = statement.execute(&engine.config.jobs, &caller).await?;
        let warnings = statement.warnings(&engine.config.jobs);
        return Ok(command_response(tag, warnings, has_events));
    }

    let content_type = match request.format {
        _ if has_events => "application/x-ndjson",
        QueryFormat::Json => "application/json",
        QueryFormat::Csv => "text/csv; charset=utf-8",
        QueryFormat::Parquet => "application/vnd.apache.parquet",
    };
    let headers = [(header::CONTENT_TYPE, content_type)];
    let options = QueryOptions {
        skips_invalid: request.skip_invalid,
        timeout: request.timeout_ms.map(Duration::from_millis),
    };
    let mut running = engine.start(caller, options, Task::Query(request)).await?;

    // Hold back the start of the body, so that an early error still gets an error status. A body
    // with events can report an error at any time, so wait only for its first event.
    let hold_bytes = if has_events { 1 } else { HOLD_BYTES };
    let mut held = Vec::new();
    let deadline = Instant::now() + HOLD_TIME;
    while held.len() < hold_bytes
        && let Ok(next) = timeout_at(deadline, running.next()).await
    {
        match next? {
            Some(bytes) => held.extend(bytes),
            None => return Ok((headers, held).into_response()),
        }
    }

    // Stream the rest. Only chunked encoding or events let the client notice a failure from here
    // on.
    if version < Version::HTTP_11 && !has_events {
        let reason = "with HTTP/1.0, a large result that fails would look complete: use HTTP/1.1, \
                      or \"events\": true";
        return Err(ErrorKind::Protocol.error(reason));
    }
    let body = ResponseBody {
        running: Some(running),
        connection,
        has_events,
        next_progress: Instant::now() + PROGRESS_INTERVAL,
    };
    let rest = stream::try_unfold(body, async |mut body| {
        Ok::<_, io::Error>(body.next().await?.map(|bytes| (bytes, body)))
    });
    let body = Body::from_stream(stream::iter([Ok(held)]).chain(rest));
    Ok((headers, body).into_response())
}

/// Returns the response to a statement that has no rows, with its command tag.
fn command_response(tag: &str, warnings: Vec<String>, has_events: bool) -> Response {
    if !has_events {
        let mut body = serde_json::json!({"command": tag});
        if !warnings.is_empty() {
            body["warnings"] = warnings.into();
        }
        return Json(body).into_response();
    }

    let mut events = Vec::from_iter(warnings.into_iter().map(QueryEvent::Warning));
    events.push(QueryEvent::Command(tag.to_owned()));
    events.push(QueryEvent::Done(Default::default()));
    let body = Vec::from_iter(events.iter().flat_map(event_line));
    ([(header::CONTENT_TYPE, "application/x-ndjson")], body).into_response()
}

/// Parses a JSON request or bare SQL.
fn parse_request(body: &[u8]) -> QueryResult<QueryRequest> {
    let sql = str::from_utf8(body)
        .map_err(|_| ErrorKind::Protocol.error("the request body is not UTF-8"))?;
    if sql.trim_start().starts_with('{') {
        serde_json::from_str(sql)
            .map_err(|error| ErrorKind::Protocol.error(format!("invalid request: {error}")))
    } else {
        Ok(QueryRequest {
            sql: sql.to_owned(),
            ..QueryRequest::default()
        })
    }
}

fn event_line(event: &QueryEvent) -> Vec<u8> {
    let mut line = serde_json::to_vec(event).expect("events have only string keys");
    line.push(b'\n');
    line
}

/// Runs the query in a worker and outputs the response body. The service adds the events `Done` and
/// `Error`, and every `Progress` event but the first.
pub(crate) async fn write_result(
    request: &QueryRequest,
    query: &Arc<QueryContext>,
) -> QueryResult<()> {
    let output = |bytes: Vec<u8>| query.service.output(ByteBuf::from(bytes));
    // `ResultRows` calls this before it waits for the first rows, which can take long. Output an
    // event then, so that the service sends the HTTP status and starts to report progress.
    let on_hold = || {
        if request.events {
            output(event_line(&QueryEvent::Progress(
                query.current_statistics(),
            )))
        } else {
            Ok(())
        }
    };

    let mut rows = ResultRows::start(query, &request.sql, &[], request.max_rows, on_hold).await?;
    let mut writer = ResultWriter::new(request, query, rows.schema())?;
    while let Some(batch) = rows.next().await? {
        writer.write(&batch)?;
    }
    writer.finish()
}

/// The writer of a response body, in a worker.
pub(crate) struct ResultWriter<'a> {
    encoder: ResultEncoder,
    memory: MemoryReservation,
    framing: Framing<'a>,
}

/// The writer that wraps encoded rows in events or in a JSON document.
struct Framing<'a> {
    query: &'a QueryContext,
    has_events: bool,
    is_json: bool,
    /// What precedes the next rows of a JSON document. It is empty before the first rows.
    separator: &'static str,
}

impl Framing<'_> {
    fn output(&self, bytes: Vec<u8>) -> QueryResult<()> {
        self.query.service.output(ByteBuf::from(bytes))
    }

    /// Outputs encoded rows.
    fn send(&mut self, bytes: Vec<u8>) -> QueryResult<()> {
        if bytes.is_empty() {
            return Ok(());
        }

        if self.has_events && self.is_json {
            self.output([b"{\"rows\":[", &bytes[..], b"]}\n"].concat())
        } else if self.has_events {
            // CSV and Parquet travel as Base64 in events of limited size.
            for part in bytes.chunks(DATA_EVENT_BYTES) {
                self.output(event_line(&QueryEvent::Data(BASE64_STANDARD.encode(part))))?;
            }
            Ok(())
        } else if self.is_json {
            let separator = std::mem::replace(&mut self.separator, ",\n");
            self.output([separator.as_bytes(), &bytes].concat())
        } else {
            self.output(bytes)
        }
    }
}

impl<'a> ResultWriter<'a> {
    /// Creates the writer, and outputs the description of the columns if the body has one.
    pub(crate) fn new(
        request: &QueryRequest,
        query: &'a QueryContext,
        schema: &Schema,
    ) -> QueryResult<Self> {
        let encoder = ResultEncoder::new(request.format, schema)?;
        let columns = describe_columns(schema);
        let framing = Framing {
            query,
            has_events: request.events,
            is_json: request.format == QueryFormat::Json,
            separator: "",
        };

        if framing.has_events {
            framing.output(event_line(&QueryEvent::Columns(columns)))?;
        } else if framing.is_json {
            framing.output(format!("{{\"columns\":{},\n\"rows\":[", json!(columns)).into())?;
        }

        Ok(Self {
            encoder,
            memory: query.reservation("output"),
            framing,
        })
    }

    pub(crate) fn write(&mut self, batch: &RecordBatch) -> QueryResult<()> {
        self.framing.send(self.encoder.encode(batch)?)?;
        Ok(self.memory.try_resize(self.encoder.memory_bytes())?)
    }

    pub(crate) fn finish(self) -> QueryResult<()> {
        let mut framing = self.framing;
        framing.send(self.encoder.finish()?)?;
        if framing.is_json && !framing.has_events {
            let statistics = json!(framing.query.current_statistics());
            framing.output(format!("],\n\"statistics\":{statistics}}}\n").into())?;
        }
        Ok(())
    }
}

/// The rest of a response whose status has been sent. The server drops it, and so the query, when
/// the client leaves.
struct ResponseBody {
    /// `None` once the query has ended.
    running: Option<RunningQuery<ByteBuf>>,
    connection: ConnectionPermit,
    has_events: bool,
    next_progress: Instant,
}

impl ResponseBody {
    /// Returns the next bytes of the body. An error aborts the response.
    async fn next(&mut self) -> io::Result<Option<Vec<u8>>> {
        let Some(running) = &mut self.running else {
            if self.has_events {
                return Ok(None);
            }

            // Without events, only an aborted response tells the client that the query failed.
            sleep(ABORT_DELAY).await;
            return Err(io::Error::other("the query failed"));
        };

        // Wait for output or for the end of the query, and report progress meanwhile.
        let last = loop {
            if Instant::now() >= self.next_progress {
                self.next_progress = Instant::now() + PROGRESS_INTERVAL;

                // Keep the server from closing the connection as idle while the query computes.
                self.connection.mark_active();
                if self.has_events {
                    return Ok(Some(event_line(&QueryEvent::Progress(
                        running.statistics(),
                    ))));
                }
            }

            let Ok(next) = timeout_at(self.next_progress, running.next()).await else {
                continue;
            };
            match next {
                Ok(None) if self.has_events => {
                    break QueryEvent::Done(running.statistics());
                }
                Ok(bytes) => return Ok(bytes.map(ByteBuf::into_vec)),
                Err(error) => break QueryEvent::Error(error.into_failure()),
            }
        };

        self.running = None;
        Ok(Some(event_line(&last)))
    }
}

//! The HTTP routes that write one record or a batch to a topic.
//!
//! The two handlers convert a request to records with `input`, and pass them to
//! [`Submission::write`]. That encodes them with their schemas, and sends them either directly or,
//! if the request has an `Idempotency-Key`, through `idempotency`. That module writes a request at
//! most once, and *replays* the original results for a retry.

mod input;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use axum::extract::{RawQuery, State};
use axum::http::{HeaderMap, HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use bytes::Bytes;
use serde::Serialize;
use tailwater_client::{Delivery, Error, RecordMetadata};
use tailwater_feed::Outgoing;
use tailwater_feed::api::audit::Audit;
use tailwater_feed::api::error::ApiError;
use tailwater_feed::api::write;
use tailwater_service::{Caller, WorkerPool};
use utoipa::{IntoParams, ToSchema};

use self::input::{BatchRecord, RecordParams, SchemaParams, parse_batch, record_headers};
use crate::idempotency::{KeyedRequest, digest};
use crate::request::{Params, RawBody, TopicPath};
use crate::state::HttpState;

/// The size up to which a batch is parsed on the calling task.
const INLINE_BYTES_MAX: usize = 64 << 10;

/// The place of a durable record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, ToSchema)]
pub(crate) struct Written {
    pub(crate) partition: i32,
    /// The offset, or -1 if the broker acknowledged a retry without it.
    pub(crate) offset: i64,
}

impl Written {
    pub(crate) async fn wait_for(delivery: Delivery) -> Result<Self, Error> {
        delivery.await.map(Self::from)
    }
}

impl From<RecordMetadata> for Written {
    fn from(metadata: RecordMetadata) -> Self {
        Self {
            partition: metadata.partition,
            offset: metadata.offset.unwrap_or(-1),
        }
    }
}

/// The outcome for one record of a batch.
#[derive(Serialize, ToSchema)]
#[serde(untagged)]
enum RecordResult {
    Written(Written),
    Failed(ApiError),
}

/// The outcomes for the records of a batch, in their order.
#[derive(Serialize, ToSchema)]
struct BatchResults {
    results: Vec<RecordResult>,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Header)]
struct IdempotencyHeader<'a> {
    /// For 15 minutes, repeating the request with this key writes nothing and returns the original
    /// response.
    #[param(
        rename = "Idempotency-Key",
        pattern = "^[!-~]{1,255}$",
        nullable = false
    )]
    key: Option<&'a str>,
}

impl<'a> IdempotencyHeader<'a> {
    fn parse(headers: &'a HeaderMap) -> Result<Self, ApiError> {
        let Some(key) = headers.get("idempotency-key") else {
            return Ok(Self { key: None });
        };
        let is_valid = |key: &&str| {
            (1..=255).contains(&key.len()) && key.bytes().all(|byte| byte.is_ascii_graphic())
        };
        match key.to_str().ok().filter(is_valid) {
            Some(key) => Ok(Self { key: Some(key) }),
            None => Err(ApiError::bad_request(
                "Idempotency-Key must have 1 to 255 visible ASCII characters",
            )),
        }
    }
}

/// A produce request as it was sent. Retries are compared in this form, not as encoded records,
/// because the latest schema can change between attempts.
struct Submission {
    topic: Arc<str>,
    is_batch: bool,
    query: Option<String>,
    headers: HeaderMap,
    body: Bytes,
}

/// The results of a [`Submission`].
struct Submitted {
    /// The result of each record.
    results: Vec<Result<Written, ApiError>>,
    /// Whether the results come from an earlier request with the same idempotency key.
    is_replay: bool,
}

impl Submission {
    /// Returns a digest that is equal for a request and its retries. It is stored in Kafka with the
    /// idempotency key, so the way it is computed must not change.
    fn fingerprint(&self) -> [u8; 16] {
        // Ignore the order of the parameters and of the headers. The sort is stable, so headers of
        // the same name keep their order.
        let query = self.query.as_deref().unwrap_or_default();
        let mut params: Vec<_> = form_urlencoded::parse(query.as_bytes()).collect();
        params.sort();
        let mut headers: Vec<_> = record_headers(&self.headers).collect();
        headers.sort_by_key(|(name, _)| *name);

        // The number of parameters marks where the headers begin.
        let shape = format!("{} {}", self.is_batch, params.len());
        let params = params
            .iter()
            .flat_map(|(name, value)| [name.as_bytes(), value.as_bytes()]);
        let headers = headers
            .iter()
            .flat_map(|(name, value)| [name.as_bytes(), *value]);
        let start = [shape.as_bytes(), &self.body[..]].into_iter();
        digest(start.chain(params).chain(headers))
    }

    /// Encodes the records with the requested schemas, and writes them.
    async fn write(
        &self,
        state: &HttpState,
        caller: &Caller,
        mut records: Vec<Outgoing>,
        schemas: SchemaParams,
    ) -> Result<Submitted, ApiError> {
        let topic = &self.topic;
        let key = IdempotencyHeader::parse(&self.headers)?.key;
        if !schemas.is_empty() {
            let encoded = schemas.encode(
                caller.principal(),
                state.registry(caller),
                Arc::clone(topic),
                records,
            );
            records = Box::pin(encoded).await?;
        }

        // Check that the topic and its partitions exist, and let the broker create the topic.
        write::prepare(caller, topic, &records).await?;

        // Without a key, each record succeeds or fails on its own.
        let Some(key) = key else {
            let results = write::send(&state.readers, caller, topic, &records).await?;
            let results =
                Vec::from_iter(results.into_iter().map(|result| result.map(Written::from)));
            let written = results.iter().flatten().count();
            state.metrics.produced_records.inc_by(written as u64);
            return Ok(Submitted {
                results,
                is_replay: false,
            });
        };

        let request = KeyedRequest {
            key: digest([topic.as_bytes(), key.as_bytes()]),
            fingerprint: self.fingerprint(),
            topic: Arc::clone(topic),
            records,
        };
        let outcome = state.idempotency.write(caller, request).await?;
        let results = outcome.written.into_iter().map(Ok).collect();
        Ok(Submitted {
            results,
            is_replay: outcome.is_replay,
        })
    }
}

fn respond(status: StatusCode, body: impl Serialize, is_replay: bool) -> Response {
    let mut response = (status, Json(body)).into_response();
    if is_replay {
        let headers = response.headers_mut();
        headers.insert("idempotency-replayed", HeaderValue::from_static("true"));
    }
    response
}

/// Write one record
///
/// The body is the record's value, whatever its content type. Each request header
/// `Kafka-Header-NAME` becomes a record header.
#[utoipa::path(post, path = "/v1/topics/{topic}/records", tag = "records",
    params(TopicPath, RecordParams, IdempotencyHeader),
    request_body(content((Value = "application/json"), (String = "text/plain"), ("application/octet-stream"))),
    responses((status = 200, description = "All in-sync replicas have the record", body = Written,
        headers(("Idempotency-Replayed" = String, description = "`true` if an earlier attempt wrote the record")))),
)]
pub(crate) async fn produce_record(
    State(state): State<Arc<HttpState>>,
    Extension(caller): Extension<Caller>,
    TopicPath { topic }: TopicPath,
    Params(params): Params<RecordParams>,
    RawQuery(query): RawQuery,
    headers: HeaderMap,
    RawBody(body): RawBody,
) -> Result<Response, ApiError> {
    let (record, schemas) = params.parse(&headers, body.clone())?;
    let submission = Submission {
        topic,
        is_batch: false,
        query,
        headers,
        body,
    };

    let outcome = Box::pin(submission.write(&state, &caller, vec![record], schemas)).await;
    let Submitted {
        mut results,
        is_replay,
    } = Audit::topic(&caller, "Write", &submission.topic).access(outcome)?;
    let written = results.pop().expect("each record has a result")?;
    Ok(respond(StatusCode::OK, written, is_replay))
}

/// Write 1 to 1,000 records
///
/// With an idempotency key, the batch is atomic.
#[utoipa::path(post, path = "/v1/topics/{topic}/records/batch", tag = "records",
    params(TopicPath, SchemaParams, IdempotencyHeader),
    request_body = Vec<BatchRecord>,
    responses(
        (status = 200, description = "All in-sync replicas have all records", body = BatchResults,
            headers(("Idempotency-Replayed" = String, description = "`true` if an earlier attempt wrote the records"))),
        (status = 207, description = "At least one record has failed", body = BatchResults),
    ),
)]
pub(crate) async fn produce_batch(
    State(state): State<Arc<HttpState>>,
    Extension(caller): Extension<Caller>,
    TopicPath { topic }: TopicPath,
    Params(schemas): Params<SchemaParams>,
    RawQuery(query): RawQuery,
    headers: HeaderMap,
    body: RawBody,
) -> Result<Response, ApiError> {
    let bytes = body.0.clone();
    let parse = move || parse_batch(&body, &schemas).map(|records| (records, schemas));
    let (records, schemas) = if bytes.len() <= INLINE_BYTES_MAX {
        parse()?
    } else {
        WorkerPool::Compute
            .run(&caller.principal(), |_| parse())
            .await??
    };

    let submission = Submission {
        topic,
        is_batch: true,
        query,
        headers,
        body: bytes,
    };
    let outcome = Box::pin(submission.write(&state, &caller, records, schemas)).await;
    let Submitted { results, is_replay } =
        Audit::topic(&caller, "Write", &submission.topic).access(outcome)?;

    let status = if results.iter().all(Result::is_ok) {
        StatusCode::OK
    } else {
        StatusCode::MULTI_STATUS
    };
    let results = results.into_iter();
    let results =
        results.map(|result| result.map_or_else(RecordResult::Failed, RecordResult::Written));
    let results = results.collect();
    Ok(respond(status, BatchResults { results }, is_replay))
}

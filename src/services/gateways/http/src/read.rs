//! `GET /v1/topics/{topic}/records`, which returns one page of a partition as JSON, from an offset
//! or a time.
//!
//! The handler fetches the records with the caller's credentials. A `Renderer` then converts them
//! to JSON, and decodes keys and values with their registered schemas if the request asks for that.

use std::sync::Arc;

use axum::Extension;
use axum::extract::State;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use serde::Deserialize;
use tailwater_feed::api::error::ApiError;
use tailwater_feed::api::read::{ReadRange, read};
use tailwater_feed::api::render::{RenderedRecord, Renderer, RequestedEncoding};
use tailwater_service::{Caller, with_permit};
use utoipa::{IntoParams, ToSchema};

use crate::request::{Params, TopicPath};
use crate::state::HttpState;

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct ReadParams {
    /// The partition.
    #[param(minimum = 0, maximum = 2147483647, default = 0)]
    partition: Option<i32>,
    /// The first offset. Without it or `timestamp`, reading starts at the earliest record.
    #[param(minimum = 0)]
    offset: Option<i64>,
    /// Starts at the first record at or after this time, in Unix milliseconds. Ignored if `offset`
    /// is given.
    #[param(minimum = 0)]
    timestamp: Option<i64>,
    /// The most records to return.
    #[param(minimum = 1, maximum = 1000, default = 100)]
    limit: Option<usize>,
    /// The maximum time to wait for a first record.
    #[param(minimum = 0, maximum = 20000, default = 0)]
    wait_ms: Option<u64>,
    #[param(inline)]
    key_encoding: Option<RequestedEncoding>,
    #[param(inline)]
    value_encoding: Option<RequestedEncoding>,
}

/// Consecutive records of one partition.
#[derive(ToSchema)]
#[expect(dead_code, reason = "describes a body that is assembled from bytes")]
struct RecordPage {
    records: Vec<RenderedRecord>,
    /// The offset at which to continue.
    next_offset: i64,
    /// The end of the partition's committed records.
    end_offset: i64,
}

/// Read committed records of one partition
#[utoipa::path(get, path = "/v1/topics/{topic}/records", tag = "records", params(TopicPath, ReadParams), responses(
    (status = 200, description = "Up to `limit` records, or about 1 MiB", body = RecordPage),
    (status = 410, description = "The offset is out of range", body = ApiError),
))]
pub(crate) async fn read_records(
    State(state): State<Arc<HttpState>>,
    Extension(caller): Extension<Caller>,
    TopicPath { topic }: TopicPath,
    Params(params): Params<ReadParams>,
) -> Result<Response, ApiError> {
    let permit = state.readers.try_acquire(caller.principal());
    let permit = permit.ok_or_else(|| ApiError::limit("reads in progress"))?;

    let partition = params.partition.unwrap_or(0);
    let range = ReadRange {
        partition,
        offset: params.offset,
        timestamp: params.timestamp,
        limit: params.limit,
        wait_ms: params.wait_ms,
    };
    let fetched = read(&caller, &topic, &range).await?;
    let end_offset = fetched.end_offset;

    let renderer = Renderer {
        principal: caller.principal(),
        registry: state.registry(&caller),
        keys: params.key_encoding.unwrap_or_default(),
        values: params.value_encoding.unwrap_or_default(),
    };
    let page = renderer.render(fetched).await?;
    state.metrics.read_records.inc_by(page.records.len() as u64);

    // The page holds its records as JSON with commas, so the body is assembled around them. The
    // read counts against the quota until the body has been sent.
    let next_offset = page.next_offset;
    let tail = format!(r#"],"next_offset":{next_offset},"end_offset":{end_offset}}}"#);
    let body = [br#"{"records":["#, &page.bytes[..], tail.as_bytes()].concat();
    let body = with_permit(body, permit);
    Ok(([(CONTENT_TYPE, "application/json")], body).into_response())
}

//! Reading one partition by offset or time.

use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use axum::extract::State;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use serde::Deserialize;
use tailwater_client::{Consumer, OffsetQuery, Record, Tokio};
use tailwater_service::{Caller, with_permit};
use tokio::time::Instant;
use utoipa::{IntoParams, ToSchema};

use crate::error::ApiError;
use crate::metadata::{check_partition, describe};
use crate::render::{RenderedRecord, Renderer, RequestedEncoding};
use crate::request::{Audit, Params, TopicPath, check_range};
use crate::state::HttpState;

/// The most fetches for one read. More are needed only to skip aborted transactions.
const FETCHES_MAX: usize = 64;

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
    /// Starts at the first record at or after this time, in Unix milliseconds. Ignored if `offset` is given.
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
    check_range("partition", params.partition, 0..=i32::MAX)?;
    check_range("offset", params.offset, 0..=i64::MAX)?;
    check_range("timestamp", params.timestamp, 0..=i64::MAX)?;
    check_range("limit", params.limit, 1..=1000)?;
    check_range("wait_ms", params.wait_ms, 0..=20_000)?;
    let permit = state.readers.try_acquire(caller.principal());
    let permit = permit.ok_or_else(|| ApiError::limit("reads in progress"))?;
    let partition = params.partition.unwrap_or(0);
    let fetched = Box::pin(fetch(&caller, &topic, partition, &params)).await;
    let (mut records, mut next_offset, end_offset) =
        Audit::topic(&caller, "Read", &topic).access(fetched)?;
    let limit = params.limit.unwrap_or(100);
    if let Some(first_excluded) = records.get(limit) {
        next_offset = first_excluded.offset;
        records.truncate(limit);
    }
    let renderer = Renderer {
        principal: caller.principal(),
        registry: state.registry(&caller),
        keys: params.key_encoding.unwrap_or_default(),
        values: params.value_encoding.unwrap_or_default(),
    };
    let page = renderer.render(partition, records, next_offset).await?;
    state.metrics.read_records.inc_by(page.records.len() as u64);
    let next_offset = page.next_offset;
    let tail = format!(r#"],"next_offset":{next_offset},"end_offset":{end_offset}}}"#);
    let body = [br#"{"records":["#, &page.bytes[..], tail.as_bytes()].concat();
    let body = with_permit(body, permit);
    Ok(([(CONTENT_TYPE, "application/json")], body).into_response())
}

/// Returns the records, the offset after them, and the partition's end offset.
async fn fetch(
    caller: &Caller,
    topic: &Arc<str>,
    partition: i32,
    params: &ReadParams,
) -> Result<(Vec<Record>, i64, i64), ApiError> {
    let mut client = caller.connect().await?;
    let count = describe(&mut client, topic).await?.partitions.len();
    check_partition(topic, partition, count)?;
    let query = |at| [(Arc::clone(topic), partition, at)];
    // The end comes first: if no record is at or after the time, one that is written meanwhile must not be skipped.
    let mut end = client.offsets_or_end(&query(OffsetQuery::Latest)).await?[0];
    let mut next = match params.offset {
        Some(offset) => offset,
        None => {
            let at = params.timestamp.map(OffsetQuery::At);
            let at = query(at.unwrap_or(OffsetQuery::Earliest));
            client.offsets(&at).await?[0].unwrap_or(end)
        }
    };
    let mut consumer = Consumer::<Tokio>::new(client);
    consumer.poll_bytes_max = 1 << 20;
    consumer.assign(topic, partition, next);
    let deadline = Instant::now() + Duration::from_millis(params.wait_ms.unwrap_or(0));
    for _ in 0..FETCHES_MAX {
        let wait = deadline.saturating_duration_since(Instant::now());
        if let Some(fetched) = consumer.poll(wait).await?.pop() {
            (next, end) = (fetched.next_offset, fetched.end_offset);
            if !fetched.records.is_empty() {
                return Ok((fetched.records, next, end));
            }
        } else if wait.is_zero() {
            break;
        }
    }
    Ok((Vec::new(), next, end))
}

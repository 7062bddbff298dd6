//! Reading one partition by offset or time.

use std::sync::Arc;
use std::time::Duration;

use tailwater_client::{Consumer, Fetched, OffsetQuery, Record, Tokio};
use tailwater_service::Caller;
use tokio::time::Instant;

use super::audit::Audit;
use super::check::{check_range, check_topic_name};
use super::error::ApiError;
use super::metadata::{check_partition, describe};

/// The most fetches for one read. More are needed only to skip aborted transactions.
const FETCHES_MAX: usize = 64;

/// The records to read.
#[derive(Debug)]
pub struct ReadRange {
    /// The partition's index.
    pub partition: i32,
    /// The first offset. Without it or `timestamp`, reading starts at the earliest record.
    pub offset: Option<i64>,
    /// The earliest time, in Unix milliseconds. Ignored if `offset` is given.
    pub timestamp: Option<i64>,
    /// The most records, by default 100.
    pub limit: Option<usize>,
    /// The maximum time to wait for a first record, by default none.
    pub wait_ms: Option<u64>,
}

/// Reads committed records with a new client, for which the caller must hold a permit of [`super::own_clients`].
pub async fn read(
    caller: &Caller,
    topic: &Arc<str>,
    range: &ReadRange,
) -> Result<Fetched, ApiError> {
    check_topic_name(topic)?;
    check_range("partition", range.partition, 0..=i32::MAX)?;
    check_range("offset", range.offset, 0..=i64::MAX)?;
    check_range("timestamp", range.timestamp, 0..=i64::MAX)?;
    check_range("limit", range.limit, 1..=1000)?;
    check_range("wait_ms", range.wait_ms, 0..=20_000)?;
    let fetched = Box::pin(fetch(caller, topic, range)).await;
    let (mut records, mut next_offset, end_offset) =
        Audit::topic(caller, "Read", topic).access(fetched)?;
    let limit = range.limit.unwrap_or(100);
    if let Some(first_excluded) = records.get(limit) {
        next_offset = first_excluded.offset;
        records.truncate(limit);
    }
    Ok(Fetched {
        topic: Arc::clone(topic),
        partition: range.partition,
        records,
        next_offset,
        end_offset,
    })
}

/// Returns the records, the offset after them, and the partition's end offset.
async fn fetch(
    caller: &Caller,
    topic: &Arc<str>,
    range: &ReadRange,
) -> Result<(Vec<Record>, i64, i64), ApiError> {
    let partition = range.partition;
    let mut client = caller.connect().await?;
    let count = describe(&mut client, topic).await?.partitions.len();
    check_partition(topic, partition, count)?;
    let query = |at| [(Arc::clone(topic), partition, at)];
    // The end comes first: if no record is at or after the time, one that is written meanwhile must not be skipped.
    let mut end = client.offsets_or_end(&query(OffsetQuery::Latest)).await?[0];
    let mut next = match range.offset {
        Some(offset) => offset,
        None => {
            let at = range.timestamp.map(OffsetQuery::At);
            let at = query(at.unwrap_or(OffsetQuery::Earliest));
            client.offsets(&at).await?[0].unwrap_or(end)
        }
    };
    let mut consumer = Consumer::<Tokio>::new(client);
    consumer.poll_bytes_max = 1 << 20;
    consumer.assign(topic, partition, next);
    let deadline = Instant::now() + Duration::from_millis(range.wait_ms.unwrap_or(0));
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

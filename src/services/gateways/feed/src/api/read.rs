//! Reading one page of a partition by offset or time, for the HTTP, gRPC and GraphQL gateways.
//!
//! [`read`] keeps no state between requests. It connects a new consumer, fetches until it has
//! records or the wait is over, and returns the offset at which the client can continue.

use std::sync::Arc;
use std::time::Duration;

use tailwater_client::{Consumer, Fetched, OffsetLookup, OffsetQuery, Tokio};
use tailwater_service::Caller;
use tokio::time::Instant;

use super::audit::Audit;
use super::check::{check_range, check_topic_name};
use super::error::ApiError;
use super::metadata::{check_partition, describe};
use crate::decode_queue;

/// The most fetches for one read. More are needed only to skip aborted transactions.
const FETCHES_MAX: usize = 64;
const FETCH_BYTES: usize = 1 << 20;
const LIMIT_DEFAULT: usize = 100;
const LIMIT_MAX: usize = 1000;
const WAIT_MS_MAX: u64 = 20_000;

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

/// Reads committed records with a new client, for which the caller must hold a permit of
/// [`super::own_clients`].
pub async fn read(
    caller: &Caller,
    topic: &Arc<str>,
    range: &ReadRange,
) -> Result<Fetched, ApiError> {
    check_topic_name(topic)?;
    check_range("partition", range.partition, 0..=i32::MAX)?;
    check_range("offset", range.offset, 0..=i64::MAX)?;
    check_range("timestamp", range.timestamp, 0..=i64::MAX)?;
    check_range("limit", range.limit, 1..=LIMIT_MAX)?;
    check_range("wait_ms", range.wait_ms, 0..=WAIT_MS_MAX)?;

    let fetched = Box::pin(fetch(caller, topic, range)).await;
    let mut fetched = Audit::topic(caller, "Read", topic).access(fetched)?;

    // Cut the result off after `limit` records. Undecodable records count too.
    let mut offsets = Vec::from_iter(fetched.records.iter().map(|record| record.offset));
    offsets.extend(fetched.undecodable.iter().map(|record| record.offset));
    offsets.sort_unstable();
    if let Some(&first_excluded) = offsets.get(range.limit.unwrap_or(LIMIT_DEFAULT)) {
        fetched.next_offset = first_excluded;
        fetched
            .records
            .retain(|record| record.offset < first_excluded);
        fetched
            .undecodable
            .retain(|record| record.offset < first_excluded);
    }
    Ok(fetched)
}

/// Returns the first fetch that has records, or an empty result with the offset at which to
/// continue.
async fn fetch(caller: &Caller, topic: &Arc<str>, range: &ReadRange) -> Result<Fetched, ApiError> {
    let partition = range.partition;
    let mut client = caller.connect().await?;
    let count = describe(&mut client, topic).await?.partitions.len();
    check_partition(topic, partition, count)?;

    // Find the first offset. Look up the end before the time: the end applies if no record is at or
    // after the time, and a record that is written between the two lookups must not be skipped.
    let query = |at| [OffsetLookup::new(Arc::clone(topic), partition, at)];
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
    consumer.poll_bytes_max = FETCH_BYTES;
    consumer.limit_decoding(decode_queue(&caller.principal()));
    consumer.assign(topic, partition, next);

    // Fetch until there is a record, or the wait is over. A fetch can advance without records.
    let deadline = Instant::now() + Duration::from_millis(range.wait_ms.unwrap_or(0));
    for _ in 0..FETCHES_MAX {
        let wait = deadline.saturating_duration_since(Instant::now());
        if let Some(fetched) = consumer.poll(wait).await?.pop() {
            next = fetched.next_offset;
            end = fetched.end_offset;
            if !fetched.records.is_empty() || !fetched.undecodable.is_empty() {
                return Ok(fetched);
            }
        } else if wait.is_zero() {
            break;
        }
    }

    Ok(Fetched {
        topic: Arc::clone(topic),
        partition,
        records: Vec::new(),
        undecodable: Vec::new(),
        next_offset: next,
        end_offset: end,
        leader_epoch: -1,
        uncompacted_from: next,
    })
}

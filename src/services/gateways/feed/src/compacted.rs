//! Finding the offsets that compaction has removed, so that a gateway can tell its client of the
//! lost messages.
//!
//! A consumer sees missing offsets for transaction markers, aborted records and compacted records
//! alike. Only the batch headers tell them apart: compaction removes whole batches, or leaves a
//! batch with fewer records than offsets.

use std::ops::Range;

use bytes::Buf as _;
use tailwater_client::kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use tailwater_client::kafka_protocol::messages::{FetchRequest, TopicName};
use tailwater_client::{Client, Tokio, Topic};

use crate::describe;

/// The positions of fields in a record batch
/// (<https://kafka.apache.org/documentation/#recordbatch>).
const LENGTH: Range<usize> = 8..12;
const LAST_OFFSET_DELTA: Range<usize> = 23..27;
const RECORD_COUNT: Range<usize> = 57..61;
const FETCH_BYTES: i32 = 1 << 20;
/// The last version of Fetch that has topic names.
const FETCH_VERSION: i16 = 12;

/// Returns the ranges of `offsets` from which compaction has removed records, or `None` if the
/// caller must retry. This fetches the batches again, to read their headers.
pub async fn find_compacted(
    client: &mut Client<Tokio>,
    topic: &str,
    partition: i32,
    mut offsets: Range<i64>,
) -> Option<Vec<Range<i64>>> {
    let topic = describe(client, topic).await.ok()?;
    let mut compacted = Vec::new();
    while !offsets.is_empty() {
        compacted.extend(scan_batches(client, &topic, partition, &mut offsets).await?);
    }
    Some(compacted)
}

/// Like [`find_compacted`], with one fetch. Advances the start of `offsets` past the batches that
/// it has examined.
pub(crate) async fn scan_batches(
    client: &mut Client<Tokio>,
    topic: &Topic,
    partition: i32,
    offsets: &mut Range<i64>,
) -> Option<Vec<Range<i64>>> {
    let leader = topic.partition(partition)?.leader?;
    let start = offsets.start;

    let wanted = FetchPartition::default()
        .with_partition(partition)
        .with_fetch_offset(start)
        .with_partition_max_bytes(FETCH_BYTES);
    let wanted = FetchTopic::default()
        .with_topic(TopicName(topic.name.to_string().into()))
        .with_partitions(vec![wanted]);
    let request = FetchRequest::default().with_topics(vec![wanted]);
    let mut response = client
        .custom_request(Some(leader), FETCH_VERSION, &request)
        .await
        .ok()?;
    let records = response.responses.pop()?.partitions.pop()?.records?;

    let compacted = scan_headers(&records, offsets)?;
    (offsets.start > start).then_some(compacted)
}

/// Returns the compacted ranges among the fetched `batches`, and advances the start of `offsets`
/// past those batches. Returns `None` if an offset overflows.
fn scan_headers(mut batches: &[u8], offsets: &mut Range<i64>) -> Option<Vec<Range<i64>>> {
    let mut compacted = Vec::new();
    while offsets.start < offsets.end && batches.len() >= RECORD_COUNT.end {
        let field = |at: Range<usize>| (&batches[at]).get_u32();
        let base = (&batches[..LENGTH.start]).get_i64();
        let span = i64::from(field(LAST_OFFSET_DELTA)) + 1;
        let end = base.checked_add(span)?;

        // Compaction has removed all offsets before the batch. If the batch has fewer records than
        // offsets, its header does not say which are gone, so all of its offsets count too.
        let is_complete = i64::from(field(RECORD_COUNT)) == span;
        let removed_end = if is_complete { base } else { end };
        if offsets.start < removed_end {
            compacted.push(offsets.start..removed_end);
        }

        offsets.start = offsets.start.max(end);
        let batch_bytes = LENGTH.end + field(LENGTH) as usize;
        batches = batches.get(batch_bytes..).unwrap_or_default();
    }
    Some(compacted)
}

#[cfg(test)]
mod tests;

//! Finding the offsets that compaction has removed.

use std::ops::Range;

use bytes::Buf as _;
use tailwater_client::kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use tailwater_client::kafka_protocol::messages::{FetchRequest, TopicName};
use tailwater_client::{Client, Tokio, Topic};

use crate::describe;

/// The positions of fields in a record batch (<https://kafka.apache.org/documentation/#recordbatch>).
const LENGTH: Range<usize> = 8..12;
const LAST_OFFSET_DELTA: Range<usize> = 23..27;
const RECORD_COUNT: Range<usize> = 57..61;
const FETCH_BYTES: i32 = 1 << 20;

/// Returns the ranges of `offsets` from which compaction has removed records, or `None` if the caller must retry.
///
/// Only the batch headers distinguish them from transaction markers and aborted records, so this fetches them again.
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

/// Like [`find_compacted`], with one fetch. Advances the start of `offsets` past the batches that it has examined.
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
        .custom_request(Some(leader), 12, &request)
        .await
        .ok()?;
    let records = response.responses.pop()?.partitions.pop()?.records?;
    let mut batches = &records[..];
    let mut compacted = Vec::new();
    while offsets.start < offsets.end && batches.len() >= RECORD_COUNT.end {
        let field = |at: Range<usize>| (&batches[at]).get_u32();
        let base = (&batches[..LENGTH.start]).get_i64();
        let span = i64::from(field(LAST_OFFSET_DELTA)) + 1;
        let end = base.checked_add(span)?;
        let is_complete = i64::from(field(RECORD_COUNT)) == span;
        compacted.extend(
            Some(offsets.start..if is_complete { base } else { end }).filter(|it| !it.is_empty()),
        );
        offsets.start = offsets.start.max(end);
        batches = batches
            .get(LENGTH.end + field(LENGTH) as usize..)
            .unwrap_or_default();
    }
    (offsets.start > start).then_some(compacted)
}

//! Checks for compaction. A message's name is its key, so compaction would delete queued messages.

use std::ops::Range;

use bytes::Buf as _;
use tailwater_client::kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use tailwater_client::kafka_protocol::messages::{FetchRequest, TopicName};
use tailwater_client::{Client, ConfigResource, ErrorCode, Tokio};

use crate::error::{MqttError, Result};

/// The positions of fields in a record batch (<https://kafka.apache.org/documentation/#recordbatch>).
const LENGTH: Range<usize> = 8..12;
const LAST_OFFSET_DELTA: Range<usize> = 23..27;
const RECORD_COUNT: Range<usize> = 57..61;
const FETCH_BYTES: i32 = 1 << 20;

/// Fails with [`MqttError::Rejected`] if a topic exists and is compacted.
pub(crate) async fn check_not_compacted(client: &mut Client<Tokio>, topic: &str) -> Result<()> {
    let resource = ConfigResource::Topic(topic.to_owned());
    let configs = match Box::pin(client.resource_configs(&resource)).await {
        Err(error) if error.error_code() == Some(ErrorCode::UnknownTopicOrPartition) => {
            return Ok(());
        }
        configs => configs?,
    };
    let policy = configs
        .get("cleanup.policy")
        .and_then(|it| it.value.as_deref());
    match policy.is_some_and(|it| it.contains("compact")) {
        true => Err(MqttError::Rejected(
            format!(
                "{topic} is compacted, so messages may be lost; set its cleanup.policy to delete"
            )
            .into(),
        )),
        false => Ok(()),
    }
}

/// Returns the ranges of `offsets` from which compaction has removed records, or `None` if the caller must retry.
///
/// Only the batch headers distinguish them from transaction markers and aborted records, so this fetches them again.
pub(crate) async fn find_compacted(
    client: &mut Client<Tokio>,
    topic: &str,
    partition: i32,
    offsets: Range<i64>,
) -> Option<Vec<Range<i64>>> {
    let metadata = tailwater_feed::describe(client, topic).await.ok()?;
    let leader = metadata.partition(partition)?.leader?;
    let (mut next, mut compacted) = (offsets.start, Vec::new());
    while next < offsets.end {
        let start = next;
        let wanted = FetchPartition::default()
            .with_partition(partition)
            .with_fetch_offset(start)
            .with_partition_max_bytes(FETCH_BYTES);
        let wanted = FetchTopic::default()
            .with_topic(TopicName(topic.to_owned().into()))
            .with_partitions(vec![wanted]);
        let request = FetchRequest::default().with_topics(vec![wanted]);
        let mut response = client
            .custom_request(Some(leader), 12, &request)
            .await
            .ok()?;
        let records = response.responses.pop()?.partitions.pop()?.records?;
        let mut batches = &records[..];
        while next < offsets.end && batches.len() >= RECORD_COUNT.end {
            let field = |at: Range<usize>| (&batches[at]).get_u32();
            let (base, span) = (
                (&batches[..LENGTH.start]).get_i64(),
                i64::from(field(LAST_OFFSET_DELTA)) + 1,
            );
            let end = base.checked_add(span)?;
            let is_complete = i64::from(field(RECORD_COUNT)) == span;
            compacted.extend(
                Some(next..if is_complete { base } else { end }).filter(|it| !it.is_empty()),
            );
            next = next.max(end);
            batches = batches
                .get(LENGTH.end + field(LENGTH) as usize..)
                .unwrap_or_default();
        }
        if next == start {
            return None;
        }
    }
    Some(compacted)
}

//! Fetching of raw, undecoded record batches.

use bytes::Bytes;
use kafka_protocol::messages::FetchRequest;
use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use tailwater_security::Operation;

use crate::client::topic_name;
use crate::retry::retry;
use crate::{Client, Error, Runtime};

/// The fetch size limit. A single larger batch is still returned.
const BYTES_MAX: i32 = 4 << 20;

impl<R: Runtime> Client<R> {
    /// Fetches raw batches, starting with the one that contains `offset` and including aborted and
    /// control batches. The last batch may be truncated. Does not wait, so the result is empty at
    /// the high watermark.
    ///
    /// # Errors
    /// Fails if the partition does not exist, the offset is out of range, or the user is not
    /// authorized.
    pub async fn batches(
        &mut self,
        topic: &str,
        partition: i32,
        offset: i64,
    ) -> Result<Bytes, Error> {
        let requested = FetchPartition::default()
            .with_partition(partition)
            .with_fetch_offset(offset)
            .with_partition_max_bytes(BYTES_MAX);
        let requested = FetchTopic::default()
            .with_topic(topic_name(topic))
            .with_partitions(vec![requested]);
        let request = |_| FetchRequest::default().with_topics(vec![requested.clone()]);
        let what = || format!("reading {topic}-{partition} at {offset}");

        retry!(self, |client| {
            let leader = client.leader(topic, partition).await?;
            // Version 12 is the last Fetch version that identifies topics by name.
            let response = client.request_node(leader, 12, request).await?;
            Error::check(response.error_code, None, what)?;
            let found = response
                .responses
                .into_iter()
                .flat_map(|topic| topic.partitions)
                .next();
            let found = found.ok_or_else(|| client.missing_from_response(topic))?;
            Error::check(found.error_code, None, what)
                .map_err(|error| error.on_topic(Operation::Read, topic))?;
            Ok(found.records.unwrap_or_default())
        })
        .await
    }
}

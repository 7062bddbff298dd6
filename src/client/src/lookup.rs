//! Fetching of single records by offset.

use kafka_protocol::messages::FetchRequest;
use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use tailwater_security::Operation;

use crate::client::topic_name;
use crate::decode::select_records;
use crate::retry::retry;
use crate::{Client, Error, ErrorCode, Record, Runtime};

/// The fetch size limit. A single larger batch is still returned.
const FETCH_BYTES: i32 = 16 << 10;
/// The time that the broker may take to read from tiered storage.
const FETCH_WAIT_MS: i32 = 500;

impl<R: Runtime> Client<R> {
    /// Sends one small fetch at the first of the ascending `offsets`, and decodes only the records at those offsets,
    /// committed or not, until they take `bytes_max` of memory.
    ///
    /// Also returns the offsets that need another call. The others were either found or do not exist.
    ///
    /// # Errors
    /// Fails if the partition is unavailable, the user is not authorized, or a batch is corrupt.
    pub async fn records_at<'a>(
        &mut self,
        topic: &str,
        partition: i32,
        offsets: &'a [i64],
        bytes_max: usize,
    ) -> Result<(Vec<Record>, &'a [i64]), Error> {
        let Some((&offset, others)) = offsets.split_first() else {
            return Ok((Vec::new(), offsets));
        };
        let requested = FetchPartition::default()
            .with_partition(partition)
            .with_fetch_offset(offset)
            .with_partition_max_bytes(FETCH_BYTES);
        let requested = FetchTopic::default()
            .with_topic(topic_name(topic))
            .with_partitions(vec![requested]);
        let request = |_| {
            FetchRequest::default()
                .with_min_bytes(1)
                .with_max_wait_ms(FETCH_WAIT_MS)
                .with_topics(vec![requested.clone()])
        };
        let what = || format!("reading {topic}-{partition} at offset {offset}");
        let fetched = retry!(self, |client| {
            let leader = client.leader(topic, partition).await?;
            let response = client.request_node(leader, 12, request).await?;
            Error::check(response.error_code, None, what)?;
            let found = response
                .responses
                .into_iter()
                .flat_map(|topic| topic.partitions)
                .next();
            let found = found.ok_or_else(|| client.missing_from_response(topic))?;
            Error::check(found.error_code, None, what)
                .map_err(|it| it.on_topic(Operation::Read, topic))?;
            Ok(found)
        });
        let bytes = match fetched.await {
            Ok(found) if offset < found.high_watermark => found.records.unwrap_or_default(),
            Err(error) if error.error_code() != Some(ErrorCode::OffsetOutOfRange) => {
                return Err(error);
            }
            _ => return Ok((Vec::new(), others)),
        };
        select_records(&bytes, offsets, bytes_max).map_err(|error| Error::Records {
            topic: topic.to_owned(),
            partition,
            offset,
            error,
        })
    }
}

//! Fetching of a few records by offset, without a consumer.
//!
//! Each call sends one small fetch to the partition's leader, decodes only the wanted records, and
//! tells the caller how far it got. [`Client::records_at`] reads a list of offsets, and
//! [`Client::committed_records`] reads a range. A caller that needs more records calls again.

use std::ops::Range;
use std::sync::Arc;

use kafka_protocol::messages::FetchRequest;
use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use kafka_protocol::messages::fetch_response::PartitionData;
use tailwater_security::Operation;

use crate::client::topic_name;
use crate::decode::{Decoder, PartitionReader, select_records};
use crate::retry::retry;
use crate::{Client, Error, ErrorCode, Fetched, Record, Runtime};

/// The fetch size limit. A single larger batch is still returned.
const FETCH_BYTES: i32 = 16 << 10;
/// The time that the broker may take to read from tiered storage.
const FETCH_WAIT_MS: i32 = 500;
const READ_UNCOMMITTED: i8 = 0;
const READ_COMMITTED: i8 = 1;

/// The result of [`Client::records_at`].
#[derive(Debug)]
pub struct FoundRecords<'a> {
    /// The records that were found, in the order of their offsets.
    pub records: Vec<Record>,
    /// The offsets that need another call. The others were either found or do not exist.
    pub pending: &'a [i64],
}

impl<R: Runtime> Client<R> {
    /// Sends one small fetch at the first of the ascending `offsets`, and decodes only the records
    /// at those offsets, committed or not, until they take `bytes_max` of memory.
    ///
    /// # Errors
    /// Fails if the partition is unavailable, the user is not authorized, or a batch is corrupt.
    pub async fn records_at<'a>(
        &mut self,
        topic: &str,
        partition: i32,
        offsets: &'a [i64],
        bytes_max: usize,
    ) -> Result<FoundRecords<'a>, Error> {
        let Some((&offset, others)) = offsets.split_first() else {
            return Ok(FoundRecords {
                records: Vec::new(),
                pending: offsets,
            });
        };

        let found = self
            .fetch_at(topic, partition, offset, READ_UNCOMMITTED)
            .await?;
        let Some(found) = found.filter(|data| offset < data.high_watermark) else {
            // The first offset is outside the log. The others need another call.
            return Ok(FoundRecords {
                records: Vec::new(),
                pending: others,
            });
        };

        let bytes = found.records.unwrap_or_default();
        select_records(&bytes, offsets, bytes_max).map_err(|error| Error::Records {
            topic: topic.to_owned(),
            partition,
            offset,
            error,
        })
    }

    /// Sends one small fetch, and decodes the first committed records in `offsets`, until they take
    /// `bytes_max` of memory.
    ///
    /// Returns `None` if the range starts below the log start offset, or not below the last stable
    /// offset. The result makes no progress while the broker waits for tiered storage.
    ///
    /// # Errors
    /// Fails like [`Client::records_at`].
    pub async fn committed_records(
        &mut self,
        topic: &Arc<str>,
        partition: i32,
        offsets: Range<i64>,
        bytes_max: usize,
    ) -> Result<Option<Fetched>, Error> {
        let start = offsets.start;
        let found = self.fetch_at(topic, partition, start, READ_COMMITTED);
        let Some(found) = found.await?.filter(|data| start < data.last_stable_offset) else {
            return Ok(None);
        };

        let reader = PartitionReader::new(
            partition,
            found.records.unwrap_or_default(),
            offsets,
            found.aborted_transactions.unwrap_or_default(),
        );
        let mut decoder = Decoder::default();
        decoder.begin_poll(bytes_max);
        let reader = decoder.decode::<R::Stream>(topic, reader).await?;
        Ok(Some(reader.into_fetched(topic, found.last_stable_offset)))
    }

    /// Fetches from `offset`, with retries. Returns `None` if the offset is out of range.
    async fn fetch_at(
        &mut self,
        topic: &str,
        partition: i32,
        offset: i64,
        isolation_level: i8,
    ) -> Result<Option<PartitionData>, Error> {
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
                .with_isolation_level(isolation_level)
                .with_topics(vec![requested.clone()])
        };
        let what = || format!("reading {topic}-{partition} at offset {offset}");

        let fetched = retry!(self, |client| {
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
            Ok(found)
        });

        match fetched.await {
            Err(error) if error.error_code() == Some(ErrorCode::OffsetOutOfRange) => Ok(None),
            other => other.map(Some),
        }
    }
}

//! Fetch responses, versions 4-18, encoded as a list of buffers so that records are never copied.
//!
//! [`FetchResponseWriter`] writes all other fields to one buffer, and notes the positions at which
//! records belong. At the end it splits the buffer at those positions:
//!
//! ```text
//!   buffer:  [header, partition 0 | partition 1 | trailer]
//!   pieces:  [header, partition 0] [records 0] [partition 1] [records 1] [trailer]
//! ```

use bytes::{BufMut, Bytes, BytesMut};
use smallvec::SmallVec;
use tailwater_codec::kafka::{LengthEncoding, Write};

use super::request::TOPIC_IDS_FROM;
use crate::error::WireError;
use crate::fields::{
    BorrowedTopicRef, NodeEndpoint, TopicRef, put_current_leader, put_node_endpoints, put_topic,
};
use crate::header::RequestHeader;
use crate::produce::CurrentLeader;
use crate::response::{Encoded, set_length};

/// A fetch response. Fields that the request's version lacks are omitted when encoding.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct FetchResponse {
    /// The time for which the client is throttled because of a quota violation.
    pub throttle_time_ms: i32,
    /// The top-level error code, or 0 for none (version 7+).
    pub error_code: i16,
    /// The fetch session ID, or 0 for none (version 7+).
    pub session_id: i32,
    /// The per-topic results.
    pub topics: Vec<FetchTopicResponse>,
    /// The endpoints of the brokers referenced by `current_leader` fields (version 16+).
    pub node_endpoints: Vec<NodeEndpoint>,
}

/// One topic's results in a fetch response.
#[derive(Debug, Clone, PartialEq)]
pub struct FetchTopicResponse {
    /// The topic name up to version 12, the topic ID in version 13+.
    pub topic: TopicRef,
    /// The per-partition results.
    pub partitions: Vec<FetchPartitionResponse>,
}

/// One partition's result in a fetch response.
#[derive(Debug, Clone, PartialEq)]
pub struct FetchPartitionResponse {
    /// The partition index.
    pub index: i32,
    /// Kafka's error code, 0 for none.
    pub error_code: i16,
    /// The high watermark, -1 if unknown.
    pub high_watermark: i64,
    /// The last stable offset, -1 if unknown.
    pub last_stable_offset: i64,
    /// The log start offset, or -1 if unknown (version 5+).
    pub log_start_offset: i64,
    /// The aborted transactions whose records a read_committed consumer must discard; `None` is
    /// encoded as null. Kafka 4.4.0 sends null under read_uncommitted and when a read fails, and an
    /// empty list under read_committed and for an unknown topic.
    pub aborted: Option<Vec<AbortedTransaction>>,
    /// The replica that the consumer should fetch from, or -1 for this broker (version 11+).
    pub preferred_read_replica: i32,
    /// The record batches, as slices that are never copied.
    pub records: SmallVec<Bytes, 1>,
    /// The point at which the client's log diverges from the leader's (version 12+).
    pub diverging_epoch: Option<DivergingEpoch>,
    /// The partition's current leader, if the client should be redirected (version 12+).
    pub current_leader: Option<CurrentLeader>,
}

impl FetchPartitionResponse {
    /// Returns a partition result with the given error code, no records and unknown offsets.
    pub fn with_error(index: i32, error_code: i16) -> Self {
        FetchPartitionResponse {
            index,
            error_code,
            high_watermark: -1,
            last_stable_offset: -1,
            log_start_offset: -1,
            aborted: None,
            preferred_read_replica: -1,
            records: SmallVec::new(),
            diverging_epoch: None,
            current_leader: None,
        }
    }
}

/// An aborted transaction in a fetch response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AbortedTransaction {
    /// The ID of the transaction's producer.
    pub producer_id: i64,
    /// The offset of the transaction's first record in this partition.
    pub first_offset: i64,
}

/// The largest leader epoch not above the client's last fetched epoch, and its end offset.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DivergingEpoch {
    /// The leader epoch.
    pub epoch: i32,
    /// The end offset of that epoch.
    pub end_offset: i64,
}

/// The maximum number of record bytes in one response; encoding fails above it. A frame length has
/// 31 bits, and this value leaves space for the other fields. The broker's own fetch limits are far
/// lower.
pub const RECORD_BYTES_MAX: usize = 1 << 30;

/// The maximum encoded size of a partition's fixed and tagged fields, in bytes.
const PARTITION_BYTES: usize = 112;

/// The buffer space reserved for the response header and the top-level fields, in bytes.
const HEADER_BYTES: usize = 64;

/// The buffer space reserved for each topic with its name, in bytes.
const TOPIC_BYTES: usize = 64;

/// The tags of a partition's tagged fields.
const DIVERGING_EPOCH_TAG: u32 = 0;
const CURRENT_LEADER_TAG: u32 = 1;

/// A streaming encoder for a fetch response. Everything except records is written to one buffer,
/// which is split at the positions where record slices belong.
#[derive(Debug)]
pub struct FetchResponseWriter {
    header: RequestHeader,
    lengths: LengthEncoding,
    out: Pieces,
}

impl FetchResponseWriter {
    /// Starts the response to the request with this `header`. `topics` is the number of topics that
    /// will follow.
    pub fn new(
        header: &RequestHeader,
        throttle_time_ms: i32,
        error_code: i16,
        session_id: i32,
        topics: usize,
    ) -> Self {
        let lengths = LengthEncoding::of(header.version >= 12);
        let mut out = Pieces::default();
        out.buffer
            .reserve(HEADER_BYTES + TOPIC_BYTES + PARTITION_BYTES);

        header.begin_response(&mut out.buffer);
        out.buffer.put_i32(throttle_time_ms);
        if header.version >= 7 {
            out.buffer.put_i16(error_code);
            out.buffer.put_i32(session_id);
        }
        out.buffer.put_count(lengths, topics);

        Self {
            header: *header,
            lengths,
            out,
        }
    }

    /// Appends a topic and its partition results. The version determines whether `topic` must be a
    /// name or an ID.
    pub fn topic(
        &mut self,
        topic: BorrowedTopicRef<'_>,
        partitions: impl ExactSizeIterator<Item = FetchPartitionResponse>,
    ) {
        let version = self.header.version;
        let lengths = self.lengths;
        let buffer = &mut self.out.buffer;
        buffer.reserve(TOPIC_BYTES + partitions.len() * PARTITION_BYTES);
        put_topic(buffer, lengths, version >= TOPIC_IDS_FROM, topic);
        buffer.put_count(lengths, partitions.len());
        for partition in partitions {
            partition.put(&mut self.out, version, lengths);
        }
        self.out.buffer.put_no_tags(lengths);
    }

    /// Finishes the response, appending the endpoints of the brokers referenced by `current_leader`
    /// (version 16+).
    ///
    /// # Errors
    /// The response has more than [`RECORD_BYTES_MAX`] bytes of records.
    pub fn end(mut self, node_endpoints: &[NodeEndpoint]) -> Result<Encoded, WireError> {
        if self.header.version >= 16 && !node_endpoints.is_empty() {
            // The tagged-field section has one field.
            self.out.buffer.put_varint(1);
            put_node_endpoints(&mut self.out.buffer, node_endpoints);
        } else {
            self.out.buffer.put_no_tags(self.lengths);
        }

        let record_bytes = self.out.record_bytes;
        if record_bytes > RECORD_BYTES_MAX {
            return Err(WireError::Encode {
                api: self.header.api,
                version: self.header.version,
                reason: format!(
                    "{record_bytes} bytes of records exceed the limit of {RECORD_BYTES_MAX}"
                ),
            });
        }
        Ok(self.out.finish())
    }
}

impl FetchResponse {
    /// Encodes the length prefix, header and body as a list of buffers.
    pub(crate) fn encode(self, header: &RequestHeader) -> Result<Encoded, WireError> {
        let mut writer = FetchResponseWriter::new(
            header,
            self.throttle_time_ms,
            self.error_code,
            self.session_id,
            self.topics.len(),
        );
        for topic in self.topics {
            writer.topic((&topic.topic).into(), topic.partitions.into_iter());
        }
        writer.end(&self.node_endpoints)
    }
}

impl FetchPartitionResponse {
    /// Appends this partition's result.
    fn put(self, out: &mut Pieces, version: i16, lengths: LengthEncoding) {
        let buffer = &mut out.buffer;
        buffer.put_i32(self.index);
        buffer.put_i16(self.error_code);
        buffer.put_i64(self.high_watermark);
        buffer.put_i64(self.last_stable_offset);
        if version >= 5 {
            buffer.put_i64(self.log_start_offset);
        }

        match &self.aborted {
            None => buffer.put_null_array(lengths),
            Some(aborted) => {
                buffer.put_count(lengths, aborted.len());
                for transaction in aborted {
                    buffer.put_i64(transaction.producer_id);
                    buffer.put_i64(transaction.first_offset);
                    buffer.put_no_tags(lengths);
                }
            }
        }
        if version >= 11 {
            buffer.put_i32(self.preferred_read_replica);
        }

        // Clamp the length here; `FetchResponseWriter::end` reports an oversized response as an
        // error.
        let bytes: usize = self.records.iter().map(Bytes::len).sum();
        buffer.put_count(lengths, bytes.min(RECORD_BYTES_MAX));
        out.put_records(self.records);
        if version >= 12 {
            put_tags(&mut out.buffer, self.diverging_epoch, self.current_leader);
        }
    }
}

/// Writes a partition's tagged-field section: the number of fields, and then each field that is
/// present.
fn put_tags(
    buffer: &mut BytesMut,
    diverging: Option<DivergingEpoch>,
    leader: Option<CurrentLeader>,
) {
    buffer.put_varint(u32::from(diverging.is_some()) + u32::from(leader.is_some()));
    if let Some(diverging) = diverging {
        // The field has 13 bytes: epoch, end offset and an empty tagged-field section.
        buffer.put_varint(DIVERGING_EPOCH_TAG);
        buffer.put_varint(13);
        buffer.put_i32(diverging.epoch);
        buffer.put_i64(diverging.end_offset);
        buffer.put_varint(0);
    }
    if let Some(leader) = leader {
        put_current_leader(buffer, CURRENT_LEADER_TAG, leader);
    }
}

/// The buffer for all non-record bytes of a response, and the record slices with their insertion
/// positions.
#[derive(Debug, Default)]
struct Pieces {
    buffer: BytesMut,
    records: SmallVec<RecordSlice, 1>,
    record_bytes: usize,
}

/// Record batches, and the position in [`Pieces::buffer`] at which they belong.
#[derive(Debug)]
struct RecordSlice {
    position: usize,
    bytes: Bytes,
}

impl Pieces {
    /// Places `records` at the current end of the buffer.
    fn put_records(&mut self, records: impl IntoIterator<Item = Bytes>) {
        for slice in records {
            if !slice.is_empty() {
                self.record_bytes += slice.len();
                self.records.push(RecordSlice {
                    position: self.buffer.len(),
                    bytes: slice,
                });
            }
        }
    }

    /// Fills in the length prefix, and interleaves the parts of the buffer with the record slices.
    fn finish(mut self) -> Encoded {
        let total_bytes = self.buffer.len() + self.record_bytes;
        set_length(&mut self.buffer, total_bytes);

        let mut rest = self.buffer.freeze();
        let mut pieces = SmallVec::with_capacity(2 * self.records.len() + 1);
        let mut split_position = 0;
        for RecordSlice { position, bytes } in self.records {
            // Consecutive slices of one partition have no fields between them.
            if position > split_position {
                pieces.push(rest.split_to(position - split_position));
                split_position = position;
            }
            pieces.push(bytes);
        }

        if !rest.is_empty() {
            pieces.push(rest);
        }
        Encoded {
            pieces,
            total_bytes,
        }
    }
}

//! The hand-written encoder of Produce responses, versions 3-13.
//!
//! [`ProduceResponseWriter`] appends a response to the caller's buffer one topic at a time, so the
//! caller need not collect the results first. [`ProduceResponse`] is the whole response as a value,
//! and is encoded with the same writer.

use std::borrow::Borrow;

use bytes::{BufMut, BytesMut};
use kafka_protocol::protocol::StrBytes;
use tailwater_codec::kafka::{LengthEncoding, Write, truncate_str};

use super::request::TOPIC_IDS_FROM;
use crate::fields::{NodeEndpoint, TopicRef, put_current_leader, put_node_endpoints, put_topic};
use crate::header::RequestHeader;
use crate::response::{Encoded, set_length};

/// A produce response. Fields that the request's version lacks are omitted when encoding.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ProduceResponse {
    /// The per-topic results.
    pub topics: Vec<ProduceTopicResponse>,
    /// The time for which the client is throttled because of a quota violation.
    pub throttle_time_ms: i32,
    /// The endpoints of the brokers referenced by `current_leader` fields (version 10+).
    pub node_endpoints: Vec<NodeEndpoint>,
}

/// One topic's results in a produce response.
#[derive(Debug, Clone, PartialEq)]
pub struct ProduceTopicResponse {
    /// The topic as given in the request: its name up to version 12, its ID in version 13+.
    pub topic: TopicRef,
    /// The per-partition results.
    pub partitions: Vec<ProducePartitionResponse>,
}

/// The result of appending to one partition.
#[derive(Debug, Clone, PartialEq)]
pub struct ProducePartitionResponse {
    /// The partition index.
    pub index: i32,
    /// Kafka's error code, 0 for none.
    pub error_code: i16,
    /// The offset of the first appended record, or -1 on error.
    pub base_offset: i64,
    /// The time of the append under LogAppendTime, -1 otherwise.
    pub log_append_time_ms: i64,
    /// The log start offset, or -1 if unknown (version 5+).
    pub log_start_offset: i64,
    /// The individual records that caused the batch to be rejected (version 8+).
    pub record_errors: Vec<RecordError>,
    /// The error message for the batch as a whole (version 8+).
    pub error_message: Option<StrBytes>,
    /// The partition's current leader, if the client should be redirected (version 10+).
    pub current_leader: Option<CurrentLeader>,
}

impl ProducePartitionResponse {
    /// Returns a partition result with the given error code and unknown offsets.
    pub fn with_error(index: i32, error_code: i16) -> Self {
        ProducePartitionResponse {
            index,
            error_code,
            base_offset: -1,
            log_append_time_ms: -1,
            log_start_offset: -1,
            record_errors: Vec::new(),
            error_message: None,
            current_leader: None,
        }
    }
}

/// A validation error for one record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecordError {
    /// The index of the record in its batch.
    pub batch_index: i32,
    /// The error message.
    pub message: Option<StrBytes>,
}

/// A partition's leader as the broker knows it (KIP-951).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CurrentLeader {
    /// The leader's id, -1 if unknown.
    pub leader_id: i32,
    /// The leader epoch, or -1 if unknown.
    pub leader_epoch: i32,
}

/// The buffer space reserved for a single-partition response, so that a new buffer rarely has to
/// grow.
const TYPICAL_RESPONSE_BYTES: usize = 128;

/// A streaming encoder for a produce response.
#[derive(Debug)]
pub struct ProduceResponseWriter<'a> {
    buffer: &'a mut BytesMut,
    /// The position in `buffer` at which this response starts.
    begin: usize,
    version: i16,
    lengths: LengthEncoding,
}

impl<'a> ProduceResponseWriter<'a> {
    /// Starts the response to the request with this `header`, appending to `buffer`. `topics` is
    /// the number of topics that will follow.
    #[inline]
    pub fn new(buffer: &'a mut BytesMut, header: &RequestHeader, topics: usize) -> Self {
        let begin = buffer.len();
        let lengths = LengthEncoding::of(header.version >= 9);
        buffer.reserve(TYPICAL_RESPONSE_BYTES);
        header.begin_response(buffer);
        buffer.put_count(lengths, topics);
        Self {
            buffer,
            begin,
            version: header.version,
            lengths,
        }
    }

    /// Appends a topic, identified as in the request, and its partition results.
    pub fn topic(
        &mut self,
        topic: &TopicRef,
        partitions: impl ExactSizeIterator<Item = impl Borrow<ProducePartitionResponse>>,
    ) {
        let buffer = &mut *self.buffer;
        let lengths = self.lengths;
        put_topic(
            buffer,
            lengths,
            self.version >= TOPIC_IDS_FROM,
            topic.into(),
        );
        buffer.put_count(lengths, partitions.len());
        for partition in partitions {
            partition.borrow().put(buffer, self.version, lengths);
        }
        buffer.put_no_tags(lengths);
    }

    /// Finishes the response, appending the endpoints of the brokers referenced by `current_leader`
    /// (version 10+).
    #[inline]
    pub fn end(self, throttle_time_ms: i32, node_endpoints: &[NodeEndpoint]) {
        self.buffer.put_i32(throttle_time_ms);
        if self.version >= 10 && !node_endpoints.is_empty() {
            // The tagged-field section has one field.
            self.buffer.put_varint(1);
            put_node_endpoints(self.buffer, node_endpoints);
        } else {
            self.buffer.put_no_tags(self.lengths);
        }

        // The buffer may hold earlier responses, so set the length at this response's start.
        let (_, encoded) = self.buffer.split_at_mut(self.begin);
        set_length(encoded, encoded.len());
    }
}

impl ProduceResponse {
    /// Encodes the length prefix, header and body.
    pub(crate) fn encode(&self, header: &RequestHeader) -> Encoded {
        let mut buffer = BytesMut::new();
        let mut writer = ProduceResponseWriter::new(&mut buffer, header, self.topics.len());
        for topic in &self.topics {
            writer.topic(&topic.topic, topic.partitions.iter());
        }
        writer.end(self.throttle_time_ms, &self.node_endpoints);
        Encoded::one(buffer)
    }
}

impl ProducePartitionResponse {
    #[inline]
    fn put(&self, buffer: &mut BytesMut, version: i16, lengths: LengthEncoding) {
        // Assemble the fields that every version has on the stack, and append them with one write.
        let mut fixed = [0; 22];
        let mut fields = &mut fixed[..];
        fields.put_i32(self.index);
        fields.put_i16(self.error_code);
        fields.put_i64(self.base_offset);
        fields.put_i64(self.log_append_time_ms);
        buffer.put_slice(&fixed);

        if version >= 5 {
            buffer.put_i64(self.log_start_offset);
        }
        if version >= 8 {
            buffer.put_count(lengths, self.record_errors.len());
            for error in &self.record_errors {
                buffer.put_i32(error.batch_index);
                buffer.put_nullable_str(lengths, error.message.as_deref().map(truncate_str));
                buffer.put_no_tags(lengths);
            }
            buffer.put_nullable_str(lengths, self.error_message.as_deref().map(truncate_str));
        }

        // The only tagged field is the current leader (KIP-951).
        match self.current_leader {
            Some(leader) if version >= 10 => {
                buffer.put_varint(1);
                put_current_leader(buffer, 0, leader);
            }
            _ => buffer.put_no_tags(lengths),
        }
    }
}

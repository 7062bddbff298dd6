//! A produce answer, versions 3-13.

use std::borrow::Borrow;

use bytes::{BufMut, BytesMut};
use kafka_protocol::protocol::StrBytes;

use super::request::TOPIC_IDS_FROM;
use crate::header::RequestHeader;
use crate::primitives::{
    Lengths, NodeEndpoint, TopicRef, Write, put_current_leader, put_node_endpoints,
};
use crate::response::{Encoded, set_length};

/// A produce answer. What a version cannot carry is left out of it.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ProduceResponse {
    /// The topics, as the request named them.
    pub topics: Vec<ProduceTopicResponse>,
    /// How long the client was throttled.
    pub throttle_time_ms: i32,
    /// Where the brokers named in `current_leader` are (from version 10 on).
    pub node_endpoints: Vec<NodeEndpoint>,
}

/// One topic of a produce answer.
#[derive(Debug, Clone, PartialEq)]
pub struct ProduceTopicResponse {
    /// As the request named it: by name up to version 12, by id from 13 on.
    pub topic: TopicRef,
    /// What became of each partition.
    pub partitions: Vec<ProducePartitionResponse>,
}

/// What became of one partition's records.
#[derive(Debug, Clone, PartialEq)]
pub struct ProducePartitionResponse {
    /// The partition's number.
    pub index: i32,
    /// Kafka's error code, 0 for none.
    pub error_code: i16,
    /// The offset of the first record, -1 with an error.
    pub base_offset: i64,
    /// The time of the append under LogAppendTime, -1 otherwise.
    pub log_append_time_ms: i64,
    /// The log start offset (from version 5 on), -1 if unknown.
    pub log_start_offset: i64,
    /// The records that were refused (from version 8 on).
    pub record_errors: Vec<RecordError>,
    /// Why all of the batch was refused (from version 8 on).
    pub error_message: Option<StrBytes>,
    /// Who leads the partition instead (from version 10 on).
    pub current_leader: Option<CurrentLeader>,
}

impl ProducePartitionResponse {
    /// The answer for a partition whose records were refused with `error_code`.
    pub fn refused(index: i32, error_code: i16) -> Self {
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

/// A record that was refused.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecordError {
    /// Which record of the batch.
    pub batch_index: i32,
    /// Why.
    pub message: Option<StrBytes>,
}

/// A partition's leader as the broker knows it (KIP-951).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CurrentLeader {
    /// The leader's id, -1 if unknown.
    pub leader_id: i32,
    /// Its epoch, -1 if unknown.
    pub leader_epoch: i32,
}

/// Room for the answer of one partition, so that a new buffer seldom has to grow.
const ANSWER_BYTES_USUAL: usize = 128;

/// A produce answer that is written as its request is walked.
#[derive(Debug)]
pub struct ProduceAnswer<'a> {
    buffer: &'a mut BytesMut,
    /// Where in the buffer it begins.
    begin: usize,
    version: i16,
    lengths: Lengths,
}

impl<'a> ProduceAnswer<'a> {
    /// Begins the answer to the request of `header`, with so many topics, behind what `buffer` has.
    #[inline]
    pub fn new(buffer: &'a mut BytesMut, header: &RequestHeader, topics: usize) -> Self {
        let (begin, lengths) = (buffer.len(), Lengths::of(header.version >= 9));
        buffer.reserve(ANSWER_BYTES_USUAL);
        header.begin_answer(buffer);
        buffer.put_count(lengths, topics);
        Self {
            buffer,
            begin,
            version: header.version,
            lengths,
        }
    }

    /// The next topic, named as the request named it, and what became of its partitions.
    pub fn topic(
        &mut self,
        topic: &TopicRef,
        partitions: impl ExactSizeIterator<Item = impl Borrow<ProducePartitionResponse>>,
    ) {
        let (buffer, lengths) = (&mut *self.buffer, self.lengths);
        buffer.put_topic(lengths, self.version >= TOPIC_IDS_FROM, topic.into());
        buffer.put_count(lengths, partitions.len());
        for partition in partitions {
            partition.borrow().put(buffer, self.version, lengths);
        }
        buffer.put_no_tags(lengths);
    }

    /// Ends it with where the brokers are that are named in `current_leader` (from version 10 on).
    #[inline]
    pub fn end(self, throttle_time_ms: i32, node_endpoints: &[NodeEndpoint]) {
        self.buffer.put_i32(throttle_time_ms);
        if self.version >= 10 && !node_endpoints.is_empty() {
            self.buffer.put_varint(1);
            put_node_endpoints(self.buffer, node_endpoints);
        } else {
            self.buffer.put_no_tags(self.lengths);
        }
        let (_, answer) = self.buffer.split_at_mut(self.begin);
        set_length(answer, answer.len());
    }
}

impl ProduceResponse {
    /// The length, the header and the body.
    pub(crate) fn encode(&self, header: &RequestHeader) -> Encoded {
        let mut buffer = BytesMut::new();
        let mut answer = ProduceAnswer::new(&mut buffer, header, self.topics.len());
        for topic in &self.topics {
            answer.topic(&topic.topic, topic.partitions.iter());
        }
        answer.end(self.throttle_time_ms, &self.node_endpoints);
        Encoded::one(buffer)
    }
}

impl ProducePartitionResponse {
    #[inline]
    fn put(&self, buffer: &mut BytesMut, version: i16, lengths: Lengths) {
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
                buffer.put_nullable_str(lengths, error.message.as_deref());
                buffer.put_no_tags(lengths);
            }
            buffer.put_nullable_str(lengths, self.error_message.as_deref());
        }
        match self.current_leader {
            Some(leader) if version >= 10 => {
                buffer.put_varint(1);
                put_current_leader(buffer, 0, leader);
            }
            _ => buffer.put_no_tags(lengths),
        }
    }
}

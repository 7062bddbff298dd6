//! The messages of TxnOffsetCommit, in all versions.
//!
//! Version 6 identifies topics by ID (KIP-1319).

use bytes::{BufMut as _, Bytes, BytesMut};
use kafka_protocol::protocol::StrBytes;
use tailwater_codec::DecodeError;
use tailwater_codec::kafka::{LengthEncoding, Reader, Write as _};

use crate::fields::{put_topic, read_nullable_str, read_str, read_topic};
use crate::prevalidate::{self, decoded_bytes_max};
use crate::response::{HEADER_BYTES_MAX, LENGTH_BYTES_MAX};
use crate::{Encoded, RequestHeader, TopicRef, WireError};

/// The first version with the leader epoch of each offset.
const LEADER_EPOCH_FROM: i16 = 2;
/// The first version that names the group's member.
const MEMBER_FROM: i16 = 3;
/// The first version that identifies topics by ID.
const IDS_FROM: i16 = 6;

/// A TxnOffsetCommit request.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct TxnOffsetCommitRequest {
    /// The producer's transactional ID.
    pub transactional_id: StrBytes,
    /// The group whose offsets are committed.
    pub group_id: StrBytes,
    /// The producer ID.
    pub producer_id: i64,
    /// The producer epoch.
    pub producer_epoch: i16,
    /// The generation of a classic group, or else the member epoch. It is -1 before version 3.
    pub generation_or_epoch: i32,
    /// The member ID, which is empty before version 3.
    pub member_id: StrBytes,
    /// The instance ID of a static member.
    pub group_instance_id: Option<StrBytes>,
    /// The offsets, by topic.
    pub topics: Vec<TopicOffsets>,
}

/// The offsets to commit for one topic.
#[derive(Debug, Clone, PartialEq)]
pub struct TopicOffsets {
    /// The topic's name or, from version 6, its ID.
    pub topic: TopicRef,
    /// The offsets, in request order.
    pub partitions: Vec<PartitionOffset>,
}

/// The offset to commit for one partition.
#[derive(Debug, Clone, PartialEq)]
pub struct PartitionOffset {
    /// The partition index.
    pub partition: i32,
    /// The offset of the next record to consume.
    pub offset: i64,
    /// The leader epoch of the last consumed record, or -1 if it is unknown.
    pub leader_epoch: i32,
    /// The text that the consumer stores with the offset.
    pub metadata: Option<StrBytes>,
}

/// A TxnOffsetCommit response.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct TxnOffsetCommitResponse {
    /// The time for which a quota throttles the client, in ms.
    pub throttle_time_ms: i32,
    /// The results, by topic.
    pub topics: Vec<TopicResults>,
}

/// The results for one topic.
#[derive(Debug, Clone, PartialEq)]
pub struct TopicResults {
    /// The topic, identified as in the request.
    pub topic: TopicRef,
    /// The result for each partition.
    pub partitions: Vec<PartitionResult>,
}

/// The result for one partition.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct PartitionResult {
    /// The partition index.
    pub partition: i32,
    /// Kafka's error code, or 0.
    pub error_code: i16,
}

impl TxnOffsetCommitRequest {
    /// Prevalidates and decodes a request body.
    pub(crate) fn decode(header: &RequestHeader, body: Bytes) -> Result<Self, WireError> {
        let version = header.version;
        let lengths = LengthEncoding::of(header.api.is_flexible(version));
        let body = prevalidate::check(header.api, version, body)?;
        let mut reader = Reader::with_limit(&body, decoded_bytes_max(body.len()));

        let mut request = Self {
            transactional_id: read_str(&mut reader, lengths, &body)?,
            group_id: read_str(&mut reader, lengths, &body)?,
            producer_id: reader.i64()?,
            producer_epoch: reader.i16()?,
            generation_or_epoch: -1,
            ..Self::default()
        };
        if version >= MEMBER_FROM {
            request.generation_or_epoch = reader.i32()?;
            request.member_id = read_str(&mut reader, lengths, &body)?;
            request.group_instance_id = read_nullable_str(&mut reader, lengths, &body)?;
        }

        // Prevalidation has checked the counts, so one byte per element suffices as a minimum.
        request.topics = reader.array(lengths, 1, |reader| {
            let topic = read_topic(reader, lengths, version >= IDS_FROM, &body)?;
            let partitions = reader.array(lengths, 1, |reader| {
                read_partition(reader, lengths, version, &body)
            })?;
            reader.skip_tagged(lengths)?;
            Ok(TopicOffsets { topic, partitions })
        })?;
        Ok(request)
    }
}

/// Reads one partition's offset. `body` must be the buffer being read.
fn read_partition(
    reader: &mut Reader<'_>,
    lengths: LengthEncoding,
    version: i16,
    body: &Bytes,
) -> Result<PartitionOffset, DecodeError> {
    let partition = PartitionOffset {
        partition: reader.i32()?,
        offset: reader.i64()?,
        leader_epoch: if version >= LEADER_EPOCH_FROM {
            reader.i32()?
        } else {
            -1
        },
        metadata: read_nullable_str(reader, lengths, body)?,
    };
    reader.skip_tagged(lengths)?;
    Ok(partition)
}

impl TxnOffsetCommitResponse {
    /// Returns the size in bytes of the buffer that [`Self::encode`] allocates.
    pub(crate) fn buffer_bytes(&self) -> usize {
        let topic_bytes = |results: &TopicResults| {
            let name_or_id_bytes = results.topic.name().map_or(16, |name| name.len());
            let partitions_bytes = results.partitions.len() * (4 + 2 + 1);
            name_or_id_bytes + 2 * LENGTH_BYTES_MAX + partitions_bytes + 1
        };
        let topics_bytes: usize = self.topics.iter().map(topic_bytes).sum();
        HEADER_BYTES_MAX + 4 + LENGTH_BYTES_MAX + topics_bytes + 1
    }

    /// Encodes the response.
    pub(crate) fn encode(&self, header: &RequestHeader) -> Encoded {
        let lengths = LengthEncoding::of(header.api.is_flexible(header.version));
        let by_id = header.version >= IDS_FROM;
        let mut buffer = BytesMut::with_capacity(self.buffer_bytes());
        header.begin_response(&mut buffer);

        buffer.put_i32(self.throttle_time_ms);
        buffer.put_array(lengths, &self.topics, |buffer, results| {
            put_topic(buffer, lengths, by_id, (&results.topic).into());
            buffer.put_array(lengths, &results.partitions, |buffer, result| {
                buffer.put_i32(result.partition);
                buffer.put_i16(result.error_code);
                buffer.put_no_tags(lengths);
            });
            buffer.put_no_tags(lengths);
        });
        buffer.put_no_tags(lengths);
        Encoded::one(buffer)
    }
}

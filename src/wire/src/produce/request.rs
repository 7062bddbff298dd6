//! The hand-written decoder of Produce requests, versions 3-13.
//!
//! [`ProduceRequest::decode`] reads the body in one pass, and copies no records. The body is
//! untrusted. Each `reader.count` call therefore checks an array's count against the minimum
//! encoded size of its elements. It also *charges* their size in memory against the *decoded-size
//! limit*, which is proportional to the size of the body.

use bytes::Bytes;
use kafka_protocol::protocol::StrBytes;
use smallvec::SmallVec;
use tailwater_codec::kafka::{LengthEncoding, Reader};

use crate::error::WireError;
use crate::fields::{TopicRef, read_nullable_str, read_topic};
use crate::prevalidate::decoded_bytes_max;

/// A produce request. Topic names and records are slices of the request frame and keep it alive.
/// The common case of one topic with one partition needs no heap allocation.
#[derive(Debug, Clone, PartialEq)]
pub struct ProduceRequest {
    /// The transactional id, if the producer has one.
    pub transactional_id: Option<StrBytes>,
    /// The required acks: 0, 1 or -1 (all). Not validated by the decoder.
    pub acks: i16,
    /// The client's timeout for the acknowledgement.
    pub timeout_ms: i32,
    /// The data to append, in request order.
    pub topics: SmallVec<ProduceTopic, 1>,
}

/// The data to append to one topic. A topic may appear more than once in a request.
#[derive(Debug, Clone, PartialEq)]
pub struct ProduceTopic {
    /// The topic name up to version 12, the topic ID in version 13+.
    pub topic: TopicRef,
    /// The data to append to each partition.
    pub partitions: SmallVec<ProducePartition, 1>,
}

/// The records for one partition. A partition may appear more than once in a request.
#[derive(Debug, Clone, PartialEq)]
pub struct ProducePartition {
    /// The partition index. Not validated by the decoder.
    pub index: i32,
    /// The record batches, as a slice of the request frame.
    pub records: Option<Bytes>,
}

/// A type that exists only for its size, 512 bytes, which is charged against the decoded-size limit
/// for each partition. The charge covers the partition's struct and its result, which is held until
/// the response is sent. A request whose partitions all contain a batch never reaches the limit. A
/// request with about 50 empty partitions does.
pub(crate) type PartitionCost = [u8; 512];

/// The first Produce version that identifies topics by ID.
pub(super) const TOPIC_IDS_FROM: i16 = 13;

impl ProduceRequest {
    /// Decodes a Produce request body. `version` must be supported.
    pub fn decode(version: i16, body: &Bytes) -> Result<ProduceRequest, WireError> {
        Self::decode_within(version, body, decoded_bytes_max(body.len()))
    }

    /// Like [`Self::decode`], but fails if the result would take more than `bytes_max` bytes.
    pub(crate) fn decode_within(
        version: i16,
        body: &Bytes,
        bytes_max: usize,
    ) -> Result<ProduceRequest, WireError> {
        let lengths = LengthEncoding::of(version >= 9);
        let tag_bytes = usize::from(lengths == LengthEncoding::Compact);
        let by_id = version >= TOPIC_IDS_FROM;

        // The minimum sizes of a topic and a partition limit the counts that a body can declare.
        let name_bytes_min = if by_id {
            size_of::<uuid::Uuid>()
        } else {
            lengths.string_bytes_min()
        };
        let topic_bytes_min = name_bytes_min + lengths.array_bytes_min() + tag_bytes;

        let mut reader = Reader::with_limit(body, bytes_max);
        let transactional_id = read_nullable_str(&mut reader, lengths, body)?;
        let acks = reader.i16()?;
        let timeout_ms = reader.i32()?;

        let count = reader.count(lengths, topic_bytes_min, size_of::<ProduceTopic>())?;
        let mut topics = SmallVec::with_capacity(count);
        for at in 0..count {
            let topic = read_topic(&mut reader, lengths, by_id, body)?;
            // Fill the topic in place: it stores its first partition inline, which makes it
            // expensive to move.
            topics.push(ProduceTopic {
                topic,
                partitions: SmallVec::new(),
            });
            let ProduceTopic { partitions, .. } =
                topics.get_mut(at).expect("topic was just pushed");

            let partition_bytes_min = size_of::<i32>() + lengths.array_bytes_min() + tag_bytes;
            let count = reader.count(lengths, partition_bytes_min, size_of::<PartitionCost>())?;
            partitions.reserve_exact(count);
            for _ in 0..count {
                let index = reader.i32()?;
                let records = reader
                    .nullable_bytes(lengths)?
                    .map(|records| body.slice_ref(records));
                reader.skip_tagged(lengths)?;
                partitions.push(ProducePartition { index, records });
            }
            reader.skip_tagged(lengths)?;
        }

        reader.skip_tagged(lengths)?;
        Ok(ProduceRequest {
            transactional_id,
            acks,
            timeout_ms,
            topics,
        })
    }
}

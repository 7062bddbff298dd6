//! A produce request, versions 3-13.

use bytes::Bytes;
use kafka_protocol::protocol::StrBytes;
use smallvec::SmallVec;

use crate::error::WireError;
use crate::primitives::{Lengths, Reader, TopicRef, topic};
use crate::skim::decoded_bytes_max;

/// A produce request. Its names and records are slices of the frame, which lives until the last of them
/// is gone. One topic with one partition, which is what most have, takes no memory of its own.
#[derive(Debug, Clone, PartialEq)]
pub struct ProduceRequest {
    /// The transactional id, if the producer has one.
    pub transactional_id: Option<StrBytes>,
    /// 0, 1 or -1 (all); nothing has checked it.
    pub acks: i16,
    /// How long the client waits for the acknowledgement.
    pub timeout_ms: i32,
    /// What to append, in the order of the request.
    pub topics: SmallVec<[ProduceTopic; 1]>,
}

/// The partitions of one topic. A topic may come more than once.
#[derive(Debug, Clone, PartialEq)]
pub struct ProduceTopic {
    /// By name up to version 12, by id from 13 on.
    pub topic: TopicRef,
    /// What to append to its partitions.
    pub partitions: SmallVec<[ProducePartition; 1]>,
}

/// The records for one partition. A partition may come more than once.
#[derive(Debug, Clone, PartialEq)]
pub struct ProducePartition {
    /// The partition's number; nothing has checked it.
    pub index: i32,
    /// The batches: a slice of the frame.
    pub records: Option<Bytes>,
}

/// What a partition counts against the limit of decoded memory: its own structure, and its outcome until the request
/// is answered. Partitions with a batch never reach the limit; some fifty without any do.
pub(crate) type PartitionCost = [u8; 512];

/// The first version that names topics by their ids.
pub(super) const TOPIC_IDS_FROM: i16 = 13;

impl ProduceRequest {
    /// Decodes a body of a version that is served.
    pub fn decode(version: i16, body: &Bytes) -> Result<ProduceRequest, WireError> {
        Self::decode_within(version, body, decoded_bytes_max(body.len()))
    }

    /// Like [`Self::decode`], but fails if the result would take more than `bytes_max` bytes.
    pub(crate) fn decode_within(
        version: i16,
        body: &Bytes,
        bytes_max: usize,
    ) -> Result<ProduceRequest, WireError> {
        let lengths = Lengths::of(version >= 9);
        let tag_bytes = usize::from(lengths == Lengths::Compact);
        let by_id = version >= TOPIC_IDS_FROM;
        let topic_bytes_min = if by_id {
            16
        } else {
            lengths.string_bytes_min()
        } + lengths.array_bytes_min()
            + tag_bytes;
        let mut reader = Reader::new(body, bytes_max);
        let transactional_id = reader.nullable_str(lengths, body)?;
        let acks = reader.i16()?;
        let timeout_ms = reader.i32()?;
        let count = reader.count(lengths, topic_bytes_min, size_of::<ProduceTopic>())?;
        let mut topics = SmallVec::with_capacity(count);
        for at in 0..count {
            let topic = topic(&mut reader, lengths, by_id, body)?;
            // Filled where it stays: with its first partition inside it, it is too large to move.
            topics.push(ProduceTopic {
                topic,
                partitions: SmallVec::new(),
            });
            let ProduceTopic { partitions, .. } = topics.get_mut(at).expect("pushed just now");
            let bytes_min = 4 + lengths.array_bytes_min() + tag_bytes;
            let count = reader.count(lengths, bytes_min, size_of::<PartitionCost>())?;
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

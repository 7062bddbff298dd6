//! OffsetCommit and OffsetFetch request decoding.
//!
//! The `kafka-protocol` crate decodes versions up to 9 (`by_codec`). Version 10, which identifies
//! topics by ID, is decoded here into the same `kafka-protocol` structs. In both cases the body is
//! first *prevalidated*: checked against its schema, so that a false count cannot cause a large
//! allocation.

use bytes::Bytes;
use tailwater_codec::kafka::{LengthEncoding, Reader};
use uuid::Uuid;

use crate::error::WireError;
use crate::fields::{read_nullable_str, read_str};
use crate::header::RequestHeader;
use crate::messages as m;
use crate::messages::offset_commit_request::{
    OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use crate::messages::offset_fetch_request::{OffsetFetchRequestGroup, OffsetFetchRequestTopics};
use crate::prevalidate::{self, decoded_bytes_max};
use crate::request::by_codec;

/// The first version that identifies topics by ID.
const IDS_FROM: i16 = 10;

const COMPACT: LengthEncoding = LengthEncoding::Compact;

/// The minimum encoded size of a committed partition: index, offset, leader epoch, metadata and
/// tagged fields.
const COMMIT_PARTITION_BYTES_MIN: usize = 4 + 8 + 4 + 1 + 1;
/// The minimum encoded size of a topic: ID, partition count and tagged fields.
const TOPIC_BYTES_MIN: usize = 16 + 1 + 1;
/// The minimum encoded size of a group: group ID, member ID, member epoch, topic count and tagged
/// fields.
const FETCH_GROUP_BYTES_MIN: usize = 1 + 1 + 4 + 1 + 1;

/// Decodes an OffsetCommit request of any supported version.
pub(crate) fn offset_commit(
    header: &RequestHeader,
    body: Bytes,
) -> Result<m::OffsetCommitRequest, WireError> {
    if header.version < IDS_FROM {
        return by_codec(header, body);
    }

    let body = prevalidate::check(header.api, header.version, body)?;
    let mut reader = Reader::with_limit(&body, decoded_bytes_max(body.len()));
    let request = m::OffsetCommitRequest::default()
        .with_group_id(read_str(&mut reader, COMPACT, &body)?.into())
        .with_generation_id_or_member_epoch(reader.i32()?)
        .with_member_id(read_str(&mut reader, COMPACT, &body)?)
        .with_group_instance_id(read_nullable_str(&mut reader, COMPACT, &body)?);

    let topics = reader.array(COMPACT, TOPIC_BYTES_MIN, |reader| {
        let id: Uuid = reader.uuid()?;
        let partitions = reader.array(COMPACT, COMMIT_PARTITION_BYTES_MIN, |reader| {
            let partition = OffsetCommitRequestPartition::default()
                .with_partition_index(reader.i32()?)
                .with_committed_offset(reader.i64()?)
                .with_committed_leader_epoch(reader.i32()?)
                .with_committed_metadata(read_nullable_str(reader, COMPACT, &body)?);
            reader.skip_tagged(COMPACT)?;
            Ok(partition)
        })?;
        reader.skip_tagged(COMPACT)?;
        let topic = OffsetCommitRequestTopic::default().with_topic_id(id);
        Ok(topic.with_partitions(partitions))
    })?;

    reader.skip_tagged(COMPACT)?;
    Ok(request.with_topics(topics))
}

/// Decodes an OffsetFetch request of any supported version.
pub(crate) fn offset_fetch(
    header: &RequestHeader,
    body: Bytes,
) -> Result<m::OffsetFetchRequest, WireError> {
    if header.version < IDS_FROM {
        return by_codec(header, body);
    }

    let body = prevalidate::check(header.api, header.version, body)?;
    let mut reader = Reader::with_limit(&body, decoded_bytes_max(body.len()));

    let groups = reader.array(COMPACT, FETCH_GROUP_BYTES_MIN, |reader| {
        let group = OffsetFetchRequestGroup::default()
            .with_group_id(read_str(reader, COMPACT, &body)?.into())
            .with_member_id(read_nullable_str(reader, COMPACT, &body)?)
            .with_member_epoch(reader.i32()?);

        // A null topic list asks for all of the group's offsets.
        let topics = reader.nullable_array(COMPACT, TOPIC_BYTES_MIN, |reader| {
            let id: Uuid = reader.uuid()?;
            let partitions = reader.array(COMPACT, 4, Reader::i32)?;
            reader.skip_tagged(COMPACT)?;
            let topic = OffsetFetchRequestTopics::default().with_topic_id(id);
            Ok(topic.with_partition_indexes(partitions))
        })?;
        reader.skip_tagged(COMPACT)?;
        Ok(group.with_topics(topics))
    })?;

    let require_stable = reader.i8()? != 0;
    reader.skip_tagged(COMPACT)?;
    Ok(m::OffsetFetchRequest::default()
        .with_groups(groups)
        .with_require_stable(require_stable))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ApiKey;
    use crate::Request;
    use crate::testing::header;

    const ID: [u8; 16] = *b"0123456789abcdef";

    #[test]
    fn decodes_offset_commit_with_topic_ids() {
        let mut body = b"\x02g\0\0\0\x05\x02m\x02i\x02".to_vec();
        body.extend(ID);
        // Partition 3 at offset 9, leader epoch 4, metadata "x".
        body.extend(b"\x02\0\0\0\x03\0\0\0\0\0\0\0\x09\0\0\0\x04\x02x\0\0\0");
        let request = Request::decode(&header(ApiKey::OffsetCommit, 10), body.into()).unwrap();
        let Request::OffsetCommit(request) = request else {
            panic!("{request:?}")
        };
        assert_eq!(&**request.group_id, "g");
        assert_eq!(request.generation_id_or_member_epoch, 5);
        assert_eq!(&*request.member_id, "m");
        assert_eq!(request.group_instance_id.as_deref(), Some("i"));
        assert_eq!(request.topics.len(), 1);
        assert_eq!(request.topics[0].topic_id, Uuid::from_bytes(ID));
        let partition = &request.topics[0].partitions[0];
        assert_eq!(
            (partition.partition_index, partition.committed_offset),
            (3, 9)
        );
        assert_eq!(partition.committed_leader_epoch, 4);
        assert_eq!(partition.committed_metadata.as_deref(), Some("x"));
    }

    #[test]
    fn decodes_offset_fetch_with_topic_ids() {
        let mut body = b"\x03\x02g\x02m\0\0\0\x07\x02".to_vec();
        body.extend(ID);
        body.extend(b"\x03\0\0\0\x01\0\0\0\x02\0\0");
        // A group with no member ID that requests all topics.
        body.extend(b"\x02h\0\xff\xff\xff\xff\0\0\x01\0");
        let request = Request::decode(&header(ApiKey::OffsetFetch, 10), body.into()).unwrap();
        let Request::OffsetFetch(request) = request else {
            panic!("{request:?}")
        };
        assert!(request.require_stable);
        let [one, all] = &request.groups[..] else {
            panic!("{:?}", request.groups)
        };
        assert_eq!((&**one.group_id, one.member_epoch), ("g", 7));
        assert_eq!(one.member_id.as_deref(), Some("m"));
        let topics = one.topics.as_ref().unwrap();
        assert_eq!(topics[0].topic_id, Uuid::from_bytes(ID));
        assert_eq!(topics[0].partition_indexes, [1, 2]);
        assert_eq!((&**all.group_id, all.member_epoch), ("h", -1));
        assert!(all.member_id.is_none() && all.topics.is_none());
    }
}

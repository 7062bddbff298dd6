//! Fields that the hand-written decoders and encoders of this crate share, such as those of Produce
//! and Fetch.
//!
//! They are topic references (a name or an ID), strings that are slices of the request frame, and
//! the fields that redirect a client to a partition's current leader (KIP-951). A `lengths`
//! argument selects fixed-width or compact length prefixes, according to the API version.

use bytes::{BufMut, Bytes, BytesMut};
use kafka_protocol::protocol::StrBytes;
use tailwater_codec::DecodeError;
use tailwater_codec::kafka::{LengthEncoding, Reader, Write, truncate_str};
use uuid::Uuid;

/// A topic name or ID from a request. The response must identify the topic in the same way.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum TopicRef {
    /// A topic name.
    Name(StrBytes),
    /// A topic ID. Not validated, so it may be the nil UUID.
    Id(Uuid),
}

impl TopicRef {
    /// Returns the topic name, or `None` if this is an ID.
    pub fn name(&self) -> Option<&StrBytes> {
        match self {
            TopicRef::Name(name) => Some(name),
            TopicRef::Id(_) => None,
        }
    }

    /// Returns the topic ID, or `None` if this is a name.
    pub fn id(&self) -> Option<Uuid> {
        match self {
            TopicRef::Name(_) => None,
            TopicRef::Id(id) => Some(*id),
        }
    }
}

/// A borrowed topic name or a topic ID, for encoding a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BorrowedTopicRef<'a> {
    /// A topic name.
    Name(&'a str),
    /// A topic ID.
    Id(Uuid),
}

impl<'a> From<&'a TopicRef> for BorrowedTopicRef<'a> {
    fn from(topic: &'a TopicRef) -> Self {
        match topic {
            TopicRef::Name(name) => BorrowedTopicRef::Name(name),
            TopicRef::Id(id) => BorrowedTopicRef::Id(*id),
        }
    }
}

/// The endpoint of a broker referenced by a CurrentLeader field (KIP-951).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeEndpoint {
    /// The broker ID.
    pub node_id: i32,
    /// The broker's host name.
    pub host: StrBytes,
    /// The broker's port.
    pub port: i32,
    /// The broker's rack, if any.
    pub rack: Option<StrBytes>,
}

/// Reads a nullable string as a slice of `frame`, which must be the buffer being read. As in Kafka,
/// invalid UTF-8 is replaced by U+FFFD. The replacement needs a copy, which counts against the
/// reader's memory limit.
#[inline]
pub(crate) fn read_nullable_str(
    reader: &mut Reader<'_>,
    lengths: LengthEncoding,
    frame: &Bytes,
) -> Result<Option<StrBytes>, DecodeError> {
    let Some(bytes) = reader.nullable_str_bytes(lengths)? else {
        return Ok(None);
    };

    // Valid UTF-8 needs no copy.
    if let Ok(text) = StrBytes::from_utf8(frame.slice_ref(bytes)) {
        return Ok(Some(text));
    }
    let text = String::from_utf8_lossy(bytes).into_owned();
    reader.charge(text.len())?;
    Ok(Some(StrBytes::from_string(text)))
}

/// Reads a string like [`read_nullable_str`], and rejects null.
#[inline]
pub(crate) fn read_str(
    reader: &mut Reader<'_>,
    lengths: LengthEncoding,
    frame: &Bytes,
) -> Result<StrBytes, DecodeError> {
    reader.non_null(|reader| read_nullable_str(reader, lengths, frame))
}

/// Reads a topic ID if `by_id` is set, otherwise a topic name.
#[inline]
pub(crate) fn read_topic(
    reader: &mut Reader<'_>,
    lengths: LengthEncoding,
    by_id: bool,
    frame: &Bytes,
) -> Result<TopicRef, DecodeError> {
    if by_id {
        reader.uuid().map(TopicRef::Id)
    } else {
        read_str(reader, lengths, frame).map(TopicRef::Name)
    }
}

/// Writes a topic ID or name. `by_id` is what the API version requires.
#[inline]
pub(crate) fn put_topic(
    buffer: &mut BytesMut,
    lengths: LengthEncoding,
    by_id: bool,
    topic: BorrowedTopicRef<'_>,
) {
    let is_id = matches!(topic, BorrowedTopicRef::Id(_));
    assert_eq!(
        is_id, by_id,
        "topic must be identified by name or ID as the API version requires"
    );
    match topic {
        BorrowedTopicRef::Name(name) => buffer.put_str(lengths, truncate_str(name)),
        BorrowedTopicRef::Id(id) => buffer.put_uuid(id),
    }
}

/// Writes CurrentLeader as a nine-byte tagged field: leader ID, leader epoch and an empty
/// tagged-field section.
pub(crate) fn put_current_leader(
    buffer: &mut BytesMut,
    tag: u32,
    leader: crate::produce::CurrentLeader,
) {
    buffer.put_varint(tag);
    buffer.put_varint(9);
    buffer.put_i32(leader.leader_id);
    buffer.put_i32(leader.leader_epoch);
    buffer.put_varint(0);
}

/// Writes the broker endpoints as tagged field 0.
pub(crate) fn put_node_endpoints(buffer: &mut BytesMut, endpoints: &[NodeEndpoint]) {
    let mut value = BytesMut::with_capacity(endpoints.len() * 64);
    value.put_count(LengthEncoding::Compact, endpoints.len());
    for endpoint in endpoints {
        value.put_i32(endpoint.node_id);
        value.put_str(LengthEncoding::Compact, truncate_str(&endpoint.host));
        value.put_i32(endpoint.port);
        value.put_nullable_str(
            LengthEncoding::Compact,
            endpoint.rack.as_deref().map(truncate_str),
        );
        value.put_varint(0);
    }
    buffer.put_tagged_field(0, &value);
}

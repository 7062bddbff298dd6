//! Encodes and decodes the values of two kinds of `__consumer_offsets` record, in Kafka's formats:
//! committed offsets and classic groups.
//!
//! A value starts with its version. Decoding accepts versions 0 to 4, and gives a field that an old
//! version lacks its default, usually -1. Version 4 is flexible: it has compact lengths and tagged
//! fields. `version(reader, key, newest)` reads the version and rejects one above `newest`; `key`
//! is the key's version, for the error message.

use std::sync::Arc;

use bytes::{BufMut, Bytes};
use tailwater_codec::DecodeError;
use tailwater_codec::kafka::LengthEncoding::{self, Compact, Fixed};
use tailwater_codec::kafka::{Reader, Write};
use tailwater_coordinator::record_buffer;
use uuid::Uuid;

use super::{RecordError, version};

/// The tag of the field that holds `expire_ms` in a version 4 offset record. The field is a
/// Tailwater extension, which Kafka skips.
const EXPIRE_MS_TAG: u32 = 10_000;

/// The record value of a committed offset (key versions 0 and 1).
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct OffsetValue {
    pub(crate) offset: i64,
    /// The leader epoch, or -1 if absent.
    pub(crate) leader_epoch: i32,
    pub(crate) metadata: Arc<str>,
    pub(crate) commit_ms: i64,
    /// The expiry time, if the commit specified a retention time.
    pub(crate) expire_ms: Option<i64>,
    /// The topic ID, or nil if unknown.
    pub(crate) topic: Uuid,
}

impl OffsetValue {
    pub(crate) fn decode(bytes: &[u8]) -> Result<OffsetValue, RecordError> {
        let mut reader = Reader::new(bytes);
        let version = version(&mut reader, 1, 4)?;
        let offset = reader.i64()?;
        let leader_epoch = if version >= 3 { reader.i32()? } else { -1 };
        let metadata = reader.str(LengthEncoding::of(version >= 4))?.into();
        let commit_ms = reader.i64()?;

        // Only version 1 has the expiry time as a regular field, where -1 means none.
        let mut expire_ms = match version {
            1 => Some(reader.i64()?).filter(|at| *at != -1),
            _ => None,
        };

        let mut topic = Uuid::nil();
        if version >= 4 {
            reader.tagged(|reader, tag| {
                match tag {
                    0 => topic = reader.uuid()?,
                    EXPIRE_MS_TAG => expire_ms = Some(reader.i64()?),
                    _ => return Ok(false),
                }
                Ok(true)
            })?;
        }
        Ok(OffsetValue {
            offset,
            leader_epoch,
            metadata,
            commit_ms,
            expire_ms,
            topic,
        })
    }

    /// Encodes version 4. Kafka writes version 1 for an offset with an expiry time, but that
    /// version has no topic id, so the offset could be mistaken for one of a re-created topic.
    pub(crate) fn encode(&self) -> Bytes {
        let mut buffer = record_buffer(4);
        buffer.put_i64(self.offset);
        buffer.put_i32(self.leader_epoch);
        buffer.put_str(Compact, &self.metadata);
        buffer.put_i64(self.commit_ms);

        // The topic ID is tagged field 0.
        let topic = (0, &self.topic.as_bytes()[..]);
        let expire_ms = self.expire_ms.map(i64::to_be_bytes);
        match (&expire_ms, self.topic.is_nil()) {
            (None, true) => buffer.put_no_tags(Compact),
            (None, false) => buffer.put_tags(&[topic]),
            (Some(expire_ms), _) => buffer.put_tags(&[topic, (EXPIRE_MS_TAG, expire_ms)]),
        }
        buffer.into()
    }
}

/// The record value of a classic group (key version 2).
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct GroupValue {
    /// The protocol type, or empty if the group has none.
    pub(crate) protocol_type: Arc<str>,
    pub(crate) generation: i32,
    pub(crate) protocol: Option<Arc<str>>,
    pub(crate) leader: Option<Arc<str>>,
    /// The time of the last state change in Unix milliseconds, or -1 if unknown.
    pub(crate) state_since_ms: i64,
    pub(crate) members: Vec<MemberValue>,
}

/// A member of a classic group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct MemberValue {
    pub(crate) member: Arc<str>,
    pub(crate) instance: Option<Arc<str>>,
    pub(crate) client_id: Arc<str>,
    pub(crate) client_host: Arc<str>,
    /// The rebalance timeout, or -1 if unknown.
    pub(crate) rebalance_timeout_ms: i32,
    pub(crate) session_timeout_ms: i32,
    pub(crate) subscription: Bytes,
    pub(crate) assignment: Bytes,
}

impl GroupValue {
    pub(crate) fn decode(bytes: &[u8]) -> Result<GroupValue, RecordError> {
        let mut reader = Reader::new(bytes);
        let version = version(&mut reader, 2, 4)?;
        let lengths = LengthEncoding::of(version >= 4);
        let protocol_type = reader.str(lengths)?.into();
        let generation = reader.i32()?;
        let protocol = reader.nullable_str(lengths)?.map(Arc::from);
        let leader = reader.nullable_str(lengths)?.map(Arc::from);
        let state_since_ms = if version >= 2 { reader.i64()? } else { -1 };

        // The 1 is a lower bound on a member's size, against which the array's length is checked.
        let members = reader.array(lengths, 1, |reader| MemberValue::decode(reader, version))?;
        Ok(GroupValue {
            protocol_type,
            generation,
            protocol,
            leader,
            state_since_ms,
            members,
        })
    }

    /// Encodes version 3.
    pub(crate) fn encode(&self) -> Bytes {
        let mut buffer = record_buffer(3);
        buffer.put_str(Fixed, &self.protocol_type);
        buffer.put_i32(self.generation);
        buffer.put_nullable_str(Fixed, self.protocol.as_deref());
        buffer.put_nullable_str(Fixed, self.leader.as_deref());
        buffer.put_i64(self.state_since_ms);
        buffer.put_array(Fixed, &self.members, |buffer, member| member.encode(buffer));
        buffer.into()
    }
}

impl MemberValue {
    fn decode(reader: &mut Reader<'_>, version: i16) -> Result<MemberValue, DecodeError> {
        let lengths = LengthEncoding::of(version >= 4);
        let member = reader.str(lengths)?.into();
        let instance = if version >= 3 {
            reader.nullable_str(lengths)?.map(Arc::from)
        } else {
            None
        };
        let client_id = reader.str(lengths)?.into();
        let client_host = reader.str(lengths)?.into();
        let rebalance_timeout_ms = if version >= 1 { reader.i32()? } else { -1 };
        let session_timeout_ms = reader.i32()?;
        let subscription = Bytes::copy_from_slice(reader.bytes(lengths)?);
        let assignment = Bytes::copy_from_slice(reader.bytes(lengths)?);
        reader.skip_tagged(lengths)?;
        Ok(MemberValue {
            member,
            instance,
            client_id,
            client_host,
            rebalance_timeout_ms,
            session_timeout_ms,
            subscription,
            assignment,
        })
    }

    fn encode(&self, buffer: &mut Vec<u8>) {
        buffer.put_str(Fixed, &self.member);
        buffer.put_nullable_str(Fixed, self.instance.as_deref());
        buffer.put_str(Fixed, &self.client_id);
        buffer.put_str(Fixed, &self.client_host);
        buffer.put_i32(self.rebalance_timeout_ms);
        buffer.put_i32(self.session_timeout_ms);
        buffer.put_bytes_field(Fixed, &self.subscription);
        buffer.put_bytes_field(Fixed, &self.assignment);
    }
}

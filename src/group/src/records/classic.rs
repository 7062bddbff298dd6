//! Record values for committed offsets and classic groups.

use std::sync::Arc;

use bytes::Bytes;
use tailwater_coordinator::{Reader, Writer};
use uuid::Uuid;

use super::{RecordError, version};

/// The tag of the field that holds `expire_ms` in a version 4 offset record. The field is a Tailwater extension, which
/// Kafka skips.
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
        let metadata = if version >= 4 {
            reader.compact_string()?
        } else {
            reader.string()?
        };
        let commit_ms = reader.i64()?;
        let mut expire_ms = match version {
            1 => Some(reader.i64()?).filter(|at| *at != -1),
            _ => None,
        };
        let mut topic = Uuid::nil();
        if version >= 4 {
            reader.tags(|tag, field| {
                match tag {
                    0 => topic = field.uuid()?,
                    EXPIRE_MS_TAG => expire_ms = Some(field.i64()?),
                    _ => {}
                }
                Ok(())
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

    /// Encodes version 4. Kafka writes version 1 for an offset with an expiry time, but that version
    /// has no topic id, so the offset could be mistaken for one of a re-created topic.
    pub(crate) fn encode(&self) -> Bytes {
        let mut writer = Writer::new(4);
        writer.i64(self.offset);
        writer.i32(self.leader_epoch);
        writer.compact_string(&self.metadata);
        writer.i64(self.commit_ms);
        let topic = (0, &self.topic.as_bytes()[..]);
        let expire_ms = self.expire_ms.map(i64::to_be_bytes);
        match (&expire_ms, self.topic.is_nil()) {
            (None, true) => writer.tags(&[]),
            (None, false) => writer.tags(&[topic]),
            (Some(expire_ms), _) => writer.tags(&[topic, (EXPIRE_MS_TAG, expire_ms)]),
        }
        writer.finish()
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
        let flexible = version >= 4;
        let protocol_type = text(&mut reader, flexible)?;
        let generation = reader.i32()?;
        let protocol = nullable_text(&mut reader, flexible)?;
        let leader = nullable_text(&mut reader, flexible)?;
        let state_since_ms = if version >= 2 { reader.i64()? } else { -1 };
        let count = if flexible {
            reader.compact_count()?
        } else {
            reader.count()?
        };
        let members = reader.elements(count, |reader| MemberValue::decode(reader, version))?;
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
        let mut writer = Writer::new(3);
        writer.string(&self.protocol_type);
        writer.i32(self.generation);
        writer.nullable_string(self.protocol.as_deref());
        writer.nullable_string(self.leader.as_deref());
        writer.i64(self.state_since_ms);
        writer.count(self.members.len());
        for member in &self.members {
            member.encode(&mut writer);
        }
        writer.finish()
    }
}

impl MemberValue {
    fn decode(reader: &mut Reader<'_>, version: i16) -> Result<MemberValue, RecordError> {
        let flexible = version >= 4;
        let member = text(reader, flexible)?;
        let instance = if version >= 3 {
            nullable_text(reader, flexible)?
        } else {
            None
        };
        let client_id = text(reader, flexible)?;
        let client_host = text(reader, flexible)?;
        let rebalance_timeout_ms = if version >= 1 { reader.i32()? } else { -1 };
        let session_timeout_ms = reader.i32()?;
        let subscription = blob(reader, flexible)?;
        let assignment = blob(reader, flexible)?;
        if flexible {
            reader.tags(|_, _| Ok(()))?;
        }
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

    fn encode(&self, writer: &mut Writer) {
        writer.string(&self.member);
        writer.nullable_string(self.instance.as_deref());
        writer.string(&self.client_id);
        writer.string(&self.client_host);
        writer.i32(self.rebalance_timeout_ms);
        writer.i32(self.session_timeout_ms);
        writer.bytes(&self.subscription);
        writer.bytes(&self.assignment);
    }
}

fn text(reader: &mut Reader<'_>, flexible: bool) -> Result<Arc<str>, RecordError> {
    if flexible {
        reader.compact_string()
    } else {
        reader.string()
    }
}

fn nullable_text(reader: &mut Reader<'_>, flexible: bool) -> Result<Option<Arc<str>>, RecordError> {
    if flexible {
        reader.compact_nullable_string()
    } else {
        reader.nullable_string()
    }
}

fn blob(reader: &mut Reader<'_>, flexible: bool) -> Result<Bytes, RecordError> {
    if flexible {
        reader.compact_bytes()
    } else {
        reader.bytes()
    }
}

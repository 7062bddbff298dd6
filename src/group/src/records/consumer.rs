//! Encodes and decodes the values of the `__consumer_offsets` records of consumer-protocol
//! (KIP-848) groups, in Kafka's formats.
//!
//! A value starts with its version, which is always 0, and uses the flexible encoding. Each decoder
//! begins with `version(reader, key, 0)`, which rejects any other version; `key` is the key's
//! version, for the error message. The number passed to `reader.array` is the minimum size of an
//! element in bytes, against which the array's length is checked.

use std::sync::Arc;

use bytes::{BufMut, Bytes};
use tailwater_codec::DecodeError;
use tailwater_codec::kafka::LengthEncoding::Compact;
use tailwater_codec::kafka::{Reader, Write};
use tailwater_coordinator::record_buffer;
use uuid::Uuid;

use super::{RecordError, first_tag, version};

/// The tag of the field that holds `scoped_regex` in a member's record. The field is a Tailwater
/// extension, which Kafka skips.
const SCOPED_REGEX_TAG: u32 = 10_000;

fn read_strings(reader: &mut Reader<'_>) -> Result<Vec<Arc<str>>, DecodeError> {
    reader.array(Compact, 1, |reader| reader.str(Compact).map(Arc::from))
}

fn write_strings(buffer: &mut Vec<u8>, strings: &[Arc<str>]) {
    buffer.put_array(Compact, strings, |buffer, text| {
        buffer.put_str(Compact, text)
    });
}

/// The record value of a group's metadata (key version 3).
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ConsumerGroupValue {
    pub(crate) epoch: i32,
    /// The hash of the subscribed topics' metadata, or 0 if there are none.
    pub(crate) metadata_hash: i64,
}

impl ConsumerGroupValue {
    pub(crate) fn decode(bytes: &[u8]) -> Result<ConsumerGroupValue, RecordError> {
        let mut reader = Reader::new(bytes);
        version(&mut reader, 3, 0)?;
        Ok(ConsumerGroupValue {
            epoch: reader.i32()?,
            metadata_hash: first_tag(&mut reader, Reader::i64)?.unwrap_or(0),
        })
    }

    pub(crate) fn encode(&self) -> Bytes {
        let mut buffer = record_buffer(0);
        buffer.put_i32(self.epoch);
        write_i64_tag(&mut buffer, self.metadata_hash);
        buffer.into()
    }
}

/// Writes `value` as tagged field 0, omitting it if it is the default, 0.
fn write_i64_tag(buffer: &mut Vec<u8>, value: i64) {
    if value == 0 {
        buffer.put_no_tags(Compact);
    } else {
        buffer.put_tags(&[(0, &value.to_be_bytes())]);
    }
}

/// The record value of a member's metadata (key version 5).
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ConsumerMemberValue {
    pub(crate) instance: Option<Arc<str>>,
    pub(crate) rack: Option<Arc<str>>,
    pub(crate) client_id: Arc<str>,
    pub(crate) client_host: Arc<str>,
    pub(crate) topic_names: Arc<[Arc<str>]>,
    pub(crate) topic_regex: Option<Arc<str>>,
    /// The key under which the group stores the topics that match `topic_regex`, if ACLs restrict
    /// the topics that the member may describe. It has the form `(?#SCOPE)REGEX`, where `SCOPE`
    /// identifies the member's permissions.
    pub(crate) scoped_regex: Option<Arc<str>>,
    pub(crate) rebalance_timeout_ms: i32,
    pub(crate) assignor: Option<Arc<str>>,
    /// Present if the member uses the classic protocol.
    pub(crate) classic: Option<ClassicMetadata>,
}

/// The JoinGroup metadata of a member that uses the classic protocol.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ClassicMetadata {
    pub(crate) session_timeout_ms: i32,
    pub(crate) protocols: Vec<(Arc<str>, Bytes)>,
}

impl ConsumerMemberValue {
    pub(crate) fn decode(bytes: &[u8]) -> Result<ConsumerMemberValue, RecordError> {
        let mut reader = Reader::new(bytes);
        version(&mut reader, 5, 0)?;
        let mut value = ConsumerMemberValue {
            instance: reader.nullable_str(Compact)?.map(Arc::from),
            rack: reader.nullable_str(Compact)?.map(Arc::from),
            client_id: reader.str(Compact)?.into(),
            client_host: reader.str(Compact)?.into(),
            topic_names: read_strings(&mut reader)?.into(),
            topic_regex: reader.nullable_str(Compact)?.map(Arc::from),
            rebalance_timeout_ms: reader.i32()?,
            assignor: reader.nullable_str(Compact)?.map(Arc::from),
            classic: None,
            scoped_regex: None,
        };

        reader.tagged(|reader, tag| {
            match tag {
                0 => value.classic = ClassicMetadata::decode(reader)?,
                SCOPED_REGEX_TAG => value.scoped_regex = Some(reader.str(Compact)?.into()),
                _ => return Ok(false),
            }
            Ok(true)
        })?;
        Ok(value)
    }

    pub(crate) fn encode(&self) -> Bytes {
        let mut buffer = record_buffer(0);
        buffer.put_nullable_str(Compact, self.instance.as_deref());
        buffer.put_nullable_str(Compact, self.rack.as_deref());
        buffer.put_str(Compact, &self.client_id);
        buffer.put_str(Compact, &self.client_host);
        write_strings(&mut buffer, &self.topic_names);
        buffer.put_nullable_str(Compact, self.topic_regex.as_deref());
        buffer.put_i32(self.rebalance_timeout_ms);
        buffer.put_nullable_str(Compact, self.assignor.as_deref());

        // Tagged field 0 is the classic metadata. For a member without any, Kafka writes an
        // explicit null (a zero byte) instead of omitting the field.
        let classic = self
            .classic
            .as_ref()
            .map_or_else(|| vec![0], ClassicMetadata::encode);
        match &self.scoped_regex {
            None => buffer.put_tags(&[(0, &classic)]),
            Some(key) => {
                let mut field = Vec::new();
                field.put_str(Compact, key);
                buffer.put_tags(&[(0, &classic), (SCOPED_REGEX_TAG, &field)]);
            }
        }
        buffer.into()
    }
}

impl ClassicMetadata {
    /// Decodes a nullable struct, which starts with 0 if it is null and with 1 otherwise.
    fn decode(reader: &mut Reader<'_>) -> Result<Option<ClassicMetadata>, DecodeError> {
        if reader.varint()? == 0 {
            return Ok(None);
        }
        let session_timeout_ms = reader.i32()?;
        let protocols = reader.array(Compact, 3, |reader| {
            let name = reader.str(Compact)?.into();
            let metadata = Bytes::copy_from_slice(reader.bytes(Compact)?);
            reader.skip_tagged(Compact)?;
            Ok((name, metadata))
        })?;
        reader.skip_tagged(Compact)?;
        Ok(Some(ClassicMetadata {
            session_timeout_ms,
            protocols,
        }))
    }

    fn encode(&self) -> Vec<u8> {
        let mut buffer = Vec::new();
        buffer.put_varint(1);
        buffer.put_i32(self.session_timeout_ms);
        buffer.put_count(Compact, self.protocols.len());
        for (name, metadata) in &self.protocols {
            buffer.put_str(Compact, name);
            buffer.put_bytes_field(Compact, metadata);
            buffer.put_no_tags(Compact);
        }
        buffer.put_no_tags(Compact);
        buffer
    }
}

/// The record value with the epoch of the target assignment (key version 6).
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct TargetEpochValue {
    pub(crate) epoch: i32,
    /// When the assignment was computed, in Unix milliseconds, or 0 if unknown.
    pub(crate) timestamp_ms: i64,
}

impl TargetEpochValue {
    pub(crate) fn decode(bytes: &[u8]) -> Result<TargetEpochValue, RecordError> {
        let mut reader = Reader::new(bytes);
        version(&mut reader, 6, 0)?;
        Ok(TargetEpochValue {
            epoch: reader.i32()?,
            timestamp_ms: first_tag(&mut reader, Reader::i64)?.unwrap_or(0),
        })
    }

    pub(crate) fn encode(&self) -> Bytes {
        let mut buffer = record_buffer(0);
        buffer.put_i32(self.epoch);
        write_i64_tag(&mut buffer, self.timestamp_ms);
        buffer.into()
    }
}

/// Partitions of a topic.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct AssignedTopic {
    pub(crate) topic: Uuid,
    pub(crate) partitions: Vec<i32>,
    /// The member epoch at which each partition was assigned, if known. Only current-assignment
    /// records (key version 8) have it.
    pub(crate) epochs: Option<Vec<i32>>,
}

fn read_assigned(reader: &mut Reader<'_>) -> Result<Vec<AssignedTopic>, DecodeError> {
    // A topic has at least an ID, a partition count and a tagged-field count.
    reader.array(Compact, 16 + 1 + 1, |reader| {
        let topic = reader.uuid()?;
        let partitions = reader.array(Compact, 4, Reader::i32)?;
        let epochs = first_tag(reader, |reader| {
            reader.nullable_array(Compact, 4, Reader::i32)
        })?;
        Ok(AssignedTopic {
            topic,
            partitions,
            epochs: epochs.flatten(),
        })
    })
}

fn write_assigned(buffer: &mut Vec<u8>, topics: &[AssignedTopic]) {
    buffer.put_count(Compact, topics.len());
    for topic in topics {
        buffer.put_uuid(topic.topic);
        buffer.put_array(Compact, topic.partitions.iter().copied(), Vec::put_i32);
        match &topic.epochs {
            None => buffer.put_no_tags(Compact),
            Some(epochs) => {
                let mut field = Vec::new();
                field.put_array(Compact, epochs.iter().copied(), Vec::put_i32);
                buffer.put_tags(&[(0, &field)]);
            }
        }
    }
}

/// The record value of a member's target assignment (key version 7).
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct TargetMemberValue {
    pub(crate) topics: Vec<AssignedTopic>,
}

impl TargetMemberValue {
    pub(crate) fn decode(bytes: &[u8]) -> Result<TargetMemberValue, RecordError> {
        let mut reader = Reader::new(bytes);
        version(&mut reader, 7, 0)?;
        let topics = read_assigned(&mut reader)?;
        reader.skip_tagged(Compact)?;
        Ok(TargetMemberValue { topics })
    }

    pub(crate) fn encode(&self) -> Bytes {
        let mut buffer = record_buffer(0);
        write_assigned(&mut buffer, &self.topics);
        buffer.put_no_tags(Compact);
        buffer.into()
    }
}

/// The record value of a member's current assignment (key version 8).
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct CurrentValue {
    pub(crate) epoch: i32,
    pub(crate) previous_epoch: i32,
    /// The member's reconciliation state: 0 for stable, 1 for unrevoked partitions, 2 for
    /// unreleased partitions, 127 for unknown.
    pub(crate) state: i8,
    pub(crate) assigned: Vec<AssignedTopic>,
    pub(crate) to_revoke: Vec<AssignedTopic>,
}

impl CurrentValue {
    pub(crate) fn decode(bytes: &[u8]) -> Result<CurrentValue, RecordError> {
        let mut reader = Reader::new(bytes);
        version(&mut reader, 8, 0)?;
        let value = CurrentValue {
            epoch: reader.i32()?,
            previous_epoch: reader.i32()?,
            state: reader.i8()?,
            assigned: read_assigned(&mut reader)?,
            to_revoke: read_assigned(&mut reader)?,
        };
        reader.skip_tagged(Compact)?;
        Ok(value)
    }

    pub(crate) fn encode(&self) -> Bytes {
        let mut buffer = record_buffer(0);
        buffer.put_i32(self.epoch);
        buffer.put_i32(self.previous_epoch);
        buffer.put_i8(self.state);
        write_assigned(&mut buffer, &self.assigned);
        write_assigned(&mut buffer, &self.to_revoke);
        buffer.put_no_tags(Compact);
        buffer.into()
    }
}

/// The record value with the topics that match a regular expression (key version 16).
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RegexValue {
    pub(crate) topics: Vec<Arc<str>>,
    /// The metadata version with which the expression was resolved.
    pub(crate) version: i64,
    pub(crate) timestamp_ms: i64,
}

impl RegexValue {
    pub(crate) fn decode(bytes: &[u8]) -> Result<RegexValue, RecordError> {
        let mut reader = Reader::new(bytes);
        version(&mut reader, 16, 0)?;
        let value = RegexValue {
            topics: read_strings(&mut reader)?,
            version: reader.i64()?,
            timestamp_ms: reader.i64()?,
        };
        reader.skip_tagged(Compact)?;
        Ok(value)
    }

    pub(crate) fn encode(&self) -> Bytes {
        let mut buffer = record_buffer(0);
        write_strings(&mut buffer, &self.topics);
        buffer.put_i64(self.version);
        buffer.put_i64(self.timestamp_ms);
        buffer.put_no_tags(Compact);
        buffer.into()
    }
}

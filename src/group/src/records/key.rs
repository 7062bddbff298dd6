//! Encodes and decodes the record keys of `__consumer_offsets`, in Kafka's format.
//!
//! A key is a 16-bit version, which identifies the type of record, followed by the group ID and the
//! type's further fields. The topic is compacted, so a record replaces the previous one with its
//! key, and a tombstone deletes it. The keys of share and streams groups are in `modern::store`.

use std::sync::Arc;

use bytes::{BufMut, Bytes};
use tailwater_codec::kafka::LengthEncoding::Fixed;
use tailwater_codec::kafka::{Reader, Write};
use tailwater_coordinator::{Record, record_buffer};

use super::RecordError;

/// The version of [`Key::Ownership`], which is far from the versions that Kafka assigns.
pub(super) const OWNERSHIP_VERSION: i16 = 10_100;

/// A record key. Its leading version number identifies the record type.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Key {
    /// Versions 0 and 1: a committed offset. They are equivalent, and 1 is written.
    Offset {
        group: Arc<str>,
        topic: Arc<str>,
        partition: i32,
    },
    /// Version 2: a classic group.
    Group { group: Arc<str> },
    /// Version 3: a consumer-protocol group.
    ConsumerGroup { group: Arc<str> },
    /// Version 4: a consumer-protocol group's partition metadata. Kafka 4.3 writes only tombstones
    /// for it.
    ConsumerPartitions { group: Arc<str> },
    /// Version 5: a consumer-protocol member's metadata.
    ConsumerMember { group: Arc<str>, member: Arc<str> },
    /// Version 6: the epoch of the target assignment.
    TargetEpoch { group: Arc<str> },
    /// Version 7: a member's target assignment.
    TargetMember { group: Arc<str>, member: Arc<str> },
    /// Version 8: a member's current assignment.
    CurrentMember { group: Arc<str>, member: Arc<str> },
    /// Version 16: the topics that match a regular expression.
    Regex { group: Arc<str>, regex: Arc<str> },
    /// Version 10,100: the principals to which a group of any kind is charged.
    Ownership { group: Arc<str> },
}

impl Key {
    /// Decodes a key. Returns `None` for an unknown record type.
    pub(crate) fn decode(bytes: &[u8]) -> Result<Option<Key>, RecordError> {
        let mut reader = Reader::new(bytes);
        let version = reader.i16()?;
        let mut string = || reader.str(Fixed).map(Arc::<str>::from);

        Ok(Some(match version {
            0 | 1 => Key::Offset {
                group: string()?,
                topic: string()?,
                partition: reader.i32()?,
            },
            2 => Key::Group { group: string()? },
            3 => Key::ConsumerGroup { group: string()? },
            4 => Key::ConsumerPartitions { group: string()? },
            5 => Key::ConsumerMember {
                group: string()?,
                member: string()?,
            },
            6 => Key::TargetEpoch { group: string()? },
            7 => Key::TargetMember {
                group: string()?,
                member: string()?,
            },
            8 => Key::CurrentMember {
                group: string()?,
                member: string()?,
            },
            16 => Key::Regex {
                group: string()?,
                regex: string()?,
            },
            OWNERSHIP_VERSION => Key::Ownership { group: string()? },
            _ => return Ok(None),
        }))
    }

    /// Encodes the key.
    pub(crate) fn encode(&self) -> Bytes {
        let mut buffer = record_buffer(self.version());
        buffer.put_str(Fixed, self.group());
        match self {
            Key::Offset {
                topic, partition, ..
            } => {
                buffer.put_str(Fixed, topic);
                buffer.put_i32(*partition);
            }
            Key::Group { .. }
            | Key::ConsumerGroup { .. }
            | Key::ConsumerPartitions { .. }
            | Key::Ownership { .. }
            | Key::TargetEpoch { .. } => {}
            Key::ConsumerMember { member, .. }
            | Key::TargetMember { member, .. }
            | Key::CurrentMember { member, .. } => buffer.put_str(Fixed, member),
            Key::Regex { regex, .. } => buffer.put_str(Fixed, regex),
        }
        buffer.into()
    }

    /// Returns the ID of the group that the record belongs to.
    pub(crate) fn group(&self) -> &Arc<str> {
        match self {
            Key::Offset { group, .. }
            | Key::Group { group }
            | Key::ConsumerGroup { group }
            | Key::ConsumerPartitions { group }
            | Key::ConsumerMember { group, .. }
            | Key::TargetEpoch { group }
            | Key::TargetMember { group, .. }
            | Key::CurrentMember { group, .. }
            | Key::Ownership { group }
            | Key::Regex { group, .. } => group,
        }
    }

    fn version(&self) -> i16 {
        match self {
            Key::Offset { .. } => 1,
            Key::Group { .. } => 2,
            Key::ConsumerGroup { .. } => 3,
            Key::ConsumerPartitions { .. } => 4,
            Key::ConsumerMember { .. } => 5,
            Key::TargetEpoch { .. } => 6,
            Key::TargetMember { .. } => 7,
            Key::CurrentMember { .. } => 8,
            Key::Regex { .. } => 16,
            Key::Ownership { .. } => OWNERSHIP_VERSION,
        }
    }

    /// Builds a record with this key.
    pub(crate) fn record(&self, value: Bytes) -> Record {
        Record {
            key: self.encode(),
            value: Some(value),
        }
    }

    /// Builds a tombstone for this key.
    pub(crate) fn tombstone(&self) -> Record {
        Record {
            key: self.encode(),
            value: None,
        }
    }
}

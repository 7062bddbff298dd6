//! The records of `__transaction_state`, in Kafka's format. Value version 1 is written; versions 0
//! and 1 are read.
//!
//! Source: the message definitions of Kafka's transaction coordinator.
//!
//! The key is the transactional ID, and the value is all of its metadata, so the latest record
//! alone restores an ID when the coordinator loads its log.

use std::sync::Arc;

use bytes::{BufMut, Bytes};
use tailwater_codec::kafka::LengthEncoding::{self, Compact, Fixed};
use tailwater_codec::kafka::{Reader, Write};
use tailwater_codec::{DecodeError, MalformedReason};
use tailwater_coordinator::{Record, RecordError, record_buffer};
use tailwater_record::NO_PRODUCER_ID;

use crate::metadata::{State, TransactionMetadata};
use crate::request::Partitions;

const KEY_VERSION: i16 = 0;
const VALUE_VERSION: i16 = 1;

/// The tags of the value's tagged fields.
const PREVIOUS_ID: u32 = 0;
const NEXT_ID: u32 = 1;
const CLIENT_VERSION: u32 = 2;
/// A tag of Tailwater's own, which Kafka skips: the owner's principal.
const OWNER: u32 = 10_000;

fn key(id: &str) -> Bytes {
    let mut buffer = record_buffer(KEY_VERSION);
    buffer.put_str(Fixed, id);
    buffer.into()
}

/// Builds the tombstone for a transactional ID.
pub(crate) fn tombstone(id: &str) -> Record {
    Record {
        key: key(id),
        value: None,
    }
}

/// Encodes the metadata of a transactional ID as a record.
pub(crate) fn record(id: &str, metadata: &TransactionMetadata) -> Record {
    let mut buffer = record_buffer(VALUE_VERSION);
    buffer.put_i64(metadata.producer_id);
    buffer.put_i16(metadata.epoch);
    buffer.put_i32(metadata.timeout_ms);
    buffer.put_i8(metadata.state.code());

    if metadata.state == State::Empty {
        buffer.put_null_array(Compact);
    } else {
        buffer.put_count(Compact, metadata.partitions.len());
        for (topic, partitions) in &metadata.partitions {
            buffer.put_str(Compact, topic);
            buffer.put_array(Compact, partitions.iter().copied(), Vec::put_i32);
            buffer.put_no_tags(Compact);
        }
    }

    buffer.put_i64(metadata.updated_ms);
    buffer.put_i64(metadata.started_ms);

    // Tagged fields are written only if they differ from their defaults.
    let previous = metadata.previous_id.to_be_bytes();
    let next = metadata.next_id.to_be_bytes();
    let version = metadata.version.to_be_bytes();
    let owner = metadata.owner.as_deref().map(encode_owner);
    let mut tags: Vec<(u32, &[u8])> = Vec::new();
    if metadata.previous_id != NO_PRODUCER_ID {
        tags.push((PREVIOUS_ID, &previous));
    }
    if metadata.next_id != NO_PRODUCER_ID {
        tags.push((NEXT_ID, &next));
    }
    if metadata.version != 0 {
        tags.push((CLIENT_VERSION, &version));
    }
    if let Some(owner) = &owner {
        tags.push((OWNER, owner));
    }
    buffer.put_tags(&tags);

    Record {
        key: key(id),
        value: Some(buffer.into()),
    }
}

/// Decodes the transactional ID from a key. Returns `None` for an unknown record type.
pub(crate) fn id_of(key: &[u8]) -> Result<Option<Arc<str>>, RecordError> {
    let mut reader = Reader::new(key);
    match reader.i16()? {
        KEY_VERSION => Ok(Some(reader.str(Fixed)?.into())),
        _ => Ok(None),
    }
}

/// Decodes a record's value.
pub(crate) fn decode(value: &[u8]) -> Result<TransactionMetadata, RecordError> {
    let mut reader = Reader::new(value);
    let version = reader.i16()?;
    if !(0..=VALUE_VERSION).contains(&version) {
        let key = KEY_VERSION;
        return Err(RecordError::Version { key, version });
    }

    let producer_id = reader.i64()?;
    let epoch = reader.i16()?;
    let timeout_ms = reader.i32()?;
    let state = State::from_code(reader.i8()?);
    let state = state.ok_or(reader.error(MalformedReason::Invalid("transaction state")))?;
    let mut metadata = TransactionMetadata {
        epoch,
        state,
        partitions: read_partitions(&mut reader, LengthEncoding::of(version >= 1))?,
        ..TransactionMetadata::new(producer_id, timeout_ms)
    };
    metadata.updated_ms = reader.i64()?;
    metadata.started_ms = reader.i64()?;

    if version >= 1 {
        // The closure returns whether it knows the tag.
        reader.tagged(|reader, tag| {
            match tag {
                PREVIOUS_ID => metadata.previous_id = reader.i64()?,
                NEXT_ID => metadata.next_id = reader.i64()?,
                CLIENT_VERSION => metadata.version = reader.i16()?,
                OWNER => metadata.owner = Some(reader.str(Compact)?.into()),
                _ => return Ok(false),
            }
            Ok(true)
        })?;
    }
    Ok(metadata)
}

fn encode_owner(principal: &str) -> Vec<u8> {
    let mut buffer = Vec::new();
    buffer.put_str(Compact, principal);
    buffer
}

fn read_partitions(
    reader: &mut Reader<'_>,
    lengths: LengthEncoding,
) -> Result<Partitions, DecodeError> {
    let mut partitions = Partitions::new();
    // A null array is treated as empty.
    for _ in 0..reader.nullable_count(lengths, 1, 0)?.unwrap_or(0) {
        let topic = reader.str(lengths)?.into();
        let indexes = reader.array(lengths, 4, Reader::i32)?;
        reader.skip_tagged(lengths)?;
        partitions.insert(topic, indexes.into_iter().collect());
    }
    Ok(partitions)
}

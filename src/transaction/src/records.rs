//! The records of `__transaction_state`, in Kafka's format. Value version 1 is written; versions 0 and 1 are read.
//!
//! Source: the message definitions of Kafka's transaction coordinator.

use std::sync::Arc;

use bytes::Bytes;
use tailwater_coordinator::{Reader, Record, RecordError, Writer};

use crate::metadata::{NONE, State, TransactionMetadata};
use crate::request::Partitions;

const KEY_VERSION: i16 = 0;
const VALUE_VERSION: i16 = 1;

/// The tags of the value's tagged fields.
const PREVIOUS_ID: u32 = 0;
const NEXT_ID: u32 = 1;
const CLIENT_VERSION: u32 = 2;

fn key(id: &str) -> Bytes {
    let mut writer = Writer::new(KEY_VERSION);
    writer.string(id);
    writer.finish()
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
    let mut w = Writer::new(VALUE_VERSION);
    w.i64(metadata.producer_id);
    w.i16(metadata.epoch);
    w.i32(metadata.timeout_ms);
    w.i8(metadata.state.code());
    if metadata.state == State::Empty {
        w.uvarint(0);
    } else {
        w.compact_count(metadata.partitions.len());
        for (topic, partitions) in &metadata.partitions {
            w.compact_string(topic);
            let partitions: Vec<i32> = partitions.iter().copied().collect();
            w.compact_i32s(&partitions);
            w.tags(&[]);
        }
    }
    w.i64(metadata.updated_ms);
    w.i64(metadata.started_ms);
    let (previous, next) = (metadata.previous_id, metadata.next_id);
    let (previous, next) = (previous.to_be_bytes(), next.to_be_bytes());
    let version = metadata.version.to_be_bytes();
    let mut tags: Vec<(u32, &[u8])> = Vec::new();
    if metadata.previous_id != i64::from(NONE) {
        tags.push((PREVIOUS_ID, &previous));
    }
    if metadata.next_id != i64::from(NONE) {
        tags.push((NEXT_ID, &next));
    }
    if metadata.version != 0 {
        tags.push((CLIENT_VERSION, &version));
    }
    w.tags(&tags);
    Record {
        key: key(id),
        value: Some(w.finish()),
    }
}

/// Decodes the transactional ID from a key. Returns `None` for an unknown record type.
pub(crate) fn id_of(key: &[u8]) -> Result<Option<Arc<str>>, RecordError> {
    let mut reader = Reader::new(key);
    match reader.i16()? {
        KEY_VERSION => reader.string().map(Some),
        _ => Ok(None),
    }
}

pub(crate) fn decode(value: &[u8]) -> Result<TransactionMetadata, RecordError> {
    let mut r = Reader::new(value);
    let version = r.i16()?;
    if !(0..=VALUE_VERSION).contains(&version) {
        let key = KEY_VERSION;
        return Err(RecordError::Version { key, version });
    }
    let (producer_id, epoch, timeout_ms) = (r.i64()?, r.i16()?, r.i32()?);
    let state = State::from_code(r.i8()?);
    let state = state.ok_or(RecordError::Malformed {
        what: "transaction state",
    })?;
    let mut metadata = TransactionMetadata {
        epoch,
        state,
        partitions: partitions(&mut r, version)?,
        ..TransactionMetadata::new(producer_id, timeout_ms)
    };
    (metadata.updated_ms, metadata.started_ms) = (r.i64()?, r.i64()?);
    if version >= 1 {
        r.tags(|tag, field| {
            match tag {
                PREVIOUS_ID => metadata.previous_id = field.i64()?,
                NEXT_ID => metadata.next_id = field.i64()?,
                CLIENT_VERSION => metadata.version = field.i16()?,
                _ => {}
            }
            Ok(())
        })?;
    }
    Ok(metadata)
}

fn partitions(r: &mut Reader<'_>, version: i16) -> Result<Partitions, RecordError> {
    let mut partitions = Partitions::new();
    let topics = match version {
        // A null array is treated as empty.
        0 => usize::try_from(r.i32()?).unwrap_or(0),
        _ => r.compact_count()?,
    };
    for _ in 0..topics {
        let (topic, of_topic) = match version {
            0 => {
                let (topic, count) = (r.string()?, r.count()?);
                (topic, r.elements(count, Reader::i32)?)
            }
            _ => (r.compact_string()?, r.compact_i32s()?),
        };
        if version >= 1 {
            r.tags(|_, _| Ok(()))?;
        }
        partitions.insert(topic, of_topic.into_iter().collect());
    }
    Ok(partitions)
}

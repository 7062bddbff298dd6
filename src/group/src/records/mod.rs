//! The records of `__consumer_offsets`, in Kafka's formats.
//!
//! Keys and classic group values use the non-flexible encoding, and consumer-protocol values the
//! flexible one. This module writes the versions that Kafka 4.3 writes and reads all versions that
//! it reads. Input is always validated, and decoded values never share memory with the record.
//!
//! Source: the message definitions of Kafka's group coordinator.

mod classic;
mod consumer;
mod key;
mod ownership;

pub(crate) use classic::{GroupValue, MemberValue, OffsetValue};
pub(crate) use consumer::{
    AssignedTopic, ClassicMetadata, ConsumerGroupValue, ConsumerMemberValue, CurrentValue,
    RegexValue, TargetEpochValue, TargetMemberValue,
};
pub(crate) use key::Key;
pub(crate) use ownership::OwnershipValue;

use tailwater_codec::DecodeError;
use tailwater_codec::kafka::Reader;
use tailwater_coordinator::RecordError;

/// Reads a value's version and rejects versions above `newest`. `key` is the key's version, for the
/// error.
fn version(reader: &mut Reader<'_>, key: i16, newest: i16) -> Result<i16, RecordError> {
    let version = reader.i16()?;
    if (0..=newest).contains(&version) {
        Ok(version)
    } else {
        Err(RecordError::Version { key, version })
    }
}

/// Reads tagged fields, decoding tag 0 with `read` if present and skipping all others.
fn first_tag<'a, T>(
    reader: &mut Reader<'a>,
    read: impl Fn(&mut Reader<'a>) -> Result<T, DecodeError>,
) -> Result<Option<T>, DecodeError> {
    let mut found = None;
    reader.tagged(|reader, tag| {
        if tag == 0 {
            found = Some(read(reader)?);
        }
        Ok(tag == 0)
    })?;
    Ok(found)
}

#[cfg(test)]
mod tests;

//! The records of `__consumer_offsets`, in Kafka's own formats.
//!
//! Keys are of the old, non-flexible form, values of classic groups too; those of the new protocol
//! are flexible. Written are the versions that Kafka 4.3 writes; read are all that it reads.
//! Bytes are always checked, and nothing that is read shares memory with the record.
//!
//! Source: the message definitions of Kafka's group coordinator.

mod classic;
mod consumer;
mod key;

pub(crate) use classic::{GroupValue, MemberValue, OffsetValue};
pub(crate) use consumer::{
    AssignedTopic, ClassicMetadata, ConsumerGroupValue, ConsumerMemberValue, CurrentValue,
    RegexValue, TargetEpochValue, TargetMemberValue,
};
pub(crate) use key::Key;

use tailwater_coordinator::{Reader, RecordError};

/// Reads a value's version and refuses one above `newest`.
fn version(reader: &mut Reader<'_>, key: i16, newest: i16) -> Result<i16, RecordError> {
    let version = reader.i16()?;
    if (0..=newest).contains(&version) {
        Ok(version)
    } else {
        Err(RecordError::Version { key, version })
    }
}

/// Reads tagged fields of which only tag 0 is known: what `read` makes of that one, if it is there.
fn first_tag<'a, T>(
    reader: &mut Reader<'a>,
    read: impl Fn(&mut Reader<'a>) -> Result<T, RecordError>,
) -> Result<Option<T>, RecordError> {
    let mut found = None;
    reader.tags(|tag, field| {
        if tag == 0 {
            found = Some(read(field)?);
        }
        Ok(())
    })?;
    Ok(found)
}

#[cfg(test)]
mod tests;

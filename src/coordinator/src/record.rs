//! What the record formats of both coordinators share. Keys and values use Kafka's encoding, and
//! start with a version.

use bytes::BufMut;
use tailwater_codec::DecodeError;
use thiserror::Error;

/// An error in decoding a coordinator record of a known type.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum RecordError {
    /// The key or value is truncated or has an invalid field.
    #[error(transparent)]
    Malformed(#[from] DecodeError),
    /// The value has an unsupported version.
    #[error("unsupported record value version {version} for key version {key}")]
    Version {
        /// The key's version, which identifies the record type.
        key: i16,
        /// The value's version.
        version: i16,
    },
}

/// Returns a buffer for a record's key or value, which starts with `version`.
pub fn record_buffer(version: i16) -> Vec<u8> {
    let mut buffer = Vec::with_capacity(64);
    buffer.put_i16(version);
    buffer
}

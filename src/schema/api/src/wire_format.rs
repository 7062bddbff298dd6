//! Confluent's wire format, in which a record's key or value names its schema.
//!
//! A zero byte and the schema id in four big-endian bytes come before the encoded data, the
//! *payload*. With schema 7, a value starts with `00 00 00 00 07`. A producer may put these five
//! bytes in a record header instead.

use std::sync::Arc;

use crate::{EncodeOptions, Schema, SchemaError};

const MAGIC: u8 = 0;

/// A schema with its id in a registry.
#[derive(Debug, Clone)]
pub struct RegisteredSchema {
    /// The id.
    pub id: i32,
    /// The schema.
    pub schema: Arc<Schema>,
}

impl RegisteredSchema {
    /// Converts JSON text to a record's key or value, which begins with the schema id.
    ///
    /// # Errors
    /// The text is not a value of this schema, or exceeds a limit.
    pub fn encode(&self, json: &str, options: &EncodeOptions) -> Result<Vec<u8>, SchemaError> {
        let payload = self.schema.encode(json, options)?;
        Ok(join_schema_id(self.id, &payload))
    }
}

/// Returns a key or value that has a schema id, followed by `payload`.
pub fn join_schema_id(id: i32, payload: &[u8]) -> Vec<u8> {
    [&[MAGIC][..], &id.to_be_bytes(), payload].concat()
}

/// Returns the subject of a topic's keys or values under Confluent's default, `TopicNameStrategy`.
pub fn subject_name(topic: &str, is_key: bool) -> String {
    format!("{topic}-{}", if is_key { "key" } else { "value" })
}

/// Returns the name of the record header that may hold the schema id of the key or the value.
pub fn schema_id_header(is_key: bool) -> &'static str {
    if is_key {
        "__key_schema_id"
    } else {
        "__value_schema_id"
    }
}

/// A key or value, separated from its schema id.
#[derive(Debug, PartialEq, Eq)]
pub struct SchemaPayload<B = Vec<u8>> {
    /// The schema id, which is positive.
    pub id: i32,
    /// The encoded data, without the magic byte and the id.
    pub payload: B,
}

/// Returns the schema id and the payload of a key or value, or `None` if it has no schema id.
/// `header` is the value of the record's [`schema_id_header`], if any.
///
/// A Protobuf payload starts with *message indexes*, which select a message type in the schema. If
/// the id is in a header, the indexes follow it there, and this function moves them to the front of
/// the payload.
pub fn split_schema_id(bytes: &[u8], header: Option<&[u8]>) -> Option<SchemaPayload> {
    if let Some(header) = header.and_then(split_id_prefix) {
        let message_indexes = header.payload;
        return Some(SchemaPayload {
            id: header.id,
            payload: [message_indexes, bytes].concat(),
        });
    }

    let prefixed = split_id_prefix(bytes)?;
    Some(SchemaPayload {
        id: prefixed.id,
        payload: prefixed.payload.to_vec(),
    })
}

/// Splits the magic byte and the schema id off the start of `bytes`.
fn split_id_prefix(bytes: &[u8]) -> Option<SchemaPayload<&[u8]>> {
    let (id, payload) = bytes.strip_prefix(&[MAGIC])?.split_first_chunk()?;
    let id = i32::from_be_bytes(*id);

    // Reject the id 0, which no registry assigns. Otherwise a small 64-bit big-endian number, which
    // starts with five zero bytes, would look like a value with a schema id.
    (id > 0).then_some(SchemaPayload { id, payload })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_the_id_from_the_header_or_else_the_prefix() {
        let split = |id, payload| Some(SchemaPayload { id, payload });
        let prefixed = [0, 0, 0, 1, 2, 9];
        assert_eq!(split_schema_id(&prefixed, None), split(258, vec![9]));
        let header = [0, 0, 0, 0, 7, 0];
        assert_eq!(split_schema_id(&[9], Some(&header)), split(7, vec![0, 9]));
        assert_eq!(split_schema_id(&prefixed[..4], None), None);
        assert_eq!(split_schema_id(&42_i64.to_be_bytes(), None), None);
        assert_eq!(split_schema_id(b"plain text", None), None);
    }
}

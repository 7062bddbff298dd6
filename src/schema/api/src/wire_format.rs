//! Confluent's wire format: a zero byte and the schema id in four big-endian bytes, before the
//! payload or in a header.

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
        Ok([&[MAGIC][..], &self.id.to_be_bytes(), &payload].concat())
    }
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

/// Returns the schema id and the payload of a key or value, given its [`schema_id_header`] if it
/// has one. In a header, Protobuf's message indexes follow the id, and are put before the payload.
pub fn split_schema_id(bytes: &[u8], header: Option<&[u8]>) -> Option<(i32, Vec<u8>)> {
    if let Some((id, message_indexes)) = header.and_then(split_id_prefix) {
        return Some((id, [message_indexes, bytes].concat()));
    }
    let (id, payload) = split_id_prefix(bytes)?;
    Some((id, payload.to_vec()))
}

/// Splits the magic byte and the schema id off the start of `bytes`.
fn split_id_prefix(bytes: &[u8]) -> Option<(i32, &[u8])> {
    let (id, rest) = bytes.strip_prefix(&[MAGIC])?.split_first_chunk()?;
    let id = i32::from_be_bytes(*id);

    // Reject 0, which no registry assigns. A small big-endian number would otherwise look like an
    // id.
    (id > 0).then_some((id, rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_the_id_from_the_header_or_else_the_prefix() {
        let prefixed = [0, 0, 0, 1, 2, 9];
        assert_eq!(split_schema_id(&prefixed, None), Some((258, vec![9])));
        let header = [0, 0, 0, 0, 7, 0];
        assert_eq!(split_schema_id(&[9], Some(&header)), Some((7, vec![0, 9])));
        assert_eq!(split_schema_id(&prefixed[..4], None), None);
        assert_eq!(split_schema_id(&42_i64.to_be_bytes(), None), None);
        assert_eq!(split_schema_id(b"plain text", None), None);
    }
}

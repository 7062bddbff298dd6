//! Tells a schema ID from binary data that only looks like one.
//!
//! In Confluent's wire format, a key or value starts with a zero byte and a schema ID of four
//! bytes. The Java `Long` 25264385 is `00 00 00 00 01 81 81 01`, which also reads as schema 1
//! followed by the Avro number -8257. The bytes cannot settle which reading is right, so
//! [`SchemaIdCheck`] asks the registry whether the topic uses that schema.

use std::collections::HashSet;

use crate::{RegistryClient, RegistryError};

/// The sizes in bytes of the fixed-size types that have room for a schema ID: a long or a double,
/// and a UUID.
const AMBIGUOUS_SIZES: [usize; 2] = [8, 16];

/// The number of negative responses that are remembered. At the limit, all are forgotten.
const UNCONFIRMED_MAX: usize = 4096;

/// A key or value that starts like a schema ID.
#[derive(Debug, Clone, Copy)]
pub struct SchemaIdPrefix<'a> {
    /// The topic's subject for this part of the record: `TOPIC-key` or `TOPIC-value`.
    pub subject: &'a str,
    /// The apparent schema ID.
    pub id: i32,
    /// Whether the bytes are a key.
    pub is_key: bool,
    /// The size of the whole key or value.
    pub size_bytes: usize,
}

/// The rule by which a reader decides to decode with a schema that the user has not named.
///
/// Keys are often binary, so a key's schema must be registered under the topic's subject. The same
/// holds for a value with the size of a number or a UUID. Any other value may use any schema, as
/// the values of a dead-letter topic do. An ID in a record header needs no check.
#[derive(Debug, Default)]
pub struct SchemaIdCheck {
    /// The pairs of subject and ID that the registry has not confirmed.
    unconfirmed: HashSet<(String, i32)>,
}

impl SchemaIdCheck {
    /// Returns whether to treat the prefix as a schema ID. Blocks while it asks the registry, which
    /// it does only when the result depends on the response.
    ///
    /// # Errors
    /// Fails if the registry is unreachable or rejects the credentials. A schema that does not
    /// exist, or that the user may not see, gives `false`.
    pub fn is_schema_id(
        &mut self,
        registry: &RegistryClient,
        prefix: SchemaIdPrefix<'_>,
    ) -> Result<bool, RegistryError> {
        if !prefix.is_key && !AMBIGUOUS_SIZES.contains(&prefix.size_bytes) {
            return Ok(true);
        }

        let entry = (prefix.subject.to_owned(), prefix.id);
        if self.unconfirmed.contains(&entry) {
            return Ok(false);
        }
        match registry.has_schema(prefix.subject, prefix.id) {
            Ok(true) => return Ok(true),
            Ok(false)
            | Err(RegistryError::Rejected {
                status: 403 | 404, ..
            }) => {}
            Err(error) => return Err(error),
        }

        if self.unconfirmed.len() >= UNCONFIRMED_MAX {
            self.unconfirmed.clear();
        }
        self.unconfirmed.insert(entry);
        Ok(false)
    }

    /// Returns the number of remembered negative responses, each of which has cost a request.
    pub fn unconfirmed_count(&self) -> usize {
        self.unconfirmed.len()
    }
}

//! Converts keys and values that were written with a schema to JSON, for SQL queries and the jobs
//! that process topics.
//!
//! In Confluent's wire format, a key or value begins with a zero byte and the ID of its schema, or
//! has that ID in a header. [`ValueDecoder`] gets the schema from the registry and decodes the
//! bytes with it. Bytes without a schema ID are returned unchanged.

use std::borrow::Cow;

use tailwater_client::Record;
use tailwater_schema::{
    RegisteredSchema, RegistryClient, RegistryError, SchemaPayload, schema_id_header,
    split_schema_id,
};
use tailwater_service::Caller;

use crate::SourceError;
use crate::schema_ids::{FORBIDDEN, SCHEMA_NOT_FOUND};

/// A key or value.
#[derive(Debug, Clone)]
pub struct DecodedValue<'a> {
    /// The schema with which it was written, if it has a schema ID.
    pub schema: Option<RegisteredSchema>,
    /// JSON text if there is a schema, and otherwise the unchanged bytes.
    pub bytes: Cow<'a, [u8]>,
}

/// A converter of Avro, Protobuf and JSON Schema records to JSON. It blocks while it requests a
/// schema.
#[derive(Debug, Clone)]
pub struct ValueDecoder {
    registry: Option<RegistryClient>,
    /// The last schema used, which saves a lookup in the client's shared cache for nearly every
    /// record.
    last: Option<RegisteredSchema>,
}

impl ValueDecoder {
    /// Creates a decoder. Without a registry, it returns all bytes unchanged.
    #[must_use]
    pub fn new(registry: Option<RegistryClient>) -> Self {
        Self {
            registry,
            last: None,
        }
    }

    /// Decodes the value. Returns `None` for a tombstone.
    ///
    /// # Errors
    /// [`SourceError::Undecodable`] if the record is at fault, and otherwise
    /// [`SourceError::Registry`].
    pub fn value<'a>(
        &mut self,
        record: &'a Record,
    ) -> Result<Option<DecodedValue<'a>>, SourceError> {
        record
            .value
            .as_deref()
            .map(|bytes| self.decode(record, bytes, false))
            .transpose()
    }

    /// Decodes the key. Returns `None` for a null key.
    ///
    /// # Errors
    /// Fails like [`ValueDecoder::value`]. A binary key can look as if it had a schema ID.
    pub fn key<'a>(&mut self, record: &'a Record) -> Result<Option<DecodedValue<'a>>, SourceError> {
        record
            .key
            .as_deref()
            .map(|bytes| self.decode(record, bytes, true))
            .transpose()
    }

    /// Decodes `bytes`, which are the record's key if `is_key`, and otherwise its value.
    fn decode<'a>(
        &mut self,
        record: &Record,
        bytes: &'a [u8],
        is_key: bool,
    ) -> Result<DecodedValue<'a>, SourceError> {
        // The schema ID is in a header, or else is a prefix of the bytes.
        let header = record
            .headers
            .iter()
            .rfind(|header| header.key == schema_id_header(is_key));
        let split = split_schema_id(bytes, header.and_then(|header| header.value.as_deref()));
        let unchanged = DecodedValue {
            schema: None,
            bytes: Cow::Borrowed(bytes),
        };
        let Some(registry) = &self.registry else {
            return Ok(unchanged);
        };
        let Some(SchemaPayload { id, payload }) = split else {
            return Ok(unchanged);
        };

        let classify = |error| match error {
            // Any producer can write the ID of a schema that does not exist, or that the reader may
            // not see.
            RegistryError::Rejected {
                error_code: FORBIDDEN | SCHEMA_NOT_FOUND,
                ..
            }
            | RegistryError::Schema(_) => {
                SourceError::Undecodable(format!("cannot decode with schema {id}: {error}"))
            }
            _ => SourceError::Registry(error),
        };

        let registered = match &self.last {
            Some(last) if last.id == id => last.clone(),
            _ => self
                .last
                .insert(registry.schema(id).map_err(classify)?)
                .clone(),
        };
        let json = registered
            .schema
            .decode_logical(&payload)
            .map_err(|error| classify(error.into()))?;
        Ok(DecodedValue {
            schema: Some(registered),
            bytes: Cow::Owned(json.into_bytes()),
        })
    }
}

/// Returns a registry client with the caller's credentials. Requests of the same login share its
/// cache.
#[must_use]
pub fn caller_registry(
    registry: Option<&RegistryClient>,
    caller: &Caller,
) -> Option<RegistryClient> {
    let registry = registry?;
    let shared = caller.state(|| registry.with_authorization(caller.authorization()));
    Some(RegistryClient::clone(&shared))
}

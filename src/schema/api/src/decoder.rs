//! Converts Kafka records that have a schema id to JSON, for readers such as `tailwater consume`,
//! the console and the search indexer.
//!
//! [`RecordDecoder::decode`] fetches the schema of the key and of the value from the registry. It
//! never fails: a key or value that cannot be decoded stays as it is, and the first error is kept
//! for the caller to report.

use std::borrow::Cow;

use tailwater_client::Record;

use crate::{RegistryClient, RegistryError, schema_id_header};

/// A converter that replaces a record's key and value with JSON if they have a schema id. It leaves
/// all other data unchanged, and blocks while it fetches a schema.
#[derive(Debug)]
pub struct RecordDecoder {
    /// `None` if there is no registry, or it cannot be used.
    registry: Option<RegistryClient>,
    first_error: Option<RegistryError>,
}

impl RecordDecoder {
    /// Creates a decoder. Without a registry, it changes no record.
    pub fn new(registry: Option<RegistryClient>) -> Self {
        Self {
            registry,
            first_error: None,
        }
    }

    /// Returns the reason for the first key or value that had a schema id and could not be decoded.
    pub fn first_error(&self) -> Option<&RegistryError> {
        self.first_error.as_ref()
    }

    /// Returns the record with its key and value as JSON text, as far as they can be decoded.
    pub fn decode<'a>(&mut self, record: &'a Record) -> Cow<'a, Record> {
        let mut decoded = Cow::Borrowed(record);
        if let Some(json) = self.decode_part(record, true) {
            decoded.to_mut().key = Some(json.into());
        }
        if let Some(json) = self.decode_part(record, false) {
            decoded.to_mut().value = Some(json.into());
        }
        decoded
    }

    /// Returns the record's key or value as JSON, or `None` if it has no schema id or cannot be
    /// decoded.
    fn decode_part(&mut self, record: &Record, is_key: bool) -> Option<String> {
        let registry = self.registry.as_ref()?;
        let bytes = if is_key { &record.key } else { &record.value };

        // The schema id is either a prefix of the bytes or in a header. The last such header
        // counts.
        let name = schema_id_header(is_key).as_bytes();
        let header = record.headers.iter().rfind(|header| header.key == name);
        let header = header.and_then(|header| header.value.as_deref());

        let error = match registry.decode(bytes.as_deref()?, header) {
            Ok(decoded) => return decoded.map(|decoded| decoded.json),
            Err(error) => error,
        };

        // Stop using a registry that is unreachable or rejects the credentials. Otherwise every
        // record could wait for a timeout.
        if let RegistryError::Unreachable(_) | RegistryError::Rejected { status: 401, .. } = error {
            self.registry = None;
        }
        self.first_error.get_or_insert(error);
        None
    }
}

//! Decodes the keys and values of records with the schema registry, so that search sees them as
//! JSON.
//!
//! The indexer uses a [`RecordDecoder`] before it indexes a record, and a search uses one to show
//! the records that it has found. Data without a schema ID passes unchanged.

use std::borrow::Cow;
use std::fmt::Write as _;

use tailwater_schema::{RegistryError, schema_id_header, subject_name};
use tailwater_source::{Record, RegistryClient, SourceError, ValueDecoder};

/// The schema registry's error code for a subject that does not exist.
const SUBJECT_NOT_FOUND: i32 = 40401;

/// A converter of one topic's keys and values to JSON, if they have a schema ID. It blocks while it
/// requests a schema.
pub(crate) struct RecordDecoder {
    registry: Option<RegistryClient>,
    key_subject: String,
    /// Created at the first key that may have a schema ID.
    keys: Option<ValueDecoder>,
    values: ValueDecoder,
}

impl RecordDecoder {
    pub(crate) fn new(topic: &str, registry: Option<RegistryClient>) -> Self {
        Self {
            key_subject: subject_name(topic, true),
            keys: None,
            values: ValueDecoder::new(registry.clone()),
            registry,
        }
    }

    pub(crate) fn value<'a>(
        &mut self,
        record: &'a Record,
    ) -> Result<Option<Cow<'a, [u8]>>, SourceError> {
        Ok(self.values.value(record)?.map(|value| value.bytes))
    }

    /// Decodes the key, but only if the registry has the subject `TOPIC-key`. Otherwise a
    /// big-endian integer, which also starts with a zero byte, would be mistaken for a schema ID.
    pub(crate) fn key<'a>(
        &mut self,
        record: &'a Record,
    ) -> Result<Option<Cow<'a, [u8]>>, SourceError> {
        let raw = record.key.as_deref().map(Cow::Borrowed);
        let has_header = record
            .headers
            .iter()
            .any(|header| header.key == schema_id_header(true));
        let may_have_id = raw
            .as_ref()
            .is_some_and(|key| has_header || key.starts_with(&[0]));
        if !may_have_id {
            return Ok(raw);
        }
        let Some(registry) = &self.registry else {
            return Ok(raw);
        };

        // Ask once whether the subject exists. A decoder without a registry leaves keys unchanged.
        let keys = match &mut self.keys {
            Some(keys) => keys,
            unset => unset.insert(match registry.versions(&self.key_subject) {
                Ok(_) => ValueDecoder::new(Some(registry.clone())),
                Err(RegistryError::Rejected {
                    error_code: SUBJECT_NOT_FOUND,
                    ..
                }) => ValueDecoder::new(None),
                Err(error) => return Err(SourceError::Registry(error)),
            }),
        };

        match keys.key(record) {
            Err(SourceError::Undecodable(_)) => Ok(raw),
            decoded => Ok(decoded?.map(|key| key.bytes)),
        }
    }
}

/// Returns text unchanged, and binary data as `\x` followed by hexadecimal digits.
pub(crate) fn display(bytes: &[u8]) -> Cow<'_, str> {
    let is_binary = bytes.iter().any(|byte| *byte < b'\t');
    if !is_binary && let Ok(text) = str::from_utf8(bytes) {
        return Cow::Borrowed(text);
    }

    let mut text = String::from("\\x");
    for byte in bytes {
        let _ = write!(text, "{byte:02x}");
    }
    Cow::Owned(text)
}

//! Converts keys or values between their bytes and the JSON that an expression sees.
//!
//! Bytes that have a schema ID are decoded with that schema. How a result is written depends on the
//! transform's [`OutputSchema`]:
//!
//! | | Unchanged | Changed |
//! |---|---|---|
//! | `None` | the original bytes | JSON or text |
//! | `Input` | the original bytes | the schema of the input, if it had one |
//! | `Latest` | the latest schema of the output's subject | the same |
//!
//! A result that does not fit its schema is rejected. Writing it as JSON instead would leave a
//! record in the topic at which every consumer's deserializer fails.
//!
//! A schema is never inferred. That would lose logical types and defaults, and would let one odd
//! record evolve a subject.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use tailwater_analytics_api::OutputSchema;
use tailwater_client::{Header, Record};
use tailwater_jobs::JobError;
use tailwater_jq::{Field, Val, to_bytes, to_json};
use tailwater_schema::{
    RegisteredSchema, RegistryClient, RegistryError, SchemaIdCheck, SchemaIdPrefix, SchemaPayload,
    join_schema_id, schema_id_header, split_schema_id, subject_name,
};
use tailwater_source::{SourceError, ValueDecoder};

use super::Edit;
use crate::error::Fault;

/// The start of a key or value that is enough to find its schema ID and its Protobuf message.
const PREFIX_BYTES: usize = 256;

/// The converter of the keys, or of the values, of one thread.
pub(super) struct Codec {
    is_key: bool,
    output_schema: OutputSchema,
    registry: Option<RegistryClient>,
    decoder: ValueDecoder,
    id_check: SchemaIdCheck,
    /// The IDs of the input schemas that have been registered, by output topic. Only schemas that
    /// the registry has accepted are added, so its limits bound them.
    registered: BTreeMap<String, BTreeSet<i32>>,
}

impl Codec {
    /// Creates the converter of `field`, which is the key or the value.
    pub(super) fn new(
        field: Field,
        output_schema: OutputSchema,
        registry: Option<&RegistryClient>,
    ) -> Self {
        Self {
            is_key: field == Field::Key,
            output_schema,
            registry: registry.cloned(),
            decoder: ValueDecoder::new(registry.cloned()),
            id_check: SchemaIdCheck::default(),
            registered: BTreeMap::new(),
        }
    }

    /// Returns a record's key or value as JSON if it has a schema, and otherwise unchanged.
    pub(super) fn decode(&mut self, topic: &str, record: &Record) -> Result<Option<Bytes>, Fault> {
        if self.is_key && self.is_false_schema_id(topic, record)? {
            return Ok(record.key.clone());
        }

        let decoded = if self.is_key {
            self.decoder.key(record)
        } else {
            self.decoder.value(record)
        };

        match decoded {
            Ok(Some(decoded)) if decoded.schema.is_some() => {
                Ok(Some(decoded.bytes.into_owned().into()))
            }
            Ok(_) => Ok(self.bytes_of(record).cloned()),
            // A binary key can look as if it had a schema ID.
            Err(SourceError::Undecodable(_)) if self.is_key => Ok(record.key.clone()),
            Err(SourceError::Undecodable(reason)) => Err(Fault::Record(reason)),
            Err(error) => Err(JobError::from(error).into()),
        }
    }

    /// Returns whether a key only starts like a schema ID, as a big-endian number can. A user who
    /// has asked for the input's schema has said that the keys have one.
    fn is_false_schema_id(&mut self, topic: &str, record: &Record) -> Result<bool, Fault> {
        if self.output_schema == OutputSchema::Input || self.id_header(&record.headers).is_some() {
            return Ok(false);
        }
        let Some(registry) = &self.registry else {
            return Ok(false);
        };
        let key = record.key.as_deref().unwrap_or_default();
        let Some(split) = split_schema_id(key, None) else {
            return Ok(false);
        };

        let prefix = SchemaIdPrefix {
            subject: &subject_name(topic, true),
            id: split.id,
            is_key: true,
            size_bytes: key.len(),
        };
        let is_schema_id = self.id_check.is_schema_id(registry, prefix);
        Ok(!is_schema_id.map_err(input_schema_fault)?)
    }

    /// Returns the key or value of a result for `topic`. The result's `headers` keep a schema ID
    /// exactly if the bytes of the `original` are kept.
    pub(super) fn encode(
        &mut self,
        edit: Edit<'_>,
        original: &Record,
        topic: &str,
        headers: &mut Vec<Header>,
    ) -> Result<Option<Bytes>, Fault> {
        let new = match edit {
            Edit::Kept(Some(value)) if self.output_schema == OutputSchema::Latest => value,
            Edit::Kept(_) => return self.keep(original, topic, headers),
            Edit::Changed(value) => value,
            Edit::Removed => &Val::Null,
        };

        headers.retain(|header| header.key != schema_id_header(self.is_key));
        if matches!(new, Val::Null) {
            return Ok(None);
        }

        match self.output_schema {
            OutputSchema::None => Ok(to_bytes(new)?),
            OutputSchema::Input => {
                let Some(SchemaPayload { id, payload }) = self.schema_of(original) else {
                    return Ok(to_bytes(new)?);
                };
                self.register(id, topic)?;
                let schema = self.registry().schema(id).map_err(input_schema_fault)?;
                let message = schema.schema.message_name(&payload);
                self.write(new, &schema, message.as_deref(), topic)
                    .map(Some)
            }
            OutputSchema::Latest => {
                let subject = subject_name(topic, self.is_key);
                let schema = self.registry().latest(&subject).map_err(|error| {
                    JobError::Unavailable(format!(
                        "cannot get the latest schema of subject {subject}: {error}"
                    ))
                })?;
                self.write(new, &schema, None, topic).map(Some)
            }
        }
    }

    /// Returns the original bytes, and restores their schema ID if the expression has removed its
    /// header.
    fn keep(
        &mut self,
        original: &Record,
        topic: &str,
        headers: &mut Vec<Header>,
    ) -> Result<Option<Bytes>, Fault> {
        if self.id_header(headers).is_none() {
            headers.extend(self.id_header(&original.headers).cloned());
        }
        if self.output_schema == OutputSchema::Input
            && let Some(schema) = self.schema_of(original)
        {
            self.register(schema.id, topic)?;
        }
        Ok(self.bytes_of(original).cloned())
    }

    /// Encodes a value in Confluent's wire format.
    fn write(
        &self,
        value: &Val,
        schema: &RegisteredSchema,
        message: Option<&str>,
        topic: &str,
    ) -> Result<Bytes, Fault> {
        let json = to_json(value);
        let encoded = schema
            .schema
            .encode_logical(&String::from_utf8_lossy(&json), message);

        let payload = encoded.map_err(|error| {
            let part = if self.is_key { "key" } else { "value" };
            let subject = subject_name(topic, self.is_key);
            Fault::Record(format!(
                "cannot write the {part} with schema {}: {error} (register a schema that fits \
                 under subject {subject}, and use --{part}-schema latest)",
                schema.id
            ))
        })?;
        Ok(join_schema_id(schema.id, &payload).into())
    }

    /// Registers an input's schema under the subject of an output topic, as a serializer would.
    /// Readers of that topic may have no access to the input's subject.
    fn register(&mut self, id: i32, topic: &str) -> Result<(), Fault> {
        let known = self.registered.get(topic);
        if known.is_some_and(|ids| ids.contains(&id)) {
            return Ok(());
        }

        // Load the parsed schema first, because the client remembers the IDs that do not exist.
        let registry = self.registry();
        registry.schema(id).map_err(input_schema_fault)?;
        let source = registry.source(id).map_err(input_schema_fault)?;

        // A rejection concerns all records with this schema, so the job waits until it is resolved.
        let subject = subject_name(topic, self.is_key);
        registry.register(&subject, &source).map_err(|error| {
            JobError::Unavailable(format!(
                "cannot register schema {id} under subject {subject}: {error}"
            ))
        })?;

        self.registered
            .entry(topic.to_owned())
            .or_default()
            .insert(id);
        Ok(())
    }

    fn registry(&self) -> &RegistryClient {
        let registry = self.registry.as_ref();
        registry.expect("a program with output schemas is loaded only with a registry")
    }

    fn bytes_of<'a>(&self, record: &'a Record) -> Option<&'a Bytes> {
        if self.is_key {
            record.key.as_ref()
        } else {
            record.value.as_ref()
        }
    }

    fn id_header<'a>(&self, headers: &'a [Header]) -> Option<&'a Header> {
        let name = schema_id_header(self.is_key);
        headers.iter().rfind(|header| header.key == name)
    }

    /// Returns the schema ID of a record's key or value, with the start of its payload.
    fn schema_of(&self, record: &Record) -> Option<SchemaPayload> {
        let bytes = self.bytes_of(record)?;
        let header = self.id_header(&record.headers);
        split_schema_id(
            &bytes[..bytes.len().min(PREFIX_BYTES)],
            header.and_then(|header| header.value.as_deref()),
        )
    }
}

/// Classifies a failure to get the schema that an input record names. Any producer can write the ID
/// of a schema that does not exist, or that the job's user may not see.
fn input_schema_fault(error: RegistryError) -> Fault {
    match error {
        RegistryError::Rejected {
            status: 403 | 404, ..
        }
        | RegistryError::Schema(_) => {
            Fault::Record(format!("cannot get the record's schema: {error}"))
        }
        _ => JobError::Unavailable(error.to_string()).into(),
    }
}

//! The translation of schema IDs, in Confluent's wire format, for records that go to a cluster with
//! another registry.
//!
//! A schema ID means something only in the registry that assigned it.
//! [`SchemaTranslator::translate`] looks up a record's schemas in the source registry, registers
//! them and their references in the target registry, and writes the target's IDs into the record.

use std::collections::BTreeMap;

use tailwater_schema::{
    DEPENDENCIES_MAX, RegistryClient, RegistryError, SchemaPayload, SchemaSource, UnionStyle,
    check_limit, schema_id_header, split_schema_id, subject_name,
};

use crate::{Record, SourceError};

/// The number of cached IDs at which all are forgotten.
const CACHED_IDS_MAX: usize = 4096;
/// Error codes of Confluent's registry API.
pub(crate) const FORBIDDEN: i32 = 40301;
pub(crate) const SCHEMA_NOT_FOUND: i32 = 40403;
/// The HTTP status with which a registry rejects an incompatible schema.
const CONFLICT: u16 = 409;
/// The position of the ID in a prefix or a header, after the magic byte.
const ID_BYTES: std::ops::Range<usize> = 1..5;

/// The target's version for each referenced subject and version of the source.
type CopiedVersions = BTreeMap<(String, i32), i32>;

/// A schema's ID and version in the target registry.
struct CopiedSchema {
    id: i32,
    version: i32,
}

/// A translator of one registry's IDs to another's, which registers the schemas there. It blocks
/// during requests.
#[derive(Debug)]
pub struct SchemaTranslator {
    source: RegistryClient,
    target: RegistryClient,
    /// The target's IDs, by its subject and the source's ID.
    ids: BTreeMap<(String, i32), i32>,
    reference_prefix: String,
}

/// Returns the position of the header with the schema ID, if the ID is not a prefix.
fn id_header(record: &Record, is_key: bool) -> Option<usize> {
    let index = record
        .headers
        .iter()
        .rposition(|header| header.key == schema_id_header(is_key))?;
    let value = record.headers[index].value.as_deref()?;
    split_schema_id(value, None)?;
    Some(index)
}

/// Returns the ID of the schema with which a record's key or value was written, or `None` if it has
/// no schema. Blocks.
///
/// Other bytes can look like an ID: the key 42, as eight bytes, begins like schema ID 0. An ID
/// therefore counts only if the registry has it. A key whose ID is a prefix must also match the
/// schema.
///
/// # Errors
/// [`SourceError::Undecodable`] if the schema is invalid or may not be read, and otherwise
/// [`SourceError::Registry`].
pub fn registered_schema_id(
    registry: &RegistryClient,
    record: &Record,
    is_key: bool,
) -> Result<Option<i32>, SourceError> {
    let header = id_header(record, is_key).and_then(|index| record.headers[index].value.as_deref());
    let bytes = if is_key { &record.key } else { &record.value };
    let Some(SchemaPayload { id, payload }) = bytes
        .as_deref()
        .and_then(|bytes| split_schema_id(bytes, header))
    else {
        return Ok(None);
    };

    match registry.schema(id) {
        Ok(found) if is_key && header.is_none() => {
            let matches_schema = found.schema.decode(&payload, UnionStyle::Plain).is_ok();
            Ok(matches_schema.then_some(id))
        }
        Ok(_) => Ok(Some(id)),
        Err(RegistryError::Rejected {
            error_code: SCHEMA_NOT_FOUND,
            ..
        }) => Ok(None),
        Err(
            error @ (RegistryError::Rejected {
                error_code: FORBIDDEN,
                ..
            }
            | RegistryError::Schema(_)),
        ) => Err(SourceError::Undecodable(format!(
            "cannot read schema {id}: {error}"
        ))),
        Err(error) => Err(SourceError::Registry(error)),
    }
}

impl SchemaTranslator {
    /// Creates a translator without connecting.
    #[must_use]
    pub fn new(source: RegistryClient, target: RegistryClient) -> Self {
        Self {
            source,
            target,
            ids: BTreeMap::new(),
            reference_prefix: String::new(),
        }
    }

    /// Puts `prefix` before the subjects of referenced schemas in the target.
    #[must_use]
    pub fn with_reference_prefix(mut self, prefix: String) -> Self {
        self.reference_prefix = prefix;
        self
    }

    /// Returns the record with the IDs that its schemas have in the target's subjects `TOPIC-key`
    /// and `TOPIC-value`.
    ///
    /// # Errors
    /// Fails like [`registered_schema_id`]. A schema that the target finds incompatible is also
    /// [`SourceError::Undecodable`].
    pub fn translate(&mut self, topic: &str, mut record: Record) -> Result<Record, SourceError> {
        for is_key in [true, false] {
            let Some(id) = registered_schema_id(&self.source, &record, is_key)? else {
                continue;
            };
            let translated = self
                .target_id(subject_name(topic, is_key), id)
                .map_err(|error| match error {
                    RegistryError::Rejected {
                        status: CONFLICT, ..
                    }
                    | RegistryError::Schema(_) => SourceError::Undecodable(format!(
                        "cannot copy schema {id} to the other registry: {error}"
                    )),
                    _ => SourceError::Registry(error),
                })?;

            // Overwrite the ID where the record has it.
            let holder = match id_header(&record, is_key) {
                Some(index) => &mut record.headers[index].value,
                None if is_key => &mut record.key,
                None => &mut record.value,
            };
            let mut bytes = holder.as_deref().expect("it has the ID").to_vec();
            bytes[ID_BYTES].copy_from_slice(&translated.to_be_bytes());
            *holder = Some(bytes.into());
        }
        Ok(record)
    }

    /// Returns the ID that the source's schema `id` has in the target's `subject`, copying the
    /// schema if necessary.
    fn target_id(&mut self, subject: String, id: i32) -> Result<i32, RegistryError> {
        let key = (subject, id);
        if let Some(known) = self.ids.get(&key) {
            return Ok(*known);
        }

        let (subject, _) = &key;
        let schema = self.source.source(id)?;
        let translated = self.copy(subject, schema, &mut CopiedVersions::new())?.id;

        if self.ids.len() >= CACHED_IDS_MAX {
            self.ids.clear();
        }
        self.ids.insert(key, translated);
        Ok(translated)
    }

    /// Registers a schema in the target unless it exists there, after the schemas that it
    /// references.
    fn copy(
        &self,
        subject: &str,
        mut schema: SchemaSource,
        copied: &mut CopiedVersions,
    ) -> Result<CopiedSchema, RegistryError> {
        // Copy the referenced schemas, and point the references at the copies.
        for reference in &mut schema.references {
            let key = (reference.subject.clone(), reference.version);
            reference.subject.insert_str(0, &self.reference_prefix);
            if !copied.contains_key(&key) {
                // Count the schema before copying it, with 0 as a placeholder for its version, so
                // that the limit also bounds the recursion.
                copied.insert(key.clone(), 0);
                check_limit(
                    "the number of referenced schemas",
                    copied.len(),
                    DEPENDENCIES_MAX,
                )?;
                let (source_subject, source_version) = &key;
                let referenced = self
                    .source
                    .version(source_subject, Some(*source_version))?
                    .source;
                let copy = self.copy(&reference.subject, referenced, copied)?;
                copied.insert(key.clone(), copy.version);
            }
            reference.version = copied[&key];
        }

        // Look the schema up again after registering it, to learn its version.
        let mut found = self.target.lookup(subject, &schema)?;
        if found.is_none() {
            self.target.register(subject, &schema)?;
            found = self.target.lookup(subject, &schema)?;
        }
        let found = found.ok_or_else(|| {
            RegistryError::InvalidResponse(format!("subject {subject} lacks the registered schema"))
        })?;
        Ok(CopiedSchema {
            id: found.id,
            version: found.version,
        })
    }
}

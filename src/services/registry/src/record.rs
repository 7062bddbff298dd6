//! The records of the `_schemas` topic, in Confluent's format.
//!
//! Keys and values are JSON, and the key's `keytype` says what the record is about. [`Change`] is
//! the decoded form. A version of a subject looks like this:
//!
//! ```text
//!   key:   {"keytype":"SCHEMA","subject":"orders-value","version":1,"magic":1}
//!   value: {"subject":"orders-value","version":1,"id":7,"schema":"...","deleted":false}
//! ```
//!
//! *Other registries*, such as Confluent's, may have written the topic before this one and may read
//! it later. A *context* is Confluent's namespace for subjects and ids; only the default context is
//! supported. [`GLOBAL`] stands for a key without a subject, which applies to the whole registry.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use serde_json::json;
use tailwater_schema::{Reference, SchemaSource, SchemaType};

use crate::model::{
    CONTRACT_FIELDS, Extra, Mode, ScopeConfig, StoredSchema, Version, is_blank, to_json,
};
use crate::subject::{GLOBAL, unqualified};

/// The key of the record that holds the highest id ever assigned.
///
/// It is a NOOP key, so other registries ignore the record. They also write NOOP records
/// themselves, without the space after the comma. The space keeps compaction from replacing this
/// record with theirs.
const MAX_ID_KEY: &str = r#"{"keytype":"NOOP", "magic":0}"#;

/// The decoded key and value of a record. A value of `None` is a tombstone, and the subject of a
/// configuration, mode or `ClearSubject` may be [`GLOBAL`].
#[derive(Debug, Clone)]
pub(crate) enum Change {
    /// Sets the version of a subject with this number.
    Schema(String, i32, Option<Version>),
    Config(String, Option<ScopeConfig>),
    Mode(String, Option<Mode>),
    /// Soft-deletes the subject's versions up to and including this number.
    DeleteSubject(String, Option<i32>),
    /// Removes the subject's soft-deleted versions. Only other registries write it.
    ClearSubject(String),
    /// The highest id ever assigned, which must outlive the permanent deletion of its schema.
    MaxId(i32),
}

/// The reason why a record is skipped.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RecordError {
    #[error("malformed JSON: {0}")]
    Json(#[from] serde_json::Error),
    #[error("the subject, version or id is missing or out of range")]
    InvalidField,
    #[error("unknown key type {0:.40}")]
    UnknownKeyType(String),
    #[error("contexts other than the default are not supported")]
    OtherContext,
    #[error("id {0} already belongs to a different schema")]
    DuplicateId(i32),
    #[error("the schema with id {0} is malformed or has an unknown type")]
    UnreadableSchema(i32),
}

/// A record's key. Compaction compares keys as bytes, so the fields must stay in Confluent's order.
#[derive(Serialize, Deserialize)]
struct Key<S> {
    keytype: S,
    subject: Option<S>,
    #[serde(skip_serializing_if = "Option::is_none")]
    version: Option<i32>,
    #[serde(default)]
    magic: u8,
}

/// The value of a SCHEMA record.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct SchemaValue {
    subject: Option<String>,
    version: Option<i32>,
    id: i32,
    #[serde(skip_serializing_if = "Option::is_none")]
    schema_type: Option<SchemaType>,
    #[serde(skip_serializing_if = "Option::is_none")]
    references: Option<Vec<Reference>>,
    #[serde(flatten)]
    extra: Extra,
    schema: String,
    #[serde(default)]
    deleted: bool,
}

#[derive(Deserialize)]
struct IdValue {
    id: i32,
}

#[derive(Deserialize)]
struct ModeValue {
    mode: Mode,
}

#[derive(Deserialize)]
struct DeleteSubjectValue {
    version: i32,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct MaxIdValue {
    max_id: i32,
}

impl SchemaValue {
    fn new(subject: &str, version: &Version) -> Self {
        let source = version.schema.source.clone();
        let mut extra = version.schema.contract.clone();
        extra.extend(version.extra.as_deref().cloned().unwrap_or_default());
        Self {
            subject: Some(subject.to_owned()),
            version: Some(version.number),
            id: version.id,
            schema_type: Some(source.schema_type)
                .filter(|schema_type| *schema_type != SchemaType::Avro),
            references: Some(source.references).filter(|all| !all.is_empty()),
            extra,
            schema: source.schema,
            deleted: version.is_deleted,
        }
    }

    fn into_version(mut self, number: i32) -> Version {
        // Separate the data contract (`metadata` and `ruleSet`), which is part of the schema's
        // identity, from the other extra members.
        let fields = CONTRACT_FIELDS.into_iter();
        let contract = fields.filter_map(|name| self.extra.remove_entry(name));
        let contract = contract.filter(|(_, value)| !is_blank(value)).collect();

        let source = SchemaSource {
            schema_type: self.schema_type.unwrap_or_default(),
            schema: self.schema,
            references: self.references.unwrap_or_default(),
        };
        Version {
            number,
            id: self.id,
            is_deleted: self.deleted,
            schema: StoredSchema::new(source, contract),
            extra: (!self.extra.is_empty()).then(|| Arc::new(self.extra)),
            // The owner is in a header, which `State::apply` adds.
            owner: Arc::default(),
        }
    }
}

fn parse<'a, T: Deserialize<'a>>(value: Option<&'a [u8]>) -> serde_json::Result<Option<T>> {
    value.map(serde_json::from_slice).transpose()
}

impl Change {
    /// Decodes a record without parsing its schema. Returns `None` for a record that has no effect.
    pub(crate) fn decode(key: &[u8], value: Option<&[u8]>) -> Result<Option<Self>, RecordError> {
        if key == MAX_ID_KEY.as_bytes() {
            return Ok(parse::<MaxIdValue>(value)?.map(|value| Self::MaxId(value.max_id)));
        }
        let key: Key<String> = serde_json::from_slice(key)?;
        // Skip the records of other contexts. Each context has ids of its own, which would collide
        // with those of the default context.
        let subject = unqualified(key.subject.as_deref().unwrap_or(GLOBAL));
        let subject = subject.ok_or(RecordError::OtherContext)?.to_owned();

        // An empty value counts as a tombstone.
        let value = value.filter(|value| !value.is_empty());
        Ok(Some(match key.keytype.as_str() {
            "SCHEMA" => {
                // If only the id can be read, report it, so that it is not assigned again.
                let unreadable = |error| match parse::<IdValue>(value) {
                    Ok(Some(partial)) => RecordError::UnreadableSchema(partial.id),
                    _ => RecordError::Json(error),
                };
                let value = parse::<SchemaValue>(value).map_err(unreadable)?;

                let number = key.version.unwrap_or(0);
                if subject == GLOBAL
                    || number < 1
                    || value.as_ref().is_some_and(|value| value.id < 0)
                {
                    return Err(RecordError::InvalidField);
                }
                Self::Schema(
                    subject,
                    number,
                    value.map(|value| value.into_version(number)),
                )
            }
            "CONFIG" => {
                let mut config = parse::<ScopeConfig>(value)?;
                if let Some(config) = &mut config {
                    config.extra.remove("subject");
                }
                Self::Config(subject, config)
            }
            "MODE" => Self::Mode(subject, parse::<ModeValue>(value)?.map(|value| value.mode)),
            "DELETE_SUBJECT" => {
                let value = parse::<DeleteSubjectValue>(value)?;
                Self::DeleteSubject(subject, value.map(|value| value.version))
            }
            "CLEAR_SUBJECT" if value.is_some() => Self::ClearSubject(subject),
            "CLEAR_SUBJECT" | "NOOP" => return Ok(None),
            _ => return Err(RecordError::UnknownKeyType(key.keytype)),
        }))
    }

    /// Encodes the record's key.
    pub(crate) fn key(&self) -> Vec<u8> {
        let (keytype, subject, version) = match self {
            Self::Schema(subject, number, _) => ("SCHEMA", subject, Some(*number)),
            Self::Config(subject, _) => ("CONFIG", subject, None),
            Self::Mode(subject, _) => ("MODE", subject, None),
            Self::DeleteSubject(subject, _) => ("DELETE_SUBJECT", subject, None),
            Self::ClearSubject(subject) => ("CLEAR_SUBJECT", subject, None),
            Self::MaxId(_) => return MAX_ID_KEY.into(),
        };

        // Only SCHEMA keys have a version, and only they have magic 1.
        to_json(&Key {
            keytype,
            subject: Some(subject.as_str()).filter(|subject| *subject != GLOBAL),
            version,
            magic: u8::from(version.is_some()),
        })
    }

    /// Encodes the record's value, or returns `None` for a tombstone.
    pub(crate) fn value(&self) -> Option<Vec<u8>> {
        Some(match self {
            Self::Schema(subject, _, version) => {
                to_json(&SchemaValue::new(subject, version.as_ref()?))
            }
            Self::Config(_, config) => to_json(config.as_ref()?),
            Self::Mode(_, mode) => to_json(&json!({"mode": (*mode)?})),
            Self::DeleteSubject(subject, version) => {
                to_json(&json!({"subject": subject, "version": (*version)?}))
            }
            Self::ClearSubject(subject) => to_json(&json!({"subject": subject})),
            Self::MaxId(id) => to_json(&json!({"maxId": id})),
        })
    }
}

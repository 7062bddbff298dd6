//! The values that the registry keeps in memory: schemas, the versions of subjects, configurations
//! and modes.
//!
//! They are decoded from the `_schemas` topic, which *another registry*, such as Confluent's, may
//! have written before this one. Members that this registry does not understand are therefore
//! preserved. A schema's *canonical* text is the form in which this registry would store it, and
//! its *normalized* text is the sorted form for `normalize=true`.

use std::sync::{Arc, OnceLock};

use ring::digest::{Context, SHA256};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use tailwater_schema::{CompatibilityLevel, SchemaSource};

/// The members of a JSON object that this registry preserves but does not interpret.
pub(crate) type Extra = Map<String, Value>;

/// The members of a version that form its *data contract*, Confluent's term for metadata and rules
/// attached to a schema. They are part of a schema's identity.
pub(crate) const CONTRACT_FIELDS: [&str; 2] = ["metadata", "ruleSet"];

/// Returns whether a value says nothing: null, false, an empty string or array, or an object that
/// has only such values.
pub(crate) fn is_blank(value: &Value) -> bool {
    match value {
        Value::Null | Value::Bool(false) => true,
        Value::Bool(true) | Value::Number(_) => false,
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(members) => members.values().all(is_blank),
    }
}

/// The SHA-256 digest of a sequence of byte strings.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Fingerprint(pub(crate) [u8; 32]);

impl Fingerprint {
    pub(crate) fn of<'a>(parts: impl IntoIterator<Item = &'a [u8]>) -> Self {
        let mut context = Context::new(&SHA256);
        for part in parts {
            // Prefix each part with its length, so that different splits have different digests.
            context.update(&(part.len() as u64).to_le_bytes());
            context.update(part);
        }
        let digest = context.finish();
        Self(digest.as_ref().try_into().expect("SHA-256 has 32 bytes"))
    }
}

/// An unparsed schema, shared by the versions that have its id.
#[derive(Debug)]
pub(crate) struct StoredSchema {
    pub(crate) source: SchemaSource,
    /// The non-empty [`CONTRACT_FIELDS`], which only another registry can have introduced.
    pub(crate) contract: Extra,
    /// The digest of the source and the contract.
    pub(crate) fingerprint: Fingerprint,
    /// The digest of this registry's canonical text, or `None` if the schema is invalid. It is
    /// computed on first use. The canonical text may differ from the stored text if another
    /// registry wrote the schema.
    pub(crate) canonical: OnceLock<Option<Fingerprint>>,
    /// The same for the normalized text.
    pub(crate) normalized: OnceLock<Option<Fingerprint>>,
}

impl StoredSchema {
    pub(crate) fn new(source: SchemaSource, contract: Extra) -> Arc<Self> {
        let attributes = (source.schema_type, &source.references, &contract);
        let fingerprint = Fingerprint::of([source.schema.as_bytes(), &to_json(&attributes)]);
        Arc::new(Self {
            source,
            contract,
            fingerprint,
            canonical: OnceLock::new(),
            normalized: OnceLock::new(),
        })
    }
}

/// Serializes a value whose maps have only string keys.
pub(crate) fn to_json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("maps have string keys")
}

/// One version of a subject.
#[derive(Debug, Clone)]
pub(crate) struct Version {
    pub(crate) number: i32,
    pub(crate) id: i32,
    pub(crate) is_deleted: bool,
    pub(crate) schema: Arc<StoredSchema>,
    /// The other members of the version's record, which another registry wrote.
    pub(crate) extra: Option<Arc<Extra>>,
    /// The principal that registered the version, or empty if another registry did.
    pub(crate) owner: Arc<str>,
}

/// A version in a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum VersionSelector {
    Latest,
    Number(i32),
}

impl From<i32> for VersionSelector {
    fn from(number: i32) -> Self {
        match number {
            // The REST API accepts -1 as a synonym for `latest`.
            -1 => Self::Latest,
            _ => Self::Number(number),
        }
    }
}

/// The configuration of a subject or of the registry, as stored and as returned by `GET /config`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ScopeConfig {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) compatibility_level: Option<CompatibilityLevel>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) normalize: Option<bool>,
    #[serde(flatten)]
    pub(crate) extra: Extra,
}

/// The kinds of write that a subject or the registry accepts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub(crate) enum Mode {
    #[default]
    ReadWrite,
    ReadOnly,
    /// As the global mode, this also applies to subjects that have a mode of their own.
    #[serde(rename = "READONLY_OVERRIDE")]
    ReadOnlyOverride,
    /// The caller chooses ids and versions, and compatibility is not checked.
    Import,
}

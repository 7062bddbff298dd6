//! The types and limits that the schema formats share.
//!
//! Each format is a crate whose schema type has the same methods: `parse`, `canonical`,
//! `normalized`, `incompatibilities`, `encode` and `decode`. `tailwater-schema` puts them behind
//! one type.
//!
//! Schemas and records are untrusted. A stack overflow cannot be caught, so every format limits
//! nesting before or while it recurses, and stays within the 2 MiB stack of a thread in an
//! unoptimized build.

mod json;
mod value_type;

use std::fmt;

pub use json::Json;
pub use value_type::{TypeExpansion, ValueType};

/// Maximum size of one schema's text.
pub const SCHEMA_BYTES_MAX: usize = 1 << 20;
/// Maximum number of schemas that one schema references, directly or indirectly.
pub const DEPENDENCIES_MAX: usize = 256;
/// Maximum total size of the texts that one schema references.
pub const DEPENDENCY_BYTES_MAX: usize = 8 << 20;
/// Maximum nesting of a schema's text, and of a record.
pub const DEPTH_MAX: usize = 100;
/// Maximum size of a record after conversion to or from JSON.
pub const RECORD_BYTES_MAX: usize = 16 << 20;
/// Maximum number of incompatibilities that are reported for a pair of schemas.
pub const INCOMPATIBILITIES_MAX: usize = 100;

/// A schema that another one references, directly or indirectly.
#[derive(Debug, Clone, Copy)]
pub struct Dependency<'a> {
    /// The name of the reference: an Avro type's full name, a Protobuf import path, or a JSON
    /// Schema URI.
    pub name: &'a str,
    /// The schema's text, or for Protobuf also a `FileDescriptorProto` in Base64.
    pub text: &'a str,
}

/// A reason why a reader's schema cannot read all that a writer's schema allows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Incompatibility {
    /// The rule's name in Confluent's registry, such as `READER_FIELD_MISSING_DEFAULT_VALUE`.
    pub kind: &'static str,
    /// The place in the schema, such as `/fields/2` or `#/properties/price`.
    pub path: String,
    /// A sentence that says what differs. It calls the two schemas "the reader" and "the writer".
    pub description: String,
}

impl fmt::Display for Incompatibility {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} at {}: {}", self.kind, self.path, self.description)
    }
}

/// A failure to parse or compare schemas, or to convert a record.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SchemaError {
    /// The schema is malformed, or names something that it does not define or reference.
    #[error("invalid schema: {0}")]
    InvalidSchema(String),
    /// The record is malformed, or is not a value of the schema.
    #[error("the record does not match the schema: {0}")]
    InvalidRecord(String),
    /// The input is too large, too deeply nested or too complex.
    #[error("{what} exceeds the limit of {limit}")]
    LimitExceeded {
        /// The limited quantity with its unit, such as "the schema's size in bytes".
        what: &'static str,
        /// Its maximum.
        limit: usize,
    },
}

/// Checks the sizes of a schema and its dependencies, before any of them is parsed.
///
/// # Errors
/// [`SchemaError::LimitExceeded`] above [`SCHEMA_BYTES_MAX`], [`DEPENDENCIES_MAX`] or
/// [`DEPENDENCY_BYTES_MAX`].
pub fn check_sizes(text: &str, dependencies: &[Dependency<'_>]) -> Result<(), SchemaError> {
    let dependency_bytes = dependencies
        .iter()
        .map(|dependency| dependency.text.len())
        .sum();
    check_limit("the schema's size in bytes", text.len(), SCHEMA_BYTES_MAX)?;
    check_limit(
        "the number of referenced schemas",
        dependencies.len(),
        DEPENDENCIES_MAX,
    )?;
    check_limit(
        "the size of the referenced schemas in bytes",
        dependency_bytes,
        DEPENDENCY_BYTES_MAX,
    )
}

/// Checks that `value` is at most `limit`.
///
/// # Errors
/// [`SchemaError::LimitExceeded`], which names `what`.
pub fn check_limit(what: &'static str, value: usize, limit: usize) -> Result<(), SchemaError> {
    if value <= limit {
        Ok(())
    } else {
        Err(SchemaError::LimitExceeded { what, limit })
    }
}

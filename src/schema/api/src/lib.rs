//! Avro, Protobuf and JSON schemas behind one type, Confluent's wire format, and a schema registry
//! client.
//!
//! [`Schema`] parses and compares schemas, and converts records to and from JSON, by calling the
//! crate of the schema's format. [`RegistryClient`] fetches and registers schemas over HTTP, and
//! [`SchemaIdCheck`] asks it whether bytes that start like a schema ID really have one.
//!
//! ```
//! use tailwater_schema::{CompatibilityLevel, Schema, SchemaType};
//!
//! let old = Schema::parse(SchemaType::Avro, r#""int""#, &[])?;
//! let new = Schema::parse(SchemaType::Avro, r#""long""#, &[])?;
//! assert!(CompatibilityLevel::Backward.check(&new, &old)?.is_empty());
//! assert_eq!(CompatibilityLevel::Forward.check(&new, &old)?.len(), 1);
//! # Ok::<(), tailwater_schema::SchemaError>(())
//! ```

mod cache;
mod client;
mod compatibility;
mod id_check;
pub mod rest;
mod schema;
mod wire_format;

pub use client::{Decoded, RegistryClient, RegistryError, SubjectVersion};
pub use compatibility::{CompatibilityLevel, UnknownCompatibilityLevel};
pub use id_check::{SchemaIdCheck, SchemaIdPrefix};
pub use rest::is_confidential;
pub use schema::{EncodeOptions, Reference, Schema, SchemaSource, SchemaType, UnknownSchemaType};
pub use tailwater_schema_avro::UnionStyle;
pub use tailwater_schema_format::{
    DEPENDENCIES_MAX, DEPENDENCY_BYTES_MAX, DEPTH_MAX, Dependency, INCOMPATIBILITIES_MAX,
    Incompatibility, Json, RECORD_BYTES_MAX, SCHEMA_BYTES_MAX, SchemaError, ValueType, check_limit,
};
pub use wire_format::{
    RegisteredSchema, SchemaPayload, join_schema_id, schema_id_header, split_schema_id,
    subject_name,
};

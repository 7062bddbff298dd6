//! Avro schemas: parsing, compatibility, and conversion of records to and from JSON.
//!
//! The reference is Apache Avro's Java library, as Confluent's registry uses it.
//! `tests/schemas/avro-oracle` compares the two on generated schemas.
//!
//! The `apache-avro` crate serves only as an independent codec in tests. Its parser rejects schemas
//! that a registry may already store, loses the order of properties that Java's text has, and
//! follows references without a depth limit. Its codec needs that parser's types.
//!
//! ```
//! use tailwater_schema_avro::{AvroSchema, UnionStyle};
//!
//! let old = AvroSchema::parse(r#"{"type": "array", "items": "int"}"#, &[])?;
//! let new = AvroSchema::parse(r#"{"type": "array", "items": ["null", "long"]}"#, &[])?;
//! assert!(new.incompatibilities(&old)?.is_empty());
//!
//! let payload = new.encode("[7, null]", UnionStyle::Plain)?;
//! assert_eq!(new.decode(&payload, UnionStyle::Tagged)?, r#"[{"long":7},null]"#);
//! # Ok::<(), tailwater_schema_format::SchemaError>(())
//! ```

mod compatibility;
mod decode;
mod defaults;
mod encode;
mod logical;
mod number_literals;
mod parse;
mod print;
mod record_error;
#[cfg(test)]
mod tests;
mod types;

use tailwater_schema_format::{
    Dependency, Incompatibility, Json, RECORD_BYTES_MAX, SchemaError, TypeExpansion, ValueType,
    check_limit, check_sizes,
};

use crate::parse::Parser;
use crate::print::MemberOrder;
use crate::types::{Kind, TypeId, TypeTable};

/// The JSON form of a union's value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UnionStyle {
    /// The bare value, `"a"`. Encoding picks the first branch that holds it best, and also accepts
    /// the tagged form.
    Plain,
    /// The Avro specification's JSON encoding, `{"string":"a"}`, in which only `null` is bare.
    Tagged,
}

/// A parsed Avro schema, with the types of the schemas that it references.
///
/// In JSON, `bytes` and `fixed` are strings with one character (U+0000 to U+00FF) per byte, a
/// logical type is its underlying type, and non-finite numbers are `"NaN"`, `"Infinity"` and
/// `"-Infinity"`.
#[derive(Debug)]
pub struct AvroSchema {
    types: TypeTable,
    root: TypeId,
    /// The first type that this schema defines. The types before it belong to dependencies.
    first_own: TypeId,
    canonical: String,
}

impl AvroSchema {
    /// Parses a schema. In `dependencies`, each schema must come after the schemas that it
    /// references.
    ///
    /// Defaults and logical types are not validated, because a registry may already store a schema
    /// in which they are invalid. An invalid default fails the encoding of a record that needs it.
    ///
    /// # Errors
    /// The schema or a dependency is invalid, or exceeds a limit.
    pub fn parse(text: &str, dependencies: &[Dependency<'_>]) -> Result<Self, SchemaError> {
        check_sizes(text, dependencies)?;

        // Parse the dependencies into the same type table, so that the schema can use their names.
        let mut parser = Parser::default();
        for Dependency { name, text } in dependencies {
            parser.parse(text).map_err(|error| match error {
                SchemaError::InvalidSchema(reason) => {
                    SchemaError::InvalidSchema(format!("in the reference {name}: {reason}"))
                }
                other => other,
            })?;
        }

        let first_own = parser.types.next_id();
        let root = parser.parse(text)?;
        let mut schema = Self {
            types: parser.types,
            root,
            first_own,
            canonical: String::new(),
        };
        schema.canonical = print::print(&schema, MemberOrder::Written)?;

        // Printing moves each definition to its type's first use. Check that this has not nested
        // the canonical text too deeply to be parsed again.
        if parser.has_forward_references {
            Json::parse(&schema.canonical).map_err(|error| {
                SchemaError::InvalidSchema(format!("with types defined at first use: {error}"))
            })?;
        }
        Ok(schema)
    }

    /// Checks that each field's default is a value of the field's type, as a registry does for a
    /// new schema.
    ///
    /// # Errors
    /// A default is invalid, or the check exceeds its work limit.
    pub fn check_defaults(&self) -> Result<(), SchemaError> {
        defaults::check(self)
    }

    /// Returns the text of Java's `Schema.toString()`, with the types of dependencies left as
    /// names.
    ///
    /// Unlike the Parsing Canonical Form, it keeps documentation, defaults, aliases and properties.
    pub fn canonical(&self) -> &str {
        &self.canonical
    }

    /// Returns the canonical text with aliases, properties, and the members of objects in
    /// properties and defaults sorted.
    pub fn normalized(&self) -> String {
        print::print(self, MemberOrder::Sorted)
            .expect("sorting changes neither the size nor the depth of the canonical text")
    }

    /// Returns the full name if the schema is a record.
    pub fn record_name(&self) -> Option<String> {
        let root = &self.types[self.root];
        matches!(root.kind, Kind::Record(_)).then(|| root.full_name().to_owned())
    }

    /// Returns why this schema cannot read data written with `writer`, by the rules of Java's
    /// `SchemaCompatibility`.
    ///
    /// Paths point into this schema, except that the index of a union's branch is the writer's. A
    /// problem in a named type is reported once, at the type's first use.
    ///
    /// # Errors
    /// The comparison exceeds a work limit.
    pub fn incompatibilities(&self, writer: &Self) -> Result<Vec<Incompatibility>, SchemaError> {
        compatibility::check(self, writer)
    }

    /// Converts JSON text to Avro's binary encoding. A missing field takes its default.
    ///
    /// A top-level `bytes` value has no length prefix, as in Confluent's serializers.
    ///
    /// # Errors
    /// The text is not a value of the schema, has a field that the schema lacks, or exceeds a
    /// limit.
    pub fn encode(&self, json: &str, unions: UnionStyle) -> Result<Vec<u8>, SchemaError> {
        check_record_size(json.len())?;
        encode::encode(self, json, unions, false)
    }

    /// Converts the JSON of [`AvroSchema::decode_logical`] back to Avro's binary encoding. A decimal
    /// is rounded to its scale, half away from zero.
    ///
    /// # Errors
    /// Fails like [`AvroSchema::encode`].
    pub fn encode_logical(&self, json: &str) -> Result<Vec<u8>, SchemaError> {
        check_record_size(json.len())?;
        encode::encode(self, json, UnionStyle::Plain, true)
    }

    /// Converts Avro's binary encoding to compact JSON text, with fields in the schema's order.
    ///
    /// # Errors
    /// The payload is not exactly one value of the schema, or exceeds a limit.
    pub fn decode(&self, payload: &[u8], unions: UnionStyle) -> Result<String, SchemaError> {
        check_record_size(payload.len())?;
        decode::decode(self, payload, unions, false)
    }

    /// Converts Avro's binary encoding to JSON that can be interpreted without the schema: decimals
    /// are numbers, dates and timestamps are ISO 8601 strings, other bytes are in Base64, and
    /// unions are plain.
    ///
    /// # Errors
    /// Fails like [`AvroSchema::decode`], and if a decimal needs more than 128 bits.
    pub fn decode_logical(&self, payload: &[u8]) -> Result<String, SchemaError> {
        check_record_size(payload.len())?;
        decode::decode(self, payload, UnionStyle::Plain, true)
    }

    /// Returns the type of the JSON from [`AvroSchema::decode_logical`].
    pub fn value_type(&self) -> ValueType {
        logical::value_type(&self.types, self.root, &mut TypeExpansion::default())
    }
}

fn check_record_size(bytes: usize) -> Result<(), SchemaError> {
    check_limit("the record's size in bytes", bytes, RECORD_BYTES_MAX)
}

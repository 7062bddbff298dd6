//! JSON Schema: parsing, compatibility, and validation of records.
//!
//! Drafts 4, 6, 7, 2019-09 and 2020-12 are supported, and a schema that names none of them is
//! draft 7. A `$ref` resolves within the schema or to a dependency, and is never fetched.
//! Compatibility follows Confluent's rules.
//!
//! The `jsonschema` crate checks each subschema against its meta-schema, and evaluates patterns,
//! formats and bounds. This crate follows references and applies subschemas itself, so that it can
//! limit the work and the recursion.
//!
//! ```
//! use tailwater_schema_json::JsonSchema;
//!
//! let old = JsonSchema::parse(r#"{"type": "object"}"#, &[])?;
//! let new = JsonSchema::parse(r#"{"type": "object", "properties": {"id": {"type": "integer"}}}"#, &[])?;
//! assert_eq!(new.incompatibilities(&old)?[0].kind, "PROPERTY_ADDED_TO_OPEN_CONTENT_MODEL");
//! assert_eq!(new.encode(r#"{ "id": 7 }"#)?, br#"{"id":7}"#);
//! # Ok::<(), tailwater_schema_format::SchemaError>(())
//! ```

mod budget;
mod compatibility;
mod graph;
mod loader;
mod pattern;
#[cfg(test)]
mod tests;
mod text;
mod uri;
mod validation;
mod value_type;

use serde::de::IgnoredAny;
use tailwater_schema_format::{
    Dependency, Incompatibility, Json, RECORD_BYTES_MAX, SchemaError, TypeExpansion, ValueType,
    check_limit, check_sizes,
};

use crate::graph::{Graph, ROOT};

const RECORD_SIZE: &str = "the record's size in bytes";

/// A parsed JSON Schema whose references are resolved.
#[derive(Debug)]
pub struct JsonSchema {
    canonical: String,
    graph: Graph,
}

impl JsonSchema {
    /// Parses a schema. A `$ref` finds a dependency by its name, by its name relative to the
    /// schema's `$id`, or by the dependency's own `$id`.
    ///
    /// # Errors
    /// [`SchemaError::InvalidSchema`] if a text is not a schema, a `$ref` has no target, or
    /// references form a cycle that never descends into the record. [`SchemaError::LimitExceeded`]
    /// if it is too large or too complex.
    pub fn parse(text: &str, dependencies: &[Dependency<'_>]) -> Result<Self, SchemaError> {
        check_sizes(text, dependencies)?;
        let json = parse_document(text, "the schema")?;
        let canonical = json.to_string();
        // Check the size again, because printing can lengthen a number: `1e9` becomes
        // `1000000000.0`. The canonical text is stored, and must be accepted when it is parsed
        // later.
        check_sizes(&canonical, &[])?;

        // The schema itself is the first document, and has no name.
        let mut documents = vec![("", text::to_value(json))];
        for dependency in dependencies {
            let label = format!("the reference {}", text::quote(dependency.name));
            let json = parse_document(dependency.text, &label)?;
            documents.push((dependency.name, text::to_value(json)));
        }
        let graph = loader::load(&documents)?;
        Ok(Self { canonical, graph })
    }

    /// Returns the schema as compact JSON, with members in their author's order.
    pub fn canonical(&self) -> &str {
        &self.canonical
    }

    /// Returns the canonical text with the members of every object sorted by name.
    pub fn normalized(&self) -> String {
        let json = Json::parse(&self.canonical).expect("the canonical text is JSON");
        let mut value = text::to_value(json);
        value.sort_all_objects();
        value.to_string()
    }

    /// Returns an estimate of the bytes that the subschemas and their compiled patterns take.
    pub fn memory_bytes(&self) -> usize {
        size_of_val(&self.graph.nodes[..]) + self.graph.pattern_bytes
    }

    /// Returns the schema's `title`.
    pub fn record_name(&self) -> Option<String> {
        let title = self.graph.nodes[ROOT].keywords.get("title")?;
        title.as_str().map(str::to_owned)
    }

    /// Returns the reasons why this schema, as the reader, does not accept all records of `writer`.
    ///
    /// # Errors
    /// [`SchemaError::LimitExceeded`] if the comparison takes too many steps or recurses too
    /// deeply.
    pub fn incompatibilities(&self, writer: &Self) -> Result<Vec<Incompatibility>, SchemaError> {
        // An unchanged schema is compatible even if it is too complex to compare.
        if self.canonical == writer.canonical && self.graph.has_same_nodes(&writer.graph) {
            return Ok(Vec::new());
        }
        compatibility::compare(&writer.graph, &self.graph)
    }

    /// Validates a record and removes its insignificant whitespace. Numbers and member order are
    /// unchanged.
    ///
    /// # Errors
    /// [`SchemaError::InvalidRecord`], with the path of the first invalid value, or
    /// [`SchemaError::LimitExceeded`].
    pub fn encode(&self, json: &str) -> Result<Vec<u8>, SchemaError> {
        check_limit(RECORD_SIZE, json.len(), RECORD_BYTES_MAX)?;
        let compact = text::compact(json, "the record's nesting depth")?;
        let record = text::to_value(Json::parse(json).map_err(malformed_record)?);

        // Reject duplicate members, which parsing has merged. In `{"a":"x","a":1}` only the last
        // value would be validated, but a consumer may read the first.
        if text::count_members(&record) != compact.members {
            let message = "an object has two members with the same name";
            return Err(SchemaError::InvalidRecord(message.to_owned()));
        }

        validation::validate(&self.graph, &record, compact.text.len())?;
        Ok(compact.text.into_bytes())
    }

    /// Returns a payload as compact JSON. Like Confluent's deserializer by default, it does not
    /// validate the record.
    ///
    /// # Errors
    /// [`SchemaError::InvalidRecord`] if the payload is not JSON, or
    /// [`SchemaError::LimitExceeded`].
    pub fn decode(&self, payload: &[u8]) -> Result<String, SchemaError> {
        check_limit(RECORD_SIZE, payload.len(), RECORD_BYTES_MAX)?;
        let json = str::from_utf8(payload).map_err(malformed_record)?;
        let compact = text::compact(json, "the record's nesting depth")?;
        serde_json::from_str::<IgnoredAny>(json).map_err(malformed_record)?;
        Ok(compact.text)
    }

    /// Returns the type of valid records, with properties sorted by name.
    pub fn value_type(&self) -> ValueType {
        value_type::value_type(&self.graph, ROOT, &mut TypeExpansion::default())
    }
}

fn parse_document(text: &str, label: &str) -> Result<Json, SchemaError> {
    // This call only enforces the nesting limit.
    text::compact(text, "the schema's nesting depth")?;
    Json::parse(text)
        .map_err(|error| SchemaError::InvalidSchema(format!("{label} is not JSON: {error}")))
}

fn malformed_record(error: impl std::fmt::Display) -> SchemaError {
    SchemaError::InvalidRecord(format!("it is not JSON: {error}"))
}

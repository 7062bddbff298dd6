//! Protobuf schemas: parsing, compatibility, and conversion of records to and from JSON.
//!
//! Java clients register `.proto` text, and other clients a `FileDescriptorProto` in Base64. Both
//! are compiled and then printed by one printer, so the two forms of a schema have the same
//! *canonical text*, which is the text that a registry stores.
//!
//! A record's payload starts with *message indexes*, Confluent's path to the record's message type
//! in the file. A single zero byte selects the first message.
//!
//! `protox` parses the text, and `prost-reflect` resolves types and converts records. This crate
//! limits the size and the nesting first, because a stack overflow cannot be caught. The
//! compatibility rules are implemented here, because no library has Confluent's.
//!
//! ```
//! use tailwater_schema_protobuf::ProtobufSchema;
//!
//! let schema = ProtobufSchema::parse(r#"syntax = "proto3"; message Order { int32 id = 1; }"#, &[])?;
//! assert_eq!(ProtobufSchema::parse(&schema.serialized(), &[])?.canonical(), schema.canonical());
//!
//! let payload = schema.encode(r#"{"id": 7}"#, None)?;
//! assert_eq!(payload, [0, 8, 7]);
//! assert_eq!(schema.decode(&payload)?, r#"{"id":7}"#);
//! # Ok::<(), tailwater_schema_format::SchemaError>(())
//! ```

mod builtin;
mod compatibility;
mod compiler;
mod literal;
mod node;
mod prepare;
mod printer;
mod record;
mod scanner;
#[cfg(test)]
mod tests;
mod undeclared;
mod value_type;

use std::fmt::{self, Display};
use std::panic::{AssertUnwindSafe, catch_unwind};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use prost_reflect::{FileDescriptor, Kind};
use tailwater_schema_format::{
    Dependency, Incompatibility, SchemaError, TypeExpansion, ValueType, check_sizes,
};

use crate::compiler::Compiler;
use crate::printer::Order;
use crate::record::FieldNames;

/// Maximum length of an error message, which may quote its input.
const ERROR_CHARS_MAX: usize = 500;

/// A compiled `.proto` file with its imports.
pub struct ProtobufSchema {
    file: FileDescriptor,
    /// The encoded `FileDescriptorProto` of `canonical`.
    descriptor: Vec<u8>,
    /// The same descriptor without the custom options that no file declares. A client's descriptor
    /// pool would reject such options.
    serialized: Vec<u8>,
    canonical: String,
}

impl ProtobufSchema {
    /// Parses `.proto` text or a `FileDescriptorProto` in Base64.
    ///
    /// `dependencies` is the transitive closure of the imports in either form, each after those it
    /// imports. The well-known types, `google/type/*`, `confluent/meta.proto` and
    /// `confluent/type/decimal.proto` are built in. Options that none of these files declares are
    /// kept in text, and dropped from a descriptor, which lacks their names.
    ///
    /// # Errors
    /// The schema is malformed, uses editions, imports a file that is not given, or exceeds a
    /// limit.
    pub fn parse(text: &str, dependencies: &[Dependency<'_>]) -> Result<Self, SchemaError> {
        check_sizes(text, dependencies)?;
        // Catch panics: prost-reflect trusts a file that redefines the types of descriptor.proto,
        // and may panic on it.
        let compile = || {
            let mut compiler = Compiler::default();
            for dependency in dependencies {
                compiler.add_dependency(dependency)?;
            }
            compiler.compile_schema(text)
        };
        catch_unwind(AssertUnwindSafe(compile))
            .unwrap_or_else(|_| Err(invalid_schema("its definitions are inconsistent")))
    }

    /// Returns the `.proto` text that identifies the schema: without comments, and with fully
    /// qualified type names.
    pub fn canonical(&self) -> &str {
        &self.canonical
    }

    /// Returns the canonical text with imports, fields, enum values and ranges sorted. Options are
    /// sorted in both.
    ///
    /// Messages keep their order, and so do map fields and groups among themselves, because records
    /// address messages by index. An enum's first value stays first, because it is the default.
    pub fn normalized(&self) -> String {
        compiler::decode_descriptor(self.file.parent_pool(), &self.descriptor)
            .and_then(|file| printer::print(&file, Order::Sorted))
            .expect("the descriptor was printed before, and sorting does not lengthen the text")
    }

    /// Returns the `FileDescriptorProto` in Base64. Its file name is `default`, as in Confluent's
    /// registry.
    pub fn serialized(&self) -> String {
        BASE64_STANDARD.encode(&self.serialized)
    }

    /// Returns the full name of the first message.
    pub fn record_name(&self) -> Option<String> {
        let first = self.file.messages().next()?;
        Some(first.full_name().to_owned())
    }

    /// Returns the reasons why this schema cannot read data of `writer`, by Confluent's rules.
    ///
    /// # Errors
    /// The comparison exceeds its work limit.
    pub fn incompatibilities(&self, writer: &Self) -> Result<Vec<Incompatibility>, SchemaError> {
        compatibility::compare(&self.file, &writer.file)
    }

    /// Converts Protobuf's JSON mapping to message indexes followed by the binary message.
    ///
    /// `message` is a name with or without the package; the default is the first message. Fields
    /// may have their `.proto` names or their JSON names.
    ///
    /// # Errors
    /// There is no such message, the JSON is not a value of it, or it exceeds a limit.
    pub fn encode(&self, json: &str, message: Option<&str>) -> Result<Vec<u8>, SchemaError> {
        record::encode(&self.file, json, message)
    }

    /// Converts message indexes followed by a binary message to compact JSON with the `.proto`
    /// field names.
    ///
    /// Fields that do not track presence are included even if they have their default values.
    ///
    /// # Errors
    /// The payload is malformed or exceeds a limit.
    pub fn decode(&self, payload: &[u8]) -> Result<String, SchemaError> {
        record::decode(&self.file, payload, FieldNames::Proto)
    }

    /// Converts a payload like [`ProtobufSchema::decode`], but with the fields' JSON names, such as
    /// `orderId`.
    ///
    /// # Errors
    /// The payload is malformed or exceeds a limit.
    pub fn decode_with_json_names(&self, payload: &[u8]) -> Result<String, SchemaError> {
        record::decode(&self.file, payload, FieldNames::Json)
    }

    /// Returns the full name of the message that a payload's indexes select, if they are valid.
    pub fn message_name(&self, mut payload: &[u8]) -> Option<String> {
        let message = record::read_indexes(&self.file, &mut payload).ok()?;
        Some(message.full_name().to_owned())
    }

    /// Returns the type of the message that a payload's indexes select, or without a payload of the
    /// first message.
    pub fn value_type(&self, payload: Option<&[u8]>) -> ValueType {
        match record::read_indexes(&self.file, &mut payload.unwrap_or(&[0])) {
            Ok(message) => {
                value_type::value_type(&Kind::Message(message), &mut TypeExpansion::default())
            }
            Err(_) => ValueType::Any,
        }
    }
}

impl fmt::Debug for ProtobufSchema {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("ProtobufSchema")
            .field(&self.canonical)
            .finish()
    }
}

fn invalid_schema(reason: impl Display) -> SchemaError {
    SchemaError::InvalidSchema(truncate(reason))
}

fn invalid_record(reason: impl Display) -> SchemaError {
    SchemaError::InvalidRecord(truncate(reason))
}

fn truncate(reason: impl Display) -> String {
    reason.to_string().chars().take(ERROR_CHARS_MAX).collect()
}

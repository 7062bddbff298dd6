//! Reads the messages of a Protobuf descriptor by field name, for the printer and the compiler.
//!
//! They use reflection because prost's generated structs drop custom options. The accessors of
//! [`Node`] never fail: a field that is unset or of another type reads as empty, zero or false.

use std::borrow::Cow;

use prost_reflect::{DynamicMessage, Value};

/// A message of `descriptor.proto`, such as a `FieldDescriptorProto`. Its contents are untrusted.
#[derive(Clone, Copy)]
pub(crate) struct Node<'a>(pub(crate) &'a DynamicMessage);

impl<'a> Node<'a> {
    /// Returns a field's value if it is set.
    pub(crate) fn get(self, field: &str) -> Option<&'a Value> {
        match self.0.get_field_by_name(field)? {
            Cow::Borrowed(value) if self.0.has_field_by_name(field) => Some(value),
            _ => None,
        }
    }

    pub(crate) fn string(self, field: &str) -> &'a str {
        self.get(field).and_then(Value::as_str).unwrap_or_default()
    }

    pub(crate) fn name(self) -> &'a str {
        self.string("name")
    }

    /// Returns an integer or an enum's number, or 0.
    pub(crate) fn int(self, field: &str) -> i32 {
        let value = self
            .get(field)
            .and_then(|value| value.as_i32().or(value.as_enum_number()));
        value.unwrap_or_default()
    }

    pub(crate) fn flag(self, field: &str) -> bool {
        self.get(field).and_then(Value::as_bool).unwrap_or_default()
    }

    pub(crate) fn options(self) -> Option<Self> {
        self.get("options").and_then(Value::as_message).map(Node)
    }

    pub(crate) fn list(self, field: &str) -> &'a [Value] {
        self.get(field).and_then(Value::as_list).unwrap_or_default()
    }

    /// Iterates over the messages in a repeated field.
    pub(crate) fn nodes(self, field: &'static str) -> impl Iterator<Item = Self> {
        self.list(field)
            .iter()
            .filter_map(Value::as_message)
            .map(Node)
    }

    pub(crate) fn strings(self, field: &'static str) -> impl Iterator<Item = &'a str> {
        self.list(field).iter().filter_map(Value::as_str)
    }
}

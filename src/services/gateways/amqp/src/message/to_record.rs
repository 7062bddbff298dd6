//! The conversion of a received AMQP message to a Kafka record.
//!
//! [`to_record`] validates one section of the message after another. The body becomes the record's
//! value, the `x-opt-key` annotation or the subject becomes its key, and the other fields become
//! headers. A field that does not have its usual AMQP type also gets a *type header*, such as
//! `amqp.type.count=int`, so that a receiver gets the same type back.

use std::collections::BTreeSet;

use bytes::Bytes;
use tailwater_client::{Header, Record};

use super::property::{TypedBytes, to_header};
use super::{
    ANNOTATIONS, BODY_TYPE, FOOTER, Field, KEY, PRIORITY, PROPERTIES, PROPERTY_PREFIX, SUBJECT,
    Section, TTL, TYPE_PREFIX, check_annotations, put_client_annotations,
};
use crate::codec::value::{BINARY, MAP, NULL, STRING, Value, put_compound};
use crate::error::{Failure, Result};

const APPLICATION_PROPERTIES_MAX: usize = 1024;

/// The part of a message that becomes the record's value.
struct Body<'a> {
    /// The value of the `amqp.body-type` header. A single data section needs no such header.
    type_name: Option<&'static str>,
    bytes: &'a [u8],
}

impl<'a> Body<'a> {
    fn typed(type_name: &'static str, bytes: &'a [u8]) -> Self {
        Self {
            type_name: Some(type_name),
            bytes,
        }
    }
}

/// A message that has been converted to a record.
pub(crate) struct Converted<'a> {
    pub(crate) record: Record,
    /// The address in the message's property `to`.
    pub(crate) to: Option<&'a str>,
}

/// Converts a message. The record is a copy, and does not keep the message's buffer alive.
pub(crate) fn to_record(mut message: &[u8]) -> Result<Converted<'_>> {
    let mut record = Record::default();
    let mut to = None;
    let mut previous = None;
    let mut body_start = None;
    let mut body = None;

    while !message.is_empty() {
        let start = message;
        let (section, content) = Section::read(&mut message, &mut previous)?;
        match section {
            Section::Header => {
                let [_, priority, ttl] = content.fields()?;
                add_field(&mut record, PRIORITY, priority)?;
                add_field(&mut record, TTL, ttl)?;
            }
            // Delivery annotations are meant only for the next hop, so they are not stored.
            Section::DeliveryAnnotations => {}
            Section::Annotations => add_annotations(&mut record, content)?,
            Section::Properties => to = add_properties(&mut record, content)?,
            Section::ApplicationProperties => add_application_properties(&mut record, content)?,
            Section::Footer => {
                check_annotations(content)?;
                add(
                    &mut record,
                    FOOTER,
                    Some(Bytes::copy_from_slice(content.encoded)),
                );
            }
            Section::Data | Section::Sequence | Section::Value => {
                let start = *body_start.get_or_insert(start);
                body = match (section, content.kind()) {
                    (Section::Data, _) if body.is_none() => Some(Body {
                        type_name: None,
                        bytes: content.data,
                    }),
                    (Section::Value, NULL) => None,
                    (Section::Value, STRING) => Some(Body::typed("string", content.data)),
                    (Section::Value, BINARY) => Some(Body::typed("binary", content.data)),
                    // Any other body is stored as it was encoded, from its first section to here.
                    _ => Some(Body::typed(
                        "sections",
                        &start[..start.len() - message.len()],
                    )),
                };
            }
        }
    }

    if let Some(body) = body {
        record.value = Some(Bytes::copy_from_slice(body.bytes));
        if let Some(type_name) = body.type_name {
            add(&mut record, BODY_TYPE, Some(type_name.into()));
        }
    }
    Ok(Converted { record, to })
}

fn add(record: &mut Record, name: impl Into<Bytes>, value: Option<Bytes>) {
    record.headers.push(Header {
        key: name.into(),
        value,
    });
}

/// Adds a header, and a type header unless the value has `usual_type`. Returns the value's type.
fn add_typed(record: &mut Record, name: &str, value: Value<'_>, usual_type: &str) -> &'static str {
    let TypedBytes { type_name, bytes } = to_header(value);
    add(record, name.to_owned(), Some(bytes));
    if type_name != usual_type {
        add(
            record,
            format!("{TYPE_PREFIX}{name}"),
            Some(type_name.into()),
        );
    }
    type_name
}

/// Adds the header for a field that is not null, and checks the field's type.
fn add_field(record: &mut Record, Field { name, types }: Field, value: Value<'_>) -> Result<()> {
    let Some(value) = value.non_null() else {
        return Ok(());
    };
    let found = add_typed(record, name, value, types[0]);
    if !types.contains(&found) {
        return Err(Failure::malformed(format!(
            "{name} cannot have the type {found}"
        )));
    }
    Ok(())
}

/// Takes the record's key from the annotations, and stores the client's own annotations in a
/// header.
fn add_annotations(record: &mut Record, map: Value<'_>) -> Result<()> {
    check_annotations(map)?;

    let key_entry = map
        .entries()?
        .flatten()
        .find(|(name, _)| name.data == KEY.as_bytes());
    if let Some((_, key)) = key_entry {
        if !matches!(key.kind(), BINARY | STRING) {
            return Err(Failure::invalid(format!(
                "{KEY} must be binary or a string"
            )));
        }
        record.key = Some(Bytes::copy_from_slice(key.data));
    }

    let mut kept = Vec::new();
    let mut count = 0;
    put_compound(&mut kept, MAP, |out| {
        count = put_client_annotations(out, map);
        count
    });
    if count > 0 {
        add(record, ANNOTATIONS, Some(kept.into()));
    }
    Ok(())
}

/// Adds the properties section, and returns its `to` address.
fn add_properties<'a>(record: &mut Record, list: Value<'a>) -> Result<Option<&'a str>> {
    let values = list.fields::<{ PROPERTIES.len() }>()?;
    for (field, value) in PROPERTIES.into_iter().zip(values) {
        // The subject is the key, unless an annotation has set the key already.
        if field.name == SUBJECT && record.key.is_none() {
            record.key = value
                .optional_text()?
                .map(|subject| subject.to_owned().into());
        } else {
            add_field(record, field, value)?;
        }
    }

    let [_, _, to, ..] = values;
    to.optional_text()
}

fn add_application_properties(record: &mut Record, map: Value<'_>) -> Result<()> {
    let mut names = BTreeSet::new();
    for (index, entry) in map.entries()?.enumerate() {
        if index == APPLICATION_PROPERTIES_MAX {
            return Err(Failure::limit(&format!(
                "{APPLICATION_PROPERTIES_MAX} application properties"
            )));
        }

        let (name, value) = entry?;
        let name = name.text()?;
        if !names.insert(name) {
            return Err(Failure::malformed(format!(
                "application property {name:.100} is repeated"
            )));
        }

        // Prefix a name that would be mistaken for one of the gateway's own headers, or for
        // those of a dead letter, which never expires.
        let is_reserved = name.starts_with("amqp.")
            || name.starts_with("__dlq.")
            || PROPERTIES.iter().any(|field| field.name == name);
        let prefix = if is_reserved { PROPERTY_PREFIX } else { "" };
        let name = [prefix, name].concat();
        match value.non_null() {
            Some(value) => _ = add_typed(record, &name, value, "string"),
            None => add(record, name, None),
        }
    }
    Ok(())
}

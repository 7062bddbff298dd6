//! The record for a received message.

use std::collections::BTreeSet;

use bytes::Bytes;
use tailwater_client::{Header, Record};

use super::property::to_header;
use super::{
    ANNOTATIONS, BODY_TYPE, FOOTER, Field, KEY, PRIORITY, PROPERTIES, PROPERTY_PREFIX, SUBJECT,
    Section, TTL, TYPE_PREFIX, check_annotations, put_client_annotations,
};
use crate::codec::value::{BINARY, MAP, NULL, STRING, Value, put_compound};
use crate::error::{Failure, Result};

const APPLICATION_PROPERTIES_MAX: usize = 1024;

/// Returns a message's record, which shares no memory with it, and its `to` address.
pub(crate) fn to_record(mut message: &[u8]) -> Result<(Record, Option<&str>)> {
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
                    (Section::Data, _) if body.is_none() => Some((None, content.data)),
                    (Section::Value, NULL) => None,
                    (Section::Value, STRING) => Some((Some("string"), content.data)),
                    (Section::Value, BINARY) => Some((Some("binary"), content.data)),
                    _ => Some((Some("sections"), &start[..start.len() - message.len()])),
                };
            }
        }
    }
    record.value = body.map(|(_, bytes)| Bytes::copy_from_slice(bytes));
    if let Some((Some(body_type), _)) = body {
        add(&mut record, BODY_TYPE, Some(body_type.into()));
    }
    Ok((record, to))
}

fn add(record: &mut Record, name: impl Into<Bytes>, value: Option<Bytes>) {
    record.headers.push(Header {
        key: name.into(),
        value,
    });
}

/// Adds a header, and another with its type unless that is `usual_type`. Returns the type.
fn add_typed(record: &mut Record, name: &str, value: Value<'_>, usual_type: &str) -> &'static str {
    let (type_name, bytes) = to_header(value);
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

fn add_field(record: &mut Record, (name, types): Field, value: Value<'_>) -> Result<()> {
    match value
        .non_null()
        .map(|it| add_typed(record, name, it, types[0]))
    {
        Some(found) if !types.contains(&found) => Err(Failure::malformed(format!(
            "{name} cannot have the type {found}"
        ))),
        _ => Ok(()),
    }
}

fn add_annotations(record: &mut Record, map: Value<'_>) -> Result<()> {
    check_annotations(map)?;
    if let Some((_, key)) = map
        .entries()?
        .flatten()
        .find(|it| it.0.data == KEY.as_bytes())
    {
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
        if field.0 == SUBJECT && record.key.is_none() {
            record.key = value.optional_text()?.map(|it| it.to_owned().into());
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
        let is_reserved = name.starts_with("amqp.") || PROPERTIES.iter().any(|it| it.0 == name);
        let name = [if is_reserved { PROPERTY_PREFIX } else { "" }, name].concat();
        match value.non_null() {
            Some(value) => _ = add_typed(record, &name, value, "string"),
            None => add(record, name, None),
        }
    }
    Ok(())
}

//! The message for a record.
//!
//! Any producer can write the `amqp.` headers. One that is invalid is delivered as an application property, so the message
//! is always well formed.

use std::collections::BTreeMap;

use tailwater_client::Record;

use super::property::put_typed;
use super::{
    ANNOTATIONS, BODY_TYPE, ENQUEUED_TIME, FOOTER, Field, HEADERS, KEY, LAST_DELIVERY, OFFSET,
    PARTITION, POSITION, PRIORITY, PROPERTIES, PROPERTY_PREFIX, SUBJECT, Section, TTL, TYPE_PREFIX,
    check_annotations, put_client_annotations,
};
use crate::codec::value::{
    BINARY, DESCRIBED, FALSE, INT, LIST, LONG, MAP, NULL, SMALL_ULONG, STRING, SYMBOL, TIMESTAMP,
    TRUE, UINT, Value, put_compound, put_fixed, put_variable,
};

/// The facts about a delivery that are not in the record.
#[derive(Default)]
pub(crate) struct Origin<'a> {
    pub(crate) partition: i32,
    /// How often a queue has delivered the record before.
    pub(crate) earlier_deliveries: u32,
    /// Whether the broker may skip the record unless it is accepted now.
    pub(crate) is_last_delivery: bool,
    /// The position in a stream after the record.
    pub(crate) position: Option<&'a str>,
}

/// The last value of each header that has a UTF-8 name and has not been used yet.
struct Headers<'a>(BTreeMap<&'a str, Option<&'a [u8]>>);

impl<'a> Headers<'a> {
    /// Removes a header if `convert` accepts its value.
    fn take<T>(&mut self, name: &str, convert: impl FnOnce(&'a [u8]) -> Option<T>) -> Option<T> {
        let converted = convert((*self.0.get(name)?)?)?;
        self.0.remove(name);
        Some(converted)
    }

    fn take_annotations(&mut self, name: &str) -> Option<Value<'a>> {
        self.take(name, |bytes| {
            Value::parse(bytes, 0).filter(|it| check_annotations(*it).is_ok())
        })
    }

    /// Appends a value with the type in its type header, if it has one that is valid and allowed.
    fn put_declared(
        &mut self,
        out: &mut Vec<u8>,
        name: &str,
        value: &[u8],
        is_allowed: impl Fn(&str) -> bool,
    ) -> Option<()> {
        self.take(&[TYPE_PREFIX, name].concat(), |declared| {
            put_typed(
                out,
                str::from_utf8(declared).ok().filter(|it| is_allowed(it))?,
                value,
            )
        })
    }

    /// Appends a field, or else null.
    fn put_field(&mut self, out: &mut Vec<u8>, (name, types): Field) {
        let written = self.0.get(name).copied().flatten().and_then(|value| {
            self.put_declared(out, name, value, |it| types.contains(&it))
                .or_else(|| types.iter().find_map(|it| put_typed(out, it, value)))
        });
        match written {
            Some(()) => _ = self.0.remove(name),
            None => out.push(NULL),
        }
    }

    /// Appends all remaining headers as the entries of a map. Returns the number of elements.
    fn put_remaining(mut self, out: &mut Vec<u8>) -> usize {
        let mut names = Vec::from_iter(self.0.keys().copied());
        // Type headers come last, by when the valid ones have been used.
        names.sort_by_key(|name| name.starts_with(TYPE_PREFIX));
        let mut count = 0;
        for name in names {
            let Some(&value) = self.0.get(name) else {
                continue;
            };
            let original = name
                .strip_prefix(PROPERTY_PREFIX)
                .filter(|it| !self.0.contains_key(it));
            put_variable(out, STRING, original.unwrap_or(name).as_bytes());
            match value {
                Some(value) => self
                    .put_declared(out, name, value, |_| true)
                    .or_else(|| put_typed(out, "string", value))
                    .unwrap_or_else(|| put_variable(out, BINARY, value)),
                None => out.push(NULL),
            }
            count += 2;
        }
        count
    }
}

/// Returns the encoded message for any record.
pub(crate) fn from_record(record: &Record, origin: &Origin<'_>) -> Vec<u8> {
    let named = record
        .headers
        .iter()
        .filter_map(|it| Some((str::from_utf8(&it.key).ok()?, it.value.as_deref())));
    let mut headers = Headers(named.collect());
    let has_omitted_headers = headers.0.len() < record.headers.len();
    let key = record.key.as_deref();
    let value = record.value.as_deref();
    let subject = key.filter(|it| !headers.0.contains_key(SUBJECT) && str::from_utf8(it).is_ok());
    let mut message = Vec::with_capacity(256 + value.map_or(0, <[u8]>::len));
    let out = &mut message;
    put_compound(begin(out, Section::Header), LIST, |out| {
        let is_first_acquirer = origin.position.is_none() && origin.earlier_deliveries == 0;
        // Durable.
        out.push(TRUE);
        headers.put_field(out, PRIORITY);
        headers.put_field(out, TTL);
        out.push(if is_first_acquirer { TRUE } else { FALSE });
        put_fixed(out, UINT, &origin.earlier_deliveries.to_be_bytes());
        5
    });
    put_compound(begin(out, Section::Annotations), MAP, |out| {
        let stored = headers.take_annotations(ANNOTATIONS).unwrap_or(Value::NULL);
        let key = key.filter(|_| subject.is_none());
        put_client_annotations(out, stored)
            + put_own_annotations(out, record, origin, key, has_omitted_headers)
    });
    put_compound(begin(out, Section::Properties), LIST, |out| {
        for field in PROPERTIES {
            match subject.filter(|_| field.0 == SUBJECT) {
                Some(subject) => put_variable(out, STRING, subject),
                None => headers.put_field(out, field),
            }
        }
        PROPERTIES.len()
    });
    let body_type = headers.take(BODY_TYPE, |it| is_body_of_type(value?, it).then_some(it));
    let footer = headers.take_annotations(FOOTER);
    if !headers.0.is_empty() {
        put_compound(begin(out, Section::ApplicationProperties), MAP, |out| {
            headers.put_remaining(out)
        });
    }
    match (value, body_type) {
        (None, _) => begin(out, Section::Value).push(NULL),
        (Some(value), Some(b"string")) => put_variable(begin(out, Section::Value), STRING, value),
        (Some(value), Some(b"binary")) => put_variable(begin(out, Section::Value), BINARY, value),
        (Some(value), Some(_)) => out.extend_from_slice(value),
        (Some(value), None) => put_variable(begin(out, Section::Data), BINARY, value),
    }
    if let Some(footer) = footer {
        begin(out, Section::Footer).extend_from_slice(footer.encoded);
    }
    message
}

/// Appends a section's descriptor.
fn begin(out: &mut Vec<u8>, section: Section) -> &mut Vec<u8> {
    out.extend_from_slice(&[DESCRIBED, SMALL_ULONG, section as u8]);
    out
}

/// Appends the annotations that the gateway sets. Returns the number of elements.
fn put_own_annotations(
    out: &mut Vec<u8>,
    record: &Record,
    origin: &Origin<'_>,
    key: Option<&[u8]>,
    lists_headers: bool,
) -> usize {
    let mut count = 0;
    let mut put_name = |out: &mut Vec<u8>, name: &str| {
        put_variable(out, SYMBOL, name.as_bytes());
        count += 2;
    };
    put_name(out, OFFSET);
    put_fixed(out, LONG, &record.offset.to_be_bytes());
    put_name(out, PARTITION);
    put_fixed(out, INT, &origin.partition.to_be_bytes());
    put_name(out, ENQUEUED_TIME);
    put_fixed(out, TIMESTAMP, &record.timestamp.to_be_bytes());
    if origin.is_last_delivery {
        put_name(out, LAST_DELIVERY);
        out.push(TRUE);
    }
    if let Some(position) = origin.position {
        put_name(out, POSITION);
        put_variable(out, STRING, position.as_bytes());
    }
    if let Some(key) = key {
        put_name(out, KEY);
        put_variable(out, BINARY, key);
    }
    if lists_headers {
        put_name(out, HEADERS);
        put_compound(out, LIST, |out| {
            for header in &record.headers {
                put_variable(out, BINARY, &header.key);
                match &header.value {
                    Some(value) => put_variable(out, BINARY, value),
                    None => out.push(NULL),
                }
            }
            2 * record.headers.len()
        });
    }
    count
}

fn is_body_of_type(mut value: &[u8], body_type: &[u8]) -> bool {
    match body_type {
        b"binary" => true,
        b"string" => str::from_utf8(value).is_ok(),
        b"sections" => {
            let mut previous = None;
            while Section::read(&mut value, &mut previous).is_ok_and(|it| it.0.is_body()) {
                if value.is_empty() {
                    return true;
                }
            }
            false
        }
        _ => false,
    }
}

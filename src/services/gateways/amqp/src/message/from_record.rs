//! The conversion of a Kafka record to an AMQP message, for each delivery to a receiver.
//!
//! [`from_record`] writes the message's sections in order. Each section takes the record headers
//! that belong to it out of [`Headers`], and the headers that remain become application properties.
//! A *type header*, `amqp.type.NAME`, declares the AMQP type of the header `NAME`.
//!
//! Any producer can write the `amqp.` headers, so they may be invalid. An invalid header also
//! remains and becomes an application property, which keeps the message well formed.

use std::collections::BTreeMap;

use tailwater_client::Record;

use super::expiry::can_expire;
use super::property::put_typed;
use super::{
    ANNOTATIONS, BODY_TYPE, ENQUEUED_TIME, EXPIRY_TIME, FOOTER, Field, HEADERS, KEY, LAST_DELIVERY,
    OFFSET, PARTITION, POSITION, PRIORITY, PROPERTIES, PROPERTY_PREFIX, SUBJECT, Section, TTL,
    TYPE_PREFIX, check_annotations, put_client_annotations,
};
use crate::codec::value::{
    BINARY, DESCRIBED, FALSE, INT, LIST, LONG, MAP, NULL, SMALL_ULONG, STRING, SYMBOL, TIMESTAMP,
    TRUE, UINT, Value, put_compound, put_fixed, put_variable,
};

/// The facts about a delivery that are not in the record.
#[derive(Default)]
pub(crate) struct Origin<'a> {
    pub(crate) partition: i32,
    /// Whether a queue delivers the record for the first time. A stream can have any number of
    /// readers, so none of them is known to be the first.
    pub(crate) is_first_acquirer: bool,
    /// How often the message has failed, which is its `delivery-count`.
    pub(crate) failures: u32,
    /// Whether the broker may skip the record unless it is accepted now.
    pub(crate) is_last_delivery: bool,
    /// The position in a stream after the record.
    pub(crate) position: Option<&'a str>,
}

/// The record's headers that have not been put into the message yet.
struct Headers<'a> {
    /// The last value of each header whose name is UTF-8.
    unused: BTreeMap<&'a str, Option<&'a [u8]>>,
}

impl<'a> Headers<'a> {
    fn of(record: &'a Record) -> Self {
        let named = record.headers.iter().filter_map(|header| {
            let name = str::from_utf8(&header.key).ok()?;
            Some((name, header.value.as_deref()))
        });
        Self {
            unused: named.collect(),
        }
    }

    /// Returns a header's value, unless the header is missing or null.
    fn get(&self, name: &str) -> Option<&'a [u8]> {
        self.unused.get(name).copied().flatten()
    }

    /// Removes a header if `convert` accepts its value, and returns the converted value.
    fn take<T>(&mut self, name: &str, convert: impl FnOnce(&'a [u8]) -> Option<T>) -> Option<T> {
        let converted = convert(self.get(name)?)?;
        self.unused.remove(name);
        Some(converted)
    }

    /// Removes and returns a header that holds a valid map of annotations.
    fn take_annotations(&mut self, name: &str) -> Option<Value<'a>> {
        self.take(name, |bytes| {
            Value::parse(bytes, 0).filter(|map| check_annotations(*map).is_ok())
        })
    }

    /// Appends the value of the header `name` as the type that its type header declares. Returns
    /// false, and appends nothing, unless that type is allowed and fits the value.
    fn put_declared(
        &mut self,
        out: &mut Vec<u8>,
        name: &str,
        value: &[u8],
        is_allowed: impl Fn(&str) -> bool,
    ) -> bool {
        let type_header = [TYPE_PREFIX, name].concat();
        let written = self.take(&type_header, |declared| {
            let type_name = str::from_utf8(declared).ok()?;
            if !is_allowed(type_name) {
                return None;
            }
            put_typed(out, type_name, value)
        });
        written.is_some()
    }

    /// Appends a field from its header, or null if the header is missing or invalid.
    fn put_field(&mut self, out: &mut Vec<u8>, Field { name, types }: Field) {
        let Some(value) = self.get(name) else {
            out.push(NULL);
            return;
        };

        // Use the declared type, or else the first allowed type that fits the value.
        let is_written = self.put_declared(out, name, value, |declared| types.contains(&declared))
            || types
                .iter()
                .any(|type_name| put_typed(out, type_name, value).is_some());
        if is_written {
            self.unused.remove(name);
        } else {
            out.push(NULL);
        }
    }

    /// Appends all remaining headers as the entries of a map. Returns the number of elements.
    fn put_remaining(mut self, out: &mut Vec<u8>) -> usize {
        // Visit the type headers last. By then the valid ones have been used, and are skipped.
        let mut names = Vec::from_iter(self.unused.keys().copied());
        names.sort_by_key(|name| name.starts_with(TYPE_PREFIX));

        let mut count = 0;
        for name in names {
            let Some(&value) = self.unused.get(name) else {
                continue;
            };

            // Restore a property's reserved name, unless that would give the map a duplicate key.
            let property_name = match name.strip_prefix(PROPERTY_PREFIX) {
                Some(original) if !self.unused.contains_key(original) => original,
                _ => name,
            };
            put_variable(out, STRING, property_name.as_bytes());

            // Use the declared type, or else a string, or else binary.
            if let Some(value) = value {
                let is_written = self.put_declared(out, name, value, |_| true)
                    || put_typed(out, "string", value).is_some();
                if !is_written {
                    put_variable(out, BINARY, value);
                }
            } else {
                out.push(NULL);
            }
            count += 2;
        }
        count
    }
}

/// Returns the encoded message for any record.
pub(crate) fn from_record(record: &Record, origin: &Origin<'_>) -> Vec<u8> {
    let mut headers = Headers::of(record);
    // A map cannot hold repeated names, or names that are not UTF-8. If the record has any, an
    // annotation lists all of its headers.
    let has_omitted_headers = headers.unused.len() < record.headers.len();

    // The key becomes the subject if it is text and no other subject is stored. Otherwise it
    // becomes an annotation.
    let (subject, annotated_key) = match record.key.as_deref() {
        Some(key) if !headers.unused.contains_key(SUBJECT) && str::from_utf8(key).is_ok() => {
            (Some(key), None)
        }
        key => (None, key),
    };

    // Send a dead letter's times of expiry as application properties, so that clients ignore them.
    let can_expire = can_expire(record);

    let value = record.value.as_deref();
    let mut message = Vec::with_capacity(256 + value.map_or(0, <[u8]>::len));
    let out = &mut message;
    put_compound(begin(out, Section::Header), LIST, |out| {
        // The five fields are durable, priority, ttl, first-acquirer and delivery-count.
        out.push(TRUE);
        headers.put_field(out, PRIORITY);
        if can_expire {
            headers.put_field(out, TTL);
        } else {
            out.push(NULL);
        }
        out.push(if origin.is_first_acquirer {
            TRUE
        } else {
            FALSE
        });
        put_fixed(out, UINT, &origin.failures.to_be_bytes());
        5
    });

    put_compound(begin(out, Section::Annotations), MAP, |out| {
        let stored = headers.take_annotations(ANNOTATIONS).unwrap_or(Value::NULL);
        put_client_annotations(out, stored)
            + put_own_annotations(out, record, origin, annotated_key, has_omitted_headers)
    });

    put_compound(begin(out, Section::Properties), LIST, |out| {
        for field in PROPERTIES {
            match subject {
                Some(subject) if field.name == SUBJECT => put_variable(out, STRING, subject),
                _ if !can_expire && field.name == EXPIRY_TIME.name => out.push(NULL),
                _ => headers.put_field(out, field),
            }
        }
        PROPERTIES.len()
    });

    // Take the headers of the later sections now, so that they do not become application
    // properties.
    let body_type = headers.take(BODY_TYPE, |body_type| {
        is_body_of_type(value?, body_type).then_some(body_type)
    });
    let footer = headers.take_annotations(FOOTER);
    if !headers.unused.is_empty() {
        put_compound(begin(out, Section::ApplicationProperties), MAP, |out| {
            headers.put_remaining(out)
        });
    }

    match (value, body_type) {
        (None, _) => begin(out, Section::Value).push(NULL),
        (Some(value), Some(b"string")) => put_variable(begin(out, Section::Value), STRING, value),
        (Some(value), Some(b"binary")) => put_variable(begin(out, Section::Value), BINARY, value),
        // The type is `sections`: the value is an encoded body already.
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

/// Returns whether `value` can be sent as the kind of body that its `amqp.body-type` header names.
fn is_body_of_type(mut value: &[u8], body_type: &[u8]) -> bool {
    match body_type {
        b"binary" => true,
        b"string" => str::from_utf8(value).is_ok(),
        b"sections" => {
            let mut previous = None;
            while Section::read(&mut value, &mut previous)
                .is_ok_and(|(section, _)| section.is_body())
            {
                if value.is_empty() {
                    return true;
                }
            }
            false
        }
        _ => false,
    }
}

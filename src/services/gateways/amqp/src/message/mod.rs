//! The conversion between messages (AMQP 1.0, 3.2) and records. `docs/amqp.md` has the mapping.
//!
//! The header names and type names here are a stored format: a new encoding needs a new name.

mod from_record;
mod property;
mod to_record;

pub(crate) use from_record::{Origin, from_record};
pub(crate) use to_record::to_record;

use crate::codec::value::{BINARY, LIST, Value};
use crate::error::{Failure, Result};

/// The sections of a message, in their order and with their descriptors.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd)]
enum Section {
    Header = 0x70,
    DeliveryAnnotations,
    Annotations,
    Properties,
    ApplicationProperties,
    Data,
    Sequence,
    Value,
    Footer,
}

const SECTIONS: &[(u8, &str, Section)] = &[
    (0x70, "amqp:header:list", Section::Header),
    (
        0x71,
        "amqp:delivery-annotations:map",
        Section::DeliveryAnnotations,
    ),
    (0x72, "amqp:message-annotations:map", Section::Annotations),
    (0x73, "amqp:properties:list", Section::Properties),
    (
        0x74,
        "amqp:application-properties:map",
        Section::ApplicationProperties,
    ),
    (0x75, "amqp:data:binary", Section::Data),
    (0x76, "amqp:amqp-sequence:list", Section::Sequence),
    (0x77, "amqp:amqp-value:*", Section::Value),
    (0x78, "amqp:footer:map", Section::Footer),
];

impl Section {
    fn is_body(self) -> bool {
        matches!(self, Self::Data | Self::Sequence | Self::Value)
    }

    /// Takes a section from `input`, validates it, and checks that it may follow `previous`, which it replaces.
    fn read<'a>(input: &mut &'a [u8], previous: &mut Option<Self>) -> Result<(Self, Value<'a>)> {
        let whole = Value::read(input)?;
        let (section, content) = whole.one_of(SECTIONS)?;
        let is_in_order = previous.replace(section).is_none_or(|it| {
            if it.is_body() && section.is_body() {
                it == section && it != Self::Value
            } else {
                it < section
            }
        });
        if !is_in_order {
            return Err(Failure::malformed(
                "the message's sections are repeated or out of order",
            ));
        }
        match section {
            Self::Data => content.require(BINARY)?,
            Self::Sequence => content.require(LIST)?,
            _ => content,
        }
        .validate()?;
        Ok((section, content))
    }
}

/// A field of a section: its record header and its allowed types. The first type needs no type header.
type Field = (&'static str, &'static [&'static str]);

const ID_TYPES: &[&str] = &["string", "ulong", "uuid", "binary"];
const PRIORITY: Field = ("amqp.priority", &["ubyte"]);
const TTL: Field = ("amqp.ttl", &["uint"]);
/// The fields of the properties section, in order.
const PROPERTIES: [Field; 13] = [
    ("amqp.message-id", ID_TYPES),
    ("amqp.user-id", &["binary"]),
    ("amqp.to", &["string"]),
    (SUBJECT, &["string"]),
    ("reply-to", &["string"]),
    ("correlation-id", ID_TYPES),
    ("content-type", &["symbol"]),
    ("amqp.content-encoding", &["symbol"]),
    ("amqp.absolute-expiry-time", &["timestamp"]),
    ("amqp.creation-time", &["timestamp"]),
    ("amqp.group-id", &["string"]),
    ("amqp.group-sequence", &["uint"]),
    ("amqp.reply-to-group-id", &["string"]),
];

/// The header for a subject that is not the key.
const SUBJECT: &str = "amqp.subject";
const BODY_TYPE: &str = "amqp.body-type";
const ANNOTATIONS: &str = "amqp.annotations";
const FOOTER: &str = "amqp.footer";
/// The prefix of a header that has the type of another.
const TYPE_PREFIX: &str = "amqp.type.";
/// The prefix of an application property whose own name is reserved.
const PROPERTY_PREFIX: &str = "amqp.property.";

const KEY: &str = "x-opt-key";
const OFFSET: &str = "x-stream-offset";
const PARTITION: &str = "x-opt-partition";
const ENQUEUED_TIME: &str = "x-opt-enqueued-time";
const POSITION: &str = "x-opt-position";
const LAST_DELIVERY: &str = "x-opt-last-delivery";
const HEADERS: &str = "x-opt-headers";

/// Appends the entries of a valid map of annotations, except those that the gateway sets. Returns the number of elements.
fn put_client_annotations(out: &mut Vec<u8>, map: Value<'_>) -> usize {
    let own = [
        KEY,
        OFFSET,
        PARTITION,
        ENQUEUED_TIME,
        POSITION,
        LAST_DELIVERY,
        HEADERS,
    ]
    .map(str::as_bytes);
    let mut count = 0;
    for (name, value) in map.entries().into_iter().flatten().flatten() {
        if !own.contains(&name.data) {
            out.extend_from_slice(name.encoded);
            out.extend_from_slice(value.encoded);
            count += 2;
        }
    }
    count
}

/// Checks that a value is null, or a map whose keys are symbols or numbers (3.2.10). Some clients use strings.
fn check_annotations(map: Value<'_>) -> Result<()> {
    map.entries()?.try_for_each(|entry| match entry?.0 {
        name if matches!(name.typed_integer(), Some(("ulong", _))) => Ok(()),
        name => name.text().map(drop),
    })
}

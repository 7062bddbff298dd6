//! The conversion between messages (AMQP 1.0, 3.2) and records. `docs/amqp.md` has the mapping.
//!
//! A message is a series of sections. [`to_record()`] stores the body as the record's value, the
//! subject or the `x-opt-key` annotation as its key, and the other fields as headers.
//! [`from_record()`] reverses this. Header values are text where possible, and a *type header*
//! (`amqp.type.NAME`) keeps the AMQP type of a value that does not have the usual type.
//!
//! The header names and type names here are a stored format: a new encoding needs a new name.

mod expiry;
mod from_record;
mod property;
mod to_record;

pub(crate) use expiry::{header, is_expired};
pub(crate) use from_record::{Origin, from_record};
pub(crate) use to_record::{Converted, to_record};

use crate::codec::value::{BINARY, Descriptor, LIST, Value};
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

const SECTIONS: &[(Descriptor, Section)] = &[
    section(Section::Header, "amqp:header:list"),
    section(
        Section::DeliveryAnnotations,
        "amqp:delivery-annotations:map",
    ),
    section(Section::Annotations, "amqp:message-annotations:map"),
    section(Section::Properties, "amqp:properties:list"),
    section(
        Section::ApplicationProperties,
        "amqp:application-properties:map",
    ),
    section(Section::Data, "amqp:data:binary"),
    section(Section::Sequence, "amqp:amqp-sequence:list"),
    section(Section::Value, "amqp:amqp-value:*"),
    section(Section::Footer, "amqp:footer:map"),
];

const fn section(section: Section, symbol: &'static str) -> (Descriptor, Section) {
    (Descriptor::new(section as u8, symbol), section)
}

impl Section {
    fn is_body(self) -> bool {
        matches!(self, Self::Data | Self::Sequence | Self::Value)
    }

    /// Returns whether this section may come directly after `previous`.
    fn may_follow(self, previous: Self) -> bool {
        if previous.is_body() && self.is_body() {
            // A body is several data sections, several sequences, or a single value.
            previous == self && self != Self::Value
        } else {
            previous < self
        }
    }

    /// Takes a section from `input` and validates it. `previous` is the section before it, and is
    /// updated for the next call.
    fn read<'a>(input: &mut &'a [u8], previous: &mut Option<Self>) -> Result<(Self, Value<'a>)> {
        let whole = Value::read(input)?;
        let (section, content) = whole.one_of(SECTIONS)?;

        let is_in_order = previous.is_none_or(|previous| section.may_follow(previous));
        *previous = Some(section);
        if !is_in_order {
            return Err(Failure::malformed(
                "the message's sections are repeated or out of order",
            ));
        }

        let content = match section {
            Self::Data => content.require(BINARY)?,
            Self::Sequence => content.require(LIST)?,
            _ => content,
        };
        content.validate()?;
        Ok((section, content))
    }
}

/// A field of the header section or the properties section.
#[derive(Clone, Copy)]
struct Field {
    /// The name of the record header that stores the field.
    name: &'static str,
    /// The allowed types. The first is the usual type, which needs no type header.
    types: &'static [&'static str],
}

const fn field(name: &'static str, types: &'static [&'static str]) -> Field {
    Field { name, types }
}

const ID_TYPES: &[&str] = &["string", "ulong", "uuid", "binary"];
const PRIORITY: Field = field("amqp.priority", &["ubyte"]);
const TTL: Field = field("amqp.ttl", &["uint"]);
const EXPIRY_TIME: Field = field("amqp.absolute-expiry-time", &["timestamp"]);
/// The fields of the properties section, in order.
const PROPERTIES: [Field; 13] = [
    field("amqp.message-id", ID_TYPES),
    field("amqp.user-id", &["binary"]),
    field("amqp.to", &["string"]),
    field(SUBJECT, &["string"]),
    field("reply-to", &["string"]),
    field("correlation-id", ID_TYPES),
    field("content-type", &["symbol"]),
    field("amqp.content-encoding", &["symbol"]),
    EXPIRY_TIME,
    field("amqp.creation-time", &["timestamp"]),
    field("amqp.group-id", &["string"]),
    field("amqp.group-sequence", &["uint"]),
    field("amqp.reply-to-group-id", &["string"]),
];

/// The header for a subject that is not the key.
const SUBJECT: &str = "amqp.subject";
const BODY_TYPE: &str = "amqp.body-type";
const ANNOTATIONS: &str = "amqp.annotations";
const FOOTER: &str = "amqp.footer";
/// The prefix of a type header, which holds the AMQP type of the header that it names.
const TYPE_PREFIX: &str = "amqp.type.";
/// The prefix of an application property whose own name is reserved.
const PROPERTY_PREFIX: &str = "amqp.property.";

// The message annotations that the gateway sets on a delivery.
const KEY: &str = "x-opt-key";
const OFFSET: &str = "x-stream-offset";
const PARTITION: &str = "x-opt-partition";
const ENQUEUED_TIME: &str = "x-opt-enqueued-time";
const POSITION: &str = "x-opt-position";
const LAST_DELIVERY: &str = "x-opt-last-delivery";
const HEADERS: &str = "x-opt-headers";

/// Appends the entries of a valid map of annotations, except those that the gateway sets. Returns
/// the number of elements.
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

/// Checks that a value is null, or a map whose keys are symbols or `ulong`s (3.2.10). String keys
/// are accepted too, because some clients send them.
fn check_annotations(map: Value<'_>) -> Result<()> {
    for entry in map.entries()? {
        let (name, _) = entry?;
        if name
            .typed_integer()
            .is_none_or(|integer| integer.type_name != "ulong")
        {
            name.text()?;
        }
    }
    Ok(())
}

//! Turns a stored record into what the user sees.
//!
//! Kafka stores only bytes, so the user chooses a [`Format`] for the key and one for the value.
//! [`Decoder::decode`] converts both to text as far as it can, and then applies the topic's mask.
//! Filters, pages, live tails and downloads all work on the result, so none of them sees a masked
//! field.

use bytes::Bytes;
use maud::Html;
use tailwater_client::Record;
use tailwater_schema::{
    RegistryClient, RegistryError, SchemaIdCheck, SchemaIdPrefix, schema_id_header,
    split_schema_id, subject_name,
};
use tailwater_terminal::{Encoding, EncodingError};

use super::mask::TopicMask;
use crate::context::Console;
use crate::error::{ConsoleError, Result};
use crate::location::Location;
use crate::session::Session;
use crate::view::form;

/// The key or the value of a record.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Part {
    Key,
    Value,
}

impl Part {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Key => "key",
            Self::Value => "value",
        }
    }

    /// Returns the URL parameter or form field with this part's [`Format`].
    pub(crate) fn format_parameter(self) -> &'static str {
        match self {
            Self::Key => "key-format",
            Self::Value => "value-format",
        }
    }

    pub(crate) fn of(self, record: &Record) -> Option<&Bytes> {
        match self {
            Self::Key => record.key.as_ref(),
            Self::Value => record.value.as_ref(),
        }
    }

    /// Returns the record's header with this part's schema ID. The last such header counts.
    pub(crate) fn schema_header(self, record: &Record) -> Option<&[u8]> {
        let name = schema_id_header(self == Self::Key).as_bytes();
        let header = record.headers.iter().rfind(|header| header.key == name)?;
        let value = header.value.as_deref()?;
        split_schema_id(value, None).is_some().then_some(value)
    }
}

/// The user's choice of how to decode a key or a value. The names are those of the command line.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Format {
    /// Uses the schema if [`SchemaIdCheck`] accepts the schema ID, and otherwise the bytes.
    #[default]
    Auto,
    /// Uses the bytes as they are.
    Text,
    /// Uses the schema of any apparent schema ID.
    Registry,
    Encoded(Encoding),
}

impl Format {
    /// Parses a part's format from a URL or a form.
    pub(crate) fn of(location: &Location, part: Part) -> Result<Self> {
        let name = location.get(part.format_parameter()).unwrap_or("auto");
        let found = Self::all().find(|format| format.name() == name);
        found.ok_or_else(|| ConsoleError::Invalid(format!("`{name}` is not a format.")))
    }

    /// Renders the field that selects a part's format, with the URL's choice selected.
    pub(crate) fn field(location: &Location, part: Part, offers_registry: bool) -> Html {
        let offered = Self::all().filter(|format| offers_registry || *format != Self::Registry);
        let options = Vec::from_iter(offered.map(|format| (format.name(), format.name())));
        let label = match part {
            Part::Key => "Key format",
            Part::Value => "Value format",
        };
        let name = part.format_parameter();
        form::select(label, name, &options, location.get(name))
    }

    fn all() -> impl Iterator<Item = Self> {
        let encodings = Encoding::ALL.map(Self::Encoded);
        [Self::Auto, Self::Text, Self::Registry]
            .into_iter()
            .chain(encodings)
    }

    fn name(self) -> &'static str {
        match self {
            Self::Auto => "auto",
            Self::Text => "text",
            Self::Registry => "registry",
            Self::Encoded(encoding) => encoding.name(),
        }
    }
}

/// The formats of a record's key and value.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Formats {
    key: Format,
    value: Format,
}

impl Formats {
    /// The formats that decode nothing.
    pub(crate) const RAW: Self = Self {
        key: Format::Text,
        value: Format::Text,
    };

    pub(crate) fn of(location: &Location) -> Result<Self> {
        Ok(Self {
            key: Format::of(location, Part::Key)?,
            value: Format::of(location, Part::Value)?,
        })
    }

    /// Adds the formats to a link, so that its page decodes in the same way.
    pub(crate) fn add_to(self, mut link: Location) -> Location {
        for part in [Part::Key, Part::Value] {
            let format = self.of_part(part);
            if format != Format::Auto {
                link = link.with(part.format_parameter(), format.name());
            }
        }
        link
    }

    fn of_part(self, part: Part) -> Format {
        match part {
            Part::Key => self.key,
            Part::Value => self.value,
        }
    }
}

/// The way in which a key or value was decoded.
#[derive(Clone, Default)]
pub(crate) enum Decoding {
    /// The bytes are unchanged.
    #[default]
    Raw,
    /// The bytes were converted to JSON with the schema that has this ID.
    Schema(i32),
    Encoded(Encoding),
    /// The bytes are unchanged, because they do not fit the chosen encoding.
    Mismatch(EncodingError),
    /// The bytes are unchanged although they seem to have a schema ID. The text says why.
    Undecoded(String),
}

/// A record as the user sees it.
#[derive(Default)]
pub(crate) struct DecodedRecord {
    /// The record with its key and value decoded and masked.
    pub(crate) record: Record,
    pub(crate) key: Decoding,
    pub(crate) value: Decoding,
}

impl DecodedRecord {
    pub(crate) fn decoding(&self, part: Part) -> &Decoding {
        match part {
            Part::Key => &self.key,
            Part::Value => &self.value,
        }
    }
}

/// The decoder of one topic's records. It blocks while it calls the schema registry.
pub(crate) struct Decoder {
    topic: String,
    formats: Formats,
    mask: Option<TopicMask>,
    /// The registry, or the reason why it cannot be used.
    registry: std::result::Result<RegistryClient, String>,
    id_check: SchemaIdCheck,
}

impl Decoder {
    /// Creates a decoder that calls the registry as the session's user.
    ///
    /// Fails if the topic is masked and a format is not automatic, because another format could
    /// show the bytes of a masked field.
    pub(crate) fn new(
        console: &Console,
        session: &Session,
        topic: &str,
        formats: Formats,
    ) -> Result<Self> {
        let mask = console.config.masks.of_topic(topic);
        if mask.is_some() && formats != Formats::default() {
            return Err(ConsoleError::Disabled(
                "This topic has masked fields, so its messages are available only in the format \
                 `auto`.",
            ));
        }

        let registry = console.registry(session);
        Ok(Self {
            topic: topic.to_owned(),
            formats,
            mask,
            registry: registry.ok_or_else(|| "this console has no schema registry".to_owned()),
            id_check: SchemaIdCheck::default(),
        })
    }

    pub(crate) fn topic(&self) -> &str {
        &self.topic
    }

    pub(crate) fn formats(&self) -> Formats {
        self.formats
    }

    pub(crate) fn is_masked(&self) -> bool {
        self.mask.is_some()
    }

    /// Returns the address of a record's own page.
    pub(crate) fn link(&self, partition: i32, offset: i64) -> Location {
        let link = Location::new("/message")
            .with("topic", &self.topic)
            .with("partition", partition)
            .with("offset", offset);
        self.formats.add_to(link)
    }

    /// Decodes and masks a record. A part that cannot be decoded keeps its bytes, unless the topic
    /// is masked.
    pub(crate) fn decode(&mut self, stored: &Record) -> DecodedRecord {
        let mut record = stored.clone();
        let key = self.decode_part(stored, Part::Key, &mut record.key);
        let value = self.decode_part(stored, Part::Value, &mut record.value);

        let mut decoded = DecodedRecord { record, key, value };
        if let Some(mask) = &self.mask {
            mask.apply(&mut decoded);
        }
        decoded
    }

    /// Replaces `shown` with the text of one part of `stored`, if that part can be decoded.
    fn decode_part(&mut self, stored: &Record, part: Part, shown: &mut Option<Bytes>) -> Decoding {
        let format = self.formats.of_part(part);
        if let Format::Encoded(encoding) = format {
            let text = part.of(stored).map(|bytes| encoding.to_text(bytes));
            return match text.transpose() {
                Ok(text) => {
                    *shown = text.map(Bytes::from);
                    Decoding::Encoded(encoding)
                }
                Err(error) => Decoding::Mismatch(error),
            };
        }

        let Some(bytes) = part.of(stored).filter(|_| format != Format::Text) else {
            return Decoding::Raw;
        };
        let header = part.schema_header(stored);
        let Some(id) = split_schema_id(bytes, header).map(|split| split.id) else {
            return Decoding::Raw;
        };

        match self.decode_with_schema(part, id, bytes, header) {
            Ok(json) => {
                *shown = Some(json.into());
                Decoding::Schema(id)
            }
            Err(reason) => Decoding::Undecoded(format!(
                "The {} seems to have the schema ID {id}, but {reason}.",
                part.name()
            )),
        }
    }

    /// Converts bytes with the apparent schema ID `id` to JSON. The error is a clause that says why
    /// the schema was not used.
    fn decode_with_schema(
        &mut self,
        part: Part,
        id: i32,
        bytes: &[u8],
        header: Option<&[u8]>,
    ) -> std::result::Result<String, String> {
        let registry = self.registry.as_ref().map_err(Clone::clone)?;
        let subject = subject_name(&self.topic, part == Part::Key);

        // A binary number can start like a schema ID, so ask whether the topic uses that schema.
        let is_schema_id = if header.is_some() || self.formats.of_part(part) == Format::Registry {
            Ok(true)
        } else {
            let prefix = SchemaIdPrefix {
                subject: &subject,
                id,
                is_key: part == Part::Key,
                size_bytes: bytes.len(),
            };
            self.id_check.is_schema_id(registry, prefix)
        };

        let decoded = match is_schema_id {
            Ok(true) => registry.decode(bytes, header),
            Ok(false) => Ok(None),
            Err(error) => Err(error),
        };
        match decoded {
            Ok(Some(decoded)) => Ok(decoded.json),
            Ok(None) => Err(format!(
                "the registry does not list that schema under the subject {subject}. Choose a \
                 format such as `int64`, or `registry` to use the schema anyway"
            )),
            Err(error) => {
                // Stop using a registry that is unreachable or rejects the credentials. Otherwise
                // every record could wait for a timeout.
                let reason = format!("decoding failed: {error}");
                if let RegistryError::Unreachable(_) | RegistryError::Rejected { status: 401, .. } =
                    error
                {
                    self.registry = Err(reason.clone());
                }
                Err(reason)
            }
        }
    }
}

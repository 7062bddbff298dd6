//! A record as the text of the form "Edit and resend", and the way back from that text to bytes.
//!
//! Text cannot represent every record: a form does not tell null from empty, and a header can be
//! binary. [`Draft::edit`] therefore compares the submitted text with the text that the form was
//! filled with. A key, a value or a header line that the user has not changed keeps its bytes.

use std::fmt;

use bytes::Bytes;
use tailwater_client::{Header, Record};
use tailwater_schema::{EncodeOptions, RegistryClient, split_schema_id};
use tailwater_security::escape;
use tailwater_terminal::Encoding;

use super::decoder::{DecodedRecord, Decoding, Part};
use crate::error::{ConsoleError, Result};
use crate::location::Location;

/// The most text that can be edited. Even with every byte escaped, it fits in a submitted form.
const TEXT_BYTES_MAX: usize = 40 << 10;
const HEADERS_MAX: usize = 256;

/// The way in which a form's text stands for the bytes of a key or value.
#[derive(Clone, Copy)]
pub(crate) enum Notation {
    Text,
    Encoded(Encoding),
    /// JSON, which is encoded with the schema that has this ID.
    Schema(i32),
}

impl fmt::Display for Notation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Text => f.write_str("text"),
            Self::Encoded(encoding) => encoding.fmt(f),
            Self::Schema(id) => write!(f, "JSON for schema {id}"),
        }
    }
}

/// The editable text of a key or value. Null is empty.
pub(crate) struct DraftPart {
    pub(crate) part: Part,
    pub(crate) text: String,
    pub(crate) notation: Notation,
}

/// The editable text of a record.
pub(crate) struct Draft {
    pub(crate) key: DraftPart,
    pub(crate) value: DraftPart,
    /// One line for each header.
    pub(crate) headers: Vec<String>,
}

impl Draft {
    /// Returns the text of a record of an unmasked topic, or `None` if it is too large to edit.
    pub(crate) fn of(decoded: &DecodedRecord) -> Option<Self> {
        let record = &decoded.record;
        if record.bytes() > TEXT_BYTES_MAX || record.headers.len() > HEADERS_MAX {
            return None;
        }
        Some(Self {
            key: DraftPart::of(decoded, Part::Key),
            value: DraftPart::of(decoded, Part::Value),
            headers: record.headers.iter().map(header_line).collect(),
        })
    }

    /// Returns `stored` with the changes in a submitted form. Blocks while it fetches a schema.
    pub(crate) fn edit(
        &self,
        stored: &Record,
        fields: &Location,
        registry: Option<&RegistryClient>,
    ) -> Result<Record> {
        // Match each line with the first unused header that has the same text.
        let mut originals = Vec::from_iter(self.headers.iter().zip(&stored.headers));
        let mut headers = Vec::new();
        let lines = fields.get("headers").unwrap_or_default().lines();
        for line in lines.filter(|line| !line.is_empty()) {
            match originals.iter().position(|(text, _)| *text == line) {
                Some(index) => headers.push(originals.remove(index).1.clone()),
                None if line.trim().is_empty() => {}
                None => headers.push(parse_header(line)?),
            }
        }

        Ok(Record {
            key: self.key.edit(stored, fields, registry)?,
            value: self.value.edit(stored, fields, registry)?,
            headers,
            ..Record::default()
        })
    }
}

impl DraftPart {
    fn of(decoded: &DecodedRecord, part: Part) -> Self {
        let bytes = part.of(&decoded.record).cloned().unwrap_or_default();
        let mut text = String::from_utf8_lossy(&bytes).into_owned();

        // A browser would alter control characters, including carriage returns.
        let is_altered = |c: char| c.is_control() && !matches!(c, '\n' | '\t');
        let notation = match decoded.decoding(part) {
            Decoding::Schema(id) => {
                // In JSON, a carriage return can only be whitespace.
                text = text.replace('\r', "");
                Notation::Schema(*id)
            }
            Decoding::Encoded(encoding) => Notation::Encoded(*encoding),
            _ if text.as_bytes() == bytes && !text.contains(is_altered) => Notation::Text,
            _ => {
                text = hex(&bytes);
                Notation::Encoded(Encoding::Hex)
            }
        };
        Self {
            part,
            text,
            notation,
        }
    }

    /// Returns the name of the hidden field that says in which notation the form was filled.
    pub(crate) fn notation_field(&self) -> String {
        format!("{}-notation", self.part.name())
    }

    /// Returns the bytes for this part's submitted text.
    fn edit(
        &self,
        stored: &Record,
        fields: &Location,
        registry: Option<&RegistryClient>,
    ) -> Result<Option<Bytes>> {
        let name = self.part.name();
        let notation = self.notation;
        if fields.get(&self.notation_field()) != Some(&notation.to_string()) {
            return Err(ConsoleError::Invalid(format!(
                "The {name} is now decoded differently than when the page was loaded. Reload the \
                 page."
            )));
        }

        let text = fields.text(name).unwrap_or_default();
        if text == self.text {
            return Ok(self.part.of(stored).cloned());
        }
        if text.is_empty() {
            return Ok(None);
        }

        let bytes = match notation {
            Notation::Text => text.into_bytes(),
            Notation::Encoded(encoding) => encode(self.part, encoding, &text)?,
            Notation::Schema(id) => {
                let registry = registry.expect("a registry has decoded this part");
                self.encode_with_schema(stored, registry, id, &text)?
            }
        };
        Ok(Some(bytes.into()))
    }

    /// Encodes JSON with the schema and the Protobuf message of the stored record, and puts the
    /// schema ID in the same place.
    fn encode_with_schema(
        &self,
        stored: &Record,
        registry: &RegistryClient,
        id: i32,
        json: &str,
    ) -> Result<Vec<u8>> {
        let invalid = |reason: &dyn fmt::Display| {
            let name = self.part.name();
            ConsoleError::Invalid(format!("The {name} does not match schema {id}: {reason}"))
        };

        let schema = registry.schema(id)?;
        let header = self.part.schema_header(stored);
        let original = self.part.of(stored);
        let original = original.and_then(|bytes| split_schema_id(bytes, header));
        let options = EncodeOptions {
            message: original.and_then(|split| schema.schema.message_name(&split.payload)),
            ..EncodeOptions::default()
        };
        let encoded = schema.encode(json, &options);
        let encoded = encoded.map_err(|error| invalid(&error))?;

        // A header has the bytes that would otherwise be the prefix.
        let payload = encoded.strip_prefix(header.unwrap_or_default());
        let payload = payload.ok_or_else(|| invalid(&"its header selects another message type"))?;
        Ok(payload.to_vec())
    }
}

/// Converts the text of a key or value to bytes.
pub(crate) fn encode(part: Part, encoding: Encoding, text: &str) -> Result<Vec<u8>> {
    encoding.to_bytes(text).map_err(|error| {
        let name = part.name();
        ConsoleError::Invalid(format!("The {name} is not valid as {encoding}: {error}."))
    })
}

fn hex(bytes: &[u8]) -> String {
    let text = Encoding::Hex.to_text(bytes);
    text.expect("any bytes fit in hexadecimal")
}

/// Formats a header as `key=value`. Null and binary data become a description in angle brackets.
fn header_line(header: &Header) -> String {
    let text = |bytes: &[u8]| match str::from_utf8(bytes) {
        Ok(text) if !text.contains(escape::is_unsafe) && !text.contains(char::is_control) => {
            text.to_owned()
        }
        _ => format!("<hex {}>", hex(bytes)),
    };
    let value = header.value.as_deref().map_or("<null>".to_owned(), text);
    format!("{}={value}", text(&header.key))
}

/// Parses a line in the form of [`header_line`].
fn parse_header(line: &str) -> Result<Header> {
    let invalid = || {
        ConsoleError::Invalid(format!(
            "Write the header `{line}` as `key=text`, `key=<hex 00ff>` or `key=<null>`."
        ))
    };
    let bytes = |text: &str| {
        let Some(digits) = text.strip_prefix("<hex ") else {
            return Ok(Bytes::from(text.to_owned()));
        };
        let digits = digits.strip_suffix('>').ok_or_else(invalid)?;
        let bytes = Encoding::Hex.to_bytes(digits);
        bytes.map(Bytes::from).map_err(|_| invalid())
    };

    let (key, value) = line.split_once('=').ok_or_else(invalid)?;
    let value = match value {
        "<null>" => None,
        text => Some(bytes(text)?),
    };
    Ok(Header {
        key: bytes(key)?,
        value,
    })
}

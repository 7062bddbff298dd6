//! The kcat-compatible format strings of `consume -f`, and the Kafka-compatible output of
//! `consume --property`.
//!
//! Both are parsed once into a [`Template`], which is a list of literals and placeholders.
//! [`Template::write`] then prints each record.

use std::io::{self, Write};

use bytes::Bytes;
use tailwater_client::Record;
use tailwater_terminal::{TerminalSafe, Usage};

use crate::escapes::unescape;
use crate::tool_properties::ToolProperties;

/// The supported properties of Kafka's `DefaultMessageFormatter`.
const PROPERTIES: [&str; 7] = [
    "print.key",
    "print.value",
    "print.timestamp",
    "print.offset",
    "print.partition",
    "print.headers",
    "key.separator",
];

/// A literal or placeholder in a format string.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Part {
    Literal(Vec<u8>),
    Value,
    ValueLength,
    Key,
    KeyLength,
    Headers,
    Topic,
    Partition,
    Offset,
    Timestamp,
    /// The key, or `null`.
    KafkaKey,
    /// The value, or `null`.
    KafkaValue,
    /// `name:value` pairs, or `NO_HEADERS`.
    KafkaHeaders,
}

/// A parsed format string.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Template(Vec<Part>);

impl Template {
    pub(super) fn parse(text: &str) -> Result<Self, Usage> {
        let mut parts = Vec::new();
        let mut rest = text;
        while let Some((literal, after)) = rest.split_once('%') {
            parts.push(Part::Literal(unescape(literal)?));
            let mut letters = after.chars();
            parts.push(match letters.next() {
                Some('s' | 'v') => Part::Value,
                Some('S') => Part::ValueLength,
                Some('k') => Part::Key,
                Some('K') => Part::KeyLength,
                Some('h') => Part::Headers,
                Some('t') => Part::Topic,
                Some('p') => Part::Partition,
                Some('o') => Part::Offset,
                Some('T') => Part::Timestamp,
                Some('%') => Part::Literal(vec![b'%']),
                other => {
                    let shown = other.map_or(String::new(), String::from);
                    return Err(Usage(format!(
                        "unknown placeholder `%{shown}`: expected %s, %k, %o, %p, %t, %T, %h, %S, \
                         %K or %%"
                    )));
                }
            });
            rest = letters.as_str();
        }

        parts.push(Part::Literal(unescape(rest)?));
        parts.retain(|part| *part != Part::Literal(Vec::new()));
        Ok(Self(parts))
    }

    /// Builds the line that Kafka's `DefaultMessageFormatter` prints with these `KEY=VALUE`
    /// properties. Calls `timestamp_type` only if timestamps are printed.
    pub(super) fn from_properties(
        arguments: &[String],
        timestamp_type: impl FnOnce() -> anyhow::Result<&'static str>,
    ) -> anyhow::Result<Self> {
        let properties = ToolProperties::parse(arguments, &PROPERTIES)?;

        // Add each selected field with its label and a separator. Only the value is selected by
        // default.
        let mut parts: Vec<Part> = Vec::new();
        for (key, label, part) in [
            ("print.timestamp", ":", Part::Timestamp),
            ("print.partition", "Partition:", Part::Partition),
            ("print.offset", "Offset:", Part::Offset),
            ("print.headers", "", Part::KafkaHeaders),
            ("print.key", "", Part::KafkaKey),
            ("print.value", "", Part::KafkaValue),
        ] {
            if properties.flag(key, part == Part::KafkaValue)? {
                let separator = Part::Literal(properties.key_separator().to_vec());
                parts.extend([Part::Literal(label.into()), part, separator]);
            }
        }

        // The last separator becomes the end of the line.
        if let Some(last_separator) = parts.last_mut() {
            *last_separator = Part::Literal(vec![b'\n']);
        }

        // The timestamp comes first, and its label starts with its type, as in `CreateTime:`.
        if parts.contains(&Part::Timestamp) {
            parts.insert(0, Part::Literal(timestamp_type()?.into()));
        }
        Ok(Self(parts))
    }

    pub(super) fn uses_keys(&self) -> bool {
        let mut parts = self.0.iter();
        parts.any(|part| matches!(part, Part::Key | Part::KeyLength | Part::KafkaKey))
    }

    pub(super) fn write(
        &self,
        out: &mut TerminalSafe<impl Write>,
        topic: &str,
        partition: i32,
        record: &Record,
    ) -> io::Result<()> {
        let bytes = |bytes: &Option<Bytes>| bytes.clone().unwrap_or_default();
        let length = |bytes: &Option<Bytes>| bytes.as_ref().map_or(-1, |bytes| bytes.len() as i64);
        for part in &self.0 {
            match part {
                // Literals come from the user, so they are not escaped on a terminal. A record's
                // bytes are.
                Part::Literal(literal) => out.write_trusted(literal)?,
                Part::Value => out.write_all(&bytes(&record.value))?,
                Part::ValueLength => write!(out, "{}", length(&record.value))?,
                Part::Key => out.write_all(&bytes(&record.key))?,
                Part::KeyLength => write!(out, "{}", length(&record.key))?,
                Part::Topic => out.write_all(topic.as_bytes())?,
                Part::Partition => write!(out, "{partition}")?,
                Part::Offset => write!(out, "{}", record.offset)?,
                Part::Timestamp => write!(out, "{}", record.timestamp)?,
                Part::KafkaKey => out.write_all(record.key.as_deref().unwrap_or(b"null"))?,
                Part::KafkaValue => out.write_all(record.value.as_deref().unwrap_or(b"null"))?,
                Part::KafkaHeaders if record.headers.is_empty() => out.write_all(b"NO_HEADERS")?,
                Part::KafkaHeaders => write_headers(out, record, b":", b"null")?,
                Part::Headers => write_headers(out, record, b"=", b"NULL")?,
            }
        }
        Ok(())
    }
}

/// Writes comma-separated headers, with `separator` after each name and `null` for a null value.
fn write_headers(
    out: &mut impl Write,
    record: &Record,
    separator: &[u8],
    null: &[u8],
) -> io::Result<()> {
    for (at, header) in record.headers.iter().enumerate() {
        out.write_all(if at == 0 { b"" } else { b"," })?;
        out.write_all(&header.key)?;
        out.write_all(separator)?;
        out.write_all(header.value.as_deref().unwrap_or(null))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use tailwater_client::Header;

    use super::*;

    #[test]
    fn properties_select_fields_in_kafka_order() {
        let record = Record {
            offset: 7,
            timestamp: 99,
            ..Record::new("v")
        };
        for (properties, expected) in [
            ("print.key=true", "null\tv\n"),
            ("print.value=false", ""),
            ("print.key=true print.value=false", "null\n"),
            ("print.headers=true key.separator=%", "NO_HEADERS%v\n"),
            (
                "print.offset=true print.partition=true print.timestamp=true",
                "CreateTime:99\tPartition:3\tOffset:7\tv\n",
            ),
        ] {
            let arguments: Vec<String> = properties.split(' ').map(String::from).collect();
            let template = Template::from_properties(&arguments, || Ok("CreateTime")).unwrap();
            let mut out: Vec<u8> = Vec::new();
            let mut pipe = TerminalSafe::new(&mut out, false);
            template.write(&mut pipe, "t", 3, &record).unwrap();
            assert_eq!(out, expected.as_bytes(), "{properties}");
        }
    }

    #[test]
    fn formats_every_record_field() {
        let record = Record {
            offset: 7,
            timestamp: 99,
            key: None,
            value: Some(Bytes::from_static(b"v\xff")),
            headers: vec![
                Header {
                    key: Bytes::from_static(b"a"),
                    value: None,
                },
                Header {
                    key: Bytes::from_static(b"b"),
                    value: Some(Bytes::from_static(b"1")),
                },
            ],
        };
        let mut out = Vec::new();
        let template = Template::parse(r"%t[%p]@%o %T %K:%k %S:%s %h 100%%\x21\n").unwrap();
        let mut pipe = TerminalSafe::new(&mut out, false);
        template.write(&mut pipe, "t", 3, &record).unwrap();
        assert_eq!(out, b"t[3]@7 99 -1: 2:v\xff a=NULL,b=1 100%!\n");
        for invalid in ["%", "%z", r"\q", r"\xg0"] {
            assert!(Template::parse(invalid).is_err(), "{invalid}");
        }
    }
}

//! Lossless conversion between records and JSON.
//!
//! The format is `{"topic", "partition", "offset", "timestamp", "key", "value", "headers": [{"key", "value"}]}`. UTF-8
//! bytes become a string, other bytes become `{"base64": "..."}`, and null stays null.

use std::io::Write;

use anyhow::Context;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use jiff::Timestamp;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize, Serializer};
use serde_json::value::RawValue;
use tailwater_client::{Header, Record};

/// Serializer for optional bytes.
struct JsonBytes<'a>(Option<&'a Bytes>);

impl Serialize for JsonBytes<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        #[derive(Serialize)]
        struct Binary {
            base64: String,
        }
        match self
            .0
            .map(|bytes| std::str::from_utf8(bytes).map_err(|_| bytes))
        {
            None => serializer.serialize_none(),
            Some(Ok(text)) => serializer.serialize_str(text),
            Some(Err(bytes)) => Binary {
                base64: STANDARD.encode(bytes),
            }
            .serialize(serializer),
        }
    }
}

#[derive(Serialize)]
struct JsonHeader<'a> {
    key: JsonBytes<'a>,
    value: JsonBytes<'a>,
}

#[derive(Serialize)]
struct JsonRecord<'a> {
    topic: &'a str,
    partition: i32,
    offset: i64,
    timestamp: i64,
    key: JsonBytes<'a>,
    value: JsonBytes<'a>,
    headers: Vec<JsonHeader<'a>>,
}

fn to_json_record<'a>(topic: &'a str, partition: i32, record: &'a Record) -> JsonRecord<'a> {
    let headers = record.headers.iter().map(|header| JsonHeader {
        key: JsonBytes(Some(&header.key)),
        value: JsonBytes(header.value.as_ref()),
    });
    JsonRecord {
        topic,
        partition,
        offset: record.offset,
        timestamp: record.timestamp,
        key: JsonBytes(record.key.as_ref()),
        value: JsonBytes(record.value.as_ref()),
        headers: headers.collect(),
    }
}

/// Writes a record as one line of JSON.
pub(crate) fn write_record(
    out: &mut impl Write,
    topic: &str,
    partition: i32,
    record: &Record,
) -> anyhow::Result<()> {
    let wrote = serde_json::to_writer(&mut *out, &to_json_record(topic, partition, record));
    wrote.map_err(std::io::Error::from)?;
    Ok(out.write_all(b"\n")?)
}

/// A parsed input line. Unknown fields are rejected, because JSON in another format would silently lose its data.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Read<'a> {
    #[serde(default, rename = "topic")]
    _topic: IgnoredAny,
    #[serde(default, rename = "offset")]
    _offset: IgnoredAny,
    partition: Option<i32>,
    timestamp: Option<i64>,
    #[serde(borrow)]
    key: Option<&'a RawValue>,
    #[serde(borrow)]
    value: &'a RawValue,
    #[serde(borrow)]
    headers: Option<Vec<ReadHeader<'a>>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ReadHeader<'a> {
    #[serde(borrow)]
    key: &'a RawValue,
    #[serde(borrow)]
    value: &'a RawValue,
}

/// Decodes a string, `{"base64": ...}` or null. Returns `None` for any other JSON value.
fn to_bytes(json: &RawValue) -> anyhow::Result<Option<Option<Bytes>>> {
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Binary {
        base64: String,
    }
    let text = json.get();
    Ok(match text.as_bytes().first() {
        Some(b'n') => Some(None),
        Some(b'"') => Some(Some(Bytes::from(serde_json::from_str::<String>(text)?))),
        Some(b'{') => match serde_json::from_str::<Binary>(text) {
            Ok(binary) => Some(Some(Bytes::from(STANDARD.decode(binary.base64)?))),
            Err(_) => None,
        },
        _ => None,
    })
}

/// Parses a line into a record and its partition, if it specifies one.
pub(crate) fn to_record(line: &str) -> anyhow::Result<(Option<i32>, Record)> {
    let of: Read<'_> = serde_json::from_str(line)?;
    let plain = |json: &RawValue, what: &str| {
        let bytes = to_bytes(json)?;
        bytes.with_context(|| format!("`{what}` is neither a string nor {{\"base64\": ...}}"))
    };
    let headers = of.headers.unwrap_or_default().into_iter().map(|header| {
        let key = plain(header.key, "header key")?;
        Ok(Header {
            key: key.context("a header has no key")?,
            value: plain(header.value, "header value")?,
        })
    });
    // Any other JSON value is used verbatim as the record's value.
    let own_text = || Some(Bytes::copy_from_slice(of.value.get().as_bytes()));
    let key = of.key.map(|key| plain(key, "key")).transpose()?;
    let now = || Timestamp::now().as_millisecond();
    let record = Record {
        offset: -1,
        timestamp: of.timestamp.unwrap_or_else(now),
        key: key.flatten(),
        value: to_bytes(of.value)?.unwrap_or_else(own_text),
        headers: headers.collect::<anyhow::Result<_>>()?,
    };
    Ok((of.partition, record))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arbitrary_bytes_round_trip() {
        let binary = Bytes::from_static(&[0, 159, 146, 150]);
        let record = Record {
            offset: 7,
            timestamp: 1_700_000_000_123,
            key: Some(binary.clone()),
            value: Some(Bytes::from_static("{\"a\": \"\u{e9}\\\"\"}\n".as_bytes())),
            headers: vec![
                Header {
                    key: binary,
                    value: None,
                },
                Header {
                    key: Bytes::new(),
                    value: Some(Bytes::new()),
                },
            ],
        };
        let mut line = Vec::new();
        write_record(&mut line, "t", 3, &record).unwrap();
        let line = String::from_utf8(line).unwrap();
        let (partition, back) = to_record(&line).unwrap();
        assert_eq!(
            (partition, back),
            (
                Some(3),
                Record {
                    offset: -1,
                    ..record
                }
            )
        );
        let (partition, bare) = to_record(r#"{"value": {"a": 1.10}}"#).unwrap();
        assert_eq!(
            (partition, bare.value.as_deref()),
            (None, Some(&br#"{"a": 1.10}"#[..]))
        );
        for invalid in [
            "",
            "[]",
            r#"{"value": "", "key": 5}"#,
            r#"{"id": 5, "name": "no record"}"#,
            r#"{"key": "deletes"}"#,
            r#"{"headers": 1}"#,
            r#"{"value": {"base64": "!"}}"#,
        ] {
            assert!(to_record(invalid).is_err(), "{invalid}");
        }
    }
}

//! Writes records as lines of JSON in the format of [`JsonRecord`], and parses such lines.

use std::io::Write;

use anyhow::Context;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;

use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::value::RawValue;
use tailwater_client::{Header, JsonRecord, Record, now_ms};

/// Writes a record as one line of JSON.
pub(crate) fn write_record(
    out: &mut impl Write,
    topic: &str,
    partition: i32,
    record: &Record,
) -> anyhow::Result<()> {
    let wrote = serde_json::to_writer(&mut *out, &JsonRecord::new(topic, partition, record));
    wrote.map_err(std::io::Error::from)?;
    Ok(out.write_all(b"\n")?)
}

/// A parsed input line. Unknown fields are rejected, because JSON in another format would silently
/// lose its data.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a JSON object")]
struct InputLine<'a> {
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
    headers: Option<Vec<InputHeader<'a>>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a JSON object")]
struct InputHeader<'a> {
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

/// A record to send.
pub(crate) struct InputRecord {
    /// The partition, if the input specifies one.
    pub(crate) partition: Option<i32>,
    pub(crate) record: Record,
}

/// Parses a line into a record and its partition, if it specifies one.
pub(crate) fn to_record(line: &str) -> anyhow::Result<InputRecord> {
    let parsed: InputLine<'_> = serde_json::from_str(line)?;
    let plain = |json: &RawValue, what: &str| {
        let bytes = to_bytes(json)?;
        bytes.with_context(|| format!("`{what}` is neither a string nor {{\"base64\": ...}}"))
    };

    let headers = parsed
        .headers
        .unwrap_or_default()
        .into_iter()
        .map(|header| {
            let key = plain(header.key, "header key")?;
            Ok(Header {
                key: key.context("a header has no key")?,
                value: plain(header.value, "header value")?,
            })
        });

    // Any other JSON value is used verbatim as the record's value.
    let own_text = || Some(Bytes::copy_from_slice(parsed.value.get().as_bytes()));
    let key = parsed.key.map(|key| plain(key, "key")).transpose()?;

    let record = Record {
        offset: -1,
        timestamp: parsed.timestamp.unwrap_or_else(now_ms),
        key: key.flatten(),
        value: to_bytes(parsed.value)?.unwrap_or_else(own_text),
        headers: headers.collect::<anyhow::Result<_>>()?,
    };
    Ok(InputRecord {
        partition: parsed.partition,
        record,
    })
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
        let InputRecord {
            partition,
            record: back,
        } = to_record(&line).unwrap();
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
        let InputRecord {
            partition,
            record: bare,
        } = to_record(r#"{"value": {"a": 1.10}}"#).unwrap();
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

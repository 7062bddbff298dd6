//! Renders records as text. Control characters are escaped, and binary data is shown in
//! hexadecimal.

use std::fmt::Write as _;

use bytes::Bytes;
use maud::{Html, html};
use tailwater_security::escape;

use super::decoder::{DecodedRecord, Decoder, Decoding};
use super::json;
use crate::location::Location;
use crate::view::{format, prose};

/// The bytes of a key or value that are shown in a collapsed row, in an expanded row, and on a
/// record's own page.
const SUMMARY_BYTES_MAX: usize = 200;
const ROW_BYTES_MAX: usize = 8 << 10;
pub(crate) const PAGE_BYTES_MAX: usize = 256 << 10;
/// The number of headers that are shown. Each header's key and value is cut off at the record's
/// limit divided by this number.
const HEADERS_MAX: usize = 32;

/// Escapes control and bidirectional characters, except line breaks and tabs.
pub(crate) fn visible(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            '\n' | '\t' => out.push(c),
            _ => escape::push_escaped(&mut out, c),
        }
    }
    out
}

/// Returns up to `limit` bytes as text, or `None` if they are binary.
fn text_prefix(bytes: &[u8], limit: usize) -> Option<&str> {
    // A small binary number is valid UTF-8, but starts with a zero byte.
    if bytes.first() == Some(&0) {
        return None;
    }

    match str::from_utf8(&bytes[..bytes.len().min(limit)]) {
        Ok(text) => Some(text),
        // The limit has split a character.
        Err(error) if error.error_len().is_none() && bytes.len() > limit => {
            str::from_utf8(&bytes[..error.valid_up_to()]).ok()
        }
        Err(_) => None,
    }
}

/// Formats up to `limit` bytes in hexadecimal, 32 to a line.
fn hex(bytes: &[u8], limit: usize) -> String {
    let mut out = String::new();
    for (index, byte) in (1..).zip(bytes.iter().take(limit)) {
        // Writing to a string does not fail.
        let _ = write!(
            out,
            "{byte:02x}{}",
            if index % 32 == 0 { '\n' } else { ' ' }
        );
    }
    out
}

/// Renders up to `limit` bytes of a key or value inline, as text or in hexadecimal.
pub(crate) fn summary(bytes: Option<&Bytes>, limit: usize) -> Html {
    html! {
        @match bytes {
            None => { i.muted { "null" } }
            Some(bytes) => {
                @match text_prefix(bytes, limit) {
                    Some(text) => { (visible(text)) }
                    None => { i.muted { "binary " } (hex(bytes, limit)) }
                }
                @if bytes.len() > limit { "…" }
            }
        }
    }
}

/// Renders a key or value under a heading with its kind and size.
fn field(label: &str, bytes: Option<&Bytes>, decoding: &Decoding, limit: usize) -> Html {
    let Some(bytes) = bytes else {
        return html! { h2 { (label) " " span.muted { "null" } } };
    };
    let (kind, content) = match text_prefix(bytes, limit) {
        None => ("binary", html! { (hex(bytes, limit)) }),
        Some(text) => json::format(text).map_or_else(
            || ("text", html! { (visible(text)) }),
            |json| ("JSON", json),
        ),
    };
    html! {
        h2 {
            (label) " "
            span.muted {
                @match decoding {
                    Decoding::Schema(id) => { "decoded with schema " (id) }
                    Decoding::Encoded(encoding) => { "decoded as " (encoding.name()) }
                    _ => { (kind) ", " (format::bytes(bytes.len() as f64)) }
                }
                @if bytes.len() > limit { ", showing the first " (format::bytes(limit as f64)) }
            }
        }
        pre { (content) }
        @match decoding {
            Decoding::Mismatch(error) => { p.banner.warning { "Not decoded: " (error.to_string()) "." } }
            Decoding::Undecoded(reason) => { p.banner.warning { (prose(&visible(reason))) } }
            _ => {}
        }
    }
}

/// Renders a record's value, key and headers, each cut off at a size derived from `limit`.
pub(crate) fn details(decoded: &DecodedRecord, limit: usize) -> Html {
    let record = &decoded.record;
    html! {
        div.record-details {
            div { (field("Value", record.value.as_ref(), &decoded.value, limit)) }
            div {
                (field("Key", record.key.as_ref(), &decoded.key, limit))
                h2 {
                    "Headers "
                    span.muted {
                        (record.headers.len())
                        @if record.headers.len() > HEADERS_MAX { ", showing the first " (HEADERS_MAX) }
                    }
                }
                dl.mono {
                    @for header in record.headers.iter().take(HEADERS_MAX) {
                        dt { (summary(Some(&header.key), limit / HEADERS_MAX)) }
                        dd { (summary(header.value.as_ref(), limit / HEADERS_MAX)) }
                    }
                }
            }
        }
    }
}

/// Renders the notice above the records of a masked topic.
pub(crate) fn mask_notice() -> Html {
    html! { p.banner.neutral { "This topic has masked fields. Filters and downloads see only the masked messages." } }
}

pub(crate) fn heading() -> Html {
    html! {
        div.record-heading {
            span { "Timestamp" }
            span.number { "Partition" }
            span.number { "Offset" }
            span { "Key" }
            span { "Value" }
        }
    }
}

/// Renders a record as a row that expands.
pub(crate) fn row(decoder: &Decoder, partition: i32, decoded: &DecodedRecord) -> Html {
    linked_row(
        &decoder.link(partition, decoded.record.offset),
        partition,
        decoded,
    )
}

fn linked_row(link: &Location, partition: i32, decoded: &DecodedRecord) -> Html {
    let record = &decoded.record;
    let part = |bytes: Option<&Bytes>, decoding: &Decoding| {
        html! {
            @if let Decoding::Mismatch(_) = decoding { i.muted { "not decoded: " } }
            (summary(bytes, SUMMARY_BYTES_MAX))
        }
    };
    html! {
        details.record {
            summary {
                span { (format::timestamp(record.timestamp)) }
                span.number { (partition) }
                span.number { (record.offset) }
                span.mono { (part(record.key.as_ref(), &decoded.key)) }
                span.mono { (part(record.value.as_ref(), &decoded.value)) }
            }
            (details(decoded, ROW_BYTES_MAX))
            p { a.button href=(link) { "Open message" } }
        }
    }
}

#[cfg(test)]
mod tests {
    use tailwater_client::{Header, Record};

    use super::*;

    fn rendered(bytes: Vec<u8>, headers: usize) -> String {
        let bytes = Bytes::from(bytes);
        let header = Header {
            key: bytes.clone(),
            value: Some(bytes.clone()),
        };
        let record = Record {
            key: Some(bytes.clone()),
            value: Some(bytes),
            headers: vec![header; headers],
            ..Record::default()
        };
        let decoded = DecodedRecord {
            record,
            ..DecodedRecord::default()
        };
        linked_row(&Location::new("/"), 0, &decoded).into_string()
    }

    #[test]
    fn renders_markup_and_control_characters_as_text() {
        let html = rendered("<img>\u{202e}\0".into(), 1);
        assert_eq!(
            html.matches(r"&lt;img&gt;\u202e\u0000").count(),
            6,
            "{html}"
        );
        assert!(rendered(vec![0xff, 1], 0).contains("ff 01"));
        assert!(rendered(vec![0, 42], 0).contains("00 2a"));
    }

    #[test]
    fn cuts_off_large_records_between_characters() {
        let html = rendered("€".repeat(1 << 18).into(), 10_000);
        assert!(html.len() < 5 * ROW_BYTES_MAX && !html.contains("binary"));
    }
}

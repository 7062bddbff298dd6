//! A certificate's subject as Java's `X500Principal.getName()` formats it (RFC 2253).
//!
//! The broker derives the principal of a TLS client from [`distinguished_name`]. ACLs and mapping
//! rules that were written for Kafka match only if the text is exactly the same, including the
//! order of the attributes and their escapes.

use std::fmt::Write as _;

use super::parse_certificate;
use crate::asn1::{self, Element, SEQUENCE, SET};

const UTF8_STRING: u8 = 0x0c;
const PRINTABLE_STRING: u8 = 0x13;
const TELETEX_STRING: u8 = 0x14;
const IA5_STRING: u8 = 0x16;
const GENERAL_STRING: u8 = 0x1b;
const BMP_STRING: u8 = 0x1e;

/// Formats the subject of a DER certificate as Java does: `CN=alice,OU=dev,O=acme`.
///
/// Returns `None` if the certificate is malformed. Invalid UTF-8 and UTF-16 also count as
/// malformed. Java replaces them with U+FFFD, which would give different subjects the same name.
pub fn distinguished_name(certificate: &[u8]) -> Option<String> {
    format_name(parse_certificate(certificate)?.subject().as_raw())
}

/// Returns the common name (CN) in the subject of a DER certificate. Returns `None` unless the
/// subject has exactly one, in UTF-8 or a subset of it.
pub fn common_name(certificate: &[u8]) -> Option<String> {
    let certificate = parse_certificate(certificate)?;
    let names = Vec::from_iter(certificate.subject().iter_common_name());
    let [name] = names[..] else {
        return None;
    };
    name.as_str().ok().map(str::to_owned)
}

/// Formats a name's relative distinguished names (RDNs), last first. An RDN with several attributes
/// joins them with `+`.
fn format_name(name: &[u8]) -> Option<String> {
    let format_rdn = |rdn: Element<'_>| {
        let attributes = rdn.children(SET)?.into_iter().map(format_attribute);
        Some(attributes.collect::<Option<Vec<_>>>()?.join("+"))
    };
    let rdns = asn1::fields(name)?.into_iter().rev().map(format_rdn);
    Some(rdns.collect::<Option<Vec<_>>>()?.join(","))
}

/// Formats one attribute as `TYPE=VALUE`.
fn format_attribute(attribute: Element<'_>) -> Option<String> {
    let [kind, value] = attribute.children(SEQUENCE)?[..] else {
        return None;
    };
    let oid = kind.dotted_oid()?;
    let keyword = keyword(&oid);
    let mut formatted = format!("{}=", keyword.unwrap_or(&oid));

    let text: String = match (keyword, value.tag) {
        (Some(_), UTF8_STRING) => str::from_utf8(value.content).ok()?.to_owned(),
        (Some(_), PRINTABLE_STRING | TELETEX_STRING | IA5_STRING | GENERAL_STRING) => {
            value.content.iter().copied().map(char::from).collect()
        }
        (Some(_), BMP_STRING) => {
            let (units, []) = value.content.as_chunks() else {
                return None;
            };
            let units = units.iter().copied().map(u16::from_be_bytes);
            char::decode_utf16(units).collect::<Result<_, _>>().ok()?
        }
        // Without a keyword or a string type, the value is `#` and its encoding in hexadecimal.
        _ => {
            formatted.push('#');
            for byte in value.encoded {
                write!(formatted, "{byte:02x}").ok()?;
            }
            return Some(formatted);
        }
    };
    push_escaped(&mut formatted, &text);
    Some(formatted)
}

/// Returns RFC 2253's keyword for an attribute type.
fn keyword(oid: &str) -> Option<&'static str> {
    Some(match oid {
        "2.5.4.3" => "CN",
        "2.5.4.6" => "C",
        "2.5.4.7" => "L",
        "2.5.4.8" => "ST",
        "2.5.4.9" => "STREET",
        "2.5.4.10" => "O",
        "2.5.4.11" => "OU",
        "0.9.2342.19200300.100.1.25" => "DC",
        "0.9.2342.19200300.100.1.1" => "UID",
        _ => return None,
    })
}

/// Appends a value, escaping its special characters and its leading and trailing padding.
fn push_escaped(formatted: &mut String, value: &str) {
    const PADDING: [char; 2] = [' ', '\r'];
    let leading_bytes = value.len() - value.trim_start_matches(PADDING).len();
    let unpadded = leading_bytes..value.trim_end_matches(PADDING).len();
    for (index, character) in value.char_indices() {
        if character == '\0' {
            formatted.push_str("\\00");
            continue;
        }
        if !unpadded.contains(&index) || ",=+<>#;\"\\".contains(character) {
            formatted.push('\\');
        }
        formatted.push(character);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_subjects_as_java_does() {
        let vectors = include_str!("../../testdata/subjects.jsonl");
        for line in vectors.lines() {
            let [subject, expected]: [String; 2] = serde_json::from_str(line).unwrap();
            let name = format_name(&crate::from_base64(&subject).unwrap());
            let expected = Some(expected).filter(|name| !name.contains('\u{fffd}'));
            assert_eq!(name, expected, "{line}");
        }
        assert_eq!(distinguished_name(b"no certificate"), None);
    }
}

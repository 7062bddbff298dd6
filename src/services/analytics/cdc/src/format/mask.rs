//! The replacement of a column's values, as with Debezium's `column.mask.*` and
//! `column.truncate.*`.

use std::borrow::Cow;

use ring::digest::{Context, SHA256};

use crate::schema::{Datum, PLACEHOLDER, Schema, Type};

/// The start of Java's serialized form of any object: a magic number and a version.
const JAVA_STREAM_HEADER: [u8; 4] = [0xac, 0xed, 0, 5];
const JAVA_STRING: u8 = 0x74;
const JAVA_LONG_STRING: u8 = 0x7c;

/// A mask, with its salt if it has one.
#[derive(Clone)]
pub(super) enum Masker {
    Hash { salted: Box<Context>, is_java: bool },
    Stars(usize),
    Truncate(usize),
}

impl Masker {
    pub(super) fn hash(salt: &str, is_java: bool) -> Self {
        let mut salted = Box::new(Context::new(&SHA256));
        salted.update(salt.as_bytes());
        Self::Hash { salted, is_java }
    }

    /// Returns the schema of the masked values, or `None` if the mask does not apply to the type.
    pub(super) fn schema(&self, original: &Schema) -> Option<Schema> {
        let kind = match (self, &original.kind) {
            // A part of a JSON document or of a UUID is only text.
            (Self::Hash { .. } | Self::Stars(_), _) | (Self::Truncate(_), Type::String) => {
                Type::String
            }
            (Self::Truncate(_), Type::Bytes) if original.name.is_none() => Type::Bytes,
            (Self::Truncate(_), _) => return None,
        };

        let schema = kind.required().optional(original.is_optional);
        Some(match self {
            Self::Truncate(length) => schema.with("truncateLength", length),
            Self::Hash { .. } | Self::Stars(_) => schema.with("masked", true),
        })
    }

    /// Masks a value. Null and the placeholder for an unchanged value stay as they are.
    pub(super) fn apply<'a>(&self, value: Datum<'a>) -> Datum<'a> {
        match (self, value) {
            (_, Datum::Null) => Datum::Null,
            (Self::Stars(length), _) => Datum::Text("*".repeat(*length).into()),
            (_, Datum::Text(text)) if text == PLACEHOLDER => Datum::Text(text),
            (_, Datum::Bytes(bytes)) if bytes == PLACEHOLDER.as_bytes() => Datum::Bytes(bytes),
            (Self::Truncate(length), Datum::Text(text)) => {
                Datum::Text(Cow::Owned(text.chars().take(*length).collect()))
            }
            (Self::Truncate(length), Datum::Bytes(mut bytes)) => {
                bytes.truncate(*length);
                Datum::Bytes(bytes)
            }
            (Self::Hash { salted, is_java }, Datum::Text(text)) => {
                let mut digest = Context::clone(salted);
                if *is_java {
                    digest.update(&java_serialized(&text));
                } else {
                    digest.update(text.as_bytes());
                }
                Datum::Text(hex::encode(digest.finish()).into())
            }
            _ => unreachable!("a hashed column is text, and a truncated one is text or binary"),
        }
    }
}

/// Returns a string as Java's `ObjectOutputStream` writes it (Java Object Serialization
/// Specification, section 6.2).
fn java_serialized(text: &str) -> Vec<u8> {
    // Java's modified UTF-8 encodes each UTF-16 unit by itself, and takes two bytes for zero.
    let mut encoded = Vec::with_capacity(text.len());
    for unit in text.encode_utf16() {
        let continuation = |shift: u16| 0x80 | ((unit >> shift) & 0x3f) as u8;
        match unit {
            1..0x80 => encoded.push(unit as u8),
            0 | 0x80..0x800 => encoded.extend([0xc0 | (unit >> 6) as u8, continuation(0)]),
            _ => encoded.extend([0xe0 | (unit >> 12) as u8, continuation(6), continuation(0)]),
        }
    }

    let mut serialized = JAVA_STREAM_HEADER.to_vec();
    if let Ok(length) = u16::try_from(encoded.len()) {
        serialized.push(JAVA_STRING);
        serialized.extend(length.to_be_bytes());
    } else {
        serialized.push(JAVA_LONG_STRING);
        serialized.extend((encoded.len() as u64).to_be_bytes());
    }
    serialized.extend(encoded);
    serialized
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hash_covers_the_salt_and_then_the_text() {
        // The SHA-256 of "abc", from FIPS 180-2.
        let expected = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
        assert_eq!(Masker::hash("a", false).apply("bc".into()), expected.into());
    }

    #[test]
    fn java_serializes_zero_and_surrogates_in_its_own_way() {
        let serialized = hex::encode(java_serialized("a\0😀"));
        assert_eq!(serialized, "aced000574000961c080eda0bdedb880");
    }

    #[test]
    fn null_and_unchanged_values_stay_recognizable() {
        for masker in [Masker::hash("salt", true), Masker::Truncate(2)] {
            assert_eq!(masker.apply(Datum::Null), Datum::Null);
            assert_eq!(masker.apply(PLACEHOLDER.into()), PLACEHOLDER.into());
        }
    }

    #[test]
    fn truncation_counts_characters() {
        assert_eq!(Masker::Truncate(2).apply("äöü".into()), "äö".into());
        assert!(
            Masker::Truncate(2)
                .schema(&Type::Int32.required())
                .is_none()
        );
    }
}

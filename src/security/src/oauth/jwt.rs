//! Parsing of a JWT's compact serialization (RFC 7515, section 7.1).
//!
//! A token is three Base64 parts joined by dots: a JSON header, JSON claims, and the signature. The
//! validator calls [`Jwt::parse`] first, on untrusted input, and checks the signature and the
//! claims afterwards.

use std::collections::BTreeMap;
use std::fmt;

use base64::Engine as _;
use base64::alphabet::URL_SAFE;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use serde::de::{Deserializer as _, Error as _, MapAccess, Visitor};
use serde_json::Value;

use super::InvalidToken;

/// The size limit of a token. Providers issue a few kilobytes.
const TOKEN_BYTES_MAX: usize = 64 * 1024;

const MALFORMED: InvalidToken = InvalidToken("the token is not a well-formed JWT");

/// A token that has been parsed but not validated.
pub(super) struct Jwt<'a> {
    pub(super) header: Fields,
    pub(super) claims: Fields,
    /// The encoded header and claims, which the signature covers.
    pub(super) signing_input: &'a str,
    pub(super) signature: Vec<u8>,
}

impl<'a> Jwt<'a> {
    /// Splits and decodes `HEADER.CLAIMS.SIGNATURE`.
    pub(super) fn parse(token: &'a str) -> Result<Self, InvalidToken> {
        if token.len() > TOKEN_BYTES_MAX {
            return Err(InvalidToken("the token is larger than 64 KiB"));
        }

        let (signing_input, signature) = token.rsplit_once('.').ok_or(MALFORMED)?;
        let (header, claims) = signing_input.split_once('.').ok_or(MALFORMED)?;
        Ok(Self {
            header: Fields::decode(header).ok_or(MALFORMED)?,
            claims: Fields::decode(claims).ok_or(MALFORMED)?,
            signing_input,
            signature: decode_base64(signature).ok_or(MALFORMED)?,
        })
    }

    /// Rejects headers that change the token's meaning: critical extensions, unencoded payloads and
    /// nested tokens.
    pub(super) fn reject_extensions(&self) -> Result<(), InvalidToken> {
        let is_empty = |names: &Value| names.as_array().is_some_and(Vec::is_empty);
        let is_critical = !self.header.get("crit").is_none_or(is_empty);
        let is_unencoded = self.header.get("b64") == Some(&Value::Bool(false));
        let content = self
            .header
            .string("cty", "the cty header is not a string")?;
        let content = content.unwrap_or_default().to_ascii_lowercase();

        if is_critical || is_unencoded || matches!(&*content, "jwt" | "application/jwt") {
            Err(InvalidToken(
                "the token's crit, b64 or cty header is not supported",
            ))
        } else {
            Ok(())
        }
    }
}

/// A token's header or claims: a JSON object without duplicate names.
pub(super) struct Fields(BTreeMap<String, Value>);

impl Fields {
    fn decode(encoded: &str) -> Option<Self> {
        let json = decode_base64(encoded)?;
        let mut parser = serde_json::Deserializer::from_slice(&json);
        let fields = parser.deserialize_map(FieldsVisitor).ok()?;
        parser.end().ok()?;
        Some(fields)
    }

    /// Returns a field, unless it is absent or null.
    pub(super) fn get(&self, name: &str) -> Option<&Value> {
        self.0.get(name).filter(|value| !value.is_null())
    }

    /// Returns a field that may be nested, such as `realm_access.roles`, unless it is absent or null.
    ///
    /// A name may itself contain dots, as Auth0's `https://example.com/roles` does, so the longest
    /// name that exists is taken at each level. If the path leads through a value that is not an
    /// object, the result is `null`, which no caller accepts as the type of its claim.
    pub(super) fn find(&self, path: &str) -> Option<&Value> {
        find_in(&|name| self.0.get(name), path)
    }

    /// Returns an optional string field. Fails with `error` if it has another type.
    pub(super) fn string(
        &self,
        name: &str,
        error: &'static str,
    ) -> Result<Option<&str>, InvalidToken> {
        let field = self.get(name).map(Value::as_str);
        field
            .map(|text| text.ok_or(InvalidToken(error)))
            .transpose()
    }
}

/// Implements [`Fields::find`] for the object whose fields `field` returns.
fn find_in<'a>(field: &dyn Fn(&str) -> Option<&'a Value>, path: &str) -> Option<&'a Value> {
    let present = |name: &str| field(name).filter(|value| !value.is_null());
    if let Some(value) = present(path) {
        return Some(value);
    }

    path.rmatch_indices('.').find_map(|(dot, _)| {
        let (outer, inner) = path.split_at(dot);
        match present(outer)? {
            Value::Object(object) => find_in(&|name| object.get(name), &inner[1..]),
            _ => Some(&Value::Null),
        }
    })
}

/// A JSON visitor that rejects duplicate field names, which the identity provider's parser and ours
/// could interpret differently.
struct FieldsVisitor;

impl<'de> Visitor<'de> for FieldsVisitor {
    type Value = Fields;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Fields, A::Error> {
        let mut fields = BTreeMap::new();
        while let Some((name, value)) = map.next_entry()? {
            if fields.insert(name, value).is_some() {
                return Err(A::Error::custom("duplicate name"));
            }
        }
        Ok(Fields(fields))
    }
}

/// Decodes Base64 in either alphabet, with or without padding and line breaks, as Kafka does.
pub(super) fn decode_base64(text: &str) -> Option<Vec<u8>> {
    const LENIENT: GeneralPurposeConfig = GeneralPurposeConfig::new()
        .with_decode_padding_mode(DecodePaddingMode::Indifferent)
        .with_decode_allow_trailing_bits(true);
    const ENGINE: GeneralPurpose = GeneralPurpose::new(&URL_SAFE, LENIENT);
    let url_safe = text.bytes().filter_map(|byte| match byte {
        b'+' => Some(b'-'),
        b'/' => Some(b'_'),
        byte => (!byte.is_ascii_whitespace()).then_some(byte),
    });
    ENGINE.decode(url_safe.collect::<Vec<u8>>()).ok()
}

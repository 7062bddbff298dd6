//! Splitting and joining of DER elements (X.690), for the keystore and certificate code that needs
//! their exact bytes.
//!
//! An element is a tag, a length and the content, which may consist of further elements. [`fields`]
//! and [`Element::children`] take an element apart one level at a time, and [`encode`] builds an
//! element. The parsing functions return `None` for malformed input or an unexpected tag.

use x509_parser::asn1_rs::{Any, FromDer as _};

pub(crate) const INTEGER: u8 = 0x02;
pub(crate) const BIT_STRING: u8 = 0x03;
pub(crate) const OCTET_STRING: u8 = 0x04;
pub(crate) const OID: u8 = 0x06;
pub(crate) const SEQUENCE: u8 = 0x30;
pub(crate) const SET: u8 = 0x31;
/// `[0] EXPLICIT`.
pub(crate) const EXPLICIT_0: u8 = 0xa0;
/// `[1] EXPLICIT`.
pub(crate) const EXPLICIT_1: u8 = 0xa1;

/// One DER element. It has no `Debug`, because it may hold a private key.
#[derive(Clone, Copy)]
pub(crate) struct Element<'a> {
    /// The identifier octet.
    pub(crate) tag: u8,
    /// The bytes after the header.
    pub(crate) content: &'a [u8],
    /// The header and the content.
    pub(crate) encoded: &'a [u8],
}

impl<'a> Element<'a> {
    /// Parses the element at the start of `bytes`, and ignores what follows it.
    pub(crate) fn first(bytes: &'a [u8]) -> Option<Self> {
        let (rest, any) = Any::from_der(bytes).ok()?;
        Some(Self {
            tag: *bytes.first()?,
            content: any.data,
            encoded: bytes.get(..bytes.len() - rest.len())?,
        })
    }

    /// Returns the content if the element has this tag.
    pub(crate) fn content_of(self, tag: u8) -> Option<&'a [u8]> {
        (self.tag == tag).then_some(self.content)
    }

    /// Returns the nested elements if the element has this tag.
    pub(crate) fn children(self, tag: u8) -> Option<Vec<Self>> {
        let mut rest = self.content_of(tag)?;
        let mut children = Vec::new();
        while !rest.is_empty() {
            let child = Self::first(rest)?;
            rest = rest.get(child.encoded.len()..)?;
            children.push(child);
        }
        Some(children)
    }

    /// Formats an object identifier in dotted decimal notation.
    pub(crate) fn dotted_oid(self) -> Option<String> {
        let mut arcs = Vec::new();

        // Each arc is a base-128 number, in which every byte but the last has its high bit set.
        for digits in self.content_of(OID)?.split_inclusive(|byte| *byte < 0x80) {
            // Reject a leading zero digit and a truncated arc.
            if digits.first() == Some(&0x80) || *digits.last()? >= 0x80 {
                return None;
            }
            let append =
                |arc: u128, digit: &u8| Some(arc.checked_mul(128)? | u128::from(digit & 0x7f));
            let arc = digits.iter().try_fold(0, append)?;

            // The first number encodes two arcs, as 40 times the first plus the second.
            if arcs.is_empty() {
                let root = (arc / 40).min(2);
                arcs.extend([root.to_string(), (arc - root * 40).to_string()]);
            } else {
                arcs.push(arc.to_string());
            }
        }
        (!arcs.is_empty()).then(|| arcs.join("."))
    }
}

/// Returns the fields of the SEQUENCE at the start of `bytes`.
pub(crate) fn fields(bytes: &[u8]) -> Option<Vec<Element<'_>>> {
    Element::first(bytes)?.children(SEQUENCE)
}

/// Encodes an element whose content is the concatenation of `parts`.
pub(crate) fn encode(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
    let content = parts.concat();
    let digits = content.len().to_be_bytes().into_iter();
    let digits: Vec<u8> = digits.skip_while(|digit| *digit == 0).collect();

    // A length below 128 takes one byte. A longer one is preceded by its number of bytes, with the
    // high bit set.
    let mut encoded = vec![tag];
    match digits[..] {
        [] => encoded.push(0),
        [short] if short < 0x80 => encoded.push(short),
        _ => {
            encoded.push(0x80 | digits.len() as u8);
            encoded.extend(digits);
        }
    }
    encoded.extend(content);
    encoded
}

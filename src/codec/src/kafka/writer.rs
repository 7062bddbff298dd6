//! Encodes the primitive types of Kafka's protocol.
//!
//! A message's encoder calls one [`Write`] method for each field. Methods that write a length take
//! the [`LengthEncoding`] of the message's version, which is compact in flexible versions
//! (KIP-482).

use bytes::BufMut;
use uuid::Uuid;

use super::{LengthEncoding, STRING_BYTES_MAX};

/// Kafka's encoding for any [`BufMut`], whose own methods such as `put_i32` already write Kafka's
/// integers. It is a trait so that a response can be written directly into a connection's buffer.
///
/// Panics on a length or count of 2^31 or more.
pub trait Write: BufMut + Sized {
    /// Writes an unsigned varint.
    #[inline]
    fn put_varint(&mut self, mut value: u32) {
        while value >= 0x80 {
            self.put_u8((value as u8) | 0x80);
            value >>= 7;
        }
        self.put_u8(value as u8);
    }

    /// Writes a UUID: 16 bytes, most significant first.
    #[inline]
    fn put_uuid(&mut self, value: Uuid) {
        self.put_slice(value.as_bytes());
    }

    /// Writes the element count of an array or the length of a bytes field.
    #[inline]
    fn put_count(&mut self, lengths: LengthEncoding, count: usize) {
        let count = to_u31(count);
        match lengths {
            LengthEncoding::Fixed => self.put_u32(count),
            LengthEncoding::Compact => self.put_varint(count + 1),
        }
    }

    /// Writes a null array or bytes field.
    #[inline]
    fn put_null_array(&mut self, lengths: LengthEncoding) {
        match lengths {
            LengthEncoding::Fixed => self.put_i32(-1),
            LengthEncoding::Compact => self.put_u8(0),
        }
    }

    /// Writes an array, calling `element` for each of its elements.
    #[inline]
    fn put_array<I>(
        &mut self,
        lengths: LengthEncoding,
        elements: I,
        mut element: impl FnMut(&mut Self, I::Item),
    ) where
        I: IntoIterator<IntoIter: ExactSizeIterator>,
    {
        let elements = elements.into_iter();
        self.put_count(lengths, elements.len());
        for item in elements {
            element(self, item);
        }
    }

    /// Writes a bytes field: its length and its contents.
    #[inline]
    fn put_bytes_field(&mut self, lengths: LengthEncoding, bytes: &[u8]) {
        self.put_count(lengths, bytes.len());
        self.put_slice(bytes);
    }

    /// Writes a string. Text of unknown length must pass through [`truncate_str`] before it is sent
    /// to a peer.
    ///
    /// # Panics
    /// Panics if the string exceeds [`STRING_BYTES_MAX`] and its length is not compact.
    #[inline]
    fn put_str(&mut self, lengths: LengthEncoding, text: &str) {
        match lengths {
            LengthEncoding::Fixed => {
                self.put_i16(
                    i16::try_from(text.len()).expect("string must be shorter than 32 KiB"),
                );
            }
            LengthEncoding::Compact => self.put_count(lengths, text.len()),
        }
        self.put_slice(text.as_bytes());
    }

    /// Writes a nullable string like [`Self::put_str`].
    #[inline]
    fn put_nullable_str(&mut self, lengths: LengthEncoding, text: Option<&str>) {
        match (text, lengths) {
            (Some(text), _) => self.put_str(lengths, text),
            (None, LengthEncoding::Fixed) => self.put_i16(-1),
            (None, LengthEncoding::Compact) => self.put_u8(0),
        }
    }

    /// Writes one tagged field. The section's field count must already be written, as a varint.
    #[inline]
    fn put_tagged_field(&mut self, tag: u32, value: &[u8]) {
        self.put_varint(tag);
        self.put_varint(to_u31(value.len()));
        self.put_slice(value);
    }

    /// Writes a tagged-field section from `(tag, encoded value)` pairs in ascending tag order.
    fn put_tags(&mut self, fields: &[(u32, &[u8])]) {
        self.put_varint(to_u31(fields.len()));
        for (tag, value) in fields {
            self.put_tagged_field(*tag, value);
        }
    }

    /// Writes an empty tagged-field section, if the message version has one.
    #[inline]
    fn put_no_tags(&mut self, lengths: LengthEncoding) {
        if lengths == LengthEncoding::Compact {
            self.put_u8(0);
        }
    }
}

impl<B: BufMut> Write for B {}

#[inline]
fn to_u31(count: usize) -> u32 {
    i32::try_from(count)
        .expect("lengths and counts fit in 31 bits")
        .cast_unsigned()
}

/// Truncates an overlong string, such as an error message that quotes its input, to
/// [`STRING_BYTES_MAX`] bytes at a character boundary.
#[inline]
pub fn truncate_str(text: &str) -> &str {
    &text[..text.floor_char_boundary(STRING_BYTES_MAX)]
}

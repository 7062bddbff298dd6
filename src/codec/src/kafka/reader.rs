//! Decodes the primitive types of Kafka's protocol from untrusted bytes.
//!
//! A message's decoder calls one [`Reader`] method for each field, with the [`LengthEncoding`] of
//! the message's version. A small message can decode to far more memory than its size, for example
//! as a long array of empty strings. The reader therefore *charges* the memory of each array
//! against a limit before the array is allocated.

use uuid::Uuid;

use super::{LengthEncoding, STRING_BYTES_MAX};
use crate::cursor::Cursor;
use crate::error::{DecodeError, MalformedReason};

/// The bytes charged against the decoded-size limit for each tagged field. This bounds the number
/// of tagged fields, since even skipping one takes time.
const TAGGED_FIELD_BYTES: usize = 16;

/// A bounds-checked reader of Kafka's encoding, with an optional limit on the memory of the decoded
/// result.
///
/// It is as lenient as Kafka's: any negative length means null, varint bits beyond 32 are dropped,
/// and trailing bytes are ignored. Every method fails if the input ends early.
#[derive(Debug, Clone)]
pub struct Reader<'a> {
    cursor: Cursor<'a>,
    decoded_bytes: usize,
    decoded_bytes_max: usize,
}

impl<'a> Reader<'a> {
    /// Creates a reader without a decoded-size limit. Counts are still checked against the size of
    /// the input.
    #[inline]
    pub fn new(bytes: &'a [u8]) -> Self {
        Self::with_limit(bytes, usize::MAX)
    }

    /// Creates a reader whose decoded result may use at most `decoded_bytes_max` bytes of memory.
    #[inline]
    pub fn with_limit(bytes: &'a [u8], decoded_bytes_max: usize) -> Self {
        Reader {
            cursor: Cursor::new(bytes),
            decoded_bytes: 0,
            decoded_bytes_max,
        }
    }

    /// Returns the number of bytes read so far.
    #[inline]
    pub fn position(&self) -> usize {
        self.cursor.position()
    }

    /// Returns the unread bytes.
    #[inline]
    pub fn rest(&self) -> &'a [u8] {
        self.cursor.rest()
    }

    /// Returns the bytes charged so far.
    #[inline]
    pub fn decoded_bytes(&self) -> usize {
        self.decoded_bytes
    }

    /// Charges `decoded_bytes` against the decoded-size limit, and fails if the limit is exceeded.
    #[inline]
    pub fn charge(&mut self, decoded_bytes: usize) -> Result<(), DecodeError> {
        self.decoded_bytes = self.decoded_bytes.saturating_add(decoded_bytes);
        if self.decoded_bytes > self.decoded_bytes_max {
            return Err(self.error(MalformedReason::DecodedTooLarge {
                limit: self.decoded_bytes_max,
            }));
        }
        Ok(())
    }

    /// Returns an error at the current position.
    #[inline]
    pub fn error(&self, reason: MalformedReason) -> DecodeError {
        self.cursor.error(reason)
    }

    /// Consumes and returns the next `len` bytes.
    #[inline]
    pub fn take(&mut self, len: usize) -> Result<&'a [u8], DecodeError> {
        self.cursor.take(len)
    }

    /// Reads an `i8`.
    #[inline]
    pub fn i8(&mut self) -> Result<i8, DecodeError> {
        self.cursor.take_array().map(i8::from_be_bytes)
    }

    /// Reads an `i16`.
    #[inline]
    pub fn i16(&mut self) -> Result<i16, DecodeError> {
        self.cursor.take_array().map(i16::from_be_bytes)
    }

    /// Reads an `i32`.
    #[inline]
    pub fn i32(&mut self) -> Result<i32, DecodeError> {
        self.cursor.take_array().map(i32::from_be_bytes)
    }

    /// Reads an `i64`.
    #[inline]
    pub fn i64(&mut self) -> Result<i64, DecodeError> {
        self.cursor.take_array().map(i64::from_be_bytes)
    }

    /// Reads a UUID: 16 bytes, most significant first.
    #[inline]
    pub fn uuid(&mut self) -> Result<Uuid, DecodeError> {
        self.cursor.take_array().map(Uuid::from_bytes)
    }

    /// Reads an unsigned varint of at most five bytes.
    #[inline]
    pub fn varint(&mut self) -> Result<u32, DecodeError> {
        let start = self.position();
        let mut value: u32 = 0;

        // Each byte has 7 bits of the value, lowest first. Its high bit is set if more bytes
        // follow.
        for shift in [0, 7, 14, 21, 28] {
            let [byte] = self.cursor.take_array()?;
            value |= u32::from(byte & 0x7f) << shift;
            if byte & 0x80 == 0 {
                return Ok(value);
            }
        }
        Err(MalformedReason::VarintTooLong.at(start))
    }

    /// Reads a length or count. The function `fixed` reads it if the encoding is not compact.
    /// Returns `None` for null, which is a negative fixed length or a compact 0.
    #[inline]
    fn length(
        &mut self,
        lengths: LengthEncoding,
        fixed: impl FnOnce(&mut Self) -> Result<i32, DecodeError>,
    ) -> Result<Option<usize>, DecodeError> {
        Ok(match lengths {
            LengthEncoding::Fixed => usize::try_from(fixed(self)?).ok(),
            LengthEncoding::Compact => (self.varint()? as usize).checked_sub(1),
        })
    }

    #[inline]
    fn str_length(&mut self, lengths: LengthEncoding) -> Result<Option<usize>, DecodeError> {
        self.length(lengths, |reader| reader.i16().map(i32::from))
    }

    /// Reads a nullable field with `read`, and rejects null.
    #[inline]
    pub fn non_null<T>(
        &mut self,
        read: impl FnOnce(&mut Self) -> Result<Option<T>, DecodeError>,
    ) -> Result<T, DecodeError> {
        let start = self.position();
        read(self)?.ok_or(MalformedReason::UnexpectedNull.at(start))
    }

    /// Reads a nullable string of at most [`STRING_BYTES_MAX`] bytes without validating its UTF-8.
    /// For requests and responses, in which Kafka tolerates invalid UTF-8.
    #[inline]
    pub fn nullable_str_bytes(
        &mut self,
        lengths: LengthEncoding,
    ) -> Result<Option<&'a [u8]>, DecodeError> {
        match self.str_length(lengths)? {
            Some(length) if length > STRING_BYTES_MAX => {
                Err(self.error(MalformedReason::StringTooLong(length)))
            }
            Some(length) => self.take(length).map(Some),
            None => Ok(None),
        }
    }

    /// Reads a nullable string and rejects invalid UTF-8.
    ///
    /// A compact string may exceed [`STRING_BYTES_MAX`] here.
    /// [`Write::put_str`](super::Write::put_str) can write such a string into a stored record, and
    /// that record must remain readable.
    pub fn nullable_str(
        &mut self,
        lengths: LengthEncoding,
    ) -> Result<Option<&'a str>, DecodeError> {
        let length = self.str_length(lengths)?;
        length
            .map(|length| self.cursor.take_str(length))
            .transpose()
    }

    /// Reads a string like [`Self::nullable_str`], and rejects null.
    pub fn str(&mut self, lengths: LengthEncoding) -> Result<&'a str, DecodeError> {
        self.non_null(|reader| reader.nullable_str(lengths))
    }

    /// Reads a nullable bytes field.
    #[inline]
    pub fn nullable_bytes(
        &mut self,
        lengths: LengthEncoding,
    ) -> Result<Option<&'a [u8]>, DecodeError> {
        match self.length(lengths, Self::i32)? {
            Some(length) => self.take(length).map(Some),
            None => Ok(None),
        }
    }

    /// Reads a non-nullable bytes field.
    #[inline]
    pub fn bytes(&mut self, lengths: LengthEncoding) -> Result<&'a [u8], DecodeError> {
        self.non_null(|reader| reader.nullable_bytes(lengths))
    }

    /// Reads the element count of a nullable array. Each element takes at least `min_bytes_each`
    /// (non-zero) of the input, and is charged `element_bytes` of memory.
    #[inline]
    pub fn nullable_count(
        &mut self,
        lengths: LengthEncoding,
        min_bytes_each: usize,
        element_bytes: usize,
    ) -> Result<Option<usize>, DecodeError> {
        let Some(count) = self.length(lengths, Self::i32)? else {
            return Ok(None);
        };
        self.cursor.check_count(count, min_bytes_each)?;
        self.charge(count.saturating_mul(element_bytes))?;
        Ok(Some(count))
    }

    /// Reads an element count like [`Self::nullable_count`], and rejects null.
    #[inline]
    pub fn count(
        &mut self,
        lengths: LengthEncoding,
        min_bytes_each: usize,
        element_bytes: usize,
    ) -> Result<usize, DecodeError> {
        self.non_null(|reader| reader.nullable_count(lengths, min_bytes_each, element_bytes))
    }

    /// Reads a nullable array whose elements take at least `min_bytes_each` (non-zero) of the input
    /// each. The vector is charged against the decoded-size limit before it is allocated.
    pub fn nullable_array<T>(
        &mut self,
        lengths: LengthEncoding,
        min_bytes_each: usize,
        mut element: impl FnMut(&mut Self) -> Result<T, DecodeError>,
    ) -> Result<Option<Vec<T>>, DecodeError> {
        let Some(count) = self.nullable_count(lengths, min_bytes_each, size_of::<T>())? else {
            return Ok(None);
        };
        let mut elements = Vec::with_capacity(count);
        for _ in 0..count {
            elements.push(element(self)?);
        }
        Ok(Some(elements))
    }

    /// Reads an array like [`Self::nullable_array`], and rejects null.
    pub fn array<T>(
        &mut self,
        lengths: LengthEncoding,
        min_bytes_each: usize,
        element: impl FnMut(&mut Self) -> Result<T, DecodeError>,
    ) -> Result<Vec<T>, DecodeError> {
        self.non_null(|reader| reader.nullable_array(lengths, min_bytes_each, element))
    }

    /// Reads a tagged-field section. `known` reads the value of a tag that it recognizes and
    /// returns true; other tags are skipped. As in Kafka, the declared size of a recognized field
    /// is ignored.
    #[inline]
    pub fn tagged(
        &mut self,
        mut known: impl FnMut(&mut Self, u32) -> Result<bool, DecodeError>,
    ) -> Result<(), DecodeError> {
        let count = self.varint()? as usize;
        if count == 0 {
            return Ok(());
        }

        // Each field needs at least a tag and a size.
        self.cursor.check_count(count, 2)?;
        self.charge(count * TAGGED_FIELD_BYTES)?;

        for _ in 0..count {
            let tag = self.varint()?;
            let size = self.varint()? as usize;
            if !known(self, tag)? {
                self.take(size)?;
            }
        }
        Ok(())
    }

    /// Skips the tagged-field section, if the message version has one.
    #[inline]
    pub fn skip_tagged(&mut self, lengths: LengthEncoding) -> Result<(), DecodeError> {
        match lengths {
            LengthEncoding::Fixed => Ok(()),
            LengthEncoding::Compact => self.tagged(|_, _| Ok(false)),
        }
    }
}

//! Record parsing, and iteration over uncompressed records.
//!
//! A record is a varint length followed by a *body*: attributes, timestamp delta, offset delta,
//! key, value and headers. [`parse`] reads a body through the [`Body`] trait, so one parser serves
//! two kinds of input. From a slice, it borrows the fields. From a decompression stream, it skips
//! their bytes without buffering them.
//!
//! The parser requires that every length lies within the record, that the header count fits in the
//! remaining bytes, and that the record ends with its last header.

use crate::error::{RecordDefect, RecordError};
use crate::headers::Headers;
use crate::varint::{VARINT_BYTES_MAX, VARLONG_BYTES_MAX, take_varint, take_varlong};

/// A record, borrowed from its batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Record<'a> {
    /// The record's timestamp minus the batch's base timestamp.
    pub timestamp_delta: i64,
    /// The record's offset minus the batch's base offset.
    pub offset_delta: i32,
    /// The key, which may be null.
    pub key: Option<&'a [u8]>,
    /// The value; null marks a tombstone.
    pub value: Option<&'a [u8]>,
    /// The headers in order, including repeated keys.
    pub headers: Headers<'a>,
}

impl<'a> Record<'a> {
    /// Parses a record from `body`, the bytes after its length prefix.
    pub(crate) fn parse(body: &'a [u8]) -> Result<Record<'a>, RecordDefect> {
        let mut input = body;
        let parts = parse(&mut input).map_err(|error| match error {
            ParseError::Malformed(reason) => reason,
            ParseError::Failed(_) => unreachable!("reading from a slice does not fail"),
        })?;
        Ok(Record {
            timestamp_delta: parts.timestamp_delta,
            offset_delta: parts.offset_delta,
            key: parts.key,
            value: parts.value,
            headers: Headers::checked(parts.headers, parts.header_count),
        })
    }
}

/// A record parsing failure: a malformed record or an error from the decompressor.
#[derive(Debug)]
pub(crate) enum ParseError {
    Malformed(RecordDefect),
    Failed(RecordError),
}

/// The unread part of one record's body, in a slice or a stream.
pub(crate) trait Body {
    /// The result of reading a byte field: a slice, or `()` for a stream, which discards the bytes.
    type Bytes;
    /// Returns the number of unread bytes in the record.
    fn left(&self) -> usize;
    /// Consumes one byte.
    fn byte(&mut self) -> Result<u8, ParseError>;
    /// Consumes `len` bytes, which must not exceed the remaining length.
    fn bytes(&mut self, len: usize) -> Result<Self::Bytes, ParseError>;
    /// Returns the remaining bytes without consuming them.
    fn rest(&self) -> Self::Bytes;

    fn varint(&mut self) -> Result<i32, ParseError> {
        let varint = varint_bytes::<VARINT_BYTES_MAX>(|| self.byte())?;
        take_varint(&mut varint.as_slice()).ok_or(BAD_VARINT)
    }

    fn varlong(&mut self) -> Result<i64, ParseError> {
        let varint = varint_bytes::<VARLONG_BYTES_MAX>(|| self.byte())?;
        take_varlong(&mut varint.as_slice()).ok_or(BAD_VARINT)
    }
}

pub(crate) const BAD_VARINT: ParseError = ParseError::Malformed(RecordDefect::InvalidVarint);

/// The bytes of one varint: the first `len` of `bytes`.
pub(crate) struct VarintBytes<const N: usize> {
    bytes: [u8; N],
    len: usize,
}

impl<const N: usize> VarintBytes<N> {
    #[inline]
    pub(crate) fn as_slice(&self) -> &[u8] {
        self.bytes.get(..self.len).unwrap_or_default()
    }
}

/// Collects a varint's bytes, at most `N`.
pub(crate) fn varint_bytes<const N: usize>(
    mut byte: impl FnMut() -> Result<u8, ParseError>,
) -> Result<VarintBytes<N>, ParseError> {
    let mut bytes = [0; N];
    for (index, slot) in bytes.iter_mut().enumerate() {
        *slot = byte()?;

        // The last byte of a varint has no continuation bit.
        if *slot < 0x80 {
            return Ok(VarintBytes {
                bytes,
                len: index + 1,
            });
        }
    }
    Err(BAD_VARINT)
}

impl<'a> Body for &'a [u8] {
    type Bytes = &'a [u8];

    fn left(&self) -> usize {
        self.len()
    }

    fn byte(&mut self) -> Result<u8, ParseError> {
        let (byte, rest) = self.split_first().ok_or(SHORT)?;
        *self = rest;
        Ok(*byte)
    }

    fn bytes(&mut self, len: usize) -> Result<&'a [u8], ParseError> {
        let (bytes, rest) = self.split_at_checked(len).ok_or(SHORT)?;
        *self = rest;
        Ok(bytes)
    }

    fn rest(&self) -> &'a [u8] {
        self
    }

    #[inline]
    fn varint(&mut self) -> Result<i32, ParseError> {
        take_varint(self).ok_or(BAD_VARINT)
    }

    #[inline]
    fn varlong(&mut self) -> Result<i64, ParseError> {
        take_varlong(self).ok_or(BAD_VARINT)
    }
}

pub(crate) const SHORT: ParseError = ParseError::Malformed(RecordDefect::FieldPastEnd);

/// The parsed fields of a record. `B` is the input's representation of byte fields.
pub(crate) struct Parts<B> {
    pub(crate) timestamp_delta: i64,
    pub(crate) offset_delta: i32,
    pub(crate) key: Option<B>,
    pub(crate) value: Option<B>,
    pub(crate) header_count: u32,
    pub(crate) headers: B,
}

/// Parses one record and consumes the whole body.
#[inline]
pub(crate) fn parse<B: Body>(body: &mut B) -> Result<Parts<B::Bytes>, ParseError> {
    // Record-level attributes are unused; Kafka ignores them too.
    body.byte()?;
    let timestamp_delta = body.varlong()?;
    let offset_delta = body.varint()?;
    let key = nullable(body)?;
    let value = nullable(body)?;

    let count = body.varint()?;
    let header_count = u32::try_from(count)
        .map_err(|_| ParseError::Malformed(RecordDefect::NegativeHeaderCount))?;
    // A header has at least two bytes: the lengths of its key and value.
    if header_count as usize > body.left() / 2 {
        return Err(ParseError::Malformed(RecordDefect::TooManyHeaders));
    }

    // Validate the headers now, so that iterating over them later cannot fail.
    let headers = body.rest();
    for _ in 0..header_count {
        nullable(body)?.ok_or(ParseError::Malformed(RecordDefect::NullHeaderKey))?;
        nullable(body)?;
    }

    if body.left() != 0 {
        return Err(ParseError::Malformed(RecordDefect::TrailingBytes));
    }
    Ok(Parts {
        timestamp_delta,
        offset_delta,
        key,
        value,
        header_count,
        headers,
    })
}

/// Reads a length-prefixed byte field. A length of -1 means null; other negative lengths are
/// invalid.
#[inline]
fn nullable<B: Body>(body: &mut B) -> Result<Option<B::Bytes>, ParseError> {
    let len = body.varint()?;
    match usize::try_from(len) {
        Ok(len) if len <= body.left() => body.bytes(len).map(Some),
        Ok(_) => Err(SHORT),
        Err(_) if len == -1 => Ok(None),
        Err(_) => Err(ParseError::Malformed(RecordDefect::NegativeFieldLength)),
    }
}

/// An iterator over uncompressed records. Use [`crate::RecordStream`] for batches that may be
/// compressed.
///
/// Iteration ends after the last record or the first error.
#[derive(Debug, Clone)]
pub struct RecordIter<'a> {
    rest: &'a [u8],
    record_count: u32,
    index: u32,
}

impl<'a> RecordIter<'a> {
    /// Creates an iterator over `payload`, the bytes after the header of an uncompressed batch that
    /// declares `record_count` records. A negative count is treated as 0.
    pub fn new(payload: &'a [u8], record_count: i32) -> RecordIter<'a> {
        RecordIter {
            rest: payload,
            record_count: u32::try_from(record_count).unwrap_or(0),
            index: 0,
        }
    }

    fn read(&mut self) -> Result<Record<'a>, RecordDefect> {
        let len = take_varint(&mut self.rest).ok_or(RecordDefect::InvalidLengthPrefix)?;
        let len = usize::try_from(len).map_err(|_| RecordDefect::NegativeLength)?;
        let (body, rest) = self
            .rest
            .split_at_checked(len)
            .ok_or(RecordDefect::Truncated)?;
        self.rest = rest;
        Record::parse(body)
    }
}

impl<'a> Iterator for RecordIter<'a> {
    type Item = Result<Record<'a>, RecordError>;

    fn next(&mut self) -> Option<Self::Item> {
        // All declared records have been read, so the payload must end here.
        if self.index == self.record_count {
            if self.rest.is_empty() {
                return None;
            }
            self.rest = &[];
            return Some(Err(RecordError::BytesAfterRecords {
                record_count: self.record_count,
            }));
        }

        let index = self.index;
        self.index += 1;
        let read = self.read();

        // Nothing after a malformed record can be located, so end the iteration.
        if read.is_err() {
            self.rest = &[];
            self.index = self.record_count;
        }
        Some(read.map_err(|reason| RecordError::MalformedRecord { index, reason }))
    }
}

//! Decodes Tailwater's own disk encoding, which storage files and the cluster metadata use.
//!
//! Integers are little-endian, and a `u32` length or count precedes each string, byte sequence and
//! list. The encoding has no field names or tags, so a caller reads the fields in the order in
//! which they were written.

use std::collections::BTreeMap;

use uuid::Uuid;

use super::U62_END;
use crate::cursor::Cursor;
use crate::error::{DecodeError, MalformedReason};

/// A bounds-checked reader of the disk encoding. Every method fails if the input ends early.
#[derive(Debug, Clone)]
pub struct Reader<'a> {
    cursor: Cursor<'a>,
}

impl<'a> Reader<'a> {
    /// Creates a reader at the start of `bytes`.
    #[inline]
    pub fn new(bytes: &'a [u8]) -> Self {
        Reader {
            cursor: Cursor::new(bytes),
        }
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

    /// Reads a `u8`.
    #[inline]
    pub fn u8(&mut self) -> Result<u8, DecodeError> {
        self.cursor.take_array().map(u8::from_le_bytes)
    }

    /// Reads an `i8`.
    #[inline]
    pub fn i8(&mut self) -> Result<i8, DecodeError> {
        self.cursor.take_array().map(i8::from_le_bytes)
    }

    /// Reads a `u16`.
    #[inline]
    pub fn u16(&mut self) -> Result<u16, DecodeError> {
        self.cursor.take_array().map(u16::from_le_bytes)
    }

    /// Reads an `i16`.
    #[inline]
    pub fn i16(&mut self) -> Result<i16, DecodeError> {
        self.cursor.take_array().map(i16::from_le_bytes)
    }

    /// Reads a `u32`.
    #[inline]
    pub fn u32(&mut self) -> Result<u32, DecodeError> {
        self.cursor.take_array().map(u32::from_le_bytes)
    }

    /// Reads an `i32`.
    #[inline]
    pub fn i32(&mut self) -> Result<i32, DecodeError> {
        self.cursor.take_array().map(i32::from_le_bytes)
    }

    /// Reads a `u64`.
    #[inline]
    pub fn u64(&mut self) -> Result<u64, DecodeError> {
        self.cursor.take_array().map(u64::from_le_bytes)
    }

    /// Reads an `i64`.
    #[inline]
    pub fn i64(&mut self) -> Result<i64, DecodeError> {
        self.cursor.take_array().map(i64::from_le_bytes)
    }

    /// Reads a UUID: 16 bytes, most significant first.
    #[inline]
    pub fn uuid(&mut self) -> Result<Uuid, DecodeError> {
        self.cursor.take_array().map(Uuid::from_bytes)
    }

    /// Reads a `u64` that is a position, length or count, and must be below 2^62. Valid files never
    /// reach that limit. The limit guarantees that adding two values cannot overflow and that each
    /// value fits in an `i64`.
    #[inline]
    pub fn u62(&mut self) -> Result<u64, DecodeError> {
        let start = self.cursor.position();
        match self.u64()? {
            value @ ..U62_END => Ok(value),
            _ => Err(MalformedReason::Invalid("position, length or count").at(start)),
        }
    }

    /// Reads the element count of a list, and rejects it if the remaining input cannot hold that
    /// many elements of `min_bytes_each` (non-zero) bytes.
    #[inline]
    pub fn count(&mut self, min_bytes_each: usize) -> Result<usize, DecodeError> {
        let count = self.u32()? as usize;
        self.cursor.check_count(count, min_bytes_each)?;
        Ok(count)
    }

    /// Reads length-prefixed bytes.
    #[inline]
    pub fn bytes(&mut self) -> Result<&'a [u8], DecodeError> {
        let len = self.u32()? as usize;
        self.take(len)
    }

    /// Reads a length-prefixed string and rejects invalid UTF-8.
    pub fn str(&mut self) -> Result<&'a str, DecodeError> {
        let len = self.u32()? as usize;
        self.cursor.take_str(len)
    }

    /// Reads a list of key and value strings.
    pub fn string_map(&mut self) -> Result<BTreeMap<String, String>, DecodeError> {
        // An entry takes at least the four-byte lengths of its two strings.
        (0..self.count(8)?)
            .map(|_| Ok((self.str()?.to_owned(), self.str()?.to_owned())))
            .collect()
    }

    /// Returns whether all input has been read.
    #[inline]
    #[must_use]
    pub fn is_at_end(&self) -> bool {
        self.cursor.rest().is_empty()
    }

    /// Fails if any input is left.
    pub fn finish(self) -> Result<(), DecodeError> {
        match self.cursor.rest().len() {
            0 => Ok(()),
            trailing => Err(self.error(MalformedReason::TrailingBytes(trailing))),
        }
    }
}

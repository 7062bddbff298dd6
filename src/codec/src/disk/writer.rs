//! Encodes values in Tailwater's own disk encoding, which storage files and the cluster metadata
//! use.
//!
//! Integers are little-endian, and a `u32` length or count precedes each string, byte sequence and
//! list. The encoding has no field names or tags, so the order of the calls defines a format.

use std::collections::BTreeMap;

use uuid::Uuid;

/// A growable buffer to which fields are appended in the disk encoding. Panics on a length or count
/// of 2^32 or more.
#[derive(Debug, Default)]
pub struct Writer {
    bytes: Vec<u8>,
}

impl Writer {
    /// Creates a writer with space for `capacity` bytes.
    #[inline]
    pub fn with_capacity(capacity: usize) -> Self {
        Writer {
            bytes: Vec::with_capacity(capacity),
        }
    }

    /// Returns the number of bytes written.
    #[inline]
    pub fn len(&self) -> usize {
        self.bytes.len()
    }

    /// Returns whether nothing has been written.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    /// Returns the bytes written so far.
    #[inline]
    pub fn as_slice(&self) -> &[u8] {
        &self.bytes
    }

    /// Returns the buffer.
    #[inline]
    pub fn into_vec(self) -> Vec<u8> {
        self.bytes
    }

    /// Writes bytes without a length.
    #[inline]
    pub fn raw(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
    }

    /// Writes a `u8`.
    #[inline]
    pub fn u8(&mut self, value: u8) {
        self.raw(&value.to_le_bytes());
    }

    /// Writes an `i8`.
    #[inline]
    pub fn i8(&mut self, value: i8) {
        self.raw(&value.to_le_bytes());
    }

    /// Writes a `u16`.
    #[inline]
    pub fn u16(&mut self, value: u16) {
        self.raw(&value.to_le_bytes());
    }

    /// Writes an `i16`.
    #[inline]
    pub fn i16(&mut self, value: i16) {
        self.raw(&value.to_le_bytes());
    }

    /// Writes a `u32`.
    #[inline]
    pub fn u32(&mut self, value: u32) {
        self.raw(&value.to_le_bytes());
    }

    /// Writes an `i32`.
    #[inline]
    pub fn i32(&mut self, value: i32) {
        self.raw(&value.to_le_bytes());
    }

    /// Writes a `u64`.
    #[inline]
    pub fn u64(&mut self, value: u64) {
        self.raw(&value.to_le_bytes());
    }

    /// Writes an `i64`.
    #[inline]
    pub fn i64(&mut self, value: i64) {
        self.raw(&value.to_le_bytes());
    }

    /// Writes a UUID: 16 bytes, most significant first.
    #[inline]
    pub fn uuid(&mut self, value: Uuid) {
        self.raw(value.as_bytes());
    }

    /// Writes the element count of a list.
    #[inline]
    pub fn count(&mut self, count: usize) {
        self.u32(u32::try_from(count).expect("lengths and counts fit in 32 bits"));
    }

    /// Writes length-prefixed bytes.
    #[inline]
    pub fn bytes(&mut self, bytes: &[u8]) {
        self.count(bytes.len());
        self.raw(bytes);
    }

    /// Writes a length-prefixed string.
    pub fn str(&mut self, text: &str) {
        self.bytes(text.as_bytes());
    }

    /// Writes a list of key and value strings.
    pub fn string_map(&mut self, map: &BTreeMap<String, String>) {
        self.count(map.len());
        for (key, value) in map {
            self.str(key);
            self.str(value);
        }
    }
}

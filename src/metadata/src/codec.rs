//! Binary encoding of metadata and producer snapshots: little-endian integers, and length-prefixed strings and lists.
//! The decoder checks every length against the remaining input before using it.

#![allow(
    missing_docs,
    reason = "each method is named after the type that it encodes"
)]

use crate::MetadataError;
use bytes::{BufMut, Bytes, BytesMut};
use std::collections::BTreeMap;
use uuid::Uuid;

/// Appends values to a buffer.
#[derive(Default)]
pub struct Encoder {
    bytes: BytesMut,
}

impl Encoder {
    pub fn u8(&mut self, value: u8) {
        self.bytes.put_u8(value);
    }

    pub fn i16(&mut self, value: i16) {
        self.bytes.put_i16_le(value);
    }

    pub fn i32(&mut self, value: i32) {
        self.bytes.put_i32_le(value);
    }

    pub fn i64(&mut self, value: i64) {
        self.bytes.put_i64_le(value);
    }

    pub fn u64(&mut self, value: u64) {
        self.bytes.put_u64_le(value);
    }

    pub fn uuid(&mut self, value: Uuid) {
        self.bytes.put_slice(value.as_bytes());
    }

    /// Writes the element count of a list.
    pub fn count(&mut self, count: usize) {
        self.bytes
            .put_u32_le(u32::try_from(count).expect("list length fits in u32"));
    }

    pub fn bytes(&mut self, bytes: &[u8]) {
        self.count(bytes.len());
        self.bytes.put_slice(bytes);
    }

    pub fn text(&mut self, text: &str) {
        self.bytes(text.as_bytes());
    }

    pub fn map(&mut self, map: &BTreeMap<String, String>) {
        self.count(map.len());
        for (name, value) in map {
            self.text(name);
            self.text(value);
        }
    }

    pub fn finish(self) -> Bytes {
        self.bytes.freeze()
    }
}

/// Reads values from a byte slice.
pub struct Decoder<'a> {
    rest: &'a [u8],
}

impl<'a> Decoder<'a> {
    pub fn new(bytes: &'a [u8]) -> Self {
        Self { rest: bytes }
    }

    fn take(&mut self, count: usize) -> Result<&'a [u8], MetadataError> {
        let Some((taken, rest)) = self.rest.split_at_checked(count) else {
            return Err(MetadataError::StoredMetadata(format!(
                "expected {count} bytes, but only {} remain",
                self.rest.len()
            )));
        };
        self.rest = rest;
        Ok(taken)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], MetadataError> {
        Ok(self.take(N)?.try_into().expect("slice has N bytes"))
    }

    pub fn u8(&mut self) -> Result<u8, MetadataError> {
        Ok(u8::from_le_bytes(self.array()?))
    }

    pub fn i8(&mut self) -> Result<i8, MetadataError> {
        Ok(i8::from_le_bytes(self.array()?))
    }

    pub fn i16(&mut self) -> Result<i16, MetadataError> {
        Ok(i16::from_le_bytes(self.array()?))
    }

    pub fn i32(&mut self) -> Result<i32, MetadataError> {
        Ok(i32::from_le_bytes(self.array()?))
    }

    pub fn i64(&mut self) -> Result<i64, MetadataError> {
        Ok(i64::from_le_bytes(self.array()?))
    }

    pub fn u64(&mut self) -> Result<u64, MetadataError> {
        Ok(u64::from_le_bytes(self.array()?))
    }

    pub fn uuid(&mut self) -> Result<Uuid, MetadataError> {
        Ok(Uuid::from_bytes(self.array()?))
    }

    /// Reads the element count of a list, checking that the input can hold that many elements of at least
    /// `element_bytes_min` bytes.
    pub fn count(&mut self, element_bytes_min: usize) -> Result<usize, MetadataError> {
        let count = u32::from_le_bytes(self.array()?) as usize;
        if count > self.rest.len() / element_bytes_min.max(1) {
            return Err(MetadataError::StoredMetadata(format!(
                "{count} elements do not fit in the remaining {} bytes",
                self.rest.len()
            )));
        }
        Ok(count)
    }

    pub fn bytes(&mut self) -> Result<&'a [u8], MetadataError> {
        let count = self.count(1)?;
        self.take(count)
    }

    pub fn text(&mut self) -> Result<&'a str, MetadataError> {
        let bytes = self.bytes()?;
        std::str::from_utf8(bytes).map_err(|error| MetadataError::StoredMetadata(error.to_string()))
    }

    pub fn map(&mut self) -> Result<BTreeMap<String, String>, MetadataError> {
        let mut map = BTreeMap::new();
        for _ in 0..self.count(8)? {
            let name = self.text()?.to_owned();
            map.insert(name, self.text()?.to_owned());
        }
        Ok(map)
    }

    /// Fails if any input is left.
    pub fn finish(self) -> Result<(), MetadataError> {
        if self.rest.is_empty() {
            Ok(())
        } else {
            Err(MetadataError::StoredMetadata(format!(
                "{} unexpected trailing bytes",
                self.rest.len()
            )))
        }
    }
}

//! Decoded records, as seen by users of the client.

use bytes::Bytes;

/// The estimated encoded sizes of a record and of a header, without their keys and values.
pub(crate) const RECORD_OVERHEAD_BYTES: usize = 24;
pub(crate) const HEADER_OVERHEAD_BYTES: usize = 10;

/// A record header.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Header {
    /// The header key. UTF-8 by convention, but not validated.
    pub key: Bytes,
    /// The value; may be null.
    pub value: Option<Bytes>,
}

/// A record that owns its bytes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Record {
    /// The record's offset. Ignored when producing.
    pub offset: i64,
    /// The timestamp in Unix milliseconds, or -1 if absent.
    pub timestamp: i64,
    /// The key; may be null.
    pub key: Option<Bytes>,
    /// The value; null is a tombstone.
    pub value: Option<Bytes>,
    /// The headers in order. Keys may repeat.
    pub headers: Vec<Header>,
}

impl Record {
    /// Creates a record with this value and no key.
    pub fn new(value: impl Into<Bytes>) -> Self {
        Self {
            value: Some(value.into()),
            ..Self::default()
        }
    }

    /// Sets the key, which selects the partition unless the caller names one.
    #[must_use]
    pub fn with_key(mut self, key: impl Into<Bytes>) -> Self {
        self.key = Some(key.into());
        self
    }

    /// Returns the estimated encoded size in bytes.
    pub fn bytes(&self) -> usize {
        let len = |bytes: &Option<Bytes>| bytes.as_ref().map_or(0, Bytes::len);
        let headers = self.headers.iter();
        let headers: usize = headers
            .map(|header| header.key.len() + len(&header.value) + HEADER_OVERHEAD_BYTES)
            .sum();
        RECORD_OVERHEAD_BYTES + len(&self.key) + len(&self.value) + headers
    }
}

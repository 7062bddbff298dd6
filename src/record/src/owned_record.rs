//! A record that owns its bytes, which tests build batches from and compare.

use crate::{BatchBuilder, BatchHeader, Header, NewRecord, Record};

/// The keys and values of a record's headers.
type OwnedHeaders = Vec<(Vec<u8>, Option<Vec<u8>>)>;

/// The contents of a record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct OwnedRecord {
    /// Milliseconds since the Unix epoch.
    pub(crate) timestamp: i64,
    pub(crate) key: Option<Vec<u8>>,
    pub(crate) value: Option<Vec<u8>>,
    pub(crate) headers: OwnedHeaders,
}

impl OwnedRecord {
    /// Creates a record without headers.
    pub(crate) fn new(timestamp: i64, key: Option<Vec<u8>>, value: Option<Vec<u8>>) -> Self {
        Self {
            timestamp,
            key,
            value,
            headers: Vec::new(),
        }
    }

    /// Copies a record of the batch that has this header.
    pub(crate) fn copy_of(header: &BatchHeader, record: Record<'_>) -> Self {
        let headers = record
            .headers
            .map(|header| (header.key.to_vec(), header.value.map(<[u8]>::to_vec)));
        Self {
            timestamp: header.base_timestamp.wrapping_add(record.timestamp_delta),
            key: record.key.map(<[u8]>::to_vec),
            value: record.value.map(<[u8]>::to_vec),
            headers: headers.collect(),
        }
    }

    /// Appends the record to a batch.
    pub(crate) fn push_to(&self, builder: &mut BatchBuilder) {
        let headers: Vec<Header<'_>> = self
            .headers
            .iter()
            .map(|(key, value)| Header {
                key,
                value: value.as_deref(),
            })
            .collect();
        builder.push(NewRecord {
            timestamp: self.timestamp,
            key: self.key.as_deref(),
            value: self.value.as_deref(),
            headers: &headers,
        });
    }
}

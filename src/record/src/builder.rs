//! Builds record batches, for the producer, the broker's internal topics and tests.
//!
//! [`BatchBuilder::push`] encodes each record at once into an uncompressed buffer, and updates the
//! header's counts and timestamps. [`BatchBuilder::build`] compresses the buffer, and writes the
//! header with the length and checksum.

use bytes::Bytes;

use crate::codec::{Compression, Compressor};
use crate::header::{
    Attributes, BatchHeader, HEADER_BYTES, NO_LEADER_EPOCH, NO_PRODUCER_EPOCH, NO_PRODUCER_ID,
    NO_SEQUENCE, NO_TIMESTAMP, TimestampType,
};
use crate::headers::Header;
use crate::rewrite::finish;
use crate::varint::{put_varlong, varlong_bytes};
use crate::workspace::Workspace;

/// A record to add to a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct NewRecord<'a> {
    /// Unix ms, or [`NO_TIMESTAMP`].
    pub timestamp: i64,
    /// The key, or null.
    pub key: Option<&'a [u8]>,
    /// The value, or null.
    pub value: Option<&'a [u8]>,
    /// The headers, in order.
    pub headers: &'a [Header<'a>],
}

/// A builder that collects records into one batch.
///
/// The caller must limit the total size: the builder panics if the batch length does not fit in 31
/// bits.
#[derive(Debug, Clone)]
pub struct BatchBuilder {
    header: BatchHeader,
    compression: Compression,
    records: Vec<u8>,
}

impl Default for BatchBuilder {
    fn default() -> Self {
        BatchBuilder::new()
    }
}

impl BatchBuilder {
    /// Creates an empty, uncompressed batch with base offset 0, no producer ID and no leader epoch,
    /// as a client would send it.
    pub fn new() -> BatchBuilder {
        BatchBuilder {
            header: BatchHeader {
                base_offset: 0,
                batch_length: 0,
                partition_leader_epoch: NO_LEADER_EPOCH,
                crc: 0,
                attributes: Attributes::default(),
                last_offset_delta: -1,
                base_timestamp: NO_TIMESTAMP,
                max_timestamp: NO_TIMESTAMP,
                producer_id: NO_PRODUCER_ID,
                producer_epoch: NO_PRODUCER_EPOCH,
                base_sequence: NO_SEQUENCE,
                record_count: 0,
            },
            compression: Compression::default(),
            records: Vec::new(),
        }
    }

    /// Sets the offset of the first record.
    #[must_use]
    pub fn base_offset(mut self, base_offset: i64) -> BatchBuilder {
        self.header.base_offset = base_offset;
        self
    }

    /// Sets the partition leader epoch.
    #[must_use]
    pub fn leader_epoch(mut self, partition_leader_epoch: i32) -> BatchBuilder {
        self.header.partition_leader_epoch = partition_leader_epoch;
        self
    }

    /// Sets the compression codec and level.
    #[must_use]
    pub fn compression(mut self, compression: Compression) -> BatchBuilder {
        self.compression = compression;
        self.header.attributes = self.header.attributes.with_codec(compression.codec());
        self
    }

    /// Sets the producer ID, epoch and base sequence of an idempotent producer.
    #[must_use]
    pub fn producer(
        mut self,
        producer_id: i64,
        producer_epoch: i16,
        base_sequence: i32,
    ) -> BatchBuilder {
        self.header.producer_id = producer_id;
        self.header.producer_epoch = producer_epoch;
        self.header.base_sequence = base_sequence;
        self
    }

    /// Sets whether the batch is part of a transaction.
    #[must_use]
    pub fn transactional(mut self, transactional: bool) -> BatchBuilder {
        self.header.attributes = self.header.attributes.with_transactional(transactional);
        self
    }

    /// Sets whether the batch contains control records.
    #[must_use]
    pub fn control(mut self, control: bool) -> BatchBuilder {
        self.header.attributes = self.header.attributes.with_control(control);
        self
    }

    /// Sets the timestamp type. With LogAppendTime, the largest record timestamp becomes the
    /// batch's timestamp.
    #[must_use]
    pub fn timestamp_type(mut self, timestamp_type: TimestampType) -> BatchBuilder {
        self.header.attributes = self.header.attributes.with_timestamp_type(timestamp_type);
        self
    }

    /// Appends a record.
    #[must_use]
    pub fn record(mut self, record: NewRecord<'_>) -> BatchBuilder {
        self.push(record);
        self
    }

    /// Appends a record. Like [`BatchBuilder::record`], but takes `&mut self` for use in loops.
    pub fn push(&mut self, record: NewRecord<'_>) {
        let header = &mut self.header;

        // The first record's timestamp is the base for all timestamp deltas.
        if header.record_count == 0 {
            header.base_timestamp = record.timestamp;
        }
        header.record_count = header
            .record_count
            .checked_add(1)
            .expect("the caller limits the number of records");
        header.last_offset_delta = header.record_count - 1;
        header.max_timestamp = header.max_timestamp.max(record.timestamp);

        let timestamp_delta = record.timestamp.wrapping_sub(header.base_timestamp);
        put_record(
            &mut self.records,
            &record,
            timestamp_delta,
            header.last_offset_delta,
        );
    }

    /// Returns the number of records added so far.
    pub fn record_count(&self) -> u32 {
        self.header.record_count.cast_unsigned()
    }

    /// Returns the size of the batch without compression, including its header.
    pub fn uncompressed_bytes(&self) -> usize {
        HEADER_BYTES + self.records.len()
    }

    /// Returns the encoded batch, with its length and checksum filled in.
    pub fn build(self) -> Bytes {
        self.build_with(&mut Workspace::new())
    }

    /// Like [`BatchBuilder::build`], but reuses the codec contexts in `workspace`.
    pub fn build_with(mut self, workspace: &mut Workspace) -> Bytes {
        // Leave space for the header, which depends on the compressed records.
        let mut out = Vec::with_capacity(self.uncompressed_bytes());
        out.resize(HEADER_BYTES, 0);
        let mut sink = Compressor::new(self.compression, &mut out, &mut workspace.encoding);
        sink.write(&self.records);
        sink.finish();

        finish(&mut out, &mut self.header);
        out.into()
    }
}

/// Appends one record with its length prefix.
fn put_record(out: &mut Vec<u8>, record: &NewRecord<'_>, timestamp_delta: i64, offset_delta: i32) {
    // The length comes first, so compute it before writing. The attributes take one byte.
    let headers: usize = record
        .headers
        .iter()
        .map(|header| bytes_len(Some(header.key)) + bytes_len(header.value))
        .sum();
    let len = 1
        + varlong_bytes(timestamp_delta)
        + varlong_bytes(i64::from(offset_delta))
        + bytes_len(record.key)
        + bytes_len(record.value)
        + varlong_bytes(record.headers.len() as i64)
        + headers;

    put_varlong(out, len as i64);
    let at = out.len();
    out.push(0); // The record's attributes are unused.
    put_varlong(out, timestamp_delta);
    put_varlong(out, i64::from(offset_delta));
    put_bytes(out, record.key);
    put_bytes(out, record.value);
    put_varlong(out, record.headers.len() as i64);
    for header in record.headers {
        put_bytes(out, Some(header.key));
        put_bytes(out, header.value);
    }
    debug_assert_eq!(out.len() - at, len);
}

/// Returns the number of bytes that [`put_bytes`] appends.
fn bytes_len(bytes: Option<&[u8]>) -> usize {
    bytes.map_or(varlong_bytes(-1), |bytes| {
        varlong_bytes(bytes.len() as i64) + bytes.len()
    })
}

/// Appends a nullable byte field: its length, or -1 for null, and then its contents.
fn put_bytes(out: &mut Vec<u8>, bytes: Option<&[u8]>) {
    match bytes {
        None => put_varlong(out, -1),
        Some(bytes) => {
            put_varlong(out, bytes.len() as i64);
            out.extend_from_slice(bytes);
        }
    }
}

//! Removes records from a batch for log compaction, preserving the fields that the protocol depends
//! on.
//!
//! The log cleaner tells a [`BatchFilter`] for each record whether to retain it, and the filter
//! recompresses the retained records into a new batch. The base offset, last offset delta, producer
//! ID and epoch, base sequence, leader epoch and record offsets are unchanged, so consumers see
//! gaps but no reordering. The max timestamp becomes that of the retained records.
//!
//! The *delete horizon* is the time after which the batch's tombstones may be removed (KIP-534). If
//! the cleaner sets a horizon, it replaces the base timestamp, attribute bit 6 is set, and the
//! timestamp deltas are recomputed relative to it. Otherwise retained records are copied byte for
//! byte.

use bytes::Bytes;

use crate::codec::{Compression, Compressor, Limits};
use crate::error::RecordError;
use crate::header::{BatchHeader, HEADER_BYTES, NO_TIMESTAMP, TimestampType};
use crate::rewrite::finish;
use crate::stream::RecordStream;
use crate::varint::{put_varlong, take_varlong};
use crate::workspace::Workspace;

/// An incremental filter that recompresses the retained records of a batch. For each record in
/// order, call [`BatchFilter::next`], then call [`BatchFilter::compress_pending`] until it returns
/// `false`. This keeps each call short, apart from decompressing one record.
pub struct BatchFilter<'a> {
    header: BatchHeader,
    records: RecordStream<'a>,
    out: Compressor<'a>,
    /// The delete horizon to set, in Unix ms.
    horizon: Option<i64>,
    /// The encoded record that is being compressed.
    staged: Vec<u8>,
    /// The number of bytes of `staged` that the compressor has received.
    compressed: usize,
    /// The number of records retained so far.
    kept: i32,
    /// The largest timestamp of the retained records.
    max_timestamp: i64,
}

impl std::fmt::Debug for BatchFilter<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("BatchFilter")
            .field("kept", &self.kept)
            .finish()
    }
}

impl<'a> BatchFilter<'a> {
    /// Creates a filter for `batch`, one whole batch whose header is `header`. Retained records are
    /// written to `out` after space reserved for the header. `horizon` is the delete horizon to
    /// set, in Unix ms.
    ///
    /// # Errors
    /// `Truncated` if the batch is shorter than its declared length; `Decompress`.
    pub fn new(
        batch: &'a [u8],
        header: &BatchHeader,
        horizon: Option<i64>,
        limits: &Limits,
        workspace: &'a mut Workspace,
        out: &'a mut Vec<u8>,
    ) -> Result<BatchFilter<'a>, RecordError> {
        workspace.trim();
        let Workspace {
            decoding,
            encoding,
            record,
        } = workspace;
        let records = RecordStream::over(batch, header, limits, decoding, record)?;

        out.clear();
        out.resize(HEADER_BYTES, 0);
        Ok(BatchFilter {
            header: *header,
            records,
            out: Compressor::new(Compression::of(header.codec()), out, encoding),
            horizon,
            staged: Vec::new(),
            compressed: 0,
            kept: 0,
            max_timestamp: NO_TIMESTAMP,
        })
    }

    /// Reads the next record and retains it if `retain` is true. Returns its decompressed size.
    ///
    /// # Errors
    /// The errors of [`RecordStream::next`].
    ///
    /// # Panics
    /// If the previous record is not fully compressed, or there are no more records.
    pub fn next(&mut self, retain: bool) -> Result<usize, RecordError> {
        assert_eq!(
            self.compressed,
            self.staged.len(),
            "the previous record must be fully compressed first"
        );

        let header = &self.header;
        let body = self.records.next_body()?;
        let body = body.expect("the caller knows how many records there are");
        self.staged.clear();
        self.compressed = 0;
        if !retain {
            return Ok(body.len());
        }

        // Read only the timestamp delta, which follows the attributes byte.
        let mut rest = body.get(1..).unwrap_or_default();
        let delta = take_varlong(&mut rest).unwrap_or_default();
        let timestamp = match header.attributes.timestamp_type() {
            TimestampType::CreateTime => header.base_timestamp.saturating_add(delta),
            TimestampType::LogAppendTime => header.max_timestamp,
        };

        self.max_timestamp = self.max_timestamp.max(timestamp);
        self.kept += 1;

        // Stage the record for `compress_pending`.
        match self.horizon {
            None => {
                put_length(&mut self.staged, body.len());
                self.staged.extend_from_slice(body);
            }
            Some(horizon) => {
                // The horizon replaces the base timestamp, so encode the delta relative to the
                // horizon. The delta's size may change, and with it the record's length.
                let mut head = vec![body.first().copied().unwrap_or_default()];
                put_varlong(&mut head, timestamp.saturating_sub(horizon));
                put_length(&mut self.staged, head.len() + rest.len());
                self.staged.extend_from_slice(&head);
                self.staged.extend_from_slice(rest);
            }
        }
        Ok(body.len())
    }

    /// Compresses at most `bytes` bytes of the current record. Returns whether any of the record
    /// remains.
    pub fn compress_pending(&mut self, bytes: usize) -> bool {
        let end = self.staged.len().min(self.compressed.saturating_add(bytes));
        if let Some(part) = self.staged.get(self.compressed..end)
            && !part.is_empty()
        {
            self.out.write(part);
        }
        self.compressed = end;
        self.compressed < self.staged.len()
    }

    /// Finishes compression. Call [`FilteredBatch::seal`] next to write the header.
    pub fn finish(self) -> FilteredBatch {
        let mut header = self.header;
        self.out.finish();

        if let Some(horizon) = self.horizon {
            header.base_timestamp = horizon;
            header.attributes = header.attributes.with_delete_horizon();
        }
        if header.attributes.timestamp_type() == TimestampType::CreateTime {
            header.max_timestamp = self.max_timestamp;
        }
        header.record_count = self.kept;
        FilteredBatch { header }
    }
}

/// A filtered batch whose records are compressed but whose header is not yet written.
#[derive(Debug)]
pub struct FilteredBatch {
    header: BatchHeader,
}

impl FilteredBatch {
    /// Writes the batch header into the space reserved for it in `out`, and returns the header.
    ///
    /// # Panics
    /// If `out` is not the buffer that [`BatchFilter`] wrote.
    pub fn seal(self, out: &mut [u8]) -> BatchHeader {
        let mut header = self.header;
        finish(out, &mut header);
        header
    }
}

/// Appends a record's length prefix. Small values have the same encoding as varint and as varlong.
fn put_length(out: &mut Vec<u8>, len: usize) {
    put_varlong(out, i64::try_from(len).expect("a record fits its batch"));
}

/// Returns a copy of the batch without records. Like Kafka, compaction keeps such a copy of a
/// producer's last batch, which preserves the producer's epoch and sequence. The offsets and the
/// max timestamp are also unchanged.
#[must_use]
pub fn emptied(header: &BatchHeader) -> (Bytes, BatchHeader) {
    let mut header = *header;
    header.attributes = header.attributes.emptied();
    header.base_timestamp = NO_TIMESTAMP;
    header.record_count = 0;
    let mut out = vec![0; HEADER_BYTES];
    finish(&mut out, &mut header);
    (out.into(), header)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::builder::{BatchBuilder, NewRecord};
    use crate::codec::Codec;
    use crate::crc::crc_is_valid;
    use crate::time::first_at_or_after;

    type RecordFields = (i32, i64, Vec<u8>, Option<Vec<u8>>);

    fn batch(codec: Codec) -> (Bytes, BatchHeader) {
        let mut builder = BatchBuilder::new()
            .base_offset(100)
            .leader_epoch(3)
            .producer(7, 1, 40)
            .compression(Compression::of(codec));
        for i in 0..50_u8 {
            builder.push(NewRecord {
                timestamp: 1000 + i64::from(i),
                key: Some(&[i]),
                value: (i % 5 != 0).then_some(&[i; 900]),
                headers: &[],
            });
        }
        let batch = builder.build();
        let header = BatchHeader::parse(&batch).unwrap();
        (batch, header)
    }

    fn records(batch: &[u8]) -> Vec<RecordFields> {
        let header = BatchHeader::parse(batch).unwrap();
        let mut workspace = Workspace::new();
        let mut stream =
            RecordStream::new(batch, &header, &Limits::default(), &mut workspace).unwrap();
        let mut found = Vec::new();
        while let Some(record) = stream.next().unwrap() {
            found.push((
                record.offset_delta,
                header.base_timestamp + record.timestamp_delta,
                record.key.unwrap().to_vec(),
                record.value.map(<[u8]>::to_vec),
            ));
        }
        found
    }

    #[test]
    fn retained_records_keep_offset_timestamp_and_content() {
        for codec in Codec::ALL {
            for horizon in [None, Some(5_000)] {
                let (original, header) = batch(codec);
                let mut workspace = Workspace::new();
                let mut out = Vec::new();
                let limits = Limits::default();
                let mut retain = BatchFilter::new(
                    &original,
                    &header,
                    horizon,
                    &limits,
                    &mut workspace,
                    &mut out,
                )
                .unwrap();
                for i in 0..50 {
                    retain.next(i % 3 == 1).unwrap();
                    while retain.compress_pending(100) {}
                }
                let after = retain.finish().seal(&mut out);
                assert_eq!(BatchHeader::parse(&out), Ok(after));
                assert!(crc_is_valid(&out));
                let expected: Vec<RecordFields> = records(&original)
                    .into_iter()
                    .filter(|(delta, ..)| delta % 3 == 1)
                    .collect();
                assert_eq!(records(&out), expected, "{codec}");
                assert_eq!(
                    (
                        after.base_offset,
                        after.last_offset(),
                        after.last_sequence()
                    ),
                    (100, 149, 89)
                );
                assert_eq!(after.max_timestamp, 1049);
                assert_eq!(after.partition_leader_epoch, 3);
                assert_eq!(after.attributes.has_delete_horizon(), horizon.is_some());
                assert_eq!(after.base_timestamp, horizon.unwrap_or(1000));
                assert_eq!(after.codec(), codec);
            }
        }
    }

    #[test]
    fn an_emptied_batch_keeps_offsets_and_sequence() {
        let (_, header) = batch(Codec::Zstd);
        let (bytes, after) = emptied(&header);
        assert_eq!(bytes.len(), HEADER_BYTES);
        assert_eq!(BatchHeader::parse(&bytes), Ok(after));
        assert!(crc_is_valid(&bytes));
        assert_eq!((after.base_offset, after.next_offset()), (100, 150));
        assert_eq!((after.producer_id, after.last_sequence()), (7, 89));
        assert_eq!((after.record_count, after.max_timestamp), (0, 1049));
        assert!(records(&bytes).is_empty());
        let mut workspace = Workspace::new();
        let found = first_at_or_after(&bytes, &after, 0, 0, &Limits::default(), &mut workspace);
        assert_eq!(found, Ok(None), "there is no record to be found");
    }
}

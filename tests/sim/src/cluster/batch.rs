//! Record batches as the simulated clients write and read them. They are never compressed.

use bytes::Bytes;
use tailwater_record::{
    BatchBuilder, BatchHeader, EndTxnMarker, HEADER_BYTES, NewRecord, RecordIter, batches,
    crc_is_valid,
};
use tailwater_shards::wall_clock_ms;

/// A record that was read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// The offset.
    pub offset: i64,
    /// The key; empty if null.
    pub key: Bytes,
    /// The value; empty if null.
    pub value: Bytes,
}

/// A batch that was read.
#[derive(Clone, Debug)]
pub struct Batch {
    /// The header.
    pub header: BatchHeader,
    /// The records; empty in a control batch.
    pub records: Vec<Record>,
    /// The marker, if this is a control batch.
    pub marker: Option<EndTxnMarker>,
    /// The encoded batch.
    pub bytes: Bytes,
}

impl Batch {
    /// Parses whole batches.
    ///
    /// # Errors
    /// A batch is malformed or has a wrong checksum.
    pub fn parse_all(bytes: &Bytes) -> Result<Vec<Batch>, String> {
        let parse = |found: tailwater_record::BatchRange| {
            Self::parse(found.header, bytes.slice(found.range))
        };
        batches(bytes)
            .map(|found| parse(found.map_err(|error| error.to_string())?))
            .collect()
    }

    fn parse(header: BatchHeader, bytes: Bytes) -> Result<Batch, String> {
        if !crc_is_valid(&bytes) {
            return Err(format!("wrong checksum in {header:?}"));
        }
        let mut records = Vec::new();
        let mut marker = None;
        if header.attributes.is_control() {
            marker = EndTxnMarker::of_batch(&header, &bytes);
        } else {
            for record in RecordIter::new(&bytes[HEADER_BYTES..], header.record_count) {
                let record = record.map_err(|error| error.to_string())?;
                records.push(Record {
                    offset: header.base_offset + i64::from(record.offset_delta),
                    key: bytes.slice_ref(record.key.unwrap_or_default()),
                    value: bytes.slice_ref(record.value.unwrap_or_default()),
                });
            }
        }
        Ok(Batch {
            header,
            records,
            marker,
            bytes,
        })
    }

    /// Returns whether both batches can be the same batch with different records removed.
    pub(super) fn agrees_after_compaction(&self, other: &Batch) -> bool {
        let identity = |of: &BatchHeader| {
            (
                of.partition_leader_epoch,
                of.last_offset(),
                of.producer_id,
                of.base_sequence,
            )
        };
        let conflicts = |record: &Record| {
            other
                .records
                .iter()
                .any(|of| of.offset == record.offset && of != record)
        };
        identity(&self.header) == identity(&other.header) && !self.records.iter().any(conflicts)
    }
}

/// Adds records with the given keys and values to `builder`, which has the producer fields, and
/// encodes the batch. Must be called in a client task.
pub fn build_batch<K: AsRef<[u8]>, V: AsRef<[u8]>>(
    mut builder: BatchBuilder,
    records: impl IntoIterator<Item = (K, V)>,
) -> Bytes {
    for (key, value) in records {
        builder.push(NewRecord {
            timestamp: wall_clock_ms(),
            key: Some(key.as_ref()),
            value: Some(value.as_ref()),
            headers: &[],
        });
    }
    builder.build()
}

//! Produce v7 and Fetch v11 requests, encoded once and patched in place for each send.
//!
//! Sending a request of a fixed shape does not allocate: a frame is a template whose correlation
//! id, partitions, timestamps and checksums are overwritten. A batching producer replaces the
//! frame's only batch for each request instead.
//!
//! Every record value starts with a timestamp ("stamp"): the
//! *scheduled* send time of its request in nanoseconds, as eight big-endian bytes.

use anyhow::{Context, ensure};
use bytes::Bytes;
use tailwater_client::Frame;
use tailwater_record::{
    BatchBuilder, Codec, Compression, HEADER_BYTES, Limits, NewRecord, RecordIter, RecordStream,
    Workspace, computed_crc,
};

use crate::clock;

/// One version of a Kafka API.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Api {
    /// The API key.
    pub key: i16,
    /// The version.
    pub version: i16,
}

/// Produce API key and version, supported by both Kafka 4.x and older brokers.
pub const PRODUCE: Api = Api { key: 0, version: 7 };
/// Fetch API key and version, supported by both Kafka 4.x and older brokers.
pub const FETCH: Api = Api {
    key: 1,
    version: 11,
};

/// Size of the timestamp at the start of each record value.
pub const STAMP_BYTES: usize = 8;

/// Byte offset of the CRC in a record batch.
const CRC_AT: usize = 17;

/// The sizes and counts that make up a produce request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestShape {
    /// Size of each record value, including the timestamp.
    pub value_bytes: usize,
    /// Size of each record key; 0 for no keys.
    pub key_bytes: usize,
    /// Records per batch.
    pub records: usize,
    /// Batches per request, each for a different partition.
    pub batches: usize,
}

fn request(api: Api, client_id: &str) -> Frame {
    Frame::request(api.key, api.version, client_id)
}

fn put(bytes: &mut [u8], at: usize, value: &[u8]) {
    bytes[at..at + value.len()].copy_from_slice(value);
}

/// A reusable encoded produce request.
pub struct ProduceFrame {
    bytes: Vec<u8>,
    batches: Vec<BatchLayout>,
}

/// The byte offsets in a frame of one batch, of its partition index and of its records' stamps.
struct BatchLayout {
    partition_at: usize,
    begin: usize,
    end: usize,
    stamps: Vec<usize>,
}

impl ProduceFrame {
    /// Encodes a request of `shape` for `topic`. Keys and values are incompressible bytes generated
    /// from `seed`.
    pub fn new(
        client_id: &str,
        topic: &str,
        acks: i16,
        shape: RequestShape,
        seed: u64,
    ) -> anyhow::Result<Self> {
        ensure!(
            shape.value_bytes >= STAMP_BYTES,
            "record values must be at least {STAMP_BYTES} bytes to hold the timestamp"
        );
        ensure!(
            shape.records > 0 && shape.batches > 0,
            "a request needs at least one batch and one record"
        );
        let mut noise = SplitMix64::new(seed);

        // The fields are a null transactional ID, acks, the timeout and one topic.
        let frame = request(PRODUCE, client_id).i16(-1).i16(acks).i32(30_000);
        let mut frame = frame.count(1).text(topic).count(shape.batches);

        let mut batches = Vec::new();
        for _ in 0..shape.batches {
            let batch = batch(shape, &mut noise);
            let partition_at = frame.at();
            frame = frame.i32(0).count(batch.len());
            let begin = frame.at();
            let stamps = stamps_of(&batch)?
                .into_iter()
                .map(|at| begin + at)
                .collect();
            frame = frame.raw(&batch);
            let end = frame.at();
            batches.push(BatchLayout {
                partition_at,
                begin,
                end,
                stamps,
            });
        }

        Ok(Self {
            bytes: frame.end(),
            batches,
        })
    }

    /// Patches in the correlation id and the scheduled send time `intended_ns`, and assigns the
    /// batches to consecutive partitions starting at `partition`, modulo `partitions`.
    pub fn stamp(
        &mut self,
        correlation: i32,
        partition: usize,
        partitions: usize,
        intended_ns: u64,
    ) {
        put(
            &mut self.bytes,
            Frame::CORRELATION_AT,
            &correlation.to_be_bytes(),
        );
        for (index, at) in self.batches.iter().enumerate() {
            let partition =
                i32::try_from((partition + index) % partitions).expect("partition fits in i32");
            put(&mut self.bytes, at.partition_at, &partition.to_be_bytes());
            for stamp_at in &at.stamps {
                put(&mut self.bytes, *stamp_at, &intended_ns.to_be_bytes());
            }
            let crc = computed_crc(&self.bytes[at.begin..at.end]).expect("the batch has a header");
            put(&mut self.bytes, at.begin + CRC_AT, &crc.to_be_bytes());
        }
    }

    /// Patches in the correlation id, and replaces the frame's only batch. [`ProduceFrame::stamp`]
    /// cannot be used afterwards.
    pub(super) fn replace_batch(&mut self, correlation: i32, partition: usize, batch: &[u8]) {
        let int32 = |value: usize| i32::try_from(value).expect("it fits in i32").to_be_bytes();
        self.bytes.truncate(self.batches[0].partition_at);
        self.bytes.extend(int32(partition));
        self.bytes.extend(int32(batch.len()));
        self.bytes.extend_from_slice(batch);

        let length = int32(self.bytes.len() - size_of::<i32>());
        put(&mut self.bytes, 0, &length);
        let correlation = correlation.to_be_bytes();
        put(&mut self.bytes, Frame::CORRELATION_AT, &correlation);
    }

    /// Returns the encoded frame, including its length prefix.
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }
}

/// The builder of the batches of one thread's batching producers.
pub(super) struct BatchEncoder {
    /// Incompressible bytes, enough for all values of a batch to differ.
    values: Vec<u8>,
    value_bytes: usize,
    compression: Compression,
    workspace: Workspace,
}

impl BatchEncoder {
    pub(super) fn new(shape: RequestShape, codec: Codec) -> Self {
        Self {
            values: SplitMix64::new(0).bytes(shape.records * shape.value_bytes),
            value_bytes: shape.value_bytes,
            compression: Compression::of(codec),
            workspace: Workspace::new(),
        }
    }

    /// Builds a batch with one record for each scheduled send time. A value that is too short for
    /// the time gets none.
    pub(super) fn encode(&mut self, stamps: impl Iterator<Item = u64>) -> Bytes {
        let timestamp = clock::unix_ms();
        let mut builder = BatchBuilder::new().compression(self.compression);
        for (index, stamp) in stamps.enumerate() {
            let value = &mut self.values[index * self.value_bytes..][..self.value_bytes];
            if let Some(start) = value.first_chunk_mut() {
                *start = stamp.to_be_bytes();
            }
            builder.push(NewRecord {
                timestamp,
                value: Some(&*value),
                ..NewRecord::default()
            });
        }
        builder.build_with(&mut self.workspace)
    }
}

/// Builds one uncompressed batch.
fn batch(shape: RequestShape, noise: &mut SplitMix64) -> Vec<u8> {
    let mut builder = BatchBuilder::new();
    for _ in 0..shape.records {
        let key = noise.bytes(shape.key_bytes);
        let value = noise.bytes(shape.value_bytes);
        builder.push(NewRecord {
            timestamp: clock::unix_ms(),
            key: (shape.key_bytes > 0).then_some(&key),
            value: Some(&value),
            headers: &[],
        });
    }
    builder.build().to_vec()
}

/// Returns the byte offset of each record value in `batch`.
fn stamps_of(batch: &[u8]) -> anyhow::Result<Vec<usize>> {
    let (header, payload) = batch.split_at(HEADER_BYTES);
    let count = i32::from_be_bytes(header[HEADER_BYTES - 4..].try_into()?);
    let place = |value: &[u8]| value.as_ptr() as usize - batch.as_ptr() as usize;
    RecordIter::new(payload, count)
        .map(|record| Ok(place(record?.value.context("record has no value")?)))
        .collect()
}

/// Calls `stamp` with the scheduled send time stored in each record of the complete batches in
/// `records`. Returns the offset after the last complete batch, if there is one.
pub fn read_stamps(
    records: &[u8],
    workspace: &mut Workspace,
    mut stamp: impl FnMut(u64),
) -> anyhow::Result<Option<i64>> {
    let mut next = None;
    // The last batch of a response may be truncated. The next fetch returns it again.
    for batch in tailwater_record::batches(records).map_while(Result::ok) {
        let header = &batch.header;
        next = Some(header.base_offset + i64::from(header.last_offset_delta) + 1);
        let bytes = &records[batch.range.clone()];
        let mut stream = RecordStream::new(bytes, header, &Limits::default(), workspace)?;
        while let Some(record) = stream.next()? {
            let value = record.value.unwrap_or_default();
            let bytes = value
                .first_chunk()
                .context("record value is too short for a timestamp")?;
            stamp(u64::from_be_bytes(*bytes));
        }
    }
    Ok(next)
}

/// Returns the offset after the last complete batch, without parsing records.
pub fn next_offset(records: &[u8]) -> Option<i64> {
    let batches = tailwater_record::batches(records).map_while(Result::ok);
    let last = batches.last()?.header;
    Some(last.base_offset + i64::from(last.last_offset_delta) + 1)
}

/// A reusable encoded fetch request that uses no fetch session.
pub struct FetchFrame {
    bytes: Vec<u8>,
    /// The position in `bytes` of each partition's fetch offset.
    offsets: Vec<usize>,
    isolation_at: usize,
}

impl FetchFrame {
    /// Encodes a fetch of `partitions` that waits up to `wait_ms` for one byte. `bytes_max` limits
    /// both the response and each partition.
    pub fn new(
        client_id: &str,
        topic: &str,
        partitions: &[usize],
        wait_ms: i32,
        bytes_max: i32,
    ) -> Self {
        // The fields are the replica ID, max_wait_ms, min_bytes and max_bytes.
        let frame = request(FETCH, client_id)
            .i32(-1)
            .i32(wait_ms)
            .i32(1)
            .i32(bytes_max);
        let isolation_at = frame.at();

        // The isolation level, session ID and session epoch precede the only topic.
        let frame = frame.i8(0).i32(0).i32(-1).count(1);
        let mut frame = frame.text(topic).count(partitions.len());
        let mut offsets = Vec::new();
        for &index in partitions {
            // A partition has its index, leader epoch, fetch offset, log start offset and limit.
            frame = frame.count(index).i32(-1);
            offsets.push(frame.at());
            frame = frame.i64(0).i64(-1).i32(bytes_max);
        }

        // There are no forgotten topics, and the rack ID is empty.
        let frame = frame.count(0).text("");
        Self {
            bytes: frame.end(),
            offsets,
            isolation_at,
        }
    }

    /// Sets the isolation level to `read_committed`.
    pub fn set_read_committed(&mut self) {
        self.bytes[self.isolation_at] = 1;
    }

    /// Sets the fetch offset of a partition, counted from the first in the request.
    pub fn set_offset(&mut self, partition: usize, offset: i64) {
        put(
            &mut self.bytes,
            self.offsets[partition],
            &offset.to_be_bytes(),
        );
    }

    /// Patches in the correlation id.
    pub fn stamp(&mut self, correlation: i32) {
        put(
            &mut self.bytes,
            Frame::CORRELATION_AT,
            &correlation.to_be_bytes(),
        );
    }

    /// Returns the encoded frame, including its length prefix.
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }
}

/// A seeded SplitMix64 generator, used for reproducible incompressible payloads.
pub struct SplitMix64(u64);

impl SplitMix64 {
    /// Creates a generator whose output depends only on `seed`.
    pub fn new(seed: u64) -> Self {
        Self((seed + 1).wrapping_mul(0x9E37_79B9_7F4A_7C15))
    }

    /// Returns the next 64 bits.
    pub fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        mixed ^ (mixed >> 31)
    }

    /// Returns `count` bytes.
    pub fn bytes(&mut self, count: usize) -> Vec<u8> {
        let words = count.div_ceil(8);
        let mut bytes: Vec<u8> = (0..words)
            .flat_map(|_| self.next_u64().to_le_bytes())
            .collect();
        bytes.truncate(count);
        bytes
    }
}

#[cfg(test)]
mod tests {
    use tailwater_wire::{Request, RequestFrame};

    use super::*;

    const SHAPE: RequestShape = RequestShape {
        value_bytes: 100,
        key_bytes: 16,
        records: 3,
        batches: 2,
    };

    #[test]
    fn stamped_produce_request_decodes_with_valid_checksums() {
        let mut frame = ProduceFrame::new("test", "topic", -1, SHAPE, 1).unwrap();
        frame.stamp(1, 0, 5, 11);
        frame.stamp(77, 4, 5, 123_456_789_012);
        let whole = Bytes::copy_from_slice(&frame.bytes()[4..]);
        let read = RequestFrame::decode(&whole).unwrap();
        assert_eq!(read.header.correlation_id, 77);
        let Request::Produce(request) =
            Request::decode(&read.header, whole.slice(read.body_offset..)).unwrap()
        else {
            panic!("not a produce request");
        };
        let partitions = &request.topics[0].partitions;
        assert_eq!(
            partitions.iter().map(|one| one.index).collect::<Vec<_>>(),
            [4, 0]
        );
        for partition in partitions {
            let records = partition.records.as_ref().unwrap();
            assert!(tailwater_record::crc_is_valid(records));
            let mut stamps = Vec::new();
            assert_eq!(
                read_stamps(records, &mut Workspace::new(), |stamp| stamps.push(stamp)).unwrap(),
                Some(3)
            );
            assert_eq!(stamps, [123_456_789_012; 3]);
        }
    }

    #[test]
    fn replaced_batch_carries_each_record_s_own_time_with_any_codec() {
        let shape = RequestShape {
            batches: 1,
            ..SHAPE
        };
        let mut frame = ProduceFrame::new("test", "topic", -1, shape, 1).unwrap();
        for codec in Codec::ALL {
            let batch = BatchEncoder::new(shape, codec).encode([5, 9].into_iter());
            frame.replace_batch(77, 4, &batch);
            let (prefix, whole) = frame.bytes().split_first_chunk().unwrap();
            assert_eq!(u32::from_be_bytes(*prefix) as usize, whole.len());

            let whole = Bytes::copy_from_slice(whole);
            let read = RequestFrame::decode(&whole).unwrap();
            let body = whole.slice(read.body_offset..);
            let Request::Produce(request) = Request::decode(&read.header, body).unwrap() else {
                panic!("not a produce request");
            };
            let partition = &request.topics[0].partitions[0];
            assert_eq!((read.header.correlation_id, partition.index), (77, 4));

            let mut stamps = Vec::new();
            let records = partition.records.as_ref().unwrap();
            read_stamps(records, &mut Workspace::new(), |stamp| stamps.push(stamp)).unwrap();
            assert_eq!(stamps, [5, 9], "{codec}");
        }
    }

    #[test]
    fn fetch_request_carries_configured_offsets() {
        let mut frame = FetchFrame::new("test", "topic", &[0, 1, 2], 500, 1 << 20);
        frame.set_offset(2, 42);
        frame.stamp(5);
        let whole = Bytes::copy_from_slice(&frame.bytes()[4..]);
        let read = RequestFrame::decode(&whole).unwrap();
        let Request::Fetch(request) =
            Request::decode(&read.header, whole.slice(read.body_offset..)).unwrap()
        else {
            panic!("not a fetch request");
        };
        let offsets: Vec<i64> = request.topics[0]
            .partitions
            .iter()
            .map(|one| one.fetch_offset)
            .collect();
        assert_eq!(offsets, [0, 0, 42]);
    }

    #[test]
    fn rejects_value_too_small_for_timestamp() {
        let small = RequestShape {
            value_bytes: 7,
            ..SHAPE
        };
        assert!(ProduceFrame::new("test", "topic", 1, small, 1).is_err());
    }
}

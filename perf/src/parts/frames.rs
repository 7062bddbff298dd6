//! Produce v7 and Fetch v11 requests for the component benchmarks.

use tailwater_client::Frame;
use tailwater_record::{BatchBuilder, NewRecord};

use crate::clock::unix_ms;
use crate::frames::{FETCH, PRODUCE, SplitMix64};

/// Starts a request frame by writing its header.
pub fn request(api_key: i16, version: i16) -> Frame {
    Frame::request(api_key, version, "tailwater-perf")
}

/// Builds a batch of random records from `seed`. Each key is `key-` followed by a number below `keys`.
pub fn keyed_batch(records: usize, value_bytes: usize, keys: u64, seed: u64) -> Vec<u8> {
    let mut noise = SplitMix64::new(seed);
    let mut builder = BatchBuilder::new();
    for _ in 0..records {
        let key = format!("key-{:07}", noise.next() % keys);
        builder.push(NewRecord {
            timestamp: unix_ms(),
            key: Some(key.as_bytes()),
            value: Some(&noise.bytes(value_bytes)),
            headers: &[],
        });
    }
    builder.build().to_vec()
}

/// Builds a batch with one incompressible record.
pub fn batch(value_bytes: usize) -> Vec<u8> {
    let record = NewRecord {
        timestamp: unix_ms(),
        value: Some(&SplitMix64::new(0).bytes(value_bytes)),
        ..NewRecord::default()
    };
    BatchBuilder::new().record(record).build().to_vec()
}

/// Encodes an acks=all request that sends the same batch to each of `partitions`.
pub fn produce(topic: &str, partitions: &[i32], batch: &[u8]) -> Vec<u8> {
    let frame = request(PRODUCE.0, PRODUCE.1).i16(-1).i16(-1).i32(30_000);
    let frame = frame.count(1).text(topic).count(partitions.len());
    let one = |frame: Frame, index: &i32| frame.i32(*index).bytes(batch);
    partitions.iter().fold(frame, one).end()
}

/// Encodes a sessionless fetch of one partition.
pub fn fetch(topic: &str, partition: i32, offset: i64, wait_ms: i32) -> Vec<u8> {
    const BYTES_MAX: i32 = 1 << 20;
    let frame = request(FETCH.0, FETCH.1).i32(-1).i32(wait_ms).i32(1);
    let frame = frame.i32(BYTES_MAX).i8(0).i32(0).i32(-1);
    let frame = frame.count(1).text(topic).count(1).i32(partition).i32(-1);
    let frame = frame.i64(offset).i64(-1).i32(BYTES_MAX);
    frame.count(0).text("").end()
}

//! Encoders and parsers for a transactional producer and a `read_committed` consumer: FindCoordinator v1,
//! InitProducerId v4, Produce v12, EndTxn v5 and Fetch v11.

use super::frames::request;
use super::responses::ResponseReader;

const TIMEOUT_MS: i32 = 60_000;
const WAIT_MS: i32 = 10_000;
const BYTES_MAX: i32 = 1 << 20;

/// Encodes a FindCoordinator request. The first such request makes the broker create the transaction state topic.
pub fn find_coordinator(id: &str) -> Vec<u8> {
    request(10, 1).text(id).i8(1).end()
}

/// Returns the error code of a FindCoordinator response.
pub fn found(frame: &[u8]) -> i16 {
    ResponseReader::new(frame).skip(4).i16()
}

pub fn init(id: &str) -> Vec<u8> {
    let frame = request(22, 4).varint(0).compact(id).i32(TIMEOUT_MS);
    frame.i64(-1).i16(-1).varint(0).end()
}

/// Returns the error code, producer id and epoch of an InitProducerId response.
pub fn initialised(frame: &[u8]) -> (i16, (i64, i16)) {
    let mut response = ResponseReader::new(frame).skip(1 + 4);
    (response.i16(), (response.i64(), response.i16()))
}

/// Encodes a transactional Produce request with one batch.
pub fn produce(id: &str, topic: &str, partition: i32, batch: &[u8]) -> Vec<u8> {
    let frame = request(0, 12).varint(0).compact(id).i16(-1).i32(30_000);
    let frame = frame.varint(2).compact(topic).varint(2).i32(partition);
    let frame = frame.varint(batch.len() + 1).raw(batch);
    frame.varint(0).varint(0).varint(0).end()
}

/// Returns the error code of the only partition in a Produce response.
pub fn produced(frame: &[u8]) -> i16 {
    let mut response = ResponseReader::new(frame).skip(1);
    response.varint();
    response.compact();
    response.varint();
    response.skip(4).i16()
}

/// Encodes an EndTxn request that commits.
pub fn end(id: &str, given: (i64, i16)) -> Vec<u8> {
    let frame = request(26, 5).varint(0).compact(id);
    frame.i64(given.0).i16(given.1).i8(1).varint(0).end()
}

/// Returns the error code of an EndTxn response, and the producer id and epoch for the next transaction.
pub fn ended(frame: &[u8]) -> (i16, (i64, i16)) {
    initialised(frame)
}

/// Encodes a sessionless, long-polling `read_committed` fetch of one partition.
pub fn fetch(topic: &str, partition: i32, offset: i64) -> Vec<u8> {
    let frame = request(1, 11).i32(-1).i32(WAIT_MS).i32(1);
    let frame = frame.i32(BYTES_MAX).i8(1).i32(0).i32(-1);
    let frame = frame.count(1).text(topic).count(1).i32(partition).i32(-1);
    let frame = frame.i64(offset).i64(-1).i32(BYTES_MAX);
    frame.count(0).text("").end()
}

pub struct Fetched {
    /// The offset after the last batch.
    pub next: Option<i64>,
    /// Whether the response has a batch other than transaction markers.
    pub has_records: bool,
}

pub fn fetched(frame: &[u8]) -> Fetched {
    let mut response = ResponseReader::new(frame).skip(4 + 2 + 4 + 4);
    response.text();
    let mut response = response.skip(4 + 4 + 2 + 8 + 8 + 8);
    let aborted = response.count();
    let records = response.skip(16 * aborted + 4).bytes();
    let headers = tailwater_record::batches(records).map_while(Result::ok);
    let headers: Vec<_> = headers.map(|batch| batch.header).collect();
    Fetched {
        next: headers.last().map(|header| header.next_offset()),
        has_records: headers.iter().any(|header| !header.attributes.is_control()),
    }
}

//! Raw request builders, for requests that no real client would send.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpStream};

use tailwater_client::Frame;
use tailwater_record::{BatchHeader, Compression, NewRecord, Workspace};

pub const PRODUCE: i16 = 0;
pub const FETCH: i16 = 1;
pub const METADATA: i16 = 3;
pub const API_VERSIONS: i16 = 18;

pub const UNSUPPORTED_VERSION: i16 = 35;

/// Returns `bytes` with a length prefix.
pub fn frame(bytes: &[u8]) -> Vec<u8> {
    let length = i32::try_from(bytes.len()).expect("a frame");
    [&length.to_be_bytes(), bytes].concat()
}

/// Encodes a request header with a client id. A `flexible` header ends with an empty list of tagged
/// fields.
pub fn header(api: i16, version: i16, correlation: i32, flexible: bool) -> Vec<u8> {
    let header = Frame::bare()
        .i16(api)
        .i16(version)
        .i32(correlation)
        .text("raw");
    if flexible {
        header.varint(0).end()
    } else {
        header.end()
    }
}

/// Encodes a complete request frame for a non-flexible version.
pub fn request(api: i16, version: i16, correlation: i32, body: &[u8]) -> Vec<u8> {
    frame(&[&header(api, version, correlation, false), body].concat())
}

/// Reads the next frame and returns it without its length prefix.
pub fn read_frame(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut length = [0; 4];
    stream.read_exact(&mut length)?;
    let mut bytes = vec![0; u32::from_be_bytes(length) as usize];
    stream.read_exact(&mut bytes)?;
    Ok(bytes)
}

/// Sends a request and reads its response.
pub fn call(stream: &mut TcpStream, request: &[u8]) -> io::Result<Vec<u8>> {
    stream.write_all(request)?;
    read_frame(stream)
}

/// Reads until the broker closes the connection and returns the bytes received. Panics if the
/// connection stays open.
pub fn read_to_close(stream: &mut TcpStream) -> Vec<u8> {
    let mut sent = Vec::new();
    match stream.read_to_end(&mut sent) {
        Ok(_) => sent,
        // The broker closed the connection with unread request bytes.
        Err(error) if error.kind() == io::ErrorKind::ConnectionReset => sent,
        Err(error) => panic!("the broker did not close the connection: {error}"),
    }
}

/// Sends `bytes`, shuts down the write side and reads until the connection closes.
pub fn send_and_finish(mut stream: TcpStream, bytes: &[u8]) -> Vec<u8> {
    // The broker may close the connection before it has received everything.
    let _ = stream.write_all(bytes);
    let _ = stream.shutdown(Shutdown::Write);
    read_to_close(&mut stream)
}

/// Returns the correlation id of a response.
pub fn correlation(response: &[u8]) -> i32 {
    i32::from_be_bytes(*response.first_chunk().expect("a correlation id"))
}

pub fn i16_at(bytes: &[u8], at: usize) -> i16 {
    i16::from_be_bytes([bytes[at], bytes[at + 1]])
}

/// Parses an ApiVersions v0 response into its error code and a list of (API key, min version, max
/// version).
pub fn api_versions(response: &[u8]) -> (i16, Vec<(i16, i16, i16)>) {
    let error = i16_at(response, 4);
    let of = |at| {
        (
            i16_at(response, at),
            i16_at(response, at + 2),
            i16_at(response, at + 4),
        )
    };
    (error, (10..response.len()).step_by(6).map(of).collect())
}

/// Encodes a Produce v7 request for one partition.
pub fn produce(topic: &str, partition: i32, acks: i16, records: &[u8]) -> Vec<u8> {
    let body = Frame::bare().i16(-1).i16(acks).i32(30_000).count(1);
    let body = body.text(topic).count(1).i32(partition).bytes(records);
    request(PRODUCE, 7, 1, &body.end())
}

/// Returns the error code in the response to [`produce`].
pub fn produce_error(response: &[u8], topic: &str) -> i16 {
    // Skip the correlation id, topic count, topic name, partition count and partition index.
    i16_at(response, 4 + 4 + 2 + topic.len() + 4 + 4)
}

/// Encodes a Fetch v4 request for one partition.
pub fn fetch(topic: &str, partition: i32, offset: i64, wait_ms: i32) -> Vec<u8> {
    let body = Frame::bare()
        .i32(-1)
        .i32(wait_ms)
        .i32(1)
        .i32(i32::MAX)
        .i8(0);
    let body = body.count(1).text(topic).count(1).i32(partition);
    request(FETCH, 4, 1, &body.i64(offset).i32(i32::MAX).end())
}

/// Returns the error code in the response to [`fetch`].
pub fn fetch_error(response: &[u8], topic: &str) -> i16 {
    // Skip the correlation id, throttle time, topic count, topic name, partition count and
    // partition index.
    i16_at(response, 4 + 4 + 4 + 2 + topic.len() + 4 + 4)
}

/// Builds a batch with one record.
pub fn batch(value: &[u8]) -> Vec<u8> {
    let record = NewRecord {
        timestamp: 1_700_000_000_000,
        value: Some(value),
        ..NewRecord::default()
    };
    tailwater_record::BatchBuilder::new()
        .record(record)
        .build()
        .to_vec()
}

/// Builds a batch with a valid header that declares one record, and with the compressed `payload`
/// as its record data.
pub fn batch_of_payload(compression: Compression, payload: &[u8]) -> Vec<u8> {
    let mut header = BatchHeader::parse(&batch(b"")).expect("a batch");
    let mut packed = Vec::new();
    tailwater_record::compress(compression, payload, &mut packed, &mut Workspace::new());
    header.attributes = header.attributes.with_codec(compression.codec());
    header.batch_length = u32::try_from(61 - 12 + packed.len()).expect("short");
    let mut bytes = header.encode().to_vec();
    bytes.extend(packed);
    header.crc = tailwater_record::computed_crc(&bytes).expect("long enough");
    bytes[..61].copy_from_slice(&header.encode());
    bytes
}

/// A deterministic pseudo-random generator (xorshift64).
pub struct Numbers(pub u64);

impl Numbers {
    pub fn draw(&mut self) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0
    }

    pub fn below(&mut self, bound: u64) -> u64 {
        self.draw() % bound
    }

    pub fn bytes(&mut self, count: usize) -> Vec<u8> {
        (0..count).map(|_| self.draw() as u8).collect()
    }
}

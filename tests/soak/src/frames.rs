//! Raw requests and responses: Produce v7, Fetch v4, Metadata v1, ApiVersions v0, CreateTopics v2
//! and InitProducerId v0.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use tailwater_client::Frame;
use tailwater_kit::raw::Numbers;
use tailwater_record::{BatchBuilder, NewRecord};

/// The topic of the well-behaved client.
pub(crate) const PROBE_TOPIC: &str = "probe";
/// The topic that slow readers fetch.
pub(crate) const LARGE: &str = "large";
/// The topic that hostile batches are sent to.
pub(crate) const HOSTILE: &str = "hostile";

pub(crate) const PARTITIONS: i32 = 2;

/// Number of records in [`LARGE`], each of `LARGE_BYTES`. The total far exceeds the broker's
/// memory, so the first records, which slow readers fetch, must be read from disk.
const LARGE_RECORDS: usize = 200;
const LARGE_BYTES: usize = 900_000;

/// Timeout for connects and responses.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// Starts a request frame by writing its header.
pub(crate) fn request(api: i16, version: i16) -> Frame {
    Frame::request(api, version, "soak")
}

/// Encodes an ApiVersions request, the smallest valid request.
pub(crate) fn api_versions() -> Vec<u8> {
    request(18, 0).end()
}

/// Encodes a Metadata request for all topics.
pub(crate) fn metadata() -> Vec<u8> {
    request(3, 1).i32(-1).end()
}

pub(crate) fn produce(topic: &str, partition: i32, batch: &[u8]) -> Vec<u8> {
    let frame = request(0, 7).i16(-1).i16(-1).i32(30_000).i32(1);
    let frame = frame.text(topic).i32(1).i32(partition);
    frame.bytes(batch).end()
}

/// Encodes a fetch from `offset` with no size limit.
pub(crate) fn fetch(topic: &str, partition: i32, offset: i64, wait_ms: i32) -> Vec<u8> {
    let frame = request(1, 4).i32(-1).i32(wait_ms).i32(1).i32(i32::MAX);
    let frame = frame.i8(0).i32(1).text(topic).i32(1).i32(partition);
    frame.i64(offset).i32(i32::MAX).end()
}

pub(crate) fn init_producer_id() -> Vec<u8> {
    request(22, 0).i16(-1).i32(60_000).end()
}

/// Builds a batch with one record. `producer` is the producer id, epoch and sequence number.
pub(crate) fn batch(value: &[u8], producer: Option<(i64, i16, i32)>) -> Vec<u8> {
    let mut builder = BatchBuilder::new();
    if let Some((id, epoch, sequence)) = producer {
        builder = builder.producer(id, epoch, sequence);
    }
    let record = NewRecord {
        timestamp: 1_700_000_000_000,
        value: Some(value),
        ..NewRecord::default()
    };
    builder.record(record).build().to_vec()
}

/// Opens a blocking connection.
pub(crate) fn connect(addr: SocketAddr) -> io::Result<TcpStream> {
    let stream = TcpStream::connect_timeout(&addr, RESPONSE_TIMEOUT)?;
    stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
    stream.set_write_timeout(Some(RESPONSE_TIMEOUT))?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// Sends a request and returns the response without its length and correlation id.
pub(crate) fn call(stream: &mut TcpStream, request: &[u8]) -> io::Result<Vec<u8>> {
    stream.write_all(request)?;
    let mut head = [0; 8];
    stream.read_exact(&mut head)?;
    let mut response = ResponseReader(&head);
    let length = response.i32()?;
    let rest = usize::try_from(length - 4).map_err(io::Error::other)?;
    let mut body = vec![0; rest];
    stream.read_exact(&mut body)?;
    Ok(body)
}

/// A cursor over the unread bytes of a response.
pub(crate) struct ResponseReader<'a>(pub(crate) &'a [u8]);

impl<'a> ResponseReader<'a> {
    pub(crate) fn take(&mut self, count: usize) -> io::Result<&'a [u8]> {
        let (taken, rest) = self
            .0
            .split_at_checked(count)
            .ok_or_else(|| io::Error::other("truncated response"))?;
        self.0 = rest;
        Ok(taken)
    }

    pub(crate) fn i16(&mut self) -> io::Result<i16> {
        let bytes = self.take(2)?.try_into().map_err(io::Error::other)?;
        Ok(i16::from_be_bytes(bytes))
    }

    pub(crate) fn i32(&mut self) -> io::Result<i32> {
        let bytes = self.take(4)?.try_into().map_err(io::Error::other)?;
        Ok(i32::from_be_bytes(bytes))
    }

    pub(crate) fn i64(&mut self) -> io::Result<i64> {
        let bytes = self.take(8)?.try_into().map_err(io::Error::other)?;
        Ok(i64::from_be_bytes(bytes))
    }

    pub(crate) fn text(&mut self) -> io::Result<&'a [u8]> {
        let length = usize::try_from(self.i16()?).map_err(io::Error::other)?;
        self.take(length)
    }

    pub(crate) fn bytes(&mut self) -> io::Result<&'a [u8]> {
        let length = usize::try_from(self.i32()?).unwrap_or(0);
        self.take(length)
    }
}

/// Returns the base offset in a Produce response.
pub(crate) fn produced(response: &[u8]) -> io::Result<i64> {
    let mut response = ResponseReader(response);
    response.i32()?;
    response.text()?;
    response.take(8)?;
    match response.i16()? {
        0 => response.i64(),
        code => Err(io::Error::other(format!("produce: error {code}"))),
    }
}

/// Returns the records of the only partition in a Fetch response.
pub(crate) fn fetched(response: &[u8]) -> io::Result<&[u8]> {
    let mut response = ResponseReader(response);
    response.take(8)?;
    response.text()?;
    response.take(8)?;
    let code = response.i16()?;
    if code != 0 {
        return Err(io::Error::other(format!("fetch: error {code}")));
    }
    response.take(16)?;
    let aborted = usize::try_from(response.i32()?).unwrap_or(0);
    response.take(aborted * 16)?;
    response.bytes()
}

pub(crate) fn create_topics(addr: SocketAddr) -> io::Result<()> {
    let topics = [PROBE_TOPIC, LARGE, HOSTILE];
    let frame = request(19, 2).i32(3);
    let frame = topics.iter().fold(frame, |frame, topic| {
        frame.text(topic).i32(PARTITIONS).i16(1).i32(0).i32(0)
    });
    let response = call(&mut connect(addr)?, &frame.i32(30_000).i8(0).end())?;
    let mut response = ResponseReader(&response);
    response.take(8)?;
    for _ in topics {
        response.text()?;
        match response.i16()? {
            // Skip the null error message.
            0 => drop(response.i16()?),
            code => return Err(io::Error::other(format!("error {code}"))),
        }
    }
    Ok(())
}

/// Fills [`LARGE`] with incompressible records.
pub(crate) fn fill(addr: SocketAddr) -> io::Result<()> {
    let mut stream = connect(addr)?;
    let mut numbers = Numbers(0x7a11);
    for index in 0..LARGE_RECORDS {
        let batch = batch(&numbers.bytes(LARGE_BYTES), None);
        let partition = i32::from(index % 2 == 1);
        produced(&call(&mut stream, &produce(LARGE, partition, &batch))?)?;
    }
    Ok(())
}

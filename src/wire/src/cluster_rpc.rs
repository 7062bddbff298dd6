//! The private parts of the protocol between the nodes of a cluster: the connection preamble and
//! the ClusterRpc API.
//!
//! A node that connects to another node first sends an eight-byte *preamble*. It names the *shard*,
//! the per-core thread of the other node, that is to serve the connection.
//!
//! ClusterRpc carries the messages of the *control plane*, which manages the cluster's metadata.
//! The API has one version, with Kafka's non-flexible headers. A request is a payload (`BYTES`),
//! and a response is an error code (`INT16`) and a payload. This module does not interpret
//! payloads.

use bytes::{BufMut, Bytes, BytesMut};
use smallvec::SmallVec;
use tailwater_codec::kafka::{LengthEncoding, Reader, Write};

use crate::api::{Api, ApiKey, Versions};
use crate::response::set_length;
use crate::{Encoded, RequestHeader, WireError};

/// The API key, far from Kafka's.
pub(crate) const KEY: i16 = 30_000;

const VERSIONS: Versions = Versions { min: 0, max: 0 };

pub(crate) const API: Api = Api {
    key: ApiKey::ClusterRpc,
    advertised: VERSIONS,
    served: VERSIONS,
    flexible_from: i16::MAX,
};

/// The largest payload of a request or response, in bytes.
pub const PAYLOAD_BYTES_MAX: usize = 32 << 20;

/// The largest frame, in bytes: the largest payload, and room for a header.
pub const FRAME_BYTES_MAX: usize = PAYLOAD_BYTES_MAX + 64;

/// The size of the preamble, in bytes.
pub const PREAMBLE_BYTES: usize = 8;

/// The first six bytes of the preamble: `TWCL` and the preamble's 16-bit version. A Kafka broker
/// reads them as the length of an oversized frame.
const PREAMBLE_MAGIC: [u8; 6] = *b"TWCL\0\x01";

/// The size of a request frame without its payload: length, request header and payload length.
const REQUEST_OVERHEAD_BYTES: usize = 18;

/// The size of a response frame without its payload: length, correlation ID, error code and payload
/// length.
const RESPONSE_OVERHEAD_BYTES: usize = 14;

/// Encodes the preamble: the first bytes on a connection to a cluster listener, before TLS. It
/// names the shard that is to serve the connection.
pub fn preamble(shard: u16) -> [u8; PREAMBLE_BYTES] {
    let mut bytes = [0; PREAMBLE_BYTES];
    let [magic @ .., high, low] = &mut bytes;
    *magic = PREAMBLE_MAGIC;
    [*high, *low] = shard.to_be_bytes();
    bytes
}

/// Returns the shard that a preamble names, or `None` if the bytes are not a preamble.
pub fn parse_preamble(bytes: [u8; PREAMBLE_BYTES]) -> Option<u16> {
    let [magic @ .., high, low] = bytes;
    (magic == PREAMBLE_MAGIC).then_some(u16::from_be_bytes([high, low]))
}

/// Encodes a request frame without a client ID. The payload must not exceed [`PAYLOAD_BYTES_MAX`].
pub fn encode_request(correlation_id: i32, payload: &[u8]) -> Bytes {
    let mut frame = BytesMut::with_capacity(REQUEST_OVERHEAD_BYTES + payload.len());
    frame.put_u32(0); // The frame length is set below.
    frame.put_i16(KEY);
    frame.put_i16(VERSIONS.max);
    frame.put_i32(correlation_id);
    frame.put_i16(-1); // The client ID is null.
    frame.put_count(LengthEncoding::Fixed, payload.len());
    frame.put_slice(payload);

    let total_bytes = frame.len();
    set_length(&mut frame, total_bytes);
    frame.freeze()
}

pub(crate) fn decode_request(body: &Bytes) -> Result<Bytes, WireError> {
    payload(&mut Reader::new(body), body)
}

/// Encodes a response without copying its payload, which must not exceed [`PAYLOAD_BYTES_MAX`].
pub fn encode_response(header: &RequestHeader, error_code: i16, payload: Bytes) -> Encoded {
    let mut start = BytesMut::with_capacity(RESPONSE_OVERHEAD_BYTES);
    header.begin_response(&mut start);
    start.put_i16(error_code);
    start.put_count(LengthEncoding::Fixed, payload.len());

    let total_bytes = start.len() + payload.len();
    set_length(&mut start, total_bytes);
    Encoded {
        pieces: SmallVec::from([start.freeze(), payload]),
        total_bytes,
    }
}

/// A decoded response frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RpcResponse {
    /// The correlation ID of the request.
    pub correlation_id: i32,
    /// The Kafka error code, or 0 for success.
    pub error_code: i16,
    /// The encoded reply.
    pub payload: Bytes,
}

/// Decodes a response frame without its length.
///
/// # Errors
/// The frame is truncated.
pub fn decode_response(frame: &Bytes) -> Result<RpcResponse, WireError> {
    let mut reader = Reader::new(frame);
    let correlation_id = reader.i32()?;
    let error_code = reader.i16()?;
    let payload = payload(&mut reader, frame)?;
    Ok(RpcResponse {
        correlation_id,
        error_code,
        payload,
    })
}

/// Reads a payload as a slice of `source`, the buffer being read. Null is read as empty.
fn payload(reader: &mut Reader<'_>, source: &Bytes) -> Result<Bytes, WireError> {
    let payload = reader.nullable_bytes(LengthEncoding::Fixed)?;
    Ok(source.slice_ref(payload.unwrap_or_default()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Request, RequestFrame};

    #[test]
    fn request_and_response_round_trip_and_truncation_is_rejected() {
        let payload = Bytes::from(vec![7; 100_000]);
        let frame = encode_request(5, &payload).slice(4..);
        let read = RequestFrame::decode(&frame).unwrap();
        let body = frame.slice(read.body_offset..);
        let decoded = Request::decode_if_small(&read.header, &body);
        assert_eq!(decoded, Ok(Some(Request::ClusterRpc(payload.clone()))));
        assert!(Request::decode(&read.header, body.slice(..body.len() - 1)).is_err());

        let encoded = encode_response(&read.header, 0, payload.clone());
        let frame = Bytes::from(encoded.pieces.concat()).slice(4..);
        assert_eq!(frame.len() + 4, encoded.total_bytes);
        let expected = RpcResponse {
            correlation_id: 5,
            error_code: 0,
            payload,
        };
        assert_eq!(decode_response(&frame), Ok(expected));
        assert!(decode_response(&frame.slice(..frame.len() - 1)).is_err());
    }

    #[test]
    fn preamble_names_a_shard_and_differs_from_a_kafka_request() {
        assert_eq!(parse_preamble(preamble(513)), Some(513));
        assert_eq!(parse_preamble([0, 0, 0, 10, 0, 18, 0, 0]), None);
    }
}

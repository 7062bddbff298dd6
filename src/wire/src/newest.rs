//! Versions that are one newer than those of `kafka-protocol`, and differ from them by at most a final boolean.

use bytes::{BufMut as _, Bytes, BytesMut};
use kafka_protocol::messages::{AddRaftVoterRequest, DescribeLogDirsResponse};
use kafka_protocol::protocol::{Decodable, Encodable, Message};

use crate::{Encoded, RequestHeader, WireError, prevalidate, request, response};

/// The tag with which a handler marks a log directory as cordoned (KIP-1066). It is sent as the field of version 5.
pub const CORDONED_TAG: i32 = 10_001;

fn clamped<T: Message>(header: &RequestHeader) -> RequestHeader {
    RequestHeader {
        version: header.version.min(T::VERSIONS.max),
        ..*header
    }
}

pub(crate) fn decode<T: Message + Decodable>(
    header: &RequestHeader,
    body: Bytes,
) -> Result<T, WireError> {
    request::by_codec(&clamped::<T>(header), body)
}

pub(crate) fn encode<T: Message + Encodable>(
    response: T,
    header: &RequestHeader,
) -> Result<Encoded, WireError> {
    response::by_codec(response, &clamped::<T>(header))
}

pub(crate) fn measure<T: Message + Encodable>(
    response: &T,
    header: &RequestHeader,
) -> Result<usize, WireError> {
    response::measure(response, &clamped::<T>(header))
}

/// Ignores `ack_when_committed` (KIP-1186): the response always waits for the commit.
pub(crate) fn decode_add_voter(
    header: &RequestHeader,
    mut body: Bytes,
) -> Result<AddRaftVoterRequest, WireError> {
    if header.version > 0 {
        let mut canonical =
            BytesMut::from(prevalidate::canonical(header.api, header.version, body)?);
        canonical.truncate(canonical.len() - 2);
        canonical.put_u8(0);
        body = canonical.freeze();
    }
    decode(header, body)
}

/// Encodes a response with at most one log directory, whose flag precedes two empty lists of tagged fields.
pub(crate) fn encode_log_dirs(
    mut response: DescribeLogDirsResponse,
    header: &RequestHeader,
) -> Result<Encoded, WireError> {
    assert!(
        response.results.len() <= 1,
        "a broker has one log directory"
    );
    let is_cordoned = response
        .results
        .first_mut()
        .map(|it| it.unknown_tagged_fields.remove(&CORDONED_TAG).is_some());
    let mut encoded = encode(response, header)?;
    let Some(is_cordoned) = is_cordoned.filter(|_| header.version >= 5) else {
        return Ok(encoded);
    };
    let mut buffer = BytesMut::from(encoded.pieces.remove(0));
    buffer.truncate(buffer.len() - 2);
    buffer.put_slice(&[is_cordoned.into(), 0, 0]);
    Ok(Encoded::one(buffer))
}

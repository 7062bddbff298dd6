//! Support for API versions that are one newer than the newest in `kafka-protocol`, such as
//! ListOffsets 11 and DescribeLogDirs 5.
//!
//! Each of these versions has the layout of its predecessor, except for at most one final boolean.
//! The API table in `api.rs` therefore uses the functions here, which call `kafka-protocol` with
//! the older version, and remove or insert that boolean in the encoded bytes.

use bytes::{BufMut as _, Bytes, BytesMut};
use kafka_protocol::messages::{AddRaftVoterRequest, DescribeLogDirsResponse};
use kafka_protocol::protocol::{Decodable, Encodable, Message};

use crate::{Encoded, RequestHeader, WireError, prevalidate, request, response};

/// The tag that a handler adds to a log directory to mark it as cordoned, that is, closed to new
/// partitions (KIP-1066). The `kafka-protocol` struct has no field for this. The tag itself is
/// never sent: the encoder turns it into the boolean of version 5.
pub const CORDONED_TAG: i32 = 10_001;

/// Returns `header` with its version lowered to the newest that `kafka-protocol` has for `T`.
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

/// Decodes an AddRaftVoter request. Ignores `ack_when_committed` (KIP-1186), because the response
/// always waits for the commit.
pub(crate) fn decode_add_voter(
    header: &RequestHeader,
    mut body: Bytes,
) -> Result<AddRaftVoterRequest, WireError> {
    if header.version > 0 {
        // Convert the body to version 0. In canonical form it has no unknown tags or trailing
        // bytes, so it ends with the boolean and an empty tagged-field section. Remove the boolean.
        let mut canonical =
            BytesMut::from(prevalidate::canonical(header.api, header.version, body)?);
        canonical.truncate(canonical.len() - 2);
        canonical.put_u8(0);
        body = canonical.freeze();
    }
    decode(header, body)
}

/// Encodes a DescribeLogDirs response with at most one log directory. In version 5, the directory's
/// [`CORDONED_TAG`] becomes its cordoned flag.
pub(crate) fn encode_log_dirs(
    mut response: DescribeLogDirsResponse,
    header: &RequestHeader,
) -> Result<Encoded, WireError> {
    assert!(
        response.results.len() <= 1,
        "a broker has one log directory"
    );

    // Remove the tag in every version, so that it never reaches the client.
    let Some(log_dir) = response.results.first_mut() else {
        return encode(response, header);
    };
    let is_cordoned = log_dir
        .unknown_tagged_fields
        .remove(&CORDONED_TAG)
        .is_some();
    let mut encoded = encode(response, header)?;
    if header.version < 5 {
        return Ok(encoded);
    }

    // Insert the flag before the last two bytes, which are the empty tagged-field sections of the
    // directory and of the response.
    let mut buffer = BytesMut::from(encoded.pieces.remove(0));
    buffer.truncate(buffer.len() - 2);
    buffer.put_slice(&[is_cordoned.into(), 0, 0]);
    Ok(Encoded::one(buffer))
}

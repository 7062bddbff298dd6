//! Decoding of responses, with the same prevalidation as requests.
//!
//! A remote broker is as untrusted as a client. Its responses may reach the decoders of `kafka-protocol` only through
//! this module. The schemas are in `responses.txt`.

mod elements;
#[cfg(test)]
mod tests;

use std::sync::LazyLock;

use bytes::Bytes;
use kafka_protocol::messages::{consumer_protocol_assignment, consumer_protocol_subscription};
use kafka_protocol::protocol::{Decodable, Request};
use tailwater_codec::kafka::{LengthEncoding, Reader};

use super::schema::SchemaTable;
use super::{DECODED_BYTES_FLOOR, decoded_bytes_max, rewrite, walk};
use crate::api::ApiKey;
use crate::error::WireError;

/// The most memory that a response of any length may decode into, besides its frame. Enough for the
/// metadata of more than a million partitions.
pub const DECODED_RESPONSE_BYTES_MAX: usize = 256 << 20;

/// The newest version of `ConsumerProtocol`. Later versions only append fields.
const CONSUMER_PROTOCOL_VERSION_MAX: i16 = 3;

static RESPONSE_SCHEMAS: LazyLock<SchemaTable> = LazyLock::new(|| {
    SchemaTable::parse_with(include_str!("../responses.txt"), elements::element_bytes)
        .expect("built-in schemas are valid (checked by a test)")
});

/// The schemas of the `ConsumerProtocol` subscription and assignment, indexed by the API that carries each.
static CONSUMER_PROTOCOL: LazyLock<SchemaTable> = LazyLock::new(|| {
    const SCHEMAS: &str = "## 11 JoinGroup
0-0 (topics:[str] user_data:records?)
1-1 (topics:[str] user_data:records? owned:[(topic:str partitions:[i32])])
2-2 (topics:[str] user_data:records? owned:[(topic:str partitions:[i32])] generation:i32)
3-3 (topics:[str] user_data:records? owned:[(topic:str partitions:[i32])] generation:i32 rack:str?)
## 14 SyncGroup
0-3 (assigned:[(topic:str partitions:[i32])] user_data:records?)";
    let element_bytes = |api, _: &str| match api {
        ApiKey::JoinGroup => Some(size_of::<consumer_protocol_subscription::TopicPartition>()),
        _ => Some(size_of::<consumer_protocol_assignment::TopicPartition>()),
    };
    SchemaTable::parse_with(SCHEMAS, element_bytes)
        .expect("built-in schemas are valid (checked by a test)")
});

/// Decodes a response frame (without its length) to a request `Q` of this version. Returns the
/// correlation id and the body. Record bytes are slices of `frame` unless the body had to be
/// normalized, as when it has unknown tagged fields.
///
/// Allocates at most [`decoded_bytes_max`] of the frame's length, and never more than
/// [`DECODED_RESPONSE_BYTES_MAX`].
///
/// # Errors
/// The frame is malformed or would exceed those limits, or there is no schema for the API and
/// version. The connection must be closed.
pub fn decode<Q: Request>(version: i16, frame: &Bytes) -> Result<(i32, Q::Response), WireError> {
    let api = ApiKey::try_from(Q::KEY)?;
    let mut header = Reader::with_limit(frame, DECODED_BYTES_FLOOR);
    let correlation_id = header.i32()?;
    header.skip_tagged(LengthEncoding::of(api.response_header_is_flexible(version)))?;
    let body = decode_body(
        &RESPONSE_SCHEMAS,
        api,
        version,
        frame.slice(header.position()..),
    )?;
    Ok((correlation_id, body))
}

/// Decodes a member's metadata from a JoinGroup response, with the limits of [`decode`].
///
/// # Errors
/// The bytes are not a subscription.
pub fn decode_subscription(
    bytes: &Bytes,
) -> Result<consumer_protocol_subscription::ConsumerProtocolSubscription, WireError> {
    decode_consumer_protocol(ApiKey::JoinGroup, bytes)
}

/// Decodes a member's assignment from a SyncGroup or DescribeGroups response, with the limits of
/// [`decode`].
///
/// # Errors
/// The bytes are not an assignment.
pub fn decode_assignment(
    bytes: &Bytes,
) -> Result<consumer_protocol_assignment::ConsumerProtocolAssignment, WireError> {
    decode_consumer_protocol(ApiKey::SyncGroup, bytes)
}

fn decode_consumer_protocol<T: Decodable>(api: ApiKey, bytes: &Bytes) -> Result<T, WireError> {
    let mut prefix = Reader::with_limit(bytes, 0);
    let version = prefix.i16()?.clamp(0, CONSUMER_PROTOCOL_VERSION_MAX);
    decode_body(
        &CONSUMER_PROTOCOL,
        api,
        version,
        bytes.slice(prefix.position()..),
    )
}

fn decode_body<T: Decodable>(
    table: &SchemaTable,
    api: ApiKey,
    version: i16,
    body: Bytes,
) -> Result<T, WireError> {
    let mut body = prevalidate(table, api, version, body)?;
    T::decode(&mut body, version).map_err(|error| WireError::Decode {
        api,
        version,
        reason: error.to_string(),
    })
}

fn prevalidate(
    table: &SchemaTable,
    api: ApiKey,
    version: i16,
    body: Bytes,
) -> Result<Bytes, WireError> {
    let schema = table
        .schema(api, version)
        .ok_or(WireError::UnsupportedVersion { api, version })?;
    let limit = decoded_bytes_max(body.len()).min(DECODED_RESPONSE_BYTES_MAX);
    let mut reader = Reader::with_limit(&body, limit);
    if walk::is_canonical(schema, &mut reader)? {
        return Ok(body);
    }
    reader.charge(body.len())?;
    Ok(rewrite::canonicalize(schema, &body))
}

//! Decoding of responses, for clients.
//!
//! A remote broker is as untrusted as a client, and the `kafka-protocol` crate allocates whatever
//! an array count declares. Responses must therefore reach its decoders only through [`decode`],
//! which *prevalidates* them like requests. It checks the body against its schema in
//! `responses.txt` and against a memory limit. If the body has irregularities such as invalid UTF-8
//! or unknown tagged fields, it also rewrites the body in *canonical form*, without them.

#[cfg(any(test, feature = "fuzzing"))]
pub mod by_key;
mod elements;
#[cfg(test)]
mod tests;

use std::sync::LazyLock;

use bytes::Bytes;
use kafka_protocol::protocol::{Decodable, Request};
use tailwater_codec::kafka::{LengthEncoding, Reader};

use super::schema::SchemaTable;
use super::{DECODED_BYTES_FLOOR, decoded_bytes_max, rewrite, walk};
use crate::api::ApiKey;
use crate::error::WireError;

/// The most memory that a response of any length may decode into, besides its frame. Enough for the
/// metadata of more than a million partitions.
pub const DECODED_RESPONSE_BYTES_MAX: usize = 256 << 20;

static RESPONSE_SCHEMAS: LazyLock<SchemaTable> = LazyLock::new(|| {
    SchemaTable::parse_with(include_str!("../responses.txt"), elements::element_bytes)
        .expect("built-in schemas are valid (checked by a test)")
});

/// A decoded response frame.
#[derive(Debug)]
pub struct DecodedResponse<R> {
    /// The correlation ID of the request.
    pub correlation_id: i32,
    /// The response.
    pub body: R,
}

/// Decodes a response frame (without its length) to a request `Q` of this version. Record bytes are
/// slices of `frame` unless the body had to be normalized, as when it has unknown tagged fields.
///
/// Allocates at most [`decoded_bytes_max`] of the frame's length, and never more than
/// [`DECODED_RESPONSE_BYTES_MAX`].
///
/// # Errors
/// The frame is malformed or would exceed those limits, or there is no schema for the API and
/// version. The connection must be closed.
pub fn decode<Q: Request>(
    version: i16,
    frame: &Bytes,
) -> Result<DecodedResponse<Q::Response>, WireError> {
    let api = ApiKey::try_from(Q::KEY)?;
    let mut header = Reader::with_limit(frame, DECODED_BYTES_FLOOR);
    let correlation_id = header.i32()?;
    header.skip_tagged(LengthEncoding::of(api.response_header_is_flexible(version)))?;

    let mut body = prevalidate(api, version, frame.slice(header.position()..))?;
    let response = Q::Response::decode(&mut body, version).map_err(|error| WireError::Decode {
        api,
        version,
        reason: error.to_string(),
    })?;
    Ok(DecodedResponse {
        correlation_id,
        body: response,
    })
}

/// Checks a response body against its schema, and returns the body in canonical form.
fn prevalidate(api: ApiKey, version: i16, body: Bytes) -> Result<Bytes, WireError> {
    let schema = RESPONSE_SCHEMAS
        .schema(api, version)
        .ok_or(WireError::UnsupportedVersion { api, version })?;
    let limit = decoded_bytes_max(body.len()).min(DECODED_RESPONSE_BYTES_MAX);
    let mut reader = Reader::with_limit(&body, limit);
    if walk::is_canonical(schema, &mut reader)? {
        return Ok(body);
    }

    // The rewritten copy counts against the limit too.
    reader.charge(body.len())?;
    Ok(rewrite::canonicalize(schema, &body))
}

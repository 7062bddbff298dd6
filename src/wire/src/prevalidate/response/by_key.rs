//! Response decoding for an API that is chosen at run time, for tests and the fuzz targets.

use std::ops::RangeInclusive;

use bytes::Bytes;
use kafka_protocol::protocol::{Decodable, Message, Request};

use crate::error::WireError;

/// The decoders of one API's response; see
/// [`ApiKey::response_codec`](crate::ApiKey::response_codec).
#[derive(Debug)]
pub struct ResponseCodec {
    /// The versions that `kafka-protocol` can decode.
    pub versions: RangeInclusive<i16>,
    /// Calls [`decode`](super::decode) with a version and a frame, and drops the response.
    pub decode: fn(i16, &Bytes) -> Result<(), WireError>,
    /// Decodes a valid body without prevalidation, and returns the number of bytes that are left.
    pub unread_bytes: fn(i16, Bytes) -> usize,
}

impl ResponseCodec {
    pub(crate) fn of<Q: Request>() -> Self {
        ResponseCodec {
            versions: Q::Response::VERSIONS.min..=Q::Response::VERSIONS.max,
            decode: |version, frame| super::decode::<Q>(version, frame).map(drop),
            unread_bytes: |version, mut body| {
                Q::Response::decode(&mut body, version).expect("body must be valid");
                body.len()
            },
        }
    }
}

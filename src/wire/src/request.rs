//! A request's body, decoded.

use bytes::Bytes;
use kafka_protocol::protocol::Decodable;

use crate::api::{ApiKey, Request};
use crate::error::WireError;
use crate::header::RequestHeader;
use crate::skim;

impl Request {
    /// Decodes a body, which is all of it and nothing more.
    ///
    /// An error means that the connection is to be closed.
    pub fn decode(header: &RequestHeader, body: Bytes) -> Result<Request, WireError> {
        let version = header.version;
        if !header.api.row().served.contains(version) {
            return match header.api {
                ApiKey::ApiVersions => Ok(Request::UnsupportedApiVersions),
                api => Err(WireError::UnsupportedVersion { api, version }),
            };
        }
        Request::read(header, body)
    }
}

/// Skims, then lets kafka-protocol decode: it allocates what a count asks for, so that no body may
/// reach it unskimmed.
pub(crate) fn by_codec<T: Decodable>(header: &RequestHeader, body: Bytes) -> Result<T, WireError> {
    let mut body = skim::check(header.api, header.version, body)?;
    T::decode(&mut body, header.version).map_err(|error| WireError::Decode {
        api: header.api,
        version: header.version,
        reason: error.to_string(),
    })
}

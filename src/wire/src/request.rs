//! Decoding of request bodies.
//!
//! A request can take far more *working memory* to decode and handle than its size on the wire. The
//! server therefore first calls [`Request::decode_if_small`], which decodes a typical request at
//! once. For any other request, it reserves the estimated memory and then calls
//! [`Request::decode`].
//!
//! Before `kafka-protocol` sees a body, the body is *prevalidated*: checked against its schema and
//! against a limit on its decoded size.

use bytes::Bytes;
use kafka_protocol::protocol::Decodable;
use tailwater_codec::{DecodeError, MalformedReason};

use crate::api::{ApiKey, Request};
use crate::error::WireError;
use crate::header::RequestHeader;
use crate::prevalidate;
use crate::produce::ProduceRequest;

/// The largest body of a small request other than Produce, in bytes.
const SMALL_BODY_BYTES_MAX: usize = 4 * 1024;

/// The largest working memory estimate (`prevalidate::working_bytes`) of a small request, in bytes.
/// It corresponds to 256 array elements.
const SMALL_WORKING_BYTES_MAX: usize = 128 * 1024;

impl Request {
    /// Decodes a request if it is small enough to be handled without reserving working memory, and
    /// returns `None` otherwise. A small Produce request has up to about 30 partitions, however
    /// large its batches are. Produce and Fetch bodies are read only once.
    ///
    /// # Errors
    /// Those of [`Request::decode`].
    #[inline]
    pub fn decode_if_small(
        header: &RequestHeader,
        body: &Bytes,
    ) -> Result<Option<Request>, WireError> {
        let api = header.api;
        let version = header.version;
        let is_small = match api {
            // `decode` handles an unsupported version without reading the body.
            _ if !api.row().served.contains(version) => true,
            // Decode with a small memory limit. Exceeding that limit means that the request is not
            // small.
            ApiKey::Produce => {
                let limit = prevalidate::DECODED_BYTES_FLOOR;
                return match ProduceRequest::decode_within(version, body, limit) {
                    Ok(request) => Ok(Some(Request::Produce(request))),
                    Err(WireError::Malformed(DecodeError {
                        reason: MalformedReason::DecodedTooLarge { .. },
                        ..
                    })) => Ok(None),
                    Err(error) => Err(error),
                };
            }
            // The payload of this private API stays a slice of the frame, so it needs no more
            // memory.
            ApiKey::ClusterRpc => true,
            _ if body.len() > SMALL_BODY_BYTES_MAX => false,
            // A Fetch body of this size counts as small without an estimate, so it is read only
            // once.
            ApiKey::Fetch => true,
            _ => prevalidate::working_bytes(api, version, body, SMALL_WORKING_BYTES_MAX).is_ok(),
        };

        if !is_small {
            return Ok(None);
        }
        Request::decode(header, body.clone()).map(Some)
    }

    /// Decodes a request body. `body` must be the complete body, without the header.
    ///
    /// The caller must close the connection on error.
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

/// Prevalidates a body and decodes it with `kafka-protocol`. That crate allocates whatever an array
/// count declares, so it must never see an unvalidated body.
pub(crate) fn by_codec<T: Decodable>(header: &RequestHeader, body: Bytes) -> Result<T, WireError> {
    let mut body = prevalidate::check(header.api, header.version, body)?;
    T::decode(&mut body, header.version).map_err(|error| WireError::Decode {
        api: header.api,
        version: header.version,
        reason: error.to_string(),
    })
}

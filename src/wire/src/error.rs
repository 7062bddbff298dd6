//! Errors from decoding and encoding protocol messages.
//!
//! Kafka closes the connection when it cannot parse a request, and so does Tailwater. An
//! ApiVersions request of an unsupported version gets a response instead, and is no error here.
//! [`WireError`] carries the details for the debug log line that gives the reason.

use tailwater_codec::DecodeError;

use crate::api::ApiKey;

/// The reason that a frame was rejected or a response could not be encoded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum WireError {
    /// The frame's length prefix is zero or negative.
    #[error("invalid frame length {got}: must be positive")]
    FrameLengthNotPositive {
        /// The length received.
        got: i32,
    },
    /// The frame's length prefix exceeds `socket.request.max.bytes`.
    #[error("a frame of {got} bytes exceeds socket.request.max.bytes = {limit}")]
    FrameTooLarge {
        /// The length received, in bytes.
        got: usize,
        /// The maximum accepted length, in bytes.
        limit: usize,
    },
    /// Handling the request would take more memory than one request may use.
    #[error(
        "the {api:?} request needs more than {limit} bytes of working memory; split it into \
         smaller requests"
    )]
    RequestTooLarge {
        /// The request's API.
        api: ApiKey,
        /// The limit in bytes.
        limit: usize,
    },
    /// The API key is not supported.
    #[error("unknown API key {api_key}")]
    UnknownApi {
        /// The API key received.
        api_key: i16,
    },
    /// The API version is not supported. ApiVersions gets an error response instead; see
    /// [`Request::UnsupportedApiVersions`](crate::Request::UnsupportedApiVersions).
    #[error("{api:?} version {version} is not supported")]
    UnsupportedVersion {
        /// The request's API.
        api: ApiKey,
        /// The version received.
        version: i16,
    },
    /// The bytes do not match the schema of the message's API and version. The position is relative
    /// to the frame for a header and to the body for a body.
    #[error("malformed message at byte {}: {}", .0.at, .0.reason)]
    Malformed(DecodeError),
    /// The `kafka-protocol` crate rejected a body that had passed this crate's own check against
    /// the schema (the `prevalidate` module).
    #[error("cannot decode {api:?} version {version}: {reason}")]
    Decode {
        /// The message's API.
        api: ApiKey,
        /// The message's API version.
        version: i16,
        /// The error message from `kafka-protocol`.
        reason: String,
    },
    /// A response cannot be encoded in the requested version. Indicates a bug in the broker.
    #[error("cannot encode {api:?} version {version} response: {reason}")]
    Encode {
        /// The response's API.
        api: ApiKey,
        /// The requested API version.
        version: i16,
        /// The encoder's error message.
        reason: String,
    },
}

impl From<DecodeError> for WireError {
    #[inline]
    fn from(error: DecodeError) -> Self {
        WireError::Malformed(error)
    }
}

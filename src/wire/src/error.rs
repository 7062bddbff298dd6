//! Errors from decoding and encoding protocol messages.
//!
//! Kafka closes the connection when it cannot parse a request, and so does Tailwater for nearly every variant.
//! [`WireError`] carries the details for the debug log line that gives the reason.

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
        "the {api:?} request needs more than {limit} bytes of working memory; split it into smaller requests"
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
    /// The bytes do not match the schema of the message's API and version.
    #[error("malformed message at byte {at}: {problem}")]
    Malformed {
        /// The byte position of the error, relative to the frame for a header and to the body for a body.
        at: usize,
        /// The kind of malformation.
        problem: MalformedReason,
    },
    /// The `kafka-protocol` crate rejected a body that passed prevalidation.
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

/// The reason that a message is malformed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum MalformedReason {
    /// The message ends in the middle of a field.
    #[error("truncated field: {needed} bytes needed, {remaining} remaining")]
    Truncated {
        /// The size of the field, in bytes.
        needed: usize,
        /// The number of bytes left in the message.
        remaining: usize,
    },
    /// A non-nullable field is null.
    #[error("null in a non-nullable field")]
    UnexpectedNull,
    /// An array declares more elements than can fit in the rest of the message.
    #[error(
        "{count} elements of at least {min_bytes_each} bytes each exceed the remaining {remaining} bytes"
    )]
    CountTooLarge {
        /// The declared number of elements.
        count: usize,
        /// The minimum encoded size of one element, in bytes.
        min_bytes_each: usize,
        /// The number of bytes left in the message.
        remaining: usize,
    },
    /// A string longer than the 32,767 bytes that the protocol allows.
    #[error("a string of {0} bytes exceeds the limit of 32767 bytes")]
    StringTooLong(usize),
    /// A variable-length integer of more than five bytes.
    #[error("a variable-length integer exceeds five bytes")]
    VarintTooLong,
    /// The decoded message would use far more memory than its encoded size.
    #[error("decoding would allocate more than {limit} bytes")]
    DecodedTooLarge {
        /// The decoded-size limit for a message of this length, in bytes.
        limit: usize,
    },
}

impl MalformedReason {
    pub(crate) fn at(self, at: usize) -> WireError {
        WireError::Malformed { at, problem: self }
    }
}

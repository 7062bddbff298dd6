//! Kafka's wire protocol: frames, the API table, requests decoded, answers encoded.
//!
//! Owns the bytes between a socket and a handler. Must not know what an API does, which topics
//! exist or what an error code means: it carries `i16`s. No I/O, no clock, no state.
//!
//! The way of a request: [`frame::parse_length`] checks a frame's length, [`RequestFrame::decode`]
//! reads the header, [`Request::decode`] skims the body (so that nothing is allocated on a claim alone) and
//! decodes it; a handler makes a [`Response`], and [`encode_response`] turns it into pieces for one
//! vectored write.
//!
//! Invariants: decoding allocates at most [`skim::decoded_bytes_max`] of a body's length; record
//! bytes are never copied, neither on the way in nor on the way out.
//!
//! Where Kafka's own reader is lenient, so is this one (bytes after a message, negative lengths for
//! null, invalid UTF-8): an answer, not a closed connection, is what a 4.3.0 broker gives.

#![deny(clippy::indexing_slicing)]
#![cfg_attr(test, allow(clippy::indexing_slicing, clippy::unwrap_used))]

pub mod api;
pub mod api_versions;
pub mod error;
pub mod fetch;
mod fit;
pub mod frame;
pub mod header;
pub mod markers;
mod offsets;
mod primitives;
pub mod produce;
mod request;
pub mod response;
pub mod skim;

#[cfg(test)]
mod testing;

pub use api::{ApiKey, Request, Response};
pub use error::{Problem, WireError};
pub use header::{RequestFrame, RequestHeader};
pub use primitives::{NodeEndpoint, TopicNamed, TopicRef};

pub use response::{Encoded, MeasuredResponse, encode_response};

pub use kafka_protocol::protocol::StrBytes;

/// The messages of all APIs: ours where there are any, else kafka-protocol's (whose structs are
/// non-exhaustive: build them from `default()` with `with_*`).
pub mod messages {
    pub use kafka_protocol::messages::*;

    pub use crate::fetch::{FetchRequest, FetchResponse};
    pub use crate::markers::WriteTxnMarkersRequest;
    pub use crate::produce::{ProduceRequest, ProduceResponse};
}

//! The Kafka wire protocol: framing, the API table, request decoding and response encoding.
//!
//! This crate converts between socket bytes and the messages that handlers use. It must not depend
//! on API semantics, on which topics exist, or on the meaning of error codes (they are plain
//! `i16`s). It has no I/O, clock or state.
//!
//! Request path: [`frame::parse_length`] checks the frame length, [`RequestFrame::decode`] decodes
//! the header, and [`Request::decode`] prevalidates the body (so that an unchecked count never
//! causes an allocation) and decodes it. A handler builds a [`Response`], and [`encode_response`]
//! turns it into buffers for one vectored write.
//!
//! Invariants: decoding allocates at most [`prevalidate::decoded_bytes_max`] of the body's length.
//! Record bytes are never copied, in requests or in responses.
//!
//! The decoder tolerates the same irregularities as Kafka's (trailing bytes, any negative length as
//! null, invalid UTF-8), because Kafka 4.4.0 responds to such requests instead of closing the
//! connection.

#![deny(clippy::indexing_slicing)]
#![cfg_attr(test, allow(clippy::indexing_slicing, clippy::unwrap_used))]

pub mod access_changes;
pub mod api;
pub mod api_versions;
pub mod bucket_readers;
pub mod cluster_rpc;
pub mod credential_check;
pub mod delete_groups;
mod downgrade;
pub mod error;
pub mod expected_topic;
pub mod fetch;
mod fields;
mod flexible;
pub mod forwarding;
pub mod frame;
pub mod header;
pub mod holdings;
pub mod markers;
pub mod partition_traffic;
pub mod prevalidate;
pub mod produce;
pub mod purge;
pub mod remote_status;
mod request;
pub mod response;
pub mod token_owner;
pub mod txn_offset_commit;

#[cfg(test)]
mod testing;

pub use api::{ApiKey, Request, Response};
pub use error::WireError;
pub use fields::{BorrowedTopicRef, NodeEndpoint, TopicRef};
pub use flexible::Flexible;
pub use header::{RequestFrame, RequestHeader};

pub use response::{Encoded, MeasuredResponse, encode_response};

pub use kafka_protocol::protocol::StrBytes;

/// The message types of all APIs: this crate's own where they exist, otherwise those of
/// `kafka-protocol`. The latter are non-exhaustive; build them with `default()` and `with_*`.
pub mod messages {
    pub use crate::client_messages::*;
    pub use tailwater_codec::messages as own;

    pub use crate::api_versions::ApiVersionsRequest;
    pub use crate::delete_groups::DeleteGroupsResponse;
    pub use crate::fetch::{FetchRequest, FetchResponse};
    pub use crate::markers::WriteTxnMarkersRequest;
    pub use crate::produce::{ProduceRequest, ProduceResponse};
    pub use crate::txn_offset_commit::{TxnOffsetCommitRequest, TxnOffsetCommitResponse};
}

/// The message types that clients use: those of `kafka-protocol`, and the ones that it lacks.
mod client_messages {
    pub use kafka_protocol::messages::*;

    pub use crate::flexible::{
        AlterShareGroupOffsetsRequest, AlterShareGroupOffsetsResponse,
        DeleteShareGroupOffsetsRequest, DeleteShareGroupOffsetsResponse,
        DeleteShareGroupStateRequest, DeleteShareGroupStateResponse,
        DescribeShareGroupOffsetsRequest, DescribeShareGroupOffsetsResponse,
        InitializeShareGroupStateRequest, InitializeShareGroupStateResponse,
        ReadShareGroupStateRequest, ReadShareGroupStateResponse, ReadShareGroupStateSummaryRequest,
        ReadShareGroupStateSummaryResponse, ShareAcknowledgeRequest, ShareAcknowledgeResponse,
        ShareFetchRequest, ShareFetchResponse, ShareGroupDescribeRequest,
        ShareGroupDescribeResponse, ShareGroupHeartbeatRequest, ShareGroupHeartbeatResponse,
        StreamsGroupDescribeRequest, StreamsGroupDescribeResponse, StreamsGroupHeartbeatRequest,
        StreamsGroupHeartbeatResponse, StreamsGroupTopologyDescriptionUpdateRequest,
        StreamsGroupTopologyDescriptionUpdateResponse, UnregisterControllerRequest,
        UnregisterControllerResponse, WriteShareGroupStateRequest, WriteShareGroupStateResponse,
    };
}

//! Entry points through which the fuzz targets reach the private codec of the messages between
//! nodes (`rpc`).
//!
//! Those messages are the payload of ClusterRpc, Tailwater's own request type. A payload has a CBOR
//! header, which the functions here encode and decode without a runtime.

use bytes::Bytes;
use futures_util::FutureExt;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tailwater_metadata::{ControllerRequest, ControllerResponse};

use crate::rpc::{self, ControllerOutcome, PeerRequest, PeerResponse, RequestBody};

/// Encodes a ClusterRpc payload with any type of header.
pub fn encode(header: &impl Serialize) -> Bytes {
    rpc::encode(header, &[])
}

/// Decodes the header of a ClusterRpc payload. Returns `None` if it is invalid, or would need a
/// worker thread.
pub fn decode<T: DeserializeOwned + Send + 'static>(payload: &[u8]) -> Option<T> {
    if payload.len() > rpc::INLINE_HEADER_BYTES_MAX {
        return None;
    }
    let decoded = rpc::decode(Bytes::copy_from_slice(payload)).now_or_never()?;
    decoded.ok().map(|message| message.header)
}

/// Decodes a request, and encodes its header again.
pub fn reencode_request(payload: &[u8]) -> Option<Bytes> {
    decode::<PeerRequest>(payload).as_ref().map(encode)
}

/// Decodes a response, and encodes its header again.
pub fn reencode_response(payload: &[u8]) -> Option<Bytes> {
    decode::<PeerResponse>(payload).as_ref().map(encode)
}

/// Encodes a request for the active controller.
pub fn encode_request(request: ControllerRequest) -> Bytes {
    encode(&PeerRequest {
        cluster_id: None,
        body: RequestBody::Controller(request),
    })
}

/// Encodes the active controller's response.
pub fn encode_response(response: ControllerResponse) -> Bytes {
    encode(&PeerResponse::Controller(ControllerOutcome::Done {
        response,
        metadata_version: 1,
    }))
}

//! The messages that the nodes of a cluster exchange apart from Kafka's own requests: Raft
//! messages, requests for the controller, and queries between brokers.
//!
//! They travel as the payload of ClusterRpc, a Tailwater-specific request on the cluster listener.
//! [`call`] sends a [`PeerRequest`] and returns the [`PeerResponse`]. Both have the same layout:
//!
//! ```text
//!   format version (u8) | header length (u32, little-endian) | header (CBOR) | attachment
//! ```
//!
//! The *attachment* holds bytes that another module has already encoded, and is usually empty. CBOR
//! names its fields, so a later version can add some without a new format version. They must have
//! `#[serde(default)]`, or a rolling upgrade fails.

use std::time::Duration;

use bytes::{Buf, Bytes};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tailwater_broker::link::{LinkQuery, LinkReport};
use tailwater_broker::{SchemaLogChunk, SchemaLogRead, UploadRequest, UploadResponse};
use tailwater_client::Address;
use tailwater_metadata::balancer::LoadReport;
use tailwater_metadata::{BrokerRegistration, ControllerRequest, ControllerResponse};
use tailwater_raft::MemberId;
use tailwater_shards::spawn_blocking;
use uuid::Uuid;

use crate::consumer_lag::{EncodedLag, LagRequest};
use crate::peer::call_control_plane;
use crate::{PeerConnection, PeerError, StorageSettings};

/// The format version of every payload. A node identifies each peer before it sends anything else,
/// so this check also keeps incompatible nodes from replicating.
const FORMAT_VERSION: u8 = 6;
/// The bytes before the header: the format version, and the header's length as a little-endian
/// `u32`.
const PREFIX_BYTES: usize = 5;
/// The size limit of a CBOR header.
const HEADER_BYTES_MAX: usize = 16 << 20;
/// The most data items in a header. An item of one byte can take some tens of bytes when decoded.
const HEADER_ITEMS_MAX: usize = 1 << 21;
/// Larger headers are decoded on a worker thread, because they could delay shard 0's other work.
pub(crate) const INLINE_HEADER_BYTES_MAX: usize = 64 << 10;
/// The timeout of an [`identify`] call.
const IDENTIFY_TIMEOUT: Duration = Duration::from_secs(1);

/// Converts a duration to the milliseconds of a message.
pub(crate) fn millis(duration: Duration) -> u32 {
    u32::try_from(duration.as_millis()).unwrap_or(u32::MAX)
}

/// A request to another node's control plane.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct PeerRequest {
    /// The sender's cluster, or `None` if it has not joined one yet.
    pub(crate) cluster_id: Option<Uuid>,
    pub(crate) body: RequestBody,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum RequestBody {
    /// Asks who the node is.
    Identify,
    /// The attachment is a request for the node's Raft member.
    Raft,
    /// A request for the active controller.
    Controller(ControllerRequest),
    /// Asks for the lag of consumers in partitions that the node leads.
    ConsumerLag(LagRequest),
    /// Asks for the node's disk space, replica sizes and traffic. Sent only while the balancer is
    /// enabled.
    Load,
    /// Asks the node to upload segments of partitions that it leads, so that a follower can evict
    /// them.
    Upload(UploadRequest),
    /// Reads `_schemas`, which the node leads.
    SchemaLog(SchemaLogRead),
    /// Asks for the node's report about a link, which mirrors topics from another cluster.
    Link(LinkQuery),
    /// The attachment has operations on share partitions (KIP-932) that the node serves.
    Share,
}

/// The response to a [`PeerRequest`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum PeerResponse {
    Identity(PeerIdentity),
    /// The attachment is the Raft member's response.
    Raft,
    Controller(ControllerOutcome),
    Load(LoadReport),
    Upload(UploadResponse),
    Link(Box<LinkReport>),
    /// One result per query.
    ConsumerLag(Vec<EncodedLag>),
    /// `None` if the log no longer has the reader's position.
    SchemaLog(Option<SchemaLogChunk>),
    Share,
    /// The request is malformed or comes from another cluster; the message says which.
    Rejected(String),
}

/// What a node says about itself.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct PeerIdentity {
    pub(crate) member: MemberId,
    pub(crate) cluster_id: Option<Uuid>,
    /// Whether the node has never been part of a cluster.
    pub(crate) is_empty: bool,
    /// Whether the node knows of a Raft leader.
    pub(crate) has_leader: bool,
    /// The node IDs in its `--voters`, in ascending order.
    pub(crate) configured_voters: Vec<i32>,
    pub(crate) storage: StorageSettings,
    /// The values that `cluster_id` had earlier. It changes whenever an operator recovers the
    /// cluster after most voters were lost.
    pub(crate) former_ids: Vec<Uuid>,
    /// The clock of the node's host, in Unix milliseconds.
    pub(crate) clock_ms: i64,
}

impl PeerIdentity {
    /// Returns whether a recovery has replaced the quorum `id` by this node's.
    pub(crate) fn has_replaced(&self, id: Option<Uuid>) -> bool {
        id.is_some_and(|id| self.former_ids.contains(&id))
    }
}

/// The result of sending a request to the node that was believed to be the active controller.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum ControllerOutcome {
    /// The controller has responded.
    Done {
        response: ControllerResponse,
        /// The committed metadata version, which includes the request's changes.
        metadata_version: u64,
    },
    /// The node is not the active controller, and the request had no effect.
    NotController {
        /// The cluster address of the node that it believes to be the controller.
        leader_address: Option<String>,
    },
    /// The node stopped being the active controller before the request's changes were committed.
    /// They still may be.
    Unknown,
}

/// Encodes a payload.
pub(crate) fn encode(header: &impl Serialize, attachment: &[u8]) -> Bytes {
    let mut out = Vec::with_capacity(256 + attachment.len());
    out.extend_from_slice(&[FORMAT_VERSION, 0, 0, 0, 0]);
    ciborium::into_writer(header, &mut out).expect("writing to a vector cannot fail");

    // Fill in the header's length, now that it is known.
    let header_bytes = u32::try_from(out.len() - PREFIX_BYTES).unwrap_or(u32::MAX);
    out[1..PREFIX_BYTES].copy_from_slice(&header_bytes.to_le_bytes());
    out.extend_from_slice(attachment);
    out.into()
}

/// A payload's two parts.
#[derive(Debug)]
pub(crate) struct Message<T> {
    /// The request or response.
    pub(crate) header: T,
    /// The bytes after the header, which have their own encoding.
    pub(crate) attachment: Bytes,
}

impl<T> Message<T> {
    pub(crate) fn without_attachment(header: T) -> Self {
        Self {
            header,
            attachment: Bytes::new(),
        }
    }
}

/// The reason why a message from another node cannot be decoded. No variant quotes the message,
/// which may contain passwords.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum MessageError {
    /// The payload ends before the header's size.
    #[error("truncated message")]
    Truncated,
    /// The message has this unknown format version.
    #[error("unsupported message format {0}; use a newer version of Tailwater")]
    UnsupportedFormat(u8),
    /// The header's size, in bytes, exceeds the payload or the limit.
    #[error("invalid message size {0}")]
    InvalidSize(usize),
    /// An item in the header is longer than the header.
    #[error("message declares a length that exceeds its size")]
    InvalidLength,
    /// The header has this many items, which exceeds the limit.
    #[error("message has {0} items; the limit is {HEADER_ITEMS_MAX}")]
    TooManyItems(usize),
    /// The header is not the CBOR encoding of the expected type.
    #[error("malformed message; the nodes may run incompatible versions")]
    Malformed,
}

/// Decodes a payload into its header and attachment.
pub(crate) async fn decode<T: DeserializeOwned + Send + 'static>(
    mut payload: Bytes,
) -> Result<Message<T>, MessageError> {
    let truncated = |_| MessageError::Truncated;
    let version = payload.try_get_u8().map_err(truncated)?;
    if version != FORMAT_VERSION {
        return Err(MessageError::UnsupportedFormat(version));
    }

    let header_bytes = payload.try_get_u32_le().map_err(truncated)? as usize;
    if header_bytes > payload.len().min(HEADER_BYTES_MAX) {
        return Err(MessageError::InvalidSize(header_bytes));
    }
    let header = payload.split_to(header_bytes);

    // Bound the decoder's memory first. Its own error message is dropped, because it could quote
    // the input, which may contain passwords.
    let parse = move || {
        let items = count_items(&header).ok_or(MessageError::InvalidLength)?;
        if items > HEADER_ITEMS_MAX {
            return Err(MessageError::TooManyItems(items));
        }
        ciborium::from_reader(&header[..]).map_err(|_| MessageError::Malformed)
    };

    let header = if header_bytes > INLINE_HEADER_BYTES_MAX {
        spawn_blocking(parse).await?
    } else {
        parse()?
    };
    Ok(Message {
        header,
        attachment: payload,
    })
}

/// Counts the data items in `cbor` (RFC 8949, section 3). Returns `None` if a string, array or map
/// declares more bytes or items than can follow it: some types, such as `SmallVec`, allocate the
/// declared length before they read an item.
fn count_items(mut cbor: &[u8]) -> Option<usize> {
    const BYTE_STRING: u8 = 2;
    const TEXT_STRING: u8 = 3;
    const ARRAY: u8 = 4;
    const MAP: u8 = 5;

    let mut items = 0;
    while let Ok(initial) = cbor.try_get_u8() {
        items += 1;

        // The low five bits are the item's argument, or say how many bytes it has. The high three
        // bits are the item's type.
        let argument = match initial & 0x1f {
            value @ ..24 => u64::from(value),
            size @ 24..28 => cbor.try_get_uint(1 << (size - 24)).ok()?,
            // An indefinite length, or a reserved value that the decoder rejects.
            _ => 0,
        };
        let length = usize::try_from(argument).ok();
        match initial >> 5 {
            BYTE_STRING | TEXT_STRING => cbor = cbor.get(length?..)?,
            ARRAY | MAP if length? > cbor.len() => return None,
            _ => {}
        }
    }
    Some(items)
}

/// Sends an encoded [`PeerRequest`], and returns the response and its attachment.
pub(crate) async fn call(
    connection: &mut PeerConnection,
    request: Bytes,
    timeout: Duration,
) -> Result<Message<PeerResponse>, PeerError> {
    let payload = call_control_plane(connection, request, timeout).await?;
    let response = decode(payload).await?;
    match response.header {
        PeerResponse::Rejected(reason) => Err(PeerError::Rejected(reason)),
        _ => Ok(response),
    }
}

/// Asks the peer who it is.
pub(crate) async fn identify(connection: &mut PeerConnection) -> Result<PeerIdentity, PeerError> {
    let request = PeerRequest {
        cluster_id: None,
        body: RequestBody::Identify,
    };
    match call(connection, encode(&request, &[]), IDENTIFY_TIMEOUT)
        .await?
        .header
    {
        PeerResponse::Identity(identity) => Ok(identity),
        _ => Err(PeerError::UnexpectedResponse),
    }
}

/// Checks that the peer is the given broker of the given cluster.
pub(crate) async fn check_identity(
    connection: &mut PeerConnection,
    cluster_id: Uuid,
    broker: &BrokerRegistration,
) -> Result<(), PeerError> {
    let peer = identify(connection).await?;
    if peer.cluster_id == Some(cluster_id) && peer.member.node_id == broker.identity.id {
        return Ok(());
    }
    Err(PeerError::WrongNode {
        address: connection.addr().clone(),
        found_node_id: peer.member.node_id,
        found_cluster_id: peer.cluster_id,
        expected_node_id: broker.identity.id,
    })
}

/// Returns the address of a broker's cluster listener.
pub(crate) fn cluster_address(broker: &BrokerRegistration) -> Address {
    let endpoint = &broker.identity.cluster_endpoint;
    Address {
        host: endpoint.host.clone(),
        port: endpoint.port,
    }
}

#[cfg(test)]
mod tests {
    use ciborium::cbor;
    use futures_util::FutureExt;
    use tailwater_metadata::cluster_request::{AlterReassignmentsRequest, UnregisterBrokerRequest};

    use super::*;

    fn parse(payload: &[u8]) -> Result<Message<PeerRequest>, MessageError> {
        let decoded = decode(Bytes::copy_from_slice(payload)).now_or_never();
        decoded.expect("small messages are decoded inline")
    }

    fn sample() -> Bytes {
        let request = PeerRequest {
            cluster_id: Some(Uuid::from_u128(7)),
            body: RequestBody::Controller(UnregisterBrokerRequest { broker_id: 3 }.into()),
        };
        encode(&request, b"rest")
    }

    #[test]
    fn header_and_attachment_round_trip() {
        let Message {
            header: request,
            attachment,
        } = parse(&sample()).unwrap();
        assert_eq!(request.cluster_id, Some(Uuid::from_u128(7)));
        assert_eq!(attachment, "rest");
    }

    /// Nodes of different versions must be able to connect to each other.
    #[test]
    fn identity_with_only_the_original_fields_and_an_unknown_one_is_decoded() {
        let identity = cbor!({"Identity" => {
            "member" => {"node_id" => 1, "directory" => Uuid::nil()},
            "cluster_id" => null,
            "is_empty" => true,
            "has_leader" => false,
            "configured_voters" => [1],
            "storage" => {"bucket" => null, "is_encrypted" => false},
            "former_ids" => [],
            "clock_ms" => 0,
            "added_later" => 7,
        }});
        let decoded = decode::<PeerResponse>(encode(&identity.unwrap(), &[])).now_or_never();
        let response = decoded.unwrap().unwrap().header;
        assert!(matches!(response, PeerResponse::Identity(_)));
    }

    #[test]
    fn truncated_headers_and_other_versions_are_rejected() {
        let payload = sample();
        for end in 0..payload.len() - "rest".len() {
            parse(&payload[..end]).unwrap_err();
        }
        let newer = [&[FORMAT_VERSION + 1], &payload[1..]].concat();
        assert_eq!(
            parse(&newer).unwrap_err().to_string(),
            "unsupported message format 7; use a newer version of Tailwater"
        );
    }

    #[test]
    fn header_with_too_many_items_is_rejected() {
        let payload = encode(&vec![0u8; HEADER_ITEMS_MAX], &[]);
        let mut simulation = tailwater_shards::sim::Simulation::new(0);
        let error = simulation.run(decode::<Vec<u8>>(payload)).unwrap_err();
        assert!(error.to_string().contains("the limit is"), "{error}");
    }

    #[test]
    fn replica_list_is_not_allocated_for_a_length_that_exceeds_the_message() {
        let request = AlterReassignmentsRequest {
            reassignments: vec![("t".to_owned(), 0, Some(vec![1, 2, 3, 4].into()))],
            allow_replication_factor_change: true,
        };
        let request = PeerRequest {
            cluster_id: None,
            body: RequestBody::Controller(request.into()),
        };
        let mut payload = encode(&request, &[]).to_vec();
        parse(&payload).unwrap();
        let list = payload.windows(5).position(|it| it == [0x84, 1, 2, 3, 4]);
        // The items become a 32-bit length.
        payload[list.unwrap()] = 0x9a;
        assert_eq!(parse(&payload).unwrap_err(), MessageError::InvalidLength);
    }

    #[test]
    fn deep_nesting_and_huge_declared_lengths_are_rejected() {
        let unknown_field = [0xa1, 0x61, b'x'];
        let nested = [&unknown_field[..], &[0x81; 50_000]].concat();
        let huge = [&unknown_field[..], &[0x5b], &[0x7f; 8]].concat();
        for header in [nested, huge] {
            let length = u32::try_from(header.len()).unwrap().to_le_bytes();
            parse(&[&[FORMAT_VERSION], &length[..], &header].concat()).unwrap_err();
        }
    }
}

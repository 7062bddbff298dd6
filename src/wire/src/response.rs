//! Encoding of responses into buffers for one vectored write.
//!
//! [`encode_response`] *downgrades* the response, which clears the fields that the request's
//! version lacks. It then calls the encoder that the API table in `api.rs` names, by default that
//! of `kafka-protocol` (`by_codec`). [`MeasuredResponse`] splits this into two steps, so that the
//! caller can reserve memory in between.

use bytes::{Bytes, BytesMut};
use kafka_protocol::protocol::Encodable;
use smallvec::SmallVec;

use crate::api::Response;
use crate::downgrade;
use crate::error::WireError;
use crate::header::RequestHeader;

/// An encoded response, ready to be written to the socket: length prefix, header and body.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Encoded {
    /// The buffers to write, in order. Records appear as the original slices, uncopied.
    pub pieces: SmallVec<Bytes, 4>,
    /// The total length of `pieces` in bytes, including the four-byte length prefix.
    pub total_bytes: usize,
}

/// Encodes the response to the request with this `header`. Panics if the response belongs to a
/// different API.
///
/// Fields that handlers set regardless of version are omitted if the version lacks them. An error
/// means that some other field cannot be encoded, which is a bug in the broker.
pub fn encode_response(header: &RequestHeader, response: Response) -> Result<Encoded, WireError> {
    assert_eq!(
        header.api,
        response.api(),
        "response API does not match request API"
    );
    downgrade::downgrade(header.version, response).write(header)
}

/// A response whose encoded size is known, so that memory can be reserved for it before it is
/// encoded.
#[derive(Debug)]
pub struct MeasuredResponse {
    header: RequestHeader,
    response: Response,
    total_bytes: usize,
}

impl MeasuredResponse {
    /// Measures the response to the request of `header`.
    ///
    /// # Errors
    /// Those of [`encode_response`].
    pub fn new(header: &RequestHeader, response: Response) -> Result<Self, WireError> {
        assert_eq!(
            header.api,
            response.api(),
            "response API does not match request API"
        );
        let response = downgrade::downgrade(header.version, response);
        Ok(Self {
            header: *header,
            total_bytes: response.measure(header)?,
            response,
        })
    }

    /// Returns the size in bytes that [`Self::encode`] allocates, including the length and the
    /// header.
    pub fn total_bytes(&self) -> usize {
        self.total_bytes
    }

    /// Encodes the response.
    ///
    /// # Errors
    /// Those of [`encode_response`].
    pub fn encode(self) -> Result<Encoded, WireError> {
        self.response.write(&self.header)
    }
}

/// Returns the buffer size that [`by_codec`] needs for `response`, in bytes.
pub(crate) fn measure<T: Encodable>(
    response: &T,
    header: &RequestHeader,
) -> Result<usize, WireError> {
    let body_bytes = response.compute_size(header.version);
    Ok(HEADER_BYTES_MAX + body_bytes.map_err(|error| encode_error(header, &error))?)
}

/// Encodes a response into a single buffer with `kafka-protocol`.
pub(crate) fn by_codec<T: Encodable>(
    response: T,
    header: &RequestHeader,
) -> Result<Encoded, WireError> {
    let mut buffer = BytesMut::with_capacity(measure(&response, header)?);
    header.begin_response(&mut buffer);
    response
        .encode(&mut buffer, header.version)
        .map_err(|error| encode_error(header, &error))?;
    Ok(Encoded::one(buffer))
}

fn encode_error(header: &RequestHeader, error: &dyn std::fmt::Display) -> WireError {
    WireError::Encode {
        api: header.api,
        version: header.version,
        reason: error.to_string(),
    }
}

/// The maximum size of the length prefix and response header: length, correlation ID and empty
/// tagged fields.
pub(crate) const HEADER_BYTES_MAX: usize = 9;

/// The maximum size of the length of a string or an array, in either encoding.
pub(crate) const LENGTH_BYTES_MAX: usize = 5;

/// Fills in a response's length prefix. `total_bytes` includes the prefix itself.
pub(crate) fn set_length(buffer: &mut [u8], total_bytes: usize) {
    let length = i32::try_from(total_bytes - 4).expect("response length fits in 31 bits");
    buffer
        .first_chunk_mut::<4>()
        .expect("response starts with a length prefix")
        .copy_from_slice(&length.to_be_bytes());
}

impl Encoded {
    /// Wraps a response that is in a single buffer, and fills in its length prefix.
    pub(crate) fn one(mut buffer: BytesMut) -> Encoded {
        let total_bytes = buffer.len();
        set_length(&mut buffer, total_bytes);
        Encoded {
            pieces: SmallVec::from([buffer.freeze()]),
            total_bytes,
        }
    }
}

#[cfg(test)]
mod tests {
    use kafka_protocol::protocol::Decodable;

    use super::*;
    use crate::testing::{header, rows};
    use crate::{ApiKey, messages as m};

    /// Returns a default response for `api`.
    #[expect(clippy::too_many_lines, reason = "one exhaustive match over the APIs")]
    fn empty(api: ApiKey) -> Response {
        match api {
            ApiKey::ClusterRpc => unreachable!("it is not in the API table"),
            ApiKey::Produce => Response::Produce(Default::default()),
            ApiKey::Fetch => Response::Fetch(Default::default()),
            ApiKey::ListOffsets => Response::ListOffsets(Default::default()),
            ApiKey::Metadata => Response::Metadata(Default::default()),
            ApiKey::OffsetCommit => Response::OffsetCommit(Default::default()),
            ApiKey::OffsetFetch => Response::OffsetFetch(Default::default()),
            ApiKey::FindCoordinator => Response::FindCoordinator(Default::default()),
            ApiKey::JoinGroup => Response::JoinGroup(Default::default()),
            ApiKey::Heartbeat => Response::Heartbeat(Default::default()),
            ApiKey::LeaveGroup => Response::LeaveGroup(Default::default()),
            ApiKey::SyncGroup => Response::SyncGroup(Default::default()),
            ApiKey::DescribeGroups => Response::DescribeGroups(Default::default()),
            ApiKey::ListGroups => Response::ListGroups(Default::default()),
            ApiKey::ApiVersions => Response::ApiVersions(Default::default()),
            ApiKey::CreateTopics => Response::CreateTopics(Default::default()),
            ApiKey::DeleteTopics => Response::DeleteTopics(Default::default()),
            ApiKey::DeleteRecords => Response::DeleteRecords(Default::default()),
            ApiKey::InitProducerId => Response::InitProducerId(Default::default()),
            ApiKey::OffsetForLeaderEpoch => Response::OffsetForLeaderEpoch(Default::default()),
            ApiKey::AddPartitionsToTxn => Response::AddPartitionsToTxn(Default::default()),
            ApiKey::AddOffsetsToTxn => Response::AddOffsetsToTxn(Default::default()),
            ApiKey::EndTxn => Response::EndTxn(Default::default()),
            ApiKey::WriteTxnMarkers => Response::WriteTxnMarkers(Default::default()),
            ApiKey::TxnOffsetCommit => Response::TxnOffsetCommit(Default::default()),
            ApiKey::DescribeProducers => Response::DescribeProducers(Default::default()),
            ApiKey::DescribeTransactions => Response::DescribeTransactions(Default::default()),
            ApiKey::ListTransactions => Response::ListTransactions(Default::default()),
            ApiKey::DescribeConfigs => Response::DescribeConfigs(Default::default()),
            ApiKey::AlterConfigs => Response::AlterConfigs(Default::default()),
            ApiKey::DescribeLogDirs => Response::DescribeLogDirs(Default::default()),
            ApiKey::AlterReplicaLogDirs => Response::AlterReplicaLogDirs(Default::default()),
            ApiKey::ElectLeaders => Response::ElectLeaders(Default::default()),
            ApiKey::AlterPartitionReassignments => {
                Response::AlterPartitionReassignments(Default::default())
            }
            ApiKey::ListPartitionReassignments => {
                Response::ListPartitionReassignments(Default::default())
            }
            ApiKey::DescribeQuorum => Response::DescribeQuorum(Default::default()),
            ApiKey::UpdateFeatures => Response::UpdateFeatures(Default::default()),
            ApiKey::UnregisterBroker => Response::UnregisterBroker(Default::default()),
            ApiKey::UnregisterController => Response::UnregisterController(Default::default()),
            ApiKey::AddRaftVoter => Response::AddRaftVoter(Default::default()),
            ApiKey::RemoveRaftVoter => Response::RemoveRaftVoter(Default::default()),
            ApiKey::CreatePartitions => Response::CreatePartitions(Default::default()),
            ApiKey::DeleteGroups => Response::DeleteGroups(Default::default()),
            ApiKey::IncrementalAlterConfigs => {
                Response::IncrementalAlterConfigs(Default::default())
            }
            ApiKey::SaslHandshake => Response::SaslHandshake(Default::default()),
            ApiKey::DescribeAcls => Response::DescribeAcls(Default::default()),
            ApiKey::CreateAcls => Response::CreateAcls(Default::default()),
            ApiKey::DeleteAcls => Response::DeleteAcls(Default::default()),
            ApiKey::SaslAuthenticate => Response::SaslAuthenticate(Default::default()),
            ApiKey::CreateDelegationToken => Response::CreateDelegationToken(Default::default()),
            ApiKey::RenewDelegationToken => Response::RenewDelegationToken(Default::default()),
            ApiKey::ExpireDelegationToken => Response::ExpireDelegationToken(Default::default()),
            ApiKey::DescribeDelegationToken => {
                Response::DescribeDelegationToken(Default::default())
            }
            ApiKey::DescribeClientQuotas => Response::DescribeClientQuotas(Default::default()),
            ApiKey::AlterClientQuotas => Response::AlterClientQuotas(Default::default()),
            ApiKey::DescribeUserScramCredentials => {
                Response::DescribeUserScramCredentials(Default::default())
            }
            ApiKey::AlterUserScramCredentials => {
                Response::AlterUserScramCredentials(Default::default())
            }
            ApiKey::GetTelemetrySubscriptions => {
                Response::GetTelemetrySubscriptions(Default::default())
            }
            ApiKey::PushTelemetry => Response::PushTelemetry(Default::default()),
            ApiKey::ListConfigResources => Response::ListConfigResources(Default::default()),
            ApiKey::ShareGroupHeartbeat => Response::ShareGroupHeartbeat(Default::default()),
            ApiKey::ShareGroupDescribe => Response::ShareGroupDescribe(Default::default()),
            ApiKey::ShareFetch => Response::ShareFetch(Default::default()),
            ApiKey::ShareAcknowledge => Response::ShareAcknowledge(Default::default()),
            ApiKey::InitializeShareGroupState => {
                Response::InitializeShareGroupState(Default::default())
            }
            ApiKey::ReadShareGroupState => Response::ReadShareGroupState(Default::default()),
            ApiKey::WriteShareGroupState => Response::WriteShareGroupState(Default::default()),
            ApiKey::DeleteShareGroupState => Response::DeleteShareGroupState(Default::default()),
            ApiKey::ReadShareGroupStateSummary => {
                Response::ReadShareGroupStateSummary(Default::default())
            }
            ApiKey::StreamsGroupHeartbeat => Response::StreamsGroupHeartbeat(Default::default()),
            ApiKey::StreamsGroupDescribe => Response::StreamsGroupDescribe(Default::default()),
            ApiKey::StreamsGroupTopologyDescriptionUpdate => {
                Response::StreamsGroupTopologyDescriptionUpdate(Default::default())
            }
            ApiKey::DescribeShareGroupOffsets => {
                Response::DescribeShareGroupOffsets(Default::default())
            }
            ApiKey::AlterShareGroupOffsets => Response::AlterShareGroupOffsets(Default::default()),
            ApiKey::DeleteShareGroupOffsets => {
                Response::DeleteShareGroupOffsets(Default::default())
            }
            ApiKey::OffsetDelete => Response::OffsetDelete(Default::default()),
            ApiKey::ConsumerGroupHeartbeat => Response::ConsumerGroupHeartbeat(Default::default()),
            ApiKey::ConsumerGroupDescribe => Response::ConsumerGroupDescribe(Default::default()),
            ApiKey::DescribeCluster => Response::DescribeCluster(Default::default()),
            ApiKey::DescribeTopicPartitions => {
                Response::DescribeTopicPartitions(Default::default())
            }
        }
    }

    fn encoded_body(api: ApiKey, version: i16, response: Response) -> Bytes {
        let encoded = encode_response(&header(api, version), response).unwrap();
        let bytes = Bytes::from(encoded.pieces.concat());
        assert_eq!(encoded.total_bytes, bytes.len());
        assert_eq!(bytes[..4], (bytes.len() as u32 - 4).to_be_bytes());
        assert_eq!(bytes[4..8], [0, 0, 0, 7]);
        let tags = usize::from(api.response_header_is_flexible(version));
        assert!(bytes[8..8 + tags].iter().all(|byte| *byte == 0));
        bytes.slice(8 + tags..)
    }

    #[test]
    fn encodes_response_for_every_api_and_version() {
        for (api, version) in rows() {
            assert_eq!(empty(api).api(), api);
            assert!(!encoded_body(api, version, empty(api)).is_empty());
        }
    }

    #[test]
    #[should_panic(expected = "response API does not match request API")]
    fn response_for_wrong_api_panics() {
        let _ = encode_response(&header(ApiKey::Fetch, 4), empty(ApiKey::Produce));
    }

    #[test]
    fn fields_missing_from_a_version_are_cleared() {
        let partition = m::list_offsets_response::ListOffsetsPartitionResponse::default()
            .with_offset(5)
            .with_leader_epoch(3);
        let topic = m::list_offsets_response::ListOffsetsTopicResponse::default()
            .with_partitions(vec![partition]);
        let list_offsets = m::ListOffsetsResponse::default().with_topics(vec![topic]);
        for version in ApiKey::ListOffsets.row().served.iter() {
            let response = Response::ListOffsets(list_offsets.clone());
            let mut body = encoded_body(ApiKey::ListOffsets, version, response);
            let decoded = m::ListOffsetsResponse::decode(&mut body, version.min(10)).unwrap();
            let expected = if version < 4 { -1 } else { 3 };
            assert_eq!(decoded.topics[0].partitions[0].leader_epoch, expected);
        }

        let topic = m::metadata_response::MetadataResponseTopic::default()
            .with_name(Some(m::TopicName(
                kafka_protocol::protocol::StrBytes::from_static_str("t"),
            )))
            .with_topic_id(uuid::Uuid::from_u128(1))
            .with_topic_authorized_operations(8);
        let metadata = m::MetadataResponse::default()
            .with_topics(vec![topic])
            .with_throttle_time_ms(1)
            .with_cluster_id(Some(kafka_protocol::protocol::StrBytes::from_static_str(
                "c",
            )))
            .with_cluster_authorized_operations(8);
        for version in ApiKey::Metadata.row().served.iter() {
            let mut body = encoded_body(
                ApiKey::Metadata,
                version,
                Response::Metadata(metadata.clone()),
            );
            let decoded = m::MetadataResponse::decode(&mut body, version).unwrap();
            assert_eq!(
                decoded.cluster_authorized_operations == 8,
                (8..=10).contains(&version)
            );
            assert_eq!(
                decoded.topics[0].topic_authorized_operations == 8,
                version >= 8
            );
        }

        let broker =
            m::describe_cluster_response::DescribeClusterBroker::default().with_is_fenced(true);
        let cluster = m::DescribeClusterResponse::default()
            .with_brokers(vec![broker])
            .with_endpoint_type(2);
        for version in ApiKey::DescribeCluster.row().served.iter() {
            let mut body = encoded_body(
                ApiKey::DescribeCluster,
                version,
                Response::DescribeCluster(cluster.clone()),
            );
            let decoded = m::DescribeClusterResponse::decode(&mut body, version).unwrap();
            assert_eq!(decoded.endpoint_type, if version >= 1 { 2 } else { 1 });
            assert_eq!(decoded.brokers[0].is_fenced, version >= 2);
        }
    }
}

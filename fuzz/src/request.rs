//! Helpers for request targets: mapping input bytes to a supported API and version, and re-encoding
//! requests.

use bytes::{Bytes, BytesMut};
use kafka_protocol::protocol::Encodable;
use tailwater_wire::{ApiKey, Request, RequestHeader};

/// Returns every supported API and version.
pub fn rows() -> impl Iterator<Item = (ApiKey, i16)> {
    ApiKey::ALL
        .iter()
        .flat_map(|api| api.row().served.iter().map(move |version| (*api, version)))
}

/// Returns the API and version given by the bytes, mapping unsupported values to supported ones.
pub fn row(key: [u8; 2], version: [u8; 2]) -> (ApiKey, i16) {
    let key = i16::from_be_bytes(key);
    let version = i16::from_be_bytes(version);
    let api = ApiKey::from_key(key).unwrap_or_else(|| {
        let index = usize::from(key.unsigned_abs()) % ApiKey::ALL.len();
        ApiKey::ALL[index]
    });
    let served = api.row().served;
    let versions = served.max - served.min + 1;
    let version = if served.contains(version) {
        version
    } else {
        served.min + version.rem_euclid(versions)
    };
    (api, version)
}

/// Encodes a request body with kafka-protocol. Returns `None` if that crate has no type for the
/// request or cannot encode it.
pub fn encoded(request: &Request, version: i16) -> Option<Bytes> {
    fn by_codec<T: Encodable>(message: &T, version: i16) -> Option<Bytes> {
        let mut buffer = BytesMut::new();
        message.encode(&mut buffer, version).ok()?;
        Some(buffer.freeze())
    }
    match request {
        Request::Produce(_)
        | Request::Fetch(_)
        | Request::ApiVersions(_)
        | Request::TxnOffsetCommit(_)
        | Request::WriteTxnMarkers(_)
        | Request::ClusterRpc(_)
        | Request::UnsupportedApiVersions => None,
        Request::ListOffsets(request) => by_codec(request, version),
        Request::Metadata(request) => by_codec(request, version),
        Request::OffsetCommit(request) => by_codec(request, version),
        Request::OffsetFetch(request) => by_codec(request, version),
        Request::FindCoordinator(request) => by_codec(request, version),
        Request::JoinGroup(request) => by_codec(request, version),
        Request::Heartbeat(request) => by_codec(request, version),
        Request::LeaveGroup(request) => by_codec(request, version),
        Request::SyncGroup(request) => by_codec(request, version),
        Request::DescribeGroups(request) => by_codec(request, version),
        Request::ListGroups(request) => by_codec(request, version),
        Request::DeleteGroups(request) => by_codec(request, version),
        Request::OffsetDelete(request) => by_codec(request, version),
        Request::ConsumerGroupHeartbeat(request) => by_codec(request, version),
        Request::ConsumerGroupDescribe(request) => by_codec(request, version),
        Request::CreateTopics(request) => by_codec(request, version),
        Request::DeleteTopics(request) => by_codec(request, version),
        Request::DeleteRecords(request) => by_codec(request, version),
        Request::InitProducerId(request) => by_codec(request, version),
        Request::OffsetForLeaderEpoch(request) => by_codec(request, version),
        Request::AddPartitionsToTxn(request) => by_codec(request, version),
        Request::AddOffsetsToTxn(request) => by_codec(request, version),
        Request::EndTxn(request) => by_codec(request, version),
        Request::DescribeProducers(request) => by_codec(request, version),
        Request::DescribeTransactions(request) => by_codec(request, version),
        Request::ListTransactions(request) => by_codec(request, version),
        Request::SaslHandshake(request) => by_codec(request, version),
        Request::DescribeAcls(request) => by_codec(request, version),
        Request::CreateAcls(request) => by_codec(request, version),
        Request::DeleteAcls(request) => by_codec(request, version),
        Request::SaslAuthenticate(request) => by_codec(request, version),
        Request::CreateDelegationToken(request) => by_codec(request, version),
        Request::RenewDelegationToken(request) => by_codec(request, version),
        Request::ExpireDelegationToken(request) => by_codec(request, version),
        Request::DescribeDelegationToken(request) => by_codec(request, version),
        Request::DescribeClientQuotas(request) => by_codec(request, version),
        Request::AlterClientQuotas(request) => by_codec(request, version),
        Request::DescribeUserScramCredentials(request) => by_codec(request, version),
        Request::AlterUserScramCredentials(request) => by_codec(request, version),
        Request::DescribeConfigs(request) => by_codec(request, version),
        Request::AlterConfigs(request) => by_codec(request, version),
        Request::DescribeLogDirs(request) => by_codec(request, version),
        Request::AlterReplicaLogDirs(request) => by_codec(request, version),
        Request::ElectLeaders(request) => by_codec(request, version),
        Request::AlterPartitionReassignments(request) => by_codec(request, version),
        Request::ListPartitionReassignments(request) => by_codec(request, version),
        Request::DescribeQuorum(request) => by_codec(request, version),
        Request::UpdateFeatures(request) => by_codec(request, version),
        Request::UnregisterBroker(request) => by_codec(request, version),
        Request::UnregisterController(request) => by_codec(request, version),
        Request::AddRaftVoter(request) => by_codec(request, version),
        Request::RemoveRaftVoter(request) => by_codec(request, version),
        Request::CreatePartitions(request) => by_codec(request, version),
        Request::IncrementalAlterConfigs(request) => by_codec(request, version),
        Request::GetTelemetrySubscriptions(request) => by_codec(request, version),
        Request::PushTelemetry(request) => by_codec(request, version),
        Request::ListConfigResources(request) => by_codec(request, version),
        Request::ShareGroupHeartbeat(request) => by_codec(request, version),
        Request::ShareGroupDescribe(request) => by_codec(request, version),
        Request::ShareFetch(request) => by_codec(request, version),
        Request::ShareAcknowledge(request) => by_codec(request, version),
        Request::InitializeShareGroupState(request) => by_codec(request, version),
        Request::ReadShareGroupState(request) => by_codec(request, version),
        Request::WriteShareGroupState(request) => by_codec(request, version),
        Request::DeleteShareGroupState(request) => by_codec(request, version),
        Request::ReadShareGroupStateSummary(request) => by_codec(request, version),
        Request::StreamsGroupHeartbeat(request) => by_codec(request, version),
        Request::StreamsGroupDescribe(request) => by_codec(request, version),
        Request::StreamsGroupTopologyDescriptionUpdate(request) => by_codec(request, version),
        Request::DescribeShareGroupOffsets(request) => by_codec(request, version),
        Request::AlterShareGroupOffsets(request) => by_codec(request, version),
        Request::DeleteShareGroupOffsets(request) => by_codec(request, version),
        Request::DescribeCluster(request) => by_codec(request, version),
        Request::DescribeTopicPartitions(request) => by_codec(request, version),
    }
}

/// Returns a request header for an API and version.
pub fn header((api, version): (ApiKey, i16)) -> RequestHeader {
    RequestHeader {
        api,
        version,
        correlation_id: 7,
    }
}

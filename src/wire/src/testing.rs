//! Test helpers for this crate: a random number generator, a body mutator and a reference encoder.

use bytes::{Bytes, BytesMut};
use kafka_protocol::protocol::Encodable;

use crate::Request;
use crate::api::ApiKey;
use crate::header::RequestHeader;

/// A small seeded random number generator, so that one seed reproduces a failing case.
pub(crate) struct TestRng(pub(crate) u64);

impl TestRng {
    /// Returns the next random number (splitmix64).
    pub(crate) fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// Returns a random number in `0..bound`.
    pub(crate) fn below(&mut self, bound: usize) -> usize {
        (self.next() % bound as u64) as usize
    }
}

/// Returns every supported API and version.
pub(crate) fn rows() -> impl Iterator<Item = (ApiKey, i16)> {
    ApiKey::ALL
        .iter()
        .flat_map(|api| api.row().served.iter().map(move |version| (*api, version)))
}

/// Returns a request header with correlation ID 7.
pub(crate) fn header(api: ApiKey, version: i16) -> RequestHeader {
    RequestHeader {
        api,
        version,
        correlation_id: 7,
    }
}

/// Corrupts `body` at random by truncating it, changing or duplicating bytes, or inserting large
/// counts.
pub(crate) fn mutate(body: &mut Vec<u8>, rng: &mut TestRng) {
    for _ in 0..=rng.below(3) {
        let at = rng.below(body.len() + 1);
        match rng.below(7) {
            0 => body.truncate(at),
            1 => body.insert(at, rng.next() as u8),
            2 => {
                let piece = body[at..].to_vec();
                body.splice(at..at, piece);
            }
            // Overwrite four bytes with a huge or negative 32-bit count.
            3 => {
                let count = [
                    [0x7f, 0xff, 0xff, 0xff],
                    [0xff; 4],
                    [0x80, 0, 0, 0],
                    [0, 1, 0, 0],
                ];
                let count = count[rng.below(4)];
                body.splice(at..(at + 4).min(body.len()), count);
            }
            // Replace one byte with the largest 32-bit varint.
            4 => {
                body.splice(at..(at + 1).min(body.len()), [0xff, 0xff, 0xff, 0xff, 0x0f]);
            }
            // Insert a tagged-field section with one unknown field: tag 99, with three bytes.
            5 => {
                body.splice(at..at, [1, 99, 3, 1, 2, 3]);
            }
            _ => {
                if let Some(byte) = body.get_mut(at) {
                    *byte = rng.next() as u8;
                }
            }
        }
    }
}

/// Encodes a request body with `kafka-protocol`. Returns `None` if the request is not one of that
/// crate's types.
pub(crate) fn encode_by_codec(request: &Request, version: i16) -> Option<Bytes> {
    fn encoded<T: Encodable>(message: &T, version: i16) -> Option<Bytes> {
        let mut buffer = BytesMut::new();
        message.encode(&mut buffer, version).unwrap();
        Some(buffer.freeze())
    }

    match request {
        Request::Metadata(request) => {
            // Before version 4 auto-creation is always allowed, and `kafka-protocol` requires the
            // flag to be set.
            let allow = request.allow_auto_topic_creation || version < 4;
            encoded(
                &request.clone().with_allow_auto_topic_creation(allow),
                version,
            )
        }

        // These requests have types of their own.
        Request::Produce(_)
        | Request::Fetch(_)
        | Request::ClusterRpc(_)
        | Request::ApiVersions(_)
        | Request::TxnOffsetCommit(_)
        | Request::WriteTxnMarkers(_)
        | Request::UnsupportedApiVersions => None,

        Request::ListOffsets(request) => encoded(request, version),
        Request::OffsetCommit(request) => encoded(request, version),
        Request::OffsetFetch(request) => encoded(request, version),
        Request::DescribeLogDirs(request) => encoded(request, version),
        Request::AddRaftVoter(request) => encoded(request, version),
        Request::DeleteGroups(request) => encoded(request, version),
        Request::FindCoordinator(request) => encoded(request, version),
        Request::JoinGroup(request) => encoded(request, version),
        Request::Heartbeat(request) => encoded(request, version),
        Request::LeaveGroup(request) => encoded(request, version),
        Request::SyncGroup(request) => encoded(request, version),
        Request::DescribeGroups(request) => encoded(request, version),
        Request::ListGroups(request) => encoded(request, version),
        Request::CreateTopics(request) => encoded(request, version),
        Request::DeleteTopics(request) => encoded(request, version),
        Request::DeleteRecords(request) => encoded(request, version),
        Request::InitProducerId(request) => encoded(request, version),
        Request::OffsetForLeaderEpoch(request) => encoded(request, version),
        Request::AddPartitionsToTxn(request) => encoded(request, version),
        Request::AddOffsetsToTxn(request) => encoded(request, version),
        Request::EndTxn(request) => encoded(request, version),
        Request::DescribeProducers(request) => encoded(request, version),
        Request::DescribeTransactions(request) => encoded(request, version),
        Request::ListTransactions(request) => encoded(request, version),
        Request::SaslHandshake(request) => encoded(request, version),
        Request::DescribeAcls(request) => encoded(request, version),
        Request::CreateAcls(request) => encoded(request, version),
        Request::DeleteAcls(request) => encoded(request, version),
        Request::SaslAuthenticate(request) => encoded(request, version),
        Request::CreateDelegationToken(request) => encoded(request, version),
        Request::RenewDelegationToken(request) => encoded(request, version),
        Request::ExpireDelegationToken(request) => encoded(request, version),
        Request::DescribeDelegationToken(request) => encoded(request, version),
        Request::DescribeClientQuotas(request) => encoded(request, version),
        Request::AlterClientQuotas(request) => encoded(request, version),
        Request::DescribeUserScramCredentials(request) => encoded(request, version),
        Request::AlterUserScramCredentials(request) => encoded(request, version),
        Request::DescribeConfigs(request) => encoded(request, version),
        Request::AlterConfigs(request) => encoded(request, version),
        Request::AlterReplicaLogDirs(request) => encoded(request, version),
        Request::ElectLeaders(request) => encoded(request, version),
        Request::AlterPartitionReassignments(request) => encoded(request, version),
        Request::ListPartitionReassignments(request) => encoded(request, version),
        Request::DescribeQuorum(request) => encoded(request, version),
        Request::UpdateFeatures(request) => encoded(request, version),
        Request::UnregisterBroker(request) => encoded(request, version),
        Request::UnregisterController(request) => encoded(request, version),
        Request::RemoveRaftVoter(request) => encoded(request, version),
        Request::CreatePartitions(request) => encoded(request, version),
        Request::IncrementalAlterConfigs(request) => encoded(request, version),
        Request::GetTelemetrySubscriptions(request) => encoded(request, version),
        Request::PushTelemetry(request) => encoded(request, version),
        Request::ListConfigResources(request) => encoded(request, version),
        Request::ShareGroupHeartbeat(request) => encoded(request, version),
        Request::ShareGroupDescribe(request) => encoded(request, version),
        Request::ShareFetch(request) => encoded(request, version),
        Request::ShareAcknowledge(request) => encoded(request, version),
        Request::InitializeShareGroupState(request) => encoded(request, version),
        Request::ReadShareGroupState(request) => encoded(request, version),
        Request::WriteShareGroupState(request) => encoded(request, version),
        Request::DeleteShareGroupState(request) => encoded(request, version),
        Request::ReadShareGroupStateSummary(request) => encoded(request, version),
        Request::StreamsGroupHeartbeat(request) => encoded(request, version),
        Request::StreamsGroupDescribe(request) => encoded(request, version),
        Request::StreamsGroupTopologyDescriptionUpdate(request) => encoded(request, version),
        Request::DescribeShareGroupOffsets(request) => encoded(request, version),
        Request::AlterShareGroupOffsets(request) => encoded(request, version),
        Request::DeleteShareGroupOffsets(request) => encoded(request, version),
        Request::OffsetDelete(request) => encoded(request, version),
        Request::ConsumerGroupHeartbeat(request) => encoded(request, version),
        Request::ConsumerGroupDescribe(request) => encoded(request, version),
        Request::DescribeCluster(request) => encoded(request, version),
        Request::DescribeTopicPartitions(request) => encoded(request, version),
    }
}

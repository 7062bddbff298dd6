//! The API table: the APIs and versions that the broker advertises and supports, and which versions
//! are flexible (compact lengths and tagged fields). [`ApiKey`], [`Request`] and [`Response`] are
//! generated from the table.
//!
//! A row such as `Metadata(MetadataRequest, MetadataResponse) = 3: 0-13, flexible from 9` gives the
//! API key 3 and the versions 0 to 13. These clauses may follow:
//!
//! | Clause | Meaning |
//! |---|---|
//! | `served from N` | versions below N are advertised, but rejected |
//! | `read by`, `written by` | a function that replaces the codec of `kafka-protocol` |
//! | `measured by` | a function that computes the size of the encoded response |
//! | `throttled never` | the response has no `throttle_time_ms` field |
//!
//! The versions are those of Kafka 4.4.0. This module does not depend on the semantics of any API.

use bytes::Bytes;

#[cfg(any(test, feature = "fuzzing"))]
use crate::prevalidate::response::by_key::ResponseCodec;
use crate::{
    Encoded, RequestHeader, WireError, cluster_rpc, flexible, markers, messages as m, request,
    response,
};

/// An inclusive range of API versions, `min..=max`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Versions {
    /// The lowest version.
    pub min: i16,
    /// The highest version.
    pub max: i16,
}

impl Versions {
    /// Returns whether `version` is in the range.
    pub const fn contains(self, version: i16) -> bool {
        self.min <= version && version <= self.max
    }

    /// Iterates over the versions in ascending order.
    pub fn iter(self) -> impl Iterator<Item = i16> {
        self.min..=self.max
    }
}

/// One API's row in the API table.
#[derive(Debug, Clone, Copy)]
pub struct Api {
    /// The API key.
    pub key: ApiKey,
    /// The versions listed in ApiVersions responses.
    pub advertised: Versions,
    /// The versions that the broker decodes. Differs from `advertised` only for Produce: librdkafka
    /// misbehaves if the advertised minimum is above 0, so versions 0-2 are advertised but
    /// rejected, as in Kafka 4.4.0.
    pub served: Versions,
    /// The first version whose messages have compact lengths and tagged fields.
    pub flexible_from: i16,
}

/// Expands to the first argument: a table row's override if there is one, otherwise the default.
macro_rules! override_or_default {
    ($custom:expr $(, $default:expr)?) => {
        $custom
    };
}

/// Sets a response's throttle time, unless the API has no such field.
macro_rules! throttle {
    ($message:ident, $ms:ident) => {
        $message.throttle_time_ms = $ms
    };
    ($message:ident, $ms:ident, never) => {
        _ = $message
    };
}

/// Generates the API types. Each row gives the name, message types, key and versions. The
/// `kafka-protocol` crate decodes and encodes the messages unless the row names a custom function.
macro_rules! api_table {
    ($(
        $name:ident($request:ident, $response:ident) = $key:literal: $min:literal-$max:literal,
        flexible from $flexible:literal $(, served from $served:literal)?
        $(, read by $read:expr)? $(, written by $write:expr)? $(, measured by $measure:expr)? $(, throttled $never:tt)?;
    )*) => {
        /// The APIs that this broker supports, named as in Kafka.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[repr(i16)]
        pub enum ApiKey {
            $(
                #[doc = concat!("API key ", stringify!($key), ".")]
                $name = $key,
            )*
            /// The private API between the nodes of a cluster; see [`cluster_rpc`].
            ClusterRpc = cluster_rpc::KEY,
        }

        impl ApiKey {
            /// All supported Kafka APIs, in ascending key order.
            pub const ALL: &[ApiKey] = &[$(ApiKey::$name),*];

            /// Returns the API with this key, or `None` if it is not supported.
            pub const fn from_key(key: i16) -> Option<ApiKey> {
                match key {
                    $($key => Some(ApiKey::$name),)*
                    cluster_rpc::KEY => Some(ApiKey::ClusterRpc),
                    _ => None,
                }
            }

            /// Returns the API's name in the Kafka protocol.
            pub const fn name(self) -> &'static str {
                match self {
                    $(ApiKey::$name => stringify!($name),)*
                    ApiKey::ClusterRpc => "ClusterRpc",
                }
            }

            /// Returns the decoders of the API's response.
            #[cfg(any(test, feature = "fuzzing"))]
            pub fn response_codec(self) -> ResponseCodec {
                match self {
                    $(ApiKey::$name => ResponseCodec::of::<crate::client_messages::$request>(),)*
                    ApiKey::ClusterRpc => unreachable!("`kafka-protocol` has only Kafka's APIs"),
                }
            }

            /// Returns the API's row in the API table.
            pub const fn row(self) -> Api {
                match self {
                    $(ApiKey::$name => Api {
                        key: self,
                        advertised: Versions { min: $min, max: $max },
                        served: Versions { min: override_or_default!($($served,)? $min), max: $max },
                        flexible_from: $flexible,
                    },)*
                    ApiKey::ClusterRpc => cluster_rpc::API,
                }
            }
        }

        /// A decoded request of any supported API.
        #[derive(Debug, Clone, PartialEq)]
        #[allow(missing_docs, reason = "variants are named after their API")]
        pub enum Request {
            $($name(m::$request),)*
            /// The payload of a ClusterRpc request. Respond with [`cluster_rpc::encode_response`].
            ClusterRpc(Bytes),
            /// An ApiVersions request with an unsupported version. Respond with
            /// [`api_versions::unsupported_response`](crate::api_versions::unsupported_response).
            UnsupportedApiVersions,
        }

        impl Request {
            /// Decodes a request body. The header's version must be supported.
            pub(crate) fn read(header: &RequestHeader, body: Bytes) -> Result<Request, WireError> {
                Ok(match header.api {
                    $(ApiKey::$name => Request::$name(override_or_default!($($read,)? request::by_codec)(header, body)?),)*
                    ApiKey::ClusterRpc => Request::ClusterRpc(cluster_rpc::decode_request(&body)?),
                })
            }
        }

        /// A response of any supported API.
        #[derive(Debug, Clone, PartialEq)]
        #[allow(missing_docs, reason = "variants are named after their API")]
        pub enum Response {
            $($name(m::$response),)*
        }

        impl Response {
            /// Returns the API that this response belongs to.
            pub fn api(&self) -> ApiKey {
                match self {
                    $(Response::$name(_) => ApiKey::$name,)*
                }
            }

            /// Sets the response's `throttle_time_ms`. Versions without that field omit it.
            pub fn throttle(&mut self, throttle_time_ms: i32) {
                match self {
                    $(Response::$name(message) => throttle!(message, throttle_time_ms $(, $never)?),)*
                }
            }

            /// Returns the size in bytes of the encoded response, including its length and header.
            pub(crate) fn measure(&self, header: &RequestHeader) -> Result<usize, WireError> {
                match self {
                    $(Response::$name(response) => override_or_default!($($measure,)? response::measure)(response, header),)*
                }
            }

            /// Encodes a response that has already been downgraded to the request's version.
            pub(crate) fn write(self, header: &RequestHeader) -> Result<Encoded, WireError> {
                match self {
                    $(Response::$name(message) => override_or_default!($($write,)? response::by_codec)(message, header),)*
                }
            }
        }
    };
}

api_table! {
    Produce(ProduceRequest, ProduceResponse) = 0: 0-13, flexible from 9, served from 3,
        read by |header: &RequestHeader, body| m::ProduceRequest::decode(header.version, &body),
        written by |message: m::ProduceResponse, header| Ok(message.encode(header)),
        measured by |response: &m::ProduceResponse, header| Ok(response.clone().encode(header).total_bytes);
    Fetch(FetchRequest, FetchResponse) = 1: 4-18, flexible from 12,
        read by |header: &RequestHeader, body| m::FetchRequest::decode(header.version, &body),
        written by |message: m::FetchResponse, header| message.encode(header),
        measured by |response: &m::FetchResponse, header| Ok(response.clone().encode(header)?.total_bytes);
    ListOffsets(ListOffsetsRequest, ListOffsetsResponse) = 2: 1-11, flexible from 6;
    Metadata(MetadataRequest, MetadataResponse) = 3: 0-13, flexible from 9;
    OffsetCommit(OffsetCommitRequest, OffsetCommitResponse) = 8: 2-10, flexible from 8;
    OffsetFetch(OffsetFetchRequest, OffsetFetchResponse) = 9: 1-10, flexible from 6;
    FindCoordinator(FindCoordinatorRequest, FindCoordinatorResponse) = 10: 0-6, flexible from 3;
    JoinGroup(JoinGroupRequest, JoinGroupResponse) = 11: 0-9, flexible from 6;
    Heartbeat(HeartbeatRequest, HeartbeatResponse) = 12: 0-4, flexible from 4;
    LeaveGroup(LeaveGroupRequest, LeaveGroupResponse) = 13: 0-5, flexible from 4;
    SyncGroup(SyncGroupRequest, SyncGroupResponse) = 14: 0-5, flexible from 4;
    DescribeGroups(DescribeGroupsRequest, DescribeGroupsResponse) = 15: 0-6, flexible from 5;
    ListGroups(ListGroupsRequest, ListGroupsResponse) = 16: 0-5, flexible from 3;
    SaslHandshake(SaslHandshakeRequest, SaslHandshakeResponse) = 17: 0-1, flexible from 2, throttled never;
    ApiVersions(ApiVersionsRequest, ApiVersionsResponse) = 18: 0-5, flexible from 3,
        read by m::ApiVersionsRequest::decode;
    CreateTopics(CreateTopicsRequest, CreateTopicsResponse) = 19: 2-7, flexible from 5;
    DeleteTopics(DeleteTopicsRequest, DeleteTopicsResponse) = 20: 1-6, flexible from 4;
    DeleteRecords(DeleteRecordsRequest, DeleteRecordsResponse) = 21: 0-2, flexible from 2;
    InitProducerId(InitProducerIdRequest, InitProducerIdResponse) = 22: 0-5, flexible from 2;
    OffsetForLeaderEpoch(OffsetForLeaderEpochRequest, OffsetForLeaderEpochResponse) = 23: 2-4, flexible from 4;
    AddPartitionsToTxn(AddPartitionsToTxnRequest, AddPartitionsToTxnResponse) = 24: 0-5, flexible from 3;
    AddOffsetsToTxn(AddOffsetsToTxnRequest, AddOffsetsToTxnResponse) = 25: 0-4, flexible from 3;
    EndTxn(EndTxnRequest, EndTxnResponse) = 26: 0-5, flexible from 3;
    WriteTxnMarkers(WriteTxnMarkersRequest, WriteTxnMarkersResponse) = 27: 1-2, flexible from 1,
        read by markers::write_txn_markers, throttled never;
    TxnOffsetCommit(TxnOffsetCommitRequest, TxnOffsetCommitResponse) = 28: 0-6, flexible from 3,
        read by m::TxnOffsetCommitRequest::decode,
        written by |response: m::TxnOffsetCommitResponse, header| Ok(response.encode(header)),
        measured by |response: &m::TxnOffsetCommitResponse, _| Ok(response.buffer_bytes());
    DescribeAcls(DescribeAclsRequest, DescribeAclsResponse) = 29: 1-3, flexible from 2;
    CreateAcls(CreateAclsRequest, CreateAclsResponse) = 30: 1-3, flexible from 2;
    DeleteAcls(DeleteAclsRequest, DeleteAclsResponse) = 31: 1-3, flexible from 2;
    DescribeConfigs(DescribeConfigsRequest, DescribeConfigsResponse) = 32: 1-4, flexible from 4;
    AlterConfigs(AlterConfigsRequest, AlterConfigsResponse) = 33: 0-2, flexible from 2;
    AlterReplicaLogDirs(AlterReplicaLogDirsRequest, AlterReplicaLogDirsResponse) = 34: 1-2, flexible from 2;
    DescribeLogDirs(DescribeLogDirsRequest, DescribeLogDirsResponse) = 35: 1-5, flexible from 2;
    SaslAuthenticate(SaslAuthenticateRequest, SaslAuthenticateResponse) = 36: 0-2, flexible from 2, throttled never;
    CreatePartitions(CreatePartitionsRequest, CreatePartitionsResponse) = 37: 0-3, flexible from 2;
    CreateDelegationToken(CreateDelegationTokenRequest, CreateDelegationTokenResponse) = 38: 1-3, flexible from 2;
    RenewDelegationToken(RenewDelegationTokenRequest, RenewDelegationTokenResponse) = 39: 1-2, flexible from 2;
    ExpireDelegationToken(ExpireDelegationTokenRequest, ExpireDelegationTokenResponse) = 40: 1-2, flexible from 2;
    DescribeDelegationToken(DescribeDelegationTokenRequest, DescribeDelegationTokenResponse) = 41: 1-3, flexible from 2;
    DeleteGroups(DeleteGroupsRequest, DeleteGroupsResponse) = 42: 0-3, flexible from 2,
        written by |response: m::DeleteGroupsResponse, header| Ok(response.encode(header)),
        measured by |response: &m::DeleteGroupsResponse, _| Ok(response.buffer_bytes());
    ElectLeaders(ElectLeadersRequest, ElectLeadersResponse) = 43: 0-2, flexible from 2;
    IncrementalAlterConfigs(IncrementalAlterConfigsRequest, IncrementalAlterConfigsResponse) = 44: 0-1, flexible from 1;
    AlterPartitionReassignments(AlterPartitionReassignmentsRequest, AlterPartitionReassignmentsResponse) = 45: 0-1, flexible from 0;
    ListPartitionReassignments(ListPartitionReassignmentsRequest, ListPartitionReassignmentsResponse) = 46: 0-0, flexible from 0;
    OffsetDelete(OffsetDeleteRequest, OffsetDeleteResponse) = 47: 0-0, flexible from 1;
    DescribeClientQuotas(DescribeClientQuotasRequest, DescribeClientQuotasResponse) = 48: 0-1, flexible from 1;
    AlterClientQuotas(AlterClientQuotasRequest, AlterClientQuotasResponse) = 49: 0-1, flexible from 1;
    DescribeUserScramCredentials(DescribeUserScramCredentialsRequest, DescribeUserScramCredentialsResponse) = 50: 0-0, flexible from 0;
    AlterUserScramCredentials(AlterUserScramCredentialsRequest, AlterUserScramCredentialsResponse) = 51: 0-0, flexible from 0;
    DescribeQuorum(DescribeQuorumRequest, DescribeQuorumResponse) = 55: 0-2, flexible from 0, throttled never;
    UpdateFeatures(UpdateFeaturesRequest, UpdateFeaturesResponse) = 57: 0-2, flexible from 0;
    DescribeCluster(DescribeClusterRequest, DescribeClusterResponse) = 60: 0-2, flexible from 0;
    DescribeProducers(DescribeProducersRequest, DescribeProducersResponse) = 61: 0-0, flexible from 0;
    UnregisterBroker(UnregisterBrokerRequest, UnregisterBrokerResponse) = 64: 0-0, flexible from 0;
    DescribeTransactions(DescribeTransactionsRequest, DescribeTransactionsResponse) = 65: 0-0, flexible from 0;
    ListTransactions(ListTransactionsRequest, ListTransactionsResponse) = 66: 0-2, flexible from 0;
    ConsumerGroupHeartbeat(ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse) = 68: 0-1, flexible from 0;
    ConsumerGroupDescribe(ConsumerGroupDescribeRequest, ConsumerGroupDescribeResponse) = 69: 0-1, flexible from 0;
    GetTelemetrySubscriptions(GetTelemetrySubscriptionsRequest, GetTelemetrySubscriptionsResponse) = 71: 0-0, flexible from 0;
    PushTelemetry(PushTelemetryRequest, PushTelemetryResponse) = 72: 0-0, flexible from 0;
    ListConfigResources(ListConfigResourcesRequest, ListConfigResourcesResponse) = 74: 0-1, flexible from 0;
    DescribeTopicPartitions(DescribeTopicPartitionsRequest, DescribeTopicPartitionsResponse) = 75: 0-0, flexible from 0;
    ShareGroupHeartbeat(ShareGroupHeartbeatRequest, ShareGroupHeartbeatResponse) = 76: 1-1, flexible from 0;
    ShareGroupDescribe(ShareGroupDescribeRequest, ShareGroupDescribeResponse) = 77: 1-1, flexible from 0;
    ShareFetch(ShareFetchRequest, ShareFetchResponse) = 78: 1-2, flexible from 0,
        written by flexible::encode_without_copying;
    ShareAcknowledge(ShareAcknowledgeRequest, ShareAcknowledgeResponse) = 79: 1-2, flexible from 0;
    AddRaftVoter(AddRaftVoterRequest, AddRaftVoterResponse) = 80: 0-1, flexible from 0;
    RemoveRaftVoter(RemoveRaftVoterRequest, RemoveRaftVoterResponse) = 81: 0-0, flexible from 0;
    InitializeShareGroupState(InitializeShareGroupStateRequest, InitializeShareGroupStateResponse) = 83: 0-0, flexible from 0, throttled never;
    ReadShareGroupState(ReadShareGroupStateRequest, ReadShareGroupStateResponse) = 84: 0-0, flexible from 0, throttled never;
    WriteShareGroupState(WriteShareGroupStateRequest, WriteShareGroupStateResponse) = 85: 0-1, flexible from 0, throttled never;
    DeleteShareGroupState(DeleteShareGroupStateRequest, DeleteShareGroupStateResponse) = 86: 0-0, flexible from 0, throttled never;
    ReadShareGroupStateSummary(ReadShareGroupStateSummaryRequest, ReadShareGroupStateSummaryResponse) = 87: 0-1, flexible from 0, throttled never;
    StreamsGroupHeartbeat(StreamsGroupHeartbeatRequest, StreamsGroupHeartbeatResponse) = 88: 0-1, flexible from 0;
    StreamsGroupDescribe(StreamsGroupDescribeRequest, StreamsGroupDescribeResponse) = 89: 0-1, flexible from 0;
    DescribeShareGroupOffsets(DescribeShareGroupOffsetsRequest, DescribeShareGroupOffsetsResponse) = 90: 0-1, flexible from 0;
    AlterShareGroupOffsets(AlterShareGroupOffsetsRequest, AlterShareGroupOffsetsResponse) = 91: 0-0, flexible from 0;
    DeleteShareGroupOffsets(DeleteShareGroupOffsetsRequest, DeleteShareGroupOffsetsResponse) = 92: 0-0, flexible from 0;
    StreamsGroupTopologyDescriptionUpdate(StreamsGroupTopologyDescriptionUpdateRequest, StreamsGroupTopologyDescriptionUpdateResponse) = 93: 0-0, flexible from 0;
    UnregisterController(UnregisterControllerRequest, UnregisterControllerResponse) = 94: 0-0, flexible from 0;
}

impl ApiKey {
    /// Returns the numeric API key used on the wire.
    pub const fn key(self) -> i16 {
        self as i16
    }

    /// Returns whether messages of this version have compact lengths and tagged fields.
    pub const fn is_flexible(self, version: i16) -> bool {
        version >= self.row().flexible_from
    }

    /// Returns whether the response header has tagged fields. An ApiVersions response header never
    /// does, because a client must parse it before knowing which versions the broker supports.
    pub const fn response_header_is_flexible(self, version: i16) -> bool {
        self.is_flexible(version) && !matches!(self, ApiKey::ApiVersions)
    }
}

impl TryFrom<i16> for ApiKey {
    type Error = WireError;

    fn try_from(key: i16) -> Result<Self, WireError> {
        ApiKey::from_key(key).ok_or(WireError::UnknownApi { api_key: key })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The (API key, minimum version, maximum version) that Kafka 4.4.0 advertises by default.
    const KAFKA: &[(i16, i16, i16)] = &[
        (0, 0, 13),
        (1, 4, 18),
        (2, 1, 11),
        (3, 0, 13),
        (8, 2, 10),
        (9, 1, 10),
        (10, 0, 6),
        (11, 0, 9),
        (12, 0, 4),
        (13, 0, 5),
        (14, 0, 5),
        (15, 0, 6),
        (16, 0, 5),
        (17, 0, 1),
        (18, 0, 5),
        (19, 2, 7),
        (20, 1, 6),
        (21, 0, 2),
        (22, 0, 5),
        (23, 2, 4),
        (24, 0, 5),
        (25, 0, 4),
        (26, 0, 5),
        (27, 1, 2),
        (28, 0, 6),
        (29, 1, 3),
        (30, 1, 3),
        (31, 1, 3),
        (32, 1, 4),
        (33, 0, 2),
        (34, 1, 2),
        (35, 1, 5),
        (36, 0, 2),
        (37, 0, 3),
        (38, 1, 3),
        (39, 1, 2),
        (40, 1, 2),
        (41, 1, 3),
        (42, 0, 3),
        (43, 0, 2),
        (44, 0, 1),
        (45, 0, 1),
        (46, 0, 0),
        (47, 0, 0),
        (48, 0, 1),
        (49, 0, 1),
        (50, 0, 0),
        (51, 0, 0),
        (55, 0, 2),
        (57, 0, 2),
        (60, 0, 2),
        (61, 0, 0),
        (64, 0, 0),
        (65, 0, 0),
        (66, 0, 2),
        (68, 0, 1),
        (69, 0, 1),
        (71, 0, 0),
        (72, 0, 0),
        (74, 0, 1),
        (75, 0, 0),
        (76, 1, 1),
        (77, 1, 1),
        (78, 1, 2),
        (79, 1, 2),
        (80, 0, 1),
        (81, 0, 0),
        (83, 0, 0),
        (84, 0, 0),
        (85, 0, 1),
        (86, 0, 0),
        (87, 0, 1),
        (88, 0, 1),
        (89, 0, 1),
        (90, 0, 1),
        (91, 0, 0),
        (92, 0, 0),
        (93, 0, 0),
        (94, 0, 0),
    ];

    #[test]
    fn advertised_versions_are_kafkas() {
        assert_eq!(KAFKA.len(), ApiKey::ALL.len());
        for (api, (key, min, max)) in ApiKey::ALL.iter().zip(KAFKA) {
            let row = api.row();
            assert_eq!(api.key(), *key);
            assert_eq!(row.advertised.min, *min, "{api:?}");
            assert_eq!(row.advertised.max, *max, "{api:?}");
            assert_eq!(row.served.max, row.advertised.max, "{api:?}");
        }
    }

    #[test]
    fn only_produce_advertises_unsupported_versions() {
        for api in ApiKey::ALL {
            let row = api.row();
            let expected = if *api == ApiKey::Produce {
                3
            } else {
                row.advertised.min
            };
            assert_eq!(row.served.min, expected, "{api:?}");
        }
    }

    #[test]
    fn api_keys_round_trip() {
        for key in i16::MIN..=i16::MAX {
            match ApiKey::try_from(key) {
                Ok(api) => assert_eq!(api.key(), key),
                Err(error) => assert_eq!(error, WireError::UnknownApi { api_key: key }),
            }
        }
    }

    #[test]
    fn header_versions_match_kafka_protocol() {
        for api in ApiKey::ALL {
            // It lacks the newest APIs, such as those of streams groups.
            let Ok(codec) = kafka_protocol::messages::ApiKey::try_from(api.key()) else {
                continue;
            };
            for version in api.row().served.iter() {
                let request = if api.is_flexible(version) { 2 } else { 1 };
                let response = i16::from(api.response_header_is_flexible(version));
                assert_eq!(
                    codec.request_header_version(version),
                    request,
                    "{api:?} {version}"
                );
                assert_eq!(
                    codec.response_header_version(version),
                    response,
                    "{api:?} {version}"
                );
            }
        }
    }
}

//! Fuzzes the decoding of another broker's responses and of the `ConsumerProtocol` messages inside them. Decoding must
//! stay within its memory limit, and kafka-protocol must accept every input that passes prevalidation (the schema check
//! before decoding). The first four bytes select the API and version; the rest is the frame without its length prefix.
#![no_main]

use bytes::Bytes;
use kafka_protocol::messages;
use libfuzzer_sys::fuzz_target;
use tailwater_codec::consumer_protocol::{Assignment, ElementBudget, Subscription};
use tailwater_fuzz::memory::bounded;
use tailwater_fuzz::request::row;
use tailwater_wire::prevalidate::{decoded_bytes_max, response};
use tailwater_wire::{ApiKey, WireError};

fn decode_all(api: ApiKey, version: i16, frame: &Bytes) -> Result<(), WireError> {
    macro_rules! decode {
        ($($api:ident $request:ident,)*) => {
            match api {
                $(ApiKey::$api => response::decode::<messages::$request>(version, frame).map(drop),)*
            }
        };
    }
    let decoded = decode! {
        Produce ProduceRequest,
        Fetch FetchRequest,
        ListOffsets ListOffsetsRequest,
        Metadata MetadataRequest,
        OffsetCommit OffsetCommitRequest,
        OffsetFetch OffsetFetchRequest,
        FindCoordinator FindCoordinatorRequest,
        JoinGroup JoinGroupRequest,
        Heartbeat HeartbeatRequest,
        LeaveGroup LeaveGroupRequest,
        SyncGroup SyncGroupRequest,
        DescribeGroups DescribeGroupsRequest,
        ListGroups ListGroupsRequest,
        SaslHandshake SaslHandshakeRequest,
        ApiVersions ApiVersionsRequest,
        CreateTopics CreateTopicsRequest,
        DeleteTopics DeleteTopicsRequest,
        DeleteRecords DeleteRecordsRequest,
        InitProducerId InitProducerIdRequest,
        OffsetForLeaderEpoch OffsetForLeaderEpochRequest,
        AddPartitionsToTxn AddPartitionsToTxnRequest,
        AddOffsetsToTxn AddOffsetsToTxnRequest,
        EndTxn EndTxnRequest,
        WriteTxnMarkers WriteTxnMarkersRequest,
        TxnOffsetCommit TxnOffsetCommitRequest,
        DescribeAcls DescribeAclsRequest,
        CreateAcls CreateAclsRequest,
        DeleteAcls DeleteAclsRequest,
        DescribeConfigs DescribeConfigsRequest,
        AlterConfigs AlterConfigsRequest,
        DescribeLogDirs DescribeLogDirsRequest,
        SaslAuthenticate SaslAuthenticateRequest,
        CreatePartitions CreatePartitionsRequest,
        CreateDelegationToken CreateDelegationTokenRequest,
        RenewDelegationToken RenewDelegationTokenRequest,
        ExpireDelegationToken ExpireDelegationTokenRequest,
        DescribeDelegationToken DescribeDelegationTokenRequest,
        DeleteGroups DeleteGroupsRequest,
        IncrementalAlterConfigs IncrementalAlterConfigsRequest,
        OffsetDelete OffsetDeleteRequest,
        DescribeClientQuotas DescribeClientQuotasRequest,
        AlterClientQuotas AlterClientQuotasRequest,
        DescribeUserScramCredentials DescribeUserScramCredentialsRequest,
        AlterUserScramCredentials AlterUserScramCredentialsRequest,
        DescribeCluster DescribeClusterRequest,
        DescribeProducers DescribeProducersRequest,
        DescribeTransactions DescribeTransactionsRequest,
        ListTransactions ListTransactionsRequest,
        ConsumerGroupHeartbeat ConsumerGroupHeartbeatRequest,
        ConsumerGroupDescribe ConsumerGroupDescribeRequest,
        DescribeTopicPartitions DescribeTopicPartitionsRequest,
    };
    let _ = Subscription::decode(frame, &mut ElementBudget::for_member());
    let _ = Assignment::decode(frame, &mut ElementBudget::for_member());
    decoded
}

fuzz_target!(init: {
    // Parse the schemas up front, so that their memory does not count against an input's limit.
    let _ = decode_all(ApiKey::ApiVersions, 0, &Bytes::from_static(&[0; 4]));
}, |input: &[u8]| {
    let &[k, l, v, w, ref frame @ ..] = input else {
        return;
    };
    let (api, version) = row([k, l], [v, w]);
    let frame = Bytes::copy_from_slice(frame);
    let limit = decoded_bytes_max(frame.len());
    let result = bounded("decoding", limit, || decode_all(api, version, &frame));
    assert!(!matches!(result, Err(WireError::Decode { .. })), "{result:?}");
});

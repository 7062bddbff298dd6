//! Tests the response schemas against `kafka-protocol`, and the memory limits against forged responses.

use bytes::{BufMut, BytesMut};
use kafka_protocol::messages;
use kafka_protocol::protocol::Message;
use proptest::prelude::*;
use tailwater_codec::{DecodeError, MalformedReason};

use super::*;
use crate::prevalidate::generate;
use crate::testing::{TestRng, mutate};

/// kafka-protocol's view of one API's response.
struct Codec {
    versions: std::ops::RangeInclusive<i16>,
    decode: fn(i16, &Bytes) -> Result<(), WireError>,
    /// Decodes a trusted body, and returns how many bytes are left.
    unread: fn(i16, Bytes) -> usize,
}

fn codec_of<Q: Request>() -> Codec {
    Codec {
        versions: Q::Response::VERSIONS.min..=Q::Response::VERSIONS.max,
        decode: |version, frame| decode::<Q>(version, frame).map(drop),
        unread: |version, mut body| {
            Q::Response::decode(&mut body, version).unwrap();
            body.len()
        },
    }
}

fn codec(api: ApiKey) -> Codec {
    macro_rules! codecs {
        ($($api:ident $request:ident,)*) => {
            match api {
                $(ApiKey::$api => codec_of::<messages::$request>(),)*
            }
        };
    }
    codecs! {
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
    }
}

fn frame(api: ApiKey, version: i16, body: &[u8]) -> Vec<u8> {
    let tags = usize::from(api.response_header_is_flexible(version));
    [&[0, 0, 0, 7, 0][..4 + tags], body].concat()
}

fn assert_bounded(bytes: Vec<u8>, decode: impl FnOnce(&Bytes) -> Result<(), WireError>) {
    LazyLock::force(&RESPONSE_SCHEMAS);
    let bytes = Bytes::from(bytes);
    let mut result = Ok(());
    let allocated = allocation_counter::measure(|| result = decode(&bytes));
    // If `kafka-protocol` rejects a body that prevalidation accepted, the two parse it differently.
    assert!(
        matches!(result, Ok(()) | Err(WireError::Malformed(_))),
        "{result:?} for {bytes:?}"
    );
    let limit = decoded_bytes_max(bytes.len()) as u64;
    assert!(allocated.bytes_max <= limit, "{allocated:?} for {bytes:?}");
}

#[test]
fn every_version_of_every_api_has_a_schema() {
    let of_api = |api: &ApiKey| codec(*api).versions.zip(std::iter::repeat(*api));
    let expected = ApiKey::ALL
        .iter()
        .flat_map(of_api)
        .map(|(version, api)| (api, version));
    assert!(RESPONSE_SCHEMAS.rows().eq(expected));
}

#[test]
fn schemas_agree_with_the_codec() {
    let mut rng = TestRng(1);
    for (api, version) in RESPONSE_SCHEMAS.rows() {
        for _ in 0..50 {
            let body = generate::body(RESPONSE_SCHEMAS.schema(api, version).unwrap(), &mut rng);
            let decoded = (codec(api).decode)(version, &frame(api, version, &body).into());
            assert_eq!(decoded, Ok(()), "{api:?} {version}");
            assert_eq!(
                (codec(api).unread)(version, body.into()),
                0,
                "{api:?} {version}"
            );
        }
    }
}

#[test]
fn forged_count_is_rejected() {
    let frame = Bytes::from_static(b"\0\0\0\x07\0\0\x7f\xff\xff\xff");
    let error = decode::<messages::ApiVersionsRequest>(0, &frame).unwrap_err();
    assert!(matches!(
        error,
        WireError::Malformed(DecodeError {
            reason: MalformedReason::CountTooLarge { .. },
            ..
        })
    ));
}

#[test]
fn header_tags_are_skipped() {
    let frame = Bytes::from_static(b"\0\0\0\x07\x01\x09\x02ab\0\0\0\0\0\x1b\0");
    let (correlation_id, response) = decode::<messages::HeartbeatRequest>(4, &frame).unwrap();
    assert_eq!((correlation_id, response.error_code), (7, 27));
}

#[test]
fn long_response_cannot_exceed_the_absolute_limit() {
    let count =
        DECODED_RESPONSE_BYTES_MAX / size_of::<messages::list_groups_response::ListedGroup>() + 1;
    let mut frame = BytesMut::zeroed(6);
    frame.put_u32(count as u32);
    frame.put_bytes(0, 8 * count);
    let error = decode::<messages::ListGroupsRequest>(0, &frame.freeze()).unwrap_err();
    let limit = DECODED_RESPONSE_BYTES_MAX;
    assert_eq!(
        error,
        MalformedReason::DecodedTooLarge { limit }.at(6).into()
    );
}

#[test]
fn densest_responses_are_decoded_within_the_limit() {
    for (api, version) in RESPONSE_SCHEMAS.rows() {
        let body = generate::dense(RESPONSE_SCHEMAS.schema(api, version).unwrap(), 5_000);
        assert_bounded(frame(api, version, &body), |frame| {
            (codec(api).decode)(version, frame)
        });
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    fn mutated_responses_are_decoded_within_the_limit(seed in any::<u64>()) {
        let mut rng = TestRng(seed);
        for (api, version) in RESPONSE_SCHEMAS.rows() {
            let body = generate::body(RESPONSE_SCHEMAS.schema(api, version).unwrap(), &mut rng);
            let mut frame = frame(api, version, &body);
            mutate(&mut frame, &mut rng);
            assert_bounded(frame, |frame| (codec(api).decode)(version, frame));
        }
    }
}

//! Tests the response schemas against `kafka-protocol`, and the memory limits against forged
//! responses.

use bytes::{BufMut, BytesMut};
use kafka_protocol::messages;
use kafka_protocol::messages::describe_log_dirs_response::{
    DescribeLogDirsPartition, DescribeLogDirsResult, DescribeLogDirsTopic,
};
use kafka_protocol::protocol::Encodable;
use proptest::prelude::*;
use tailwater_codec::{DecodeError, MalformedReason};

use super::*;
use crate::prevalidate::generate;
use crate::remote_status::{REMOTE_STATUS_TAG, RemoteStatus};
use crate::testing::{TestRng, mutate};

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
    let api_rows = |api: &ApiKey| api.response_codec().versions.zip(std::iter::repeat(*api));
    let expected = ApiKey::ALL
        .iter()
        .flat_map(api_rows)
        .map(|(version, api)| (api, version));
    assert!(RESPONSE_SCHEMAS.rows().eq(expected));
}

#[test]
fn schemas_agree_with_the_codec() {
    let mut rng = TestRng(1);
    for (api, version) in RESPONSE_SCHEMAS.rows() {
        for _ in 0..50 {
            let body = generate::body(RESPONSE_SCHEMAS.schema(api, version).unwrap(), &mut rng);
            let decoded =
                (api.response_codec().decode)(version, &frame(api, version, &body).into());
            assert_eq!(decoded, Ok(()), "{api:?} {version}");
            assert_eq!(
                (api.response_codec().unread_bytes)(version, body.into()),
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
    let DecodedResponse {
        correlation_id,
        body: response,
    } = decode::<messages::HeartbeatRequest>(4, &frame).unwrap();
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
            (api.response_codec().decode)(version, frame)
        });
    }
}

fn log_dirs_frame(partition: DescribeLogDirsPartition) -> Vec<u8> {
    let topic = DescribeLogDirsTopic::default().with_partitions(vec![partition; 5_000]);
    let dir = DescribeLogDirsResult::default().with_topics(vec![topic]);
    let response = messages::DescribeLogDirsResponse::default().with_results(vec![dir]);
    let mut body = BytesMut::new();
    response.encode(&mut body, 4).unwrap();
    frame(ApiKey::DescribeLogDirs, 4, &body)
}

#[test]
fn remote_status_survives_prevalidation() {
    let status = RemoteStatus {
        size_bytes: 1,
        local_log_start: 2,
        end_offset: 3,
        upload_lag_bytes: 4,
        upload_lag_ms: 5,
    };
    let frame = log_dirs_frame(status.add_to(DescribeLogDirsPartition::default()));
    let response = decode::<messages::DescribeLogDirsRequest>(4, &frame.into())
        .unwrap()
        .body;
    let partition = &response.results[0].topics[0].partitions[0];
    assert_eq!(RemoteStatus::of(partition), Some(status));
}

#[test]
fn empty_remote_status_is_ignored_within_the_limit() {
    let partition = DescribeLogDirsPartition::default()
        .with_unknown_tagged_field(REMOTE_STATUS_TAG.into(), Bytes::new());
    assert_eq!(RemoteStatus::of(&partition), None);
    assert_bounded(log_dirs_frame(partition), |frame| {
        decode::<messages::DescribeLogDirsRequest>(4, frame).map(drop)
    });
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
            assert_bounded(frame, |frame| (api.response_codec().decode)(version, frame));
        }
    }
}

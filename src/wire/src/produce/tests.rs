//! Compares the Produce decoder and encoder with the `kafka-protocol` crate in every version.

use bytes::{Bytes, BytesMut};
use kafka_protocol::messages::{
    BrokerId, ProduceRequest as CodecRequest, TopicName, produce_response as codec,
};
use kafka_protocol::protocol::{Decodable, Encodable, StrBytes};
use proptest::prelude::*;
use tailwater_codec::{DecodeError, MalformedReason};
use uuid::Uuid;

use super::*;
use crate::api::ApiKey;
use crate::error::WireError;
use crate::fields::{NodeEndpoint, TopicRef};
use crate::prevalidate::{self, generate::request_body};
use crate::testing::{TestRng, header, mutate};
use crate::{Response, encode_response};

fn versions() -> impl Iterator<Item = i16> {
    ApiKey::Produce.row().served.iter()
}

/// Converts a request decoded by `kafka-protocol` to this crate's types.
fn from_codec_request(version: i16, request: CodecRequest) -> ProduceRequest {
    let topics = request.topic_data.into_iter().map(|topic| ProduceTopic {
        topic: topic_ref(version, topic.name, topic.topic_id),
        partitions: topic
            .partition_data
            .into_iter()
            .map(|p| ProducePartition {
                index: p.index,
                records: p.records,
            })
            .collect(),
    });
    ProduceRequest {
        transactional_id: request.transactional_id.map(|id| id.0),
        acks: request.acks,
        timeout_ms: request.timeout_ms,
        topics: topics.collect(),
    }
}

fn topic_ref(version: i16, name: TopicName, id: Uuid) -> TopicRef {
    if version >= 13 {
        TopicRef::Id(id)
    } else {
        TopicRef::Name(name.0)
    }
}

fn by_codec(version: i16, mut body: Bytes) -> ProduceRequest {
    from_codec_request(version, CodecRequest::decode(&mut body, version).unwrap())
}

#[test]
fn decoding_matches_kafka_protocol_in_every_version() {
    let mut rng = TestRng(3);
    for version in versions() {
        for _ in 0..300 {
            let body = Bytes::from(request_body(ApiKey::Produce, version, &mut rng));
            let request = ProduceRequest::decode(version, &body).unwrap();
            assert_eq!(request, by_codec(version, body), "version {version}");
        }
    }
}

#[test]
fn only_names_and_records_reference_the_frame() {
    for version in versions() {
        let records = Bytes::from(vec![7; 5000]);
        let partition = kafka_protocol::messages::produce_request::PartitionProduceData::default()
            .with_index(3)
            .with_records(Some(records.clone()));
        let mut topic = kafka_protocol::messages::produce_request::TopicProduceData::default()
            .with_partition_data(vec![partition]);
        if version < 13 {
            topic = topic.with_name(TopicName(StrBytes::from_static_str("topic")));
        }
        let mut body = BytesMut::new();
        CodecRequest::default()
            .with_acks(-1)
            .with_topic_data(vec![topic])
            .encode(&mut body, version)
            .unwrap();
        let body = body.freeze();
        let mut request = ProduceRequest::decode(version, &body).unwrap();
        let slice = request.topics[0].partitions[0].records.take().unwrap();
        assert_eq!(slice, records);
        assert!(body.as_ptr_range().contains(&slice.as_ptr()));
        if let Some(name) = request.topics[0].topic.name() {
            assert!(body.as_ptr_range().contains(&name.as_ptr()));
        }
        drop((slice, request));
        assert!(
            body.is_unique(),
            "version {version}: the frame is still referenced"
        );
    }
}

#[test]
fn rejects_topic_count_larger_than_body() {
    let mut body = BytesMut::new();
    body.extend_from_slice(&[0xff, 0xff, 0, 1, 0, 0, 0, 0]);
    body.extend_from_slice(&1_000_000_u32.to_be_bytes());
    let error = ProduceRequest::decode(3, &body.clone().freeze()).unwrap_err();
    let reason = MalformedReason::CountTooLarge {
        count: 1_000_000,
        min_bytes_each: 6,
        remaining: 0,
    };
    assert_eq!(error, WireError::Malformed(DecodeError { at: 12, reason }));
}

fn endpoints() -> Vec<NodeEndpoint> {
    [None, Some(StrBytes::from_static_str("rack"))]
        .into_iter()
        .enumerate()
        .map(|(node_id, rack)| NodeEndpoint {
            node_id: node_id as i32,
            host: StrBytes::from_static_str("host.example"),
            port: 9092,
            rack,
        })
        .collect()
}

fn partition(index: i32) -> ProducePartitionResponse {
    let errors = (0..index).map(|batch_index| RecordError {
        batch_index,
        message: (batch_index > 0).then(|| StrBytes::from_static_str("too old")),
    });
    ProducePartitionResponse {
        index,
        error_code: 87 * (index as i16),
        base_offset: 1 << 40,
        log_append_time_ms: -1,
        log_start_offset: 17,
        record_errors: errors.collect(),
        error_message: (index > 1).then(|| StrBytes::from_string("m".repeat(300))),
        current_leader: (index > 0).then_some(CurrentLeader {
            leader_id: 5,
            leader_epoch: index,
        }),
    }
}

fn topic_of(version: i16) -> TopicRef {
    if version >= 13 {
        TopicRef::Id(Uuid::from_u128(0x1234_5678))
    } else {
        TopicRef::Name(StrBytes::from_static_str("a-topic"))
    }
}

/// Converts a response to the types of `kafka-protocol`, omitting the fields that `version` lacks.
fn codec_response(version: i16, response: &ProduceResponse) -> codec::ProduceResponse {
    let partition = |p: &ProducePartitionResponse| {
        let mut out = codec::PartitionProduceResponse::default()
            .with_index(p.index)
            .with_error_code(p.error_code)
            .with_base_offset(p.base_offset)
            .with_log_append_time_ms(p.log_append_time_ms);
        if version >= 5 {
            out = out.with_log_start_offset(p.log_start_offset);
        }
        if version >= 8 {
            let errors = p.record_errors.iter().map(|error| {
                codec::BatchIndexAndErrorMessage::default()
                    .with_batch_index(error.batch_index)
                    .with_batch_index_error_message(error.message.clone())
            });
            out = out
                .with_record_errors(errors.collect())
                .with_error_message(p.error_message.clone());
        }
        if let (true, Some(leader)) = (version >= 10, p.current_leader) {
            out = out.with_current_leader(
                codec::LeaderIdAndEpoch::default()
                    .with_leader_id(BrokerId(leader.leader_id))
                    .with_leader_epoch(leader.leader_epoch),
            );
        }
        out
    };
    let topics = response.topics.iter().map(|topic| {
        let out = codec::TopicProduceResponse::default()
            .with_partition_responses(topic.partitions.iter().map(partition).collect());
        match &topic.topic {
            TopicRef::Name(name) => out.with_name(TopicName(name.clone())),
            TopicRef::Id(id) => out.with_topic_id(*id),
        }
    });
    let endpoints = response
        .node_endpoints
        .iter()
        .filter(|_| version >= 10)
        .map(|endpoint| {
            codec::NodeEndpoint::default()
                .with_node_id(BrokerId(endpoint.node_id))
                .with_host(endpoint.host.clone())
                .with_port(endpoint.port)
                .with_rack(endpoint.rack.clone())
        });
    codec::ProduceResponse::default()
        .with_responses(topics.collect())
        .with_throttle_time_ms(response.throttle_time_ms)
        .with_node_endpoints(endpoints.collect())
}

#[test]
fn encoding_matches_kafka_protocol_in_every_version() {
    for version in versions() {
        for (topics, partitions, with_endpoints) in [(0, 0, false), (1, 1, false), (2, 4, true)] {
            let topic = ProduceTopicResponse {
                topic: topic_of(version),
                partitions: (0..partitions).map(partition).collect(),
            };
            let response = ProduceResponse {
                topics: vec![topic; topics],
                throttle_time_ms: 12,
                node_endpoints: if with_endpoints {
                    endpoints()
                } else {
                    Vec::new()
                },
            };
            let header = header(ApiKey::Produce, version);
            let encoded = encode_response(&header, Response::Produce(response.clone())).unwrap();
            let [bytes] = encoded.pieces.as_slice() else {
                panic!("expected a single buffer")
            };
            assert_eq!(encoded.total_bytes, bytes.len());
            assert_eq!(bytes[..4], (bytes.len() as u32 - 4).to_be_bytes());
            assert_eq!(bytes[4..8], [0, 0, 0, 7]);
            let header_bytes = if version >= 9 { 9 } else { 8 };

            let expected = codec_response(version, &response);
            let mut by_codec = BytesMut::new();
            expected.encode(&mut by_codec, version).unwrap();
            assert_eq!(bytes[header_bytes..], by_codec, "version {version}");
            let mut body = bytes.slice(header_bytes..);
            assert_eq!(
                codec::ProduceResponse::decode(&mut body, version).unwrap(),
                expected
            );
            assert!(body.is_empty());
        }
    }
}

proptest! {
    #[test]
    fn decoder_and_schema_agree_on_mutated_requests(seed in any::<u64>()) {
        let mut rng = TestRng(seed);
        for version in versions() {
            let mut body = request_body(ApiKey::Produce, version, &mut rng);
            mutate(&mut body, &mut rng);
            let body = Bytes::from(body);
            match (ProduceRequest::decode(version, &body), prevalidate::check(ApiKey::Produce, version, body)) {
                (Ok(request), Ok(canonical)) => prop_assert_eq!(request, by_codec(version, canonical)),
                (Err(_), Err(_)) => {}
                (from_codec_request, schema) => prop_assert!(false, "version {version}: decoder returned {from_codec_request:?}, prevalidation {schema:?}"),
            }
        }
    }
}

#[test]
fn rejects_many_partitions_without_batches() {
    let decoded = |batch_bytes: u8| {
        let head = b"\xff\xff\0\x01\0\0\0\0\0\0\0\x01\0\x01t\0\0\x10\0";
        let part = [&[0; 7][..], &[batch_bytes], &vec![0; batch_bytes.into()]].concat();
        ProduceRequest::decode(3, &[&head[..], &part.repeat(4096)].concat().into())
    };
    assert!(decoded(0).is_err() && decoded(61).is_ok());
}

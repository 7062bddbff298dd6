//! The request handlers of the *sink*, a fake broker that acknowledges and discards all records to
//! find a client's maximum throughput.
//!
//! The sink's event loop passes each request to [`Topics::respond`]. The handlers use the same wire
//! codec as the broker, and create any topic that a client names.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use anyhow::{Context, bail};
use bytes::Bytes;
use tailwater_wire::messages::create_topics_response::CreatableTopicResult;
use tailwater_wire::messages::delete_topics_response::DeletableTopicResult;
use tailwater_wire::messages::metadata_response::{
    MetadataResponseBroker, MetadataResponsePartition, MetadataResponseTopic,
};
use tailwater_wire::messages::{
    BrokerId, CreateTopicsResponse, DeleteTopicsResponse, InitProducerIdResponse, MetadataRequest,
    MetadataResponse, ProducerId, TopicName,
};
use tailwater_wire::produce::{
    ProducePartitionResponse, ProduceRequest, ProduceResponse, ProduceTopicResponse,
};
use tailwater_wire::{
    ApiKey, Request, RequestFrame, Response, StrBytes, api_versions, encode_response,
};
use uuid::Uuid;

use super::HandledRecord;
use crate::clock;
use crate::load::frames;

/// The APIs that a producer needs.
const SUPPORTED_APIS: [ApiKey; 6] = [
    ApiKey::ApiVersions,
    ApiKey::Metadata,
    ApiKey::CreateTopics,
    ApiKey::DeleteTopics,
    ApiKey::InitProducerId,
    ApiKey::Produce,
];
/// The last Produce version that identifies topics by name instead of id.
const PRODUCE_VERSION_MAX: i16 = 12;
/// Partition count of automatically created topics.
const PARTITIONS: usize = 1;
const NODE: BrokerId = BrokerId(1);

/// The sink's state: the next offset of every partition of every topic.
pub(super) struct Topics {
    addr: SocketAddr,
    records: BTreeMap<String, Topic>,
    producers: i64,
}

struct Topic {
    id: Uuid,
    next_offsets: Vec<i64>,
}

impl Topics {
    pub(super) fn new(addr: SocketAddr) -> Self {
        Self {
            addr,
            records: BTreeMap::new(),
            producers: 0,
        }
    }

    /// Handles a request, appends the response to `outbox` and returns whether it was a Produce
    /// request. If `log` is given, the timestamps of the records are appended to it.
    pub(super) fn respond(
        &mut self,
        frame: Bytes,
        outbox: &mut Vec<u8>,
        log: Option<&mut Vec<HandledRecord>>,
    ) -> anyhow::Result<bool> {
        let RequestFrame {
            header,
            body_offset,
            ..
        } = RequestFrame::decode(&frame)?;
        let body = frame.slice(body_offset..);
        let request = Request::decode(&header, body)?;

        let produces = matches!(request, Request::Produce(_));
        let response = match request {
            Request::Produce(request) => {
                let response = self.produce(&request)?;
                if let Some(log) = log {
                    log_timestamps(&request, log)?;
                }
                if request.acks == 0 {
                    return Ok(true);
                }
                Response::Produce(response)
            }
            Request::Metadata(request) => Response::Metadata(self.metadata(&request)),
            Request::ApiVersions(_) => Response::ApiVersions(versions()),
            Request::UnsupportedApiVersions => {
                put(outbox, &api_versions::unsupported_response(&header).pieces);
                return Ok(false);
            }
            Request::CreateTopics(request) => {
                let topics = request.topics.iter().map(|topic| {
                    let partitions = usize::try_from(topic.num_partitions).unwrap_or(PARTITIONS);
                    let id = self.topic(&topic.name, partitions).id;
                    CreatableTopicResult::default()
                        .with_name(topic.name.clone())
                        .with_topic_id(id)
                        .with_num_partitions(topic.num_partitions)
                        .with_replication_factor(1)
                });
                Response::CreateTopics(
                    CreateTopicsResponse::default().with_topics(topics.collect()),
                )
            }
            Request::DeleteTopics(request) => {
                let responses = request.topic_names.iter().map(|name| {
                    self.records.remove(name.as_str());
                    DeletableTopicResult::default().with_name(Some(name.clone()))
                });
                Response::DeleteTopics(
                    DeleteTopicsResponse::default().with_responses(responses.collect()),
                )
            }
            Request::InitProducerId(_) => {
                self.producers += 1;
                let response =
                    InitProducerIdResponse::default().with_producer_id(ProducerId(self.producers));
                Response::InitProducerId(response.with_producer_epoch(0))
            }
            _ => bail!("the sink does not support {}", header.api.name()),
        };

        put(outbox, &encode_response(&header, response)?.pieces);
        Ok(produces)
    }

    /// Returns a topic, creating it with `partitions` partitions if it does not exist.
    fn topic(&mut self, name: &str, partitions: usize) -> &mut Topic {
        // Derive the id from the name, so that no randomness is needed.
        let made = || {
            let mut id = [7_u8; 16];
            for (at, byte) in name.bytes().enumerate() {
                id[at % 16] = id[at % 16].rotate_left(3) ^ byte;
            }
            Topic {
                id: Uuid::from_bytes(id),
                next_offsets: vec![0; partitions.max(1)],
            }
        };
        self.records.entry(name.to_owned()).or_insert_with(made)
    }

    /// Assigns offsets to the records of a request, without storing them.
    fn produce(&mut self, request: &ProduceRequest) -> anyhow::Result<ProduceResponse> {
        let mut response = ProduceResponse::default();
        for topic in &request.topics {
            let name = topic
                .topic
                .name()
                .context("the sink does not support topic ids in Produce")?;
            let known = self.topic(name, PARTITIONS);
            let mut partitions = Vec::with_capacity(topic.partitions.len());
            for partition in &topic.partitions {
                let next = usize::try_from(partition.index)
                    .ok()
                    .and_then(|index| known.next_offsets.get_mut(index));
                let next = next.context("unknown partition")?;

                let records = partition.records.as_deref().unwrap_or_default();
                partitions.push(ProducePartitionResponse {
                    base_offset: *next,
                    log_start_offset: 0,
                    ..ProducePartitionResponse::with_error(partition.index, 0)
                });

                // A producer's batch has the base offset 0, so its next offset is its record count.
                *next += frames::next_offset(records).unwrap_or(0);
            }
            response.topics.push(ProduceTopicResponse {
                topic: topic.topic.clone(),
                partitions,
            });
        }
        Ok(response)
    }

    fn metadata(&mut self, request: &MetadataRequest) -> MetadataResponse {
        let names: Vec<String> = match &request.topics {
            None => self.records.keys().cloned().collect(),
            Some(topics) => topics
                .iter()
                .filter_map(|topic| Some(topic.name.as_ref()?.to_string()))
                .collect(),
        };

        let topics = names.into_iter().map(|name| {
            let topic = self.topic(&name, PARTITIONS);
            let partitions = (0..topic.next_offsets.len()).map(|index| {
                MetadataResponsePartition::default()
                    .with_partition_index(i32::try_from(index).unwrap_or(i32::MAX))
                    .with_leader_id(NODE)
                    .with_leader_epoch(0)
                    .with_replica_nodes(vec![NODE])
                    .with_isr_nodes(vec![NODE])
            });
            MetadataResponseTopic::default()
                .with_topic_id(topic.id)
                .with_partitions(partitions.collect())
                .with_name(Some(TopicName(StrBytes::from_string(name))))
        });
        let topics = topics.collect();

        let broker = MetadataResponseBroker::default()
            .with_node_id(NODE)
            .with_host(StrBytes::from_string(self.addr.ip().to_string()))
            .with_port(i32::from(self.addr.port()));
        let response = MetadataResponse::default()
            .with_brokers(vec![broker])
            .with_topics(topics);
        response
            .with_controller_id(NODE)
            .with_cluster_id(Some(StrBytes::from_static_str("discard")))
    }
}

fn versions() -> tailwater_wire::messages::ApiVersionsResponse {
    let mut response = api_versions::response();
    response
        .api_keys
        .retain(|row| SUPPORTED_APIS.iter().any(|api| api.key() == row.api_key));
    for row in &mut response.api_keys {
        if row.api_key == ApiKey::Produce.key() {
            row.max_version = PRODUCE_VERSION_MAX;
        }
    }
    response
}

fn log_timestamps(request: &ProduceRequest, log: &mut Vec<HandledRecord>) -> anyhow::Result<()> {
    let handled_ns = clock::now_ns();
    for partition in request.topics.iter().flat_map(|topic| &topic.partitions) {
        let records = partition.records.as_deref().unwrap_or_default();
        frames::read_stamps(
            records,
            &mut tailwater_record::Workspace::new(),
            |stamp_ns| {
                log.push(HandledRecord {
                    stamp_ns,
                    handled_ns,
                })
            },
        )?;
    }
    Ok(())
}

fn put(outbox: &mut Vec<u8>, pieces: &[Bytes]) {
    for piece in pieces {
        outbox.extend_from_slice(piece);
    }
}

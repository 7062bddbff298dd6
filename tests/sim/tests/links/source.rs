//! A mock source cluster on the simulated network: two brokers and one topic. It handles only
//! consumer requests and panics on any other.

use std::cell::RefCell;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tailwater_client::kafka_protocol::messages::api_versions_response::ApiVersion;
use tailwater_client::kafka_protocol::messages::describe_configs_response::{
    DescribeConfigsResourceResult, DescribeConfigsResult,
};
use tailwater_client::kafka_protocol::messages::fetch_request::FetchPartition;
use tailwater_client::kafka_protocol::messages::fetch_response::{
    FetchableTopicResponse, PartitionData,
};
use tailwater_client::kafka_protocol::messages::list_offsets_response::{
    ListOffsetsPartitionResponse, ListOffsetsTopicResponse,
};
use tailwater_client::kafka_protocol::messages::metadata_response::{
    MetadataResponseBroker, MetadataResponsePartition, MetadataResponseTopic,
};
use tailwater_client::kafka_protocol::messages::offset_for_leader_epoch_response::{
    EpochEndOffset, OffsetForLeaderTopicResult,
};
use tailwater_client::kafka_protocol::messages::*;
use tailwater_client::kafka_protocol::protocol::{Decodable, Encodable};
use tailwater_metadata::error_code as code;
use tailwater_shards::{Listener, Stream, sleep, spawn};
use uuid::Uuid;

use crate::model::{Partition, below};

pub const TOPIC: &str = "orders";
pub const FIRST_PORT: u16 = 7000;

#[derive(Default)]
pub struct Source {
    pub cluster: &'static str,
    pub topic_id: Uuid,
    /// The topic's partitions; empty if the topic is deleted.
    pub partitions: Vec<Partition>,
    /// Whether fetch responses lack the diverging epoch, as before Kafka 2.8.
    pub is_old: bool,
    pub is_down: bool,
    /// Whether requests for the topic fail authorization.
    pub denies: bool,
    /// Whether the first broker simulates stale metadata by omitting the topic.
    pub is_stale: bool,
    /// The number of upcoming non-empty fetch responses in which to flip a bit.
    pub damages: u32,
    /// Whether the mirror is diskless. It then fetches ahead of its journal, and after a takeover
    /// fetches the uncommitted records again.
    pub has_diskless_mirror: bool,
    pub throttle_ms: i32,
    pub fetches: u64,
    pub connections: u64,
    /// The number of groups. Each has committed offset 2 of partition 0 at the second broker, but
    /// the first one lists them.
    pub groups: usize,
}

pub type Shared = Rc<RefCell<Source>>;

pub async fn listen(source: Shared, node: i32) {
    let listener =
        Listener::bind(SocketAddr::from(([127, 0, 0, 1], FIRST_PORT + node as u16))).unwrap();
    loop {
        if let Ok(stream) = listener
            .accept()
            .await
            .and_then(|accepted| accepted.into_stream())
        {
            source.borrow_mut().connections += 1;
            spawn("source", serve(Rc::clone(&source), node, stream)).detach();
        }
    }
}

async fn read(stream: &Stream, count: usize) -> Option<Bytes> {
    let mut bytes = vec![0; count];
    let mut have = 0;
    while have < count {
        have += stream
            .read(&mut bytes[have..])
            .await
            .ok()
            .filter(|count| *count > 0)?;
    }
    Some(bytes.into())
}

async fn serve(source: Shared, node: i32, stream: Stream) -> Option<()> {
    while !source.borrow().is_down {
        let length = u32::from_be_bytes(*read(&stream, 4).await?.first_chunk()?);
        let mut frame = read(&stream, length as usize).await?;
        let api = ApiKey::try_from(i16::from(frame[1])).unwrap();
        let version = i16::from(frame[3]);
        let header =
            RequestHeader::decode(&mut frame, api.request_header_version(version)).unwrap();
        let mut out = BytesMut::new();
        ResponseHeader::default()
            .with_correlation_id(header.correlation_id)
            .encode(&mut out, api.response_header_version(version))
            .unwrap();
        let encoded = match api {
            ApiKey::ApiVersions => source.borrow().versions().encode(&mut out, version),
            ApiKey::Metadata => source
                .borrow()
                .metadata(node, &body(frame, version))
                .encode(&mut out, version),
            ApiKey::DescribeConfigs => configs().encode(&mut out, version),
            ApiKey::ListOffsets => source
                .borrow()
                .list_offsets(node, &body(frame, version))
                .encode(&mut out, version),
            ApiKey::OffsetForLeaderEpoch => source
                .borrow()
                .epoch_end(node, &body(frame, version))
                .encode(&mut out, version),
            ApiKey::Fetch => fetch(&source, node, &body(frame, version))
                .await
                .encode(&mut out, version),
            ApiKey::ListGroups => source.borrow().list_groups(node).encode(&mut out, version),
            ApiKey::FindCoordinator => FindCoordinatorResponse::default()
                .with_node_id(1.into())
                .encode(&mut out, version),
            ApiKey::OffsetFetch => committed_offset(node).encode(&mut out, version),
            other => panic!("unexpected request from the link: {other:?}"),
        };
        encoded.unwrap();
        let length = Bytes::copy_from_slice(&(out.len() as u32).to_be_bytes());
        stream
            .write_vectored_all(&[length, out.freeze()])
            .await
            .ok()?;
    }
    None
}

fn body<T: Decodable>(mut frame: Bytes, version: i16) -> T {
    T::decode(&mut frame, version).unwrap()
}

fn name() -> TopicName {
    TopicName(TOPIC.into())
}

/// Returns a short `segment.ms`, so that truncations cross segment boundaries.
fn configs() -> DescribeConfigsResponse {
    let config = DescribeConfigsResourceResult::default()
        .with_name("segment.ms".into())
        .with_value(Some("300".into()))
        .with_config_source(1);
    let result = DescribeConfigsResult::default()
        .with_resource_name(TOPIC.into())
        .with_configs(vec![config]);
    DescribeConfigsResponse::default().with_results(vec![result])
}

fn committed_offset(node: i32) -> OffsetFetchResponse {
    if node == 0 {
        return OffsetFetchResponse::default().with_error_code(code::NOT_COORDINATOR);
    }
    let partition =
        offset_fetch_response::OffsetFetchResponsePartition::default().with_committed_offset(2);
    let topic = offset_fetch_response::OffsetFetchResponseTopic::default()
        .with_name(name())
        .with_partitions(vec![partition]);
    OffsetFetchResponse::default().with_topics(vec![topic])
}

async fn fetch(source: &Shared, node: i32, request: &FetchRequest) -> FetchResponse {
    assert_eq!(
        request.replica_id.0, -1,
        "the mirror must fetch as a consumer"
    );
    source.borrow_mut().fetches += 1;
    let topics = request.topics.iter().map(|topic| {
        let answer = |wanted| {
            let found = source.borrow_mut().records(
                node,
                topic.topic_id,
                wanted,
                request.max_wait_ms > 1000,
            );
            found
                .unwrap_or_else(|error| PartitionData::default().with_error_code(error))
                .with_partition_index(wanted.partition)
        };
        FetchableTopicResponse::default()
            .with_topic(topic.topic.clone())
            .with_topic_id(topic.topic_id)
            .with_partitions(topic.partitions.iter().map(answer).collect())
    });
    let response = FetchResponse::default().with_responses(topics.collect());
    // Delay the response, so that the source cluster's state can change while the response is in
    // flight.
    sleep(Duration::from_millis(
        below(if below(20) == 0 { 600 } else { 60 }) as u64,
    ))
    .await;
    response.with_throttle_time_ms(source.borrow().throttle_ms)
}

impl Source {
    fn versions(&self) -> ApiVersionsResponse {
        let fetch = if self.is_old { 11 } else { 13 };
        let apis = [
            (ApiKey::Fetch, fetch),
            (ApiKey::Metadata, 12),
            (ApiKey::DescribeConfigs, 4),
            (ApiKey::ListOffsets, 5),
            (ApiKey::OffsetForLeaderEpoch, 3),
            (ApiKey::ListGroups, 3),
            (ApiKey::FindCoordinator, 3),
            (ApiKey::OffsetFetch, 5),
        ];
        let row = |(api, version)| {
            ApiVersion::default()
                .with_api_key(api as i16)
                .with_max_version(version)
        };
        ApiVersionsResponse::default().with_api_keys(apis.map(row).into())
    }

    fn metadata(&self, node: i32, request: &MetadataRequest) -> MetadataResponse {
        assert!(
            !request.allow_auto_topic_creation,
            "the mirror must not auto-create topics at the source"
        );
        let broker = |id: i32| {
            MetadataResponseBroker::default()
                .with_node_id(id.into())
                .with_host("127.0.0.1".into())
                .with_port(i32::from(FIRST_PORT) + id)
        };
        let partition = |(index, of): (i32, &Partition)| {
            MetadataResponsePartition::default()
                .with_partition_index(index)
                .with_leader_id(of.leader.into())
                .with_leader_epoch(of.epoch())
        };
        let topic = MetadataResponseTopic::default().with_name(Some(name()));
        let topic = if self.denies {
            topic.with_error_code(code::TOPIC_AUTHORIZATION_FAILED)
        } else if self.partitions.is_empty() || (self.is_stale && node == 0) {
            topic.with_error_code(code::UNKNOWN_TOPIC_OR_PARTITION)
        } else {
            topic
                .with_topic_id(self.topic_id)
                .with_partitions((0..).zip(&self.partitions).map(partition).collect())
        };
        let is_reported = topic.error_code == code::NONE || request.topics.is_some();
        MetadataResponse::default()
            .with_cluster_id(Some(self.cluster.into()))
            .with_brokers(vec![broker(0), broker(1)])
            .with_topics(Vec::from_iter(is_reported.then_some(topic)))
    }

    fn led(&self, node: i32, index: i32, epoch: i32) -> Result<&Partition, i16> {
        match self.partitions.get(index as usize) {
            _ if self.denies => Err(code::TOPIC_AUTHORIZATION_FAILED),
            None => Err(code::UNKNOWN_TOPIC_OR_PARTITION),
            Some(of) if (0..of.epoch()).contains(&epoch) => Err(code::FENCED_LEADER_EPOCH),
            Some(of) if epoch > of.epoch() => Err(code::UNKNOWN_LEADER_EPOCH),
            Some(of) if of.leader != node => Err(code::NOT_LEADER_OR_FOLLOWER),
            Some(of) => Ok(of),
        }
    }

    fn list_groups(&self, node: i32) -> ListGroupsResponse {
        let group = |number: usize| {
            let id = GroupId(number.to_string().into());
            list_groups_response::ListedGroup::default().with_group_id(id)
        };
        let count = if node == 0 { self.groups } else { 0 };
        ListGroupsResponse::default().with_groups((0..count).map(group).collect())
    }

    fn list_offsets(&self, node: i32, request: &ListOffsetsRequest) -> ListOffsetsResponse {
        let answer = |wanted: &list_offsets_request::ListOffsetsPartition| {
            let index = wanted.partition_index;
            let answer = ListOffsetsPartitionResponse::default().with_partition_index(index);
            match self.led(node, index, wanted.current_leader_epoch) {
                Ok(of) if wanted.timestamp == -2 => answer.with_offset(of.start),
                Ok(of) => answer.with_offset(of.end),
                Err(error) => answer.with_error_code(error),
            }
        };
        let wanted = request.topics.iter().flat_map(|topic| &topic.partitions);
        let topic = ListOffsetsTopicResponse::default()
            .with_name(name())
            .with_partitions(wanted.map(answer).collect());
        ListOffsetsResponse::default().with_topics(vec![topic])
    }

    fn epoch_end(
        &self,
        node: i32,
        request: &OffsetForLeaderEpochRequest,
    ) -> OffsetForLeaderEpochResponse {
        let answer = |wanted: &offset_for_leader_epoch_request::OffsetForLeaderPartition| {
            let answer = EpochEndOffset::default().with_partition(wanted.partition);
            match self
                .led(node, wanted.partition, wanted.current_leader_epoch)
                .map(|of| of.epoch_end(wanted.leader_epoch))
            {
                Ok((epoch, end)) => answer.with_leader_epoch(epoch).with_end_offset(end),
                Err(error) => answer.with_error_code(error),
            }
        };
        let wanted = request.topics.iter().flat_map(|topic| &topic.partitions);
        let topic = OffsetForLeaderTopicResult::default()
            .with_topic(name())
            .with_partitions(wanted.map(answer).collect());
        OffsetForLeaderEpochResponse::default().with_topics(vec![topic])
    }

    fn records(
        &mut self,
        node: i32,
        topic_id: Uuid,
        wanted: &FetchPartition,
        is_last_batch_check: bool,
    ) -> Result<PartitionData, i16> {
        if !self.is_old && topic_id != self.topic_id {
            return Err(code::UNKNOWN_TOPIC_ID);
        }
        self.led(node, wanted.partition, wanted.current_leader_epoch)?;
        let of = &mut self.partitions[wanted.partition as usize];
        let offset = wanted.fetch_offset;
        let mut answer = PartitionData::default()
            .with_high_watermark(of.end)
            .with_log_start_offset(of.start)
            .with_last_stable_offset(of.last_stable_offset());
        if wanted.last_fetched_epoch >= 0 && offset >= of.start {
            let (epoch, end) = of.epoch_end(wanted.last_fetched_epoch);
            if epoch < wanted.last_fetched_epoch || end < offset {
                answer.diverging_epoch.epoch = epoch;
                answer.diverging_epoch.end_offset = end;
                return Ok(answer);
            }
        }
        if !(of.start..=of.end).contains(&offset) {
            return Err(code::OFFSET_OUT_OF_RANGE);
        }
        // Refetching from the log start offset is allowed: the destination does so after compaction
        // has passed its fetch position.
        assert!(
            offset + i64::from(is_last_batch_check) >= of.asked
                || offset == of.start
                || self.has_diskless_mirror,
            "the mirror had fetched from offset {} but went back to {offset}",
            of.asked
        );
        if !is_last_batch_check {
            of.asked = offset;
        }
        let batches: Vec<&[u8]> = of
            .from(offset)
            .iter()
            .take(1 + below(20))
            .map(|(_, bytes)| &bytes[..])
            .collect();
        let mut records = batches.concat();
        let first = batches.first().map_or(0, |first| first.len());
        records.truncate(
            (records.len() - below(2) * records.len() / 4)
                .min(wanted.partition_max_bytes as usize)
                .max(first),
        );
        if first > 0 && self.damages > 0 {
            self.damages -= 1;
            // Corrupt the base offset, the length, the leader epoch or a byte covered by the
            // checksum.
            records[[3, 11, 13, first - 1][below(4)]] ^= 4;
        }
        Ok(answer.with_records(Some(records.into())))
    }
}

//! Requests to one chosen broker, without the retries and routing of a client library.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Context, ensure};
use bytes::Bytes;
use kafka_protocol::ResponseError;
use kafka_protocol::messages::create_topics_request::{
    CreatableReplicaAssignment, CreatableTopic, CreatableTopicConfig,
};
use kafka_protocol::messages::elect_leaders_request::TopicPartitions;
use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::metadata_response::MetadataResponsePartition;
use kafka_protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
use kafka_protocol::messages::{
    BrokerId, CreateTopicsRequest, DeleteTopicsRequest, DescribeQuorumRequest, ElectLeadersRequest,
    MetadataRequest, ProduceRequest, ResponseHeader, describe_quorum_request,
};
use kafka_protocol::protocol::{Decodable, HeaderVersion, Request, StrBytes};
use tailwater_client::{code_name, frame_of, topic_name};

use crate::frames::PRODUCE;

/// The time for which a broker may hold a request. It is the Java client's default.
const REQUEST_TIMEOUT_MS: i32 = 30_000;
/// A socket timeout that outlasts [`REQUEST_TIMEOUT_MS`].
pub(super) const LONG_TIMEOUT: Duration = Duration::from_secs(35);
const RESPONSE_BYTES_MAX: usize = 64 << 20;
const METADATA_VERSION: i16 = 9;

/// A blocking connection that is opened on first use, and again after an error.
pub(super) struct BrokerClient {
    addr: SocketAddr,
    timeout: Duration,
    stream: Option<TcpStream>,
}

impl BrokerClient {
    /// Creates a client whose reads and writes each fail after `timeout`.
    pub(super) fn new(addr: SocketAddr, timeout: Duration) -> Self {
        Self {
            addr,
            timeout,
            stream: None,
        }
    }

    fn connect(&self) -> anyhow::Result<TcpStream> {
        let stream = TcpStream::connect_timeout(&self.addr, self.timeout)
            .with_context(|| format!("cannot connect to {}", self.addr))?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(self.timeout))?;
        stream.set_write_timeout(Some(self.timeout))?;
        Ok(stream)
    }

    fn call<Q: Request>(&mut self, version: i16, request: &Q) -> anyhow::Result<Q::Response> {
        let mut stream = self.stream.take().map_or_else(|| self.connect(), Ok)?;
        let client_id = StrBytes::from_static_str("tailwater-perf");
        stream
            .write_all(&frame_of(version, 0, &client_id, request).map_err(anyhow::Error::msg)?)?;
        let mut length = [0; 4];
        stream
            .read_exact(&mut length)
            .with_context(|| format!("no response to API {} from {}", Q::KEY, self.addr))?;
        let length = u32::from_be_bytes(length) as usize;
        ensure!(length <= RESPONSE_BYTES_MAX, "response of {length} bytes");
        let mut frame = vec![0; length];
        stream.read_exact(&mut frame)?;
        let mut frame = Bytes::from(frame);
        ResponseHeader::decode(&mut frame, Q::Response::header_version(version))?;
        let response = Q::Response::decode(&mut frame, version)?;
        self.stream = Some(stream);
        Ok(response)
    }

    /// Returns the number of unfenced brokers.
    pub(super) fn live_brokers(&mut self) -> anyhow::Result<usize> {
        let request = MetadataRequest::default().with_topics(Some(Vec::new()));
        Ok(self.call(METADATA_VERSION, &request)?.brokers.len())
    }

    /// Returns the partitions of a topic, of which there is at least one.
    pub(super) fn partitions(
        &mut self,
        topic: &str,
    ) -> anyhow::Result<Vec<MetadataResponsePartition>> {
        let wanted = MetadataRequestTopic::default().with_name(Some(topic_name(topic)));
        let request = MetadataRequest::default()
            .with_topics(Some(vec![wanted]))
            .with_allow_auto_topic_creation(false);
        let found = self.call(METADATA_VERSION, &request)?.topics.pop();
        let partitions = found.map(|topic| topic.partitions).unwrap_or_default();
        ensure!(!partitions.is_empty(), "topic {topic} is unknown");
        Ok(partitions)
    }

    /// Returns the ID of the active controller. Metadata responses name an arbitrary broker instead.
    pub(super) fn controller(&mut self) -> anyhow::Result<i32> {
        let topic = describe_quorum_request::TopicData::default()
            .with_topic_name(topic_name("__cluster_metadata"))
            .with_partitions(vec![describe_quorum_request::PartitionData::default()]);
        let response = self.call(
            0,
            &DescribeQuorumRequest::default().with_topics(vec![topic]),
        )?;
        check(response.error_code, "DescribeQuorum")?;
        let mut partitions = response.topics.iter().flat_map(|topic| &topic.partitions);
        let quorum = partitions.next().context("empty DescribeQuorum response")?;
        check(quorum.error_code, "DescribeQuorum")?;
        ensure!(quorum.leader_id.0 >= 0, "there is no controller");
        Ok(quorum.leader_id.0)
    }

    /// Creates a topic with the given replicas for each partition, unless it exists.
    pub(super) fn create_topic(
        &mut self,
        topic: &str,
        replicas: &[[i32; 3]],
        configs: &[(&'static str, &'static str)],
    ) -> anyhow::Result<()> {
        let assignments = replicas.iter().zip(0..).map(|(ids, index)| {
            CreatableReplicaAssignment::default()
                .with_partition_index(index)
                .with_broker_ids(ids.map(BrokerId).to_vec())
        });
        let configs = configs.iter().map(|(name, value)| {
            CreatableTopicConfig::default()
                .with_name(StrBytes::from_static_str(name))
                .with_value(Some(StrBytes::from_static_str(value)))
        });
        let topic = CreatableTopic::default()
            .with_name(topic_name(topic))
            .with_num_partitions(-1)
            .with_replication_factor(-1)
            .with_assignments(assignments.collect())
            .with_configs(configs.collect());
        let request = CreateTopicsRequest::default()
            .with_topics(vec![topic])
            .with_timeout_ms(REQUEST_TIMEOUT_MS);
        let results = self.call(5, &request)?.topics;
        let codes = results.iter().map(|result| result.error_code);
        codes
            .filter(|code| *code != ResponseError::TopicAlreadyExists.code())
            .try_for_each(|code| check(code, "CreateTopics"))
    }

    pub(super) fn delete_topic(&mut self, topic: &str) -> anyhow::Result<()> {
        let request = DeleteTopicsRequest::default()
            .with_topic_names(vec![topic_name(topic)])
            .with_timeout_ms(REQUEST_TIMEOUT_MS);
        let results = self.call(4, &request)?.responses;
        results
            .iter()
            .try_for_each(|result| check(result.error_code, "DeleteTopics"))
    }

    /// Requests preferred leader elections. The outcome for each partition shows in later metadata.
    pub(super) fn elect_preferred(
        &mut self,
        topic: &str,
        partitions: Vec<i32>,
    ) -> anyhow::Result<()> {
        let topic = TopicPartitions::default()
            .with_topic(topic_name(topic))
            .with_partitions(partitions);
        let request = ElectLeadersRequest::default()
            .with_topic_partitions(Some(vec![topic]))
            .with_timeout_ms(REQUEST_TIMEOUT_MS);
        check(self.call(2, &request)?.error_code, "ElectLeaders")
    }

    /// Sends `batch` to each of `partitions` with acks=all, and returns each partition's error code.
    pub(super) fn produce(
        &mut self,
        topic: &str,
        partitions: &[i32],
        batch: &Bytes,
    ) -> anyhow::Result<Vec<(i32, i16)>> {
        let partitions = partitions.iter().map(|index| {
            PartitionProduceData::default()
                .with_index(*index)
                .with_records(Some(batch.clone()))
        });
        let topic = TopicProduceData::default()
            .with_name(topic_name(topic))
            .with_partition_data(partitions.collect());
        let request = ProduceRequest::default()
            .with_acks(-1)
            .with_timeout_ms(REQUEST_TIMEOUT_MS)
            .with_topic_data(vec![topic]);
        let topics = self.call(PRODUCE.1, &request)?.responses;
        let results = topics.iter().flat_map(|topic| &topic.partition_responses);
        Ok(results
            .map(|result| (result.index, result.error_code))
            .collect())
    }
}

fn check(code: i16, api: &str) -> anyhow::Result<()> {
    ensure!(code == 0, "{api} failed with {}", code_name(code));
    Ok(())
}

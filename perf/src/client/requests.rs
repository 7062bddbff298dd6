//! Blocking Kafka requests to one chosen broker, without the retries and routing of a client
//! library. The benchmarks use [`BrokerClient`] to prepare and inspect a cluster, and to time
//! single requests.

use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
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
    BrokerId, CreateTopicsRequest, DescribeQuorumRequest, ElectLeadersRequest,
    FindCoordinatorRequest, MetadataRequest, ProduceRequest, ResponseHeader,
    describe_quorum_request,
};
use kafka_protocol::protocol::{Decodable, HeaderVersion, Request, StrBytes};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tailwater_client::{code_name, frame_of, topic_name};

use crate::load::Connection;
use crate::load::frames::PRODUCE;

/// The time for which a broker may hold a request. It is the Java client's default.
const REQUEST_TIMEOUT_MS: i32 = 30_000;
const METADATA_VERSION: i16 = 9;

/// A blocking connection that is opened on first use, and again after an error.
pub(crate) struct BrokerClient {
    addr: SocketAddr,
    /// The limit for sending or receiving one frame.
    pub(crate) timeout: Duration,
    /// Whether to busy-poll instead of sleeping.
    pub(super) spins: bool,
    connection: Option<Connection>,
}

/// The result of a Produce request for one partition.
pub(crate) struct PartitionResult {
    pub(crate) index: i32,
    /// Kafka's error code, or 0.
    pub(crate) error_code: i16,
}

impl BrokerClient {
    /// Creates a client whose timeout outlasts [`REQUEST_TIMEOUT_MS`].
    pub(crate) fn new(addr: SocketAddr) -> Self {
        Self {
            addr,
            timeout: Duration::from_secs(35),
            spins: false,
            connection: None,
        }
    }

    /// Takes the connection, or opens one. Callers put it back only on success, so an error closes
    /// it.
    fn take_connection(&mut self) -> Result<Connection> {
        self.connection
            .take()
            .map_or_else(|| Connection::open(self.addr), Ok)
    }

    /// Returns the socket, for a poller.
    pub(crate) fn socket(&mut self) -> Result<&TcpStream> {
        let connection = self.take_connection()?;
        Ok(&self.connection.insert(connection).stream)
    }

    /// Waits for `event` unless the client spins. Fails once the timeout has passed since `began`.
    fn wait(&self, connection: &Connection, event: PollFlags, began: Instant) -> Result<()> {
        let left = self.timeout.checked_sub(began.elapsed());
        let left = left.with_context(|| format!("timed out waiting for {}", self.addr))?;
        if !self.spins {
            let mut sockets = [PollFd::new(&connection.stream, event)];
            poll(&mut sockets, Some(&Timespec::try_from(left)?))?;
        }
        Ok(())
    }

    /// Sends an encoded request, including its length prefix.
    pub(crate) fn send_frame(&mut self, mut frame: &[u8]) -> Result<()> {
        let mut connection = self.take_connection()?;
        let began = Instant::now();
        while !frame.is_empty() {
            match connection.write(frame)? {
                0 => self.wait(&connection, PollFlags::OUT, began)?,
                written => frame = &frame[written..],
            }
        }
        self.connection = Some(connection);
        Ok(())
    }

    /// Waits for the next response and returns it, starting with the correlation ID.
    pub(crate) fn receive_frame(&mut self) -> Result<Bytes> {
        let mut connection = self.take_connection()?;
        let began = Instant::now();
        loop {
            if let Some(frame) = connection.take().map(Bytes::copy_from_slice) {
                self.connection = Some(connection);
                return Ok(frame);
            }
            if !connection.fill()? {
                self.wait(&connection, PollFlags::IN, began)?;
            }
        }
    }

    pub(crate) fn send<Q: Request>(&mut self, version: i16, request: &Q) -> Result<()> {
        let client_id = StrBytes::from_static_str(super::CLIENT_ID);
        self.send_frame(&frame_of(version, 0, &client_id, request)?)
    }

    /// Waits for the response to a request of type `Q`.
    pub(crate) fn receive<Q: Request>(&mut self, version: i16) -> Result<Q::Response> {
        let mut frame = self.receive_frame()?;
        ResponseHeader::decode(&mut frame, Q::Response::header_version(version))?;
        Q::Response::decode(&mut frame, version)
    }

    pub(crate) fn call<Q: Request>(&mut self, version: i16, request: &Q) -> Result<Q::Response> {
        self.send(version, request)?;
        self.receive::<Q>(version)
    }

    /// Waits for the coordinator of a group (`key_type` 0) or a transactional ID (1). The first
    /// such request makes the broker create the coordinators' topic.
    pub(crate) fn wait_for_coordinator(&mut self, key: &str, key_type: i8) -> Result<()> {
        let request = FindCoordinatorRequest::default()
            .with_key(text(key))
            .with_key_type(key_type);
        crate::clock::retry(|| check(self.call(1, &request)?.error_code, "FindCoordinator"))
    }

    /// Returns the number of unfenced brokers.
    pub(crate) fn live_brokers(&mut self) -> Result<usize> {
        let request = MetadataRequest::default().with_topics(Some(Vec::new()));
        Ok(self.call(METADATA_VERSION, &request)?.brokers.len())
    }

    /// Returns the partitions of a topic, of which there is at least one.
    pub(crate) fn partitions(&mut self, topic: &str) -> Result<Vec<MetadataResponsePartition>> {
        let wanted = MetadataRequestTopic::default().with_name(Some(topic_name(topic)));
        let request = MetadataRequest::default()
            .with_topics(Some(vec![wanted]))
            .with_allow_auto_topic_creation(false);
        let found = self.call(METADATA_VERSION, &request)?.topics.pop();
        let partitions = found.map(|topic| topic.partitions).unwrap_or_default();
        ensure!(!partitions.is_empty(), "topic {topic} is unknown");
        Ok(partitions)
    }

    /// Returns the ID of the active controller. Metadata responses name an arbitrary broker
    /// instead.
    pub(crate) fn controller(&mut self) -> Result<i32> {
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
    pub(crate) fn create_topic(
        &mut self,
        topic: &str,
        replicas: &[[i32; 3]],
        configs: &[(&str, &str)],
    ) -> Result<()> {
        let assignments = replicas.iter().zip(0..).map(|(ids, index)| {
            CreatableReplicaAssignment::default()
                .with_partition_index(index)
                .with_broker_ids(ids.map(BrokerId).to_vec())
        });
        let configs = configs.iter().map(|(name, value)| {
            CreatableTopicConfig::default()
                .with_name(text(name))
                .with_value(Some(text(value)))
        });

        // The partition count and the replication factor must be -1 when assignments are given.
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

    /// Requests preferred leader elections. The outcome for each partition shows in later metadata.
    pub(crate) fn elect_preferred(&mut self, topic: &str, partitions: Vec<i32>) -> Result<()> {
        let topic = TopicPartitions::default()
            .with_topic(topic_name(topic))
            .with_partitions(partitions);
        let request = ElectLeadersRequest::default()
            .with_topic_partitions(Some(vec![topic]))
            .with_timeout_ms(REQUEST_TIMEOUT_MS);
        check(self.call(2, &request)?.error_code, "ElectLeaders")
    }

    /// Sends `batch` to each of `partitions` with acks=all, and returns each partition's error
    /// code.
    pub(crate) fn produce(
        &mut self,
        topic: &str,
        partitions: &[i32],
        batch: &Bytes,
    ) -> Result<Vec<PartitionResult>> {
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

        let topics = self.call(PRODUCE.version, &request)?.responses;
        let results = topics.iter().flat_map(|topic| &topic.partition_responses);
        Ok(results
            .map(|result| PartitionResult {
                index: result.index,
                error_code: result.error_code,
            })
            .collect())
    }
}

/// Copies a string into one of the protocol's string types.
pub(crate) fn text<T: From<StrBytes>>(value: &str) -> T {
    StrBytes::from_string(value.to_owned()).into()
}

/// Fails unless the error code of a response is 0.
pub(crate) fn check(code: i16, api: &str) -> Result<()> {
    ensure!(code == 0, "{api} failed with {}", code_name(code));
    Ok(())
}

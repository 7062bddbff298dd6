//! A minimal Kafka client for tests: any request, at any version, to any node. It never retries by
//! itself.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use tailwater_client::frame_of;
use tailwater_client::kafka_protocol::ResponseError;
use tailwater_client::kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use tailwater_client::kafka_protocol::messages::{
    FindCoordinatorRequest, MetadataRequest, ResponseHeader,
};
use tailwater_client::kafka_protocol::protocol::{Decodable, HeaderVersion, Request, StrBytes};
use tailwater_shards::{Stream, now, sleep, timeout};

/// The pause before a retry.
pub(super) const RETRY_BACKOFF: Duration = Duration::from_millis(10);

/// The client address of each node.
pub(super) type Addresses = Rc<RefCell<BTreeMap<i32, SocketAddr>>>;

/// The reason why a request failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestError {
    /// The connection failed or the response did not arrive in time. The request may have taken
    /// effect.
    Network(std::io::ErrorKind),
    /// The response has an error code.
    Code(ResponseError),
}

impl RequestError {
    /// Converts an error code to a result.
    ///
    /// # Errors
    /// The code is not zero.
    pub fn check(code: i16) -> Result<(), Self> {
        ResponseError::try_from_code(code).map_or(Ok(()), |error| Err(Self::Code(error)))
    }
}

impl From<std::io::Error> for RequestError {
    fn from(error: std::io::Error) -> Self {
        Self::Network(error.kind())
    }
}

/// A partition's leader according to a Metadata response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Leader {
    /// The node ID.
    pub node: i32,
    /// The leader epoch, or -1 for a request that is not to be fenced.
    pub epoch: i32,
}

/// The key by which a coordinator is found.
#[derive(Clone, Copy, Debug)]
pub enum CoordinatorKey<'a> {
    /// A group ID.
    Group(&'a str),
    /// A transactional ID.
    Transaction(&'a str),
}

/// Converts text to one of the protocol's string types, such as `TopicName` or `GroupId`.
pub fn text<T: From<StrBytes>>(text: &str) -> T {
    StrBytes::from_string(text.to_owned()).into()
}

/// A client with one connection to each node that it has used. Its methods must be called in a
/// client task.
pub struct KafkaClient {
    /// The time after which a request fails and its connection is closed. The default is 5 s.
    pub timeout: Duration,
    addresses: Addresses,
    connections: BTreeMap<i32, Stream>,
    correlation_id: i32,
    /// Counts the calls of `any_node`.
    turn: usize,
}

async fn read_exact(stream: &Stream, mut buf: &mut [u8]) -> std::io::Result<()> {
    while !buf.is_empty() {
        match stream.read(buf).await? {
            0 => return Err(std::io::ErrorKind::UnexpectedEof.into()),
            read => buf = &mut buf[read..],
        }
    }
    Ok(())
}

impl KafkaClient {
    pub(super) fn new(addresses: Addresses) -> Self {
        Self {
            timeout: Duration::from_secs(5),
            addresses,
            connections: BTreeMap::new(),
            correlation_id: 0,
            turn: 0,
        }
    }

    /// Returns each node in turn, whether or not it is running.
    pub fn any_node(&mut self) -> i32 {
        let addresses = self.addresses.borrow();
        self.turn += 1;
        *addresses
            .keys()
            .nth(self.turn % addresses.len())
            .expect("there is a node")
    }

    /// Sends a request to a node and returns the response, whatever error codes it has.
    ///
    /// # Errors
    /// [`RequestError::Network`].
    ///
    /// # Panics
    /// If the request has a field that `version` does not, or the response is malformed.
    pub async fn call<Q: Request>(
        &mut self,
        node: i32,
        version: i16,
        request: &Q,
    ) -> Result<Q::Response, RequestError> {
        self.correlation_id += 1;
        let frame = frame_of(version, self.correlation_id, &text("simulation"), request);
        let mut bytes = self
            .exchange(node, frame.expect("the request is valid"))
            .await?;
        let header = ResponseHeader::decode(&mut bytes, Q::Response::header_version(version));
        assert_eq!(
            header.expect("the header is valid").correlation_id,
            self.correlation_id
        );
        Ok(Q::Response::decode(&mut bytes, version).expect("the response is valid"))
    }

    async fn exchange(&mut self, node: i32, frame: Bytes) -> std::io::Result<Bytes> {
        let address = self.addresses.borrow()[&node];
        // The connection is put back only after a whole response, so a failed or cancelled call
        // closes it.
        let open = self.connections.remove(&node);
        let exchange = async {
            let stream = match open {
                Some(stream) => stream,
                None => Stream::connect(address).await?,
            };
            stream.write_vectored_all(&[frame]).await?;
            let mut length = [0; 4];
            read_exact(&stream, &mut length).await?;
            let mut body = vec![0; u32::from_be_bytes(length) as usize];
            read_exact(&stream, &mut body).await?;
            std::io::Result::Ok((stream, body))
        };
        let result = timeout(self.timeout, Box::pin(exchange)).await;
        let (stream, body) = result.map_err(|_| std::io::ErrorKind::TimedOut)??;
        self.connections.insert(node, stream);
        Ok(body.into())
    }

    /// Repeats `attempt` until it succeeds, for at most `limit`.
    ///
    /// # Errors
    /// The error of the last attempt.
    pub async fn retry<T>(
        &mut self,
        limit: Duration,
        mut attempt: impl AsyncFnMut(&mut Self) -> Result<T, RequestError>,
    ) -> Result<T, RequestError> {
        let end = now() + limit;
        loop {
            match attempt(self).await {
                Err(_) if now() < end => sleep(RETRY_BACKOFF).await,
                result => return result,
            }
        }
    }

    /// Asks [any node](Self::any_node) for a partition's leader. The response may be stale.
    ///
    /// # Errors
    /// The request failed, or the partition is unknown or has no leader.
    pub async fn find_leader(
        &mut self,
        topic: &str,
        partition: i32,
    ) -> Result<Leader, RequestError> {
        let wanted = MetadataRequestTopic::default().with_name(Some(text(topic)));
        let request = MetadataRequest::default()
            .with_topics(Some(vec![wanted]))
            .with_allow_auto_topic_creation(false);
        let node = self.any_node();
        let response = self.call(node, 12, &request).await?;
        RequestError::check(response.topics[0].error_code)?;
        let mut partitions = response.topics[0].partitions.iter();
        let found = partitions.find(|of| of.partition_index == partition && of.leader_id.0 >= 0);
        let found = found.ok_or(RequestError::Code(ResponseError::LeaderNotAvailable))?;
        Ok(Leader {
            node: found.leader_id.0,
            epoch: found.leader_epoch,
        })
    }

    /// Asks [any node](Self::any_node) for a coordinator's node ID.
    ///
    /// # Errors
    /// The request failed, or there is no coordinator.
    pub async fn find_coordinator(&mut self, key: CoordinatorKey<'_>) -> Result<i32, RequestError> {
        let (key, key_type) = match key {
            CoordinatorKey::Group(id) => (id, 0),
            CoordinatorKey::Transaction(id) => (id, 1),
        };
        let request = FindCoordinatorRequest::default()
            .with_key(text(key))
            .with_key_type(key_type);
        let node = self.any_node();
        let response = self.call(node, 3, &request).await?;
        RequestError::check(response.error_code).map(|()| response.node_id.0)
    }

    /// Asks [any node](Self::any_node) for the ID of the active controller.
    ///
    /// # Errors
    /// The request failed.
    pub async fn find_controller(&mut self) -> Result<i32, RequestError> {
        use tailwater_client::kafka_protocol::messages::{
            DescribeQuorumRequest, describe_quorum_request as quorum,
        };
        let topic = quorum::TopicData::default()
            .with_topic_name(text("__cluster_metadata"))
            .with_partitions(vec![quorum::PartitionData::default()]);
        let node = self.any_node();
        let response = self
            .call(
                node,
                1,
                &DescribeQuorumRequest::default().with_topics(vec![topic]),
            )
            .await?;
        RequestError::check(response.error_code)?;
        let partition = &response.topics[0].partitions[0];
        RequestError::check(partition.error_code).map(|()| partition.leader_id.0)
    }
}

//! Request routing to partition leaders and group coordinators, with retries.
//!
//! [`Client`] owns the connections and the cached cluster metadata. The admin operations, producers
//! and consumers send their requests through its `request_*` methods. Each of these takes
//! `highest`, the highest API version that the caller supports, and a closure that builds the
//! request for the negotiated version.
//!
//! A `request_*` method makes one attempt. Callers wrap it in `retry!`, which invalidates the cache
//! after a retriable error, and tries again with backoff until [`Config::timeout`].

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use kafka_protocol::messages::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::{
    ApiKey, BrokerId, FindCoordinatorRequest, ListOffsetsRequest, MetadataRequest, TopicName,
};
use kafka_protocol::protocol::{Request, StrBytes};
use tailwater_security::{Operation, ResourceType};

use crate::cluster::{Cluster, Topic};
use crate::error::reserved_name_hint;
use crate::pipeline::Recipient;
use crate::retry::retry;
use crate::{AclHosts, Address, Config, Connection, Error, ErrorCode, Runtime, TopicPartition};

/// The error code for a partition without a leader.
const LEADER_NOT_AVAILABLE: i16 = 5;
const UNKNOWN_TOPIC_OR_PARTITION: i16 = 3;

/// The highest ListOffsets version that is used, and the most partitions in one such request.
const LIST_OFFSETS_VERSION: i16 = 7;
const LOOKUPS_PER_REQUEST: usize = 2_000;

/// A position in a partition: its start, its end, or a timestamp.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OffsetQuery {
    /// The log start offset.
    Earliest,
    /// The end of what this client can read: the last stable offset, or the high watermark with
    /// [`Config::reads_uncommitted`].
    Latest,
    /// The high watermark, which is also above the records of open transactions.
    HighWatermark,
    /// The first record with a timestamp at or after this Unix time in milliseconds.
    At(i64),
}

/// An [`OffsetQuery`] for one partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OffsetLookup {
    /// The topic's name.
    pub topic: Arc<str>,
    /// The partition's index.
    pub partition: i32,
    /// The offset to look up.
    pub query: OffsetQuery,
}

impl OffsetLookup {
    /// Creates the lookup of `query` in one partition of `topic`.
    pub fn new(topic: Arc<str>, partition: i32, query: OffsetQuery) -> Self {
        Self {
            topic,
            partition,
            query,
        }
    }
}

impl OffsetQuery {
    /// Returns the value of the `timestamp` field of a ListOffsets request.
    fn timestamp(self) -> i64 {
        match self {
            OffsetQuery::Latest | OffsetQuery::HighWatermark => -1,
            OffsetQuery::Earliest => -2,
            OffsetQuery::At(ms) => ms.max(0),
        }
    }
}

/// The kind of key that a coordinator is responsible for, with FindCoordinator's key type.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum CoordinatorKind {
    Group = 0,
    Transaction = 1,
}

/// A client for one Kafka cluster, which makes one call at a time.
///
/// A call may be cancelled by dropping its future. Its request may still take effect, and the next
/// call reconnects.
#[derive(Debug)]
pub struct Client<R: Runtime> {
    pub(crate) runtime: R,
    pub(crate) config: Config,
    /// The connection to the first reachable broker, used for requests that any broker can serve.
    pub(crate) bootstrap: Option<Connection<R::Stream>>,
    /// The connections to leaders and coordinators, by broker ID.
    connections: BTreeMap<i32, Connection<R::Stream>>,
    connections_opened: u64,
    /// The last address that timed out. It is tried last, because each attempt may take a whole
    /// timeout.
    timed_out_addr: Option<Address>,
    /// The cached brokers and topics.
    cluster: Cluster,
    /// The cached broker IDs of coordinators, by group ID or transactional ID.
    coordinators: BTreeMap<(CoordinatorKind, String), i32>,
}

/// Converts a string to its protocol type.
pub(crate) fn text(text: &str) -> StrBytes {
    StrBytes::from_string(text.to_owned())
}

/// Converts a duration to the protocol's milliseconds, saturating.
pub(crate) fn millis(duration: Duration) -> i32 {
    i32::try_from(duration.as_millis()).unwrap_or(i32::MAX)
}

/// Converts a topic name to its protocol type.
pub fn topic_name(name: &str) -> TopicName {
    TopicName(text(name))
}

/// Builds a Metadata request for `topics`, or for all topics if `None`.
pub(crate) fn metadata_request(
    topics: Option<&[&str]>,
    may_create: bool,
    version: i16,
) -> MetadataRequest {
    let requested = |name: &&str| MetadataRequestTopic::default().with_name(Some(topic_name(name)));
    MetadataRequest::default()
        .with_topics(topics.map(|topics| topics.iter().map(requested).collect()))
        // Versions before 4 cannot disable auto-creation.
        .with_allow_auto_topic_creation(may_create || version < 4)
}

/// Builds a consumer's ListOffsets request.
fn list_offsets_request(
    lookups: &[&OffsetLookup],
    reads_committed: bool,
    version: i16,
) -> ListOffsetsRequest {
    let mut by_topic: BTreeMap<&str, Vec<_>> = BTreeMap::new();
    for lookup in lookups {
        let partition = ListOffsetsPartition::default()
            .with_partition_index(lookup.partition)
            .with_timestamp(lookup.query.timestamp());
        by_topic.entry(&lookup.topic).or_default().push(partition);
    }
    let topics = by_topic.into_iter().map(|(topic, partitions)| {
        ListOffsetsTopic::default()
            .with_name(topic_name(topic))
            .with_partitions(partitions)
    });

    // Replica ID -1 identifies a consumer. Isolation level 1 is `read_committed`, and the field
    // exists only from version 2 on.
    ListOffsetsRequest::default()
        .with_replica_id(BrokerId(-1))
        .with_isolation_level(i8::from(reads_committed && version >= 2))
        .with_topics(topics.collect())
}

impl<R: Runtime> Client<R> {
    /// Connects to the first reachable bootstrap broker.
    ///
    /// # Errors
    /// Fails if no broker is reachable, with the error of each address.
    pub async fn connect(runtime: R, config: Config) -> Result<Self, Error> {
        let mut client = Self::unconnected(runtime, config);
        client.any_connection().await?;
        Ok(client)
    }

    /// Returns the user name of the owner of the client's delegation token or bearer token. Returns
    /// `None` with other credentials, while the client is not connected, and with brokers other
    /// than Tailwater.
    pub fn token_owner(&self) -> Option<&str> {
        self.bootstrap.as_ref()?.token_owner.as_deref()
    }

    /// Returns the hosts that the user's ACLs named when the client connected. Returns `None`
    /// without [`Config::forwarded_for`], while the client is not connected, and if the broker
    /// ignores that setting.
    pub fn acl_hosts(&self) -> Option<Arc<AclHosts>> {
        self.bootstrap.as_ref()?.acl_hosts.clone()
    }

    /// Returns the user as the broker sees it, for the connection that serves requests to any
    /// broker. Returns `None` in the same cases as [`Client::acl_hosts`], except after
    /// [`Client::load_identity`].
    pub fn identity(&self) -> Option<&crate::Identity> {
        self.bootstrap.as_ref()?.identity.as_deref()
    }

    /// Returns how many connections to leaders and coordinators have been opened. If the count is
    /// the same at two responses of a broker, the broker has not restarted in between.
    pub fn connections_opened(&self) -> u64 {
        self.connections_opened
    }

    /// Creates a client that connects on first use.
    pub(crate) fn unconnected(runtime: R, config: Config) -> Self {
        Self {
            runtime,
            config,
            bootstrap: None,
            connections: BTreeMap::new(),
            connections_opened: 0,
            timed_out_addr: None,
            cluster: Cluster::default(),
            coordinators: BTreeMap::new(),
        }
    }

    /// Returns a connection to any broker, trying the bootstrap servers first and then brokers from
    /// metadata.
    pub(crate) async fn any_connection(&mut self) -> Result<&mut Connection<R::Stream>, Error> {
        // Discard a connection that a cancelled call has left in use.
        self.bootstrap.take_if(|connection| !connection.is_idle());
        if self.bootstrap.is_none() {
            self.open_bootstrap().await?;
        }

        let now = self.runtime.now();
        let connection = self
            .bootstrap
            .as_mut()
            .expect("connection was opened above");
        if connection.is_reauthentication_due(now) {
            self.runtime.reauthenticate(connection).await?;
        }
        Ok(connection)
    }

    /// Connects to the first reachable address, and stores the connection in `bootstrap`.
    async fn open_bootstrap(&mut self) -> Result<(), Error> {
        let advertised = self.cluster.brokers.values().map(|broker| &broker.addr);
        let discovered = advertised.filter(|addr| !self.config.bootstrap.contains(addr));
        let mut addrs: Vec<Address> = self
            .config
            .bootstrap
            .iter()
            .chain(discovered)
            .cloned()
            .collect();
        // Move the address that last timed out to the end. The sort is stable.
        addrs.sort_by_key(|addr| self.timed_out_addr.as_ref() == Some(addr));

        let mut errors = Vec::new();
        for addr in addrs {
            match self.runtime.open(&addr, &self.config).await {
                Ok(connection) => {
                    self.bootstrap = Some(connection);
                    return Ok(());
                }
                Err(error) => {
                    self.remember_timeout(&error);
                    errors.push(error);
                }
            }
        }

        let no_servers = || Error::Usage("no bootstrap servers are configured".to_owned());
        Err(Error::of_attempts(errors).unwrap_or_else(no_servers))
    }

    /// Returns whether the bootstrap broker supports this version of an API.
    ///
    /// # Errors
    /// Fails if no broker is reachable.
    pub async fn supports_api(&mut self, api_key: i16, version: i16) -> Result<bool, Error> {
        Ok(self.any_connection().await?.supports_api(api_key, version))
    }

    /// Returns an idle connection to broker `id`. Replaces a connection that a cancelled call has
    /// left in use.
    pub(crate) async fn connection_to(
        &mut self,
        id: i32,
    ) -> Result<&mut Connection<R::Stream>, Error> {
        if !self.connections.get(&id).is_some_and(Connection::is_idle) {
            // Refresh the list of brokers if the broker's address is not cached.
            if !self.cluster.brokers.contains_key(&id) {
                self.metadata(Some(&[]), false).await?;
            }
            let broker = self
                .cluster
                .brokers
                .get(&id)
                .ok_or(Error::UnknownBroker(id))?;

            let opened = self.runtime.open(&broker.addr, &self.config).await;
            let connection = opened.map_err(|error| self.blame_advertised_address(id, error))?;
            self.connections.insert(id, connection);
            self.connections_opened += 1;
        }

        let now = self.runtime.now();
        let connection = self
            .connections
            .get_mut(&id)
            .expect("connection was opened above");
        if connection.is_reauthentication_due(now) {
            self.runtime.reauthenticate(connection).await?;
        }
        Ok(connection)
    }

    /// Returns the connection on which a request to broker `id` awaits its response.
    pub(crate) fn awaited_connection(
        &mut self,
        id: i32,
    ) -> Result<&mut Connection<R::Stream>, Error> {
        let connection = self.connections.get_mut(&id);
        connection.ok_or(Error::UnknownBroker(id))
    }

    /// Returns the connection on which a request to any broker awaits its response.
    pub(crate) fn awaited_bootstrap_connection(&mut self) -> &mut Connection<R::Stream> {
        self.bootstrap.as_mut().expect("a request was sent")
    }

    /// Connects to broker `id` if necessary, and hands the connection over to the caller.
    pub(crate) async fn take_connection(
        &mut self,
        id: i32,
    ) -> Result<Connection<R::Stream>, Error> {
        self.connection_to(id).await?;
        self.connections.remove(&id).ok_or(Error::UnknownBroker(id))
    }

    /// Returns a broker's advertised address, from the cache.
    pub(crate) fn broker_address(&self, id: i32) -> Option<&Address> {
        self.cluster.brokers.get(&id).map(|broker| &broker.addr)
    }

    /// Converts a failure to connect to broker `node` into [`Error::AdvertisedUnreachable`] if the
    /// bootstrap broker is connected. The advertised address is then the likely cause.
    fn blame_advertised_address(&self, node: i32, error: Error) -> Error {
        match (error, &self.bootstrap) {
            (Error::Unreachable { addr, reason }, Some(bootstrap)) => {
                Error::AdvertisedUnreachable {
                    bootstrap: bootstrap.addr().clone(),
                    node,
                    addr,
                    reason,
                }
            }
            (error, _) => error,
        }
    }

    fn remember_timeout(&mut self, error: &Error) {
        if let Error::TimedOut { addr, .. } = error {
            self.timed_out_addr = Some(addr.clone());
        }
    }

    /// Invalidates the cached leaders and coordinators. Also closes all connections, unless `error`
    /// is an error code from a broker.
    pub(crate) fn invalidate(&mut self, error: &Error) {
        self.remember_timeout(error);
        if !matches!(error, Error::Broker(_)) {
            self.connections.clear();
            self.bootstrap = None;
        }
        self.clear_cache();
    }

    /// Forgets the cached leaders and coordinators.
    pub(crate) fn clear_cache(&mut self) {
        self.cluster.topics.clear();
        self.coordinators.clear();
    }

    /// Sends a request to any broker, using the highest supported version up to `highest`.
    pub(crate) async fn request_any<Q: Request>(
        &mut self,
        highest: i16,
        request: impl Fn(i16) -> Q,
    ) -> Result<Q::Response, Error> {
        let response = async {
            let connection = self.any_connection().await?;
            let version = connection.version::<Q>(highest)?;
            let response = connection.call(version, &request(version)).await;

            // A listener that closes the connection at the first request may require SASL.
            if let Err(Error::Broken { addr, .. }) = &response
                && connection.is_at_first_request()
            {
                // Box the check, because it is rare and would enlarge the future of every request.
                Box::pin(self.check_sasl_not_required(addr)).await?;
            }
            response
        };
        let response = response.await;
        self.invalidate_on_error(response)
    }

    /// Fails if the listener at `addr` requires SASL and there are no credentials. Such a listener
    /// closes the connection at the first request without an error code, which would otherwise be
    /// retried like a broker restart.
    async fn check_sasl_not_required(&mut self, addr: &Address) -> Result<(), Error> {
        if self.config.sasl.is_none()
            && let Ok(mut probe) = self.runtime.open(addr, &self.config).await
            && let Some(mechanisms) = probe.probe_sasl_mechanisms().await
        {
            let addr = addr.clone();
            return Err(Error::SaslRequired { addr, mechanisms });
        }
        Ok(())
    }

    /// Drops the connections if `response` is an error, because a late response would be mistaken
    /// for the response to a later request.
    pub(crate) fn invalidate_on_error<T>(
        &mut self,
        response: Result<T, Error>,
    ) -> Result<T, Error> {
        if let Err(error) = &response {
            self.invalidate(error);
        }
        response
    }

    /// Sends a request to broker `node`.
    pub(crate) async fn request_node<Q: Request>(
        &mut self,
        node: i32,
        highest: i16,
        request: impl Fn(i16) -> Q,
    ) -> Result<Q::Response, Error> {
        let response = async {
            let connection = self.connection_to(node).await?;
            let version = connection.version::<Q>(highest)?;
            connection.call(version, &request(version)).await
        };
        let response = response.await;
        self.invalidate_on_error(response)
    }

    /// Like [`Client::request_coordinator`], for a request that the broker may hold for up to
    /// `waits`.
    pub(crate) async fn request_coordinator_with_wait<Q: Request>(
        &mut self,
        group: &str,
        highest: i16,
        waits: Duration,
        request: impl Fn(i16) -> Q,
    ) -> Result<Q::Response, Error> {
        let node = self.find_coordinator(CoordinatorKind::Group, group).await?;
        let response = async {
            let connection = self.connection_to(node).await?;
            let version = connection.version::<Q>(highest)?;
            connection.send(version, &request(version), waits).await?;
            connection.receive::<Q>().await
        };
        let response = response.await;
        self.invalidate_on_error(response)
    }

    /// Sends a request to a group's coordinator. The caller must check the response's error code.
    pub(crate) async fn request_coordinator<Q: Request>(
        &mut self,
        group: &str,
        highest: i16,
        request: impl Fn(i16) -> Q,
    ) -> Result<Q::Response, Error> {
        self.request_coordinator_with_wait(group, highest, Duration::ZERO, request)
            .await
    }

    /// Returns the broker ID of the coordinator of `key`, from the cache if present.
    pub(crate) async fn find_coordinator(
        &mut self,
        kind: CoordinatorKind,
        key: &str,
    ) -> Result<i32, Error> {
        let cache_key = (kind, key.to_owned());
        if let Some(node) = self.coordinators.get(&cache_key) {
            return Ok(*node);
        }

        let find = |_| {
            FindCoordinatorRequest::default()
                .with_key_type(kind as i8)
                .with_key(text(key))
        };
        let found = self.request_any(3, find).await?;
        let what = || match kind {
            CoordinatorKind::Group => format!("finding the coordinator of group {key}"),
            CoordinatorKind::Transaction => {
                format!("finding the coordinator of transactional ID {key}")
            }
        };
        Error::check(found.error_code, found.error_message.as_deref(), what)
            .map_err(|error| error.on_group(Operation::Describe, key))?;

        self.coordinators.insert(cache_key, found.node_id.0);
        Ok(found.node_id.0)
    }

    /// Fetches current metadata for `topics`, or for all topics if `None`. A missing topic has a
    /// non-zero error code.
    ///
    /// # Errors
    /// Fails if no broker responds.
    pub async fn describe(&mut self, topics: Option<&[&str]>) -> Result<Cluster, Error> {
        let mut cluster = retry!(self, |client| client.metadata(topics, false).await).await?;
        // Remove fenced brokers if the caller wants only the list of brokers. Tailwater keeps a
        // fenced broker in its metadata for a few more seconds.
        // Only DescribeCluster version 2 names fenced brokers.
        let names_fenced = |connection: &Connection<R::Stream>| {
            connection.supports_api(ApiKey::DescribeCluster as i16, 2)
        };
        if topics.is_some_and(<[_]>::is_empty)
            && cluster.brokers.len() > 1
            && self.bootstrap.as_ref().is_some_and(names_fenced)
        {
            let fenced = Box::pin(self.fenced_brokers()).await.unwrap_or_default();
            cluster.brokers.retain(|id, _| !fenced.contains_key(id));
        }
        Ok(cluster)
    }

    /// Fetches the cluster's ID, controller and brokers, without any topics. Fenced brokers are
    /// left out.
    ///
    /// # Errors
    /// Fails if no broker responds.
    pub async fn describe_brokers(&mut self) -> Result<Cluster, Error> {
        self.describe(Some(&[])).await
    }

    /// Fetches topic metadata from one specific broker, whose view may be stale. Does not retry.
    ///
    /// # Errors
    /// Fails if the broker does not respond.
    pub async fn describe_at(&mut self, node: i32, topics: &[&str]) -> Result<Cluster, Error> {
        let request = |version| metadata_request(Some(topics), false, version);
        Ok(Cluster::of(self.request_node(node, 12, request).await?))
    }

    /// Sends one Metadata request, and caches the brokers and the topics that have no error.
    /// `topics` is `None` for all topics, and empty for only the brokers. `may_create` lets the
    /// broker auto-create missing topics.
    pub(crate) async fn metadata(
        &mut self,
        topics: Option<&[&str]>,
        may_create: bool,
    ) -> Result<Cluster, Error> {
        let request = |version| metadata_request(topics, may_create, version);
        let cluster = Cluster::of(self.request_any(12, request).await?);

        self.cluster.brokers.clone_from(&cluster.brokers);
        let known = cluster.topics.iter().filter(|(_, topic)| topic.error == 0);
        let known = known.map(|(name, topic)| (Arc::clone(name), Arc::clone(topic)));
        self.cluster.topics.extend(known);
        Ok(cluster)
    }

    /// Returns a topic's metadata, from the cache if present.
    ///
    /// # Errors
    /// Fails if the topic does not exist or the user is not authorized.
    pub async fn topic(&mut self, name: &str) -> Result<Arc<Topic>, Error> {
        self.look_up_topic(name, false).await
    }

    async fn look_up_topic(&mut self, name: &str, may_create: bool) -> Result<Arc<Topic>, Error> {
        if let Some(topic) = self.cluster.topics.get(name) {
            return Ok(Arc::clone(topic));
        }

        let mut cluster = self.metadata(Some(&[name]), may_create).await?;
        let topic = cluster.topics.remove(name);
        let error = topic
            .as_ref()
            .map_or(UNKNOWN_TOPIC_OR_PARTITION, |topic| topic.error);
        Error::check(error, None, || format!("topic {name}"))
            .map_err(|error| error.on_topic(Operation::Describe, name))?;
        Ok(topic.expect("a topic without an error code is present"))
    }

    /// Like [`Client::topic`], but allows the cluster to auto-create the topic. Retries until a new
    /// topic appears in metadata.
    ///
    /// # Errors
    /// Fails like [`Client::topic`], and without retrying if the topic is missing and the user may
    /// not create it.
    pub async fn topic_to_write(&mut self, name: &str) -> Result<Arc<Topic>, Error> {
        let cached = self.cluster.topics.get(name);
        if let Some(topic) = cached.filter(|topic| !topic.partitions.is_empty()) {
            return Ok(Arc::clone(topic));
        }
        retry!(self, |client| client.try_topic_to_write(name).await).await
    }

    /// Makes one attempt of [`Client::topic_to_write`].
    ///
    /// # Errors
    /// Also fails, with a retriable error, while the topic is being created.
    pub async fn try_topic_to_write(&mut self, name: &str) -> Result<Arc<Topic>, Error> {
        match self.look_up_topic(name, true).await {
            Ok(topic) if topic.partitions.is_empty() => {
                Err(self.missing_from_response(&format!("the partitions of {name}")))
            }
            Err(Error::Broker(mut denied))
                if denied.code == ErrorCode::TopicAuthorizationFailed.code() =>
            {
                // Find out which permission is missing. DESCRIBE and CREATE have the same error
                // code, but a lookup without auto-creation needs only DESCRIBE.
                let code = self.topic(name).await.err().and_then(|error| error.code());
                if code == Some(UNKNOWN_TOPIC_OR_PARTITION) {
                    let reserved_hint = reserved_name_hint(ResourceType::Topic, name);
                    denied.message = Some(format!(
                        "the topic does not exist, and creating it requires the Create \
                         permission{reserved_hint}"
                    ));
                }
                Err(Error::Broker(denied))
            }
            found => found,
        }
    }

    /// Caches the metadata of several topics with one request, instead of one for each lookup.
    pub(crate) async fn load_topics(&mut self, mut names: BTreeSet<&str>) -> Result<(), Error> {
        names.retain(|name| !self.cluster.topics.contains_key(*name));
        if names.len() > 1 {
            self.metadata(Some(&Vec::from_iter(names)), false).await?;
        }
        Ok(())
    }

    /// Returns the ID of a partition's leader.
    pub(crate) async fn leader(&mut self, topic: &str, partition: i32) -> Result<i32, Error> {
        let known = self.topic(topic).await?;
        let found = known.partition(partition);
        let code = match found {
            None => UNKNOWN_TOPIC_OR_PARTITION,
            Some(found) if found.leader.is_none() => LEADER_NOT_AVAILABLE,
            Some(_) => 0,
        };
        Error::check(code, None, || format!("partition {topic}-{partition}"))?;
        Ok(found
            .and_then(|found| found.leader)
            .expect("leader was checked above"))
    }

    /// Resolves positions to offsets, with concurrent requests to the leaders. Each partition may
    /// appear only once. An offset is `None` if no record is at or after the timestamp.
    ///
    /// # Errors
    /// Returns the first error of any partition.
    pub async fn offsets(&mut self, requested: &[OffsetLookup]) -> Result<Vec<Option<i64>>, Error> {
        let found = retry!(self, |client| client.offsets_once(requested).await).await?;
        let offset_of = |lookup: &OffsetLookup| {
            // A broker returns the offset -1 if no record is at or after the timestamp.
            let offset = found
                .get(&TopicPartition::new(
                    Arc::clone(&lookup.topic),
                    lookup.partition,
                ))
                .copied();
            offset.filter(|offset| *offset >= 0)
        };
        Ok(requested.iter().map(offset_of).collect())
    }

    /// Like [`Client::offsets`], but returns the end offset if no record is at or after the
    /// timestamp.
    ///
    /// # Errors
    /// Returns the first error of any partition.
    pub async fn offsets_or_end(&mut self, requested: &[OffsetLookup]) -> Result<Vec<i64>, Error> {
        let found = self.offsets(requested).await?;

        // Look up the end of each partition that has no record at or after its timestamp.
        let mut end_queries = Vec::new();
        for (lookup, offset) in requested.iter().zip(&found) {
            if offset.is_none() {
                end_queries.push(OffsetLookup {
                    query: OffsetQuery::Latest,
                    ..lookup.clone()
                });
            }
        }
        let ends = if end_queries.is_empty() {
            Vec::new()
        } else {
            self.offsets(&end_queries).await?
        };

        // `ends` has one entry for each `None` in `found`, in the same order.
        let mut ends = ends.into_iter();
        let or_end = |offset: Option<i64>| offset.or_else(|| ends.next().flatten()).unwrap_or(0);
        Ok(found.into_iter().map(or_end).collect())
    }

    /// Returns the range from the log start offset to the high watermark of each partition that has
    /// a leader.
    ///
    /// # Errors
    /// Returns the first error of any partition.
    pub async fn bounds(&mut self, topic: &Topic) -> Result<BTreeMap<i32, Range<i64>>, Error> {
        let with_leader = topic
            .partitions
            .iter()
            .filter(|partition| partition.leader.is_some());
        let indexes: Vec<i32> = with_leader.map(|partition| partition.index).collect();
        let queries = |query| -> Vec<_> {
            indexes
                .iter()
                .map(|index| OffsetLookup::new(Arc::clone(&topic.name), *index, query))
                .collect()
        };

        let starts = self.offsets_or_end(&queries(OffsetQuery::Earliest)).await?;
        let ends = self
            .offsets_or_end(&queries(OffsetQuery::HighWatermark))
            .await?;

        let bounds = starts.into_iter().zip(ends).map(|(start, end)| start..end);
        Ok(indexes.into_iter().zip(bounds).collect())
    }

    /// Builds the error for a response that omits a requested item.
    pub(crate) fn missing_from_response(&self, what: &str) -> Error {
        self.malformed_response(format!("missing {what}"))
    }

    /// Builds the error for a response with the defect `reason`.
    pub(crate) fn malformed_response(&self, reason: String) -> Error {
        let target = self.bootstrap.as_ref().map(|connection| connection.addr());
        let target = target.or(self.config.bootstrap.first());
        Error::Malformed {
            addr: target
                .expect("a connected client has a bootstrap address")
                .clone(),
            reason,
        }
    }

    /// Makes one attempt of [`Client::offsets`].
    async fn offsets_once(
        &mut self,
        requested: &[OffsetLookup],
    ) -> Result<BTreeMap<TopicPartition, i64>, Error> {
        let mut names = BTreeSet::new();
        for lookup in requested {
            names.insert(&*lookup.topic);
        }
        self.load_topics(names).await?;

        // Group the queries by leader and isolation level, because a request has only one level.
        let mut by_leader: BTreeMap<_, Vec<&OffsetLookup>> = BTreeMap::new();
        for lookup in requested {
            let leader = self.leader(&lookup.topic, lookup.partition).await?;
            let reads_committed =
                !self.config.reads_uncommitted && lookup.query != OffsetQuery::HighWatermark;
            let lookups = by_leader.entry((leader, reads_committed)).or_default();
            lookups.push(lookup);
        }

        let mut requests = Vec::new();
        for ((leader, reads_committed), lookups) in by_leader {
            let recipient = Recipient::Node(leader);
            let version = self
                .version_at::<ListOffsetsRequest>(recipient, LIST_OFFSETS_VERSION)
                .await?;
            for lookups in lookups.chunks(LOOKUPS_PER_REQUEST) {
                let request = list_offsets_request(lookups, reads_committed, version);
                requests.push((recipient, request));
            }
        }

        let mut found = BTreeMap::new();
        for response in self.pipeline(LIST_OFFSETS_VERSION, &requests).await? {
            for topic in response.topics {
                let name: Arc<str> = Arc::from(&*topic.name.0);
                for partition in topic.partitions {
                    let index = partition.partition_index;
                    Error::check(partition.error_code, None, || {
                        format!("listing offsets of {name}-{index}")
                    })
                    .map_err(|error| error.on_topic(Operation::Describe, &name))?;
                    found.insert(
                        TopicPartition::new(Arc::clone(&name), index),
                        partition.offset,
                    );
                }
            }
        }

        // Every requested partition must be in a response.
        for OffsetLookup {
            topic, partition, ..
        } in requested
        {
            let topic_partition = TopicPartition::new(Arc::clone(topic), *partition);
            if !found.contains_key(&topic_partition) {
                return Err(self.missing_from_response(&format!("{topic}-{partition}")));
            }
        }
        Ok(found)
    }
}

//! The way to the right broker: who leads what, who coordinates whom, and another try when that has
//! changed.
//!
//! Owns the connections and what is known of the cluster. An error that may pass makes the client forget
//! whom it asked, and ask anew after a pause, until [`Config::timeout`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kafka_protocol::messages::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::{
    BrokerId, FindCoordinatorRequest, ListOffsetsRequest, MetadataRequest, TopicName,
};
use kafka_protocol::protocol::{Request, StrBytes};

use crate::cluster::{Cluster, Topic};
use crate::{Address, Config, Connection, Error, Runtime};

const PAUSE_MIN: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// Kafka's code for a partition without a leader.
const LEADER_NOT_AVAILABLE: i16 = 5;
const UNKNOWN_TOPIC_OR_PARTITION: i16 = 3;

/// A place in a partition, by time or by its ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum When {
    /// The first offset there is.
    Earliest,
    /// The offset that the next record will have.
    Latest,
    /// The first record of that Unix time in ms, or after it.
    At(i64),
}

impl When {
    fn timestamp(self) -> i64 {
        match self {
            When::Latest => -1,
            When::Earliest => -2,
            When::At(ms) => ms.max(0),
        }
    }
}

/// A cluster's client.
#[derive(Debug)]
pub struct Client<R: Runtime> {
    pub(crate) runtime: R,
    pub(crate) config: Config,
    /// The broker that answered first, and is asked what anybody knows.
    bootstrap: Option<Connection<R::Stream>>,
    connections: BTreeMap<i32, Connection<R::Stream>>,
    cluster: Cluster,
    coordinators: BTreeMap<Arc<str>, i32>,
}

pub(crate) fn text(text: &str) -> StrBytes {
    StrBytes::from_string(text.to_owned())
}

/// A topic's name as requests have it.
pub fn topic_name(name: &str) -> TopicName {
    TopicName(text(name))
}

fn metadata_request(topics: Option<&[&str]>, may_create: bool, version: i16) -> MetadataRequest {
    let wanted = |name: &&str| MetadataRequestTopic::default().with_name(Some(topic_name(name)));
    MetadataRequest::default()
        .with_topics(topics.map(|topics| topics.iter().map(wanted).collect()))
        // Older ones have no say in it.
        .with_allow_auto_topic_creation(may_create || version < 4)
}

impl<R: Runtime> Client<R> {
    /// Connects to the first bootstrap broker that answers.
    ///
    /// # Errors
    /// None does; the last one's reason.
    pub async fn connect(runtime: R, config: Config) -> Result<Self, Error> {
        let mut client = Self {
            runtime,
            config,
            bootstrap: None,
            connections: BTreeMap::new(),
            cluster: Cluster::default(),
            coordinators: BTreeMap::new(),
        };
        client.any().await?;
        Ok(client)
    }

    /// Whoever answers. Bootstrap brokers first, then those that were learned since.
    pub(crate) async fn any(&mut self) -> Result<&mut Connection<R::Stream>, Error> {
        if self.bootstrap.is_none() {
            let mut last = Error::Usage("no broker is named to begin with".to_owned());
            let learned = self.cluster.brokers.values().map(|broker| &broker.addr);
            let addrs: Vec<Address> = self
                .config
                .bootstrap
                .iter()
                .chain(learned)
                .cloned()
                .collect();
            for addr in addrs {
                match Connection::open(&self.runtime, &addr, &self.config).await {
                    Ok(connection) => {
                        self.bootstrap = Some(connection);
                        break;
                    }
                    Err(error) => last = error,
                }
            }
            if self.bootstrap.is_none() {
                return Err(last);
            }
        }
        let now = self.runtime.now();
        let connection = self.bootstrap.as_mut().expect("it was just made");
        connection.keep_in(now).await?;
        Ok(connection)
    }

    /// Whether the broker that answered first has that version of an API.
    ///
    /// # Errors
    /// Nobody answers.
    pub async fn speaks(&mut self, api_key: i16, version: i16) -> Result<bool, Error> {
        Ok(self.any().await?.speaks(api_key, version))
    }

    /// The broker of that id.
    pub(crate) async fn node(&mut self, id: i32) -> Result<&mut Connection<R::Stream>, Error> {
        if !self.connections.contains_key(&id) {
            if !self.cluster.brokers.contains_key(&id) {
                self.metadata(Some(&[]), false).await?;
            }
            let broker = self
                .cluster
                .brokers
                .get(&id)
                .ok_or_else(|| Error::Usage(format!("the cluster has no broker {id}")))?;
            let opened = Connection::open(&self.runtime, &broker.addr, &self.config).await;
            let connection = opened.map_err(|error| self.misdirected(id, error))?;
            self.connections.insert(id, connection);
        }
        let now = self.runtime.now();
        let connection = self.connections.get_mut(&id).expect("it was just made");
        connection.keep_in(now).await?;
        Ok(connection)
    }

    fn misdirected(&self, node: i32, error: Error) -> Error {
        match (error, &self.bootstrap) {
            (Error::Unreachable { addr, reason }, Some(bootstrap)) => Error::Misdirected {
                bootstrap: bootstrap.addr().clone(),
                node,
                addr,
                reason,
            },
            (error, _) => error,
        }
    }

    /// Forgets what may have changed: connections that are of no use any more, and who does what.
    pub(crate) fn forget(&mut self, error: &Error) {
        if !matches!(error, Error::Refused(_)) {
            self.connections.clear();
            self.bootstrap = None;
        }
        self.cluster.topics.clear();
        self.coordinators.clear();
    }

    /// Tries until it succeeds, fails for good, or has taken [`Config::timeout`].
    pub(crate) async fn retry<T>(
        &mut self,
        mut attempt: impl AsyncFnMut(&mut Self) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let due = self.runtime.now() + self.config.timeout;
        let mut pause = PAUSE_MIN;
        loop {
            let error = match attempt(self).await {
                Ok(done) => return Ok(done),
                Err(error) => error,
            };
            self.forget(&error);
            // It was there before: it may come back.
            let may_pass = error.is_retriable() || matches!(error, Error::Unreachable { .. });
            if !may_pass || self.runtime.now() + pause >= due {
                return Err(error);
            }
            self.runtime.sleep(pause).await;
            pause = (pause * 2).min(PAUSE_MAX);
        }
    }

    /// Asks any broker, in the greatest version up to `highest`.
    pub(crate) async fn ask<Q: Request>(
        &mut self,
        highest: i16,
        request: impl Fn(i16) -> Q,
    ) -> Result<Q::Response, Error> {
        let answer = async {
            let connection = self.any().await?;
            let version = connection.version::<Q>(highest)?;
            connection.call(version, &request(version)).await
        };
        let answer = answer.await;
        self.noted(answer)
    }

    /// After a failure the connection is of no use: what is still to come would be taken for another answer.
    fn noted<T>(&mut self, answer: Result<T, Error>) -> Result<T, Error> {
        if let Err(error) = &answer {
            self.forget(error);
        }
        answer
    }

    /// Asks that broker.
    pub(crate) async fn ask_node<Q: Request>(
        &mut self,
        node: i32,
        highest: i16,
        request: impl Fn(i16) -> Q,
    ) -> Result<Q::Response, Error> {
        let answer = async {
            let connection = self.node(node).await?;
            let version = connection.version::<Q>(highest)?;
            connection.call(version, &request(version)).await
        };
        let answer = answer.await;
        self.noted(answer)
    }

    /// As [`Client::ask_coordinator`], of a request that waits for so long by itself.
    pub(crate) async fn ask_coordinator_and_wait<Q: Request>(
        &mut self,
        group: &str,
        highest: i16,
        waits: Duration,
        request: impl Fn(i16) -> Q,
    ) -> Result<Q::Response, Error> {
        let node = self.coordinator(group).await?;
        let answer = async {
            let connection = self.node(node).await?;
            let version = connection.version::<Q>(highest)?;
            connection.send(version, &request(version), waits).await?;
            connection.receive::<Q>().await
        };
        let answer = answer.await;
        self.noted(answer)
    }

    /// Asks the coordinator of a group. Whoever reads the answer turns its code into an error.
    pub(crate) async fn ask_coordinator<Q: Request>(
        &mut self,
        group: &str,
        highest: i16,
        request: impl Fn(i16) -> Q,
    ) -> Result<Q::Response, Error> {
        let nothing = Duration::ZERO;
        self.ask_coordinator_and_wait(group, highest, nothing, request)
            .await
    }

    async fn coordinator(&mut self, group: &str) -> Result<i32, Error> {
        if let Some(node) = self.coordinators.get(group) {
            return Ok(*node);
        }
        let find = |_| FindCoordinatorRequest::default().with_key(text(group));
        let found = self.ask(3, find).await?;
        Error::check(found.error_code, found.error_message.as_deref(), || {
            format!("finding the coordinator of group {group}")
        })?;
        self.coordinators.insert(Arc::from(group), found.node_id.0);
        Ok(found.node_id.0)
    }

    /// The cluster as it is now, with these topics, or with all of them. A topic that is not there has an
    /// error.
    ///
    /// # Errors
    /// Nobody answers.
    pub async fn describe(&mut self, topics: Option<&[&str]>) -> Result<Cluster, Error> {
        self.retry(async |client| client.metadata(topics, false).await)
            .await
    }

    /// These topics as one broker knows them, which may be behind the others. Asked once.
    ///
    /// # Errors
    /// It does not answer.
    pub async fn describe_at(&mut self, node: i32, topics: &[&str]) -> Result<Cluster, Error> {
        let request = |version| metadata_request(Some(topics), false, version);
        Ok(Cluster::of(self.ask_node(node, 12, request).await?))
    }

    async fn metadata(
        &mut self,
        topics: Option<&[&str]>,
        may_create: bool,
    ) -> Result<Cluster, Error> {
        let request = |version| metadata_request(topics, may_create, version);
        let cluster = Cluster::of(self.ask(12, request).await?);
        self.cluster.brokers.clone_from(&cluster.brokers);
        let known = cluster.topics.iter().filter(|(_, topic)| topic.error == 0);
        let known = known.map(|(name, topic)| (Arc::clone(name), Arc::clone(topic)));
        self.cluster.topics.extend(known);
        Ok(cluster)
    }

    /// A topic, as it was known last or is now.
    ///
    /// # Errors
    /// It is not there, or may not be seen.
    pub async fn topic(&mut self, name: &str) -> Result<Arc<Topic>, Error> {
        if let Some(topic) = self.cluster.topics.get(name) {
            return Ok(Arc::clone(topic));
        }
        let mut cluster = self.metadata(Some(&[name]), false).await?;
        let topic = cluster.topics.remove(name);
        let error = topic
            .as_ref()
            .map_or(UNKNOWN_TOPIC_OR_PARTITION, |topic| topic.error);
        Error::check(error, None, || format!("topic {name}"))?;
        Ok(topic.expect("one without an error is there"))
    }

    /// As [`Client::topic`], of one that the cluster may make now, if it does so by itself.
    ///
    /// # Errors
    /// As there; a topic that was just made may not be known yet, which is tried again.
    pub async fn topic_to_write(&mut self, name: &str) -> Result<Arc<Topic>, Error> {
        if let Some(topic) = self.cluster.topics.get(name) {
            return Ok(Arc::clone(topic));
        }
        self.retry(async |client| {
            client.metadata(Some(&[name]), true).await?;
            client.topic(name).await
        })
        .await
    }

    /// Who leads a partition.
    pub(crate) async fn leader(&mut self, topic: &str, partition: i32) -> Result<i32, Error> {
        let known = self.topic(topic).await?;
        let found = known.partition(partition);
        let code = match found {
            None => UNKNOWN_TOPIC_OR_PARTITION,
            Some(found) if found.leader.is_none() => LEADER_NOT_AVAILABLE,
            Some(_) => 0,
        };
        Error::check(code, None, || format!("partition {topic}-{partition}"))?;
        Ok(found.and_then(|found| found.leader).expect("it has one"))
    }

    /// Offsets of places in partitions, each partition once; `None` where no record is that young. Each
    /// leader is asked once.
    ///
    /// # Errors
    /// The first that failed.
    pub async fn offsets(
        &mut self,
        wanted: &[(Arc<str>, i32, When)],
    ) -> Result<Vec<Option<i64>>, Error> {
        let found = self
            .retry(async |client| client.offsets_once(wanted).await)
            .await?;
        let of = |(topic, partition, _): &(Arc<str>, i32, When)| {
            let offset = found.get(&(Arc::clone(topic), *partition)).copied();
            offset.filter(|offset| *offset >= 0)
        };
        Ok(wanted.iter().map(of).collect())
    }

    /// As [`Client::offsets`], with the end where no record is that young.
    ///
    /// # Errors
    /// As there.
    pub async fn places(&mut self, wanted: &[(Arc<str>, i32, When)]) -> Result<Vec<i64>, Error> {
        let found = self.offsets(wanted).await?;
        let without = wanted.iter().zip(&found).filter(|(_, at)| at.is_none());
        let ends: Vec<_> = without
            .map(|((topic, partition, _), _)| (Arc::clone(topic), *partition, When::Latest))
            .collect();
        let mut ends = match ends.is_empty() {
            true => Vec::new(),
            false => self.offsets(&ends).await?,
        }
        .into_iter();
        let or_end = |found: Option<i64>| found.or_else(|| ends.next().flatten()).unwrap_or(0);
        Ok(found.into_iter().map(or_end).collect())
    }

    /// First offset, and offset of the next record, of each partition that anybody leads.
    ///
    /// # Errors
    /// The first that failed.
    pub async fn bounds(&mut self, topic: &Topic) -> Result<BTreeMap<i32, (i64, i64)>, Error> {
        let led = topic.partitions.iter();
        let led = led.filter(|partition| partition.leader.is_some());
        let led: Vec<i32> = led.map(|partition| partition.index).collect();
        let at = |when| {
            led.iter()
                .map(move |index| (Arc::clone(&topic.name), *index, when))
        };
        let first = self.places(&at(When::Earliest).collect::<Vec<_>>()).await?;
        let next = self.places(&at(When::Latest).collect::<Vec<_>>()).await?;
        Ok(led
            .iter()
            .copied()
            .zip(first.into_iter().zip(next))
            .collect())
    }

    /// An answer that does not say what was asked.
    pub(crate) fn left_out(&self, what: &str) -> Error {
        let asked = self.bootstrap.as_ref().map(|connection| connection.addr());
        let asked = asked.or(self.config.bootstrap.first());
        Error::Malformed {
            addr: asked.expect("a client has somebody to ask").clone(),
            why: format!("it leaves out {what}"),
        }
    }

    async fn offsets_once(
        &mut self,
        wanted: &[(Arc<str>, i32, When)],
    ) -> Result<BTreeMap<(Arc<str>, i32), i64>, Error> {
        let mut of_leader: BTreeMap<i32, BTreeMap<&Arc<str>, Vec<ListOffsetsPartition>>> =
            BTreeMap::new();
        for (topic, partition, when) in wanted {
            let leader = self.leader(topic, *partition).await?;
            let asked = ListOffsetsPartition::default()
                .with_partition_index(*partition)
                .with_timestamp(when.timestamp());
            let topics = of_leader.entry(leader).or_default();
            topics.entry(topic).or_default().push(asked);
        }
        let mut found = BTreeMap::new();
        for (leader, topics) in of_leader {
            let topics = topics.into_iter().map(|(topic, partitions)| {
                ListOffsetsTopic::default()
                    .with_name(topic_name(topic))
                    .with_partitions(partitions)
            });
            let topics: Vec<_> = topics.collect();
            let committed = !self.config.reads_uncommitted;
            let request = |version| {
                ListOffsetsRequest::default()
                    .with_replica_id(BrokerId(-1))
                    .with_isolation_level(i8::from(committed && version >= 2))
                    .with_topics(topics.clone())
            };
            for topic in self.ask_node(leader, 7, request).await?.topics {
                let name: Arc<str> = Arc::from(&*topic.name.0);
                for partition in topic.partitions {
                    let index = partition.partition_index;
                    Error::check(partition.error_code, None, || {
                        format!("offsets of {name}-{index}")
                    })?;
                    found.insert((Arc::clone(&name), index), partition.offset);
                }
            }
        }
        for (topic, partition, _) in wanted {
            let place = (Arc::clone(topic), *partition);
            if !found.contains_key(&place) {
                return Err(self.left_out(&format!("{topic}-{partition}")));
            }
        }
        Ok(found)
    }
}

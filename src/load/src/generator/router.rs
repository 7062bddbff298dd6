//! Tracks which broker leads each partition, for one thread of the load generator.
//!
//! A thread blocks while it looks up the leaders or connects, so both have short timeouts once the
//! load runs.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use tailwater_client::{Address, Client, Cluster, Config, Error, ErrorCode, Thread, block_on};

use super::Load;
use super::connection::Connection;
use super::frames::Api;

/// The limit for connecting and for one lookup while the load runs.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause between two lookups of a new topic.
const LOOKUP_BACKOFF: Duration = Duration::from_millis(10);

/// The leaders of the load's partitions. A broker is identified by its index in `brokers`.
pub(super) struct Router {
    config: Config,
    /// The client for lookups, which is connected on first use.
    client: Option<Client<Thread>>,
    brokers: Vec<Address>,
    /// For each topic, the leader of each partition, or `None` during an election.
    leaders: BTreeMap<String, Vec<Option<usize>>>,
    /// The brokers to which connecting has failed since the last lookup.
    unreachable: BTreeSet<usize>,
}

impl Router {
    pub(super) fn new(load: &Load) -> Self {
        let mut router = Self {
            config: load.client.clone(),
            client: None,
            brokers: Vec::new(),
            leaders: BTreeMap::new(),
            unreachable: BTreeSet::new(),
        };

        let consumed = load
            .readers
            .iter()
            .map(|plan| (&plan.topic, plan.partitions));
        for (topic, partitions) in consumed.chain([(&load.topic, load.partitions)]) {
            let mut leaders = Vec::new();
            for partition in 0..partitions {
                let known = load.leaders.get(partition).filter(|_| *topic == load.topic);
                let address = known.unwrap_or(&load.client.bootstrap[0]);
                leaders.push(Some(router.index_of(address)));
            }
            router.leaders.insert(topic.clone(), leaders);
        }
        router
    }

    fn index_of(&mut self, address: &Address) -> usize {
        let known = self.brokers.iter().position(|broker| broker == address);
        known.unwrap_or_else(|| {
            self.brokers.push(address.clone());
            self.brokers.len() - 1
        })
    }

    /// Returns the leader of a partition, if it has one.
    pub(super) fn leader(&self, topic: &str, partition: usize) -> Option<usize> {
        *self.leaders.get(topic)?.get(partition)?
    }

    /// Returns the brokers that lead a partition of `topic`.
    pub(super) fn leaders(&self, topic: &str) -> BTreeSet<usize> {
        let leaders = self.leaders.get(topic).into_iter().flatten();
        leaders.flatten().copied().collect()
    }

    /// Returns whether connecting to `broker` has not failed since the last lookup.
    pub(super) fn may_be_reachable(&self, broker: usize) -> bool {
        !self.unreachable.contains(&broker)
    }

    /// Opens a connection for the requests of `api`.
    pub(super) fn connect(&mut self, broker: usize, api: Api) -> anyhow::Result<Connection> {
        let opened = Connection::open_for(api, &self.brokers[broker], &self.config);
        if opened.is_err() {
            self.unreachable.insert(broker);
        }
        opened
    }

    /// Looks up the current leaders, once.
    pub(super) fn refresh(&mut self) -> Result<(), Error> {
        self.unreachable.clear();
        self.config.connect_timeout = self.config.connect_timeout.min(REPAIR_TIMEOUT);
        self.config.request_timeout = self.config.request_timeout.min(REPAIR_TIMEOUT);

        // Any known broker can respond. After a failure, the next attempt starts with another one.
        let mut client = match self.client.take() {
            Some(client) => client,
            None => {
                for broker in &self.brokers {
                    if !self.config.bootstrap.contains(broker) {
                        self.config.bootstrap.push(broker.clone());
                    }
                }
                self.config.bootstrap.rotate_left(1);
                self.config.timeout = Duration::ZERO;
                block_on(Client::connect(Thread::default(), self.config.clone()))?
            }
        };
        let topics = Vec::from_iter(self.leaders.keys().cloned());
        let names = Vec::from_iter(topics.iter().map(String::as_str));
        let cluster = block_on(client.describe(Some(&names)))?;
        self.client = Some(client);

        for topic in topics {
            let addresses = leaders_in(&cluster, &topic);
            let leaders = addresses.map(|address| Some(self.index_of(address?)));
            let leaders = leaders.collect();
            self.leaders.insert(topic, leaders);
        }
        Ok(())
    }
}

/// Returns the address of the leader of each partition.
fn leaders_in<'a>(
    cluster: &'a Cluster,
    topic: &str,
) -> impl Iterator<Item = Option<&'a Address>> + use<'a> {
    let partitions = cluster.topics.get(topic).map(|topic| &topic.partitions);
    let partitions = partitions.into_iter().flatten();
    partitions.map(|partition| Some(&cluster.brokers.get(&partition.leader?)?.addr))
}

/// Returns the leader of each of a new topic's `partitions`, once all have one.
pub(super) fn wait_for_leaders(
    config: &Config,
    topic: &str,
    partitions: usize,
) -> anyhow::Result<Vec<Address>> {
    let mut client = block_on(Client::connect(Thread::default(), config.clone()))?;

    let began = Instant::now();
    while began.elapsed() <= config.timeout {
        let cluster = block_on(client.describe(Some(&[topic])))?;
        let found = cluster.topics.get(topic).context("the topic is missing")?;
        let leaders = Vec::from_iter(leaders_in(&cluster, topic).flatten().cloned());
        if leaders.len() == partitions {
            // Kafka advertises leaders before they serve, and this request waits for that. The load
            // reports any lasting error itself.
            let _ = block_on(client.bounds(found));
            return Ok(leaders);
        }

        // A new topic may be unknown to the broker at first, so fail only on a permanent error.
        if found.error != ErrorCode::UnknownTopicOrPartition.code()
            && let Err(error) = Error::check(found.error, None, || format!("topic {topic}"))
            && !error.is_retriable()
        {
            return Err(error.into());
        }
        std::thread::sleep(LOOKUP_BACKOFF);
    }
    bail!("the topic {topic} has partitions without a leader; check `tailwater cluster status`")
}

/// Returns whether a retry, perhaps on another broker, may overcome the error of a connection or of
/// a response.
pub(super) fn is_retriable(error: &anyhow::Error) -> bool {
    error.is::<std::io::Error>() || error.downcast_ref().is_some_and(Error::is_retriable)
}

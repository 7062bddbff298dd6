//! A check of whether this client can use its cluster.
//!
//! `SharedClient::health` calls `Health::check`, which fetches the metadata of all topics and opens
//! a new connection to every broker in it. Each partition is then classified by whether its leader
//! was reachable and all its replicas are in sync.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;

use crate::{Address, Client, Cluster, Config, Error, Tokio, TopicPartition};

/// The most brokers that are checked at once.
const CONNECTIONS_MAX: usize = 64;

/// The result of [`SharedClient::health`](crate::SharedClient::health). It covers the topics that
/// the user may describe.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct Health {
    /// For each broker in the metadata, whether it accepted a connection at its advertised address.
    pub brokers: BTreeMap<i32, Result<(), Error>>,
    /// The partitions that have no leader, or whose leader is unreachable.
    pub unavailable: Vec<TopicPartition>,
    /// The other partitions that have a replica out of sync. They reject writes if below
    /// `min.insync.replicas`.
    pub under_replicated: Vec<TopicPartition>,
}

impl Health {
    /// Returns whether every broker is reachable, and every partition has a leader and all its
    /// replicas in sync.
    #[must_use]
    pub fn is_healthy(&self) -> bool {
        !self.brokers.is_empty()
            && self.brokers.values().all(Result::is_ok)
            && self.unavailable.is_empty()
            && self.under_replicated.is_empty()
    }

    /// Fetches the metadata of all topics, and connects to every broker in it.
    pub(crate) async fn check(mut config: Config, timeout: Duration) -> Result<Self, Error> {
        config.connect_timeout = timeout;
        config.request_timeout = timeout;
        let cluster = Client::unconnected(Tokio, config.clone())
            .metadata(None, false)
            .await?;

        // Probe the brokers concurrently. At the limit, wait for one probe before starting the
        // next.
        let mut brokers = BTreeMap::new();
        let mut probes = FuturesUnordered::new();
        for (id, broker) in &cluster.brokers {
            if probes.len() == CONNECTIONS_MAX {
                brokers.extend(probes.next().await);
            }
            probes.push(probe(*id, broker.addr.clone(), config.clone()));
        }
        while let Some((id, result)) = probes.next().await {
            brokers.insert(id, result);
        }

        Ok(Self::new(&cluster, brokers))
    }

    /// Classifies the partitions, given which brokers are reachable.
    fn new(cluster: &Cluster, brokers: BTreeMap<i32, Result<(), Error>>) -> Self {
        let mut health = Self {
            brokers,
            ..Self::default()
        };
        for topic in cluster.topics.values() {
            for partition in &topic.partitions {
                let position = TopicPartition::new(Arc::clone(&topic.name), partition.index);
                match partition.leader.and_then(|id| health.brokers.get(&id)) {
                    Some(Ok(())) if partition.isr.len() >= partition.replicas.len() => {}
                    Some(Ok(())) => health.under_replicated.push(position),
                    _ => health.unavailable.push(position),
                }
            }
        }
        health
    }
}

/// Connects to one broker, and returns the outcome with the broker's ID.
async fn probe(id: i32, address: Address, mut config: Config) -> (i32, Result<(), Error>) {
    config.bootstrap = vec![address];
    (id, Client::connect(Tokio, config).await.map(drop))
}

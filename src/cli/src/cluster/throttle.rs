//! Sets and removes Kafka's replication throttle (KIP-73).
//!
//! A throttle has two parts: the rates, and for each topic the lists of the replicas that the rates
//! apply to. The rates are set as the default of all brokers, which also works while a broker is
//! down.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tailwater_client::{Cluster, ConfigChange, ConfigResource, Error, TopicPartition, block_on};
use tailwater_settings::client::BlockingClient;

use super::mover::Move;
use crate::TOPIC_UNKNOWN;

const RATES: [&str; 2] = [
    "leader.replication.throttled.rate",
    "follower.replication.throttled.rate",
];
const LEADERS: &str = "leader.replication.throttled.replicas";
const FOLLOWERS: &str = "follower.replication.throttled.replicas";

/// The throttled replicas of one topic, each as `PARTITION:BROKER`.
#[derive(Default)]
struct ReplicaLists {
    /// The existing replicas, which may send data.
    leaders: Vec<String>,
    /// The added replicas, which receive data.
    followers: Vec<String>,
}

/// The throttle configurations that must be removed again.
#[derive(Default)]
pub(super) struct Throttle {
    topics: BTreeSet<Arc<str>>,
    has_rates: bool,
}

impl Throttle {
    /// Finds the throttle that an earlier run has left behind because it was killed.
    pub(super) fn find(client: &mut BlockingClient, cluster: &Cluster) -> Result<Self, Error> {
        let names: Vec<&str> = cluster.topics.keys().map(|name| &**name).collect();
        let values = block_on(client.topic_config_values(&names, FOLLOWERS))?.into_iter();
        let throttled = values.filter(|(_, value)| !value.is_empty());
        let topics: BTreeSet<_> = throttled.map(|(topic, _)| Arc::from(topic)).collect();
        Ok(Self {
            has_rates: !topics.is_empty(),
            topics,
        })
    }

    pub(super) fn is_set(&self) -> bool {
        self.has_rates || !self.topics.is_empty()
    }

    /// Limits the copying of `moves` to `bytes_per_s` on each broker, and stops limiting the
    /// previous moves.
    pub(super) fn set(
        &mut self,
        client: &mut BlockingClient,
        moves: &[Move],
        bytes_per_s: u64,
    ) -> Result<(), Error> {
        let mut lists: BTreeMap<&Arc<str>, ReplicaLists> = BTreeMap::new();
        for step in moves.iter().filter(|step| !step.added().is_empty()) {
            let TopicPartition {
                topic,
                partition: index,
            } = &step.partition;
            let entry = |broker: &i32| format!("{index}:{broker}");
            let ReplicaLists { leaders, followers } = lists.entry(topic).or_default();
            leaders.extend(step.from.iter().map(entry));
            followers.extend(step.added().iter().map(entry));
        }
        if lists.is_empty() {
            return Ok(());
        }

        // Set the lists before the rates. `remove` uses the opposite order, so the rates are never
        // set without a list. If this process is killed, `find` therefore only needs to look for
        // lists.
        for (topic, ReplicaLists { leaders, followers }) in &lists {
            self.topics.insert(Arc::clone(topic));
            let changes = [(LEADERS, leaders), (FOLLOWERS, followers)]
                .map(|(key, list)| ConfigChange::Set(key.to_owned(), list.join(",")));
            alter_topic(client, topic, &changes)?;
        }

        self.has_rates = true;
        set_rates(client, bytes_per_s)?;

        self.remove_lists(client, |topic| !lists.contains_key(topic))
    }

    pub(super) fn remove(&mut self, client: &mut BlockingClient) -> Result<(), Error> {
        if self.has_rates {
            set_rates(client, 0)?;
            self.has_rates = false;
        }
        self.remove_lists(client, |_| true)
    }

    fn remove_lists(
        &mut self,
        client: &mut BlockingClient,
        is_selected: impl Fn(&Arc<str>) -> bool,
    ) -> Result<(), Error> {
        let changes = [LEADERS, FOLLOWERS].map(|key| ConfigChange::Reset(key.to_owned()));
        for topic in self.topics.clone().into_iter().filter(is_selected) {
            alter_topic(client, &topic, &changes)?;
            self.topics.remove(&topic);
        }
        Ok(())
    }
}

/// Gives the moves that are running under a throttle another rate, or none for 0.
pub(super) fn adjust_rates(client: &mut BlockingClient, bytes_per_s: u64) -> Result<(), Error> {
    let defaults = block_on(client.resource_configs(&ConfigResource::ClusterDefault))?;
    let current = defaults
        .get(RATES[0])
        .and_then(|rate| rate.override_value.as_ref());
    if current.is_some_and(|current| *current != bytes_per_s.to_string()) {
        set_rates(client, bytes_per_s)?;
    }
    Ok(())
}

/// Sets the rates of all brokers, or removes them for 0.
fn set_rates(client: &mut BlockingClient, bytes_per_s: u64) -> Result<(), Error> {
    let rates = RATES.map(|key| match bytes_per_s {
        0 => ConfigChange::Reset(key.to_owned()),
        rate => ConfigChange::Set(key.to_owned(), rate.to_string()),
    });
    block_on(client.alter_broker_configs(None, &rates))
}

/// Changes a topic's configuration, unless the topic has been deleted.
fn alter_topic(
    client: &mut BlockingClient,
    topic: &str,
    changes: &[ConfigChange],
) -> Result<(), Error> {
    let mut alter = || block_on(client.alter_configs(topic, changes, false));
    let altered = match alter() {
        // Retry once, for example after a controller failover. These changes are safe to repeat.
        Err(error) if error.is_retriable() => alter(),
        altered => altered,
    };
    match altered {
        Err(error) if error.code() == Some(TOPIC_UNKNOWN) => Ok(()),
        altered => altered,
    }
}

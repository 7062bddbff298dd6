//! Decides what the console may say about the cluster's state.
//!
//! The metadata alone is not enough. Only the controller removes a failed broker from it, so a
//! cluster that has lost its quorum shows every partition in sync while writes fail. The console
//! therefore also asks whether there is a controller, and *probes* every broker. Neither needs a
//! permission, so all users see the same [`Availability`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use maud::{Html, html};
use tailwater_client::{
    Address, Client, Cluster, Config, Partition, Reassignment, Tokio, Topic, TopicPartition,
};
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

use crate::kafka::Kafka;
use crate::view::{Tone, format};

/// The time in which a broker must accept a connection and answer ApiVersions.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// The time for which all pages share the result of a round of probes.
const PROBE_AGE_MAX: Duration = Duration::from_secs(2);
/// The most brokers that are probed at once.
const PROBES_MAX: usize = 64;

/// The latest round of probes. Pages wait for a round that is in progress.
#[derive(Default)]
pub(crate) struct Probes(Mutex<Option<ProbeRound>>);

struct ProbeRound {
    ended: Instant,
    unresponsive: BTreeSet<i32>,
}

impl Probes {
    /// Returns the brokers of `cluster` that do not respond.
    pub(crate) async fn unresponsive(&self, config: &Config, cluster: &Cluster) -> BTreeSet<i32> {
        // A single broker has just sent the metadata.
        if cluster.brokers.len() <= 1 {
            return BTreeSet::new();
        }

        let mut latest = self.0.lock().await;
        if let Some(round) = &*latest
            && round.ended.elapsed() < PROBE_AGE_MAX
        {
            let mut unresponsive = round.unresponsive.clone();
            unresponsive.retain(|id| cluster.brokers.contains_key(id));
            return unresponsive;
        }

        let mut unresponsive = BTreeSet::new();
        let ids: Vec<i32> = cluster.brokers.keys().copied().collect();
        for ids in ids.chunks(PROBES_MAX) {
            let mut probes = Vec::new();
            for id in ids {
                probes.push(responds(config.clone(), cluster.brokers[id].addr.clone()));
            }
            let results = join_all(probes).await;
            for (id, has_responded) in ids.iter().zip(results) {
                if !has_responded {
                    unresponsive.insert(*id);
                }
            }
        }

        *latest = Some(ProbeRound {
            ended: Instant::now(),
            unresponsive: unresponsive.clone(),
        });
        unresponsive
    }
}

/// Connects to one broker without authenticating.
async fn responds(mut config: Config, address: Address) -> bool {
    config.bootstrap = vec![address];
    config.sasl = None;
    let connected = timeout(PROBE_TIMEOUT, Box::pin(Client::connect(Tokio, config))).await;
    matches!(connected, Ok(Ok(_)))
}

/// The reasons to distrust the metadata.
#[derive(Clone, Default)]
pub(crate) struct Availability {
    /// Whether the broker that sends the metadata has no active controller.
    pub(crate) lacks_controller: bool,
    /// The brokers that the metadata lists as running, but that do not respond to the console.
    pub(crate) unresponsive: BTreeSet<i32>,
    /// The number of brokers that the metadata lists as running.
    pub(crate) broker_count: usize,
}

impl Availability {
    /// Returns whether the metadata can be taken at its word.
    pub(crate) fn is_certain(&self) -> bool {
        !self.lacks_controller && self.unresponsive.is_empty()
    }

    /// Returns the partitions of `topic` whose leader responds. A request for the others would
    /// delay the page until it times out.
    pub(crate) fn reachable(&self, topic: &Topic) -> Vec<TopicPartition> {
        let responds = |id: i32| !self.unresponsive.contains(&id);
        let partitions = topic.partitions.iter();
        partitions
            .filter(|partition| partition.leader.is_some_and(responds))
            .map(|partition| TopicPartition::new(Arc::clone(&topic.name), partition.index))
            .collect()
    }

    /// Renders the banner for the top of every page, unless the metadata can be trusted.
    pub(crate) fn banner(&self) -> Option<Html> {
        if self.is_certain() {
            return None;
        }

        let ids = format::list(&self.unresponsive);
        let silent = match self.unresponsive.len() {
            0 => String::new(),
            1 => format!("Broker {ids} does not respond. "),
            _ => format!("Brokers {ids} do not respond. "),
        };
        let is_majority = 2 * self.unresponsive.len() > self.broker_count;
        let tone = if self.lacks_controller || is_majority {
            Tone::Bad
        } else {
            Tone::Warning
        };

        Some(html! {
            p.banner.(tone.class()) #availability {
                @if self.lacks_controller {
                    strong { @if silent.is_empty() { "Writes may fail. " } @else { "Writes fail. " } }
                    (silent)
                    "There is no active controller, so no partition can replace a failed replica, "
                    "and the state on this page may be out of date."
                } @else {
                    strong { "State unknown. " }
                    (silent)
                    "The console cannot tell whether the partitions there accept writes."
                }
            }
        })
    }
}

/// The state of a partition, or of a topic's worst partition. Later variants are worse.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Condition {
    InSync,
    UnderReplicated,
    /// Under-replicated, in a topic whose `min.insync.replicas` the user may not read.
    MayRejectWrites,
    Unknown,
    /// The partition has a leader, but cannot acknowledge a write with `acks=all`.
    WritesFail,
    Offline,
}

impl Condition {
    pub(crate) fn label(self) -> &'static str {
        match self {
            Self::InSync => "In sync",
            Self::UnderReplicated => "Under-replicated",
            Self::MayRejectWrites => "Under-replicated, writes may fail",
            Self::Unknown => "Unknown",
            Self::WritesFail => "Writes fail",
            Self::Offline => "Offline",
        }
    }

    pub(crate) fn tone(self) -> Tone {
        match self {
            Self::InSync => Tone::Good,
            Self::UnderReplicated | Self::MayRejectWrites | Self::Unknown => Tone::Warning,
            Self::WritesFail | Self::Offline => Tone::Bad,
        }
    }
}

/// What it takes to tell the [`Condition`] of some topics' partitions.
pub(crate) struct Conditions {
    availability: Availability,
    /// `min.insync.replicas` of the under-replicated topics whose configuration the user may read.
    min_isr: BTreeMap<String, String>,
    reassignments: BTreeMap<TopicPartition, Reassignment>,
}

impl Conditions {
    /// Sends requests only if one of `topics` has a replica outside the ISR.
    pub(crate) async fn load(
        client: &mut Kafka,
        availability: &Availability,
        topics: &[Arc<Topic>],
    ) -> Self {
        let mut conditions = Self {
            availability: availability.clone(),
            min_isr: BTreeMap::new(),
            reassignments: BTreeMap::new(),
        };

        let mut names = Vec::new();
        for topic in topics {
            if topic.partitions.iter().any(is_under_replicated) {
                names.push(&*topic.name);
            }
        }
        if !names.is_empty() {
            let min_isr = Box::pin(client.topic_config_values(&names, "min.insync.replicas")).await;
            conditions.min_isr = min_isr.unwrap_or_default();
            conditions.reassignments = Box::pin(client.reassignments()).await.unwrap_or_default();
        }
        conditions
    }

    pub(crate) fn of_topic(&self, topic: &Topic) -> Condition {
        let partitions = topic.partitions.iter();
        let worst = partitions.map(|partition| self.of(topic, partition)).max();
        worst.unwrap_or(Condition::Unknown)
    }

    pub(crate) fn of(&self, topic: &Topic, partition: &Partition) -> Condition {
        if partition.leader.is_none() {
            return Condition::Offline;
        }

        // A write waits for the whole ISR, and only a controller can shrink that.
        let unresponsive = &self.availability.unresponsive;
        let has_silent_replica = partition.isr.iter().any(|id| unresponsive.contains(id));
        if has_silent_replica && self.availability.lacks_controller {
            return Condition::WritesFail;
        }
        if has_silent_replica || self.availability.lacks_controller {
            return Condition::Unknown;
        }
        if !is_under_replicated(partition) {
            return Condition::InSync;
        }

        // The replicas that a reassignment is adding do not raise the required number.
        let name = TopicPartition::new(Arc::clone(&topic.name), partition.index);
        let moving = self.reassignments.get(&name);
        let adding = moving.map_or(0, |moving| moving.adding.len());
        let factor = partition.replicas.len().saturating_sub(adding);
        let min_isr = self.min_isr.get(&*topic.name);
        match min_isr.and_then(|value| value.parse::<usize>().ok()) {
            Some(min_isr) if partition.isr.len() < min_isr.min(factor) => Condition::WritesFail,
            Some(_) => Condition::UnderReplicated,
            None => Condition::MayRejectWrites,
        }
    }
}

fn is_under_replicated(partition: &Partition) -> bool {
    partition.isr.len() < partition.replicas.len()
}

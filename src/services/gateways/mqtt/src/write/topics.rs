//! The metadata of the Kafka topics that MQTT messages are written to, and the partitions that
//! transactions must avoid.
//!
//! [`Topics`] caches metadata and maps messages to partitions. One transaction has the writes of many
//! clients, so a partition that does not respond (*stalls*) would hold them all up.
//! [`StalledPartitions`] keeps such a partition out of further transactions until it responds
//! again.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tailwater_client::{Client, Tokio, Topic, TopicPartition, partition_of_key};
use tailwater_feed::ensure_topic;
use tailwater_service::lock;
use tokio::sync::{Mutex as AsyncMutex, Semaphore};
use tokio::time::Instant;

use super::predecessors::LastWrites;
use crate::compaction::check_not_compacted;
use crate::config::PartitionBy;
use crate::error::{MqttError, Result};
use crate::gateway::Environment;
use crate::message::Message;
use crate::store::{InstanceId, RESOURCE_PREFIX, STATE_TOPIC};

/// The time for which writes rely on a topic's metadata.
pub(super) const METADATA_AGE_MAX: Duration = Duration::from_secs(1);
/// The time after which a lookup moves to another broker.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);
/// The most concurrent probes. Further ones wait.
const PROBES_MAX: usize = 64;

/// The partition of a message.
pub(super) struct Target {
    pub(super) topic: Arc<Topic>,
    pub(super) index: i32,
    /// Whether other publishers may write the message's name to other partitions.
    pub(super) may_split_names: bool,
}

impl Target {
    pub(super) fn position(&self) -> TopicPartition {
        TopicPartition::new(Arc::clone(&self.topic.name), self.index)
    }
}

/// The lookups of one topic.
#[derive(Default)]
struct Lookup {
    client: AsyncMutex<Option<Client<Tokio>>>,
    last: Mutex<Option<LookupResult>>,
}

struct LookupResult {
    /// The time of the request if it has succeeded, and otherwise the time of the failure.
    at: Instant,
    topic: Result<Arc<Topic>>,
}

impl Lookup {
    /// Returns metadata that is recent enough for a caller, or an error from after its call.
    fn cached(&self, called: Instant, age_max: Duration) -> Option<Result<Arc<Topic>>> {
        let last = lock(&self.last);
        let last = last.as_ref()?;
        let valid_until = if last.topic.is_ok() {
            last.at + age_max
        } else {
            last.at
        };
        (valid_until > called).then(|| last.topic.clone())
    }
}

/// The cached metadata of the topics that messages are written to.
pub(crate) struct Topics {
    environment: Arc<Environment>,
    /// The lookups by topic. They are not limited to the configured topics, because a stored will
    /// can name a topic that has since been removed from `--services-routes`.
    lookups: Mutex<HashMap<Arc<str>, Arc<Lookup>>>,
    pub(super) last_writes: LastWrites,
}

impl Topics {
    pub(crate) fn new(environment: &Arc<Environment>) -> Arc<Self> {
        Arc::new(Self {
            environment: Arc::clone(environment),
            lookups: Mutex::default(),
            last_writes: LastWrites::default(),
        })
    }

    /// Returns metadata that is at most `age_max` old, and creates the topic if it is missing.
    /// Callers share requests.
    pub(crate) async fn get(&self, name: &Arc<str>, age_max: Duration) -> Result<Arc<Topic>> {
        let called = Instant::now();
        let lookup = Arc::clone(lock(&self.lookups).entry(Arc::clone(name)).or_default());
        if let Some(cached) = lookup.cached(called, age_max) {
            return cached;
        }

        // Check again under the lock, because another caller may have made the request meanwhile.
        let mut client = lookup.client.lock().await;
        if let Some(cached) = lookup.cached(called, age_max) {
            return cached;
        }

        let requested = Instant::now();
        let found = Box::pin(self.request(&mut client, name)).await;
        let at = if found.is_ok() {
            requested
        } else {
            Instant::now()
        };
        *lock(&lookup.last) = Some(LookupResult {
            at,
            topic: found.clone(),
        });
        found
    }

    async fn request(&self, client: &mut Option<Client<Tokio>>, name: &str) -> Result<Arc<Topic>> {
        let client = match client {
            Some(client) => client,
            None => {
                let connect = self
                    .environment
                    .connect_with(|config| config.request_timeout = LOOKUP_TIMEOUT);
                client.insert(connect.await?)
            }
        };

        let topic = ensure_topic(client, name).await?;
        if name != STATE_TOPIC {
            check_not_compacted(client, name).await?;
        }
        Ok(topic)
    }

    /// Returns the partition of each message. Each topic is looked up once, so that a change of its
    /// partition count cannot separate the messages.
    pub(super) async fn locate(&self, messages: Vec<&Message>) -> Vec<Result<Target>> {
        let mut topics = HashMap::new();
        let mut targets = Vec::with_capacity(messages.len());
        for message in messages {
            let name = &message.topic;
            if !topics.contains_key(&**name) {
                let found = self.get(name, METADATA_AGE_MAX).await;
                topics.insert(Arc::clone(name), found);
            }

            let partition_by = self.environment.config.partition_by;
            let key = match partition_by {
                PartitionBy::Client => message.client_id.as_bytes(),
                PartitionBy::Name => message.name.as_bytes(),
            };
            targets.push(topics[&**name].clone().map(|topic: Arc<Topic>| Target {
                index: partition_of_key(key, topic.partitions.len() as i32),
                may_split_names: partition_by == PartitionBy::Client && topic.partitions.len() > 1,
                topic,
            }));
        }
        targets
    }

    /// Like [`Self::locate`], for messages that are written all or not at all.
    pub(super) async fn locate_all(&self, messages: &[Message]) -> Result<Vec<Target>> {
        let targets = self.locate(Vec::from_iter(messages)).await;
        targets.into_iter().collect()
    }
}

/// The partitions that have stalled a transaction. Such a partition joins no further transaction
/// until a *probe*, a transaction of its own, has succeeded.
pub(super) struct StalledPartitions {
    environment: Arc<Environment>,
    instance: InstanceId,
    /// The stalled partitions, each with whether its probe is running.
    partitions: Mutex<HashMap<TopicPartition, bool>>,
    probes: Semaphore,
}

impl StalledPartitions {
    pub(super) fn new(environment: &Arc<Environment>, instance: InstanceId) -> Arc<Self> {
        Arc::new(Self {
            environment: Arc::clone(environment),
            instance,
            partitions: Mutex::default(),
            probes: Semaphore::new(PROBES_MAX),
        })
    }

    pub(super) fn insert(&self, partition: TopicPartition) {
        tracing::warn!(
            topic = &*partition.topic,
            partition = partition.partition,
            "a partition has stalled an MQTT transaction"
        );
        lock(&self.partitions).entry(partition).or_default();
    }

    /// Fails if a partition has no leader or is stalled. Starts probes for the stalled ones.
    pub(super) fn check(self: &Arc<Self>, targets: &[Target]) -> Result<()> {
        let mut stalled = lock(&self.partitions);
        let mut unavailable = None;
        for target in targets {
            let leader = target
                .topic
                .partition(target.index)
                .and_then(|partition| partition.leader);
            if leader.is_none() {
                unavailable = Some(target.position());
            } else if let Some(is_probing) = stalled.get_mut(&target.position()) {
                if !*is_probing {
                    *is_probing = true;
                    tokio::spawn(Arc::clone(self).probe(target.position()));
                }
                unavailable = Some(target.position());
            }
        }

        match unavailable {
            Some(partition) => Err(MqttError::unavailable(format!(
                "partition {partition} accepts no writes"
            ))),
            None => Ok(()),
        }
    }

    async fn probe(self: Arc<Self>, partition: TopicPartition) {
        let _turn = self.probes.acquire().await;
        let id = format!("{RESOURCE_PREFIX}{}.probe.{partition}", self.instance);
        let probe = async {
            let mut client = self.environment.connect().await?;
            Ok::<_, MqttError>(client.probe_partition(&id, &partition).await?)
        };
        let probed = Box::pin(probe).await;

        match probed {
            // The partition has responded, even if with a rejection. Admit it again, so that
            // publishers get the rejection rather than wait.
            Ok(()) | Err(MqttError::Rejected(_)) => lock(&self.partitions).remove(&partition),
            // The partition is still stalled. Mark its probe as ended, so that the next write
            // starts another.
            Err(_) => lock(&self.partitions).insert(partition, false),
        };
    }
}

//! Asks Tailwater brokers which of their *shards* (per-CPU threads) own a topic's partitions, and
//! which partitions have moved between shards.
//!
//! Brokers return both as JSON in read-only configuration keys, which DescribeConfigs returns only
//! to a query for that key alone. Other brokers, such as Apache Kafka, do not know the keys.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use kafka_protocol::messages::DescribeConfigsRequest;
use kafka_protocol::messages::describe_configs_request::DescribeConfigsResource;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tailwater_security::Operation;

use crate::admin::{BROKER, TOPIC};
use crate::client::text;
use crate::{Client, Error, Runtime, Topic};

/// A completed move of some partitions of one topic between two shards of a broker.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardMove {
    /// The Unix time at which the move ended, in ms.
    pub time_ms: i64,
    /// The broker's ID.
    pub broker: i32,
    /// The topic's name.
    pub topic: String,
    /// The indexes of the partitions.
    pub partitions: Vec<i32>,
    /// The shard that they left.
    pub from_shard: u16,
    /// The shard that took them over.
    pub to_shard: u16,
    /// The time for which produces had to wait, in microseconds.
    pub pause_us: u64,
    /// Why the partitions moved, as a phrase.
    pub reason: String,
}

impl ShardMove {
    /// The broker key whose value lists the broker's latest moves. It omits the topics that the
    /// user may not describe.
    pub const CONFIG: &str = "shard.moves";
}

/// The shards of a topic's partitions, and the topic's latest moves.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TopicShards {
    /// The shard that owns each partition, by partition index.
    pub shards: BTreeMap<i32, u16>,
    /// The moves, newest first.
    pub moves: Vec<ShardMove>,
}

impl TopicShards {
    /// The topic key whose value is the responding broker's `TopicShards`.
    pub const CONFIG: &str = "shard.placement";
}

impl<R: Runtime> Client<R> {
    /// Returns the shard of each partition on its leader, and the topic's moves on the brokers that
    /// have an in-sync replica. Returns `None` if a broker does not report shards. Does not retry.
    ///
    /// # Errors
    /// Fails if a broker does not respond, or the user may not describe the topic.
    pub async fn topic_shards(&mut self, topic: &Topic) -> Result<Option<TopicShards>, Error> {
        let online = || {
            let partitions = topic.partitions.iter();
            partitions.filter(|partition| partition.leader.is_some())
        };
        let brokers: BTreeSet<i32> = online()
            .flat_map(|partition| partition.isr.iter().copied())
            .collect();

        let mut merged = TopicShards::default();
        for broker in brokers {
            let reported: Option<TopicShards> = self
                .json_config(broker, TOPIC, &topic.name, TopicShards::CONFIG)
                .await
                .map_err(|error| error.on_topic(Operation::Describe, &topic.name))?;
            let Some(reported) = reported else {
                return Ok(None);
            };

            for partition in online().filter(|partition| partition.leader == Some(broker)) {
                if let Some(shard) = reported.shards.get(&partition.index) {
                    merged.shards.insert(partition.index, *shard);
                }
            }
            merged.moves.extend(reported.moves);
        }
        merged.moves.sort_by_key(|moved| Reverse(moved.time_ms));
        Ok(Some(merged))
    }

    /// Returns the latest moves of all running brokers, newest first, without those of the topics
    /// that the user may not describe. Returns `None` if a broker does not report moves. Does not
    /// retry.
    ///
    /// # Errors
    /// Fails if a broker does not respond, or the user lacks DESCRIBE_CONFIGS on the cluster.
    pub async fn shard_moves(&mut self) -> Result<Option<Vec<ShardMove>>, Error> {
        let mut moves = Vec::new();
        for broker in self.describe_brokers().await?.brokers.into_keys() {
            let reported: Option<Vec<ShardMove>> = self
                .json_config(broker, BROKER, &broker.to_string(), ShardMove::CONFIG)
                .await?;
            let Some(reported) = reported else {
                return Ok(None);
            };
            moves.extend(reported);
        }
        moves.sort_by_key(|moved| Reverse(moved.time_ms));
        Ok(Some(moves))
    }

    /// Asks `broker` for one key of a resource, and parses the value. Returns `None` if the broker
    /// has no such value, and an error if the value is malformed.
    pub(crate) async fn json_config<T: DeserializeOwned>(
        &mut self,
        broker: i32,
        kind: i8,
        name: &str,
        key: &str,
    ) -> Result<Option<T>, Error> {
        let resource = DescribeConfigsResource::default()
            .with_resource_type(kind)
            .with_resource_name(text(name))
            .with_configuration_keys(Some(vec![text(key)]));
        let request = |_| DescribeConfigsRequest::default().with_resources(vec![resource.clone()]);
        let response = self.request_node(broker, 4, request).await?;

        // A long value arrives as several entries with the same name.
        let mut json = String::new();
        for found in &response.results {
            Error::check(found.error_code, found.error_message.as_deref(), || {
                format!("reading {key} from broker {broker}")
            })?;
            let entries = found.configs.iter().filter(|entry| &*entry.name == key);
            json.extend(entries.filter_map(|entry| entry.value.as_deref()));
        }
        if json.is_empty() {
            return Ok(None);
        }

        serde_json::from_str(&json).map(Some).map_err(|error| {
            self.malformed_response(format!("cannot parse {key} of broker {broker}: {error}"))
        })
    }
}

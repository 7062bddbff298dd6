//! The operations on topics that the HTTP, gRPC and GraphQL gateways share: listing, describing,
//! creating, altering and deleting.
//!
//! Each operation checks its arguments, and makes Kafka requests with the credentials of the
//! gateway's client, the *caller*. The last `bool` of the client's admin calls is `only_validate`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::json;
use tailwater_client::{ConfigChange, NewTopic};
use tailwater_service::Caller;
use utoipa::ToSchema;

use super::audit::Audit;
use super::check::{check_range, check_topic_name};
use super::error::ApiError;
use super::metadata::{self, describe_new, forget};

const PARTITIONS_MAX: i32 = 10_000;
const CONFIGS_MAX: usize = 200;
/// The longest string that every version of the Kafka protocol can carry.
const STRING_BYTES_MAX: usize = i16::MAX as usize;

/// A topic in a list.
#[derive(Serialize, ToSchema)]
pub struct TopicSummary {
    /// The topic's name.
    pub name: String,
    /// The partition count.
    pub partitions: usize,
    /// Whether the brokers manage the topic.
    pub internal: bool,
}

/// A topic with its offsets and configuration.
#[derive(Serialize, ToSchema)]
pub struct TopicDescription {
    /// The topic's name.
    pub name: String,
    /// The ID, which changes when the topic is recreated.
    pub id: String,
    /// Whether the brokers manage the topic.
    pub internal: bool,
    /// The partitions, by index.
    pub partitions: Vec<PartitionDescription>,
    /// The effective values, or null without the DescribeConfigs permission. Sensitive values are
    /// omitted.
    pub configs: Option<BTreeMap<String, String>>,
}

/// A partition. Its leader and offsets are null while it has no leader.
#[derive(Serialize, ToSchema)]
pub struct PartitionDescription {
    /// The partition's index.
    pub partition: i32,
    /// The leader's node ID.
    pub leader: Option<i32>,
    /// The node IDs of the replicas.
    pub replicas: Vec<i32>,
    /// The node IDs of the in-sync replicas.
    pub isr: Vec<i32>,
    /// The earliest offset.
    pub start_offset: Option<i64>,
    /// The end of the committed records.
    pub end_offset: Option<i64>,
}

/// A topic to create. The broker's defaults apply to what is left out.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TopicCreation {
    /// The topic's name.
    #[schema(pattern = "^[a-zA-Z0-9._-]{1,249}$")]
    pub name: String,
    /// The partition count.
    #[schema(minimum = 1, maximum = 10000)]
    pub partitions: Option<i32>,
    /// The number of replicas of each partition.
    #[schema(minimum = 1, maximum = 32767)]
    pub replication_factor: Option<i16>,
    /// The values that override the defaults.
    #[serde(default)]
    pub configs: BTreeMap<String, String>,
}

/// Changes to a topic.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TopicChange {
    /// The new partition count, which cannot be lower than the current one.
    #[schema(minimum = 1, maximum = 10000)]
    pub partitions: Option<i32>,
    /// The values to set. Null resets a key to its default.
    #[serde(default)]
    pub configs: BTreeMap<String, Option<String>>,
}

/// Checks the lengths of one of `count` configs.
fn check_config(count: usize, name: &str, value: Option<&str>) -> Result<(), ApiError> {
    check_range("the number of configs", count, 0..=CONFIGS_MAX)?;
    let longest = name.len().max(value.map_or(0, str::len));
    check_range("a config's length", longest, 0..=STRING_BYTES_MAX)
}

/// Lists the topics that the caller may describe, by name.
pub async fn list(caller: &Caller) -> Result<Vec<TopicSummary>, ApiError> {
    let mut client = caller.client().await?;
    let cluster = Box::pin(client.describe(None)).await?;
    let topics = cluster.topics.values().map(|topic| TopicSummary {
        name: topic.name.to_string(),
        partitions: topic.partitions.len(),
        internal: topic.is_internal,
    });
    Ok(topics.collect())
}

/// Describes a topic.
pub async fn describe(caller: &Caller, name: &str) -> Result<TopicDescription, ApiError> {
    check_topic_name(name)?;
    let mut client = caller.client().await?;
    let topic = metadata::describe(&mut client, name).await;
    let topic = Audit::topic(caller, "Describe", name).access(topic)?;

    let bounds = Box::pin(client.bounds(&topic)).await?;
    let partitions = topic.partitions.iter().map(|partition| {
        let offsets = bounds.get(&partition.index);
        PartitionDescription {
            partition: partition.index,
            leader: partition.leader,
            replicas: partition.replicas.clone(),
            isr: partition.isr.clone(),
            start_offset: offsets.map(|offsets| offsets.start),
            end_offset: offsets.map(|offsets| offsets.end),
        }
    });

    // Reading the configs needs a further permission, without which they are left out.
    let configs = match Box::pin(client.configs(name)).await {
        Ok(entries) => {
            let entries = entries.into_iter();
            Some(
                entries
                    .filter_map(|entry| Some((entry.name, entry.value?)))
                    .collect(),
            )
        }
        Err(error) if error.is_unauthorized() => None,
        Err(error) => return Err(error.into()),
    };

    Ok(TopicDescription {
        name: name.to_string(),
        id: topic.id.to_string(),
        internal: topic.is_internal,
        partitions: partitions.collect(),
        configs,
    })
}

/// Creates a topic.
pub async fn create(caller: &Caller, input: TopicCreation) -> Result<(), ApiError> {
    check_topic_name(&input.name)?;
    check_range("partitions", input.partitions, 1..=PARTITIONS_MAX)?;
    check_range("replication_factor", input.replication_factor, 1..=i16::MAX)?;
    for (name, value) in &input.configs {
        check_config(input.configs.len(), name, Some(value))?;
    }

    let keys: Vec<_> = input.configs.keys().collect();
    let details = json!({"partitions": input.partitions, "configs": keys});
    let new = NewTopic {
        name: input.name,
        partitions: input.partitions,
        replicas: input.replication_factor,
        configs: input.configs.into_iter().collect(),
    };

    let mut client = caller.client().await?;
    let created = Box::pin(client.create_topic(&new, false)).await;
    Audit::topic(caller, "Create", &new.name).change(created, details)?;

    // Wait for the metadata to propagate, and ignore a failure. The topic exists even if the caller
    // cannot see it.
    _ = describe_new(&mut client, &new.name).await;
    Ok(())
}

/// Changes a topic's configuration, and then adds partitions.
pub async fn alter(caller: &Caller, topic: &str, input: TopicChange) -> Result<(), ApiError> {
    check_topic_name(topic)?;
    check_range("partitions", input.partitions, 1..=PARTITIONS_MAX)?;
    let mut changes = Vec::new();
    for (name, value) in &input.configs {
        check_config(input.configs.len(), name, value.as_deref())?;
        changes.push(match value {
            Some(value) => ConfigChange::Set(name.clone(), value.clone()),
            None => ConfigChange::Reset(name.clone()),
        });
    }

    let mut client = caller.client().await?;
    let alter = Audit::topic(caller, "Alter", topic);
    let current = alter.access(metadata::describe(&mut client, topic).await)?;
    let is_change = |count: &i32| usize::try_from(*count) != Ok(current.partitions.len());
    let count = input.partitions.filter(is_change);

    // Validate the new count first, so that an invalid count leaves the configuration unchanged.
    if let Some(count) = count {
        alter.access(Box::pin(client.add_partitions(topic, count, true)).await)?;
    }

    if !changes.is_empty() {
        let altered = Box::pin(client.alter_configs(topic, &changes, false)).await;
        let details = json!({"configs": input.configs.keys().collect::<Vec<_>>()});
        Audit::topic(caller, "AlterConfigs", topic).change(altered, details)?;
    }
    if let Some(count) = count {
        let added = Box::pin(client.add_partitions(topic, count, false)).await;
        alter.change(added, json!({"partitions": count}))?;
    }
    Ok(())
}

/// Deletes a topic.
pub async fn delete(caller: &Caller, topic: &str) -> Result<(), ApiError> {
    check_topic_name(topic)?;
    let mut client = caller.client().await?;
    let deleted = Box::pin(client.delete_topic(topic)).await;
    Audit::topic(caller, "Delete", topic).change(deleted, json!({}))?;

    // Remove the topic from the cache of writable topics, so that the caller's next write looks it
    // up again.
    forget(caller, topic);
    Ok(())
}

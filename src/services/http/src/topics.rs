//! Topic administration.

use std::collections::BTreeMap;

use axum::http::StatusCode;
use axum::{Extension, Json};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tailwater_client::{ConfigChange, NewTopic};
use tailwater_service::Caller;
use utoipa::ToSchema;

use crate::error::ApiError;
use crate::metadata::{describe, describe_new, forget};
use crate::request::{Audit, RawBody, TopicPath, check_range, check_topic_name};

const PARTITIONS_MAX: i32 = 10_000;
const CONFIGS_MAX: usize = 200;
/// The longest string that every version of the Kafka protocol can carry.
const STRING_BYTES_MAX: usize = i16::MAX as usize;

/// The topics that the caller may describe.
#[derive(Serialize, ToSchema)]
pub(crate) struct TopicList {
    topics: Vec<TopicSummary>,
}

#[derive(Serialize, ToSchema)]
struct TopicSummary {
    name: String,
    partitions: usize,
    internal: bool,
}

/// A topic with its offsets and configuration.
#[derive(Serialize, ToSchema)]
pub(crate) struct TopicDescription {
    name: String,
    id: String,
    internal: bool,
    partitions: Vec<PartitionDescription>,
    /// The effective values, or null without the DescribeConfigs permission. Sensitive values are omitted.
    configs: Option<BTreeMap<String, String>>,
}

/// A partition. Its leader and offsets are null while it has no leader.
#[derive(Serialize, ToSchema)]
struct PartitionDescription {
    partition: i32,
    leader: Option<i32>,
    replicas: Vec<i32>,
    isr: Vec<i32>,
    start_offset: Option<i64>,
    /// The end of the committed records.
    end_offset: Option<i64>,
}

/// A topic to create. The broker's defaults apply to what is left out.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct TopicCreation {
    #[schema(pattern = "^[a-zA-Z0-9._-]{1,249}$")]
    name: String,
    #[schema(minimum = 1, maximum = 10000)]
    partitions: Option<i32>,
    #[schema(minimum = 1, maximum = 32767)]
    replication_factor: Option<i16>,
    #[serde(default)]
    configs: BTreeMap<String, String>,
}

#[derive(Serialize, ToSchema)]
pub(crate) struct CreatedTopic {
    name: String,
}

/// Changes to a topic.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct TopicChange {
    /// The new partition count, which cannot be lower than the current one.
    #[schema(minimum = 1, maximum = 10000)]
    partitions: Option<i32>,
    /// The values to set. Null resets a key to its default.
    #[serde(default)]
    configs: BTreeMap<String, Option<String>>,
}

fn check_config(count: usize, name: &str, value: Option<&str>) -> Result<(), ApiError> {
    check_range("the number of configs", count, 0..=CONFIGS_MAX)?;
    let longest = name.len().max(value.map_or(0, str::len));
    check_range("a config's length", longest, 0..=STRING_BYTES_MAX)
}

/// List topics
#[utoipa::path(get, path = "/v1/topics", tag = "topics",
    responses((status = 200, description = "The topics, by name", body = TopicList)))]
pub(crate) async fn list_topics(
    Extension(caller): Extension<Caller>,
) -> Result<Json<TopicList>, ApiError> {
    let mut client = caller.client().await?;
    let cluster = Box::pin(client.describe(None)).await?;
    let topics = cluster.topics.values().map(|topic| TopicSummary {
        name: topic.name.to_string(),
        partitions: topic.partitions.len(),
        internal: topic.is_internal,
    });
    let topics = topics.collect();
    Ok(Json(TopicList { topics }))
}

/// Describe a topic
#[utoipa::path(get, path = "/v1/topics/{topic}", tag = "topics", params(TopicPath),
    responses((status = 200, description = "The topic", body = TopicDescription)))]
pub(crate) async fn describe_topic(
    Extension(caller): Extension<Caller>,
    TopicPath { topic: name }: TopicPath,
) -> Result<Json<TopicDescription>, ApiError> {
    let mut client = caller.client().await?;
    let topic = describe(&mut client, &name).await;
    let topic = Audit::topic(&caller, "Describe", &name).access(topic)?;
    let bounds = Box::pin(client.bounds(&topic)).await?;
    let configs = match Box::pin(client.configs(&name)).await {
        Err(error) if error.is_unauthorized() => None,
        entries => {
            let entries = entries?.into_iter();
            Some(
                entries
                    .filter_map(|it| Some((it.name, it.value?)))
                    .collect(),
            )
        }
    };
    let partitions = topic.partitions.iter().map(|it| PartitionDescription {
        partition: it.index,
        leader: it.leader,
        replicas: it.replicas.clone(),
        isr: it.isr.clone(),
        start_offset: bounds.get(&it.index).map(|bounds| bounds.0),
        end_offset: bounds.get(&it.index).map(|bounds| bounds.1),
    });
    Ok(Json(TopicDescription {
        name: name.to_string(),
        id: topic.id.to_string(),
        internal: topic.is_internal,
        partitions: partitions.collect(),
        configs,
    }))
}

/// Create a topic
#[utoipa::path(post, path = "/v1/topics", tag = "topics", request_body = TopicCreation, responses(
    (status = 201, description = "The topic has been created", body = CreatedTopic),
    (status = 409, description = "The topic exists", body = ApiError),
))]
pub(crate) async fn create_topic(
    Extension(caller): Extension<Caller>,
    body: RawBody,
) -> Result<(StatusCode, Json<CreatedTopic>), ApiError> {
    let input: TopicCreation = body.json_object()?;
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
    Audit::topic(&caller, "Create", &new.name).change(created, details)?;
    // Gives the metadata time to propagate. The topic exists even if the caller cannot see it.
    _ = describe_new(&mut client, &new.name).await;
    Ok((StatusCode::CREATED, Json(CreatedTopic { name: new.name })))
}

/// Change a topic's configuration or add partitions
#[utoipa::path(patch, path = "/v1/topics/{topic}", tag = "topics", params(TopicPath), request_body = TopicChange,
    responses(
        (status = 204, description = "The topic has been changed"),
        (status = 409, description = "The topic's partitions are being reassigned", body = ApiError),
    ),
)]
pub(crate) async fn alter_topic(
    Extension(caller): Extension<Caller>,
    TopicPath { topic }: TopicPath,
    body: RawBody,
) -> Result<StatusCode, ApiError> {
    let input: TopicChange = body.json_object()?;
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
    let alter = Audit::topic(&caller, "Alter", &topic);
    let current = alter.access(describe(&mut client, &topic).await)?;
    let is_change = |count: &i32| usize::try_from(*count) != Ok(current.partitions.len());
    let count = input.partitions.filter(is_change);
    // Validated first, so that an invalid count leaves the configuration unchanged.
    if let Some(count) = count {
        alter.access(Box::pin(client.add_partitions(&topic, count, true)).await)?;
    }
    if !changes.is_empty() {
        let altered = Box::pin(client.alter_configs(&topic, &changes, false)).await;
        let details = json!({"configs": input.configs.keys().collect::<Vec<_>>()});
        Audit::topic(&caller, "AlterConfigs", &topic).change(altered, details)?;
    }
    if let Some(count) = count {
        let added = Box::pin(client.add_partitions(&topic, count, false)).await;
        alter.change(added, json!({"partitions": count}))?;
    }
    Ok(StatusCode::NO_CONTENT)
}

/// Delete a topic
#[utoipa::path(delete, path = "/v1/topics/{topic}", tag = "topics", params(TopicPath),
    responses((status = 204, description = "The topic has been deleted")))]
pub(crate) async fn delete_topic(
    Extension(caller): Extension<Caller>,
    TopicPath { topic }: TopicPath,
) -> Result<StatusCode, ApiError> {
    let mut client = caller.client().await?;
    let deleted = Box::pin(client.delete_topic(&topic)).await;
    Audit::topic(&caller, "Delete", &topic).change(deleted, json!({}))?;
    forget(&caller, &topic);
    Ok(StatusCode::NO_CONTENT)
}

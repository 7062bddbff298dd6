//! The REST Proxy v2 routes that describe brokers, topics and partitions, and the checks with which
//! the other routes find out whether a topic or a partition exists.
//!
//! All of them ask the brokers with the caller's credentials. `describe(None)` requests the
//! metadata of all topics, and `describe_brokers()` only the brokers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use axum::Extension;
use axum::response::Response;
use serde_json::{Value, json};
use tailwater_client::{
    Client, Cluster, Error as KafkaError, ErrorCode, OffsetLookup, OffsetQuery, Partition, Tokio,
    Topic, TopicPartition,
};
use tailwater_service::Caller;

use super::error::ProxyError;
use super::json_response;
use super::request::PathParams;

const TOPIC_NAME_BYTES_MAX: usize = 249;

/// Checks that a topic can have this name, before the name is sent to a broker.
pub(super) fn check_topic_name(name: &str) -> Result<(), ProxyError> {
    let is_legal = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    let is_reserved = matches!(name, "" | "." | "..");
    if !is_reserved && name.len() <= TOPIC_NAME_BYTES_MAX && name.bytes().all(is_legal) {
        Ok(())
    } else {
        Err(ProxyError::TopicNotFound(name.to_owned()))
    }
}

/// Returns a topic of a metadata response, or `None` if it does not exist.
pub(super) fn topic_in(cluster: &Cluster, name: &str) -> Result<Option<Arc<Topic>>, ProxyError> {
    let topic = cluster.topics.get(name);
    let topic = topic.filter(|topic| topic.error != ErrorCode::UnknownTopicOrPartition.code());
    let error = topic.map_or(0, |topic| topic.error);
    KafkaError::check(error, None, || format!("topic {name}"))?;
    Ok(topic.cloned())
}

/// Fetches a topic's current metadata, bypassing the client's cache.
pub(super) async fn find_topic(
    client: &mut Client<Tokio>,
    name: &str,
) -> Result<Arc<Topic>, ProxyError> {
    check_topic_name(name)?;
    let cluster = client.describe(Some(&[name])).await?;
    topic_in(&cluster, name)?.ok_or_else(|| ProxyError::TopicNotFound(name.to_owned()))
}

pub(super) fn find_partition(topic: &Topic, index: i32) -> Result<&Partition, ProxyError> {
    let missing = || ProxyError::PartitionNotFound(topic.name.to_string(), index);
    topic.partition(index).ok_or_else(missing)
}

/// Checks that the partitions exist. A Kafka client would otherwise retry a missing partition until
/// its timeout.
pub(super) async fn check_partitions(
    client: &mut Client<Tokio>,
    partitions: &[TopicPartition],
) -> Result<(), ProxyError> {
    let names: BTreeSet<&str> = partitions
        .iter()
        .map(|partition| &*partition.topic)
        .collect();
    names.iter().try_for_each(|name| check_topic_name(name))?;

    let cluster = client.describe(Some(&Vec::from_iter(names))).await?;
    for TopicPartition {
        topic: name,
        partition: index,
    } in partitions
    {
        let missing = || ProxyError::TopicNotFound(name.to_string());
        let topic = topic_in(&cluster, name)?.ok_or_else(missing)?;
        find_partition(&topic, *index)?;
    }
    Ok(())
}

fn partition_json(partition: &Partition) -> Value {
    let replica = |broker: &i32| {
        json!({
            "broker": broker,
            "leader": partition.leader == Some(*broker),
            "in_sync": partition.isr.contains(broker),
        })
    };
    json!({
        "partition": partition.index,
        "leader": partition.leader.unwrap_or(-1),
        "replicas": partition.replicas.iter().map(replica).collect::<Value>(),
    })
}

pub(super) async fn brokers(Extension(caller): Extension<Caller>) -> Result<Response, ProxyError> {
    let cluster = caller.client().await?.describe_brokers().await?;
    let ids = Vec::from_iter(cluster.brokers.into_keys());
    Ok(json_response(&json!({ "brokers": ids })))
}

pub(super) async fn topics(Extension(caller): Extension<Caller>) -> Result<Response, ProxyError> {
    let cluster = caller.client().await?.describe(None).await?;
    let topics = cluster.topics.values().filter(|topic| !topic.is_internal);
    Ok(json_response(&topics.map(|topic| &*topic.name).collect()))
}

pub(super) async fn topic(
    Extension(caller): Extension<Caller>,
    PathParams(name): PathParams<String>,
) -> Result<Response, ProxyError> {
    let mut client = caller.client().await?;
    let topic = find_topic(&mut client, &name).await?;
    let entries = client.configs(&name).await?.into_iter();
    let configs: BTreeMap<_, _> = entries.map(|entry| (entry.name, entry.value)).collect();
    Ok(json_response(&json!({
        "name": name,
        "configs": configs,
        "partitions": topic.partitions.iter().map(partition_json).collect::<Value>(),
    })))
}

pub(super) async fn partitions(
    Extension(caller): Extension<Caller>,
    PathParams(name): PathParams<String>,
) -> Result<Response, ProxyError> {
    let topic = find_topic(&mut *caller.client().await?, &name).await?;
    let partitions = topic.partitions.iter().map(partition_json);
    Ok(json_response(&partitions.collect()))
}

pub(super) async fn partition(
    Extension(caller): Extension<Caller>,
    PathParams((name, index)): PathParams<(String, i32)>,
) -> Result<Response, ProxyError> {
    let topic = find_topic(&mut *caller.client().await?, &name).await?;
    let partition = find_partition(&topic, index)?;
    Ok(json_response(&partition_json(partition)))
}

pub(super) async fn offsets(
    Extension(caller): Extension<Caller>,
    PathParams((name, index)): PathParams<(String, i32)>,
) -> Result<Response, ProxyError> {
    let mut client = caller.client().await?;
    let topic = find_topic(&mut client, &name).await?;
    find_partition(&topic, index)?;

    let query = |at| [OffsetLookup::new(Arc::clone(&topic.name), index, at)];
    let beginning = client.offsets_or_end(&query(OffsetQuery::Earliest)).await?;
    let end = client
        .offsets_or_end(&query(OffsetQuery::HighWatermark))
        .await?;
    Ok(json_response(
        &json!({ "beginning_offset": beginning.first(), "end_offset": end.first() }),
    ))
}

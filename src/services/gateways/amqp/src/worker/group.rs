//! The share groups behind queues and subscriptions: where they start, and when they are deleted.
//!
//! A *subscription* is what JMS calls a durable or a shared subscription to a topic. Its group has
//! the receiver's container ID and link name in its name, and starts at the end of the topic. A
//! client *unsubscribes* from a durable subscription by closing its link instead of only detaching
//! it. JMS clients attach a link without a source for that purpose, which [`unsubscribe`] serves.
//!
//! A new queue's offsets are reset, which needs only Read on the group. Setting
//! `share.auto.offset.reset` would need AlterConfigs.

use std::collections::BTreeSet;
use std::sync::Arc;

use fe2o3_amqp_types::definitions::AmqpError;
use tailwater_client::{
    Client, Committed, ConfigResource, ErrorCode, OffsetLookup, OffsetQuery, Tokio, Topic,
    TopicPartition,
};
use tokio::sync::watch;

use super::{Demand, Worker, WorkerEvent};
use crate::error::{Failure, Result};
use crate::terminus::{Group, GroupKind};

/// Gives a group its starting offsets, if it is new to the topic. By default it would start
/// wherever the topic ends at its first fetch.
pub(super) async fn initialize(
    worker: &Worker,
    client: &mut Client<Tokio>,
    group: &Group,
    topic: &Topic,
) -> Result<()> {
    // A volatile subscription starts afresh whenever it has no members.
    let topics = started_topics(client, &group.id).await?;
    if topics.contains(&topic.name) && group.kind != GroupKind::Volatile {
        return Ok(());
    }

    let start = if group.kind == GroupKind::Queue {
        OffsetQuery::Earliest
    } else {
        // As in JMS, subscribing to another topic under the same name replaces the subscription.
        if !topics.is_empty() && !topics.contains(&topic.name) {
            Box::pin(delete(worker, &group.id)).await?;
        }
        OffsetQuery::HighWatermark
    };

    let partitions = topic.partitions.iter();
    let query = Vec::from_iter(
        partitions
            .map(|partition| OffsetLookup::new(Arc::clone(&topic.name), partition.index, start)),
    );
    let offsets = Box::pin(client.offsets_or_end(&query)).await?;
    let partitions = query
        .into_iter()
        .map(|lookup| TopicPartition::new(lookup.topic, lookup.partition));
    let starts: Committed = partitions.zip(offsets).collect();
    match Box::pin(client.reset_share_offsets(&group.id, &starts)).await {
        Err(error) if error.error_code() == Some(ErrorCode::NonEmptyGroup) => {
            Box::pin(check_active_group(client, &group.id, topic)).await
        }
        result => Ok(result?),
    }
}

/// Checks that a group with members, whose offsets cannot be reset, will skip no record. That is so
/// if another receiver has just initialized it, or if it is configured to start at the beginning.
async fn check_active_group(client: &mut Client<Tokio>, group: &str, topic: &Topic) -> Result<()> {
    if started_topics(client, group).await?.contains(&topic.name) {
        return Ok(());
    }

    let resource = ConfigResource::Group(group.to_owned());
    let configs = Box::pin(client.resource_configs(&resource))
        .await
        .unwrap_or_default();
    match configs
        .get("share.auto.offset.reset")
        .and_then(|config| config.value.as_deref())
    {
        Some("earliest") => Ok(()),
        _ => Err(Failure::new(
            AmqpError::ResourceLocked,
            format!(
                "share group {group} has members and would skip the topic's records; set its \
                 share.auto.offset.reset to earliest"
            ),
        )),
    }
}

/// Checks that a volatile subscription which this link has joined still has its offsets. Its
/// previous member may have deleted it between [`initialize`] and the join.
pub(super) async fn check_joined(worker: &Worker, group: &Group) -> Result<()> {
    if group.kind != GroupKind::Volatile {
        return Ok(());
    }

    let mut client = worker.peer.caller.client().await?;
    if started_topics(&mut client, &group.id).await?.is_empty() {
        return Err(Failure::new(
            AmqpError::ResourceDeleted,
            "the subscription has just ended with its last consumer; attach again",
        ));
    }
    Ok(())
}

/// Returns the topics in which a share group has a start offset.
async fn started_topics(client: &mut Client<Tokio>, group: &str) -> Result<BTreeSet<Arc<str>>> {
    let offsets = Box::pin(client.share_offsets(group)).await?;
    let started = offsets
        .into_iter()
        .filter(|(_, offset)| offset.start_offset >= 0);
    Ok(started.map(|(partition, _)| partition.topic).collect())
}

/// Deletes a subscription that ends with this link, which has left the group. `is_closed` says that
/// the client has closed the link.
pub(super) async fn finish(worker: &Worker, group: &Group, is_closed: bool) -> Result<()> {
    match group.kind {
        GroupKind::Durable if is_closed => Box::pin(delete(worker, &group.id)).await,
        GroupKind::Volatile => {
            // This fails while the group has other members. A group that is left behind is
            // harmless, because its next member resets it.
            _ = Box::pin(delete(worker, &group.id)).await;
            Ok(())
        }
        GroupKind::Durable | GroupKind::Queue => Ok(()),
    }
}

async fn delete(worker: &Worker, group: &str) -> Result<()> {
    let caller = &worker.peer.caller;
    let mut client = caller.client().await?;
    let Err(error) = Box::pin(client.delete_group(group)).await else {
        caller.audit_change("DeleteGroup", "Group", group, serde_json::json!({}));
        return Ok(());
    };

    match error.error_code() {
        Some(ErrorCode::GroupIdNotFound) => Ok(()),
        Some(ErrorCode::NonEmptyGroup) => Err(Failure::new(
            AmqpError::ResourceLocked,
            format!("subscription {group} cannot be deleted while it has consumers"),
        )),
        _ => Err(worker.audited(error, "Delete", "Group", group)),
    }
}

/// Serves a receiver without a source: tells it the topic of the durable subscription that its name
/// identifies, and deletes the subscription if the client then closes the link.
pub(crate) async fn unsubscribe(
    worker: Worker,
    group: Group,
    mut demand: watch::Receiver<Demand>,
) -> Result<()> {
    let mut client = worker.peer.caller.client().await?;
    let topics = started_topics(&mut client, &group.id).await;
    drop(client);

    let topics = topics.map_err(|error| worker.audited(error, "Describe", "Group", &group.id))?;
    let Some(topic) = topics.first() else {
        return Err(Failure::new(
            AmqpError::NotFound,
            format!(
                "the link has no source, and there is no durable subscription {}",
                group.id
            ),
        ));
    };
    worker.emit(WorkerEvent::Found(Arc::clone(topic)));
    worker.emit(WorkerEvent::Ready);

    // The wait fails when the link detaches.
    if demand.wait_for(|demand| demand.credit > 0).await.is_ok() {
        return Err(Failure::invalid(
            "a link without a source can only unsubscribe; to receive, attach with the topic",
        ));
    }
    let is_closed = demand.borrow().is_closed;
    finish(&worker, &group, is_closed).await
}

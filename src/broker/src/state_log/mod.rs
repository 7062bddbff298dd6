//! Logs the metadata changes that this node applies, as a history for operators.
//!
//! Shard 0 calls [`log_update`] with each metadata update, which writes one event per change to the
//! `tracing` target [`STATE_TARGET`], like Kafka's `state-change.log`. Changes to broker
//! registrations are not logged here, because the active controller logs them.
//!
//! Metadata records carry no reason, so it is derived from the metadata before and after a change.
//! Every node can therefore log it, but cannot tell a lagging follower from a stalled disk.

mod partitions;

use std::collections::BTreeMap;

use tailwater_coordinator::state_log::{STATE_TARGET, truncated};
use tailwater_metadata::config::{BrokerSettings, Overrides};
use tailwater_metadata::security::SecurityRecord;
use tailwater_metadata::{MetadataImage, MetadataRecord, Phase, PlacementReason, RestorableTopic};
use tracing::{Level, info};
use uuid::Uuid;

use partitions::PartitionLogger;

/// Logs the `records` that turned `before` into `after`. `records` is `None` if `after` comes from
/// a snapshot.
pub(crate) fn log_update(
    before: &MetadataImage,
    after: &MetadataImage,
    records: Option<&[MetadataRecord]>,
) {
    if !tracing::enabled!(target: STATE_TARGET, Level::WARN) {
        return;
    }
    let Some(records) = records else {
        let version = after.version();
        let topics = after.topic_count();
        return info!(target: STATE_TARGET, version, topics, "metadata loaded");
    };

    let mut partitions = PartitionLogger::new(before, after);
    for record in records {
        log_record(record, before, after, &mut partitions);
    }
}

/// Logs why a topic was created although no CreateTopics request named it. Only the node that
/// requested the creation knows the reason.
pub(crate) fn log_auto_creation(topic: &str) {
    let reason = "a client asked for its metadata";
    info!(target: STATE_TARGET, topic, reason, "topic was created automatically");
}

/// Logs one record. `partition_logger` handles the changes of partition states.
fn log_record<'a>(
    record: &'a MetadataRecord,
    before: &MetadataImage,
    after: &MetadataImage,
    partition_logger: &mut PartitionLogger<'a>,
) {
    let name_of = |id: &Uuid| {
        let topic = after.topic_by_id(*id).or_else(|| before.topic_by_id(*id));
        topic.map(|topic| &*topic.name)
    };

    match record {
        MetadataRecord::CreateTopic {
            id,
            name,
            partitions,
            overrides,
            ..
        } => {
            let state = after.topic_by_id(*id).and_then(|topic| topic.state(0));
            let replicas = state.map(|state| state.replicas.len());
            let topic = &**name;
            let configs = redacted(overrides);
            info!(
                target: STATE_TARGET,
                topic,
                %id,
                partitions,
                replicas,
                ?configs,
                "topic created"
            );
        }
        MetadataRecord::CreateMirror { id, name, .. } => {
            info!(target: STATE_TARGET, topic = &**name, %id, "mirror topic created");
        }
        MetadataRecord::DeleteTopic { id } => {
            info!(target: STATE_TARGET, topic = name_of(id), %id, "topic deleted");
        }
        MetadataRecord::SetPartitions { id, partitions } => {
            info!(target: STATE_TARGET, topic = name_of(id), partitions, "partition count raised");
        }
        MetadataRecord::SetTopicOverrides { id, overrides } => {
            let configs = redacted(overrides);
            info!(
                target: STATE_TARGET,
                topic = name_of(id),
                ?configs,
                "topic configuration changed"
            );
        }
        MetadataRecord::SetBrokerValues { scope, values } => {
            info!(
                target: STATE_TARGET,
                ?scope,
                configs = ?redacted(values),
                "broker configuration changed"
            );
        }
        MetadataRecord::SetBrokerConfigs { id, values } => {
            info!(
                target: STATE_TARGET,
                broker = id,
                configs = ?redacted(values),
                "broker configuration changed"
            );
        }
        MetadataRecord::SetResourceConfigs { resource, .. }
            if resource.kind == tailwater_metadata::config::ResourceKind::LINK_IMPORTS => {}
        MetadataRecord::SetResourceConfigs { resource, values } => {
            info!(
                target: STATE_TARGET,
                name = resource.name,
                configs = ?values,
                "group, subscription or link configuration changed"
            );
        }
        MetadataRecord::SetOrigin { id, origin } => {
            let phase = phase_name(&origin.phase);
            info!(target: STATE_TARGET, topic = name_of(id), phase, "mirror topic changed");
        }
        MetadataRecord::SetPlacement { id, .. } => log_placement(after, *id),
        MetadataRecord::SetFeatureLevel { name, level } => {
            info!(target: STATE_TARGET, feature = name, to = level, "feature level changed");
        }
        MetadataRecord::KeepDeletedTopic(topic) => log_grace_period(topic),
        MetadataRecord::SetRemoteDeletion { id, is_pending } => {
            log_remote_deletion(before, *id, *is_pending)
        }
        MetadataRecord::SetPartitionStates { id, states } => partition_logger.log(*id, states),
        MetadataRecord::Secure(record) => log_security(record),
        MetadataRecord::SetGracePeriods(_)
        | MetadataRecord::GrantProducerIds { .. }
        | MetadataRecord::SetJournalMarks { .. }
        | MetadataRecord::SetOwner { .. }
        | MetadataRecord::SetBroker(_)
        | MetadataRecord::RemoveBroker { .. } => {}
    }
}

fn log_grace_period(topic: &RestorableTopic) {
    info!(
        target: STATE_TARGET,
        topic = &*topic.name,
        id = %topic.id,
        grace_ms = topic.grace_ms,
        "deleted topic stays restorable from remote storage"
    );
}

/// Logs the end of a grace period, or of the removal of a topic's objects.
fn log_remote_deletion(before: &MetadataImage, id: Uuid, is_pending: bool) {
    if !is_pending {
        info!(target: STATE_TARGET, %id, "deleted topic removed from remote storage");
    } else if let Some(topic) = before.restorable_topic(id) {
        let topic = &*topic.name;
        info!(target: STATE_TARGET, topic, %id, "deleted topic is no longer restorable");
    }
}

fn phase_name(phase: &Phase) -> &'static str {
    match phase {
        Phase::Following => "following",
        Phase::Promoting { .. } => "promoting",
        Phase::Promoted { .. } => "promoted",
    }
}

/// Logs a topic's placement, unless it is the one that the topic was created with.
fn log_placement(image: &MetadataImage, id: Uuid) {
    if let Some(topic) = image.topic_by_id(id)
        && topic.placement_cause.reason != PlacementReason::Created
    {
        // The rate limit counts each `reason` separately, so a phrase with numbers is a `cause`.
        info!(
            target: STATE_TARGET,
            topic = &*topic.name,
            first_slot = topic.placement.first,
            width = topic.placement.width,
            cause = topic.placement_cause.reason.to_string(),
            "topic placement changed"
        );
    }
}

/// Logs that access has changed. The details are for the audit log.
fn log_security(record: &SecurityRecord) {
    match record {
        SecurityRecord::AddAcls(acls) => {
            info!(target: STATE_TARGET, count = acls.len(), "ACLs added")
        }
        SecurityRecord::RemoveAcls(acls) => {
            info!(target: STATE_TARGET, count = acls.len(), "ACLs removed")
        }
        SecurityRecord::SetCredential(user, mechanism, credential) => {
            let user = truncated(user);
            let is_deleted = credential.is_none();
            info!(target: STATE_TARGET, user, ?mechanism, is_deleted, "SCRAM credential changed");
        }
        SecurityRecord::SetToken(token) => {
            info!(
                target: STATE_TARGET,
                owner = truncated(&token.owner),
                "delegation token issued or changed"
            );
        }
        SecurityRecord::RemoveToken(_) => info!(target: STATE_TARGET, "delegation token removed"),
        SecurityRecord::SetQuotas(entity, quotas) => {
            info!(target: STATE_TARGET, ?entity, ?quotas, "quotas changed")
        }
        SecurityRecord::SetSecret(_) => {}
    }
}

/// Returns `configs` for the log, with secrets hidden and long keys and values truncated.
fn redacted(configs: &Overrides) -> BTreeMap<&str, &str> {
    let entries = configs.iter().map(|(key, value)| {
        if BrokerSettings::is_secret(key) {
            (truncated(key), "[hidden]")
        } else {
            (truncated(key), truncated(value))
        }
    });
    entries.collect()
}

//! Handles AlterPartitionReassignments and ListPartitionReassignments (KIP-455).
//!
//! [`alter`] forwards the new replica lists to the active controller. [`list`] needs no controller:
//! a reassignment is in progress if this broker's metadata shows replicas being added or removed.

use std::collections::{BTreeMap, BTreeSet};

use tailwater_broker::{BrokerError, code_of};
use tailwater_metadata::cluster_request::AlterReassignmentsRequest;
use tailwater_metadata::error_code::NONE;
use tailwater_metadata::{BrokerIds, Topic};
use tailwater_security::Operation;
use tailwater_shards::{YieldBudget, YieldingIterator};
use tailwater_wire::Response;
use tailwater_wire::messages::alter_partition_reassignments_request::ReassignablePartition;
use tailwater_wire::messages::alter_partition_reassignments_response::{
    ReassignablePartitionResponse, ReassignableTopicResponse,
};
use tailwater_wire::messages::list_partition_reassignments_response::{
    OngoingPartitionReassignment, OngoingTopicReassignment,
};
use tailwater_wire::messages::{
    AlterPartitionReassignmentsRequest, AlterPartitionReassignmentsResponse,
    ListPartitionReassignmentsRequest, ListPartitionReassignmentsResponse,
};

use super::common::{
    authorize_cluster, broker_ids, check_name_length, message, milliseconds, topic_name,
};
use crate::request::RequestContext;
use crate::security::Change;
use crate::shard::Shard;

/// Handles AlterPartitionReassignments: starts or cancels reassignments, and audits the outcome for
/// each partition.
pub(crate) async fn alter(
    shard: &Shard,
    context: &RequestContext,
    request: AlterPartitionReassignmentsRequest,
) -> Response {
    let outcomes = reassign(shard, context, &request).await;

    // An error of the whole request is repeated for every partition.
    let authorizer = context.authorizer(shard);
    let mut work = YieldBudget::default();
    let mut topics = Vec::new();
    let mut position = 0;
    for topic in request.topics {
        let mut partitions = Vec::new();
        for partition in &topic.partitions {
            work.spend(1).await;
            let outcome = match &outcomes {
                Ok(outcomes) => outcomes
                    .get(position)
                    .cloned()
                    .unwrap_or(Err(BrokerError::RequestTimedOut)),
                Err(error) => Err(error.clone()),
            };
            position += 1;

            authorizer.audit_change(code_of(&outcome), || Change::Reassign {
                topic: (**topic.name).into(),
                partition: partition.partition_index,
                replicas: target(partition),
            });

            let response = ReassignablePartitionResponse::default()
                .with_partition_index(partition.partition_index)
                .with_error_code(code_of(&outcome));
            partitions.push(response.with_error_message(message(&outcome)));
        }
        topics.push(
            ReassignableTopicResponse::default()
                .with_name(topic.name)
                .with_partitions(partitions),
        );
    }

    Response::AlterPartitionReassignments(
        AlterPartitionReassignmentsResponse::default()
            .with_allow_replication_factor_change(request.allow_replication_factor_change)
            .with_error_code(code_of(&outcomes))
            .with_error_message(message(&outcomes))
            .with_responses(topics),
    )
}

/// Returns the target replicas, or `None` for a cancellation.
fn target(partition: &ReassignablePartition) -> Option<BrokerIds> {
    Some(partition.replicas.as_ref()?.iter().map(|id| id.0).collect())
}

/// Sends the reassignments to the controller. Returns one result per partition, in request order.
async fn reassign(
    shard: &Shard,
    context: &RequestContext,
    request: &AlterPartitionReassignmentsRequest,
) -> Result<Vec<Result<(), BrokerError>>, BrokerError> {
    authorize_cluster(&context.authorizer(shard), Operation::Alter)?;
    for topic in &request.topics {
        check_name_length(&topic.name)?;
    }

    let all = request.topics.iter().flat_map(|topic| {
        let partitions = topic.partitions.iter();
        partitions.map(|partition| {
            (
                topic.name.to_string(),
                partition.partition_index,
                target(partition),
            )
        })
    });
    let reassignments = AlterReassignmentsRequest {
        reassignments: all.collect_yielding().await,
        allow_replication_factor_change: request.allow_replication_factor_change,
    };

    // The outer error means that the controller did not respond, and the inner error that it
    // rejected the whole request.
    let outcomes = shard
        .broker
        .call_controller(reassignments, milliseconds(request.timeout_ms))
        .await??;
    let outcomes = outcomes
        .into_iter()
        .map(|outcome| outcome.map_err(BrokerError::from));
    Ok(outcomes.collect_yielding().await)
}

/// Lists the ongoing reassignments from this broker's metadata.
pub(crate) async fn list(
    shard: &Shard,
    context: &RequestContext,
    request: ListPartitionReassignmentsRequest,
) -> Response {
    let allowed = authorize_cluster(&context.authorizer(shard), Operation::Describe);
    let response = ListPartitionReassignmentsResponse::default()
        .with_error_code(code_of(&allowed))
        .with_error_message(message(&allowed));
    if response.error_code != NONE {
        return Response::ListPartitionReassignments(response);
    }

    let image = shard.broker.image();
    let mut work = YieldBudget::default();
    let mut topics = Vec::new();
    if let Some(requested) = request.topics {
        // Merge the entries first, so that a topic or partition that is named twice is listed once.
        let mut by_name = BTreeMap::<_, BTreeSet<i32>>::new();
        for topic in requested {
            work.spend(1 + topic.partition_indexes.len()).await;
            by_name
                .entry(topic.name)
                .or_default()
                .extend(topic.partition_indexes);
        }
        for (name, indexes) in by_name {
            work.spend(1 + indexes.len()).await;
            topics.extend(image.topic(&name).and_then(|topic| ongoing(topic, indexes)));
        }
    } else {
        for topic in image.topics() {
            work.spend(1 + topic.states.len()).await;
            topics.extend(ongoing(topic, 0..topic.partitions));
        }
    }
    Response::ListPartitionReassignments(response.with_topics(topics))
}

/// Returns the ongoing reassignments among a topic's partitions `indexes`, or `None` if there are
/// none.
fn ongoing(
    topic: &Topic,
    indexes: impl IntoIterator<Item = i32>,
) -> Option<OngoingTopicReassignment> {
    let mut partitions = Vec::new();
    for index in indexes {
        let Some(state) = topic.state(index) else {
            continue;
        };
        if state.adding_replicas.is_empty() && state.removing_replicas.is_empty() {
            continue;
        }

        partitions.push(
            OngoingPartitionReassignment::default()
                .with_partition_index(index)
                .with_replicas(broker_ids(&state.replicas))
                .with_adding_replicas(broker_ids(&state.adding_replicas))
                .with_removing_replicas(broker_ids(&state.removing_replicas)),
        );
    }

    if partitions.is_empty() {
        return None;
    }
    Some(
        OngoingTopicReassignment::default()
            .with_name(topic_name(&topic.name))
            .with_partitions(partitions),
    )
}

//! Handles the group protocol of Kafka Streams (KIP-1071).
//!
//! Heartbeats and descriptions authorize the group and the topics of its topology, and call the
//! group's coordinator. The reply to a heartbeat lists the topology's internal topics (changelog
//! and repartition topics) that do not exist yet. The handler then creates those topics with the
//! member's permissions.
//!
//! Kafka stores the processing graphs of KIP-1331 only in a Java plug-in, and has none by default.
//! Like such a broker, this one never asks for a graph, and reports that none is stored.

use std::sync::Arc;
use std::time::Duration;

use tailwater_broker::{BrokerError, code_of};
use tailwater_codec::messages as m;
use tailwater_group::{GroupError, MISSING_CLIENT_TAGS, Reply, Request, topology_topics};
use tailwater_metadata::error_code::TOPIC_ALREADY_EXISTS;
use tailwater_metadata::{
    CreateTopic, OFFSETS_TOPIC, STREAMS_FEATURE, TRANSACTIONS_TOPIC, check_topic_name,
};
use tailwater_security::Operation;
use tailwater_shards::YieldingIterator as _;
use tailwater_wire::{Flexible, Response};

use super::common::QUOTA_EXCEEDED;
use super::groups::{
    ErrorFields, admit, authorize_topics, describe_each, error_fields, identity,
    unexpected_response,
};
use crate::request::RequestContext;
use crate::security::{AUTHORIZED_OPERATIONS_OMITTED, Authorizer, Change};
use crate::shard::Shard;

/// The longest wait for the creation of internal topics. The next heartbeat tries again.
const CREATE_WAIT_MAX: Duration = Duration::from_secs(3);
/// The `topology_description_status` of a group whose processing graph is not stored.
const DESCRIPTION_NOT_STORED: i8 = 1;

/// Handles StreamsGroupHeartbeat.
pub(crate) async fn heartbeat(
    shard: &Shard,
    context: &RequestContext,
    Flexible(request): Flexible<m::StreamsGroupHeartbeatRequest>,
) -> Response {
    let result = Box::pin(try_heartbeat(shard, context, Box::new(request))).await;
    let ErrorFields {
        error_code,
        error_message,
    } = error_fields(&result);
    let mut response = m::StreamsGroupHeartbeatResponse {
        error_code,
        error_message,
        ..result.unwrap_or_default()
    };

    // Only a member that stays in the group is told the acceptable lag.
    if response.member_epoch <= 0 {
        response.acceptable_recovery_lag = -1;
    }

    // The list of statuses is never null. A client fails on a status that its version lacks.
    let statuses = response.status.get_or_insert_default();
    if context.header.version == 0 {
        statuses.retain(|status| status.status_code != MISSING_CLIENT_TAGS);
    }
    Response::StreamsGroupHeartbeat(Flexible(response))
}

async fn try_heartbeat(
    shard: &Shard,
    context: &RequestContext,
    request: Box<m::StreamsGroupHeartbeatRequest>,
) -> Result<m::StreamsGroupHeartbeatResponse, GroupError> {
    let authorizer = context.authorizer(shard);
    admit(
        &authorizer,
        STREAMS_FEATURE,
        Operation::Read,
        &request.group_id,
    )?;

    // The topology may name only valid topics that are not the broker's own, and that the client
    // may describe.
    let topics = || request.topology.iter().flat_map(topology_topics);
    let is_forbidden = |name: &&Arc<str>| {
        matches!(&***name, OFFSETS_TOPIC | TRANSACTIONS_TOPIC) || check_topic_name(name).is_err()
    };
    if let Some(name) = topics().find(is_forbidden) {
        return Err(GroupError::InvalidTopology(format!(
            "A topology cannot use the topic `{name}`."
        )));
    }
    authorize_topics(&authorizer, topics())?;

    let group = request.group_id.clone();
    let request = Request::StreamsHeartbeat(identity(context), request);
    let broker = context.charging_broker(shard);
    let mut reply = match broker.call_group_coordinator(group, request).await? {
        Reply::StreamsHeartbeat(result) => *result?,
        other => unexpected_response(&other),
    };

    // Create the missing internal topics. If that fails, append the reason to the last status,
    // where the application sees it.
    if !reply.missing_topics.is_empty()
        && let Err(reason) = create_internal_topics(shard, context, reply.missing_topics).await
        && let Some(status) = reply.response.status.iter_mut().flatten().next_back()
    {
        status.status_detail = format!("{} {reason}", status.status_detail).into();
    }
    Ok(reply.response)
}

/// Why a topology's internal topics were not created. The member sees the message.
#[derive(Debug, thiserror::Error)]
enum InternalTopicError {
    #[error("The application needs the CREATE permission on {0}.")]
    Denied(Arc<str>),
    #[error("{QUOTA_EXCEEDED}")]
    QuotaExceeded,
    #[error("Creating {name} failed: {error}")]
    Failed { name: String, error: BrokerError },
}

/// Creates internal topics with the member's permissions and quota. Returns the first failure.
async fn create_internal_topics(
    shard: &Shard,
    context: &RequestContext,
    topics: Vec<m::InternalTopic>,
) -> Result<(), InternalTopicError> {
    let authorizer = context.authorizer(shard);
    if let Some(topic) = topics
        .iter()
        .find(|topic| !authorizer.authorize_topic_or_cluster(Operation::Create, &topic.name))
    {
        return Err(InternalTopicError::Denied(topic.name.clone()));
    }
    let partition_count = topics.iter().map(|topic| topic.partitions as usize).sum();
    if !context.try_charge_mutations(shard, partition_count) {
        return Err(InternalTopicError::QuotaExceeded);
    }

    let topics = topics.iter().map(to_create_topic).collect();
    let outcomes = shard
        .broker
        .create_topics(authorizer.requester(), topics, false, CREATE_WAIT_MAX)
        .await;

    // Audit every outcome. A topic that already exists is no failure.
    let mut first_failure = None;
    for (name, result) in outcomes {
        authorizer.audit_change(code_of(&result), || Change::AutoCreateTopic((*name).into()));
        if let Err(error) = result
            && error.code() != TOPIC_ALREADY_EXISTS
        {
            first_failure.get_or_insert(InternalTopicError::Failed { name, error });
        }
    }
    first_failure.map_or(Ok(()), Err)
}

fn to_create_topic(topic: &m::InternalTopic) -> CreateTopic {
    // A topology asks for the default replication factor with 0, and CreateTopics with -1.
    let replication_factor = if topic.replication_factor == 0 {
        -1
    } else {
        topic.replication_factor
    };
    let configs = topic
        .topic_configs
        .iter()
        .map(|config| (config.key.to_string(), Some(config.value.to_string())));
    CreateTopic {
        name: topic.name.to_string(),
        num_partitions: topic.partitions,
        replication_factor,
        assignments: Vec::new(),
        configs: configs.collect(),
    }
}

/// Handles StreamsGroupDescribe. A group is described only if the client may describe all topics of
/// its topology.
pub(crate) async fn describe(
    shard: &Shard,
    context: &RequestContext,
    Flexible(request): Flexible<m::StreamsGroupDescribeRequest>,
) -> Response {
    let authorizer = context.authorizer(shard);
    let outcomes = describe_each(
        shard,
        context,
        STREAMS_FEATURE,
        request.group_ids,
        request.include_authorized_operations,
        Request::StreamsDescribe,
    )
    .await;

    let groups = outcomes.into_iter().map(|outcome| {
        let result = outcome.reply.and_then(|reply| {
            let mut group = match reply {
                Reply::StreamsDescribed(group) => group?,
                other => unexpected_response(&other),
            };
            authorize_topology(&authorizer, &group)?;
            if request.include_topology_description {
                group.topology_description_status = DESCRIPTION_NOT_STORED;
            }
            Ok(group)
        });

        let ErrorFields {
            error_code,
            error_message,
        } = error_fields(&result);
        m::DescribedStreamsGroup {
            group_id: outcome.group,
            authorized_operations: result
                .as_ref()
                .map_or(AUTHORIZED_OPERATIONS_OMITTED, |_| outcome.operations),
            error_code,
            error_message,
            ..result.unwrap_or_default()
        }
    });
    Response::StreamsGroupDescribe(Flexible(m::StreamsGroupDescribeResponse {
        throttle_time_ms: 0,
        groups: groups.collect_yielding().await,
    }))
}

/// Handles StreamsGroupTopologyDescriptionUpdate, which a client sends only if it was asked to.
pub(crate) fn update_topology_description(
    shard: &Shard,
    context: &RequestContext,
    Flexible(request): Flexible<m::StreamsGroupTopologyDescriptionUpdateRequest>,
) -> Response {
    let authorizer = context.authorizer(shard);
    let admitted = admit(
        &authorizer,
        STREAMS_FEATURE,
        Operation::Read,
        &request.group_id,
    );
    let result: Result<(), _> = admitted.and(Err(GroupError::NoTopologyDescriptions));

    let ErrorFields {
        error_code,
        error_message,
    } = error_fields(&result);
    let response = m::StreamsGroupTopologyDescriptionUpdateResponse {
        throttle_time_ms: 0,
        error_code,
        error_message,
    };
    Response::StreamsGroupTopologyDescriptionUpdate(Flexible(response))
}

/// Checks that the client may describe every topic in a group's topology.
fn authorize_topology(
    authorizer: &Authorizer<'_>,
    group: &m::DescribedStreamsGroup,
) -> Result<(), GroupError> {
    let subtopologies = group
        .topology
        .iter()
        .flat_map(|topology| &topology.subtopologies)
        .flatten();
    for subtopology in subtopologies {
        let internal = subtopology
            .state_changelog_topics
            .iter()
            .chain(&subtopology.repartition_source_topics);
        authorize_topics(authorizer, internal.map(|topic| &topic.name))?;
        authorize_topics(authorizer, &subtopology.source_topics)?;
        authorize_topics(authorizer, &subtopology.repartition_sink_topics)?;
    }
    Ok(())
}

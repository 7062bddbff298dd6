//! StreamsGroupHeartbeat and StreamsGroupDescribe (KIP-1071).

use std::time::Duration;

use tailwater_broker::code_of;
use tailwater_codec::messages as m;
use tailwater_group::{GroupError, Reply, Request, topology_topics};
use tailwater_metadata::error_code::TOPIC_ALREADY_EXISTS;
use tailwater_metadata::{
    CreateTopic, OFFSETS_TOPIC, STREAMS_FEATURE, TRANSACTIONS_TOPIC, check_topic_name,
};
use tailwater_security::Operation;
use tailwater_shards::YieldingIterator as _;
use tailwater_wire::{Flexible, Response};

use super::common::QUOTA_EXCEEDED;
use super::groups::{
    admit, authorize_topics, describe_each, error_fields, identity, unexpected_response,
};
use crate::request::RequestContext;
use crate::security::Change;
use crate::shard::Shard;

/// The longest wait for the creation of internal topics. The next heartbeat tries again.
const CREATE_WAIT_MAX: Duration = Duration::from_secs(3);

pub(crate) async fn heartbeat(
    shard: &Shard,
    context: &RequestContext,
    Flexible(request): Flexible<m::StreamsGroupHeartbeatRequest>,
) -> Response {
    let result = Box::pin(try_heartbeat(shard, context, Box::new(request))).await;
    let (error_code, error_message) = error_fields(&result);
    let mut response = m::StreamsGroupHeartbeatResponse {
        error_code,
        error_message,
        ..result.unwrap_or_default()
    };
    response.status.get_or_insert_default();
    Response::StreamsGroupHeartbeat(Flexible(response))
}

async fn try_heartbeat(
    shard: &Shard,
    context: &RequestContext,
    request: Box<m::StreamsGroupHeartbeatRequest>,
) -> Result<m::StreamsGroupHeartbeatResponse, GroupError> {
    let authorizer = context.authorizer(shard);
    let topics = || request.topology.iter().flat_map(topology_topics);
    admit(
        &authorizer,
        STREAMS_FEATURE,
        Operation::Read,
        &request.group_id,
    )?;
    if let Some(name) = topics().find(|it| {
        matches!(&***it, OFFSETS_TOPIC | TRANSACTIONS_TOPIC) || check_topic_name(it).is_err()
    }) {
        return Err(GroupError::InvalidTopology(format!(
            "A topology cannot use the topic `{name}`."
        )));
    }
    authorize_topics(&authorizer, topics())?;
    let mut reply = match shard
        .broker
        .call_group_coordinator(
            request.group_id.clone(),
            Request::StreamsHeartbeat(identity(context), request),
        )
        .await?
    {
        Reply::StreamsHeartbeat(result) => *result?,
        other => unexpected_response(&other),
    };
    if !reply.missing_topics.is_empty()
        && let Err(reason) = create(shard, context, reply.missing_topics).await
        && let Some(status) = reply.response.status.iter_mut().flatten().next_back()
    {
        status.status_detail = format!("{} {reason}", status.status_detail).into();
    }
    Ok(reply.response)
}

/// Creates internal topics with the member's permissions and quota. Returns the first failure.
async fn create(
    shard: &Shard,
    context: &RequestContext,
    topics: Vec<m::InternalTopic>,
) -> Result<(), String> {
    let authorizer = context.authorizer(shard);
    if let Some(topic) = topics
        .iter()
        .find(|it| !authorizer.authorize_topic_or_cluster(Operation::Create, &it.name))
    {
        return Err(format!(
            "The application needs the CREATE permission on {}.",
            topic.name
        ));
    }
    if !context.try_charge_mutations(shard, topics.iter().map(|it| it.partitions as usize).sum()) {
        return Err(QUOTA_EXCEEDED.to_owned());
    }
    let topics = topics.iter().map(|it| CreateTopic {
        name: it.name.to_string(),
        num_partitions: it.partitions,
        replication_factor: if it.replication_factor == 0 {
            -1
        } else {
            it.replication_factor
        },
        assignments: Vec::new(),
        configs: it
            .topic_configs
            .iter()
            .map(|it| (it.key.to_string(), Some(it.value.to_string())))
            .collect(),
    });
    let mut first = Ok(());
    for (name, result) in shard
        .broker
        .create_topics(topics.collect(), false, CREATE_WAIT_MAX)
        .await
    {
        authorizer.audit_change(code_of(&result), || Change::AutoCreateTopic((*name).into()));
        if let Err(error) = result
            && error.code() != TOPIC_ALREADY_EXISTS
        {
            first = first.and(Err(format!("Creating {name} failed: {error}")));
        }
    }
    first
}

pub(crate) async fn describe(
    shard: &Shard,
    context: &RequestContext,
    Flexible(request): Flexible<m::StreamsGroupDescribeRequest>,
) -> Response {
    let authorizer = context.authorizer(shard);
    let replies = describe_each(
        shard,
        context,
        STREAMS_FEATURE,
        request.group_ids,
        request.include_authorized_operations,
        Request::StreamsDescribe,
    )
    .await;
    let groups = replies
        .into_iter()
        .map(|(group_id, authorized_operations, reply)| {
            let result = reply.and_then(|reply| {
                let Reply::StreamsDescribed(group) = reply else {
                    unexpected_response(&reply)
                };
                for part in group
                    .iter()
                    .flat_map(|it| &it.topology)
                    .flat_map(|it| &it.subtopologies)
                    .flatten()
                {
                    let internal = part
                        .state_changelog_topics
                        .iter()
                        .chain(&part.repartition_source_topics)
                        .map(|it| &it.name);
                    authorize_topics(
                        &authorizer,
                        internal
                            .chain(&part.source_topics)
                            .chain(&part.repartition_sink_topics),
                    )?;
                }
                group
            });
            let (error_code, error_message) = error_fields(&result);
            m::DescribedStreamsGroup {
                group_id,
                authorized_operations,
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

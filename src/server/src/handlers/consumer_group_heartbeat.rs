//! Handles ConsumerGroupHeartbeat, with which a member joins, stays in or leaves a consumer group
//! (KIP-848).
//!
//! The handler authorizes the request and passes it to the group's coordinator. The coordinator
//! does not evaluate regular expressions. When it needs to know which topics match a member's
//! expression, it replies with `UnresolvedRegex`. The handler then matches the expression against
//! the topics that the client may describe, and sends the heartbeat again with the result.

use std::sync::Arc;

use tailwater_group::{
    ConsumerHeartbeat, ConsumerHeartbeatReply, GroupError, RegexMatches, Reply, Request,
};
use tailwater_security::{Operation, ResourceType, is_reserved_topic};
use tailwater_wire::Response;
use tailwater_wire::messages::consumer_group_heartbeat_response::{Assignment, TopicPartitions};
use tailwater_wire::messages::{ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse};

use super::common::text;
use super::groups::{identity, owned, owned_option, shown, unexpected_response};
use crate::request::RequestContext;
use crate::shard::Shard;

/// The first version in which the client must supply its member ID. Before it, the coordinator may
/// generate one.
const MEMBER_ID_FROM: i16 = 1;

pub(crate) async fn handle(
    shard: &Shard,
    context: &RequestContext,
    request: ConsumerGroupHeartbeatRequest,
) -> Response {
    let authorizer = context.authorizer(shard);
    if !authorizer.authorize_group(Operation::Read, &request.group_id) {
        return Response::ConsumerGroupHeartbeat(failed(&GroupError::Denied));
    }
    let mut names = request.subscribed_topic_names.iter().flatten();
    if !names.all(|name| authorizer.authorize_topic(Operation::Describe, name)) {
        return Response::ConsumerGroupHeartbeat(failed(&GroupError::TopicDenied));
    }

    let mut heartbeat = from_request(context, request);

    // The access scope is a digest of the client's topic permissions. The coordinator shares the
    // matches of a regular expression only between members with the same scope.
    heartbeat.access_scope = authorizer.topic_scope();
    let result = match send(shard, context, heartbeat.clone()).await {
        Err(GroupError::UnresolvedRegex(regex)) => {
            Box::pin(resolve_and_send(shard, context, heartbeat, regex)).await
        }
        result => result,
    };

    Response::ConsumerGroupHeartbeat(result.map_or_else(|error| failed(&error), to_response))
}

/// Sends a heartbeat to the group's coordinator.
async fn send(
    shard: &Shard,
    context: &RequestContext,
    heartbeat: ConsumerHeartbeat,
) -> Result<ConsumerHeartbeatReply, GroupError> {
    let group = heartbeat.group.clone();
    let request = Request::ConsumerHeartbeat(heartbeat);
    let broker = context.charging_broker(shard);
    match broker.call_group_coordinator(group, request).await? {
        Reply::ConsumerHeartbeat(result) => result,
        other => unexpected_response(&other),
    }
}

/// Matches the member's regular expression against the topics that the requester may describe, and
/// repeats the heartbeat with the result.
async fn resolve_and_send(
    shard: &Shard,
    context: &RequestContext,
    mut heartbeat: ConsumerHeartbeat,
    regex: Arc<str>,
) -> Result<ConsumerHeartbeatReply, GroupError> {
    let principal = context.session.access.principal();
    let mut pattern = shard.regex_queue.compile(&principal, &regex).await?;

    // Take the metadata image only after the wait to compile the pattern, and use that one image
    // for the topics, the ACLs and the member's access scope.
    let authorizer = context.authorizer(shard);
    let names = authorizer
        .image()
        .topics()
        .map(|topic| Arc::clone(&topic.name));

    // Leave out the topics of services and jobs. A wildcard ACL lets a member describe them but not
    // read them, so a subscription to `.*` would fail.
    let is_visible = |name: &str| {
        !is_reserved_topic(name)
            && authorizer.is_allowed(Operation::Describe, ResourceType::Topic, name)
    };
    heartbeat.access_scope = authorizer.topic_scope();
    heartbeat.regex_matches = Some(RegexMatches {
        regex,
        topics: pattern.filter(names, |name| name, is_visible).await?,
        metadata_version: authorizer.image().version(),
    });

    // Free the slot in the queue of regular expressions before waiting for the coordinator.
    drop(pattern);
    send(shard, context, heartbeat).await
}

fn from_request(
    context: &RequestContext,
    request: ConsumerGroupHeartbeatRequest,
) -> ConsumerHeartbeat {
    let names = request.subscribed_topic_names;
    let partitions = request.topic_partitions;
    ConsumerHeartbeat {
        group: owned(&request.group_id),
        identity: identity(context),
        member: owned(&request.member_id),
        member_epoch: request.member_epoch,
        instance: owned_option(request.instance_id.as_ref()),
        rack: owned_option(request.rack_id.as_ref()),
        rebalance_timeout_ms: request.rebalance_timeout_ms,
        topic_names: names.map(|names| names.iter().map(|name| owned(name)).collect()),
        topic_regex: owned_option(request.subscribed_topic_regex.as_ref()),
        assignor: owned_option(request.server_assignor.as_ref()),
        owned: partitions.map(|topics| {
            let topics = topics.into_iter();
            topics
                .map(|topic| (topic.topic_id, topic.partitions))
                .collect()
        }),
        allows_empty_member_id: context.header.version < MEMBER_ID_FROM,
        access_scope: None,
        regex_matches: None,
    }
}

fn to_response(reply: ConsumerHeartbeatReply) -> ConsumerGroupHeartbeatResponse {
    let assignment = reply.assignment.map(|topics| {
        let topics = topics.into_iter().map(|(topic, partitions)| {
            TopicPartitions::default()
                .with_topic_id(topic)
                .with_partitions(partitions)
        });
        Assignment::default().with_topic_partitions(topics.collect())
    });
    ConsumerGroupHeartbeatResponse::default()
        .with_member_id(Some(shown(&reply.member)))
        .with_member_epoch(reply.member_epoch)
        .with_heartbeat_interval_ms(reply.heartbeat_interval_ms)
        .with_assignment(assignment)
}

fn failed(error: &GroupError) -> ConsumerGroupHeartbeatResponse {
    ConsumerGroupHeartbeatResponse::default()
        .with_error_code(error.code())
        .with_error_message(Some(text(error.to_string())))
        .with_assignment(None)
}

//! Handles DeleteTopics, which names its topics or, from version 6, may give their IDs.
//!
//! Each topic passes three checks in turn: the entry must be well-formed, the client must be
//! authorized, and the client's mutation quota must have room. The remaining topics are deleted in
//! one call to the broker. A request can instead be a [purge](tailwater_wire::purge).

use std::sync::Arc;

use tailwater_broker::{BrokerError, code_of};
use tailwater_metadata::{DeletedTopic, MetadataError, TopicKey, error_code};
use tailwater_security::Operation;
use tailwater_shards::YieldingIterator;
use tailwater_wire::Response;
use tailwater_wire::messages::delete_topics_request::DeleteTopicState;
use tailwater_wire::messages::delete_topics_response::DeletableTopicResult;
use tailwater_wire::messages::{DeleteTopicsRequest, DeleteTopicsResponse};
use tailwater_wire::purge;

use super::common::{QUOTA_EXCEEDED, message, milliseconds, text, topic_name};
use super::deleted_topics;
use crate::request::RequestContext;
use crate::shard::Shard;

/// The first version that can identify topics by ID.
const TOPIC_IDS_FROM: i16 = 6;

pub(crate) async fn handle(
    shard: &Shard,
    context: &RequestContext,
    request: DeleteTopicsRequest,
) -> Response {
    let is_purge = purge::is_purge(&request);
    let wait_max = milliseconds(request.timeout_ms);
    let states = if context.header.version >= TOPIC_IDS_FROM {
        request.topics
    } else {
        let by_name = |name| DeleteTopicState::default().with_name(Some(name));
        request.topic_names.into_iter().map(by_name).collect()
    };
    let (keys, mut responses) = validate_topics(states);

    let authorizer = context.authorizer(shard);
    if is_purge {
        let purged = Box::pin(deleted_topics::purge(shard, &authorizer, keys, wait_max)).await;
        responses.append(&mut purged.into_iter().map(response).collect_yielding().await);
        return Response::DeleteTopics(DeleteTopicsResponse::default().with_responses(responses));
    }

    let image = shard.broker.image();
    let (keys, denied) = keys
        .into_iter()
        .partition_yielding(|key| {
            let name = match key {
                TopicKey::Name(name) => Some(name),
                TopicKey::Id(id) => image.topic_by_id(*id).map(|topic| &topic.name),
            };
            match name {
                Some(name) => authorizer.authorize_topic_or_cluster(Operation::Delete, name),
                // An unknown ID cannot be authorized, and the controller may already know it.
                None => !authorizer.has_rules(),
            }
        })
        .await;

    // Charge the deleted partitions to the client's mutation quota (KIP-599).
    let (keys, throttled) = keys
        .into_iter()
        .partition_yielding(|key| {
            let partitions = image.topic_by_key(key).map_or(0, |topic| topic.partitions);
            context.try_charge_mutations(shard, usize::try_from(partitions).unwrap_or(0))
        })
        .await;
    responses.extend(throttled.into_iter().map(|key| {
        response(DeletedTopic::from_key(key, Ok(())))
            .with_error_code(error_code::THROTTLING_QUOTA_EXCEEDED)
            .with_error_message(Some(text(QUOTA_EXCEEDED)))
    }));

    // A client that gave a topic ID learns the topic's name only if it may describe the topic.
    let denied = denied.into_iter().map(|key| {
        let mut denied = DeletedTopic::from_key(key, Err(BrokerError::TopicDenied));
        if let Some(id) = denied.id {
            let name = image.topic_by_id(id).map(|topic| Arc::clone(&topic.name));
            if name.is_none() {
                denied.result = Err(MetadataError::UnknownTopicId.into());
            }
            denied.name = name.filter(|name| authorizer.authorize_topic(Operation::Describe, name));
        }
        response(denied)
    });
    responses.append(&mut denied.collect_yielding().await);

    let deleted = shard
        .broker
        .delete_topics(authorizer.requester(), keys, wait_max)
        .await;
    responses.append(&mut deleted.into_iter().map(response).collect_yielding().await);
    Response::DeleteTopics(DeleteTopicsResponse::default().with_responses(responses))
}

/// Splits the request into the topics to delete, and errors for entries with both or neither of
/// name and ID.
fn validate_topics(states: Vec<DeleteTopicState>) -> (Vec<TopicKey>, Vec<DeletableTopicResult>) {
    let mut keys = Vec::new();
    let mut rejected = Vec::new();
    for state in states {
        match (state.name, state.topic_id) {
            (Some(name), id) if id.is_nil() => keys.push(TopicKey::Name(Arc::from(&**name))),
            (None, id) if !id.is_nil() => keys.push(TopicKey::Id(id)),
            (name, id) => {
                let problem = match name {
                    Some(_) => "You may not specify both topic name and topic id.",
                    None => "Neither topic name nor id were specified.",
                };
                let rejection = DeletableTopicResult::default()
                    .with_name(name)
                    .with_topic_id(id)
                    .with_error_code(error_code::INVALID_REQUEST)
                    .with_error_message(Some(text(problem)));
                rejected.push(rejection);
            }
        }
    }
    (keys, rejected)
}

fn response(deleted: DeletedTopic<BrokerError>) -> DeletableTopicResult {
    DeletableTopicResult::default()
        .with_name(deleted.name.map(|name| topic_name(&name)))
        .with_topic_id(deleted.id.unwrap_or_default())
        .with_error_code(code_of(&deleted.result))
        .with_error_message(message(&deleted.result))
}

//! Handles CreateTopics.
//!
//! Each topic is authorized and then charged to the client's mutation quota (KIP-599). The topics
//! that pass both checks are created in one call to the broker.
//!
//! From version 5, the response also lists every config of each new topic, so it can be far larger
//! than the request. A `ResponseBudget` limits the bytes of those configs. Once the budget is used
//! up, the remaining topics are reported as created, but without their configs.

use tailwater_broker::{BrokerError, ResponseBudget};
use tailwater_metadata::config::ConfigEntry;
use tailwater_metadata::error_code::{
    POLICY_VIOLATION, THROTTLING_QUOTA_EXCEEDED, TOPIC_AUTHORIZATION_FAILED,
};
use tailwater_metadata::{CreateTopic, CreatedTopic};
use tailwater_security::{Operation, ResourceType};
use tailwater_shards::YieldingIterator;
use tailwater_wire::Response;
use tailwater_wire::messages::create_topics_request::CreatableTopic;
use tailwater_wire::messages::create_topics_response::{
    CreatableTopicConfigs, CreatableTopicResult,
};
use tailwater_wire::messages::{CreateTopicsRequest, CreateTopicsResponse};

use super::common::{QUOTA_EXCEEDED, message, milliseconds, text, topic_name};
use crate::request::RequestContext;
use crate::shard::Shard;

/// The first version whose response includes the topic's partition count and configs.
const DESCRIBED_FROM: i16 = 5;

/// The error message for a topic that the principal may not create.
const CREATE_DENIED: &str = "Authorization failed: the ACLs do not allow creating this topic.";

pub(crate) async fn handle(
    shard: &Shard,
    context: &RequestContext,
    request: CreateTopicsRequest,
) -> Response {
    let authorizer = context.authorizer(shard);
    let (allowed, denied) = request
        .topics
        .into_iter()
        .partition_yielding(|topic| {
            authorizer.authorize_topic_or_cluster(Operation::Create, &topic.name)
        })
        .await;

    // Charge each topic's partitions to the quota. A count of -1 stands for the number of manual
    // assignments or, without any, for the broker's default.
    let default_partitions = shard.broker.image().settings().num_partitions;
    let (allowed, throttled) = allowed
        .into_iter()
        .partition_yielding(|topic| {
            let requested = match (topic.num_partitions, topic.assignments.len()) {
                (-1, 0) => default_partitions,
                (-1, assigned) => i32::try_from(assigned).unwrap_or(i32::MAX),
                (requested, _) => requested,
            };
            request.validate_only
                || context.try_charge_mutations(shard, usize::try_from(requested).unwrap_or(0))
        })
        .await;

    let topics = allowed
        .into_iter()
        .map(translate)
        .collect_weighted(|topic| topic.configs.len() + topic.assignments.len())
        .await;
    let timeout = milliseconds(request.timeout_ms);
    let outcomes = shard
        .broker
        .create_topics(
            authorizer.requester(),
            topics,
            request.validate_only,
            timeout,
        )
        .await;

    // Build the results: the broker's outcomes first, then the topics that were rejected here.
    let described = context.header.version >= DESCRIBED_FROM;

    let rejected = |topics: Vec<CreatableTopic>, code, error_message: &'static str| {
        topics.into_iter().map(move |topic| {
            CreatableTopicResult::default()
                .with_name(topic.name)
                .with_error_code(code)
                .with_error_message(Some(text(error_message)))
        })
    };
    let denied = rejected(denied, TOPIC_AUTHORIZATION_FAILED, CREATE_DENIED);
    let throttled = rejected(throttled, THROTTLING_QUOTA_EXCEEDED, QUOTA_EXCEEDED);
    let budget = shard.large_responses.budget(context);
    let topics = outcomes
        .into_iter()
        .map(|(name, result)| {
            let is_visible =
                authorizer.is_allowed(Operation::DescribeConfigs, ResourceType::Topic, &name);
            let response = reply(&name, &result);
            match result {
                Ok(created) if described && is_visible => {
                    describe(shard, &budget, &created, response)
                }
                // The topic was created, but the client may not see its configuration.
                Ok(_) if described => undescribed(response, TOPIC_AUTHORIZATION_FAILED),
                _ => response,
            }
        })
        .chain(denied)
        .chain(throttled);
    let topics = topics.collect_weighted(|topic| topic.configs.as_ref().map_or(0, Vec::len));
    Response::CreateTopics(CreateTopicsResponse::default().with_topics(topics.await))
}

fn translate(topic: CreatableTopic) -> CreateTopic {
    let assignments = topic.assignments.into_iter().map(|assignment| {
        let brokers = assignment.broker_ids.into_iter().map(|id| id.0).collect();
        (assignment.partition_index, brokers)
    });
    let configs = topic.configs.into_iter();
    CreateTopic {
        name: topic.name.to_string(),
        num_partitions: topic.num_partitions,
        replication_factor: topic.replication_factor,
        assignments: assignments.collect(),
        configs: configs
            .map(|config| {
                (
                    config.name.to_string(),
                    config.value.map(|value| value.to_string()),
                )
            })
            .collect(),
    }
}

/// Builds the fields of a topic's result that every version has.
fn reply(name: &str, result: &Result<CreatedTopic, BrokerError>) -> CreatableTopicResult {
    CreatableTopicResult::default()
        .with_name(topic_name(name))
        .with_topic_id(
            result
                .as_ref()
                .map(|created| created.id)
                .unwrap_or_default(),
        )
        .with_error_code(tailwater_broker::code_of(result))
        .with_error_message(message(result))
}

/// Adds a new topic's partition count, replication factor and configs to its result, if they fit in
/// `budget`.
fn describe(
    shard: &Shard,
    budget: &ResponseBudget,
    created: &CreatedTopic,
    result: CreatableTopicResult,
) -> CreatableTopicResult {
    if budget.is_exceeded() {
        return undescribed(result, POLICY_VIOLATION);
    }

    let entries = shard.broker.created_topic_configs(&result.name, created);
    let bytes = |entry: &ConfigEntry| {
        size_of::<CreatableTopicConfigs>()
            + entry.name.len()
            + entry.value.as_ref().map_or(0, String::len)
    };
    if !budget.try_charge(entries.iter().map(bytes).sum()) {
        return undescribed(result, POLICY_VIOLATION);
    }

    let configs = entries.into_iter().map(|entry| {
        CreatableTopicConfigs::default()
            .with_name(text(entry.name))
            .with_value(entry.value.map(text))
            .with_read_only(entry.read_only)
            .with_config_source(entry.source as i8)
            .with_is_sensitive(entry.sensitive)
    });
    result
        .with_num_partitions(created.partitions)
        .with_replication_factor(created.replication_factor)
        .with_configs(Some(configs.collect()))
}

/// Marks a successful result as omitting the topic's partition count, replication factor and
/// configs, with `error_code` as the reason.
fn undescribed(result: CreatableTopicResult, error_code: i16) -> CreatableTopicResult {
    result
        .with_topic_config_error_code(error_code)
        .with_num_partitions(-1)
        .with_replication_factor(-1)
}

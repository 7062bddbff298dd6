//! DescribeTopicPartitions: topics in name order, with pagination (KIP-966).
//!
//! A page holds a limited number of partitions. If more remain, the response has a cursor that
//! names the next topic and partition, and the client sends that cursor in its next request.

use std::collections::BTreeSet;

use tailwater_metadata::error_code::{INVALID_REQUEST, NONE, TOPIC_AUTHORIZATION_FAILED};
use tailwater_metadata::{MetadataImage, NO_LEADER, Topic};
use tailwater_security::{Operation, ResourceType};
use tailwater_shards::{YieldBudget, YieldingIterator};
use tailwater_wire::messages::describe_topic_partitions_response::{
    Cursor, DescribeTopicPartitionsResponsePartition, DescribeTopicPartitionsResponseTopic,
};
use tailwater_wire::messages::{DescribeTopicPartitionsRequest, DescribeTopicPartitionsResponse};
use tailwater_wire::{Response, StrBytes};

use super::common::{broker_ids, text, topic_name};
use super::metadata::unknown_code;
use crate::request::RequestContext;
use crate::security::Authorizer;
use crate::shard::Shard;

pub(crate) async fn handle(
    shard: &Shard,
    context: &RequestContext,
    request: DescribeTopicPartitionsRequest,
) -> Response {
    let image = shard.broker.image();
    let partitions_max = image.settings().described_partitions_max;
    // Every topic has at least one partition, so a page holds at most this many topics. One more is
    // needed for the next cursor.
    let topics_max = usize::try_from(partitions_max).unwrap_or(usize::MAX);
    let (from, from_partition) = match &request.cursor {
        Some(cursor) => (cursor.topic_name.0.clone(), cursor.partition_index),
        None => (StrBytes::default(), 0),
    };

    // Select the topic names from the cursor on. An empty list means all topics that the client may
    // describe.
    let authorizer = context.authorizer(shard);
    let is_visible =
        |name: &str| authorizer.is_allowed(Operation::Describe, ResourceType::Topic, name);
    let names: BTreeSet<StrBytes> = if request.topics.is_empty() {
        let mut names = BTreeSet::new();
        let mut work = YieldBudget::default();
        for topic in image.topics_from(&from) {
            if is_visible(&topic.name) {
                names.insert(text(&*topic.name));
            }
            if names.len() > topics_max {
                break;
            }
            work.spend(1).await;
        }
        names
    } else {
        let named = request.topics.iter().map(|topic| topic.name.0.clone());
        named.filter(|name| *name >= from).collect_yielding().await
    };

    let lists_all_topics = request.topics.is_empty();
    // If the request names topics, the cursor must point to one of them.
    let has_invalid_cursor =
        request.cursor.is_some() && !lists_all_topics && !names.contains(&from);
    if has_invalid_cursor || from_partition < 0 {
        return Response::DescribeTopicPartitions(rejected(&request));
    }

    // Fill the page with the topics that the client may describe, and append an error for each of
    // the others.
    let (names, denied) = names
        .into_iter()
        .partition_yielding(|name| authorizer.authorize_topic(Operation::Describe, name))
        .await;
    let page = Page {
        shard,
        authorizer: &authorizer,
        image: &image,
        remaining: request.response_partition_limit.clamp(1, partitions_max),
        response: DescribeTopicPartitionsResponse::default(),
    };
    let mut response = page.fill(&names, &from, from_partition).await;
    response.topics.extend(denied.into_iter().map(|name| {
        DescribeTopicPartitionsResponseTopic::default()
            .with_error_code(TOPIC_AUTHORIZATION_FAILED)
            .with_name(Some(name.into()))
    }));
    Response::DescribeTopicPartitions(response)
}

/// Rejects a request as Kafka does, with an error for each topic.
fn rejected(request: &DescribeTopicPartitionsRequest) -> DescribeTopicPartitionsResponse {
    let topics = request.topics.iter().map(|topic| {
        DescribeTopicPartitionsResponseTopic::default()
            .with_error_code(INVALID_REQUEST)
            .with_name(Some(topic.name.clone()))
    });
    DescribeTopicPartitionsResponse::default().with_topics(topics.collect())
}

/// A response page under construction.
struct Page<'a> {
    shard: &'a Shard,
    authorizer: &'a Authorizer<'a>,
    image: &'a MetadataImage,
    /// The number of partitions that still fit.
    remaining: i32,
    response: DescribeTopicPartitionsResponse,
}

impl Page<'_> {
    /// Adds the topics in `names` until the page is full. The topic `from` starts at
    /// `from_partition`, and every other topic at partition 0.
    async fn fill(
        mut self,
        names: &[StrBytes],
        from: &StrBytes,
        from_partition: i32,
    ) -> DescribeTopicPartitionsResponse {
        let mut work = YieldBudget::default();
        for name in names {
            work.spend(1).await;
            let first = if name == from { from_partition } else { 0 };
            if self.remaining == 0 {
                return self.finish_at(name, 0);
            }
            let Some(topic) = self.image.topic(name) else {
                let operations = self.authorizer.operations(ResourceType::Topic, name);
                self.response.topics.push(unknown(name, operations));
                continue;
            };

            let end = topic.partitions.min(first.saturating_add(self.remaining));
            self.response.topics.push(self.topic(topic, first, end));
            self.remaining -= (end - first).max(0);
            if end < topic.partitions {
                return self.finish_at(name, end);
            }
        }
        self.response
    }

    /// Finishes the page, with a cursor pointing to the given partition.
    fn finish_at(self, name: &str, partition: i32) -> DescribeTopicPartitionsResponse {
        let cursor = Cursor::default()
            .with_topic_name(topic_name(name))
            .with_partition_index(partition);
        self.response.with_next_cursor(Some(cursor))
    }

    /// Describes the partitions `first..end` of a topic.
    fn topic(&self, topic: &Topic, first: i32, end: i32) -> DescribeTopicPartitionsResponseTopic {
        let partition = |index| {
            let state = self.shard.broker.partition_state(topic, index);
            let leader = self.shard.advertised_leader(self.image, &state);
            let last_leader = Some(state.last_known_leader).filter(|id| *id != NO_LEADER);
            DescribeTopicPartitionsResponsePartition::default()
                .with_error_code(NONE)
                .with_partition_index(index)
                .with_leader_id(leader.unwrap_or(NO_LEADER).into())
                .with_leader_epoch(state.leader_epoch)
                .with_replica_nodes(broker_ids(&state.replicas))
                .with_isr_nodes(broker_ids(&state.isr))
                .with_eligible_leader_replicas(Some(broker_ids(&state.elr)))
                .with_last_known_elr(Some(broker_ids(last_leader.as_slice())))
                .with_offline_replicas(self.shard.offline_replicas(self.image, &state))
        };
        DescribeTopicPartitionsResponseTopic::default()
            .with_name(Some(topic_name(&topic.name)))
            .with_topic_id(topic.id)
            .with_is_internal(topic.is_listed_as_internal())
            .with_partitions((first..end).map(partition).collect())
            .with_topic_authorized_operations(
                self.authorizer.operations(ResourceType::Topic, &topic.name),
            )
    }
}

fn unknown(name: &StrBytes, operations: i32) -> DescribeTopicPartitionsResponseTopic {
    DescribeTopicPartitionsResponseTopic::default()
        .with_error_code(unknown_code(name))
        .with_name(Some(topic_name(name)))
        .with_topic_authorized_operations(operations)
}

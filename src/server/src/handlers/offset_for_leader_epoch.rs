//! Handles OffsetForLeaderEpoch, which returns the offset at which a leader epoch ended. Followers
//! and consumers use that offset to detect log truncation (KIP-101, KIP-320).

use tailwater_broker::code_of;
use tailwater_broker::offsets::EpochQuery;
use tailwater_security::Operation;
use tailwater_shards::YieldingIterator;
use tailwater_wire::Response;
use tailwater_wire::messages::offset_for_leader_epoch_response::{
    EpochEndOffset, OffsetForLeaderTopicResult,
};
use tailwater_wire::messages::{OffsetForLeaderEpochRequest, OffsetForLeaderEpochResponse};

use crate::request::RequestContext;
use crate::shard::Shard;

pub(crate) async fn handle(
    shard: &Shard,
    context: &RequestContext,
    request: OffsetForLeaderEpochRequest,
) -> Response {
    let image = shard.broker.image();
    let authorizer = context.authorizer(shard);

    // A client with the permission to act as a broker needs no permission on the topics. Without
    // ACLs every client has that permission, but must still go through the topic check, because
    // that check writes the audit log.
    let is_broker =
        authorizer.has_rules() && authorizer.is_allowed_on_cluster(Operation::ClusterAction);
    let queries = request.topics.iter().flat_map(|topic| {
        let target = if is_broker {
            image.resolve_name(&topic.topic)
        } else {
            authorizer.topic_named(Operation::Describe, &topic.topic)
        };
        topic.partitions.iter().map(move |partition| EpochQuery {
            topic: target,
            partition: partition.partition,
            current_leader_epoch: partition.current_leader_epoch,
            leader_epoch: partition.leader_epoch,
        })
    });
    let outcomes = shard
        .broker
        .epoch_ends(queries.collect_yielding().await)
        .await;

    // The outcomes are in request order, so they can be grouped by topic again.
    let mut outcomes = outcomes.into_iter();
    let topics = request.topics.into_iter().map(|topic| {
        let partitions = topic.partitions.into_iter().map(|partition| {
            let outcome = outcomes
                .next()
                .expect("the broker returns a result for each query");
            let response = EpochEndOffset::default()
                .with_partition(partition.partition)
                .with_error_code(code_of(&outcome));
            match outcome {
                Ok(end) => response
                    .with_leader_epoch(end.leader_epoch)
                    .with_end_offset(end.end_offset),
                Err(_) => response,
            }
        });
        OffsetForLeaderTopicResult::default()
            .with_partitions(partitions.collect())
            .with_topic(topic.topic)
    });
    Response::OffsetForLeaderEpoch(
        OffsetForLeaderEpochResponse::default().with_topics(topics.collect_yielding().await),
    )
}

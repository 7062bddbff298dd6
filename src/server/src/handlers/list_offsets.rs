//! ListOffsets: earliest, latest, by time, and the largest timestamp.

use std::collections::BTreeSet;
use std::time::Duration;

use tailwater_broker::BrokerError;
use tailwater_broker::offsets::OffsetQuery;
use tailwater_metadata::{TopicTarget, error_code};
use tailwater_partition::OffsetFound;
use tailwater_security::Operation;
use tailwater_shards::{YieldBudget, YieldingIterator};
use tailwater_wire::Response;
use tailwater_wire::messages::list_offsets_response::{
    ListOffsetsPartitionResponse, ListOffsetsTopicResponse,
};
use tailwater_wire::messages::{ListOffsetsRequest, ListOffsetsResponse};

use super::common::{duplicates, isolation};
use crate::request::RequestContext;
use crate::shard::Shard;

/// The value of an absent offset or timestamp.
const NONE: i64 = -1;
/// The replica ID with which tools read the offsets of any replica, for example to compute its lag.
const DEBUGGING_REPLICA_ID: i32 = -2;
/// The first version whose clients know OFFSET_NOT_AVAILABLE (KIP-207).
const OFFSET_NOT_AVAILABLE_FROM: i16 = 5;

pub(crate) async fn handle(
    shard: &Shard,
    context: &RequestContext,
    request: ListOffsetsRequest,
) -> Response {
    let authorizer = context.authorizer(shard);
    let requested = || {
        request
            .topics
            .iter()
            .flat_map(|t| t.partitions.iter().map(move |p| (t, p)))
    };
    let twice: BTreeSet<_> =
        duplicates(requested().map(|(t, p)| (t.name.as_bytes(), p.partition_index))).await;
    let mut queries = Vec::new();
    let mut rejections = Vec::new();
    let mut work = YieldBudget::default();
    for (topic, partition) in requested() {
        work.spend(1).await;
        if twice.contains(&(topic.name.as_bytes(), partition.partition_index)) {
            rejections.push(Some(BrokerError::DuplicatePartition));
            continue;
        }
        let target = authorizer.topic_named(Operation::Describe, &topic.name);
        let is_too_new = context.header.version < first_version_of(partition.timestamp);
        if is_too_new && !matches!(target, TopicTarget::Denied) {
            let error = "This timestamp needs a later version of ListOffsets.".to_owned();
            rejections.push(Some(BrokerError::UnsupportedVersion(error)));
            continue;
        }
        rejections.push(None);
        queries.push(OffsetQuery {
            topic: target,
            partition: partition.partition_index,
            current_leader_epoch: partition.current_leader_epoch,
            timestamp: partition.timestamp,
        });
    }
    let broker = &shard.broker;
    let isolation = isolation(request.isolation_level);
    let is_for_replica = request.replica_id.0 == DEBUGGING_REPLICA_ID;
    let timeout_ms = u64::try_from(request.timeout_ms).ok().filter(|ms| *ms > 0);
    let isolation = (!is_for_replica).then_some(isolation);
    let wait_max = timeout_ms.map(Duration::from_millis);
    let responses = broker
        .list_offsets_within(isolation, queries, wait_max)
        .await;
    let mut responses = responses.into_iter();
    let mut rejections = rejections.into_iter();
    let topics = request.topics.into_iter().map(|topic| {
        let partitions = topic.partitions.into_iter().map(|partition| {
            let result = match rejections.next().expect("one for each partition") {
                Some(error) => Err(error),
                None => responses
                    .next()
                    .expect("the broker returns a result for each query"),
            };
            partition_response(partition.partition_index, context.header.version, result)
        });
        ListOffsetsTopicResponse::default()
            .with_partitions(partitions.collect())
            .with_name(topic.name)
    });
    Response::ListOffsets(
        ListOffsetsResponse::default().with_topics(topics.collect_yielding().await),
    )
}

fn partition_response(
    index: i32,
    version: i16,
    result: Result<OffsetFound, BrokerError>,
) -> ListOffsetsPartitionResponse {
    let response = ListOffsetsPartitionResponse::default().with_partition_index(index);
    match result {
        Ok(found) => response
            .with_timestamp(found.timestamp)
            .with_offset(found.offset)
            .with_leader_epoch(found.leader_epoch),
        Err(error) => response
            .with_error_code(match error {
                BrokerError::OffsetNotAvailable if version < OFFSET_NOT_AVAILABLE_FROM => {
                    error_code::LEADER_NOT_AVAILABLE
                }
                error => error.code(),
            })
            .with_timestamp(NONE)
            .with_offset(NONE),
    }
}

/// Returns the first version that supports `timestamp`, whose negative values have special meanings.
fn first_version_of(timestamp: i64) -> i16 {
    match timestamp {
        -3 => 7,
        -4 => 8,
        -5 => 9,
        -6 => 11,
        // No version defines these values.
        ..-6 => i16::MAX,
        _ => 1,
    }
}

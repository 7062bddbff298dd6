//! Handles ListOffsets, which looks up the earliest offset, the latest offset, the offset for a
//! time, or the offset of the largest timestamp.
//!
//! The handler rejects duplicate partitions and special timestamps that the request's version does
//! not have. All other partitions go to the broker in one call, and the results are merged back
//! into request order.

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

/// Kafka's special timestamps, other than -1 (latest) and -2 (earliest), which every version has.
const MAX_TIMESTAMP: i64 = -3;
const EARLIEST_LOCAL_TIMESTAMP: i64 = -4;
const LATEST_TIERED_TIMESTAMP: i64 = -5;
const EARLIEST_PENDING_UPLOAD_TIMESTAMP: i64 = -6;

pub(crate) async fn handle(
    shard: &Shard,
    context: &RequestContext,
    request: ListOffsetsRequest,
) -> Response {
    let authorizer = context.authorizer(shard);
    let requested = || {
        request.topics.iter().flat_map(|topic| {
            topic
                .partitions
                .iter()
                .map(move |partition| (topic, partition))
        })
    };
    let keys =
        requested().map(|(topic, partition)| (topic.name.as_bytes(), partition.partition_index));
    let duplicated: BTreeSet<_> = duplicates(keys).await;

    // Each requested partition gets an entry in `rejections`: either its error, or `None` if it has
    // a query.
    let mut queries = Vec::new();
    let mut rejections = Vec::new();
    let mut work = YieldBudget::default();
    for (topic, partition) in requested() {
        work.spend(1).await;
        if duplicated.contains(&(topic.name.as_bytes(), partition.partition_index)) {
            rejections.push(Some(BrokerError::DuplicatePartition));
            continue;
        }

        // A denied topic stays in the queries, and the broker reports the denial. That error takes
        // precedence over an unsupported timestamp.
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

    // A query for a replica's own offsets has no isolation level.
    let isolation = if request.replica_id.0 == DEBUGGING_REPLICA_ID {
        None
    } else {
        Some(isolation(request.isolation_level))
    };
    let timeout_ms = u64::try_from(request.timeout_ms).ok().filter(|ms| *ms > 0);
    let wait_max = timeout_ms.map(Duration::from_millis);
    let responses = shard
        .broker
        .list_offsets_within(isolation, queries, wait_max)
        .await;

    // Merge the rejections and the broker's results back into request order.
    let mut responses = responses.into_iter();
    let mut rejections = rejections.into_iter();
    let topics = request.topics.into_iter().map(|topic| {
        let partitions = topic.partitions.into_iter().map(|partition| {
            let result = match rejections.next().expect("each partition has an entry") {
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

/// Returns the first version that supports `timestamp`, whose negative values have special
/// meanings.
fn first_version_of(timestamp: i64) -> i16 {
    match timestamp {
        MAX_TIMESTAMP => 7,
        EARLIEST_LOCAL_TIMESTAMP => 8,
        LATEST_TIERED_TIMESTAMP => 9,
        EARLIEST_PENDING_UPLOAD_TIMESTAMP => 11,
        // No version defines these values.
        ..EARLIEST_PENDING_UPLOAD_TIMESTAMP => i16::MAX,
        _ => 1,
    }
}

//! Handles OffsetCommit, which commits a group's offsets by topic name or, from version 10, by
//! topic ID.
//!
//! [`OffsetsToCommit`] sets aside the offsets of unknown or denied partitions. The remaining
//! offsets go to the group's coordinator in one request, and the error codes are merged back into
//! request order.

use tailwater_group::{CommitOffsets, GroupError, OffsetToCommit, Reply, Request, TopicRef};
use tailwater_security::Operation;
use tailwater_shards::YieldBudget;
use tailwater_wire::messages::offset_commit_request::{
    OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use tailwater_wire::messages::offset_commit_response::{
    OffsetCommitResponsePartition, OffsetCommitResponseTopic,
};
use tailwater_wire::messages::{OffsetCommitRequest, OffsetCommitResponse};
use tailwater_wire::{BorrowedTopicRef, Response};

use super::groups::{code_of, owned, owned_option, unexpected_response};
use super::offsets_to_commit::{OffsetsToCommit, authorized_name};
use crate::request::RequestContext;
use crate::shard::Shard;

/// The first version that identifies topics by ID.
const IDS_FROM: i16 = 10;
/// The first version that reports GROUP_ID_NOT_FOUND for an unknown group.
const NOT_FOUND_FROM: i16 = 9;
/// The first version that members of KIP-848 consumer groups may use.
const EPOCHS_FROM: i16 = 9;
/// The last version with a client-specified retention time.
const RETENTION_UPTO: i16 = 4;

pub(crate) async fn handle(
    shard: &Shard,
    context: &RequestContext,
    request: OffsetCommitRequest,
) -> Response {
    let version = context.header.version;
    let image = shard.broker.image();
    let authorizer = context.authorizer(shard);
    if !authorizer.authorize_group(Operation::Read, &request.group_id) {
        let count = request
            .topics
            .iter()
            .map(|topic| topic.partitions.len())
            .sum();
        return response(request.topics, vec![GroupError::Denied.code(); count]);
    }

    // Resolve and authorize each topic. An error of the topic applies to all of its partitions.
    let mut offsets = OffsetsToCommit::default();
    let mut work = YieldBudget::default();
    for topic in &request.topics {
        work.spend(1).await;
        let name = authorized_name(&authorizer, &image, topic_ref(version, topic));
        for partition in &topic.partitions {
            work.spend(1).await;
            offsets.add(&image, &name, |topic| offset(topic, partition));
        }
    }

    // A negative retention time means the broker's default.
    let retention_ms = (version <= RETENTION_UPTO && request.retention_time_ms >= 0)
        .then_some(request.retention_time_ms);
    let group = owned(&request.group_id);
    let commit = |offsets| CommitOffsets {
        group: group.clone(),
        generation_or_epoch: request.generation_id_or_member_epoch,
        member: owned(&request.member_id),
        instance: owned_option(request.group_instance_id.as_ref()),
        retention_ms,
        supports_member_epochs: version >= EPOCHS_FROM,
        transaction: None,
        offsets,
    };

    let codes =
        offsets.commit(async |offsets| call_coordinator(shard, context, commit(offsets)).await);
    response(request.topics, codes.await)
}

/// Sends the commit to the coordinator and returns an error code per offset.
async fn call_coordinator(
    shard: &Shard,
    context: &RequestContext,
    commit: CommitOffsets,
) -> Vec<i16> {
    let version = context.header.version;
    let group = commit.group.clone();
    let count = commit.offsets.len();
    let reply = context
        .charging_broker(shard)
        .call_group_coordinator(group, Request::Commit(commit))
        .await;
    let results = match reply {
        Ok(Reply::Committed(results)) => results,
        Ok(other) => unexpected_response(&other),
        Err(error) => vec![Err(error); count],
    };

    let for_version = |result: Result<(), GroupError>| match result {
        Err(GroupError::GroupIdNotFound(_)) if version < NOT_FOUND_FROM => {
            Err(GroupError::IllegalGeneration)
        }
        result => result,
    };
    results
        .into_iter()
        .map(|result| code_of(&for_version(result)))
        .collect()
}

/// Returns the name or the ID of a requested topic, whichever the version has.
fn topic_ref(version: i16, topic: &OffsetCommitRequestTopic) -> BorrowedTopicRef<'_> {
    if version < IDS_FROM {
        BorrowedTopicRef::Name(&topic.name)
    } else {
        BorrowedTopicRef::Id(topic.topic_id)
    }
}

fn offset(topic: TopicRef, partition: &OffsetCommitRequestPartition) -> OffsetToCommit {
    OffsetToCommit {
        topic,
        partition: partition.partition_index,
        offset: partition.committed_offset,
        leader_epoch: partition.committed_leader_epoch,
        metadata: owned_option(partition.committed_metadata.as_ref()),
    }
}

/// Builds the response from one error code for each partition, in request order.
fn response(topics: Vec<OffsetCommitRequestTopic>, codes: Vec<i16>) -> Response {
    let mut codes = codes.into_iter();
    let topics = topics.into_iter().map(|topic| {
        let partitions = topic.partitions.iter().map(|partition| {
            let code = codes.next().expect("each partition has a code");
            OffsetCommitResponsePartition::default()
                .with_partition_index(partition.partition_index)
                .with_error_code(code)
        });
        let partitions = partitions.collect();
        OffsetCommitResponseTopic::default()
            .with_name(topic.name)
            .with_topic_id(topic.topic_id)
            .with_partitions(partitions)
    });
    Response::OffsetCommit(OffsetCommitResponse::default().with_topics(topics.collect()))
}

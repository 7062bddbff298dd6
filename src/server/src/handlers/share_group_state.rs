//! Handles the APIs of Kafka's share coordinator (KIP-932), which initialize, read, write and
//! delete the stored state of share partitions. That state is a start offset, and the delivery
//! state of the records after that offset.
//!
//! Tailwater has no separate share coordinator: the group's coordinator stores the state. Each
//! handler sends that coordinator one request per partition through a `StateAccess`. Only tools use
//! these APIs. Tailwater's nodes exchange whole states instead, as `broker/src/share/peer.rs`
//! describes.

use std::sync::Arc;

use tailwater_broker::ResponseBudget;
use tailwater_codec::messages as m;
use tailwater_group::{
    GroupError, Reply, Request, ShareState, StateOperation, StateRequest, TopicIdPartition,
};
use tailwater_metadata::SHARE_FEATURE;
use tailwater_metadata::error_code::NONE;
use tailwater_security::Operation;
use tailwater_wire::{Flexible, Response};
use uuid::Uuid;

use super::groups::{
    ErrorFields, SHARE_GROUP_ID_BYTES_MAX, check_feature, error_fields, unexpected_response,
};
use crate::request::RequestContext;
use crate::shard::Shard;

/// One request's access to the states of a group.
struct StateAccess<'a> {
    shard: &'a Shard,
    group: Arc<str>,
    /// The result of the checks of the whole request. An error is returned for every partition.
    admission: Result<(), GroupError>,
    /// Limits the bytes of state that the response may copy, over all partitions.
    budget: ResponseBudget,
}

impl<'a> StateAccess<'a> {
    fn new(shard: &'a Shard, context: &RequestContext, group: Arc<str>) -> Self {
        let authorizer = context.authorizer(shard);
        let admission = if !authorizer.authorize_cluster(Operation::ClusterAction) {
            Err(GroupError::ClusterDenied)
        } else if !(1..=SHARE_GROUP_ID_BYTES_MAX).contains(&group.len()) {
            Err(GroupError::InvalidGroupId)
        } else {
            check_feature(&authorizer, SHARE_FEATURE)
        };
        Self {
            shard,
            group,
            admission,
            budget: shard.large_responses.budget(context),
        }
    }

    /// Has the coordinator perform `operation` on a partition, which is given by topic ID and
    /// index.
    async fn call(
        &self,
        partition: TopicIdPartition,
        operation: StateOperation,
    ) -> Result<ShareState, GroupError> {
        // Yield once per partition, because a request may name many.
        tailwater_shards::yield_now().await;
        self.admission.clone()?;

        let request = Request::ShareState(StateRequest {
            group: self.group.clone(),
            partition,
            operation,
        });
        let call = self
            .shard
            .broker
            .call_group_coordinators([(self.group.clone(), request)], &self.budget);
        let mut replies = Box::pin(call).await;
        match replies.remove(0)? {
            Reply::ShareState(result) => result,
            other => unexpected_response(&other),
        }
    }

    /// Returns the state of an initialized partition. Fails if the state was written in a later
    /// leader epoch than `leader_epoch`. A negative `leader_epoch` skips that check.
    async fn read(
        &self,
        partition: TopicIdPartition,
        leader_epoch: i32,
    ) -> Result<ShareState, GroupError> {
        match self.call(partition, StateOperation::Inspect).await {
            Err(GroupError::UnknownTopicOrPartition) => Err(GroupError::InvalidRequest(
                "The share partition is not initialized.".to_owned(),
            )),
            Ok(state) if (0..state.leader_epoch).contains(&leader_epoch) => {
                Err(GroupError::FencedLeaderEpoch)
            }
            result => result,
        }
    }
}

/// Applies `handle` to the partitions of `topics`, one at a time, and builds the result of a topic
/// with `collect`.
async fn map_partitions<P, R, T>(
    topics: impl Iterator<Item = (Uuid, Vec<P>)>,
    handle: impl AsyncFn(Uuid, P) -> R,
    collect: fn(Uuid, Vec<R>) -> T,
) -> Vec<T> {
    let mut all = Vec::new();
    for (topic, partitions) in topics {
        let mut results = Vec::new();
        for partition in partitions {
            results.push(handle(topic, partition).await);
        }
        all.push(collect(topic, results));
    }
    all
}

/// Builds the result of a change to a partition's state.
fn partition_result(
    partition_index: i32,
    result: &Result<ShareState, GroupError>,
) -> m::PartitionResult {
    let ErrorFields {
        error_code,
        error_message,
    } = error_fields(result);
    m::PartitionResult {
        partition_index,
        error_code,
        error_message,
    }
}

fn topic_result(topic_id: Uuid, partitions: Vec<m::PartitionResult>) -> m::StateTopicResult {
    m::StateTopicResult {
        topic_id,
        partitions,
    }
}

/// Handles InitializeShareGroupState.
pub(crate) async fn initialize(
    shard: &Shard,
    context: &RequestContext,
    Flexible(request): Flexible<m::InitializeShareGroupStateRequest>,
) -> Response {
    let access = StateAccess::new(shard, context, request.group_id);
    let handle = async |topic, requested: m::InitializeStatePartition| {
        let state = ShareState::new(requested.state_epoch, requested.start_offset);
        let result = access
            .call(
                TopicIdPartition::new(topic, requested.partition),
                StateOperation::Initialize(state),
            )
            .await;
        partition_result(requested.partition, &result)
    };

    let topics = request
        .topics
        .into_iter()
        .map(|topic| (topic.topic_id, topic.partitions));
    let results = map_partitions(topics, handle, topic_result).await;
    Response::InitializeShareGroupState(Flexible(m::InitializeShareGroupStateResponse { results }))
}

/// Handles WriteShareGroupState: merges an update into the stored state of a partition.
pub(crate) async fn write(
    shard: &Shard,
    context: &RequestContext,
    Flexible(request): Flexible<m::WriteShareGroupStateRequest>,
) -> Response {
    let access = StateAccess::new(shard, context, request.group_id);
    let merge = async |partition, update: m::WriteStatePartition| {
        let stored = access.read(partition, update.leader_epoch).await?;
        let merged = stored.merged(update)?;
        access.call(partition, StateOperation::Write(merged)).await
    };
    let handle = async |topic, update: m::WriteStatePartition| {
        let index = update.partition;
        let result = merge(TopicIdPartition::new(topic, index), update).await;
        partition_result(index, &result)
    };

    let topics = request
        .topics
        .into_iter()
        .map(|topic| (topic.topic_id, topic.partitions));
    let results = map_partitions(topics, handle, topic_result).await;
    Response::WriteShareGroupState(Flexible(m::WriteShareGroupStateResponse { results }))
}

/// Handles DeleteShareGroupState.
pub(crate) async fn delete(
    shard: &Shard,
    context: &RequestContext,
    Flexible(request): Flexible<m::DeleteShareGroupStateRequest>,
) -> Response {
    let access = StateAccess::new(shard, context, request.group_id);
    let handle = async |topic, requested: m::DeleteStatePartition| {
        let result = access
            .call(
                TopicIdPartition::new(topic, requested.partition),
                StateOperation::Delete,
            )
            .await;
        partition_result(requested.partition, &result)
    };

    let topics = request
        .topics
        .into_iter()
        .map(|topic| (topic.topic_id, topic.partitions));
    let results = map_partitions(topics, handle, topic_result).await;
    Response::DeleteShareGroupState(Flexible(m::DeleteShareGroupStateResponse { results }))
}

/// Handles ReadShareGroupState. Unlike in Kafka, a read does not fence the partition's leader.
pub(crate) async fn read(
    shard: &Shard,
    context: &RequestContext,
    Flexible(request): Flexible<m::ReadShareGroupStateRequest>,
) -> Response {
    let access = StateAccess::new(shard, context, request.group_id);
    let handle = async |topic, requested: m::ReadStatePartition| {
        let partition = requested.partition;
        let result = access
            .read(
                TopicIdPartition::new(topic, partition),
                requested.leader_epoch,
            )
            .await;
        let ErrorFields {
            error_code,
            error_message,
        } = error_fields(&result);
        let state = result.unwrap_or_default();
        m::PartitionState {
            partition,
            error_code,
            error_message,
            state_epoch: state.state_epoch,
            start_offset: state.start_offset,
            state_batches: state.batches,
        }
    };

    let topics = request
        .topics
        .into_iter()
        .map(|topic| (topic.topic_id, topic.partitions));
    let topic_state = |topic_id, partitions| m::TopicState {
        topic_id,
        partitions,
    };
    let results = map_partitions(topics, handle, topic_state).await;
    Response::ReadShareGroupState(Flexible(m::ReadShareGroupStateResponse { results }))
}

/// Handles ReadShareGroupStateSummary, which returns the state of a partition without its batches.
pub(crate) async fn summarize(
    shard: &Shard,
    context: &RequestContext,
    Flexible(request): Flexible<m::ReadShareGroupStateSummaryRequest>,
) -> Response {
    let access = StateAccess::new(shard, context, request.group_id);
    let handle = async |topic, m::ReadStatePartition { partition, .. }| {
        let result = access
            .call(
                TopicIdPartition::new(topic, partition),
                StateOperation::Inspect,
            )
            .await;
        let ErrorFields {
            error_code,
            error_message,
        } = error_fields(&result);
        let state = result.unwrap_or_default();
        let delivery_complete_count = if error_code == NONE {
            state.finished().try_into().unwrap_or(i32::MAX)
        } else {
            -1
        };
        m::PartitionStateSummary {
            partition,
            error_code,
            error_message,
            state_epoch: state.state_epoch,
            leader_epoch: state.leader_epoch,
            start_offset: state.start_offset,
            delivery_complete_count,
        }
    };

    let topics = request
        .topics
        .into_iter()
        .map(|topic| (topic.topic_id, topic.partitions));
    let topic_summary = |topic_id, partitions| m::TopicStateSummary {
        topic_id,
        partitions,
    };
    let results = map_partitions(topics, handle, topic_summary).await;
    Response::ReadShareGroupStateSummary(Flexible(m::ReadShareGroupStateSummaryResponse {
        results,
    }))
}

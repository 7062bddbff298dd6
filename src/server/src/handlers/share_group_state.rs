//! The APIs of Kafka's share coordinator (KIP-932), which the group coordinator serves. Only tools use them: Tailwater's nodes
//! exchange whole states, as `broker/src/share/peer.rs` describes.

use std::sync::Arc;

use tailwater_broker::ResponseBudget;
use tailwater_codec::messages as m;
use tailwater_group::{GroupError, Reply, Request, ShareState, StateOperation, StateRequest};
use tailwater_metadata::SHARE_FEATURE;
use tailwater_security::Operation;
use tailwater_wire::{Flexible, Response};
use uuid::Uuid;

use super::groups::{check_feature, error_fields, unexpected_response};
use crate::request::RequestContext;
use crate::shard::Shard;

/// One request's access to the states of a group.
struct StateAccess<'a> {
    shard: &'a Shard,
    group: Arc<str>,
    admission: Result<(), GroupError>,
    budget: ResponseBudget,
}

impl<'a> StateAccess<'a> {
    fn new(shard: &'a Shard, context: &RequestContext, group: Arc<str>) -> Self {
        let authorizer = context.authorizer(shard);
        let admission = match authorizer.authorize_cluster(Operation::ClusterAction) {
            true if !(1..=1024).contains(&group.len()) => Err(GroupError::InvalidGroupId),
            true => check_feature(&authorizer, SHARE_FEATURE),
            false => Err(GroupError::ClusterDenied),
        };
        Self {
            shard,
            group,
            admission,
            budget: shard.large_responses.budget(context),
        }
    }

    async fn call(
        &self,
        partition: (Uuid, i32),
        operation: StateOperation,
    ) -> Result<ShareState, GroupError> {
        tailwater_shards::yield_now().await;
        self.admission.clone()?;
        let request = (
            self.group.clone(),
            Request::ShareState(StateRequest {
                group: self.group.clone(),
                partition,
                operation,
            }),
        );
        match Box::pin(
            self.shard
                .broker
                .call_group_coordinators([request], &self.budget),
        )
        .await
        .remove(0)?
        {
            Reply::ShareState(result) => result,
            other => unexpected_response(&other),
        }
    }

    /// Returns the state of an initialized partition, unless a later leader has written it.
    async fn read(
        &self,
        partition: (Uuid, i32),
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

/// Applies `handle` to each partition of each topic, one at a time, and builds each topic's result with `collect`.
async fn each<P, R, T>(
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

fn changed(
    topic_id: Uuid,
    results: Vec<(i32, Result<ShareState, GroupError>)>,
) -> m::StateTopicResult {
    let partitions = results.into_iter().map(|(partition_index, result)| {
        let (error_code, error_message) = error_fields(&result);
        m::PartitionResult {
            partition_index,
            error_code,
            error_message,
        }
    });
    m::StateTopicResult {
        topic_id,
        partitions: partitions.collect(),
    }
}

pub(crate) async fn initialize(
    shard: &Shard,
    context: &RequestContext,
    Flexible(request): Flexible<m::InitializeShareGroupStateRequest>,
) -> Response {
    let access = StateAccess::new(shard, context, request.group_id);
    let handle = async |topic, it: m::InitializeStatePartition| {
        let operation =
            StateOperation::Initialize(ShareState::new(it.state_epoch, it.start_offset));
        (
            it.partition,
            access.call((topic, it.partition), operation).await,
        )
    };
    let results = each(
        request
            .topics
            .into_iter()
            .map(|it| (it.topic_id, it.partitions)),
        handle,
        changed,
    )
    .await;
    Response::InitializeShareGroupState(Flexible(m::InitializeShareGroupStateResponse { results }))
}

pub(crate) async fn write(
    shard: &Shard,
    context: &RequestContext,
    Flexible(request): Flexible<m::WriteShareGroupStateRequest>,
) -> Response {
    let access = StateAccess::new(shard, context, request.group_id);
    let merge = async |partition, update: m::WriteStatePartition| {
        let state = access
            .read(partition, update.leader_epoch)
            .await?
            .merged(update)?;
        access.call(partition, StateOperation::Write(state)).await
    };
    let handle = async |topic, it: m::WriteStatePartition| {
        (it.partition, merge((topic, it.partition), it).await)
    };
    let results = each(
        request
            .topics
            .into_iter()
            .map(|it| (it.topic_id, it.partitions)),
        handle,
        changed,
    )
    .await;
    Response::WriteShareGroupState(Flexible(m::WriteShareGroupStateResponse { results }))
}

pub(crate) async fn delete(
    shard: &Shard,
    context: &RequestContext,
    Flexible(request): Flexible<m::DeleteShareGroupStateRequest>,
) -> Response {
    let access = StateAccess::new(shard, context, request.group_id);
    let handle = async |topic, it: m::DeleteStatePartition| {
        (
            it.partition,
            access
                .call((topic, it.partition), StateOperation::Delete)
                .await,
        )
    };
    let results = each(
        request
            .topics
            .into_iter()
            .map(|it| (it.topic_id, it.partitions)),
        handle,
        changed,
    )
    .await;
    Response::DeleteShareGroupState(Flexible(m::DeleteShareGroupStateResponse { results }))
}

/// Unlike Kafka's, this read does not fence the partition's leader.
pub(crate) async fn read(
    shard: &Shard,
    context: &RequestContext,
    Flexible(request): Flexible<m::ReadShareGroupStateRequest>,
) -> Response {
    let access = StateAccess::new(shard, context, request.group_id);
    let handle = async |topic,
                        m::ReadStatePartition {
                            partition,
                            leader_epoch,
                        }| {
        let result = access.read((topic, partition), leader_epoch).await;
        let (error_code, error_message) = error_fields(&result);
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
    let results = each(
        request
            .topics
            .into_iter()
            .map(|it| (it.topic_id, it.partitions)),
        handle,
        |topic_id, partitions| m::TopicState {
            topic_id,
            partitions,
        },
    )
    .await;
    Response::ReadShareGroupState(Flexible(m::ReadShareGroupStateResponse { results }))
}

pub(crate) async fn summarize(
    shard: &Shard,
    context: &RequestContext,
    Flexible(request): Flexible<m::ReadShareGroupStateSummaryRequest>,
) -> Response {
    let access = StateAccess::new(shard, context, request.group_id);
    let handle = async |topic, m::ReadStatePartition { partition, .. }| {
        let result = access
            .call((topic, partition), StateOperation::Inspect)
            .await;
        let (error_code, error_message) = error_fields(&result);
        let state = result.unwrap_or_default();
        let ShareState {
            state_epoch,
            leader_epoch,
            start_offset,
            ..
        } = state;
        m::PartitionStateSummary {
            partition,
            error_code,
            error_message,
            state_epoch,
            leader_epoch,
            start_offset,
            delivery_complete_count: if error_code == 0 {
                state.finished().try_into().unwrap_or(i32::MAX)
            } else {
                -1
            },
        }
    };
    let results = each(
        request
            .topics
            .into_iter()
            .map(|it| (it.topic_id, it.partitions)),
        handle,
        |topic_id, partitions| m::TopicStateSummary {
            topic_id,
            partitions,
        },
    )
    .await;
    Response::ReadShareGroupStateSummary(Flexible(m::ReadShareGroupStateSummaryResponse {
        results,
    }))
}

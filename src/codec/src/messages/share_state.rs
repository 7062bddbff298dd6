//! Defines the messages of Kafka's share coordinator (KIP-932), which read and write the stored
//! state of share groups. They need the `ClusterAction` permission.
//!
//! The macro generates each structure's encoding from its fields, in order. `[since 1]` marks a
//! field that was added in version 1.

use uuid::Uuid;

use super::PartitionResult;
use crate::kafka::flexible::Text;

crate::flexible_structs! {
    /// The request of InitializeShareGroupState.
    pub struct InitializeShareGroupStateRequest {
        group_id: Text,
        topics: Vec<InitializeStateTopic>,
    }

    /// A topic to initialize.
    pub struct InitializeStateTopic {
        topic_id: Uuid,
        partitions: Vec<InitializeStatePartition>,
    }

    /// A partition to initialize.
    pub struct InitializeStatePartition {
        partition: i32,
        state_epoch: i32,
        start_offset: i64,
    }

    /// The response of InitializeShareGroupState.
    pub struct InitializeShareGroupStateResponse {
        results: Vec<StateTopicResult>,
    }

    /// The results of changes to a topic's state.
    pub struct StateTopicResult {
        topic_id: Uuid,
        partitions: Vec<PartitionResult>,
    }

    /// The request of ReadShareGroupState.
    pub struct ReadShareGroupStateRequest {
        group_id: Text,
        topics: Vec<ReadStateTopic>,
    }

    /// A topic to read.
    pub struct ReadStateTopic {
        topic_id: Uuid,
        partitions: Vec<ReadStatePartition>,
    }

    /// A partition to read.
    pub struct ReadStatePartition {
        partition: i32,
        leader_epoch: i32,
    }

    /// The response of ReadShareGroupState.
    pub struct ReadShareGroupStateResponse {
        results: Vec<TopicState>,
    }

    /// The state of a topic.
    pub struct TopicState {
        topic_id: Uuid,
        partitions: Vec<PartitionState>,
    }

    /// The state of a partition.
    pub struct PartitionState {
        partition: i32,
        error_code: i16,
        error_message: Option<Text>,
        state_epoch: i32,
        start_offset: i64,
        state_batches: Vec<StateBatch>,
    }

    /// A range of offsets with its state: 0 available, 2 acknowledged, 3 archiving, 4 archived.
    pub struct StateBatch {
        first_offset: i64,
        last_offset: i64,
        delivery_state: i8,
        delivery_count: i16,
    }

    /// The request of WriteShareGroupState.
    pub struct WriteShareGroupStateRequest {
        group_id: Text,
        topics: Vec<WriteStateTopic>,
    }

    /// A topic to write.
    pub struct WriteStateTopic {
        topic_id: Uuid,
        partitions: Vec<WriteStatePartition>,
    }

    /// The changes to a partition. A start offset of -1 keeps the stored one.
    pub struct WriteStatePartition {
        partition: i32,
        state_epoch: i32,
        leader_epoch: i32,
        start_offset: i64,
        delivery_complete_count: i32 [since 1],
        state_batches: Vec<StateBatch>,
    }

    /// The response of WriteShareGroupState.
    pub struct WriteShareGroupStateResponse {
        results: Vec<StateTopicResult>,
    }

    /// The request of DeleteShareGroupState.
    pub struct DeleteShareGroupStateRequest {
        group_id: Text,
        topics: Vec<DeleteStateTopic>,
    }

    /// A topic to delete.
    pub struct DeleteStateTopic {
        topic_id: Uuid,
        partitions: Vec<DeleteStatePartition>,
    }

    /// A partition to delete.
    pub struct DeleteStatePartition {
        partition: i32,
    }

    /// The response of DeleteShareGroupState.
    pub struct DeleteShareGroupStateResponse {
        results: Vec<StateTopicResult>,
    }

    /// The request of ReadShareGroupStateSummary.
    pub struct ReadShareGroupStateSummaryRequest {
        group_id: Text,
        topics: Vec<ReadStateTopic>,
    }

    /// The response of ReadShareGroupStateSummary.
    pub struct ReadShareGroupStateSummaryResponse {
        results: Vec<TopicStateSummary>,
    }

    /// The summary of a topic.
    pub struct TopicStateSummary {
        topic_id: Uuid,
        partitions: Vec<PartitionStateSummary>,
    }

    /// The summary of a partition.
    pub struct PartitionStateSummary {
        partition: i32,
        error_code: i16,
        error_message: Option<Text>,
        state_epoch: i32,
        leader_epoch: i32,
        start_offset: i64,
        delivery_complete_count: i32 [since 1],
    }
}

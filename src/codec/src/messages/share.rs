//! Defines the messages that clients of share groups use (KIP-932, KIP-1206, KIP-1222, KIP-1226).
//!
//! The macro generates each structure's encoding from its fields, in order. `[since 2]` marks a
//! field that was added in version 2, and `[tag N]` an optional tagged field. Tags from 10000 on
//! are Tailwater's extensions.

use uuid::Uuid;

use crate::kafka::flexible::{RecordSlices, Text};

crate::flexible_structs! {
    /// Partitions of a topic, by its ID.
    pub struct TopicIdPartitions {
        topic_id: Uuid,
        partitions: Vec<i32>,
    }

    /// Partitions of a topic, by its name.
    pub struct TopicNamePartitions {
        topic_name: Text,
        partitions: Vec<i32>,
    }

    /// The request of ShareGroupHeartbeat.
    pub struct ShareGroupHeartbeatRequest {
        group_id: Text,
        member_id: Text,
        member_epoch: i32,
        rack_id: Option<Text>,
        subscribed_topic_names: Option<Vec<Text>>,
    }

    /// The response of ShareGroupHeartbeat.
    pub struct ShareGroupHeartbeatResponse {
        throttle_time_ms: i32,
        error_code: i16,
        error_message: Option<Text>,
        member_id: Option<Text>,
        member_epoch: i32,
        heartbeat_interval_ms: i32,
        assignment: Option<ShareAssignment>,
    }

    /// The partitions that a member fetches from.
    pub struct ShareAssignment {
        topic_partitions: Vec<TopicIdPartitions>,
    }

    /// The request of ShareGroupDescribe.
    pub struct ShareGroupDescribeRequest {
        group_ids: Vec<Text>,
        include_authorized_operations: bool,
    }

    /// The response of ShareGroupDescribe.
    pub struct ShareGroupDescribeResponse {
        throttle_time_ms: i32,
        groups: Vec<DescribedShareGroup>,
    }

    /// A share group and its members.
    pub struct DescribedShareGroup {
        error_code: i16,
        error_message: Option<Text>,
        group_id: Text,
        group_state: Text,
        group_epoch: i32,
        assignment_epoch: i32,
        assignor_name: Text,
        members: Vec<DescribedShareMember>,
        authorized_operations: i32,
    }

    /// A member of a share group.
    pub struct DescribedShareMember {
        member_id: Text,
        rack_id: Option<Text>,
        member_epoch: i32,
        client_id: Text,
        client_host: Text,
        subscribed_topic_names: Vec<Text>,
        assignment: DescribedShareAssignment,
    }

    /// A [`ShareAssignment`] with the topics' names.
    pub struct DescribedShareAssignment {
        topic_partitions: Vec<DescribedTopicPartitions>,
    }

    /// Partitions of a topic, by its ID and name.
    pub struct DescribedTopicPartitions {
        topic_id: Uuid,
        topic_name: Text,
        partitions: Vec<i32>,
    }

    /// The request of ShareFetch, with two tagged fields that only Tailwater has.
    ///
    /// With `waive_delivery_limit`, only committed records are acquired, and they are not archived
    /// at the delivery limit unless the group has a dead-letter topic.
    ///
    /// With `reported_gaps`, the member asks to be told before the group skips deleted records. The
    /// fetch stops at any [`ShareGap`] that is not in this list, and the response names that gap.
    /// The member then adds the gap to the list to continue. The list is sorted by partition, and
    /// has at most one gap for each partition.
    pub struct ShareFetchRequest {
        group_id: Option<Text>,
        member_id: Option<Text>,
        share_session_epoch: i32,
        max_wait_ms: i32,
        min_bytes: i32,
        max_bytes: i32,
        max_records: i32,
        batch_size: i32,
        share_acquire_mode: i8 [since 2],
        is_renew_ack: bool [since 2],
        topics: Vec<AcknowledgeTopic>,
        forgotten_topics_data: Vec<TopicIdPartitions>,
        [tag 10000] waive_delivery_limit: bool,
        [tag 10001] reported_gaps: Vec<ShareGap>,
    }

    /// Offsets whose records were deleted before a share group had consumed them. If `is_partial`,
    /// as after compaction, the range extends to the end of the log and may still have records. Not
    /// in Apache Kafka.
    #[derive(Copy)]
    pub struct ShareGap {
        topic_id: Uuid,
        partition: i32,
        first_offset: i64,
        last_offset: i64,
        is_partial: bool,
    }

    /// A topic of a ShareFetch or ShareAcknowledge request.
    pub struct AcknowledgeTopic {
        topic_id: Uuid,
        partitions: Vec<AcknowledgePartition>,
    }

    /// A partition with its acknowledgements, in ascending order.
    pub struct AcknowledgePartition {
        partition_index: i32,
        acknowledgement_batches: Vec<AcknowledgementBatch>,
    }

    /// A range of offsets with either one acknowledge type for the whole range or one for each
    /// offset. The types are 0 (gap), 1 (accept), 2 (release), 3 (reject) and 4 (renew).
    pub struct AcknowledgementBatch {
        first_offset: i64,
        last_offset: i64,
        acknowledge_types: Vec<i8>,
    }

    /// The response of ShareFetch.
    ///
    /// `is_delivery_limit_waived` is present if the request had `waive_delivery_limit`. `gaps` is
    /// present if the request had `reported_gaps`, and lists the gaps that stopped the fetch.
    pub struct ShareFetchResponse {
        throttle_time_ms: i32,
        error_code: i16,
        error_message: Option<Text>,
        acquisition_lock_timeout_ms: i32,
        responses: Vec<ShareFetchedTopic>,
        node_endpoints: Vec<LeaderEndpoint>,
        [tag 10000] is_delivery_limit_waived: bool,
        [tag 10001] gaps: Vec<ShareGap>,
    }

    /// A topic of a ShareFetch response.
    pub struct ShareFetchedTopic {
        topic_id: Uuid,
        partitions: Vec<ShareFetchedPartition>,
    }

    /// Whole batches of a partition, and which of their records the member has acquired.
    pub struct ShareFetchedPartition {
        partition_index: i32,
        error_code: i16,
        error_message: Option<Text>,
        acknowledge_error_code: i16,
        acknowledge_error_message: Option<Text>,
        current_leader: LeaderIdAndEpoch,
        records: RecordSlices,
        acquired_records: Vec<AcquiredRecords>,
    }

    /// A range of acquired offsets. The count includes this delivery.
    pub struct AcquiredRecords {
        first_offset: i64,
        last_offset: i64,
        delivery_count: i16,
    }

    /// A partition's current leader, to which the client is redirected (KIP-951).
    pub struct LeaderIdAndEpoch {
        leader_id: i32,
        leader_epoch: i32,
    }

    /// The address of a leader that a [`LeaderIdAndEpoch`] names.
    pub struct LeaderEndpoint {
        node_id: i32,
        host: Text,
        port: i32,
        rack: Option<Text>,
    }

    /// The request of ShareAcknowledge.
    pub struct ShareAcknowledgeRequest {
        group_id: Option<Text>,
        member_id: Option<Text>,
        share_session_epoch: i32,
        is_renew_ack: bool [since 2],
        topics: Vec<AcknowledgeTopic>,
    }

    /// The response of ShareAcknowledge.
    pub struct ShareAcknowledgeResponse {
        throttle_time_ms: i32,
        error_code: i16,
        error_message: Option<Text>,
        acquisition_lock_timeout_ms: i32 [since 2],
        responses: Vec<AcknowledgedTopic>,
        node_endpoints: Vec<LeaderEndpoint>,
    }

    /// A topic of a ShareAcknowledge response.
    pub struct AcknowledgedTopic {
        topic_id: Uuid,
        partitions: Vec<AcknowledgedPartition>,
    }

    /// The result of a partition's acknowledgements, which take effect together.
    pub struct AcknowledgedPartition {
        partition_index: i32,
        error_code: i16,
        error_message: Option<Text>,
        current_leader: LeaderIdAndEpoch,
    }

    /// The request of DescribeShareGroupOffsets.
    pub struct DescribeShareGroupOffsetsRequest {
        groups: Vec<ShareOffsetsQuery>,
    }

    /// A group, and some or all of its partitions.
    pub struct ShareOffsetsQuery {
        group_id: Text,
        topics: Option<Vec<TopicNamePartitions>>,
    }

    /// The response of DescribeShareGroupOffsets.
    pub struct DescribeShareGroupOffsetsResponse {
        throttle_time_ms: i32,
        groups: Vec<ShareGroupOffsets>,
    }

    /// The progress of a share group.
    pub struct ShareGroupOffsets {
        group_id: Text,
        topics: Vec<ShareTopicOffsets>,
        error_code: i16,
        error_message: Option<Text>,
    }

    /// The progress in a topic.
    pub struct ShareTopicOffsets {
        topic_name: Text,
        topic_id: Uuid,
        partitions: Vec<SharePartitionOffsets>,
    }

    /// The progress in a partition. The start offset and the lag are -1 if unknown.
    pub struct SharePartitionOffsets {
        partition_index: i32,
        start_offset: i64,
        leader_epoch: i32,
        lag: i64 [since 1],
        error_code: i16,
        error_message: Option<Text>,
        [tag 10000] status: SharePartitionStatus,
    }

    /// Tailwater's addition to a partition's progress. `finished` counts the finished offsets above
    /// the start offset, and `in_flight` the records that members hold. `redeliveries` counts all
    /// repeated deliveries, and `pending_dead_letters` the records that have yet to be written to
    /// the dead-letter topic. `skipped` counts the unfinished offsets that have been deleted.
    pub struct SharePartitionStatus {
        finished: i64,
        in_flight: i64,
        redeliveries: i64,
        pending_dead_letters: i64,
        dead_letter_error: Option<Text>,
        skipped: i64,
    }

    /// The request of AlterShareGroupOffsets.
    pub struct AlterShareGroupOffsetsRequest {
        group_id: Text,
        topics: Vec<TopicStartOffsets>,
    }

    /// The new start offsets in a topic.
    pub struct TopicStartOffsets {
        topic_name: Text,
        partitions: Vec<PartitionStartOffset>,
    }

    /// The new start offset in a partition.
    pub struct PartitionStartOffset {
        partition_index: i32,
        start_offset: i64,
    }

    /// The response of AlterShareGroupOffsets.
    pub struct AlterShareGroupOffsetsResponse {
        throttle_time_ms: i32,
        error_code: i16,
        error_message: Option<Text>,
        responses: Vec<AlteredShareTopic>,
    }

    /// The results for a topic.
    pub struct AlteredShareTopic {
        topic_name: Text,
        topic_id: Uuid,
        partitions: Vec<PartitionResult>,
    }

    /// The result for a partition.
    pub struct PartitionResult {
        partition_index: i32,
        error_code: i16,
        error_message: Option<Text>,
    }

    /// The request of DeleteShareGroupOffsets.
    pub struct DeleteShareGroupOffsetsRequest {
        group_id: Text,
        topics: Vec<NamedTopic>,
    }

    /// A topic's name.
    pub struct NamedTopic {
        topic_name: Text,
    }

    /// The response of DeleteShareGroupOffsets.
    pub struct DeleteShareGroupOffsetsResponse {
        throttle_time_ms: i32,
        error_code: i16,
        error_message: Option<Text>,
        responses: Vec<DeletedShareTopic>,
    }

    /// The result for a topic.
    pub struct DeletedShareTopic {
        topic_name: Text,
        topic_id: Uuid,
        error_code: i16,
        error_message: Option<Text>,
    }
}

impl ShareGap {
    /// Returns whether a member that has reported this gap has thereby also reported `other`, a gap
    /// in the same partition.
    ///
    /// `other` must be of the same kind and start within this gap. It must also end within this
    /// gap, unless the gaps are partial. A partial gap extends to the end of the log, so its end
    /// moves.
    pub fn covers(&self, other: &Self) -> bool {
        self.is_partial == other.is_partial
            && (self.first_offset..=self.last_offset).contains(&other.first_offset)
            && (self.is_partial || other.last_offset <= self.last_offset)
    }
}

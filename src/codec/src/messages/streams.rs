//! Defines the messages of streams groups (KIP-1071), in which the broker assigns the tasks of a
//! Kafka Streams application. The macro generates each structure's encoding from its fields, in
//! order.

use super::TopicNamePartitions;
use crate::kafka::flexible::Text;

crate::flexible_structs! {
    /// The request of StreamsGroupHeartbeat.
    pub struct StreamsGroupHeartbeatRequest {
        group_id: Text,
        member_id: Text,
        member_epoch: i32,
        endpoint_information_epoch: i32,
        instance_id: Option<Text>,
        rack_id: Option<Text>,
        rebalance_timeout_ms: i32,
        topology: Option<Topology>,
        active_tasks: Option<Vec<TaskIds>>,
        standby_tasks: Option<Vec<TaskIds>>,
        warmup_tasks: Option<Vec<TaskIds>>,
        process_id: Option<Text>,
        user_endpoint: Option<Endpoint>,
        client_tags: Option<Vec<KeyValue>>,
        task_offsets: Option<Vec<TaskOffset>>,
        task_end_offsets: Option<Vec<TaskOffset>>,
        shutdown_application: bool,
    }

    /// The topics of an application.
    pub struct Topology {
        epoch: i32,
        subtopologies: Vec<Subtopology>,
    }

    /// A part of a topology, which has a task for each partition of its sources.
    pub struct Subtopology {
        subtopology_id: Text,
        source_topics: Vec<Text>,
        source_topic_regex: Vec<Text>,
        state_changelog_topics: Vec<InternalTopic>,
        repartition_sink_topics: Vec<Text>,
        repartition_source_topics: Vec<InternalTopic>,
        copartition_groups: Vec<CopartitionGroup>,
    }

    /// A topic that the broker creates. A count of 0 leaves the choice to the broker.
    pub struct InternalTopic {
        name: Text,
        partitions: i32,
        replication_factor: i16,
        topic_configs: Vec<KeyValue>,
    }

    /// Topics that need the same partition count, as indexes into the subtopology's lists.
    pub struct CopartitionGroup {
        source_topics: Vec<i16>,
        source_topic_regex: Vec<i16>,
        repartition_source_topics: Vec<i16>,
    }

    /// A configuration or a tag.
    pub struct KeyValue {
        key: Text,
        value: Text,
    }

    /// Tasks of a subtopology.
    pub struct TaskIds {
        subtopology_id: Text,
        partitions: Vec<i32>,
    }

    /// The sum of a task's changelog offsets.
    pub struct TaskOffset {
        subtopology_id: Text,
        partition: i32,
        offset: i64,
    }

    /// The address for interactive queries. The port is unsigned.
    pub struct Endpoint {
        host: Text,
        port: i16,
    }

    /// The response of StreamsGroupHeartbeat.
    pub struct StreamsGroupHeartbeatResponse {
        throttle_time_ms: i32,
        error_code: i16,
        error_message: Option<Text>,
        member_id: Text,
        member_epoch: i32,
        heartbeat_interval_ms: i32,
        acceptable_recovery_lag_legacy: i32 [until 0],
        task_offset_interval_ms: i32,
        acceptable_recovery_lag: i64 [since 1],
        status: Option<Vec<StreamsStatus>>,
        active_tasks: Option<Vec<TaskIds>>,
        standby_tasks: Option<Vec<TaskIds>>,
        warmup_tasks: Option<Vec<TaskIds>>,
        topology_description_required: bool [since 1],
        endpoint_information_epoch: i32,
        partitions_by_user_endpoint: Option<Vec<EndpointPartitions>>,
    }

    /// A condition that keeps a group from working normally.
    pub struct StreamsStatus {
        status_code: i8,
        status_detail: Text,
    }

    /// The source partitions of a member's tasks.
    pub struct EndpointPartitions {
        user_endpoint: Endpoint,
        active_partitions: Vec<TopicNamePartitions>,
        standby_partitions: Vec<TopicNamePartitions>,
    }

    /// The request of StreamsGroupDescribe.
    pub struct StreamsGroupDescribeRequest {
        group_ids: Vec<Text>,
        include_authorized_operations: bool,
        include_topology_description: bool [since 1],
    }

    /// The response of StreamsGroupDescribe.
    pub struct StreamsGroupDescribeResponse {
        throttle_time_ms: i32,
        groups: Vec<DescribedStreamsGroup>,
    }

    /// A streams group and its members.
    pub struct DescribedStreamsGroup {
        error_code: i16,
        error_message: Option<Text>,
        group_id: Text,
        group_state: Text,
        group_epoch: i32,
        assignment_epoch: i32,
        topology: Option<DescribedTopology>,
        members: Vec<DescribedStreamsMember>,
        authorized_operations: i32,
        topology_description: Option<TopologyDescription> [since 1],
        topology_description_status: i8 [since 1],
        assignor_name: Option<Text> [since 1],
    }

    /// A topology with the partition counts of its internal topics, as far as they are decided.
    pub struct DescribedTopology {
        epoch: i32,
        subtopologies: Option<Vec<DescribedSubtopology>>,
    }

    /// A subtopology of a [`DescribedTopology`].
    pub struct DescribedSubtopology {
        subtopology_id: Text,
        source_topics: Vec<Text>,
        repartition_sink_topics: Vec<Text>,
        state_changelog_topics: Vec<InternalTopic>,
        repartition_source_topics: Vec<InternalTopic>,
    }

    /// A member of a streams group.
    pub struct DescribedStreamsMember {
        member_id: Text,
        member_epoch: i32,
        instance_id: Option<Text>,
        rack_id: Option<Text>,
        client_id: Text,
        client_host: Text,
        topology_epoch: i32,
        process_id: Text,
        user_endpoint: Option<Endpoint>,
        client_tags: Vec<KeyValue>,
        task_offsets: Vec<TaskOffset>,
        task_end_offsets: Vec<TaskOffset>,
        assignment: TaskAssignment,
        target_assignment: TaskAssignment,
        is_classic: bool,
    }

    /// The tasks of a member.
    pub struct TaskAssignment {
        active_tasks: Vec<TaskIds>,
        standby_tasks: Vec<TaskIds>,
        warmup_tasks: Vec<TaskIds>,
    }

    /// The request of StreamsGroupTopologyDescriptionUpdate (KIP-1331).
    pub struct StreamsGroupTopologyDescriptionUpdateRequest {
        group_id: Text,
        member_id: Text,
        topology_epoch: i32,
        topology_description: TopologyDescription,
    }

    /// The response of StreamsGroupTopologyDescriptionUpdate.
    pub struct StreamsGroupTopologyDescriptionUpdateResponse {
        throttle_time_ms: i32,
        error_code: i16,
        error_message: Option<Text>,
    }

    /// The processing graph of an application, for display (KIP-1331).
    pub struct TopologyDescription {
        subtopologies: Vec<SubtopologyDescription>,
        global_stores: Vec<GlobalStoreDescription>,
    }

    /// The processing graph of a subtopology.
    pub struct SubtopologyDescription {
        subtopology_id: Text,
        nodes: Vec<ProcessingNode>,
    }

    /// The nodes that fill a global state store.
    pub struct GlobalStoreDescription {
        source: ProcessingNode,
        processor: ProcessingNode,
    }

    /// A source (type 1), a processor (2) or a sink (3).
    pub struct ProcessingNode {
        name: Text,
        node_type: i8,
        source_topics: Vec<Text>,
        sink_topic: Option<Text>,
        stores: Vec<Text>,
        successors: Vec<Text>,
    }
}

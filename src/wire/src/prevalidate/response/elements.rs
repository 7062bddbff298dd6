//! The size in memory of the array elements in `responses.txt`.
//!
//! Before a response is decoded, each array's count is multiplied by this size and checked against
//! a memory limit. A row gives the API, the path of field names to the array, and the Rust type of
//! its elements. `own` is the module of the messages that Tailwater defines itself.

use crate::api::ApiKey;
use crate::messages;

macro_rules! elements {
    ($($api:ident $path:literal => $module:ident::$element:ident;)*) => {
        /// Returns the size of kafka-protocol's element type for the array with this field path.
        pub(super) fn element_bytes(api: ApiKey, path: &str) -> Option<usize> {
            match (api, path) {
                $((ApiKey::$api, $path) => Some(size_of::<messages::$module::$element>()),)*
                _ => None,
            }
        }
    };
}

elements! {
    Produce "responses" => produce_response::TopicProduceResponse;
    Produce "responses.partition_responses" => produce_response::PartitionProduceResponse;
    Produce "responses.partition_responses.record_errors" => produce_response::BatchIndexAndErrorMessage;
    Produce "node_endpoints" => produce_response::NodeEndpoint;
    Fetch "responses" => fetch_response::FetchableTopicResponse;
    Fetch "responses.partitions" => fetch_response::PartitionData;
    Fetch "responses.partitions.aborted_transactions" => fetch_response::AbortedTransaction;
    Fetch "node_endpoints" => fetch_response::NodeEndpoint;
    ListOffsets "topics" => list_offsets_response::ListOffsetsTopicResponse;
    ListOffsets "topics.partitions" => list_offsets_response::ListOffsetsPartitionResponse;
    Metadata "brokers" => metadata_response::MetadataResponseBroker;
    Metadata "topics" => metadata_response::MetadataResponseTopic;
    Metadata "topics.partitions" => metadata_response::MetadataResponsePartition;
    OffsetCommit "topics" => offset_commit_response::OffsetCommitResponseTopic;
    OffsetCommit "topics.partitions" => offset_commit_response::OffsetCommitResponsePartition;
    OffsetFetch "topics" => offset_fetch_response::OffsetFetchResponseTopic;
    OffsetFetch "topics.partitions" => offset_fetch_response::OffsetFetchResponsePartition;
    OffsetFetch "groups" => offset_fetch_response::OffsetFetchResponseGroup;
    OffsetFetch "groups.topics" => offset_fetch_response::OffsetFetchResponseTopics;
    OffsetFetch "groups.topics.partitions" => offset_fetch_response::OffsetFetchResponsePartitions;
    FindCoordinator "coordinators" => find_coordinator_response::Coordinator;
    JoinGroup "members" => join_group_response::JoinGroupResponseMember;
    LeaveGroup "members" => leave_group_response::MemberResponse;
    DescribeGroups "groups" => describe_groups_response::DescribedGroup;
    DescribeGroups "groups.members" => describe_groups_response::DescribedGroupMember;
    ListGroups "groups" => list_groups_response::ListedGroup;
    ApiVersions "api_keys" => api_versions_response::ApiVersion;
    ApiVersions "supported_features" => api_versions_response::SupportedFeatureKey;
    ApiVersions "finalized_features" => api_versions_response::FinalizedFeatureKey;
    CreateTopics "topics" => create_topics_response::CreatableTopicResult;
    CreateTopics "topics.configs" => create_topics_response::CreatableTopicConfigs;
    DeleteTopics "responses" => delete_topics_response::DeletableTopicResult;
    DeleteRecords "topics" => delete_records_response::DeleteRecordsTopicResult;
    DeleteRecords "topics.partitions" => delete_records_response::DeleteRecordsPartitionResult;
    OffsetForLeaderEpoch "topics" => offset_for_leader_epoch_response::OffsetForLeaderTopicResult;
    OffsetForLeaderEpoch "topics.partitions" => offset_for_leader_epoch_response::EpochEndOffset;
    AddPartitionsToTxn "results_by_topic_v3_and_below" => add_partitions_to_txn_response::AddPartitionsToTxnTopicResult;
    AddPartitionsToTxn "results_by_topic_v3_and_below.results_by_partition" => add_partitions_to_txn_response::AddPartitionsToTxnPartitionResult;
    AddPartitionsToTxn "results_by_transaction" => add_partitions_to_txn_response::AddPartitionsToTxnResult;
    AddPartitionsToTxn "results_by_transaction.topic_results" => add_partitions_to_txn_response::AddPartitionsToTxnTopicResult;
    AddPartitionsToTxn "results_by_transaction.topic_results.results_by_partition" => add_partitions_to_txn_response::AddPartitionsToTxnPartitionResult;
    WriteTxnMarkers "markers" => write_txn_markers_response::WritableTxnMarkerResult;
    WriteTxnMarkers "markers.topics" => write_txn_markers_response::WritableTxnMarkerTopicResult;
    WriteTxnMarkers "markers.topics.partitions" => write_txn_markers_response::WritableTxnMarkerPartitionResult;
    TxnOffsetCommit "topics" => txn_offset_commit_response::TxnOffsetCommitResponseTopic;
    TxnOffsetCommit "topics.partitions" => txn_offset_commit_response::TxnOffsetCommitResponsePartition;
    DescribeAcls "resources" => describe_acls_response::DescribeAclsResource;
    DescribeAcls "resources.acls" => describe_acls_response::AclDescription;
    CreateAcls "results" => create_acls_response::AclCreationResult;
    DeleteAcls "filter_results" => delete_acls_response::DeleteAclsFilterResult;
    DeleteAcls "filter_results.matching_acls" => delete_acls_response::DeleteAclsMatchingAcl;
    DescribeConfigs "results" => describe_configs_response::DescribeConfigsResult;
    DescribeConfigs "results.configs" => describe_configs_response::DescribeConfigsResourceResult;
    DescribeConfigs "results.configs.synonyms" => describe_configs_response::DescribeConfigsSynonym;
    AlterConfigs "responses" => alter_configs_response::AlterConfigsResourceResponse;
    DescribeLogDirs "results" => describe_log_dirs_response::DescribeLogDirsResult;
    DescribeLogDirs "results.topics" => describe_log_dirs_response::DescribeLogDirsTopic;
    DescribeLogDirs "results.topics.partitions" => describe_log_dirs_response::DescribeLogDirsPartition;
    CreatePartitions "results" => create_partitions_response::CreatePartitionsTopicResult;
    DescribeDelegationToken "tokens" => describe_delegation_token_response::DescribedDelegationToken;
    DescribeDelegationToken "tokens.renewers" => describe_delegation_token_response::DescribedDelegationTokenRenewer;
    DeleteGroups "results" => delete_groups_response::DeletableGroupResult;
    IncrementalAlterConfigs "responses" => incremental_alter_configs_response::AlterConfigsResourceResponse;
    OffsetDelete "topics" => offset_delete_response::OffsetDeleteResponseTopic;
    OffsetDelete "topics.partitions" => offset_delete_response::OffsetDeleteResponsePartition;
    DescribeClientQuotas "entries" => describe_client_quotas_response::EntryData;
    DescribeClientQuotas "entries.entity" => describe_client_quotas_response::EntityData;
    DescribeClientQuotas "entries.values" => describe_client_quotas_response::ValueData;
    AlterClientQuotas "entries" => alter_client_quotas_response::EntryData;
    AlterClientQuotas "entries.entity" => alter_client_quotas_response::EntityData;
    DescribeUserScramCredentials "results" => describe_user_scram_credentials_response::DescribeUserScramCredentialsResult;
    DescribeUserScramCredentials "results.credential_infos" => describe_user_scram_credentials_response::CredentialInfo;
    AlterUserScramCredentials "results" => alter_user_scram_credentials_response::AlterUserScramCredentialsResult;
    DescribeCluster "brokers" => describe_cluster_response::DescribeClusterBroker;
    DescribeProducers "topics" => describe_producers_response::TopicResponse;
    DescribeProducers "topics.partitions" => describe_producers_response::PartitionResponse;
    DescribeProducers "topics.partitions.active_producers" => describe_producers_response::ProducerState;
    DescribeTransactions "transaction_states" => describe_transactions_response::TransactionState;
    DescribeTransactions "transaction_states.topics" => describe_transactions_response::TopicData;
    ListTransactions "transaction_states" => list_transactions_response::TransactionState;
    ConsumerGroupHeartbeat "assignment.topic_partitions" => consumer_group_heartbeat_response::TopicPartitions;
    ConsumerGroupDescribe "groups" => consumer_group_describe_response::DescribedGroup;
    ConsumerGroupDescribe "groups.members" => consumer_group_describe_response::Member;
    ConsumerGroupDescribe "groups.members.assignment.topic_partitions" => consumer_group_describe_response::TopicPartitions;
    ConsumerGroupDescribe "groups.members.target_assignment.topic_partitions" => consumer_group_describe_response::TopicPartitions;
    DescribeTopicPartitions "topics" => describe_topic_partitions_response::DescribeTopicPartitionsResponseTopic;
    DescribeTopicPartitions "topics.partitions" => describe_topic_partitions_response::DescribeTopicPartitionsResponsePartition;
    AlterReplicaLogDirs "results" => alter_replica_log_dirs_response::AlterReplicaLogDirTopicResult;
    AlterReplicaLogDirs "results.partitions" => alter_replica_log_dirs_response::AlterReplicaLogDirPartitionResult;
    ElectLeaders "replica_election_results" => elect_leaders_response::ReplicaElectionResult;
    ElectLeaders "replica_election_results.partition_result" => elect_leaders_response::PartitionResult;
    AlterPartitionReassignments "responses" => alter_partition_reassignments_response::ReassignableTopicResponse;
    AlterPartitionReassignments "responses.partitions" => alter_partition_reassignments_response::ReassignablePartitionResponse;
    ListPartitionReassignments "topics" => list_partition_reassignments_response::OngoingTopicReassignment;
    ListPartitionReassignments "topics.partitions" => list_partition_reassignments_response::OngoingPartitionReassignment;
    DescribeQuorum "topics" => describe_quorum_response::TopicData;
    DescribeQuorum "topics.partitions" => describe_quorum_response::PartitionData;
    DescribeQuorum "topics.partitions.current_voters" => describe_quorum_response::ReplicaState;
    DescribeQuorum "topics.partitions.observers" => describe_quorum_response::ReplicaState;
    DescribeQuorum "nodes" => describe_quorum_response::Node;
    DescribeQuorum "nodes.listeners" => describe_quorum_response::Listener;
    UpdateFeatures "results" => update_features_response::UpdatableFeatureResult;
    ListConfigResources "config_resources" => list_config_resources_response::ConfigResource;
    ShareGroupHeartbeat "assignment.topic_partitions" => own::TopicIdPartitions;
    ShareGroupDescribe "groups" => own::DescribedShareGroup;
    ShareGroupDescribe "groups.members" => own::DescribedShareMember;
    ShareGroupDescribe "groups.members.assignment.topic_partitions" => own::DescribedTopicPartitions;
    ShareFetch "responses" => own::ShareFetchedTopic;
    ShareFetch "responses.partitions" => own::ShareFetchedPartition;
    ShareFetch "responses.partitions.acquired_records" => own::AcquiredRecords;
    ShareFetch "node_endpoints" => own::LeaderEndpoint;
    ShareFetch "gaps" => own::ShareGap;
    ShareAcknowledge "responses" => own::AcknowledgedTopic;
    ShareAcknowledge "responses.partitions" => own::AcknowledgedPartition;
    ShareAcknowledge "node_endpoints" => own::LeaderEndpoint;
    InitializeShareGroupState "results" => own::StateTopicResult;
    InitializeShareGroupState "results.partitions" => own::PartitionResult;
    ReadShareGroupState "results" => own::TopicState;
    ReadShareGroupState "results.partitions" => own::PartitionState;
    ReadShareGroupState "results.partitions.state_batches" => own::StateBatch;
    WriteShareGroupState "results" => own::StateTopicResult;
    WriteShareGroupState "results.partitions" => own::PartitionResult;
    DeleteShareGroupState "results" => own::StateTopicResult;
    DeleteShareGroupState "results.partitions" => own::PartitionResult;
    ReadShareGroupStateSummary "results" => own::TopicStateSummary;
    ReadShareGroupStateSummary "results.partitions" => own::PartitionStateSummary;
    StreamsGroupHeartbeat "status" => own::StreamsStatus;
    StreamsGroupHeartbeat "active_tasks" => own::TaskIds;
    StreamsGroupHeartbeat "standby_tasks" => own::TaskIds;
    StreamsGroupHeartbeat "warmup_tasks" => own::TaskIds;
    StreamsGroupHeartbeat "partitions_by_user_endpoint" => own::EndpointPartitions;
    StreamsGroupHeartbeat "partitions_by_user_endpoint.active_partitions" => own::TopicNamePartitions;
    StreamsGroupHeartbeat "partitions_by_user_endpoint.standby_partitions" => own::TopicNamePartitions;
    StreamsGroupDescribe "groups" => own::DescribedStreamsGroup;
    StreamsGroupDescribe "groups.topology.subtopologies" => own::DescribedSubtopology;
    StreamsGroupDescribe "groups.topology.subtopologies.state_changelog_topics" => own::InternalTopic;
    StreamsGroupDescribe "groups.topology.subtopologies.state_changelog_topics.topic_configs" => own::KeyValue;
    StreamsGroupDescribe "groups.topology.subtopologies.repartition_source_topics" => own::InternalTopic;
    StreamsGroupDescribe "groups.topology.subtopologies.repartition_source_topics.topic_configs" => own::KeyValue;
    StreamsGroupDescribe "groups.members" => own::DescribedStreamsMember;
    StreamsGroupDescribe "groups.members.client_tags" => own::KeyValue;
    StreamsGroupDescribe "groups.members.task_offsets" => own::TaskOffset;
    StreamsGroupDescribe "groups.members.task_end_offsets" => own::TaskOffset;
    StreamsGroupDescribe "groups.members.assignment.active_tasks" => own::TaskIds;
    StreamsGroupDescribe "groups.members.assignment.standby_tasks" => own::TaskIds;
    StreamsGroupDescribe "groups.members.assignment.warmup_tasks" => own::TaskIds;
    StreamsGroupDescribe "groups.members.target_assignment.active_tasks" => own::TaskIds;
    StreamsGroupDescribe "groups.members.target_assignment.standby_tasks" => own::TaskIds;
    StreamsGroupDescribe "groups.members.target_assignment.warmup_tasks" => own::TaskIds;
    StreamsGroupDescribe "groups.topology_description.subtopologies" => own::SubtopologyDescription;
    StreamsGroupDescribe "groups.topology_description.subtopologies.nodes" => own::ProcessingNode;
    StreamsGroupDescribe "groups.topology_description.global_stores" => own::GlobalStoreDescription;
    DescribeShareGroupOffsets "groups" => own::ShareGroupOffsets;
    DescribeShareGroupOffsets "groups.topics" => own::ShareTopicOffsets;
    DescribeShareGroupOffsets "groups.topics.partitions" => own::SharePartitionOffsets;
    AlterShareGroupOffsets "responses" => own::AlteredShareTopic;
    AlterShareGroupOffsets "responses.partitions" => own::PartitionResult;
    DeleteShareGroupOffsets "responses" => own::DeletedShareTopic;
}

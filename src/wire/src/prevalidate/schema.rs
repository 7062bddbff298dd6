//! Message schemas, with the encoded and in-memory sizes of their elements.
//!
//! A [`Schema`] is the wire layout of one version of a message, parsed from `messages.txt` or
//! `responses.txt`. An untrusted body is checked against it before decoding. An array's minimum
//! encoded element size shows whether a declared count can fit in the body, and its in-memory
//! element size shows how much decoding would allocate. The table at the end gives the Rust type of
//! each array's elements in requests.

use std::collections::BTreeMap;

use kafka_protocol::protocol::StrBytes;
use tailwater_codec::kafka::LengthEncoding;

use crate::api::ApiKey;
use crate::fetch::{FetchPartition, FetchTopic, ForgottenTopic};
use crate::markers::WritableTxnMarker;
use crate::messages as m;
use crate::messages::own;
use crate::produce::{PartitionCost, ProduceTopic};
use crate::txn_offset_commit::{PartitionOffset, TopicOffsets};

/// The wire layout of a field.
#[derive(Debug)]
pub(super) enum Schema {
    /// A fixed number of bytes with any content.
    Fixed(usize),
    /// A string.
    Str {
        lengths: LengthEncoding,
        nullable: bool,
    },
    /// A length-prefixed byte sequence.
    Bytes {
        lengths: LengthEncoding,
        nullable: bool,
    },
    /// An array: a count followed by the elements.
    Array(Box<Array>),
    /// A sequence of fields.
    Struct(Struct),
}

/// The schema of an array: a count followed by the elements.
#[derive(Debug)]
pub(super) struct Array {
    pub(super) lengths: LengthEncoding,
    pub(super) nullable: bool,
    pub(super) element: Schema,
    /// The minimum encoded size of an element, in bytes. Never zero.
    pub(super) element_bytes_min: usize,
    /// The in-memory size of a decoded element, in bytes.
    pub(super) element_bytes: usize,
    /// The working memory of an element in a request, in bytes.
    pub(super) element_cost: usize,
}

/// The schema of a struct: a sequence of fields.
#[derive(Debug)]
pub(super) struct Struct {
    /// Whether the struct is nullable, and therefore prefixed by a presence marker.
    pub(super) nullable: bool,
    /// The fields in wire order. Adjacent fixed-size fields are merged.
    pub(super) fields: Box<[Schema]>,
    /// The known tagged fields, or `None` if this version has no tagged-field section.
    pub(super) tagged: Option<Box<[(u32, Schema)]>>,
}

impl Schema {
    /// Returns the minimum encoded size, in bytes.
    pub(super) fn bytes_min(&self) -> usize {
        match self {
            Schema::Fixed(bytes) => *bytes,
            Schema::Str { lengths, .. } => lengths.string_bytes_min(),
            Schema::Bytes { lengths, .. } => lengths.array_bytes_min(),
            Schema::Array(array) => array.lengths.array_bytes_min(),
            Schema::Struct(Struct { nullable: true, .. }) => 1,
            Schema::Struct(fields) => {
                let tags = usize::from(fields.tagged.is_some());
                fields.fields.iter().map(Schema::bytes_min).sum::<usize>() + tags
            }
        }
    }

    /// Returns the encoded size in bytes if it is constant.
    pub(super) fn bytes_fixed(&self) -> Option<usize> {
        match self {
            Schema::Fixed(bytes) => Some(*bytes),
            Schema::Struct(Struct {
                nullable: false,
                fields,
                tagged: None,
            }) => fields.iter().map(Schema::bytes_fixed).sum(),
            _ => None,
        }
    }
}

/// Message schemas, indexed by API and version.
#[derive(Debug, Default)]
pub(super) struct SchemaTable {
    schemas: Vec<Schema>,
    /// The index into `schemas` for each API and version.
    rows: BTreeMap<(ApiKey, i16), usize>,
}

impl SchemaTable {
    pub(super) fn schema(&self, api: ApiKey, version: i16) -> Option<&Schema> {
        self.schemas.get(*self.rows.get(&(api, version))?)
    }

    /// Adds a schema for `versions`. Returns false if any of those versions already had one.
    pub(super) fn insert(
        &mut self,
        api: ApiKey,
        versions: std::ops::RangeInclusive<i16>,
        schema: Schema,
    ) -> bool {
        let index = self.schemas.len();
        self.schemas.push(schema);
        let mut all_new = true;
        for version in versions {
            all_new &= self.rows.insert((api, version), index).is_none();
        }
        all_new
    }

    /// Returns every API and version that has a schema.
    #[cfg(test)]
    pub(super) fn rows(&self) -> impl Iterator<Item = (ApiKey, i16)> {
        self.rows.keys().copied()
    }
}

macro_rules! elements {
    ($($api:ident $path:pat => $element:ty;)*) => {
        /// Returns the in-memory size of the element struct of the array with this field path.
        ///
        /// Sizes are listed per path instead of derived from the schema, because each
        /// `kafka-protocol` struct holds the fields of all versions plus a map of tagged fields.
        pub(super) fn element_bytes(api: ApiKey, path: &str) -> Option<usize> {
            match (api, path) {
                $((ApiKey::$api, $path) => Some(size_of::<$element>()),)*
                _ => None,
            }
        }
    };
}

elements! {
    Produce "topic_data" => ProduceTopic;
    Produce "topic_data.partition_data" => PartitionCost;
    Fetch "topics" => FetchTopic;
    Fetch "topics.partitions" => FetchPartition;
    Fetch "forgotten_topics_data" => ForgottenTopic;
    ListOffsets "topics" => m::list_offsets_request::ListOffsetsTopic;
    ListOffsets "topics.partitions" => m::list_offsets_request::ListOffsetsPartition;
    Metadata "topics" => m::metadata_request::MetadataRequestTopic;
    CreateTopics "topics" => m::create_topics_request::CreatableTopic;
    CreateTopics "topics.assignments" => m::create_topics_request::CreatableReplicaAssignment;
    CreateTopics "topics.configs" => m::create_topics_request::CreatableTopicConfig;
    DeleteTopics "topics" => m::delete_topics_request::DeleteTopicState;
    DeleteRecords "topics" => m::delete_records_request::DeleteRecordsTopic;
    DeleteRecords "topics.partitions" => m::delete_records_request::DeleteRecordsPartition;
    OffsetForLeaderEpoch "topics" => m::offset_for_leader_epoch_request::OffsetForLeaderTopic;
    OffsetForLeaderEpoch "topics.partitions" => m::offset_for_leader_epoch_request::OffsetForLeaderPartition;
    DescribeConfigs "resources" => m::describe_configs_request::DescribeConfigsResource;
    AlterConfigs "resources" => m::alter_configs_request::AlterConfigsResource;
    AlterConfigs "resources.configs" => m::alter_configs_request::AlterableConfig;
    DescribeLogDirs "topics" => m::describe_log_dirs_request::DescribableLogDirTopic;
    CreatePartitions "topics" => m::create_partitions_request::CreatePartitionsTopic;
    CreatePartitions "topics.assignments" => m::create_partitions_request::CreatePartitionsAssignment;
    IncrementalAlterConfigs "resources" => m::incremental_alter_configs_request::AlterConfigsResource;
    IncrementalAlterConfigs "resources.configs" => m::incremental_alter_configs_request::AlterableConfig;
    AlterReplicaLogDirs "dirs" => m::alter_replica_log_dirs_request::AlterReplicaLogDir;
    AlterReplicaLogDirs "dirs.topics" => m::alter_replica_log_dirs_request::AlterReplicaLogDirTopic;
    ElectLeaders "topic_partitions" => m::elect_leaders_request::TopicPartitions;
    AlterPartitionReassignments "topics" => m::alter_partition_reassignments_request::ReassignableTopic;
    AlterPartitionReassignments "topics.partitions" => m::alter_partition_reassignments_request::ReassignablePartition;
    ListPartitionReassignments "topics" => m::list_partition_reassignments_request::ListPartitionReassignmentsTopics;
    DescribeQuorum "topics" => m::describe_quorum_request::TopicData;
    DescribeQuorum "topics.partitions" => m::describe_quorum_request::PartitionData;
    UpdateFeatures "feature_updates" => m::update_features_request::FeatureUpdateKey;
    AddRaftVoter "listeners" => m::add_raft_voter_request::Listener;
    DescribeTopicPartitions "topics" => m::describe_topic_partitions_request::TopicRequest;
    AddPartitionsToTxn "transactions" => m::add_partitions_to_txn_request::AddPartitionsToTxnTransaction;
    AddPartitionsToTxn "transactions.topics" | "v3_and_below_topics" => m::add_partitions_to_txn_request::AddPartitionsToTxnTopic;
    WriteTxnMarkers "markers" => WritableTxnMarker;
    WriteTxnMarkers "markers.topics" => (StrBytes, Vec<i32>);
    TxnOffsetCommit "topics" => TopicOffsets;
    TxnOffsetCommit "topics.partitions" => PartitionOffset;
    DescribeProducers "topics" => m::describe_producers_request::TopicRequest;
    OffsetCommit "topics" => m::offset_commit_request::OffsetCommitRequestTopic;
    OffsetCommit "topics.partitions" => m::offset_commit_request::OffsetCommitRequestPartition;
    JoinGroup "protocols" => m::join_group_request::JoinGroupRequestProtocol;
    LeaveGroup "members" => m::leave_group_request::MemberIdentity;
    SyncGroup "assignments" => m::sync_group_request::SyncGroupRequestAssignment;
    OffsetDelete "topics" => m::offset_delete_request::OffsetDeleteRequestTopic;
    OffsetDelete "topics.partitions" => m::offset_delete_request::OffsetDeleteRequestPartition;
    ConsumerGroupHeartbeat "topic_partitions" => m::consumer_group_heartbeat_request::TopicPartitions;
    OffsetFetch "topics" => m::offset_fetch_request::OffsetFetchRequestTopic;
    OffsetFetch "groups" => m::offset_fetch_request::OffsetFetchRequestGroup;
    OffsetFetch "groups.topics" => m::offset_fetch_request::OffsetFetchRequestTopics;
    CreateAcls "creations" => m::create_acls_request::AclCreation;
    DeleteAcls "filters" => m::delete_acls_request::DeleteAclsFilter;
    CreateDelegationToken "renewers" => m::create_delegation_token_request::CreatableRenewers;
    DescribeDelegationToken "owners" => m::describe_delegation_token_request::DescribeDelegationTokenOwner;
    DescribeClientQuotas "components" => m::describe_client_quotas_request::ComponentData;
    AlterClientQuotas "entries" => m::alter_client_quotas_request::EntryData;
    AlterClientQuotas "entries.entity" => m::alter_client_quotas_request::EntityData;
    AlterClientQuotas "entries.ops" => m::alter_client_quotas_request::OpData;
    DescribeUserScramCredentials "users" => m::describe_user_scram_credentials_request::UserName;
    AlterUserScramCredentials "deletions" => m::alter_user_scram_credentials_request::ScramCredentialDeletion;
    AlterUserScramCredentials "upsertions" => m::alter_user_scram_credentials_request::ScramCredentialUpsertion;
    ShareFetch "topics" => own::AcknowledgeTopic;
    ShareFetch "topics.partitions" => own::AcknowledgePartition;
    ShareFetch "topics.partitions.acknowledgement_batches" => own::AcknowledgementBatch;
    ShareFetch "forgotten_topics_data" => own::TopicIdPartitions;
    ShareFetch "reported_gaps" => own::ShareGap;
    ShareAcknowledge "topics" => own::AcknowledgeTopic;
    ShareAcknowledge "topics.partitions" => own::AcknowledgePartition;
    ShareAcknowledge "topics.partitions.acknowledgement_batches" => own::AcknowledgementBatch;
    InitializeShareGroupState "topics" => own::InitializeStateTopic;
    InitializeShareGroupState "topics.partitions" => own::InitializeStatePartition;
    ReadShareGroupState "topics" => own::ReadStateTopic;
    ReadShareGroupState "topics.partitions" => own::ReadStatePartition;
    WriteShareGroupState "topics" => own::WriteStateTopic;
    WriteShareGroupState "topics.partitions" => own::WriteStatePartition;
    WriteShareGroupState "topics.partitions.state_batches" => own::StateBatch;
    DeleteShareGroupState "topics" => own::DeleteStateTopic;
    DeleteShareGroupState "topics.partitions" => own::DeleteStatePartition;
    ReadShareGroupStateSummary "topics" => own::ReadStateTopic;
    ReadShareGroupStateSummary "topics.partitions" => own::ReadStatePartition;
    StreamsGroupHeartbeat "topology.subtopologies" => own::Subtopology;
    StreamsGroupHeartbeat "topology.subtopologies.state_changelog_topics" => own::InternalTopic;
    StreamsGroupHeartbeat "topology.subtopologies.state_changelog_topics.topic_configs" => own::KeyValue;
    StreamsGroupHeartbeat "topology.subtopologies.repartition_source_topics" => own::InternalTopic;
    StreamsGroupHeartbeat "topology.subtopologies.repartition_source_topics.topic_configs" => own::KeyValue;
    StreamsGroupHeartbeat "topology.subtopologies.copartition_groups" => own::CopartitionGroup;
    StreamsGroupHeartbeat "active_tasks" => own::TaskIds;
    StreamsGroupHeartbeat "standby_tasks" => own::TaskIds;
    StreamsGroupHeartbeat "warmup_tasks" => own::TaskIds;
    StreamsGroupHeartbeat "client_tags" => own::KeyValue;
    StreamsGroupHeartbeat "task_offsets" => own::TaskOffset;
    StreamsGroupHeartbeat "task_end_offsets" => own::TaskOffset;
    StreamsGroupTopologyDescriptionUpdate "topology_description.subtopologies" => own::SubtopologyDescription;
    StreamsGroupTopologyDescriptionUpdate "topology_description.subtopologies.nodes" => own::ProcessingNode;
    StreamsGroupTopologyDescriptionUpdate "topology_description.global_stores" => own::GlobalStoreDescription;
    DescribeShareGroupOffsets "groups" => own::ShareOffsetsQuery;
    DescribeShareGroupOffsets "groups.topics" => own::TopicNamePartitions;
    AlterShareGroupOffsets "topics" => own::TopicStartOffsets;
    AlterShareGroupOffsets "topics.partitions" => own::PartitionStartOffset;
    DeleteShareGroupOffsets "topics" => own::NamedTopic;
}

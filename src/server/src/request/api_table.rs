//! The server's API table: the ordering, response size class, required permissions and handler of
//! each Kafka API. API keys, versions and schemas are in `tailwater_wire::api`.
//!
//! A row reads like this:
//!
//! ```text
//!   DeleteRecords: Exclusive, Small, [Delete Topic] => delete_records::handle.await;
//!   |              |          |      |                 '- the function in `handlers`
//!   |              |          |      '- the permissions that the handler may check
//!   |              |          '- the `ResponseClass`
//!   |              '- the `RequestOrdering`
//!   '- the `ApiKey`
//! ```
//!
//! The rows generate [`Api::of`] and [`dispatch`]. An API without a row, or a row without its
//! permissions, does not compile.

use tailwater_security::{Operation, ResourceType};
use tailwater_wire::{ApiKey, Request, Response};

use crate::handlers;
use crate::net::connection::RequestOrdering;
use crate::request::RequestContext;
use crate::shard::Shard;

/// The scheduling and authorization properties of one API.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Api {
    /// When a request may start relative to others on its connection. `Exclusive` waits for all
    /// earlier responses. `ExclusiveLongPoll` does too, and may then run for a long time.
    /// `Pipelined` overlaps with earlier requests.
    pub(crate) ordering: RequestOrdering,
    /// The size class of the response.
    pub(crate) response_class: ResponseClass,
    /// The permissions that the handler may check, once for each resource in the request.
    pub(crate) needs: RequiredPermissions,
}

/// The APIs of the cluster listener (the port for traffic between nodes), in key order. Client
/// listeners serve all APIs except ClusterRpc.
pub(crate) const PEER_APIS: &[ApiKey] = &[
    ApiKey::Fetch,
    ApiKey::SaslHandshake,
    ApiKey::ApiVersions,
    ApiKey::OffsetForLeaderEpoch,
    ApiKey::AddPartitionsToTxn,
    ApiKey::WriteTxnMarkers,
    ApiKey::SaslAuthenticate,
    ApiKey::ClusterRpc,
];

/// Pairs of an ACL operation and the resource type that it applies to.
pub(crate) type RequiredPermissions = &'static [(Operation, ResourceType)];

/// The size class of a response. A thread builds only a few large responses at a time, so the class
/// decides whether the request must first wait for a permit from `large_responses`, and in which
/// queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ResponseClass {
    /// The response is no larger than the request.
    Small,
    /// The response may be large, and is built from this shard's metadata image.
    FromImage,
    /// The response may be large, and may need data from other shards or the disk.
    FromOthers,
    /// The response can be far larger than both the request and the broker's state, because the
    /// request can name the same item many times. The handler reads state through a
    /// [`ResponseBudget`](tailwater_broker::ResponseBudget).
    Budgeted,
    /// The response size is unknown until the other group members have sent their requests, so the
    /// large-response permit is acquired only after that wait.
    FromMembers,
    /// The handler does its own memory accounting.
    Charged,
}

/// Defines the API table. Each row gives the ordering, response class, required permissions and
/// handler. The rows `by the router` have no handler here, because the router calls their handlers
/// itself.
macro_rules! api_table {
    (
        by the router { $($own:ident: $own_begins:ident, $own_response:ident, $own_needs:tt;)* }
        by a handler { $($name:ident: $ordering:ident, $response_class:ident, $needs:tt => $file:ident::$handler:ident$(.$wait:tt)?;)* }
    ) => {
        impl Api {
            /// Returns the table row of `api`.
            pub(crate) const fn of(api: ApiKey) -> Api {
                match api {
                    $(ApiKey::$own => api_table!($own_begins, $own_response, $own_needs),)*
                    $(ApiKey::$name => api_table!($ordering, $response_class, $needs),)*
                }
            }
        }

        /// Calls the handler of the request's API.
        pub(crate) async fn dispatch(shard: &Shard, context: &RequestContext, body: Request) -> Response {
            match body {
                $(Request::$name(body) => handlers::$file::$handler(shard, context, body)$(.$wait)?,)*
                $(Request::$own(_))|* | Request::UnsupportedApiVersions => unreachable!("the router handles these APIs"),
            }
        }
    };
    ($ordering:ident, $response_class:ident, [$($operation:ident $resource:ident),*]) => {
        Api {
            ordering: RequestOrdering::$ordering,
            response_class: ResponseClass::$response_class,
            needs: &[$((Operation::$operation, ResourceType::$resource)),*],
        }
    };
}

api_table! {
    // Special cases: Produce is pipelined, Fetch holds memory until its response is sent, and SASL
    // may close the connection.
    by the router {
        Produce: Pipelined, Charged, [Write Topic, Write TransactionalId];
        Fetch: ExclusiveLongPoll, Charged, [Read Topic];
        ShareFetch: ExclusiveLongPoll, Charged, [Read Group, Read Topic];
        SaslHandshake: Exclusive, Small, [];
        SaslAuthenticate: Exclusive, Small, [];
        ClusterRpc: Exclusive, Charged, [];
    }
    by a handler {
        ListOffsets: Exclusive, Small, [Describe Topic] => list_offsets::handle.await;
        // The router reclassifies a Metadata request that auto-creates topics as `FromOthers`.
        Metadata: Exclusive, FromImage, [Describe Topic, Create Topic, Create Cluster, Describe Cluster]
            => metadata::handle.await;
        OffsetCommit: Exclusive, Small, [Read Group, Read Topic] => offset_commit::handle.await;
        // Group responses grow with the groups, members and offsets that the coordinators hold.
        OffsetFetch: Exclusive, Budgeted, [Describe Group, Describe Topic] => offset_fetch::handle.await;
        FindCoordinator: Exclusive, Small, [Describe Group, Describe TransactionalId, ClusterAction Cluster] => find_coordinator::handle.await;
        JoinGroup: ExclusiveLongPoll, FromMembers, [Read Group, Describe Topic] => join_group::handle.await;
        SyncGroup: ExclusiveLongPoll, FromMembers, [Read Group] => sync_group::handle.await;
        Heartbeat: Exclusive, Small, [Read Group] => heartbeat::handle.await;
        LeaveGroup: Exclusive, Small, [Read Group] => leave_group::handle.await;
        DescribeGroups: Exclusive, Budgeted, [Describe Group] => describe_groups::handle.await;
        ListGroups: Exclusive, FromOthers, [Describe Group, Describe Cluster] => list_groups::handle.await;
        ApiVersions: Exclusive, Small, [] => api_versions::handle;
        // The response includes every config of each topic.
        CreateTopics: Exclusive, Budgeted, [Create Cluster, Create Topic, DescribeConfigs Topic]
            => create_topics::handle.await;
        DeleteTopics: Exclusive, Small, [Delete Cluster, Delete Topic, Describe Topic] => delete_topics::handle.await;
        DeleteRecords: Exclusive, Small, [Delete Topic] => delete_records::handle.await;
        OffsetForLeaderEpoch: Exclusive, Small, [ClusterAction Cluster, Describe Topic]
            => offset_for_leader_epoch::handle.await;
        // These requests may wait until the previous transaction's markers are written to all
        // partitions.
        InitProducerId: ExclusiveLongPoll, Small, [Write TransactionalId, IdempotentWrite Cluster, Write Topic]
            => init_producer_id::handle.await;
        AddPartitionsToTxn: ExclusiveLongPoll, Small, [Write TransactionalId, Write Topic, ClusterAction Cluster]
            => add_partitions_to_txn::handle.await;
        AddOffsetsToTxn: ExclusiveLongPoll, Small, [Write TransactionalId, Read Group] => add_offsets_to_txn::handle.await;
        EndTxn: ExclusiveLongPoll, Small, [Write TransactionalId] => end_txn::handle.await;
        TxnOffsetCommit: ExclusiveLongPoll, Small, [Write TransactionalId, Read Group, Read Topic]
            => txn_offset_commit::handle.await;
        WriteTxnMarkers: Exclusive, Small, [Alter Cluster, ClusterAction Cluster] => write_txn_markers::handle.await;
        // These responses grow with the number of producers, partitions and transactional IDs.
        DescribeProducers: Exclusive, Budgeted, [Read Topic] => describe_producers::handle.await;
        DescribeTransactions: Exclusive, Budgeted, [Describe TransactionalId, Describe Topic]
            => describe_transactions::handle.await;
        ListTransactions: Exclusive, FromOthers, [Describe TransactionalId] => list_transactions::handle.await;
        DescribeConfigs: Exclusive, Budgeted, [DescribeConfigs Topic, DescribeConfigs Group, DescribeConfigs Cluster, Describe Topic]
            => describe_configs::handle.await;
        AlterConfigs: Exclusive, Small, [AlterConfigs Topic, AlterConfigs Group, AlterConfigs Cluster, Alter Cluster, Read Topic, Write Topic] => alter_configs::replace.await;
        IncrementalAlterConfigs: Exclusive, Small, [AlterConfigs Topic, AlterConfigs Group, AlterConfigs Cluster, Alter Cluster, Delete Topic, Read Topic, Write Topic] => alter_configs::change.await;
        DescribeLogDirs: Exclusive, FromOthers, [Describe Cluster] => describe_log_dirs::handle.await;
        CreatePartitions: Exclusive, Small, [Alter Topic] => create_partitions::handle.await;
        DeleteGroups: Exclusive, Budgeted, [Delete Group] => delete_groups::handle.await;
        OffsetDelete: Exclusive, Small, [Delete Group, Read Topic] => offset_delete::handle.await;
        DescribeCluster: Exclusive, Small, [Describe Cluster] => describe_cluster::handle;
        ConsumerGroupHeartbeat: Exclusive, Small, [Read Group, Describe Topic] => consumer_group_heartbeat::handle.await;
        ConsumerGroupDescribe: Exclusive, Budgeted, [Describe Group, Describe Topic]
            => consumer_group_describe::handle.await;
        DescribeTopicPartitions: Exclusive, FromImage, [Describe Topic] => describe_topic_partitions::handle.await;
        // These responses grow with the number of ACLs, quotas, credentials or tokens.
        DescribeAcls: Exclusive, FromImage, [Describe Cluster] => acls::describe.await;
        CreateAcls: Exclusive, Small, [Alter Cluster] => acls::create.await;
        DeleteAcls: Exclusive, FromOthers, [Alter Cluster] => acls::delete.await;
        DescribeClientQuotas: Exclusive, FromImage, [DescribeConfigs Cluster] => client_quotas::describe.await;
        AlterClientQuotas: Exclusive, Small, [AlterConfigs Cluster] => client_quotas::alter.await;
        DescribeUserScramCredentials: Exclusive, FromImage, [Describe Cluster, Alter Cluster]
            => user_scram_credentials::describe.await;
        AlterUserScramCredentials: Exclusive, Small, [Alter Cluster] => user_scram_credentials::alter.await;
        CreateDelegationToken: Exclusive, Small, [CreateTokens User] => delegation_tokens::create.await;
        RenewDelegationToken: Exclusive, Small, [] => delegation_tokens::renew.await;
        ExpireDelegationToken: Exclusive, Small, [] => delegation_tokens::expire.await;
        DescribeDelegationToken: Exclusive, FromImage, [Describe DelegationToken, DescribeTokens User]
            => delegation_tokens::describe.await;
        // Without a list of partitions, these responses grow with the cluster.
        ElectLeaders: Exclusive, FromOthers, [Alter Cluster] => elect_leaders::handle.await;
        ListPartitionReassignments: Exclusive, FromImage, [Describe Cluster] => partition_reassignments::list.await;
        AlterPartitionReassignments: Exclusive, Small, [Alter Cluster] => partition_reassignments::alter.await;
        AlterReplicaLogDirs: Exclusive, Small, [Alter Cluster] => alter_replica_log_dirs::handle.await;
        DescribeQuorum: Exclusive, Small, [Describe Cluster] => quorum::describe.await;
        AddRaftVoter: Exclusive, Small, [Alter Cluster] => quorum::add_voter.await;
        RemoveRaftVoter: Exclusive, Small, [Alter Cluster] => quorum::remove_voter.await;
        UnregisterBroker: Exclusive, Small, [Alter Cluster] => unregister_broker::handle.await;
        UnregisterController: Exclusive, Small, [Alter Cluster] => quorum::unregister_controller.await;
        UpdateFeatures: Exclusive, Small, [Alter Cluster] => update_features::handle.await;
        ShareGroupHeartbeat: Exclusive, Small, [Read Group, Describe Topic]
            => share_groups::heartbeat.await;
        ShareGroupDescribe: Exclusive, Budgeted, [Describe Group, Describe Topic]
            => share_groups::describe.await;
        ShareAcknowledge: Exclusive, Small, [Read Group, Read Topic]
            => share_fetch::acknowledge.await;
        DescribeShareGroupOffsets: Exclusive, Budgeted, [Describe Group, Describe Topic]
            => share_groups::describe_offsets.await;
        AlterShareGroupOffsets: Exclusive, Small, [Read Group, Read Topic]
            => share_groups::alter_offsets.await;
        DeleteShareGroupOffsets: Exclusive, Small, [Delete Group, Read Topic]
            => share_groups::delete_offsets.await;
        InitializeShareGroupState: Exclusive, Budgeted, [ClusterAction Cluster]
            => share_group_state::initialize.await;
        ReadShareGroupState: Exclusive, Budgeted, [ClusterAction Cluster]
            => share_group_state::read.await;
        WriteShareGroupState: Exclusive, Budgeted, [ClusterAction Cluster]
            => share_group_state::write.await;
        DeleteShareGroupState: Exclusive, Budgeted, [ClusterAction Cluster]
            => share_group_state::delete.await;
        ReadShareGroupStateSummary: Exclusive, Budgeted, [ClusterAction Cluster]
            => share_group_state::summarize.await;
        StreamsGroupHeartbeat: Exclusive, Small, [Read Group, Describe Topic, Create Topic, Create Cluster]
            => streams_groups::heartbeat.await;
        StreamsGroupDescribe: Exclusive, Budgeted, [Describe Group, Describe Topic]
            => streams_groups::describe.await;
        StreamsGroupTopologyDescriptionUpdate: Exclusive, Small, [Read Group]
            => streams_groups::update_topology_description;
        GetTelemetrySubscriptions: Exclusive, Small, []
            => telemetry::subscribe.await;
        PushTelemetry: Exclusive, Small, []
            => telemetry::push.await;
        ListConfigResources: Exclusive, FromImage, [DescribeConfigs Cluster]
            => list_config_resources::handle.await;
    }
}

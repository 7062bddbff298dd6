//! The table of APIs on this floor: how requests of each are treated, and which handler each has.
//! `tailwater_wire::api` has their keys, versions and shapes.
//!
//! An API without its row, or a row without what its user has to be allowed to do, does not compile.

use tailwater_security::{Operation, ResourceType};
use tailwater_wire::{ApiKey, Request, Response};

use crate::connection::Begins;
use crate::handlers;
use crate::router::RequestContext;
use crate::shard::Shard;

/// How requests of an API are treated on their way.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Api {
    /// When one may begin.
    pub(crate) begins: Begins,
    /// How large an answer may be.
    pub(crate) answer: Answer,
    /// What its user may have to be allowed to do, and with what: its handler asks for each resource.
    pub(crate) needs: Needs,
}

/// Operations, each with the kind of resource that it is done with.
pub(crate) type Needs = &'static [(Operation, ResourceType)];

/// Whether an answer may be large, and so is made in its turn: see `large_replies`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Answer {
    /// As large as its request at most.
    Small,
    /// Large, of what this shard's own image has.
    FromImage,
    /// Large, of what other shards or a disk may have to tell.
    FromOthers,
    /// Can be far larger than both the request and the broker's state, because the request can name the same item
    /// many times. The handler reads state through a [`ResponseBudget`](tailwater_broker::ResponseBudget).
    Budgeted,
    /// Nobody can say before other members are there: then it has its turn.
    FromMembers,
    /// It takes care of its memory itself.
    Charged,
}

/// A row: when a request begins, how large its answer may be, what its user needs, and its handler.
macro_rules! api_table {
    (
        by the router { $($own:ident: $own_begins:ident, $own_answer:ident, $own_needs:tt;)* }
        by a handler { $($name:ident: $begins:ident, $answer:ident, $needs:tt => $file:ident::$handler:ident$(.$wait:tt)?;)* }
    ) => {
        impl Api {
            /// The API's row.
            pub(crate) const fn of(api: ApiKey) -> Api {
                match api {
                    $(ApiKey::$own => api_table!($own_begins, $own_answer, $own_needs),)*
                    $(ApiKey::$name => api_table!($begins, $answer, $needs),)*
                }
            }
        }

        /// Has the API's handler answer.
        pub(crate) async fn dispatch(shard: &Shard, context: &RequestContext, body: Request) -> Response {
            match body {
                $(Request::$name(body) => handlers::$file::$handler(shard, context, body)$(.$wait)?,)*
                $(Request::$own(_))|* | Request::UnsupportedApiVersions => unreachable!("the router answers these"),
            }
        }
    };
    ($begins:ident, $answer:ident, [$($operation:ident $resource:ident),*]) => {
        Api {
            begins: Begins::$begins,
            answer: Answer::$answer,
            needs: &[$((Operation::$operation, ResourceType::$resource)),*],
        }
    };
}

api_table! {
    // A produce overlaps others, a fetch holds memory until its reply is sent, and a login may end the connection.
    by the router {
        Produce: Overlapping, Charged, [Write Topic, Write TransactionalId];
        Fetch: AloneAndParks, Charged, [Read Topic];
        SaslHandshake: Alone, Small, [];
        SaslAuthenticate: Alone, Small, [];
    }
    by a handler {
        ListOffsets: Alone, Small, [Describe Topic] => list_offsets::handle.await;
        // One that creates topics is `FromOthers`.
        Metadata: Alone, FromImage, [Describe Topic, Create Topic, Create Cluster, Describe Cluster]
            => metadata::handle.await;
        OffsetCommit: Alone, Small, [Read Group, Read Topic] => offset_commit::handle.await;
        // As many groups, members and offsets as the coordinators hold.
        OffsetFetch: Alone, Budgeted, [Describe Group, Describe Topic] => offset_fetch::handle.await;
        FindCoordinator: Alone, Small, [Describe Group, Describe TransactionalId] => find_coordinator::handle.await;
        JoinGroup: AloneAndParks, FromMembers, [Read Group, Describe Topic] => join_group::handle.await;
        SyncGroup: AloneAndParks, FromMembers, [Read Group] => sync_group::handle.await;
        Heartbeat: Alone, Small, [Read Group] => heartbeat::handle.await;
        LeaveGroup: Alone, Small, [Read Group] => leave_group::handle.await;
        DescribeGroups: Alone, Budgeted, [Describe Group] => describe_groups::handle.await;
        ListGroups: Alone, FromOthers, [Describe Group, Describe Cluster] => list_groups::handle.await;
        ApiVersions: Alone, Small, [] => api_versions::handle;
        // Its answer has all configurations of each topic.
        CreateTopics: Alone, Budgeted, [Create Cluster, Create Topic, DescribeConfigs Topic]
            => create_topics::handle.await;
        DeleteTopics: Alone, Small, [Delete Cluster, Delete Topic, Describe Topic] => delete_topics::handle.await;
        DeleteRecords: Alone, Small, [Delete Topic] => delete_records::handle.await;
        OffsetForLeaderEpoch: Alone, Small, [ClusterAction Cluster, Describe Topic]
            => offset_for_leader_epoch::handle.await;
        // They may wait until the last transaction has ended everywhere.
        InitProducerId: AloneAndParks, Small, [Write TransactionalId, IdempotentWrite Cluster, Write Topic]
            => init_producer_id::handle.await;
        AddPartitionsToTxn: AloneAndParks, Small, [Write TransactionalId, Write Topic, ClusterAction Cluster]
            => add_partitions_to_txn::handle.await;
        AddOffsetsToTxn: AloneAndParks, Small, [Write TransactionalId, Read Group] => add_offsets_to_txn::handle.await;
        EndTxn: AloneAndParks, Small, [Write TransactionalId] => end_txn::handle.await;
        TxnOffsetCommit: AloneAndParks, Small, [Write TransactionalId, Read Group, Read Topic]
            => txn_offset_commit::handle.await;
        WriteTxnMarkers: Alone, Small, [Alter Cluster, ClusterAction Cluster] => write_txn_markers::handle.await;
        // As many producers, partitions and ids as there are.
        DescribeProducers: Alone, Budgeted, [Read Topic] => describe_producers::handle.await;
        DescribeTransactions: Alone, Budgeted, [Describe TransactionalId, Describe Topic]
            => describe_transactions::handle.await;
        ListTransactions: Alone, FromOthers, [Describe TransactionalId] => list_transactions::handle.await;
        DescribeConfigs: Alone, Budgeted, [DescribeConfigs Topic, DescribeConfigs Cluster]
            => describe_configs::handle.await;
        AlterConfigs: Alone, Small, [AlterConfigs Topic, AlterConfigs Cluster] => alter_configs::replace.await;
        IncrementalAlterConfigs: Alone, Small, [AlterConfigs Topic, AlterConfigs Cluster] => alter_configs::change.await;
        DescribeLogDirs: Alone, FromOthers, [Describe Cluster] => describe_log_dirs::handle.await;
        CreatePartitions: Alone, Small, [Alter Topic] => create_partitions::handle.await;
        DeleteGroups: Alone, Budgeted, [Delete Group] => delete_groups::handle.await;
        OffsetDelete: Alone, Small, [Delete Group, Read Topic] => offset_delete::handle.await;
        DescribeCluster: Alone, Small, [Describe Cluster] => describe_cluster::handle;
        ConsumerGroupHeartbeat: Alone, Small, [Read Group, Describe Topic] => consumer_group_heartbeat::handle.await;
        ConsumerGroupDescribe: Alone, Budgeted, [Describe Group, Describe Topic]
            => consumer_group_describe::handle.await;
        DescribeTopicPartitions: Alone, FromImage, [Describe Topic] => describe_topic_partitions::handle.await;
        // As many as there are.
        DescribeAcls: Alone, FromImage, [Describe Cluster] => acls::describe.await;
        CreateAcls: Alone, Small, [Alter Cluster] => acls::create.await;
        DeleteAcls: Alone, FromOthers, [Alter Cluster] => acls::delete.await;
        DescribeClientQuotas: Alone, FromImage, [DescribeConfigs Cluster] => client_quotas::describe.await;
        AlterClientQuotas: Alone, Small, [AlterConfigs Cluster] => client_quotas::alter.await;
        DescribeUserScramCredentials: Alone, FromImage, [Describe Cluster] => user_scram_credentials::describe.await;
        AlterUserScramCredentials: Alone, Small, [Alter Cluster] => user_scram_credentials::alter.await;
        CreateDelegationToken: Alone, Small, [CreateTokens User] => delegation_tokens::create.await;
        RenewDelegationToken: Alone, Small, [] => delegation_tokens::renew.await;
        ExpireDelegationToken: Alone, Small, [] => delegation_tokens::expire.await;
        DescribeDelegationToken: Alone, FromImage, [Describe DelegationToken, DescribeTokens User]
            => delegation_tokens::describe.await;
    }
}

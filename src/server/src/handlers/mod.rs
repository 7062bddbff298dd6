//! The request handlers, one file per API. They translate between Kafka's messages and the broker's
//! types.
//!
//! Handlers own all version-specific protocol rules: the meaning of fields and the placement of
//! error codes. They do not depend on the broker's internals, and keep no state between requests.
//!
//! The table in `request/api_table.rs` maps each API to its handler. A handler shares its thread
//! with many connections, so it yields while it walks the lists of a request. That is the purpose
//! of `YieldBudget`, and of iterator methods such as `collect_yielding` and `collect_weighted`.

pub(crate) mod acls;
pub(crate) mod add_offsets_to_txn;
pub(crate) mod add_partitions_to_txn;
pub(crate) mod alter_configs;
pub(crate) mod alter_replica_log_dirs;
pub(crate) mod api_versions;
mod broker_loggers;
pub(crate) mod client_quotas;
pub(crate) mod cluster_rpc;
pub(crate) mod consumer_group_describe;
pub(crate) mod consumer_group_heartbeat;
pub(crate) mod create_partitions;
pub(crate) mod create_topics;
pub(crate) mod delegation_tokens;
pub(crate) mod delete_groups;
pub(crate) mod delete_records;
pub(crate) mod delete_topics;
mod deleted_topics;
pub(crate) mod describe_cluster;
pub(crate) mod describe_configs;
pub(crate) mod describe_groups;
pub(crate) mod describe_log_dirs;
pub(crate) mod describe_producers;
pub(crate) mod describe_topic_partitions;
pub(crate) mod describe_transactions;
pub(crate) mod elect_leaders;
pub(crate) mod end_txn;
pub(crate) mod fetch;
pub(crate) mod find_coordinator;
pub(crate) mod heartbeat;
pub(crate) mod init_producer_id;
pub(crate) mod join_group;
pub(crate) mod leave_group;
pub(crate) mod list_config_resources;
pub(crate) mod list_groups;
pub(crate) mod list_offsets;
pub(crate) mod list_transactions;
pub(crate) mod metadata;
pub(crate) mod offset_commit;
pub(crate) mod offset_delete;
pub(crate) mod offset_fetch;
pub(crate) mod offset_for_leader_epoch;
pub(crate) mod partition_reassignments;
pub(crate) mod produce;
pub(crate) mod quorum;
pub(crate) mod sasl_authenticate;
mod shard_status;
pub(crate) mod share_fetch;
pub(crate) mod share_group_state;
pub(crate) mod share_groups;
pub(crate) mod streams_groups;
pub(crate) mod sync_group;
pub(crate) mod telemetry;
pub(crate) mod txn_offset_commit;
pub(crate) mod unregister_broker;
pub(crate) mod update_features;
pub(crate) mod user_scram_credentials;
pub(crate) mod write_txn_markers;

mod common;
mod groups;
mod offsets_to_commit;
mod transactions;

//! Helpers shared by several handlers: conversions between Kafka's protocol types and the broker's
//! types, leader hints (KIP-951), and common authorization checks.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tailwater_broker::BrokerError;
use tailwater_metadata::config::{ConfigResource, ResourceKind};
use tailwater_metadata::{MetadataError, Topic, TopicKey};
use tailwater_partition::Isolation;
use tailwater_security::Operation;
use tailwater_shards::{YieldBudget, YieldingIterator};
use tailwater_wire::messages::{BrokerId, TopicName};
use tailwater_wire::produce::CurrentLeader;
use tailwater_wire::{NodeEndpoint, StrBytes, TopicRef};

use crate::config::advertised_brokers::Node;
use crate::security::Authorizer;
use crate::shard::Shard;

/// The error message for topic mutations that exceed the quota (KIP-599).
pub(super) const QUOTA_EXCEEDED: &str =
    "The request exceeds the controller_mutation_rate quota. Retry after the throttle time.";

/// The error message for a request that lacks a permission on the cluster.
pub(super) const CLUSTER_DENIED: &str =
    "Authorization failed: the ACLs do not allow this operation on the cluster.";

/// How long a request without a timeout of its own waits for the controller.
pub(super) const CONTROLLER_WAIT_MAX: Duration = Duration::from_secs(30);

/// Converts a request's timeout. A negative timeout becomes zero.
pub(super) fn milliseconds(ms: i32) -> Duration {
    Duration::from_millis(u64::try_from(ms).unwrap_or(0))
}

/// Converts a string for a response.
pub(super) fn text(text: impl Into<String>) -> StrBytes {
    StrBytes::from(text.into())
}

/// Converts a topic name for a response.
pub(super) fn topic_name(name: &str) -> TopicName {
    TopicName::from(text(name))
}

/// Returns the error message of `result`, or `None` on success.
pub(super) fn message<T>(result: &Result<T, BrokerError>) -> Option<StrBytes> {
    result.as_ref().err().map(|error| text(error.to_string()))
}

/// Converts a topic reference to the owned key that fetch sessions store.
pub(super) fn topic_key(topic: &TopicRef) -> TopicKey {
    match topic {
        TopicRef::Name(name) => TopicKey::Name(Arc::from(&**name)),
        TopicRef::Id(id) => TopicKey::Id(*id),
    }
}

/// Parses Kafka's isolation level. Any value other than 1 means read-uncommitted.
pub(super) fn isolation(level: i8) -> Isolation {
    if level == 1 {
        Isolation::ReadCommitted
    } else {
        Isolation::ReadUncommitted
    }
}

/// Returns the broker's ID in its protocol type.
pub(super) fn broker_id(node: &Node) -> BrokerId {
    BrokerId::from(node.id)
}

/// Converts a list of broker IDs for a response.
pub(super) fn broker_ids(ids: &[i32]) -> Vec<BrokerId> {
    ids.iter().copied().map(BrokerId::from).collect()
}

/// Returns the leader hint for clients that used the wrong broker or leader epoch (KIP-951).
pub(super) fn current_leader(shard: &Shard, topic: &Topic, partition: i32) -> CurrentLeader {
    let state = shard.broker.partition_state(topic, partition);
    CurrentLeader {
        leader_id: state.leader,
        leader_epoch: state.leader_epoch,
    }
}

/// Returns the endpoints of the leaders named in a response, without duplicates.
pub(super) fn endpoints<'a>(
    shard: &Shard,
    named: impl Iterator<Item = &'a CurrentLeader>,
) -> Vec<NodeEndpoint> {
    let named: BTreeSet<i32> = named.map(|leader| leader.leader_id).collect();
    named
        .into_iter()
        .filter_map(|id| shard.advertised_node(id))
        .map(|node| NodeEndpoint {
            node_id: node.id,
            host: node.host,
            port: i32::from(node.port),
            rack: node.rack.filter(|_| shard.broker.is_cluster_node()),
        })
        .collect()
}

/// Runs `futures` in chunks of 64, and returns their results in order. Running all at once would
/// let a request with many entries take memory for a future per entry.
pub(super) async fn join_in_chunks<F: Future>(futures: impl Iterator<Item = F>) -> Vec<F::Output> {
    const CONCURRENT_MAX: usize = 64;
    let mut futures = futures.peekable();
    let mut results = Vec::new();
    let mut work = YieldBudget::default();
    while futures.peek().is_some() {
        results.extend(join_all(futures.by_ref().take(CONCURRENT_MAX)).await);
        work.spend(CONCURRENT_MAX).await;
    }
    results
}

/// Returns the items that occur more than once.
pub(super) async fn duplicates<T: Ord + Clone>(items: impl Iterator<Item = T>) -> BTreeSet<T> {
    let mut seen = BTreeSet::new();
    let repeated = items
        .filter_yielding(|item| !seen.insert(item.clone()))
        .await;
    repeated.into_iter().collect_yielding().await
}

/// Returns the authorization error if the client may not perform `operation` on the resource's
/// configs.
pub(super) fn authorize_config(
    authorizer: &Authorizer<'_>,
    operation: Operation,
    resource: &ConfigResource,
) -> Option<BrokerError> {
    match resource.kind {
        ResourceKind::Topic if !authorizer.authorize_topic(operation, &resource.name) => {
            Some(BrokerError::TopicDenied)
        }
        ResourceKind::GROUP if !authorizer.authorize_group(operation, &resource.name) => {
            Some(BrokerError::GroupDenied)
        }
        ResourceKind::Broker
        | ResourceKind::BROKER_LOGGER
        | ResourceKind::CLIENT_METRICS
        | ResourceKind::OWNERS
            if !authorizer.authorize_cluster(operation) =>
        {
            Some(BrokerError::ClusterDenied)
        }
        // A link mirrors topics from another Kafka cluster. Changing a link also requires the
        // permission to change ACLs, because a link can import ACLs and make any topic read-only.
        ResourceKind::LINK
            if !authorizer.authorize_cluster(operation)
                || operation == Operation::AlterConfigs
                    && !authorizer.authorize_cluster(Operation::Alter) =>
        {
            Some(BrokerError::ClusterDenied)
        }
        // Other resource types are rejected later as unsupported.
        _ => None,
    }
}

/// Parses the resource of a config request.
pub(super) fn config_resource(kind: i8, name: &str) -> ConfigResource {
    ConfigResource {
        kind: ResourceKind::from(kind),
        name: name.to_owned(),
    }
}

/// Checks that the client may perform `operation` on the cluster.
pub(super) fn authorize_cluster(
    authorizer: &Authorizer<'_>,
    operation: Operation,
) -> Result<(), BrokerError> {
    if authorizer.authorize_cluster(operation) {
        Ok(())
    } else {
        Err(BrokerError::ClusterDenied)
    }
}

/// Rejects a name that is too long for any topic. Callers check this before they copy the name once
/// for each requested partition.
pub(super) fn check_name_length(name: &str) -> Result<(), BrokerError> {
    const NAME_BYTES_MAX: usize = 249;
    if name.len() > NAME_BYTES_MAX {
        let message = format!("A topic name is longer than {NAME_BYTES_MAX} characters.");
        return Err(MetadataError::InvalidTopic(message).into());
    }
    Ok(())
}

//! What several handlers say in the same way.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tailwater_broker::BrokerError;
use tailwater_broker::config::{ConfigResource, ResourceKind};
use tailwater_broker::metadata::{Topic, TopicKey};
use tailwater_broker::offsets::Isolation;
use tailwater_security::Operation;
use tailwater_shards::{YieldBudget, YieldingIterator};
use tailwater_wire::messages::{BrokerId, TopicName};
use tailwater_wire::produce::CurrentLeader;
use tailwater_wire::{NodeEndpoint, StrBytes, TopicRef};

use crate::identity::{Identity, Node};
use crate::security::Authorizer;
use crate::shard::Shard;

/// What is said of topics that a quota keeps from being made or taken away (KIP-599).
pub(super) const QUOTA_EXCEEDED: &str = "The throttling quota has been exceeded.";

/// A request's timeout; a negative one is over at once.
pub(super) fn milliseconds(ms: i32) -> Duration {
    Duration::from_millis(u64::try_from(ms).unwrap_or(0))
}

/// A text of ours for an answer.
pub(super) fn text(text: impl Into<String>) -> StrBytes {
    StrBytes::from(text.into())
}

/// A topic's name for an answer.
pub(super) fn topic_name(name: &str) -> TopicName {
    TopicName::from(text(name))
}

/// The error message of an answer, `None` where there is no error.
pub(super) fn message<T>(result: &Result<T, BrokerError>) -> Option<StrBytes> {
    result.as_ref().err().map(|error| text(error.to_string()))
}

/// A topic as a fetch session keeps it.
pub(super) fn topic_key(topic: &TopicRef) -> TopicKey {
    match topic {
        TopicRef::Name(name) => TopicKey::Name(Arc::from(&**name)),
        TopicRef::Id(id) => TopicKey::Id(*id),
    }
}

/// Kafka's isolation levels. Anything but 1 reads all that is visible.
pub(super) fn isolation(level: i8) -> Isolation {
    if level == 1 {
        Isolation::ReadCommitted
    } else {
        Isolation::ReadUncommitted
    }
}

/// A broker, as a list of brokers names it.
pub(super) fn broker_id(node: &Node) -> BrokerId {
    BrokerId::from(node.id)
}

/// The broker that leads a partition, and is all of its replicas.
pub(super) fn leader<'a>(shard: &'a Shard, topic: &Topic, partition: i32) -> &'a Node {
    shard
        .identity
        .of_shard(shard.broker.owner(topic, partition))
}

/// Who leads, told to clients that asked the wrong one or with a wrong epoch (KIP-951).
pub(super) fn current_leader(shard: &Shard, topic: &Topic, partition: i32) -> CurrentLeader {
    CurrentLeader {
        leader_id: leader(shard, topic, partition).id,
        leader_epoch: shard.broker.leader_epoch(topic, partition),
    }
}

/// Where the leaders are that an answer names, each once.
pub(super) fn endpoints<'a>(
    identity: &Identity,
    named: impl Iterator<Item = &'a CurrentLeader>,
) -> Vec<NodeEndpoint> {
    let named: BTreeSet<i32> = named.map(|leader| leader.leader_id).collect();
    let nodes = identity.nodes().iter();
    nodes
        .filter(|node| named.contains(&node.id))
        .map(|node| NodeEndpoint {
            node_id: node.id,
            host: node.host.clone(),
            port: i32::from(node.port),
            rack: None,
        })
        .collect()
}

/// Runs `futures` a few at a time, so that their number does not multiply memory, and returns their results in order.
pub(super) async fn join_in_chunks<F: Future>(futures: impl Iterator<Item = F>) -> Vec<F::Output> {
    const CONCURRENT_MAX: usize = 64;
    let (mut futures, mut results) = (futures.peekable(), Vec::new());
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

/// Why the configurations of a resource are none of the client's business.
pub(super) fn config_refusal(
    authorizer: &Authorizer<'_>,
    operation: Operation,
    resource: &ConfigResource,
) -> Option<BrokerError> {
    match resource.kind {
        ResourceKind::Topic if !authorizer.may_topic(operation, &resource.name) => {
            Some(BrokerError::TopicDenied)
        }
        ResourceKind::Broker if !authorizer.may_cluster(operation) => {
            Some(BrokerError::ClusterDenied)
        }
        // Other kinds are refused for what they are.
        _ => None,
    }
}

/// A resource as requests about configurations name it.
pub(super) fn config_resource(kind: i8, name: &str) -> ConfigResource {
    ConfigResource {
        kind: ResourceKind::from(kind),
        name: name.to_owned(),
    }
}

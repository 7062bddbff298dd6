//! The brokers that clients see on a listener.
//!
//! The handlers call these methods for every response that names brokers, such as Metadata,
//! DescribeCluster and FindCoordinator. A [`Shard`] is one thread's server for one listener, so
//! "this listener" is the listener on which the request arrived.
//!
//! A standalone broker advertises a list that is fixed at startup: either itself, or one broker for
//! each of its threads (`--shard-direct`). A cluster node looks the brokers up in the cluster's
//! metadata, and leaves out the brokers that lack this listener. `image.cluster()` tells the two
//! cases apart: it is `None` on a standalone broker.

use std::rc::Rc;
use std::sync::Arc;

use tailwater_metadata::error_code::{LEADER_NOT_AVAILABLE, LISTENER_NOT_FOUND};
use tailwater_metadata::{BrokerRegistration, ClusterImage, MetadataImage, PartitionState};
use tailwater_shards::{sleep, spawn_blocking_io};
use tailwater_wire::StrBytes;
use tailwater_wire::messages::BrokerId;

use crate::config::BrokerAddressObserver;
use crate::config::advertised_brokers::{Node, kafka_uuid};
use crate::constants::BROKER_ADDRESSES_INTERVAL;
use crate::shard::Shard;

/// Tells `observer` the addresses of the registered brokers whenever they have changed. Never
/// returns. `server` returns the listener's server, or `None` while the shard is not running.
pub(crate) async fn report_broker_addresses(
    observer: &Arc<dyn BrokerAddressObserver>,
    server: impl Fn() -> Option<Rc<Shard>>,
) {
    let mut reported = Vec::new();
    loop {
        sleep(BROKER_ADDRESSES_INTERVAL).await;
        let addresses = server().map_or_else(Vec::new, |server| server.registered_addresses());
        if addresses.is_empty() || addresses == reported {
            continue;
        }

        reported.clone_from(&addresses);
        let observer = Arc::clone(observer);
        spawn_blocking_io(move || observer.on_change(&addresses)).await;
    }
}

impl Shard {
    /// Returns a broker as it is advertised on this listener, or `None` if it is unknown, is fenced
    /// or lacks the listener.
    pub(crate) fn advertised_node(&self, id: i32) -> Option<Node> {
        let image = self.broker.image();
        match image.cluster() {
            Some(cluster) => self.node_of(cluster.broker(id).filter(|broker| !broker.is_fenced)?),
            None => self
                .identity
                .nodes()
                .iter()
                .find(|node| node.id == id)
                .cloned(),
        }
    }

    /// Returns the live brokers that have this listener, ordered by ID.
    pub(crate) fn advertised_nodes(&self, image: &MetadataImage) -> Vec<Node> {
        match image.cluster() {
            Some(cluster) => self.nodes_of(cluster, false),
            None => self.identity.nodes().to_vec(),
        }
    }

    /// Returns the fenced brokers that have this listener, ordered by ID.
    pub(crate) fn fenced_nodes(&self, image: &MetadataImage) -> Vec<Node> {
        image
            .cluster()
            .map_or_else(Vec::new, |cluster| self.nodes_of(cluster, true))
    }

    /// Returns the `HOST:PORT` of each broker of a cluster that has this listener, ordered by ID.
    fn registered_addresses(&self) -> Vec<String> {
        let image = self.broker.image();
        let brokers = image.cluster().into_iter().flat_map(ClusterImage::brokers);
        let nodes = brokers.filter_map(|broker| self.node_of(broker));
        nodes.map(|node| node.address()).collect()
    }

    /// Chooses the broker among `live` to which clients send admin requests, or -1 if `live` is
    /// empty. Every broker forwards such requests to the active controller, so any broker would do.
    /// The local broker is preferred, because the client is known to reach it.
    pub(crate) fn advertised_controller(&self, live: &[Node]) -> BrokerId {
        let own_id = self.identity.first_broker().id;
        let chosen = live.iter().find(|node| node.id == own_id).or(live.first());
        BrokerId::from(chosen.map_or(-1, |node| node.id))
    }

    /// Returns the cluster ID in Kafka's format.
    pub(crate) fn advertised_cluster_id(&self, image: &MetadataImage) -> StrBytes {
        match image.cluster() {
            Some(cluster) => kafka_uuid(cluster.id()).into(),
            None => self.identity.cluster_id.clone(),
        }
    }

    /// Returns the ID of a partition's leader, or the error code that says why clients of this
    /// listener cannot reach a leader.
    pub(crate) fn advertised_leader(
        &self,
        image: &MetadataImage,
        state: &PartitionState,
    ) -> Result<i32, i16> {
        let Some(cluster) = image.cluster() else {
            return Ok(state.leader);
        };

        let leader = cluster
            .broker(state.leader)
            .filter(|broker| !broker.is_fenced)
            .ok_or(LEADER_NOT_AVAILABLE)?;
        if leader.endpoint(&self.listener_security.name).is_none() {
            return Err(LISTENER_NOT_FOUND);
        }
        Ok(state.leader)
    }

    /// Returns the replicas of a partition that clients of this listener cannot reach.
    pub(crate) fn offline_replicas(
        &self,
        image: &MetadataImage,
        state: &PartitionState,
    ) -> Vec<BrokerId> {
        let Some(cluster) = image.cluster() else {
            return Vec::new();
        };
        let is_offline = |id: &i32| {
            cluster.broker(*id).is_none_or(|broker| {
                broker.is_fenced || broker.endpoint(&self.listener_security.name).is_none()
            })
        };
        let offline = state.replicas.iter().copied().filter(is_offline);
        offline.map(BrokerId::from).collect()
    }

    /// Returns either the fenced or the unfenced brokers, as this listener advertises them.
    fn nodes_of(&self, cluster: &ClusterImage, are_fenced: bool) -> Vec<Node> {
        let brokers = cluster
            .brokers()
            .filter(|broker| broker.is_fenced == are_fenced);
        brokers.filter_map(|broker| self.node_of(broker)).collect()
    }

    /// Returns a broker's address on this listener, or `None` if the broker lacks the listener.
    fn node_of(&self, broker: &BrokerRegistration) -> Option<Node> {
        let endpoint = broker.endpoint(&self.listener_security.name)?;
        Some(Node {
            id: broker.identity.id,
            host: endpoint.host.clone().into(),
            port: endpoint.port,
            rack: broker.identity.rack.clone().map(StrBytes::from),
        })
    }
}

//! The broker's interface to the rest of a cluster. The `cluster` crate implements the traits and calls the methods.

use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use tailwater_metadata::config::REMOTE_STORAGE_CONFIG;
use tailwater_metadata::{ControllerRequest, ControllerResponse, MetadataImage, MetadataRecord};
use tailwater_partition::{Partition, ReplicationStats};
use tailwater_shards::ShardId;
use tailwater_storage::TopicPartition;

use crate::broker::BrokerShard;
use crate::cross_shard::CallKind;
use crate::replica_manager::ClusterUpdate;
use crate::{Broker, BrokerError};

/// This node's part in the metadata quorum. It runs on shard 0.
pub trait ControlPlane {
    /// Sends a request to the active controller, and retries while there is none. Returns once this node's shards have
    /// applied the changes, or have had a short time to do so.
    ///
    /// # Errors
    /// `RequestTimedOut` if no controller responded in time. The request may have taken effect, or may still do so.
    fn call_controller(
        &self,
        request: ControllerRequest,
    ) -> LocalBoxFuture<'_, Result<ControllerResponse, BrokerError>>;

    /// Handles an encoded request from another node's control plane, and returns the encoded response.
    fn handle_peer_request(&self, request: Bytes) -> LocalBoxFuture<'_, Bytes>;
}

/// The result of [`Broker::check_health`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BrokerHealth {
    /// Whether the disk is full, or a shard's WAL has stalled.
    pub is_degraded: bool,
}

impl Broker {
    /// Returns whether this broker is a node of a cluster, even if it has not joined yet.
    pub fn is_cluster_node(&self) -> bool {
        self.inner.is_cluster_node
    }

    /// Connects the broker to its control plane. Must be called once, on shard 0.
    pub fn set_control_plane(&self, control_plane: Rc<dyn ControlPlane>) {
        assert_eq!(
            self.inner.shard,
            ShardId(0),
            "the control plane is on shard 0"
        );
        let is_first = self.inner.control_plane.set(control_plane).is_ok();
        assert!(is_first, "a broker has one control plane");
    }

    /// Passes a request from another node to the control plane. The caller limits how many are in flight.
    ///
    /// # Errors
    /// `ShuttingDown` if the control plane is not running.
    pub async fn handle_peer_request(&self, request: Bytes) -> Result<Bytes, BrokerError> {
        let handle = async move |broker: &Rc<BrokerShard>| {
            let control_plane = broker
                .control_plane
                .get()
                .ok_or(BrokerError::ShuttingDown)?;
            Ok(control_plane.handle_peer_request(request).await)
        };
        self.inner
            .invoke_on(ShardId(0), CallKind::Internal, handle)
            .await?
    }

    /// Applies committed metadata on every shard, and returns when all have. Never waits for the disk. `changes` are the
    /// records since the previous image, or `None` if anything may have changed. Must be called on shard 0, one call at
    /// a time, and only with images that contain this process's own registration.
    pub async fn publish_metadata(
        &self,
        image: Arc<MetadataImage>,
        changes: Option<Vec<MetadataRecord>>,
    ) {
        if let Some(changes) = &changes {
            self.inner.clamp_warning.log_for(&image, changes);
        } else if let Some(warning) = image.clamped_limits_warning() {
            tracing::warn!("{warning}");
        }
        let sets_tiering = |change: &MetadataRecord| match change {
            MetadataRecord::CreateTopic { overrides, .. }
            | MetadataRecord::SetTopicOverrides { overrides, .. } => {
                overrides.contains_key(REMOTE_STORAGE_CONFIG)
            }
            _ => false,
        };
        if changes
            .as_ref()
            .is_none_or(|changes| changes.iter().any(sets_tiering))
            && let Err(error) = image.check_remote_storage()
        {
            tracing::error!(%error, "this node cannot upload or read remote data");
        }
        let update = Arc::new(ClusterUpdate::new(&self.image(), image, changes));
        let apply =
            async move |broker: &Rc<BrokerShard>| broker.apply_cluster_update(&update).await;
        // Ignore errors: a shard is unreachable only when the process is shutting down.
        self.inner.broadcast(apply).await;
    }

    /// Returns this shard's replica of a partition.
    pub fn replica(&self, tp: TopicPartition) -> Option<Rc<Partition>> {
        self.inner.partitions.borrow().find(tp).ok()
    }

    /// Returns the replication state of each replica on this shard.
    pub fn replication_stats(&self) -> impl Iterator<Item = ReplicationStats> {
        let all = self.inner.partitions.borrow().all().into_iter();
        all.filter_map(|partition| partition.replication_stats())
    }

    /// Waits until this shard's replicas have changed, and returns those that were opened or closed, went offline or got a new
    /// [`PartitionState`](tailwater_metadata::PartitionState) since the previous call. For the replica fetchers only.
    pub async fn changed_replicas(&self) -> Vec<TopicPartition> {
        self.inner.replica_manager().changed.take(usize::MAX).await
    }
}

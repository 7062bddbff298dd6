//! The broker's interface to the rest of a cluster.
//!
//! The `cluster` crate runs the metadata quorum and the replica fetchers, and calls these methods.
//! At startup it installs its [`ControlPlane`], through which the broker reaches the controller. It
//! then hands each committed metadata image to [`Broker::publish_metadata`], and its fetchers learn
//! from [`Broker::changed_replicas`] which replicas to look at again. The *bucket* is the object
//! store behind tiered storage.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use tailwater_metadata::config::{REMOTE_STORAGE_CONFIG, STORAGE_MODE_CONFIG};
use tailwater_metadata::{MetadataImage, MetadataRecord};
use tailwater_partition::{Partition, ReplicationStats};
use tailwater_shards::ShardId;
use tailwater_storage::TopicPartition;

use crate::broker::BrokerShard;
use crate::cross_shard::CallKind;
use crate::replica_manager::LogDrops;
use crate::{Broker, BrokerError, ControlPlane};

/// The result of [`Broker::check_health`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BrokerHealth {
    /// Whether the disk is full.
    pub is_disk_full: bool,
    /// The longest that a shard has been waiting for one write or fsync. That includes any time in
    /// which the shard did not run.
    pub wal_stall: Duration,
    /// Whether a request to the bucket has failed or hung within the last minute.
    pub has_bucket_errors: bool,
}

impl Broker {
    /// Returns whether this broker is a node of a cluster, even if it has not joined yet.
    pub fn is_cluster_node(&self) -> bool {
        self.inner.is_cluster_node
    }

    /// Returns the [ID by which the nodes recognize each
    /// other](tailwater_metadata::ClusterImage::quorum_id).
    pub fn quorum_id(&self) -> uuid::Uuid {
        self.image()
            .cluster()
            .map_or(self.inner.cluster_id, |cluster| cluster.quorum_id())
    }

    /// Connects a cluster node to its control plane. Must be called once, on shard 0.
    pub fn set_control_plane(&self, control_plane: Rc<dyn ControlPlane>) {
        self.inner.set_control_plane(control_plane);
    }

    /// Passes a request from another node to the control plane. The caller limits how many are in
    /// flight.
    ///
    /// # Errors
    /// `ShuttingDown` if the control plane is not running.
    pub async fn handle_peer_request(&self, request: Bytes) -> Result<Bytes, BrokerError> {
        let handle = async move |broker: &Rc<BrokerShard>| {
            broker.control_plane()?.handle_peer_request(request).await
        };
        self.inner
            .invoke_on(ShardId(0), CallKind::Internal, handle)
            .await?
    }

    /// Applies committed metadata on every shard, and returns when all have. Only the first call
    /// may wait for the disk. `changes` are the records since the previous image, or `None` if
    /// anything may have changed. Must be called on shard 0, one call at a time, and only with
    /// images that contain this process's own registration.
    pub fn publish_metadata(
        &self,
        image: Arc<MetadataImage>,
        changes: Option<Vec<MetadataRecord>>,
    ) -> LocalBoxFuture<'_, ()> {
        Box::pin(async move {
            // Ignore the changes that come with the first image. The node starts with an empty
            // image, and the changes are not relative to that empty image.
            let is_first_image = self.image().cluster().is_none();
            let changes = if is_first_image { None } else { changes };

            // Report settings that this node cannot honour. The metadata is applied regardless.
            if changes.is_none()
                && let Some(warning) = image.clamped_limits_warning()
            {
                tracing::warn!("{warning}");
            }
            if is_first_image && let Some(warning) = image.settings().min_isr_warning() {
                tracing::warn!("{warning}");
            }
            let tiering_may_have_changed = changes
                .as_ref()
                .is_none_or(|changes| changes.iter().any(sets_tiering));
            if tiering_may_have_changed && let Err(error) = image.check_remote_storage() {
                tracing::error!(%error, "this node cannot upload or read remote data");
            }

            if is_first_image {
                self.inner.place_recovered_logs(&image).await;
            }
            self.inner
                .publish_metadata(image, changes, LogDrops::InBackground)
                .await;
        })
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

    /// Waits until a replica on this shard has changed, and returns the replicas that were opened
    /// or closed, went offline or got a new [`PartitionState`](tailwater_metadata::PartitionState)
    /// since the previous call. Only the replica fetchers may call this method, because it consumes
    /// the changes.
    pub async fn changed_replicas(&self) -> Vec<TopicPartition> {
        self.inner.replica_manager.changed.take(usize::MAX).await
    }
}

/// Returns whether `change` sets a topic configuration that can move the topic's data to the
/// bucket.
fn sets_tiering(change: &MetadataRecord) -> bool {
    match change {
        MetadataRecord::CreateTopic { overrides, .. }
        | MetadataRecord::SetTopicOverrides { overrides, .. } => {
            overrides.contains_key(REMOTE_STORAGE_CONFIG)
                || overrides.contains_key(STORAGE_MODE_CONFIG)
        }
        _ => false,
    }
}

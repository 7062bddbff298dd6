//! Hands committed metadata to this node's shards.

use std::cell::Cell;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;

use tailwater_broker::Broker;
use tailwater_metadata::{BrokerIdentity, MetadataImage, MetadataRecord, Topic};
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::sync::{Notified, Notify};
use tailwater_storage::Storage;

use crate::ClusterError;
use crate::quorum::Quorum;

/// The task that publishes metadata, and its progress.
pub(crate) struct MetadataPublisher {
    quorum: Rc<Quorum>,
    broker: Broker,
    storage: Storage,
    data_dir: PathBuf,
    /// The version that all shards have applied, or 0 before the first image.
    version: Cell<u64>,
    /// Whether the broker is unfenced in that version.
    is_unfenced: Cell<bool>,
    published: Notify,
}

impl MetadataPublisher {
    pub(crate) fn new(
        quorum: Rc<Quorum>,
        broker: Broker,
        storage: Storage,
        data_dir: PathBuf,
    ) -> Self {
        Self {
            quorum,
            broker,
            storage,
            data_dir,
            version: Cell::new(0),
            is_unfenced: Cell::new(false),
            published: Notify::new(),
        }
    }

    pub(crate) fn version(&self) -> u64 {
        self.version.get()
    }

    pub(crate) fn is_unfenced(&self) -> bool {
        self.is_unfenced.get()
    }

    /// Waits for the next image.
    pub(crate) fn published(&self) -> Notified<'_> {
        self.published.notified()
    }

    /// Waits until all shards have applied `version`.
    pub(crate) async fn wait_for(&self, version: u64) {
        while self.version() < version {
            self.published().await;
        }
    }

    /// Durably sets or clears the data directory's loss mark (safety rule 9).
    pub(crate) async fn set_loss_mark(&self, is_marked: bool) -> Result<(), ClusterError> {
        if self.storage.has_loss_mark() != is_marked {
            let stored = self.storage.set_loss_mark(is_marked).await;
            stored.map_err(|error| ClusterError::io(&self.data_dir, error))?;
        }
        Ok(())
    }

    pub(crate) fn has_loss_mark(&self) -> bool {
        self.storage.has_loss_mark()
    }

    /// Clears the loss mark after a shutdown that has synced all write-cached records, unless the mark is older than this
    /// process's registration.
    pub(crate) async fn clear_mark_after_sync(&self) {
        if self.version() > 0
            && let Err(error) = self.set_loss_mark(false).await
        {
            tracing::warn!(%error, "failed to record a clean shutdown");
        }
    }

    /// Publishes each image that contains the registration with `broker_epoch`. Older images are never published: they
    /// could assign roles that an earlier incarnation has already played, or lack replicas that it has stored (safety
    /// rule 5). Returns only with an error.
    pub(crate) async fn run(
        &self,
        identity: &BrokerIdentity,
        broker_epoch: i64,
    ) -> Result<(), ClusterError> {
        let metadata = &self.quorum.metadata;
        let registered_at = u64::try_from(broker_epoch).unwrap_or(0);
        loop {
            while metadata.version() <= self.version().max(registered_at) {
                metadata.changed().await;
            }
            let (image, changes) = metadata
                .take_update()
                .expect("metadata with a version has a state");
            let cluster = image
                .cluster()
                .expect("committed metadata is that of a cluster");
            let registration = cluster.broker(identity.id);
            let Some(registration) =
                registration.filter(|of| of.identity.incarnation == identity.incarnation)
            else {
                return Err(ClusterError::RegistrationLost {
                    node_id: identity.id,
                });
            };
            let (version, is_unfenced) = (image.version(), !registration.is_fenced);
            if self.version() == 0 {
                self.quorum.cluster_id.join(cluster.id()).await?;
            }
            if !self.has_loss_mark()
                && has_cached_replica(&image, changes.as_deref(), identity.id)
                && !mutant::is(Mutant::WriteCachingNotMarked)
            {
                self.set_loss_mark(true).await?;
            }
            self.broker.publish_metadata(Arc::new(image), changes).await;
            self.version.set(version);
            match (self.is_unfenced.replace(is_unfenced), is_unfenced) {
                (false, true) => tracing::info!(
                    broker_epoch,
                    "this broker is unfenced and serves partitions"
                ),
                (true, false) => tracing::info!(
                    broker_epoch,
                    "this broker is fenced and leads no partitions"
                ),
                _ => {}
            }
            self.published.notify_all();
        }
    }
}

/// Returns whether `changes` may give the broker a replica that acknowledges records before they are durable.
fn has_cached_replica(
    image: &MetadataImage,
    changes: Option<&[MetadataRecord]>,
    broker_id: i32,
) -> bool {
    let is_cached = |topic: &Arc<Topic>| {
        topic.config.write_caching
            && topic
                .states
                .iter()
                .any(|state| state.replicas.contains(&broker_id))
    };
    let in_any_topic = || image.topics().any(is_cached);
    let Some(changes) = changes else {
        return in_any_topic();
    };
    changes.iter().any(|change| match change {
        MetadataRecord::SetPartitionStates { id, .. }
        | MetadataRecord::SetTopicOverrides { id, .. } => {
            image.topic_by_id(*id).is_some_and(is_cached)
        }
        MetadataRecord::SetBrokerValues { .. } | MetadataRecord::SetBrokerConfigs { .. } => {
            in_any_topic()
        }
        _ => false,
    })
}

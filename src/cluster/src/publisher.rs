//! Hands committed metadata to this node's shards (its per-core threads).
//!
//! Once the broker has registered, [`MetadataPublisher::run`] waits for each new metadata image and
//! publishes it. Before that, it makes durable what the node must remember after a crash: the
//! cluster ID, the feature level, and the `write.caching` topics, whose records are acknowledged
//! without an fsync.
//!
//! The next *incarnation* (run of the process) reports those topics in its registration, because it
//! may have lost their records. It also reports the *loss mark*, a durable flag which says that the
//! data directory may lack acknowledged records of any topic. The numbered safety rules are in
//! `docs/internals/replication.md`.

use std::cell::Cell;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;

use tailwater_broker::Broker;
use tailwater_metadata::cluster_request::RegisterBrokerRequest;
use tailwater_metadata::{BrokerIdentity, METADATA_FORMAT_FEATURE};
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::sync::{Notified, Notify};
use tailwater_storage::Storage;

use crate::ClusterError;
use crate::cached_topics::CachedTopics;
use crate::quorum::{Quorum, UnpublishedMetadata};

/// The task that publishes metadata, and its progress.
pub(crate) struct MetadataPublisher {
    quorum: Rc<Quorum>,
    broker: Broker,
    storage: Storage,
    data_dir: PathBuf,
    cached_topics: CachedTopics,
    /// The version that all shards have applied, or 0 before the first image.
    version: Cell<u64>,
    /// Whether the broker is unfenced in that version.
    is_unfenced: Cell<bool>,
    /// Whether the shards are working on an image.
    is_applying: Cell<bool>,
    published: Notify,
}

impl MetadataPublisher {
    pub(crate) fn new(
        quorum: Rc<Quorum>,
        broker: Broker,
        storage: Storage,
        data_dir: PathBuf,
        cached_topics: CachedTopics,
    ) -> Self {
        Self {
            quorum,
            broker,
            storage,
            data_dir,
            cached_topics,
            version: Cell::new(0),
            is_unfenced: Cell::new(false),
            is_applying: Cell::new(false),
            published: Notify::new(),
        }
    }

    pub(crate) fn version(&self) -> u64 {
        self.version.get()
    }

    pub(crate) fn is_unfenced(&self) -> bool {
        self.is_unfenced.get()
    }

    pub(crate) fn is_applying(&self) -> bool {
        self.is_applying.get()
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

    /// Returns a registration that reports which records earlier incarnations may have lost.
    pub(crate) fn registration(&self, identity: BrokerIdentity) -> RegisterBrokerRequest {
        RegisterBrokerRequest {
            identity,
            may_have_lost_records: self.storage.has_loss_mark(),
            cached_topics: self.cached_topics.ids(),
            static_min_isr: self.broker.image().settings().static_min_isr(),
        }
    }

    /// Forgets what the [registration](Self::registration) reported, once the controller has
    /// committed it.
    pub(crate) async fn clear_reported_losses(&self) -> Result<(), ClusterError> {
        self.set_loss_mark(false).await?;
        self.cached_topics.clear().await
    }

    /// Records that a shutdown has synced all write-cached records. Does nothing before the first
    /// image, because the set may then still hold an earlier incarnation's topics, which have not
    /// been reported.
    pub(crate) async fn record_synced_shutdown(&self) {
        if self.version() > 0
            && let Err(error) = self.cached_topics.clear().await
        {
            tracing::warn!(%error, "failed to record a clean shutdown");
        }
    }

    /// Publishes each image that contains the registration with `broker_epoch`. Returns only with
    /// an error.
    ///
    /// Older images are never published (safety rule 5). They could make this process lead in an
    /// epoch in which an earlier incarnation has already led, or lack replicas that it has stored.
    pub(crate) async fn run(
        &self,
        identity: &BrokerIdentity,
        broker_epoch: i64,
    ) -> Result<(), ClusterError> {
        let metadata = &self.quorum.metadata;

        // A broker epoch is also a metadata version, and only later versions have this
        // registration.
        let registered_at = u64::try_from(broker_epoch).unwrap_or(0);
        loop {
            while metadata.version() <= self.version().max(registered_at) {
                metadata.changed().await;
            }
            let UnpublishedMetadata { image, changes } = metadata
                .take_update()
                .expect("metadata with a version has a state");
            let cluster = image
                .cluster()
                .expect("committed metadata is that of a cluster");

            // Stop if another process has taken over this node ID.
            let registration = cluster.broker(identity.id);
            let Some(registration) =
                registration.filter(|found| found.identity.incarnation == identity.incarnation)
            else {
                return Err(ClusterError::RegistrationLost {
                    node_id: identity.id,
                });
            };
            let version = image.version();
            let is_unfenced = !registration.is_fenced;

            // Store what must survive a crash before any shard acts on the image.
            if self.version() == 0 {
                self.quorum.cluster_id.join(cluster.quorum_id()).await?;
            }
            if let Some(level) = cluster.features().get(METADATA_FORMAT_FEATURE) {
                let stored = self
                    .storage
                    .require_feature_level(level.cast_unsigned())
                    .await;
                stored.map_err(|error| ClusterError::io(&self.data_dir, error))?;
            }

            // `is_injected` is true only when the simulator's self-test enables this deliberate
            // bug.
            if !mutant::is_injected(Mutant::WriteCachingNotMarked) {
                let cached = &self.cached_topics;
                cached
                    .add_assigned(&image, changes.as_deref(), identity.id)
                    .await?;
            }

            self.is_applying.set(true);
            self.broker.publish_metadata(Arc::new(image), changes).await;
            self.is_applying.set(false);
            self.version.set(version);
            let was_unfenced = self.is_unfenced.replace(is_unfenced);
            if is_unfenced && !was_unfenced {
                tracing::info!(
                    broker_epoch,
                    "this broker is unfenced and serves partitions"
                );
            } else if was_unfenced && !is_unfenced {
                tracing::info!(
                    broker_epoch,
                    "this broker is fenced and leads no partitions"
                );
            }
            self.published.notify_all();
        }
    }
}

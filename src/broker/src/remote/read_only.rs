//! A read-only broker (`serve --read-only`), which serves the records that another cluster has
//! uploaded to object storage. It never writes to that storage.
//!
//! - The *bucket* is that object store.
//! - A *backup* is a numbered copy of the other cluster's metadata in the bucket.
//! - A *manifest* is a numbered object that lists a partition's uploaded segments.
//! - A *bucket view* is a read-only local topic for a topic with records in the bucket.
//! - To *attach* a partition to a manifest is to make fetches read the manifest's segments.
//! - A *shard* is one of the broker's per-core threads.
//!
//! [`Broker::follow_bucket`] starts a task on shard 0 that periodically copies the newest backup
//! into the local metadata. Each topic with records in the bucket becomes a bucket view. Every
//! shard then attaches its partitions to their newest manifests.
//!
//! The internal topics are the broker's own, so consumer groups work as usual.

use std::cell::Cell;
use std::rc::{Rc, Weak};
use std::time::Duration;
use tailwater_metadata::MetadataImage;
use uuid::Uuid;

use futures_util::future::LocalBoxFuture;
use futures_util::stream::{self, StreamExt};
use tailwater_metadata::config::ResourceKind;
use tailwater_metadata::{
    Controller, ControllerRequest, MetadataError, OFFSETS_TOPIC, Origin, Phase, SourceTopic,
    TRANSACTIONS_TOPIC, Topic, security::Security,
};
use tailwater_partition::{Partition, TieringError};
use tailwater_shards::{Counter, Instant, count, now, sleep, spawn, spawn_blocking};
use tailwater_storage::StorageError;
use tailwater_tiered::{Bucket, RemoteConfig};

use super::backup::{BackupError, MetadataBackup, choose_cluster};
use crate::broker::BrokerShard;
use crate::control_plane::LocalControlPlane;
use crate::{Broker, BrokerError};

/// The most partitions whose manifests a shard loads concurrently.
pub(super) const CONCURRENT_PARTITIONS_MAX: usize = 32;
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The reason why a read-only broker could not load its bucket.
#[derive(Debug, thiserror::Error)]
pub enum ReadOnlyError {
    /// The metadata backup could not be found or read.
    #[error(transparent)]
    Backup(#[from] BackupError),
    /// The local metadata could not be changed.
    #[error(transparent)]
    Broker(#[from] BrokerError),
    /// The local copies of journals could not be made durable.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The data directory has a topic that copying the backup would delete.
    #[error(
        "the data directory has topic {0}, which is not from this bucket; give the read-only \
         broker an empty --data-dir"
    )]
    ForeignTopic(String),
    /// The broker would not enforce the backup's ACLs.
    #[error(
        "the cluster in the bucket has ACLs; the read-only broker serves no records without \
         authorizer.class.name"
    )]
    NoAuthorizer,
    /// A partition could not be attached to its manifest.
    #[error("partition {0}: {1}")]
    Partition(String, TieringError),
    /// The newest backup or manifest is older than the one in use. Following the older object could
    /// bring back revoked ACLs.
    #[error(
        "the newest {what} has number {found}, but {loaded} was loaded earlier; if the bucket was \
         rolled back, restart with an empty --data-dir"
    )]
    RolledBack {
        /// The kind of object, and the partition of a manifest.
        what: String,
        /// The highest number in the bucket, or 0 if there is none.
        found: u64,
        /// The number in use.
        loaded: u64,
    },
}

impl Broker {
    /// Loads the bucket of a read-only broker, and follows it from then on. Does nothing on other
    /// brokers. Call it on shard 0 before accepting clients, which would otherwise find no ACLs and
    /// empty partitions.
    ///
    /// # Errors
    /// Fails if the metadata backup cannot be loaded or has ACLs that would not be enforced, or if
    /// the data directory has other topics. A partition that fails is only logged, and retried.
    pub fn follow_bucket(&self) -> LocalBoxFuture<'_, Result<(), ReadOnlyError>> {
        Box::pin(async move {
            let broker = &self.inner;
            let Some(config) = broker.read_only_config() else {
                return Ok(());
            };
            let cluster_id = choose_cluster(config, config.source_cluster_id).await?;

            // Refuse a data directory with topics from elsewhere, because copying the backup would
            // delete them.
            let image = broker.image();
            let id_text = cluster_id.to_string();
            let is_view_of_source = |topic: &Topic| {
                topic.is_bucket_view()
                    && topic
                        .followed()
                        .is_some_and(|origin| *origin.cluster_id == id_text)
            };
            if let Some(topic) = image
                .topics()
                .find(|topic| !topic.is_internal() && !is_view_of_source(topic))
            {
                return Err(ReadOnlyError::ForeignTopic(topic.name.to_string()));
            }

            // Load the bucket once before returning, and then periodically in the background.
            broker
                .broadcast(async move |broker| broker.open_bucket_of(cluster_id))
                .await;
            let follower = BucketFollower {
                bucket: broker.bucket().ok_or(BrokerError::ShuttingDown)?,
                backup_number: Cell::new(0),
                warned_at: Cell::new(None),
            };
            follower.refresh(broker).await?;
            spawn("read-only refresh", follower.run(Rc::downgrade(broker))).detach();
            Ok(())
        })
    }
}

/// Rejects a metadata change on a read-only broker if the next backup would undo the change.
pub(crate) fn check_allowed(
    broker: &BrokerShard,
    request: &ControllerRequest,
) -> Result<(), MetadataError> {
    let Some(RemoteConfig { url, .. }) = broker.read_only_config() else {
        return Ok(());
    };

    let is_allowed = match request {
        ControllerRequest::CreateTopics(request) => request
            .topics
            .iter()
            .all(|(topic, _)| matches!(&*topic.name, OFFSETS_TOPIC | TRANSACTIONS_TOPIC)),
        ControllerRequest::AlterConfigs(request) => request
            .changes
            .iter()
            .all(|change| change.resource.kind == ResourceKind::Broker),
        ControllerRequest::AllocateProducerIds(_)
        | ControllerRequest::RemoveExpiredTokens(_)
        | ControllerRequest::ReportShardLoad(_)
        | ControllerRequest::DescribeQuorum(_) => true,
        _ => false,
    };
    if !is_allowed {
        return Err(MetadataError::ReadOnlyBroker(url.as_str().into()));
    }
    Ok(())
}

/// The periodic task on shard 0 that follows the bucket.
struct BucketFollower {
    bucket: Bucket,
    /// The number of the backup that was copied last.
    backup_number: Cell<u64>,
    warned_at: Cell<Option<Instant>>,
}

impl BucketFollower {
    async fn run(self, broker: Weak<BrokerShard>) {
        loop {
            sleep(Duration::from_millis(self.bucket.config().task_interval_ms)).await;
            let Some(broker) = broker.upgrade().filter(|broker| !broker.is_stopping()) else {
                return;
            };
            if let Err(error) = self.refresh(&broker).await {
                self.report(&error);
            }
        }
    }

    /// Copies the newest metadata backup, and then refreshes the partitions of all shards. A failed
    /// partition is only reported.
    async fn refresh(&self, broker: &Rc<BrokerShard>) -> Result<(), ReadOnlyError> {
        Box::pin(self.refresh_metadata(broker)).await?;

        // Serve nothing if the source has ACLs that this broker would not enforce.
        if !broker.image().security().acls.is_empty() && broker.settings().access.is_none() {
            let block = async |broker: &Rc<BrokerShard>| {
                for view in bucket_views(broker) {
                    view.set_readable(false);
                }
            };
            broker.broadcast(block).await;
            return Err(ReadOnlyError::NoAuthorizer);
        }

        let results = broker
            .broadcast(async |broker| refresh_partitions(broker).await)
            .await;
        for error in results.into_iter().flatten().filter_map(Result::err) {
            self.report(&error);
        }
        Ok(())
    }

    /// Copies the topics and the security state of the newest backup into the local metadata,
    /// unless that backup has been copied already.
    async fn refresh_metadata(&self, broker: &Rc<BrokerShard>) -> Result<(), ReadOnlyError> {
        let url = &self.bucket.config().url;
        let number = MetadataBackup::latest_number(&self.bucket).await?;
        let number = number.ok_or_else(|| BackupError::NotFound(url.clone()))?;
        let loaded = self.backup_number.get();
        if number < loaded {
            // Only report the rollback, because the partitions may still have new records.
            self.report(&ReadOnlyError::RolledBack {
                what: "metadata backup".to_owned(),
                found: number,
                loaded,
            });
        }
        if number <= loaded {
            return Ok(());
        }

        let backup = MetadataBackup::load(&self.bucket, number).await?;
        let settings = broker.settings();
        let url = url.clone();
        let cluster_id = self.bucket.cluster_id();
        let decode = move || -> Result<_, BackupError> {
            let state = backup.state(settings)?;
            let topics = source_topics(&backup, state.image(), &url, cluster_id);
            Ok((topics, Security::clone(state.image().security())))
        };
        let decoded = spawn_blocking(decode).await?;

        // A backup can have any size, so the controller always copies it on a worker thread.
        let copy = |controller: &mut Controller,
                    (topics, security): (Vec<SourceTopic>, Security)| {
            controller.copy_backup(topics, &security)
        };
        LocalControlPlane::of(broker)
            .expect("a read-only broker is standalone")
            .change_metadata(decoded, |_, _| true, copy)
            .await?;
        self.backup_number.set(number);
        Ok(())
    }

    /// Counts a failed refresh, and logs a rate-limited warning.
    fn report(&self, error: &ReadOnlyError) {
        count(Counter::ReadOnlyRefreshErrors);
        if self
            .warned_at
            .get()
            .is_none_or(|at| at.elapsed() >= WARNING_INTERVAL)
        {
            self.warned_at.set(Some(now()));
            tracing::warn!(%error, "failed to refresh from the bucket; retrying");
        }
    }
}

/// Describes each topic of `backup` that has records in the bucket as the source of a mirror.
/// `image` is the backup's decoded metadata.
fn source_topics(
    backup: &MetadataBackup,
    image: &MetadataImage,
    url: &str,
    cluster_id: Uuid,
) -> Vec<SourceTopic> {
    image
        .topics()
        .filter(|topic| !topic.is_internal() && backup.is_uploaded(topic.id))
        .map(|topic| SourceTopic {
            name: topic.name.clone(),
            origin: Origin {
                source: url.into(),
                cluster_id: cluster_id.to_string().into(),
                topic_id: topic.id,
                // Advertise a leader epoch that no manifest written under this backup exceeds.
                epochs: vec![backup.leader_epoch_bound(); topic.partitions as usize],
                phase: Phase::Following,
                ..Origin::default()
            },
            overrides: topic.overrides.clone(),
        })
        .collect()
}

/// Returns this shard's partitions that are served from the bucket.
fn bucket_views(broker: &BrokerShard) -> Vec<Rc<Partition>> {
    let mut partitions = broker.partitions.borrow().all();
    partitions.retain(|partition| partition.topic().is_bucket_view());
    partitions
}

/// Attaches all of this shard's partitions to their newest manifests. Returns the first error.
async fn refresh_partitions(broker: &BrokerShard) -> Result<(), ReadOnlyError> {
    let bucket = broker.bucket().ok_or(BrokerError::ShuttingDown)?;
    let refresh = async |partition: Rc<Partition>| -> Result<(), ReadOnlyError> {
        let result = refresh_partition(&bucket, &partition).await;
        let found = result.map_err(|error| ReadOnlyError::Partition(partition.name(), error))?;
        check_not_rolled_back(&partition, found)
    };

    let views = bucket_views(broker).into_iter();
    let (diskless, others): (Vec<_>, Vec<_>) =
        views.partition(|view| view.topic().config.is_diskless);

    let results = stream::iter(others)
        .map(refresh)
        .buffer_unordered(CONCURRENT_PARTITIONS_MAX);
    let result = results
        .fold(Ok(()), async |first, next| first.and(next))
        .await;

    // A diskless partition's newest records are not in segments yet, but in other objects
    // (journals). The state for reading those is moved out of its cell, so that no borrow is held
    // across the await.
    let mut journal_views = broker.journal_views.take();
    let replayed = Box::pin(journal_views.refresh(&bucket, &broker.storage, diskless)).await;
    broker.journal_views.replace(journal_views);
    result.and(replayed)
}

/// Checks that `found`, the number of a partition's newest manifest, is not below the number of the
/// attached manifest.
pub(super) fn check_not_rolled_back(
    partition: &Partition,
    found: u64,
) -> Result<(), ReadOnlyError> {
    let loaded = partition
        .remote_summary()
        .map_or(0, |summary| summary.manifest);
    if found < loaded {
        return Err(ReadOnlyError::RolledBack {
            what: format!("manifest of {}", partition.name()),
            found,
            loaded,
        });
    }
    Ok(())
}

/// Attaches a partition to its newest manifest. Returns that manifest's number, or 0 if there is
/// none.
async fn refresh_partition(
    bucket: &Bucket,
    partition: &Rc<Partition>,
) -> Result<u64, TieringError> {
    let attached = partition.remote_summary().map(|summary| summary.manifest);
    let latest = bucket.latest_manifest_number(partition.tp()).await?;

    if latest > attached
        && let Some(number) = latest
    {
        let manifest = bucket.load_manifest_number(partition.tp(), number).await?;
        // Skip a manifest whose leader epoch is above the epoch that this broker advertises. A
        // later refresh copies the metadata backup that raises the advertised epoch.
        if manifest.leader_epoch > partition.leader_epoch() {
            return Ok(number);
        }
        partition.attach_remote(bucket, &manifest).await?;
    }

    partition.set_readable(true);
    Ok(latest.unwrap_or(0))
}

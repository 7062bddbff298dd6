//! A read-only broker (`serve --read-only`), which serves another cluster's bucket and never writes to it.
//!
//! Shard 0 periodically copies the newest metadata backup into the local metadata, where each topic with records in the
//! bucket becomes a mirror topic. Every shard then attaches its partitions to their newest manifests. The internal
//! topics are the broker's own, so consumer groups work as usual.

use std::cell::Cell;
use std::rc::{Rc, Weak};
use std::time::Duration;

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
        "the data directory has topic {0}, which is not from this bucket; give the read-only broker an empty --data-dir"
    )]
    ForeignTopic(String),
    /// The broker would not enforce the backup's ACLs.
    #[error(
        "the cluster in the bucket has ACLs; the read-only broker serves no records without authorizer.class.name"
    )]
    NoAuthorizer,
    /// A partition could not be attached to its manifest.
    #[error("partition {0}: {1}")]
    Partition(String, TieringError),
    /// The newest backup or manifest is older than the one in use. Following it could bring back revoked ACLs.
    #[error(
        "the newest {what} has number {found}, but {loaded} was loaded earlier; if the bucket was rolled back, restart with an empty --data-dir"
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
    /// Loads the bucket of a read-only broker, and follows it from then on. Does nothing on other brokers. Call it on
    /// shard 0 before accepting clients, which would otherwise find no ACLs and empty partitions.
    ///
    /// # Errors
    /// Fails if the metadata backup cannot be loaded or has ACLs that would not be enforced, or if the data directory has
    /// other topics. A partition that fails is only logged, and retried.
    pub fn follow_bucket(&self) -> LocalBoxFuture<'_, Result<(), ReadOnlyError>> {
        Box::pin(async move {
            let broker = &self.inner;
            let Some(config) = broker.read_only_config() else {
                return Ok(());
            };
            let cluster_id = choose_cluster(config, config.source_cluster_id).await?;
            let image = broker.image();
            let id_text = cluster_id.to_string();
            let is_view = |topic: &Topic| {
                topic.is_bucket_view()
                    && topic
                        .followed()
                        .is_some_and(|origin| *origin.cluster_id == id_text)
            };
            if let Some(topic) = image
                .topics()
                .find(|topic| !topic.is_internal() && !is_view(topic))
            {
                return Err(ReadOnlyError::ForeignTopic(topic.name.to_string()));
            }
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

/// Rejects the metadata changes that a read-only broker does not allow: all that the next backup would undo.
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
        | ControllerRequest::DescribeQuorum(_) => true,
        _ => false,
    };
    is_allowed
        .then_some(())
        .ok_or_else(|| MetadataError::ReadOnlyBroker(url.as_str().into()))
}

/// The periodic task on shard 0.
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

    async fn refresh(&self, broker: &Rc<BrokerShard>) -> Result<(), ReadOnlyError> {
        Box::pin(self.refresh_metadata(broker)).await?;
        if !broker.image().security().acls.is_empty() && broker.settings().access.is_none() {
            let block = async |broker: &Rc<BrokerShard>| {
                bucket_views(broker)
                    .iter()
                    .for_each(|view| view.set_readable(false))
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

    async fn refresh_metadata(&self, broker: &Rc<BrokerShard>) -> Result<(), ReadOnlyError> {
        let url = &self.bucket.config().url;
        let number = MetadataBackup::latest_number(&self.bucket).await?;
        let number = number.ok_or_else(|| BackupError::NotFound(url.clone()))?;
        let loaded = self.backup_number.get();
        if number < loaded {
            // The partitions may still have new records.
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
            let has_records = |topic: &Topic| {
                backup
                    .contents
                    .topics
                    .get(&topic.id)
                    .is_some_and(|entry| entry.kind.is_some())
            };
            let topics = state
                .image()
                .topics()
                .filter(|topic| !topic.is_internal() && has_records(topic));
            let topics = topics.map(|topic| SourceTopic {
                name: topic.name.clone(),
                origin: Origin {
                    source: url.as_str().into(),
                    cluster_id: cluster_id.to_string().into(),
                    topic_id: topic.id,
                    epochs: vec![backup.leader_epoch_bound(); topic.partitions as usize],
                    phase: Phase::Following,
                    ..Origin::default()
                },
                overrides: topic.overrides.clone(),
            });
            Ok((topics.collect(), Security::clone(state.image().security())))
        };
        let copy = |controller: &mut Controller,
                    (topics, security): (Vec<SourceTopic>, Security)| {
            controller.copy_backup(topics, &security)
        };
        let decoded = spawn_blocking(decode).await?;
        LocalControlPlane::of(broker)
            .expect("a read-only broker is standalone")
            .change_metadata(decoded, |_, _| true, copy)
            .await?;
        self.backup_number.set(number);
        Ok(())
    }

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
    let (diskless, others): (Vec<_>, Vec<_>) = views.partition(|it| it.topic().config.is_diskless);
    let results = stream::iter(others)
        .map(refresh)
        .buffer_unordered(CONCURRENT_PARTITIONS_MAX);
    let result = results
        .fold(Ok(()), async |first, next| first.and(next))
        .await;
    let mut views = broker.journal_views.take();
    let replayed = Box::pin(views.refresh(&bucket, &broker.storage, diskless)).await;
    broker.journal_views.replace(views);
    result.and(replayed)
}

/// Checks that `found`, the number of a partition's newest manifest, is not below that of the attached one.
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

/// Attaches a partition to its newest manifest. Returns that manifest's number, or 0 if there is none.
async fn refresh_partition(
    bucket: &Bucket,
    partition: &Rc<Partition>,
) -> Result<u64, TieringError> {
    let attached = partition.remote_summary().map(|summary| summary.manifest);
    let latest = bucket.latest_manifest_number(partition.tp()).await?;
    if let Some(number) = latest.filter(|_| latest > attached) {
        let manifest = bucket.load_manifest_number(partition.tp(), number).await?;
        // A manifest with a higher epoch than the advertised one waits for the backup that preceded it.
        if manifest.leader_epoch > partition.leader_epoch() {
            return Ok(number);
        }
        partition.attach_remote(bucket, &manifest).await?;
    }
    partition.set_readable(true);
    Ok(latest.unwrap_or(0))
}

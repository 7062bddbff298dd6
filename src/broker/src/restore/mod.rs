//! Disaster recovery: builds a data directory from object storage alone. The old cluster may still
//! be running, so the restore first makes that cluster's further writes to the storage fail.
//!
//! - The *bucket* is the object store.
//! - A *backup* is a copy of the cluster metadata in the bucket.
//! - A *snapshot* is a copy of a compacted log in the bucket.
//! - A *manifest* lists a partition's data: its tiered segments, or its snapshot.
//! - *Journals* are further objects with the newest batches of *diskless* partitions, which commit
//!   their records in the bucket.
//! - To *fence* the old cluster is to write newer objects, after which its writes fail.
//! - A data directory's *generation* counts the broker's runs on it.
//! - A backup's *epoch bound* is above all of the old cluster's epochs and generations.
//!
//! [`restore`] takes these steps:
//!
//! 1. The directory is created with a marker that keeps brokers from starting on it.
//! 2. A new metadata backup fences the old cluster, and a new manifest fences the old leader of
//!    each partition.
//! 3. Tiered segments stay in the bucket, and the local logs continue after them. Snapshots are
//!    downloaded. Journals are fenced, replayed and uploaded as segments. Open transactions are
//!    aborted.
//! 4. `__consumer_offsets` comes last, so that committed offsets can be clamped to the restored
//!    logs.
//! 5. A checkpoint is written, and the marker is removed.
//!
//! A standalone broker derives its leader epochs and its range of producer IDs from the generation.
//! The restored directory starts well above the epoch bound, so it reuses neither.
//!
//! A restore of one topic only reads the bucket. It skips step 2, downloads all records, and takes
//! a new cluster ID.
//!
//! Attaching the topic's objects to another cluster would be faster, but two clusters would then
//! delete the same objects, need the same master key, and have the same producer IDs in one log.
//!
//! A cluster is restored on one node only, because nodes that restored separately would have to
//! agree on end offsets and abort markers.

mod log_reader;
mod partitions;
mod report;
mod selection;
mod topic;

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use tailwater_backoff::Backoff;
use tailwater_metadata::config::STORAGE_MODE_CONFIG;
use tailwater_metadata::{
    MetadataImage, MetadataRecord, MetadataState, OFFSETS_TOPIC, PRODUCER_IDS_PER_GENERATION,
};
use tailwater_shards::{random_uuid, sleep};
use tailwater_storage::{
    ClusterPlan, Generation, RestoreIdentity, Storage, StorageConfig, check_restore_target, recover,
};
use tailwater_tiered::{Bucket, RemoteConfig, RemoteError};
use uuid::Uuid;

use self::partitions::PartitionRestorer;
pub use self::report::{RestoreError, RestoreReport, RestoreSource, RestoredPartition};
pub use self::selection::TopicCandidate;
use self::selection::{SelectedTopic, check_not_purged};
pub use self::topic::{BackupRecord, RecordSink, TopicBackup};
use crate::remote::backup::format::{BackupContents, Provenance, TopicEntry, manifest_kind};
use crate::remote::backup::{BackupError, MetadataBackup, choose_cluster};

/// The distance from a backup's epoch bound to the restored generation. It covers the elections and
/// restarts that clients may have seen while the old cluster could not reach the bucket.
pub(crate) const GENERATION_MARGIN: i32 = 10_000;
/// The margin if a restore wrote the newest backup. It is smaller, so that a failing restore that
/// is retried automatically does not use up the generations. It suffices because no broker on that
/// restore's directory has ever reached the bucket.
const REPEATED_GENERATION_MARGIN: i32 = 100;
/// The highest restored generation. It leaves half of all producer ID ranges for later restarts.
const GENERATION_MAX: i32 = (i64::MAX / PRODUCER_IDS_PER_GENERATION / 2) as i32;
/// The most attempts at a step that fails with a transient error or races with the old cluster.
const ATTEMPTS_MAX: u32 = 6;
/// The pause between those attempts. It needs no cap, because there are so few attempts.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::MAX);

/// The parameters of a [`restore`].
#[derive(Clone, Debug)]
pub struct RestoreConfig {
    /// The directory to create.
    pub storage: StorageConfig,
    /// The bucket.
    pub remote: RemoteConfig,
    /// The node ID of the broker that will use the directory.
    pub node_id: i32,
    /// The cluster to restore. Required if the bucket holds several.
    pub cluster_id: Option<Uuid>,
    /// The only topic to restore. The bucket then stays with its cluster.
    pub topic: Option<String>,
    /// The ID of `topic`. Required if deleted topics make its name ambiguous.
    pub topic_id: Option<Uuid>,
    /// Whether the directory is for the first node of a cluster, instead of a standalone broker.
    pub is_cluster: bool,
    /// Whether a diskless partition ends at a damaged journal object, instead of failing the
    /// restore.
    pub accepts_journal_loss: bool,
    /// Whether to report what the manifests describe, without writing to the directory or the
    /// bucket.
    pub is_dry_run: bool,
}

/// Restores a cluster. Run it on a shard that serves no clients. The directory stays locked until
/// that shard exits.
///
/// # Errors
/// See [`RestoreError`]. After an error or a crash, no broker starts on the directory, and the call
/// can be repeated.
pub fn restore(
    config: RestoreConfig,
) -> LocalBoxFuture<'static, Result<RestoreReport, RestoreError>> {
    Box::pin(run(config))
}

async fn run(mut config: RestoreConfig) -> Result<RestoreReport, RestoreError> {
    if !config.is_dry_run {
        check_restore_target(&config.storage.data_dir).await?;
    }

    // Load the newest metadata backup.
    config.remote.is_read_only = config.is_dry_run || config.topic.is_some();
    let cluster_id =
        retry(async || Ok(choose_cluster(&config.remote, config.cluster_id).await?)).await?;
    let bucket = Bucket::new(config.remote.clone(), cluster_id);
    let mut backup = retry(async || load_backup(&bucket).await).await?;
    let mut state = backup.state(Arc::default())?;
    let epoch = restored_epoch(&backup)?;

    // For a restore of one topic, reduce the metadata to that topic.
    let only_topic = config.topic.as_deref();
    let find = |name: &str| SelectedTopic::find(&backup, name, config.topic_id);
    let selected = only_topic.map(find).transpose()?;
    if let Some(selected) = &selected {
        reduce_to_topic(Arc::make_mut(&mut backup.contents), selected);
        state = backup.state(Arc::default())?;
    }

    // Check the diskless partitions before anything is written. The reduced metadata no longer says
    // which topics are diskless.
    let accepts_loss = config.accepts_journal_loss;
    let original = selected.as_ref().map_or(&state, |selected| &selected.state);
    let mut lost_partitions =
        find_lost_partitions(&bucket, original.image(), only_topic, accepts_loss).await?;

    // Create the data directory, fence the old cluster and store the metadata.
    let mut storage = None;
    if !config.is_dry_run {
        let provenance = Provenance {
            generation: epoch.unsigned_abs().into(),
            // The first metadata version. The higher generation alone outranks the old
            // backups.
            version: 0,
            node_id: config.node_id,
            incarnation: Uuid::from_bytes(random_uuid()),
        };
        config.storage.restore = Some(RestoreIdentity {
            cluster_id: match config.topic {
                Some(_) => Uuid::from_bytes(random_uuid()),
                None => cluster_id,
            },
            generation: Generation(provenance.generation),
        });
        let storage = storage.insert(create_directory(&config).await?);
        // Fencing returns the newest backup, which may be newer than the backup loaded above.
        if config.topic.is_none() {
            backup = retry(async || fence_cluster(&bucket, provenance, epoch).await).await?;
            state = backup.state(Arc::default())?;
            storage.store_backup_number(backup.number).await?;
        }
        store_metadata(storage, &backup, state.clone()).await?;
    }

    // Restore the logs. A diskless partition without a manifest reports that as journal damage.
    let contents = Arc::clone(&backup.contents);
    let restorer = PartitionRestorer::new(bucket.clone(), storage.clone(), epoch, contents);
    let mut partitions = Box::pin(restorer.restore_all(state.image(), accepts_loss)).await?;
    for report in &mut partitions {
        if report.journal_damage.is_none() {
            report.journal_damage = lost_partitions.remove(&report.name());
        }
    }

    if let Some(selected) = &selected {
        check_not_purged(&bucket, selected.topic.id).await?;
    }

    // Write the checkpoint and remove the marker.
    if let Some(storage) = storage {
        if config.is_cluster {
            cluster_plan(&backup)
                .store(&config.storage.data_dir)
                .await?;
        }
        Box::pin(storage.finish_restore()).await?;
    }

    Ok(RestoreReport {
        cluster_id,
        backup_time_ms: backup.written_ms,
        clamped_offsets: restorer.clamped_offsets(),
        topic_deleted_ms: selected.and_then(|selected| selected.deleted_ms),
        partitions,
    })
}

/// Returns, by name, the diskless partitions that have no manifest, in all topics or only in the
/// topic `only_topic`. Such a partition is lost, because its first leader writes a manifest even if
/// there are no records. Fails if there are lost partitions, unless `accepts_loss` is set.
async fn find_lost_partitions(
    bucket: &Bucket,
    image: &MetadataImage,
    only_topic: Option<&str>,
    accepts_loss: bool,
) -> Result<BTreeMap<String, RemoteError>, RestoreError> {
    let mut lost_partitions = BTreeMap::new();
    let diskless = image.topics().filter(|topic| topic.config.is_diskless);
    for topic in diskless.filter(|topic| only_topic.is_none_or(|name| name == &*topic.name)) {
        let find = async || {
            Ok(bucket
                .partitions_without_manifest(topic.id, topic.partitions)
                .await?)
        };

        for index in retry(find).await? {
            let name = format!("{}-{index}", topic.name);
            let damage = RemoteError::Missing {
                object: format!("manifests/* of {name}"),
            };
            if !accepts_loss {
                return Err(RestoreError::DamagedJournal(damage));
            }
            lost_partitions.insert(name, damage);
        }
    }
    Ok(lost_partitions)
}

/// Returns the leader epoch of the restore, which is also the directory's generation.
fn restored_epoch(backup: &MetadataBackup) -> Result<i32, RestoreError> {
    let bound = backup.leader_epoch_bound();
    // A bound that equals the generation identifies the backup of a restore, because a broker's
    // bound is always above its generation.
    let margin = if u64::try_from(bound) == Ok(backup.provenance.generation) {
        REPEATED_GENERATION_MARGIN
    } else {
        GENERATION_MARGIN
    };

    match bound.saturating_add(margin) {
        epoch @ GENERATION_MARGIN..=GENERATION_MAX => Ok(epoch),
        _ => Err(RestoreError::EpochOutOfRange(bound)),
    }
}

/// Returns the replication factors that the topics get once the restored node has formed a cluster.
fn cluster_plan(backup: &MetadataBackup) -> ClusterPlan {
    let topics = backup.contents.topics.iter();
    ClusterPlan {
        replication_factors: topics
            .map(|(id, entry)| (*id, entry.replication_factor))
            .collect(),
    }
}

/// Reduces a backup to one topic and the committed offsets.
fn reduce_to_topic(contents: &mut BackupContents, selected: &SelectedTopic) {
    let topic = &selected.topic;
    contents.records = records_of_topic(selected.state.image(), topic.id);

    // A deleted topic has no entry.
    contents.topics.entry(topic.id).or_insert(TopicEntry {
        partitions: topic.partitions,
        replication_factor: 1,
        kind: manifest_kind(topic),
    });
}

/// Returns the encoded metadata of a broker without a bucket, whose only topics are `topic` and the
/// committed offsets.
fn records_of_topic(image: &MetadataImage, topic: Uuid) -> Vec<Bytes> {
    let mut records = image.backup_records();
    records.retain_mut(|record| match record {
        MetadataRecord::CreateTopic {
            id,
            name,
            overrides,
            ..
        } => {
            overrides.retain(|key, _| key != STORAGE_MODE_CONFIG && !key.starts_with("remote."));
            *id == topic || &**name == OFFSETS_TOPIC
        }
        MetadataRecord::SetPlacement { id, .. } => *id == topic,
        MetadataRecord::SetRemoteDeletion { .. } | MetadataRecord::KeepDeletedTopic(_) => false,
        _ => true,
    });
    records.iter().map(MetadataRecord::encode).collect()
}

/// Loads the newest metadata backup, and fails if there is none.
async fn load_backup(bucket: &Bucket) -> Result<MetadataBackup, RestoreError> {
    let backup = match MetadataBackup::load_latest(bucket).await {
        Err(BackupError::Remote(error)) if is_corrupt_backup(&error) => {
            return Err(RestoreError::CorruptBackup(error));
        }
        other => other?,
    };
    Ok(backup.ok_or_else(|| BackupError::NotFound(bucket.config().url.clone()))?)
}

/// Returns whether a backup itself is corrupt, rather than the key that all backups share.
fn is_corrupt_backup(error: &RemoteError) -> bool {
    matches!(error, RemoteError::Corrupt { object, .. } if object.contains("metadata/"))
}

/// Creates the data directory with one shard and no topics, and starts its storage.
async fn create_directory(config: &RestoreConfig) -> Result<Storage, RestoreError> {
    let mut recovered = recover(&config.storage, config.node_id, 1, |_| Ok([].into())).await?;
    Ok(Storage::start(recovered.shard_states.remove(0), &config.storage).await?)
}

/// Writes a copy of the newest backup in the restored generation, which the old cluster cannot
/// replace, and returns it.
async fn fence_cluster(
    bucket: &Bucket,
    provenance: Provenance,
    epoch: i32,
) -> Result<MetadataBackup, RestoreError> {
    let latest = load_backup(bucket).await?;

    // An earlier attempt of this restore has already written the backup.
    if latest.provenance == provenance {
        return Ok(latest);
    }
    if latest.leader_epoch_bound() >= epoch {
        return Err(RestoreError::ConcurrentWriter);
    }

    let backup = MetadataBackup {
        number: latest.number + 1,
        written_ms: latest.written_ms,
        provenance,
        contents: Arc::new(BackupContents {
            epoch_bound: epoch,
            ..BackupContents::clone(&latest.contents)
        }),
    };
    if !backup.store(bucket, Some(&latest)).await? {
        return Err(RestoreError::ConcurrentWriter);
    }
    Ok(backup)
}

/// Writes the backup's metadata records to the data directory, and waits until they are durable.
async fn store_metadata(
    storage: &Storage,
    backup: &MetadataBackup,
    state: MetadataState,
) -> Result<(), RestoreError> {
    for record in &backup.contents.records {
        storage.append_metadata(record.clone());
    }
    storage.set_metadata_snapshot(Rc::new(move || state.snapshot()));
    Ok(storage.wait_metadata_durable().await?)
}

/// Runs `step` until it succeeds, fails permanently or has had [`ATTEMPTS_MAX`] attempts.
async fn retry<T>(
    mut step: impl AsyncFnMut() -> Result<T, RestoreError>,
) -> Result<T, RestoreError> {
    use RemoteError::{Conflict, Missing, Unavailable};
    let mut backoff = RETRY_BACKOFF;
    for _ in 1..ATTEMPTS_MAX {
        match Box::pin(step()).await {
            Err(
                RestoreError::ConcurrentWriter
                | RestoreError::Remote(Unavailable { .. } | Conflict { .. } | Missing { .. }),
            ) => {
                sleep(backoff.next_delay()).await;
            }
            other => return other,
        }
    }
    Box::pin(step()).await
}

//! The metadata backup: its contents, its encoding, and its objects `metadata/<number>` in the
//! bucket (the object store).
//!
//! A backup has the topics, configuration and security state that a restore needs. The records
//! themselves are found through each partition's *manifest*, an object that lists either tiered
//! segments or the *snapshot* (copy) of a compacted log.
//!
//! Backups are numbered from 1. [`MetadataBackup::store`] creates an object only if its number is
//! unused, so of two concurrent writers only one succeeds. The highest number is the newest backup.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use tailwater_codec::StoredFormat;
use tailwater_codec::disk::{Reader, Writer};
use tailwater_metadata::config::BrokerSettings;
use tailwater_metadata::{
    MetadataError, MetadataImage, MetadataRecord, MetadataState, PartitionState, Topic,
};
use tailwater_shards::object_store::PutMode;
use tailwater_shards::{Counter, count, spawn_blocking};
use tailwater_storage::StorageError;
use tailwater_tiered::{Bucket, ManifestKind, RemoteConfig, RemoteError};
use uuid::Uuid;

const DIRECTORY: &str = "metadata";
const FORMAT_VERSION: u8 = 1;
/// The number of backups that pruning keeps.
const KEPT_BACKUPS: usize = 5;
/// The number that pruning keeps when the removal of a topic has finished. The last two backups
/// have at most the topic's ID, whereas older ones may have its name and configuration.
const KEPT_BACKUPS_AFTER_REMOVAL: usize = 2;
/// The step in which the leader epoch bound rises, so that elections and restarts rarely need a new
/// backup.
const EPOCH_STEP: i32 = 1000;
/// The encoded size of a [`TopicEntry`] and its ID.
const TOPIC_ENTRY_BYTES: usize = 16 + 4 + 2 + 1;
/// The smallest encoded size of a metadata record, which is the size of its length prefix.
const RECORD_BYTES_MIN: usize = 4;

/// The reason why a metadata backup could not be found, read or written.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// A bucket request failed.
    #[error(transparent)]
    Remote(#[from] RemoteError),
    /// The backup's number could not be read from or recorded in the data directory.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The backup is malformed, or was written by a newer version.
    #[error("metadata backup {number} cannot be decoded: {detail}")]
    Invalid {
        /// The backup's number.
        number: u64,
        /// The decoding error.
        detail: String,
    },
    /// The bucket has no cluster, or not the requested one.
    #[error("no metadata backup found in {0}; check the URL, and the cluster ID if you gave one")]
    NotFound(String),
    /// The bucket has several clusters, and none was selected.
    #[error(
        "the bucket holds several clusters; select one of {0:?} with --cluster-id, or for `serve` \
         with --read-only-cluster-id"
    )]
    SeveralClusters(Vec<Uuid>),
    /// The newest backup is of a metadata version that this node has not reached.
    #[error("the backup is of metadata version {0}, which this node has not reached")]
    AheadOfNode(u64),
    /// The bucket lacks what this cluster has written, so the named diskless topic would start
    /// empty.
    #[error(
        "the bucket is empty, but held the diskless topic {0}; check the --remote-storage URL, or \
         give up the records with unclean.leader.election.enable=true"
    )]
    BucketEmptied(String),
}

/// Returns `wanted` if the bucket has that cluster, or without `wanted` the bucket's only cluster.
///
/// # Errors
/// Fails if there is no such cluster or more than one, or if the bucket cannot be listed.
pub fn choose_cluster(
    config: &RemoteConfig,
    wanted: Option<Uuid>,
) -> LocalBoxFuture<'_, Result<Uuid, BackupError>> {
    Box::pin(async move {
        let mut ids = Bucket::cluster_ids(config).await?;
        ids.retain(|id| wanted.is_none_or(|wanted| wanted == *id));
        match ids[..] {
            [] => Err(BackupError::NotFound(config.url.clone())),
            [id] => Ok(id),
            _ => Err(BackupError::SeveralClusters(ids)),
        }
    })
}

/// Returns the ID of any cluster that has a metadata backup in the bucket. Only lists objects, so
/// it needs no master key.
///
/// # Errors
/// Fails if a listing does.
pub fn find_backup(config: &RemoteConfig) -> LocalBoxFuture<'_, Result<Option<Uuid>, BackupError>> {
    Box::pin(async move {
        for id in Bucket::cluster_ids(config).await? {
            let bucket = Bucket::new(config.clone(), id);
            if MetadataBackup::latest_number(&bucket).await?.is_some() {
                return Ok(Some(id));
            }
        }
        Ok(None)
    })
}

/// The process that wrote a backup, and the position of its metadata in the cluster's history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Provenance {
    /// The number of the producer ID range in use. It rises when a standalone broker restarts or is
    /// converted, and by a wide margin in a restore. A cluster raises it only in a recovery.
    pub(crate) generation: u64,
    /// The metadata version, which orders the backups of one generation.
    pub(crate) version: u64,
    pub(crate) node_id: i32,
    /// The random ID of the writing process, which differs between its runs.
    pub(crate) incarnation: Uuid,
}

/// The properties of a topic that a backup holds besides its metadata record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TopicEntry {
    pub(crate) partitions: i32,
    pub(crate) replication_factor: u16,
    /// The kind of the topic's manifests, if it is uploaded. That can depend on static settings,
    /// which a restore lacks.
    pub(crate) kind: Option<ManifestKind>,
}

/// Returns how a topic's records are uploaded, if at all.
pub(crate) fn manifest_kind(topic: &Topic) -> Option<ManifestKind> {
    if topic.config.compact {
        Some(ManifestKind::Snapshot)
    } else if topic.config.remote_storage_enable {
        Some(ManifestKind::Tiered)
    } else {
        None
    }
}

/// The part of a backup that is compared to decide whether a new backup is needed.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct BackupContents {
    /// An upper bound of all leader epochs, and of the [generation](Provenance::generation) of all
    /// producer IDs. A restore continues above it, so that it reuses neither.
    pub(crate) epoch_bound: i32,
    pub(crate) topics: BTreeMap<Uuid, TopicEntry>,
    /// The encoded [`MetadataImage::backup_records`].
    pub(crate) records: Vec<Bytes>,
}

/// Returns the encoded record of a topic's pending remote deletion.
fn deletion_record(id: Uuid) -> Bytes {
    let is_pending = true;
    MetadataRecord::SetRemoteDeletion { id, is_pending }.encode()
}

/// Compares the first two bytes of encoded records, which are their version and type.
fn is_same_type(record: &Bytes, other: &Bytes) -> bool {
    record.get(..2) == other.get(..2)
}

impl BackupContents {
    /// Returns whether the backup records the deletion of a topic whose objects may still be in the
    /// bucket.
    pub(crate) fn deletes(&self, topic: Uuid) -> bool {
        // Look for the deletion record itself, because a backup from before the topic's creation
        // omits the topic too.
        self.has_deletion(&deletion_record(topic)) && !self.topics.contains_key(&topic)
    }

    /// Returns whether the backup has this encoded remote deletion. A binary search works because
    /// deletions are the last records, in sorted order.
    fn has_deletion(&self, deletion: &Bytes) -> bool {
        let is_earlier = |record: &Bytes| !is_same_type(record, deletion) || record < deletion;
        let index = self.records.partition_point(is_earlier);
        self.records.get(index) == Some(deletion)
    }

    /// Returns whether a remote deletion has finished since the backup with the contents `earlier`.
    fn finishes_deletion_of(&self, earlier: &Self) -> bool {
        let any_deletion = deletion_record(Uuid::nil());
        let records = earlier.records.iter().rev();
        records
            .take_while(|record| is_same_type(record, &any_deletion))
            .any(|deletion| !self.has_deletion(deletion))
    }

    /// Captures an image. Takes time in proportion to the number of partitions, so call it off the
    /// shard's thread.
    pub(crate) fn capture(image: &MetadataImage, generation: u64) -> Self {
        let mut epoch_max = i32::try_from(generation).unwrap_or(i32::MAX);
        let mut topics = BTreeMap::new();

        for topic in image.backup_topics() {
            // Find the highest leader epoch and replica count. Replicas that a reassignment is
            // adding do not count.
            let mut replicas = 1;
            for partition in 0..topic.partitions {
                // A standalone broker stores no partition states. Its leader epochs derive from
                // the generation, and the broker ID (0) is irrelevant here.
                let derived = PartitionState::unreplicated(topic, partition, generation, 0);
                let state = topic.state(partition).unwrap_or(&derived);
                epoch_max = epoch_max.max(state.leader_epoch);
                replicas = replicas.max(
                    state
                        .replicas
                        .len()
                        .saturating_sub(state.adding_replicas.len()),
                );
            }

            let entry = TopicEntry {
                partitions: topic.partitions,
                replication_factor: u16::try_from(replicas).unwrap_or(u16::MAX),
                kind: manifest_kind(topic),
            };
            topics.insert(topic.id, entry);
        }

        for topic in image.restorable_topics() {
            epoch_max = epoch_max.max(topic.leader_epoch_max);
        }

        // Round the bound up, leaving room for at least `EPOCH_STEP` further epochs. For example, a
        // highest epoch of 1,500 gives 3,000.
        Self {
            epoch_bound: (epoch_max / EPOCH_STEP + 2).saturating_mul(EPOCH_STEP),
            topics,
            records: image
                .backup_records()
                .iter()
                .map(MetadataRecord::encode)
                .collect(),
        }
    }
}

/// One backup of a cluster's topics, dynamic configuration, ACLs, credentials, quotas and
/// delegation tokens.
#[derive(Clone)]
pub struct MetadataBackup {
    /// The backup's number, counted from 1.
    pub number: u64,
    /// The time at which it was written, in Unix ms.
    pub written_ms: i64,
    pub(crate) provenance: Provenance,
    pub(crate) contents: Arc<BackupContents>,
}

fn object_name(number: u64) -> String {
    format!("{DIRECTORY}/{number:020}")
}

/// Lists the numbers of all backups, in ascending order.
async fn list_numbers(bucket: &Bucket) -> Result<Vec<u64>, RemoteError> {
    let names = bucket.list_cluster_objects(DIRECTORY).await?;
    let numbers = names.iter().filter_map(|name| name.parse().ok());
    // Ignore absurdly high numbers, so that adding 1 to the newest cannot overflow.
    Ok(numbers.filter(|number| *number < u64::MAX / 2).collect())
}

impl MetadataBackup {
    /// Returns the number of the newest backup, with one listing.
    ///
    /// # Errors
    /// Fails if the listing does.
    pub async fn latest_number(bucket: &Bucket) -> Result<Option<u64>, BackupError> {
        Ok(list_numbers(bucket).await?.pop())
    }

    /// Loads the newest backup, or returns `None` if there is none.
    ///
    /// # Errors
    /// Fails if a request fails, the master key is wrong or the backup is corrupt.
    pub fn load_latest(bucket: &Bucket) -> LocalBoxFuture<'_, Result<Option<Self>, BackupError>> {
        Box::pin(async move {
            match Self::latest_number(bucket).await? {
                Some(number) => Self::load(bucket, number).await.map(Some),
                None => Ok(None),
            }
        })
    }

    pub(crate) async fn load(bucket: &Bucket, number: u64) -> Result<Self, BackupError> {
        let object = object_name(number);
        let bytes = bucket.get_cluster_object(&object).await?;
        let bytes = bytes.ok_or(RemoteError::Missing { object })?;
        let decoded = spawn_blocking(move || Self::decode(number, &bytes)).await;
        decoded.map_err(|error| invalid(number, &error))
    }

    /// Creates the backup's object, and prunes old ones. Returns `false` if another backup has this
    /// or a higher number. `previous` is the newest backup so far.
    pub(crate) async fn store(
        &self,
        bucket: &Bucket,
        previous: Option<&Self>,
    ) -> Result<bool, RemoteError> {
        let backup = self.clone();
        let name = object_name(self.number);
        let earlier = previous.map(|previous| Arc::clone(&previous.contents));
        let (bytes, ends_removal) = spawn_blocking(move || {
            let ends_removal =
                earlier.is_some_and(|earlier| backup.contents.finishes_deletion_of(&earlier));
            (backup.encode(), ends_removal)
        })
        .await;

        match bucket
            .put_cluster_object(&name, bytes, PutMode::Create)
            .await
        {
            Err(RemoteError::Conflict { .. }) => return Ok(false),
            other => other?,
        }
        count(Counter::RemoteMetadataBackups);

        // Prune old backups, and check that this backup is the newest. A writer that is far behind
        // may pick a number that has been pruned already, and its put then succeeds too.
        let numbers = list_numbers(bucket).await?;
        let kept = if ends_removal {
            KEPT_BACKUPS_AFTER_REMOVAL
        } else {
            KEPT_BACKUPS
        };
        for old in numbers.iter().rev().skip(kept) {
            bucket.delete_cluster_object(&object_name(*old)).await?;
        }
        Ok(numbers.last() == Some(&self.number))
    }

    /// Returns an upper bound of the leader epochs in all manifests that were written before the
    /// next backup.
    pub fn leader_epoch_bound(&self) -> i32 {
        self.contents.epoch_bound
    }

    /// Returns whether the topic is tiered or compacted, so that its records belong in the bucket.
    pub fn is_uploaded(&self, topic: Uuid) -> bool {
        let entry = self.contents.topics.get(&topic);
        entry.is_some_and(|entry| entry.kind.is_some())
    }

    /// Builds the metadata of a standalone broker, on top of its static `settings`.
    ///
    /// # Errors
    /// Returns [`BackupError::Invalid`] if a record is malformed.
    pub fn state(&self, settings: Arc<BrokerSettings>) -> Result<MetadataState, BackupError> {
        let state = MetadataState::from_backup(settings, &self.contents.records);
        state.map_err(|error| invalid(self.number, &error))
    }

    fn encode(&self) -> Bytes {
        let mut out = Writer::default();
        out.u8(FORMAT_VERSION);
        out.i64(self.written_ms);
        out.u64(self.provenance.generation);
        out.u64(self.provenance.version);
        out.i32(self.provenance.node_id);
        out.uuid(self.provenance.incarnation);
        out.i32(self.contents.epoch_bound);

        out.count(self.contents.topics.len());
        for (id, topic) in &self.contents.topics {
            out.uuid(*id);
            out.i32(topic.partitions);
            out.u16(topic.replication_factor);
            out.u8(match topic.kind {
                None => 0,
                Some(ManifestKind::Tiered) => 1,
                Some(ManifestKind::Snapshot) => 2,
            });
        }

        out.count(self.contents.records.len());
        for record in &self.contents.records {
            out.bytes(record);
        }
        out.into_vec().into()
    }

    fn decode(number: u64, bytes: &Bytes) -> Result<Self, MetadataError> {
        let unknown = |what: &str, value: u8| {
            MetadataError::StoredMetadata(format!("unknown {what} {value}"))
        };

        let mut reader = Reader::new(bytes);
        let version = reader.u8()?;
        StoredFormat::new("the backup", FORMAT_VERSION.into()).check(version.into())?;
        if version != FORMAT_VERSION {
            return Err(unknown("format version", version));
        }

        let written_ms = reader.i64()?;
        let provenance = Provenance {
            generation: reader.u64()?,
            version: reader.u64()?,
            node_id: reader.i32()?,
            incarnation: reader.uuid()?,
        };
        let epoch_bound = reader.i32()?;

        let mut topics = BTreeMap::new();
        for _ in 0..reader.count(TOPIC_ENTRY_BYTES)? {
            let id = reader.uuid()?;
            let partitions = reader.i32()?;
            let replication_factor = reader.u16()?;
            let kind = match reader.u8()? {
                0 => None,
                1 => Some(ManifestKind::Tiered),
                2 => Some(ManifestKind::Snapshot),
                other => return Err(unknown("manifest kind", other)),
            };
            topics.insert(
                id,
                TopicEntry {
                    partitions,
                    replication_factor,
                    kind,
                },
            );
        }

        let records = (0..reader.count(RECORD_BYTES_MIN)?)
            .map(|_| reader.bytes().map(|record| bytes.slice_ref(record)));
        let records = records.collect::<Result<_, _>>()?;
        reader.finish()?;

        Ok(Self {
            number,
            written_ms,
            provenance,
            contents: Arc::new(BackupContents {
                epoch_bound,
                topics,
                records,
            }),
        })
    }
}

fn invalid(number: u64, error: &MetadataError) -> BackupError {
    let detail = error.to_string();
    BackupError::Invalid { number, detail }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backup_of_a_newer_format_is_rejected() {
        let newer = MetadataBackup::decode(1, &Bytes::from(vec![FORMAT_VERSION + 1]));
        assert!(newer.is_err_and(|error| error.to_string().contains("use a newer version")));
    }
}

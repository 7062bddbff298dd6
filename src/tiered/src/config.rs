//! The settings of remote storage, which keeps partitions' records in an object store. The broker
//! passes them to each shard's `Bucket`.
//!
//! - A *manifest* is the object that lists a partition's remote segments.
//! - A *page* is an object through which a manifest lists its older segments.
//! - A *piece* is one of the objects in which a segment is stored.
//! - A *journal* is a shard's series of objects with new records.
//! - A *diskless* partition commits new records by uploading them to its shard's journal.
//! - A *takeover* replays the journals. Each leader of a diskless partition begins with one.

use std::sync::Arc;

use tailwater_encryption::MasterKeys;
use tailwater_shards::object_store::ObjectStore;

/// The highest age at which the active segment of a diskless partition is rolled.
const DISKLESS_ROLL_MS_MAX: u64 = 600_000;

/// The bucket of a broker, and the sizes and intervals with which it is used. All may change
/// between restarts, except that a cluster's objects are either all encrypted or all unencrypted.
#[derive(Debug, Clone)]
pub struct RemoteConfig {
    /// The object store.
    pub store: Arc<dyn ObjectStore>,
    /// The store's URL, for messages.
    pub url: String,
    /// The master keys. With them, objects are encrypted and unencrypted objects are rejected.
    pub keys: Option<MasterKeys>,
    /// Whether puts and deletes are rejected.
    pub is_read_only: bool,
    /// Whether a broker with an empty data directory may start a new cluster without checking that
    /// the store has no backup of an earlier one.
    pub allows_new_cluster: bool,
    /// Whether diskless partitions record *marks* in the metadata: the offsets up to which their
    /// journals must have records. Only tests turn this off, because marks also stop a former
    /// leader, and would hide a defect in the fencing of journals.
    pub records_journal_marks: bool,
    /// The cluster that a read-only broker serves. `None` selects the only one in the bucket.
    pub source_cluster_id: Option<uuid::Uuid>,
    /// Memory per shard: half for uploads, and half for reads.
    pub memory_bytes: usize,
    /// The interval at which partitions are checked for uploads and retention.
    pub task_interval_ms: u64,
    /// The age at which the active segment of a tiered partition is rolled, so that it can be
    /// uploaded.
    pub roll_ms: u64,
    /// The least time between two puts of a shard's journal, unless an object is full.
    pub journal_interval_ms: u64,
    /// The interval between metadata backups, and between snapshots of a compacted partition.
    pub backup_interval_ms: u64,
    /// The interval between sweeps for a partition's orphaned objects.
    pub sweep_interval_ms: u64,
    /// The longest timeout of one attempt of a request. The actual timeout follows the observed
    /// latency, and is usually much shorter.
    pub request_timeout_ms: u64,
    /// The record bytes in one object. Uploads use less if two pieces would not fit in their
    /// memory.
    pub piece_bytes: usize,
    /// The record bytes of one ranged get.
    pub read_bytes: usize,
    /// The segments in a manifest page, and the most that a manifest lists itself.
    pub page_segments: usize,
}

impl RemoteConfig {
    /// Returns the default settings for a store: writable and unencrypted.
    pub fn new(store: Arc<dyn ObjectStore>, url: impl Into<String>) -> Self {
        Self {
            store,
            url: url.into(),
            keys: None,
            is_read_only: false,
            allows_new_cluster: false,
            records_journal_marks: true,
            source_cluster_id: None,
            memory_bytes: 128 << 20,
            task_interval_ms: 30_000,
            roll_ms: 3_600_000,
            journal_interval_ms: 250,
            backup_interval_ms: 300_000,
            sweep_interval_ms: 86_400_000,
            request_timeout_ms: 120_000,
            piece_bytes: 16 << 20,
            read_bytes: 4 << 20,
            page_segments: 256,
        }
    }

    /// Returns [`Self::roll_ms`] for a diskless partition. It is at most ten minutes, because a
    /// takeover must replay all records that are not in a segment yet.
    pub fn diskless_roll_ms(&self) -> u64 {
        self.roll_ms.min(DISKLESS_ROLL_MS_MAX)
    }

    /// Returns the most bytes that wait for a shard's journal. They are in addition to
    /// [`Self::memory_bytes`].
    pub fn journal_bytes_max(&self) -> usize {
        self.memory_bytes / 2
    }
}

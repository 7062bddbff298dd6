//! Broker-level storage configuration and per-topic log configuration.
//!
//! Each limit has its unit in its name. The behaviour at a limit is documented beside the code that
//! enforces it.
//!
//! Appends go to a shard's write-ahead log (WAL) first, many at a time in one *WAL batch*. They are
//! *unflushed* until a *segment flush* copies them to their segment files.

use std::path::{Path, PathBuf};

use tailwater_encryption::MasterKeys;
use tailwater_shards::{BLOCK_BYTES, IoLimits};

/// Block size, 4 KiB: the alignment of all direct I/O and the minimum size of a WAL batch.
pub(crate) const BLOCK: u64 = 4096;

/// Rounds a length in bytes up to whole blocks.
pub(crate) fn blocks(len: usize) -> usize {
    len.next_multiple_of(BLOCK_BYTES)
}

/// Maximum size of a record batch, which is written with a single system call.
pub(crate) const BATCH_BYTES_MAX: usize = 1 << 30;

/// Minimum number of regular-size files that must fit in a shard's WAL, in addition to the first
/// file.
pub(crate) const WAL_FILES_MIN: u64 = 7;

/// Configuration of a data directory.
#[derive(Debug, Clone)]
pub struct StorageConfig {
    /// Directory that holds the root file, the checkpoints and the segments.
    pub data_dir: PathBuf,
    /// Separate WAL directory, often on a dedicated device. `None` means `<data_dir>/wal`.
    pub wal_dir: Option<PathBuf>,
    /// Directory of the per-shard staging buffers, relative to the data directory unless absolute.
    /// A staging buffer holds copies of unwritten WAL batches in memory that survives a process
    /// crash, so appends that need only that guarantee do not wait for a disk write. `None`
    /// disables staging.
    pub staging_dir: Option<PathBuf>,
    /// Size of a shard's staging buffer, counted against `memory_bytes`. If a WAL batch does not
    /// fit in the ring, its appends wait for the disk write instead.
    pub staging_bytes: usize,
    /// Maximum total size of one shard's WAL files. At 75% usage segment flushes run without
    /// pacing; at 100% appends wait.
    pub wal_bytes: u64,
    /// Size of the first WAL file after startup. An eighth of it is zero-filled before requests are
    /// served.
    pub wal_first_file_bytes: u64,
    /// Size of all later WAL files, which are zero-filled in the background.
    pub wal_file_bytes: u64,
    /// Maximum size of a WAL batch. A larger record batch gets a WAL batch of its own, and the
    /// appends of [one request](crate::Storage::group_appends) may extend a WAL batch to four times
    /// this size.
    pub wal_batch_bytes_max: usize,
    /// Maximum number of concurrent WAL writes.
    pub wal_in_flight_max: usize,
    /// Size from which an append is written directly to its segment instead of to the WAL. It is
    /// raised to just over one block, and lowered to the largest batch that fits in a WAL file.
    pub bypass_bytes_min: usize,
    /// Limit on appended bytes that are not yet in a WAL batch, or that bypass the WAL and are not
    /// yet durable. At the limit, `Storage::wait_for_capacity` waits.
    pub pending_bytes_max: usize,
    /// Free disk space below which appends are rejected with [`crate::StorageError::DiskFull`].
    pub disk_reserve_bytes: u64,
    /// Upper limits on the IOPS and bandwidth of the data directory's device. The I/O scheduler
    /// estimates the real limits, which may be lower.
    pub disk_limits: IoLimits,
    /// The size limit of a data directory on tmpfs, which the shards report as the size of the
    /// disk. `None` on a disk.
    pub in_memory_bytes: Option<u64>,
    /// Per-shard memory budget for the tail cache (recently appended records), the read cache and
    /// the staging buffer.
    pub memory_bytes: usize,
    /// Unflushed bytes at which a partition's data is flushed from the WAL to its segment in the
    /// background. Large write-cached batches raise it up to six times.
    pub segment_flush_bytes: u64,
    /// When a WAL file is freed, a partition with fewer unflushed bytes than this has them
    /// relocated (copied to the head of the WAL). Other partitions are flushed to their segments.
    pub relocate_below_bytes: u64,
    /// Interval between retention checks.
    pub retention_interval_ms: u64,
    /// Time after a deletion for which appends may overwrite the deleted records in the WAL, before
    /// the shard overwrites them with zeros. An idle shard waits about a sixth of this time.
    pub erase_delay_ms: u64,
    /// Interval between checks for logs that need compaction.
    pub cleaner_interval_ms: u64,
    /// Rate at which each shard reads its segments in the background to find damage. 0 disables
    /// this.
    pub scrub_bytes_per_s: u64,
    /// Idle time after which the WAL writes an empty batch, whose header records that the previous
    /// batch is durable. That costs an fsync, so it must exceed the pauses of a slow producer.
    pub idle_noop_ms: u64,
    /// Interval at which a busy WAL updates its end marker file with the durable LSN and the logs'
    /// end offsets.
    pub end_marker_interval_ms: u64,
    /// Maximum time to wait for another process's file locks before failing.
    pub lock_wait_ms: u64,
    /// If set, recovery creates a new directory with this identity, replacing an interrupted
    /// restore. No broker starts on it before
    /// [`Storage::finish_restore`](crate::Storage::finish_restore).
    pub restore: Option<crate::RestoreIdentity>,
    /// The master keys of an encrypted data directory. Whether a directory is encrypted is fixed
    /// when it is created. With a previous key, startup rewraps the directory's keys with the
    /// current one.
    pub encryption: Option<MasterKeys>,
    /// The highest level of `tailwater.metadata.version` that the broker supports. Startup rejects
    /// a directory that has used a higher one.
    pub feature_level_max: u16,
}

impl StorageConfig {
    /// Returns the default configuration for a data directory.
    #[must_use]
    pub fn new(data_dir: impl Into<PathBuf>) -> Self {
        Self {
            data_dir: data_dir.into(),
            wal_dir: None,
            staging_dir: None,
            staging_bytes: 4 << 20,
            wal_bytes: 512 << 20,
            wal_first_file_bytes: 8 << 20,
            wal_file_bytes: 64 << 20,
            wal_batch_bytes_max: 512 << 10,
            wal_in_flight_max: 2,
            bypass_bytes_min: 96 << 10,
            pending_bytes_max: 8 << 20,
            disk_reserve_bytes: 256 << 20,
            disk_limits: IoLimits::default(),
            in_memory_bytes: None,
            memory_bytes: 64 << 20,
            segment_flush_bytes: 1 << 20,
            relocate_below_bytes: 64 << 10,
            retention_interval_ms: 60_000,
            erase_delay_ms: 60_000,
            cleaner_interval_ms: 15_000,
            scrub_bytes_per_s: 0,
            idle_noop_ms: 500,
            end_marker_interval_ms: 1_000,
            lock_wait_ms: 5_000,
            restore: None,
            encryption: None,
            feature_level_max: 1,
        }
    }

    /// Returns this configuration for a shard on which no partitions are placed. Such a shard has
    /// no staging buffer, and its WAL takes 192 KiB. The WAL still works, and can grow to 1 MiB.
    #[must_use]
    pub fn with_smallest_wal(self) -> Self {
        Self {
            staging_bytes: 0,
            wal_bytes: 1 << 20,
            wal_first_file_bytes: 64 << 10,
            wal_file_bytes: 128 << 10,
            wal_batch_bytes_max: self.wal_batch_bytes_max.min(16 << 10),
            segment_flush_bytes: 24 << 10,
            relocate_below_bytes: 8 << 10,
            ..self
        }
    }

    /// Returns the directory of the WAL files.
    #[must_use]
    pub fn wal_path(&self) -> PathBuf {
        wal_path(&self.data_dir, self.wal_dir.as_deref())
    }

    /// Returns the size of the largest record batch that can be appended. A larger batch is
    /// rejected with [`crate::StorageError::BatchTooLarge`].
    #[must_use]
    pub fn batch_bytes_max(&self) -> usize {
        BATCH_BYTES_MAX
    }

    /// Returns the size of the largest entry body that fits in one WAL file together with its
    /// headers.
    pub(crate) fn wal_body_bytes_max(&self) -> usize {
        usize::try_from(self.wal_ring_file_bytes() - 4 * BLOCK).unwrap_or(usize::MAX)
    }

    /// Returns the size of the first WAL file after startup.
    pub(crate) fn wal_first_bytes(&self) -> u64 {
        self.wal_first_file_bytes.max(2 * BLOCK)
    }

    /// Returns the size of every WAL file after the first, reduced if necessary so that
    /// [`WAL_FILES_MIN`] such files and the first file fit in `wal_bytes`.
    pub(crate) fn wal_ring_file_bytes(&self) -> u64 {
        let rest = self.wal_bytes.saturating_sub(self.wal_first_bytes());
        (self.wal_file_bytes.min(rest / WAL_FILES_MIN) / BLOCK * BLOCK).max(8 * BLOCK)
    }

    /// Returns the read cache's memory budget.
    pub(crate) fn read_cache_bytes(&self) -> usize {
        self.memory_bytes / 4
    }

    /// Returns the memory that compaction may borrow from the read cache.
    pub(crate) fn cleaner_bytes(&self) -> usize {
        self.read_cache_bytes() / 2
    }

    /// Returns the tail cache's memory budget: the remainder after the read cache and the staging
    /// buffer.
    pub(crate) fn tail_cache_bytes(&self) -> usize {
        self.memory_bytes - self.read_cache_bytes() - self.staging_ring_bytes()
    }

    /// Returns the size of the staging buffer: at most an eighth of the shard's memory, or 0 if
    /// staging is disabled.
    pub(crate) fn staging_ring_bytes(&self) -> usize {
        let wanted = self.staging_dir.as_ref().map_or(0, |_| self.staging_bytes);
        wanted.min(self.memory_bytes / 8) / BLOCK_BYTES * BLOCK_BYTES
    }
}

/// Returns the directory of the WAL files: `wal_dir` if given, otherwise `<data_dir>/wal`.
pub(crate) fn wal_path(data_dir: &Path, wal_dir: Option<&Path>) -> PathBuf {
    wal_dir.map_or_else(|| data_dir.join("wal"), Path::to_path_buf)
}

/// Configuration of one log: its topic's settings, in Kafka's units.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogConfig {
    /// `segment.bytes`: the active segment is rolled before it would exceed this size.
    pub segment_bytes: u64,
    /// `segment.ms`: the next append rolls the active segment once it is this old.
    pub segment_ms: i64,
    /// Whether `cleanup.policy` includes `delete`, which enables retention.
    pub delete: bool,
    /// Compaction settings, if `cleanup.policy` includes `compact`.
    pub compact: Option<Compaction>,
    /// `retention.ms`, measured from a segment's largest timestamp. Negative means unlimited.
    pub retention_ms: i64,
    /// `retention.bytes` for this log. Negative means unlimited.
    pub retention_bytes: i64,
    /// `flush.ms`: maximum time that write-cached data may remain without an fsync.
    pub flush_ms: u64,
    /// `flush.bytes`: maximum amount of write-cached data that may remain without an fsync.
    pub flush_bytes: u64,
}

/// Compaction settings of a topic.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Compaction {
    /// `min.cleanable.dirty.ratio` in millionths: the dirty fraction of the cleanable data that
    /// triggers compaction.
    pub dirty_ratio_min: u32,
    /// `delete.retention.ms`: how long a tombstone is retained after the first compaction that sees
    /// it.
    pub delete_retention_ms: i64,
    /// `min.compaction.lag.ms`: segments younger than this are not compacted.
    pub lag_min_ms: i64,
    /// `max.compaction.lag.ms`: a log with an older dirty segment is compacted regardless of its
    /// dirty ratio, and the next append rolls an older active segment.
    pub lag_max_ms: i64,
}

impl Default for Compaction {
    fn default() -> Self {
        Self {
            dirty_ratio_min: 500_000,
            delete_retention_ms: 24 * 3600 * 1000,
            lag_min_ms: 0,
            lag_max_ms: i64::MAX,
        }
    }
}

impl Default for LogConfig {
    fn default() -> Self {
        Self {
            segment_bytes: 1 << 30,
            segment_ms: 7 * 24 * 3600 * 1000,
            delete: true,
            compact: None,
            retention_ms: 7 * 24 * 3600 * 1000,
            retention_bytes: -1,
            flush_ms: 100,
            flush_bytes: 262_144,
        }
    }
}

//! Implements `--in-memory`, which runs the ordinary storage engine in a private directory on
//! tmpfs, with a size limit.
//!
//! At startup, [`apply_defaults`] shrinks the defaults, [`create_dir`] creates the directory, and
//! [`size_limit`] checks that the limit fits. Each *shard* (broker thread) has its own write-ahead
//! log (WAL), which counts against the limit. So does `disk-reserve`, the free space below which
//! produce requests are rejected.

use std::path::Path;

use tailwater_settings::{Settings, SettingsError, keyword, size};
use tailwater_shards::{MemoryDir, space_of};

use super::required;

const SIZE: &str = "in-memory-size";
const SIZE_DEFAULT_BYTES: u64 = 1 << 30;

/// The least space that the limit must leave for records, per shard.
const RECORD_BYTES_MIN: u64 = 4 << 20;

/// Defaults for a small store. Retention and compaction free only closed segments, so the segments
/// are small too.
const DEFAULTS: [(&str, &str); 7] = [
    ("wal-size", "32MiB"),
    ("disk-reserve", "4MiB"),
    ("staging-dir", "none"),
    ("log.segment.bytes", "8388608"),
    ("offsets.topic.segment.bytes", "8388608"),
    ("transaction.state.log.segment.bytes", "8388608"),
    ("log.retention.check.interval.ms", "1000"),
];

/// Returns whether `in-memory` is set.
pub(crate) fn is_enabled(settings: &Settings) -> Result<bool, SettingsError> {
    required(settings, "in-memory", |text| {
        keyword(text, &[("true", true), ("false", false)])
    })
}

/// Applies the defaults of `in-memory`, and rejects the settings that contradict it.
pub(super) fn apply_defaults(settings: &mut Settings) -> Result<(), SettingsError> {
    if !is_enabled(settings)? {
        return if settings.is_set(SIZE) {
            Err(settings.reject(SIZE, "requires in-memory"))
        } else {
            Ok(())
        };
    }

    for name in ["data-dir", "wal-dir", "staging-dir"] {
        if settings.is_set(name) {
            let reason = "conflicts with in-memory: set only one of them";
            return Err(settings.reject(name, reason));
        }
    }

    for (name, value) in DEFAULTS {
        settings.put_default(name, value);
    }
    // Default to one shard, because each shard's WAL counts against the limit.
    if !settings.is_set("cpus") {
        settings.put_default("shards", "1");
    }
    // Give `doctor` a directory on the file system to check. `create_dir` replaces this path before
    // a broker starts.
    settings.put_default("data-dir", MemoryDir::PARENT);
    Ok(())
}

/// The reason why an in-memory broker has no data directory.
#[derive(Debug, thiserror::Error)]
pub enum MemoryDirError {
    #[error(transparent)]
    Settings(#[from] SettingsError),
    #[error(
        "cannot keep in-memory data in {parent}: {0}; mount a writable tmpfs there, or set \
         data-dir instead",
        parent = MemoryDir::PARENT
    )]
    Create(std::io::Error),
}

/// Creates the data directory of an in-memory broker and sets `data-dir` to it. Returns `None` for
/// any other broker.
pub(crate) fn create_dir(settings: &mut Settings) -> Result<Option<MemoryDir>, MemoryDirError> {
    if !is_enabled(settings)? {
        return Ok(None);
    }
    let dir = MemoryDir::create().map_err(MemoryDirError::Create)?;
    settings.put_default("data-dir", &dir.path().display().to_string());
    Ok(Some(dir))
}

/// Returns the size limit of an in-memory broker in bytes, or `None` for any other broker.
pub(super) fn size_limit(
    settings: &Settings,
    wal_bytes: u64,
    shards: usize,
) -> Result<Option<u64>, SettingsError> {
    if !is_enabled(settings)? {
        return Ok(None);
    }

    let parent = MemoryDir::PARENT;
    // A tmpfs without a size limit reports no space at all.
    let space = space_of(Path::new(parent)).ok();
    let space = space.filter(|space| space.total_bytes > 0);
    let free = space.map_or(u64::MAX, |space| space.free_bytes);

    // Each shard needs its WAL and some room for records, in addition to the reserve.
    let needed = wal_bytes
        .saturating_add(RECORD_BYTES_MIN)
        .saturating_mul(shards as u64)
        .saturating_add(required(settings, "disk-reserve", size)?);

    // The default limit shrinks to the free space, but not below what is needed.
    let limit = settings.parse(SIZE, size)?;
    let limit = limit.unwrap_or(SIZE_DEFAULT_BYTES.min(free.max(needed)));

    let reason = if limit < needed {
        format!(
            "the WALs and disk-reserve leave no room for records: set {SIZE} to at least {}MiB, \
             or lower shards or wal-size",
            needed.div_ceil(1 << 20)
        )
    } else if limit > free {
        format!(
            "{} MiB are needed, but {parent} has only {} MiB free: free or enlarge it (docker run \
             --shm-size)",
            limit >> 20,
            free >> 20
        )
    } else {
        return Ok(Some(limit));
    };
    Err(settings.reject(SIZE, reason))
}

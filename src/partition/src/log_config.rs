//! The storage configuration of a topic's logs.

use tailwater_metadata::Topic;
use tailwater_metadata::config::TopicConfig;
use tailwater_storage::{Compaction, LogConfig};

/// The smallest number of segments into which `max.partition.bytes` is divided.
const SEGMENTS_PER_LIMIT: u64 = 8;
/// The smallest segment size that the division may produce.
const LIMITED_SEGMENT_BYTES_MIN: u64 = 16 << 10;

/// The lowest `flush.ms` and `flush.bytes` of a diskless topic. Its log is only a cache of the
/// bucket, so an fsync protects no record.
const DISKLESS_FLUSH_MS_MIN: u64 = 10_000;
const DISKLESS_FLUSH_BYTES_MIN: u64 = 16 << 20;

/// Converts a topic's configuration to the storage configuration of its logs.
pub fn log_config(topic: &Topic) -> LogConfig {
    let config = &topic.config;
    let mut flush_ms = u64::try_from(config.flush_ms).expect("config minimum is 0");
    let mut flush_bytes = u64::try_from(config.flush_bytes).expect("config minimum is positive");
    if config.is_diskless {
        flush_ms = flush_ms.max(DISKLESS_FLUSH_MS_MIN);
        flush_bytes = flush_bytes.max(DISKLESS_FLUSH_BYTES_MIN);
    }

    LogConfig {
        segment_bytes: segment_bytes(config),
        segment_ms: config.segment_ms,
        // Retention is disabled for a mirror topic, whose log start offset follows that of the
        // source cluster.
        delete: config.delete && topic.mirror().is_none(),
        compact: config.compact.then(|| compaction(config)),
        retention_ms: config.retention_ms,
        retention_bytes: config.retention_bytes,
        flush_ms,
        flush_bytes,
    }
}

/// Returns `segment.bytes`, capped so that the active segment cannot fill a size-limited partition.
/// Only an append rolls the active segment, so neither compaction nor retention could make room
/// again.
fn segment_bytes(config: &TopicConfig) -> u64 {
    let configured = u64::try_from(config.segment_bytes).expect("config minimum is positive");
    let part = config.partition_bytes_max.unwrap_or(u64::MAX) / SEGMENTS_PER_LIMIT;
    configured.min(part.max(LIMITED_SEGMENT_BYTES_MIN))
}

fn compaction(config: &TopicConfig) -> Compaction {
    Compaction {
        // In parts per million; the configured ratio is between 0 and 1.
        dirty_ratio_min: (config.dirty_ratio_min * 1e6).round() as u32,
        delete_retention_ms: config.delete_retention_ms,
        lag_min_ms: config.compaction_lag_min_ms,
        lag_max_ms: config.compaction_lag_max_ms,
    }
}

//! The storage configuration of a topic's logs.

use tailwater_metadata::Topic;
use tailwater_metadata::config::TopicConfig;
use tailwater_storage::{Compaction, LogConfig};

/// Converts a topic's configuration to the storage configuration of its logs.
pub fn log_config(topic: &Topic) -> LogConfig {
    let config = &topic.config;
    LogConfig {
        segment_bytes: u64::try_from(config.segment_bytes).expect("config minimum is positive"),
        segment_ms: config.segment_ms,
        // Retention is disabled for a mirror topic, whose log start offset follows that of the source cluster.
        delete: config.delete && topic.mirror().is_none(),
        compact: config.compact.then(|| compaction(config)),
        retention_ms: config.retention_ms,
        retention_bytes: config.retention_bytes,
        flush_ms: u64::try_from(config.flush_ms).expect("config minimum is 0"),
        flush_bytes: u64::try_from(config.flush_bytes).expect("config minimum is positive"),
    }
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

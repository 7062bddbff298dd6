//! Checks at startup whether staging buffers can be created, and describes the result for the
//! startup banner.
//!
//! A *staging buffer* is a memory-mapped file in which one shard (thread) holds batches until they
//! reach the write-ahead log (WAL). The file survives a process crash, so an acks=1 produce can be
//! acknowledged before the WAL write. Without staging buffers, the server still works, but acks=1
//! waits for that write.

use std::path::{Path, PathBuf};

use tailwater_storage::StorageConfig;

use crate::config::ServerConfig;

/// Disables staging, and logs the reason, if its directory cannot hold the buffers.
pub(crate) fn disable_if_unavailable(config: &mut ServerConfig) {
    let bytes = ring_bytes() * u64::from(config.log_shard_count());
    let Some(dir) = dir(config) else {
        return;
    };

    // The data directory may not exist yet, so probe its closest existing ancestor.
    let existing = dir.ancestors().find(|ancestor| ancestor.is_dir());
    let Err(error) = tailwater_shards::probe_staging(existing.unwrap_or(Path::new(".")), bytes)
    else {
        return;
    };

    // Warn only about a directory that the user chose. The default is a relative path.
    let is_users_choice = config
        .staging_dir
        .as_ref()
        .is_some_and(|dir| dir.is_absolute());
    let dir = dir.display();
    if is_users_choice {
        tracing::warn!(
            %error,
            %dir,
            "staging buffers unavailable; acks=1 will wait for the WAL write"
        );
    } else {
        tracing::debug!(
            %error,
            %dir,
            "staging buffers unavailable; acks=1 will wait for the WAL write"
        );
    }
    config.staging_dir = None;
}

/// Returns the directory of the staging buffers.
fn dir(config: &ServerConfig) -> Option<PathBuf> {
    let dir = config.staging_dir.as_ref();
    dir.map(|dir| config.data_dir.join(dir))
}

/// Formats the banner line, given the number of shards that have a staging buffer.
pub(crate) fn summary(config: &ServerConfig, staged: u16) -> String {
    let shards = config.log_shard_count();
    let dir = match dir(config) {
        Some(dir) if staged > 0 => dir,
        _ => return "none: acks=1 waits for the WAL write".to_owned(),
    };

    let dir = dir.display();
    let guarantee =
        "acks=1 records are buffered in memory that survives a process crash, but not a reboot";
    if staged == shards {
        format!("{dir}: {guarantee}")
    } else {
        format!("{dir}: {guarantee} (on {staged} of {shards} log shards; no space for more)")
    }
}

/// Returns the size of one shard's staging buffer.
fn ring_bytes() -> u64 {
    StorageConfig::new("").staging_bytes as u64
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::tests::config;

    #[test]
    fn summary_reflects_shards_with_staging() {
        let mut config = config(1 << 30, None);
        config.cpus = vec![0, 1];
        config.staging_dir = Some("/dev/shm".into());
        assert!(summary(&config, 2).ends_with("not a reboot"));
        assert!(summary(&config, 1).contains("on 1 of 2 log shards"));
        assert!(summary(&config, 0).starts_with("none"));
        config.staging_dir = None;
        assert!(summary(&config, 0).starts_with("none"));
    }
}

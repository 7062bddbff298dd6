//! Determines what limits the number of *log shards*, which own partitions and write a write-ahead
//! log (WAL): `log-shards`, else `disk-iops`, else the limit that an earlier run has estimated.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use tailwater_server::{ESTIMATED_IOPS_FILE_NAME, LogShards, ServerConfig};
use tailwater_settings::{Settings, SettingsError, number};
use tailwater_shards::IoResource;

use super::SHARDS_MAX;
use crate::doctor::nearest_existing_dir;

const KEY: &str = "log-shards";

/// Returns what determines the number of log shards, given the rest of the configuration.
pub(super) fn log_shards(
    settings: &Settings,
    config: &ServerConfig,
) -> Result<LogShards, SettingsError> {
    let fixed = settings.parse(KEY, |text| number(text, 1, SHARDS_MAX))?;
    let shards = config.cpus.len();

    if settings.switch("shard-direct")? {
        if fixed.is_some_and(|count| usize::from(count) < shards) {
            let reason = "conflicts with `shard-direct`, where every shard owns partitions: \
                          remove one, or lower `shards`";
            return Err(settings.reject(KEY, reason));
        }
        return Ok(LogShards::All);
    }

    if let Some(count) = fixed {
        if usize::from(count) > shards {
            settings.warn(KEY, &format!("clamped to {shards}, the number of shards"));
        }
        return Ok(LogShards::Fixed(count));
    }

    // `disk-iops` describes the data directory's volume, which may not hold the WAL.
    if let Some(iops) = config.disk_limits.operations
        && is_wal_on_data_volume(config)
    {
        return Ok(LogShards::ConfiguredIops(iops));
    }
    Ok(LogShards::EstimatedIops(estimated_iops(&config.data_dir)))
}

/// Logs a warning if the estimate of an earlier run exists, but could not be read. The
/// configuration is built before logging starts, so [`log_shards`] cannot do that.
pub(crate) fn warn_of_invalid_estimate(config: &ServerConfig) {
    let path = config.data_dir.join(ESTIMATED_IOPS_FILE_NAME);
    if config.log_shards == LogShards::EstimatedIops(None) && path.exists() {
        tracing::warn!(
            path = %path.display(),
            "ignoring an unreadable estimate of the IOPS limit; the file can be deleted"
        );
    }
}

fn is_wal_on_data_volume(config: &ServerConfig) -> bool {
    let Some(wal_dir) = &config.wal_dir else {
        return true;
    };
    let device = |dir: &Path| Some(nearest_existing_dir(dir).metadata().ok()?.dev());
    device(wal_dir) == device(&config.data_dir)
}

/// Reads the estimate of an earlier run. It is only a hint, so an invalid file counts as none.
fn estimated_iops(data_dir: &Path) -> Option<u64> {
    let text = std::fs::read_to_string(data_dir.join(ESTIMATED_IOPS_FILE_NAME)).ok()?;
    let iops: u64 = text.trim().parse().ok()?;
    Some(iops.max(IoResource::Operations.limit_min()))
}

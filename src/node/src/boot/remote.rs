//! Converts the settings of tiered storage to a [`RemoteConfig`], at startup.
//!
//! The *bucket* is the object store and prefix that a URL names. `remote-storage` names the
//! cluster's own bucket. `read-only` instead names another cluster's bucket, which this broker
//! serves without writing to it.

use std::time::Duration;

use tailwater_metadata::config::{BrokerSettings, REMOTE_STORAGE_SYSTEM_CONFIG};
use tailwater_settings::{Settings, SettingsError, duration};
use tailwater_tiered::RemoteConfig;

use crate::remote_storage;

const URL_KEY: &str = "remote-storage";
const READ_ONLY_KEY: &str = "read-only";
const NEW_CLUSTER_KEY: &str = "remote-new-cluster";
const CLUSTER_ID_KEY: &str = "read-only-cluster-id";
/// The file descriptors of an object store: up to 64 connections, and some for its runtime and for
/// credentials.
const FILE_DESCRIPTORS: usize = 80;
const INTERVAL_MIN: Duration = Duration::from_millis(1);
const INTERVAL_MAX: Duration = Duration::from_secs(365 * 24 * 3600);

/// Opens the bucket, if one is configured, without sending it a request. The server later adds the
/// master encryption keys to the result. The store's threads avoid `shard_cpus`, if there are
/// enough other CPUs.
pub(super) fn remote_config(
    settings: &Settings,
    shard_cpus: &[usize],
) -> Result<Option<RemoteConfig>, SettingsError> {
    let config = open_bucket(settings, shard_cpus)?;
    check_kafka_switch(settings, config.is_some())?;
    let Some(mut config) = config else {
        return Ok(None);
    };

    // The local retention settings take effect only with a bucket, so they are checked here.
    let pairs = settings
        .broker_pairs()
        .map(|pair| (pair.name.to_owned(), pair.value.to_owned()));
    let url_key = if config.is_read_only {
        READ_ONLY_KEY
    } else {
        URL_KEY
    };
    BrokerSettings::from_pairs(&pairs.collect())
        .and_then(|broker| broker.check_local_retention())
        .map_err(|error| settings.reject(url_key, error.to_string()))?;

    apply_intervals(settings, &mut config)?;
    config.allows_new_cluster = settings.switch(NEW_CLUSTER_KEY)?;

    // Set no memory limit here. The server lowers this value to a share of `--memory`.
    config.memory_bytes = usize::MAX;
    Ok(Some(config))
}

/// Opens the bucket that either `remote-storage` or `read-only` names.
fn open_bucket(
    settings: &Settings,
    shard_cpus: &[usize],
) -> Result<Option<RemoteConfig>, SettingsError> {
    let open = |url: &str| {
        let store = remote_storage::open_beside_shards(url, shard_cpus);
        store.map(|store| RemoteConfig::new(store, url.to_owned()))
    };

    let writable = settings.parse(URL_KEY, open)?;
    if writable.is_some() && settings.value(READ_ONLY_KEY).is_some() {
        let reason = format!("conflicts with {URL_KEY}: set only one of them");
        return Err(settings.reject(READ_ONLY_KEY, reason));
    }

    let read_only = settings.parse(READ_ONLY_KEY, open)?;
    if read_only.is_none() && settings.value(CLUSTER_ID_KEY).is_some() {
        return Err(settings.reject(CLUSTER_ID_KEY, format!("needs {READ_ONLY_KEY}")));
    }
    let source_cluster_id = settings.parse(CLUSTER_ID_KEY, remote_storage::parse_cluster_id)?;

    let read_only = read_only.map(|config| RemoteConfig {
        is_read_only: true,
        source_cluster_id,
        ..config
    });
    Ok(writable.or(read_only))
}

/// Checks that Kafka's `remote.log.storage.system.enable`, if set, agrees with `has_bucket`.
fn check_kafka_switch(settings: &Settings, has_bucket: bool) -> Result<(), SettingsError> {
    let Some((text, _)) = settings.value(REMOTE_STORAGE_SYSTEM_CONFIG) else {
        return Ok(());
    };
    let is_enabled = text.trim().eq_ignore_ascii_case("true");
    if is_enabled == has_bucket {
        return Ok(());
    }

    let reason = if has_bucket {
        format!("conflicts with {URL_KEY}")
    } else {
        format!("without a bucket, this broker supports only false: set {URL_KEY}")
    };
    Err(settings.reject(REMOTE_STORAGE_SYSTEM_CONFIG, reason))
}

/// Returns the number of file descriptors that client connections must leave to the object store.
pub(super) fn file_descriptors(settings: &Settings) -> usize {
    let url = settings.value(URL_KEY).or(settings.value(READ_ONLY_KEY));
    url.map_or(0, |_| FILE_DESCRIPTORS)
}

/// Replaces the default intervals in `config` by those that are set.
fn apply_intervals(settings: &Settings, config: &mut RemoteConfig) -> Result<(), SettingsError> {
    for (name, interval_ms) in [
        ("remote-task-interval", &mut config.task_interval_ms),
        ("remote-roll-interval", &mut config.roll_ms),
        ("remote-journal-interval", &mut config.journal_interval_ms),
        ("remote-backup-interval", &mut config.backup_interval_ms),
        ("remote-sweep-interval", &mut config.sweep_interval_ms),
    ] {
        if let Some(interval) =
            settings.parse(name, |text| duration(text, INTERVAL_MIN, INTERVAL_MAX))?
        {
            *interval_ms = interval.as_millis() as u64;
        }
    }
    Ok(())
}

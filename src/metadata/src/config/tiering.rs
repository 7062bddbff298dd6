//! Validates the tiered storage configuration (KIP-405, KIP-950), with the order of checks and the
//! messages of Kafka 4.3. The controller calls [`check_topic`] whenever a topic is created or
//! altered.
//!
//! The *bucket* is the object store. A topic has one of three storage modes:
//!
//! - `local`: its records are on the replicas' disks.
//! - `hybrid`: closed segments also go to the bucket. This is Kafka's `remote.storage.enable=true`.
//! - `diskless`: records are in the bucket before they are acknowledged, and are not replicated.

use super::{BrokerSettings, Overrides, TopicConfig};
use crate::MetadataError;

/// The topic key that enables tiered storage.
pub const REMOTE_STORAGE_CONFIG: &str = "remote.storage.enable";
/// The topic key that selects `local`, `hybrid` (tiered) or `diskless` storage.
pub const STORAGE_MODE_CONFIG: &str = "storage.mode";
/// The broker key that says whether the broker has a bucket.
pub const REMOTE_STORAGE_SYSTEM_CONFIG: &str = "remote.log.storage.system.enable";

/// The broker key that holds a [`BucketConflict`]. The operator resolves a conflict by setting this
/// key.
pub const BUCKET_CONFLICT_CONFIG: &str = "remote.storage.conflict";

/// Whether another copy of the cluster, such as one restored from a backup, has used the bucket. In
/// every state except `None`, this cluster only reads the bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BucketConflict {
    /// The bucket belongs to this cluster.
    None,
    /// A leader has found an object that the other copy wrote. Partitions whose logs are behind the
    /// bucket reject writes.
    Detected,
    /// The operator has left the bucket to the other copy. All partitions accept writes.
    Detached,
}

impl BucketConflict {
    /// Returns the state that a value of [`BUCKET_CONFLICT_CONFIG`] selects.
    ///
    /// # Errors
    /// `InvalidConfig` for `adopt` and `overwrite`, which are actions and are never stored.
    pub(crate) fn of(value: Option<&str>) -> Result<Self, MetadataError> {
        match value {
            None | Some("none") => Ok(Self::None),
            Some("detected") => Ok(Self::Detected),
            Some("detach") => Ok(Self::Detached),
            Some(action) => Err(MetadataError::InvalidConfig(format!(
                "{BUCKET_CONFLICT_CONFIG}={action} can be set only for all brokers of a running \
                 cluster. Convert a standalone broker to a cluster of one node first; see \
                 docs/cluster.md."
            ))),
        }
    }
}

/// Returns whether a topic with these overrides is tiered. A diskless topic counts as tiered.
pub(crate) fn is_tiered(overrides: &Overrides) -> bool {
    storage_mode(overrides) != "local"
}

pub(crate) fn is_diskless(overrides: &Overrides) -> bool {
    storage_mode(overrides) == "diskless"
}

/// Returns the mode that `storage.mode` or `remote.storage.enable` selects. Neither key has a
/// broker default.
fn storage_mode(overrides: &Overrides) -> &str {
    match overrides.get(STORAGE_MODE_CONFIG) {
        Some(mode) => mode,
        None if is_true(overrides, REMOTE_STORAGE_CONFIG) => "hybrid",
        None => "local",
    }
}

/// Returns the value of the key `name` if it follows from the storage mode.
pub(super) fn implied_value(overrides: &Overrides, name: &str) -> Option<String> {
    match name {
        STORAGE_MODE_CONFIG => Some(storage_mode(overrides).to_owned()),
        REMOTE_STORAGE_CONFIG => Some(is_tiered(overrides).to_string()),
        _ => None,
    }
}

/// Checks that an existing topic neither becomes nor stops being diskless.
pub(crate) fn check_mode_change(old: &Overrides, new: &Overrides) -> Result<(), MetadataError> {
    if is_diskless(old) == is_diskless(new) {
        return Ok(());
    }
    Err(MetadataError::InvalidConfig(format!(
        "{STORAGE_MODE_CONFIG} cannot change from {} to {}. Create a new topic instead.",
        storage_mode(old),
        storage_mode(new)
    )))
}

/// Checks that no other key contradicts the storage mode.
pub(crate) fn check_mode(overrides: &Overrides) -> Result<(), MetadataError> {
    let copy_disable = "remote.log.copy.disable";
    let key = match overrides.get(REMOTE_STORAGE_CONFIG) {
        Some(value) if (value == "true") != is_tiered(overrides) => REMOTE_STORAGE_CONFIG,
        _ if is_diskless(overrides) && is_true(overrides, copy_disable) => copy_disable,
        _ => return Ok(()),
    };
    Err(MetadataError::InvalidConfig(format!(
        "{key}={} contradicts {STORAGE_MODE_CONFIG}={}. Change or remove one of them.",
        overrides[key],
        storage_mode(overrides)
    )))
}

fn is_true(overrides: &Overrides, name: &str) -> bool {
    overrides.get(name).is_some_and(|value| value == "true")
}

/// Checks the replacement of a topic's `old` overrides, which are empty for a new topic.
pub(crate) fn check_topic(
    old: &Overrides,
    new: &Overrides,
    settings: &BrokerSettings,
) -> Result<(), MetadataError> {
    check_mode(new)?;
    if is_tiered(new) {
        return check_tiered_topic(new, settings)
            .map_err(|error| MetadataError::InvalidConfig(error.to_string()));
    }
    if is_tiered(old) && !is_true(new, "remote.log.delete.on.disable") {
        let message = "It is invalid to disable remote storage without deleting remote data. If \
                       you want to keep the remote data and turn to read only, please set \
                       `remote.storage.enable=true,remote.log.copy.disable=true`. If you want to \
                       disable remote storage and delete all remote data, please set \
                       `remote.storage.enable=false,remote.log.delete.on.disable=true`.";
        return Err(MetadataError::InvalidConfig(message.to_owned()));
    }
    Ok(())
}

/// The reason why a configuration does not suit tiered storage, with Kafka's message. `prefix` and
/// `unit` complete the names of the retention keys.
#[derive(Debug, thiserror::Error)]
enum TieringError {
    #[error(
        "Tiered Storage functionality is disabled in the broker. Topic cannot be configured with \
         remote log storage."
    )]
    Disabled,
    #[error(
        "Remote log storage only supports topics with cleanup.policy=delete or cleanup.policy \
         being an empty list."
    )]
    Compacted,
    #[error(
        "When `remote.log.copy.disable` is set to true, the `local.retention.{unit}` and \
         `retention.{unit}` must be set to the identical value because there will be no more logs \
         copied to the remote storage."
    )]
    UnequalRetention { unit: &'static str },
    #[error(
        "Invalid value -1 for configuration {prefix}local.retention.{unit}: Value must not be -1 \
         as {prefix}retention.{unit} value is set as {total}."
    )]
    UnlimitedLocalRetention {
        prefix: &'static str,
        unit: &'static str,
        total: i64,
    },
    #[error(
        "Invalid value {local} for configuration {prefix}local.retention.{unit}: Value must not \
         be more than {prefix}retention.{unit} property value: {total}"
    )]
    ExcessiveLocalRetention {
        prefix: &'static str,
        unit: &'static str,
        local: i64,
        total: i64,
    },
    #[error(
        "{prefix}remote.copy.lag.{unit}={lag} exceeds the local retention of {local} {unit}. Lower \
         it, or raise {prefix}local.retention.{unit}."
    )]
    ExcessiveCopyLag {
        prefix: &'static str,
        unit: &'static str,
        lag: i64,
        local: i64,
    },
}

/// Checks the requirements of a tiered topic.
fn check_tiered_topic(
    overrides: &Overrides,
    settings: &BrokerSettings,
) -> Result<(), TieringError> {
    if !settings.has_remote_storage() {
        return Err(TieringError::Disabled);
    }

    let policy = overrides.get("cleanup.policy").cloned();
    let policy = policy.or_else(|| settings.topic_value("cleanup.policy"));
    if policy.is_some_and(|policy| policy.contains("compact")) {
        return Err(TieringError::Compacted);
    }

    let config = TopicConfig::resolve(settings, overrides);
    check_local_retention(&config, "")?;

    // Without uploads, local retention is all the retention there is, so the two must be equal.
    if config.remote_copy_disable {
        for Retention {
            unit, local, total, ..
        } in retentions(&config)
        {
            if local != total {
                return Err(TieringError::UnequalRetention { unit });
            }
        }
    }
    Ok(())
}

/// A topic's local and total retention, either by size or by time. A negative value means
/// unlimited.
struct Retention {
    /// The suffix of the keys: `bytes` or `ms`.
    unit: &'static str,
    local: i64,
    total: i64,
    /// How long the upload of a segment is delayed.
    lag: i64,
}

fn retentions(config: &TopicConfig) -> [Retention; 2] {
    [
        Retention {
            unit: "bytes",
            local: config.local_retention_bytes,
            total: config.retention_bytes,
            lag: config.copy_lag_bytes,
        },
        Retention {
            unit: "ms",
            local: config.local_retention_ms,
            total: config.retention_ms,
            lag: config.copy_lag_ms,
        },
    ]
}

/// Checks that the copy lag is within local retention, and local retention within total retention.
/// `prefix` precedes the key names in the message.
fn check_local_retention(config: &TopicConfig, prefix: &'static str) -> Result<(), TieringError> {
    for Retention {
        unit,
        local,
        total,
        lag,
    } in retentions(config)
    {
        if local >= 0 && lag > local {
            return Err(TieringError::ExcessiveCopyLag {
                prefix,
                unit,
                lag,
                local,
            });
        }
        if total < 0 || (0..=total).contains(&local) {
            continue;
        }
        return Err(match local {
            -1 => TieringError::UnlimitedLocalRetention {
                prefix,
                unit,
                total,
            },
            _ => TieringError::ExcessiveLocalRetention {
                prefix,
                unit,
                local,
                total,
            },
        });
    }
    Ok(())
}

impl BrokerSettings {
    /// Returns whether the broker has a bucket for tiered storage.
    pub fn has_remote_storage(&self) -> bool {
        self.static_value(REMOTE_STORAGE_SYSTEM_CONFIG) == Some("true")
    }

    /// Checks that the default local retention is within the default total retention, and the
    /// default copy lag within the local retention.
    ///
    /// # Errors
    /// `InvalidRequest`, which is Kafka's code for an invalid broker value.
    pub fn check_local_retention(&self) -> Result<(), MetadataError> {
        let defaults = TopicConfig::resolve(self, &Overrides::new());
        check_local_retention(&defaults, "log.")
            .map_err(|error| MetadataError::InvalidRequest(error.to_string()))
    }
}

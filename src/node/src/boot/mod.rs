//! Converts the user's settings to the server's typed configuration, before a broker starts.
//! `doctor`, `tune` and `quickstart` use the same conversion.
//!
//! [`settings`] loads the keys as text and translates Kafka's keys (`log.dirs`) to Tailwater's
//! (`data-dir`). [`server_config`] then parses each value, applies the defaults that depend on the
//! host, and does all validation that does not need the data directory. Every error names the key,
//! its value and where it was set.
//!
//! A *shard* is one of the broker's per-CPU threads. Each shard appends the records of all its
//! partitions to its own write-ahead log (WAL), and a *WAL batch* is one write to that log. A
//! *standalone* broker is one that is not part of a cluster.

mod clamp;
mod cluster;
mod cpus;
mod error;
mod from_kafka;
pub(crate) mod in_memory;
mod listener_keys;
mod listener_security;
mod listeners;
pub(crate) mod log_shards;
mod otlp;
mod remote;
mod unenforced;
mod unsecured_validator;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fmt::Display;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

use tailwater_admin::AdminAuth;
use tailwater_metadata::config::BrokerSettings;
use tailwater_security::tls::{ClientAuth, Keystore, Secret, ServerTls, TlsError};
use tailwater_server::{
    ConnectionLimits, Engine, FirstUser, LogShards, PollMode, SecurityConfig, SeriesLimits,
    ServerConfig,
};
use tailwater_settings::secrets::first_line;
use tailwater_shards::{IoLimits, IoResource};
use tailwater_storage::STAGING_DIR_NAME;

pub(crate) use cluster::cluster_config;
pub(crate) use cluster::voters;
use cpus::ShardCpus;
pub use cpus::cpus_by_preference;
use error::InvalidValue;
pub(crate) use otlp::otlp_config;

use crate::cpu_claims::CpuClaims;
use crate::machine::{self, Tenancy};
use crate::secure::services;
use tailwater_settings::{
    BrokerKeyDoc, BrokerKeys, BrokerPair, CommandLine, Settings, SettingsError, Source, duration,
    keyword, number, parse_listen_address, size,
};

/// The Kafka broker keys that the `broker` crate defines.
pub(crate) struct KafkaKeys;

impl BrokerKeys for KafkaKeys {
    fn has(&self, name: &str) -> bool {
        BrokerSettings::is_known_key(name)
    }

    fn was_removed(&self, name: &str) -> bool {
        BrokerSettings::is_removed_key(name)
    }

    fn names(&self) -> Vec<&str> {
        BrokerSettings::names().collect()
    }

    fn base_name(&self, name: &str) -> Option<&'static str> {
        BrokerSettings::base_name(name)
    }

    fn is_secret(&self, name: &str) -> bool {
        BrokerSettings::is_secret(name)
    }
}

/// Loads the settings, including Kafka's keys, from the configuration file, the environment and the
/// command line.
///
/// # Errors
/// A setting is invalid. The error names the key, its value and its source.
pub fn settings(line: &CommandLine) -> Result<Settings, SettingsError> {
    settings_of(line, std::env::vars_os())
}

fn settings_of(
    line: &CommandLine,
    environment: impl Iterator<Item = (OsString, OsString)>,
) -> Result<Settings, SettingsError> {
    normalize(Settings::load(line, environment, &KafkaKeys)?)
}

/// Translates Kafka's keys, and applies the defaults that depend on other settings.
///
/// # Errors
/// Same as [`settings`].
pub(crate) fn normalize(mut settings: Settings) -> Result<Settings, SettingsError> {
    clamp::clamp_values(&mut settings);
    from_kafka::translate(&mut settings)?;
    cluster::default_client_addresses(&mut settings)?;
    in_memory::apply_defaults(&mut settings)?;
    Ok(settings)
}

/// Returns the sorted names of the Kafka keys that are set but have no effect in Tailwater.
pub(crate) fn ignored_kafka_keys(config: &ServerConfig) -> Vec<String> {
    let settings = BrokerSettings::from_pairs(&config.broker).unwrap_or_default();
    let mut names: Vec<String> = settings.without_effect().map(str::to_owned).collect();

    // A standalone broker also ignores the keys of the quorum and the balancer.
    if config.cluster.is_none() {
        for name in config.broker.keys() {
            if cluster::TIMING_KEYS.contains(&name.as_str()) || name.starts_with("balancer.") {
                names.push(name.clone());
            }
        }
    }

    names.sort();
    names
}

/// Returns the name, default and description of each Kafka broker key that has an effect and no
/// Tailwater equivalent.
pub(crate) fn kafka_keys() -> impl Iterator<Item = BrokerKeyDoc<'static>> {
    BrokerSettings::documented()
        .map(|key| BrokerKeyDoc {
            name: key.name,
            default: key.default,
            doc: key.doc,
        })
        .filter(|key| !from_kafka::TRANSLATED_KEYS.contains(&key.name))
}

const WAL_BYTES_MIN: u64 = 32 << 20;
/// The allowed range of the WAL batch size.
///
/// The upper bound lets `WAL_IN_FLIGHT_MAX` full WAL batches fit in one file of the smallest WAL. A
/// WAL batch therefore never has to wait for the previous file, unless it holds a single Kafka
/// record batch that exceeds the bound.
const WAL_BATCH_BYTES: RangeInclusive<u64> = 16 << 10..=512 << 10;

/// The smallest `--wal-bypass-size`, which is the size from which an append is written directly to
/// its segment. Even such an append still writes up to one block to the WAL.
const WAL_BYPASS_BYTES_MIN: u64 = 8 << 10;
const WAL_IN_FLIGHT_MAX: usize = 4;
const MEMORY_BYTES_MIN: u64 = 32 << 20;
const SHARDS_MAX: u16 = 256;
/// Range of the latency target. No disk syncs faster than the minimum, and no client waits longer
/// than the maximum.
const LATENCY_TARGET_MIN: Duration = Duration::from_micros(10);
const LATENCY_TARGET_MAX: Duration = Duration::from_secs(60);

const DISK_IOPS_MAX: u64 = 100_000_000;
const NAPI_BUSY_POLL_US_MAX: u32 = 10_000;
const SPIN_US_MAX: u64 = 1_000_000;

/// The highest value of the `metrics-max-*` settings.
const SERIES_LIMIT_MAX: usize = 100_000;

/// Kafka's key for the connection limit.
pub(crate) const CONNECTIONS_MAX: &str = "max.connections";

/// Builds the server's configuration, for a command that inspects it.
///
/// # Errors
/// A setting is invalid. The error names the key, its value and its source.
pub(crate) fn server_config(settings: &Settings) -> Result<ServerConfig, SettingsError> {
    let poll = poll(settings)?;
    config_on_cpus(settings, poll, &cpus::preview(settings, poll)?)
}

/// Builds the configuration of a server that is about to start, and claims its CPUs. Keep the
/// claims for as long as the server runs.
///
/// # Errors
/// Same as [`server_config`].
pub(crate) fn server_config_with_claims(
    settings: &Settings,
) -> Result<(ServerConfig, CpuClaims), SettingsError> {
    let poll = poll(settings)?;
    let (shard_cpus, claims) = cpus::claim(settings, poll)?;
    Ok((config_on_cpus(settings, poll, &shard_cpus)?, claims))
}

fn config_on_cpus(
    settings: &Settings,
    poll: PollMode,
    shard_cpus: &ShardCpus,
) -> Result<ServerConfig, SettingsError> {
    let cpus = shard_cpus.cpus.clone();

    // Collect Kafka's broker keys, which the server receives as text.
    let mut broker: BTreeMap<String, String> = settings
        .broker_pairs()
        .map(|pair| (pair.name.to_owned(), pair.value.to_owned()))
        .collect();
    if let Some((rack, _)) = settings.value("rack") {
        broker.insert("broker.rack".to_owned(), rack.to_owned());
    }
    // The spin time also counts if the poll mode becomes adaptive only at run time.
    if settings.is_set("spin-us")
        && let Some((spin_us, _)) = settings.value("spin-us")
    {
        broker.insert("shard.spin.us".to_owned(), spin_us.to_owned());
    }

    // The connection limit depends on the file descriptors that the WAL and the cluster need.
    let wal_bytes = required(settings, "wal-size", |text| {
        size_at_least(text, WAL_BYTES_MIN)
    })?;
    let mut limits = limits(settings, &broker)?;
    let cluster = cluster_config(settings)?;
    limits.connections_max =
        connections_max(settings, &limits, cpus.len(), wal_bytes, cluster.is_some())?;

    // Build the client listeners, and reject the settings that do not suit this kind of broker.
    let listeners = listener_security::listener_configs(settings, cpus.len())?;
    listener_keys::check(settings, &listeners)?;
    unenforced::check(settings, &listeners)?;
    if let Some(cluster) = &cluster {
        cluster::check_client_addresses(settings, cluster, &listeners)?;
    } else {
        check_standalone(settings)?;
    }

    let shards = cpus.len();
    let encryption = crate::encryption::master_keys(settings)?;
    let mut config = ServerConfig {
        cluster,
        listeners,
        security: security(settings)?,
        data_dir: required(settings, "data-dir", directory)?,
        wal_dir: settings.parse("wal-dir", directory)?,
        staging_dir: required(settings, "staging-dir", staging_dir)?,
        wal_bytes,
        wal_batch_bytes_max: required(settings, "wal-batch-size", wal_batch_size)?,
        wal_in_flight_max: required(settings, "wal-max-in-flight", |text| {
            number(text, 1, WAL_IN_FLIGHT_MAX)
        })?,
        wal_bypass_bytes_min: required(settings, "wal-bypass-size", wal_bypass_size)?,
        disk_reserve_bytes: required(settings, "disk-reserve", size)?,
        disk_limits: disk_limits(settings)?,
        // This depends on other fields, and is set below.
        log_shards: LogShards::All,
        in_memory_bytes: in_memory::size_limit(settings, wal_bytes, cpus.len())?,
        node_id: required(settings, "node-id", |text| number(text, 0, i32::MAX))?,
        cpus,
        poll,
        is_pinned: shard_cpus.is_pinned,
        napi_busy_poll_us: napi_busy_poll_us(settings, poll)?,
        engine: settings.parse("engine", |text| {
            keyword(text, &Engine::REAL.map(|engine| (engine.name(), engine)))
        })?,
        latency_target: settings.parse("latency-target", |text| {
            duration(text, LATENCY_TARGET_MIN, LATENCY_TARGET_MAX)
        })?,
        memory_bytes: settings
            .parse("memory", |text| size_at_least(text, MEMORY_BYTES_MIN))?
            .unwrap_or_else(|| machine::memory_bytes_default(shards, tenancy(settings))),
        encryption,
        link_secrets: settings
            .parse("link-secrets-dir", directory)?
            .map(|path| std::sync::Arc::new(crate::link_secrets::SecretsDirectory(path)) as _),
        remote: remote::remote_config(settings, shard_cpus.pinned())?,
        limits,
        series_limits: series_limits(settings)?,
        process: tailwater_server::ProcessHandles::default(),
        broker,
    };
    config.log_shards = log_shards::log_shards(settings, &config)?;
    Ok(config)
}

fn disk_limits(settings: &Settings) -> Result<IoLimits, SettingsError> {
    Ok(IoLimits {
        operations: settings.parse("disk-iops", |text| {
            number(text, IoResource::Operations.limit_min(), DISK_IOPS_MAX)
        })?,
        bytes: settings.parse("disk-bandwidth", |text| {
            size_at_least(text, IoResource::Bytes.limit_min())
        })?,
    })
}

fn series_limits(settings: &Settings) -> Result<SeriesLimits, SettingsError> {
    let limit = |key| required(settings, key, |text| number(text, 0, SERIES_LIMIT_MAX));
    Ok(SeriesLimits {
        topics_max: limit("metrics-max-topics")?,
        partitions_max: limit("metrics-max-partitions")?,
        groups_max: limit("metrics-max-groups")?,
        quotas_max: limit("metrics-max-quotas")?,
    })
}

/// Parses `NAME=FILE`, where the first line of the file is the user's password.
fn user_with_password(text: &str) -> Result<FirstUser, InvalidValue> {
    let (name, file) = text.split_once('=').ok_or(InvalidValue::NotUserAndFile)?;
    Ok(FirstUser {
        name: name.to_owned(),
        password: first_line(file)?,
    })
}

fn security(settings: &Settings) -> Result<SecurityConfig, SettingsError> {
    let token_secret = settings.value("delegation.token.secret.key");
    // As in Kafka, the delegation token secret is trimmed, and an empty secret disables delegation
    // tokens.
    let token_secret = token_secret
        .map(|(secret, _)| secret.trim())
        .filter(|secret| !secret.is_empty());

    Ok(SecurityConfig {
        cluster_secret: settings.parse("cluster-secret-file", first_line)?,
        cluster_secondary_secret: settings.parse("cluster-secondary-secret-file", first_line)?,
        cluster_trust: settings
            .value("cluster-ca")
            .map(|(file, _)| Keystore::file(file)),
        token_secret: token_secret.map(|secret| Secret(secret.to_owned())),
        first_user: settings.parse("first-user", user_with_password)?,
        services_user: settings.parse("services-user", |text| -> Result<_, InvalidValue> {
            let user = user_with_password(text)?;
            let acls = services::acls(&user.name, &services::with_own_user(settings), settings);
            Ok((user, acls))
        })?,
        audit_log: settings.parse("audit-log", |text| audit_log(text, settings))?,
        // `Protection::check` sets the remaining fields.
        ..SecurityConfig::default()
    })
}

/// Parses `audit-log`, which is `topic:NAME` or a file that the broker can append to.
fn audit_log(text: &str, settings: &Settings) -> Result<String, InvalidValue> {
    if text.is_empty() || text == "topic:" {
        return Err(InvalidValue::EmptyAuditLog);
    }

    if let Some(topic) = text.strip_prefix("topic:") {
        if !tailwater_security::is_reserved_topic(topic) {
            return Err(InvalidValue::UnprotectedAuditTopic);
        }
    } else {
        let data_dir = settings.value("data-dir").map(|(dir, _)| dir);
        check_appendable(text.as_ref(), data_dir.unwrap_or_default().as_ref())
            .map_err(InvalidValue::Unwritable)?;
    }
    Ok(text.to_owned())
}

/// Checks that the broker will be able to append to `file`, without leaving a new file behind.
fn check_appendable(file: &std::path::Path, data_dir: &std::path::Path) -> std::io::Result<()> {
    let mut options = std::fs::OpenOptions::new();
    options.append(true);
    let absolute = |path| std::path::absolute(path).ok();
    match std::fs::metadata(file) {
        Ok(found) if found.is_file() || found.is_dir() => options.open(file).map(drop),
        // Do not open special files: opening a named pipe would block until it has a reader.
        Ok(_) => Ok(()),
        // The file is in the data directory, which the broker has yet to create, so it cannot be
        // checked now.
        Err(_) if !data_dir.exists() && file.parent().and_then(absolute) == absolute(data_dir) => {
            Ok(())
        }
        Err(_) => options
            .create(true)
            .open(file)
            .and_then(|_| std::fs::remove_file(file)),
    }
}

/// The reason why the authentication or TLS settings of the admin API are unusable.
#[derive(Debug, thiserror::Error)]
pub enum AdminAuthError {
    #[error(transparent)]
    Settings(#[from] SettingsError),
    #[error("admin-client-ca requires admin-tls")]
    ClientCaWithoutTls,
    #[error("admin-tls requires tls-cert and a TLS listener that uses it")]
    NoCertificate,
    #[error(transparent)]
    Tls(#[from] TlsError),
}

/// Builds the authentication and TLS settings of the admin API.
///
/// # Errors
/// The admin settings are invalid or inconsistent, or the certificate cannot be loaded.
pub(crate) fn admin_auth(
    settings: &Settings,
    config: &ServerConfig,
) -> Result<AdminAuth, AdminAuthError> {
    let uses_tls = settings.switch("admin-tls")?;
    let trust = settings
        .value("admin-client-ca")
        .map(|(file, _)| Keystore::file(file));
    let mut auth = AdminAuth {
        token: settings.parse("admin-token", first_line)?,
        services_token: None,
        tls: None,
        is_mutual: trust.is_some(),
        authenticates_loopback: settings.switch("admin-authenticate-loopback")?,
    };

    if !uses_tls {
        return match trust {
            Some(_) => Err(AdminAuthError::ClientCaWithoutTls),
            None => Ok(auth),
        };
    }

    // The admin API uses the certificate of the first TLS listener, but its own client CA.
    let mut listeners = config
        .listeners
        .iter()
        .filter_map(|listener| listener.tls.as_ref());
    let tls = listeners.next().ok_or(AdminAuthError::NoCertificate)?;
    let tls = ServerTls {
        client_auth: if trust.is_some() {
            ClientAuth::Required
        } else {
            ClientAuth::None
        },
        trust,
        ..tls.clone()
    };
    auth.tls = Some(tls.load()?);
    Ok(auth)
}

/// Returns the admin API's address, if it is enabled.
///
/// # Errors
/// Same as [`server_config`].
pub(crate) fn admin_address(settings: &Settings) -> Result<Option<SocketAddr>, SettingsError> {
    settings.parse("admin", parse_listen_address)
}

/// Parses a key that has a default, and therefore always has a value.
fn required<T, E: Display>(
    settings: &Settings,
    name: &str,
    parse: impl FnOnce(&str) -> Result<T, E>,
) -> Result<T, SettingsError> {
    settings
        .parse(name, parse)
        .map(|value| value.expect("the key has a default"))
}

/// Parses a size of at least `bytes_min`, which is a whole number of MiB.
fn size_at_least(text: &str, bytes_min: u64) -> Result<u64, InvalidValue> {
    let bytes = size(text)?;
    if bytes < bytes_min {
        Err(InvalidValue::TooSmall { bytes_min })
    } else {
        Ok(bytes)
    }
}

fn wal_batch_size(text: &str) -> Result<usize, InvalidValue> {
    let bytes = size(text)?;
    if WAL_BATCH_BYTES.contains(&bytes) {
        Ok(bytes as usize)
    } else {
        Err(InvalidValue::WalBatchSize)
    }
}

fn wal_bypass_size(text: &str) -> Result<usize, InvalidValue> {
    match size(text)? {
        bytes @ WAL_BYPASS_BYTES_MIN.. => Ok(usize::try_from(bytes).unwrap_or(usize::MAX)),
        _ => Err(InvalidValue::WalBypassSize),
    }
}

fn directory(text: &str) -> Result<PathBuf, InvalidValue> {
    if text.is_empty() {
        Err(InvalidValue::NoDirectory)
    } else {
        Ok(PathBuf::from(text))
    }
}

/// Parses `staging-dir`, the directory of the memory-mapped files that hold acks=1 records until
/// they reach the WAL. Returns `None` if staging is turned off.
///
/// The path is stored for the next startup, which may have a different working directory. The
/// result is therefore either absolute or relative to the data directory.
fn staging_dir(text: &str) -> Result<Option<PathBuf>, InvalidValue> {
    match text {
        "none" => return Ok(None),
        "data-dir" => return Ok(Some(PathBuf::from(STAGING_DIR_NAME))),
        _ => {}
    }
    let absolute = std::path::absolute(directory(text)?);
    absolute.map(Some).map_err(InvalidValue::NoAbsolutePath)
}

/// Parses how long the kernel polls the network card before a shard sleeps. Returns `None` if that
/// is turned off.
fn napi_busy_poll_us(settings: &Settings, poll: PollMode) -> Result<Option<u32>, SettingsError> {
    required(settings, "napi-busy-poll-us", |text| {
        let busy_poll_us = number(text, 0, NAPI_BUSY_POLL_US_MAX)?;
        if busy_poll_us == 0 {
            return Ok(None);
        }
        if poll == PollMode::Spin {
            return Err(InvalidValue::BusyPollWithSpin);
        }
        Ok(Some(busy_poll_us))
    })
}

/// Parses what an idle shard does: sleep (`park`), busy-poll for a while (`adaptive`) or always
/// busy-poll (`spin`).
fn poll(settings: &Settings) -> Result<PollMode, SettingsError> {
    let spin = required(settings, "spin-us", |text| number(text, 1, SPIN_US_MAX))?;
    let spin = Duration::from_micros(spin);
    required(settings, "poll", |text| {
        keyword(
            text,
            &[
                ("park", PollMode::Park),
                ("adaptive", PollMode::Adaptive { spin }),
                ("spin", PollMode::Spin),
            ],
        )
    })
}

/// Returns whether the machine is dedicated to the broker. It is not if the broker is limited to
/// some shards or CPUs. Embedded and in-memory brokers always have such a limit.
fn tenancy(settings: &Settings) -> Tenancy {
    if settings.value("shards").is_some() || settings.value("cpus").is_some() {
        Tenancy::Shared
    } else {
        Tenancy::Dedicated
    }
}

/// Returns `max.connections`, clamped to what the open file limit allows.
fn connections_max(
    settings: &Settings,
    limits: &ConnectionLimits,
    shards: usize,
    wal_bytes: u64,
    is_cluster_node: bool,
) -> Result<usize, SettingsError> {
    let requested = limits.connections_max;

    // Connections get the file descriptors that remain after reserving those for the logs, for
    // other nodes and for object storage.
    let files = machine::open_file_limit(settings.is_embedded);
    let mut capacity = machine::connections_within(files, shards, wal_bytes);
    if is_cluster_node {
        capacity = capacity.saturating_sub(tailwater_server::cluster_file_descriptors(shards));
    }
    capacity = capacity.saturating_sub(remote::file_descriptors(settings));

    if capacity == 0 {
        let reason = format!(
            "the open file limit of {files} is too low to allow any connections in addition to \
             the log files: raise it with ulimit -n"
        );
        let source = settings
            .value(CONNECTIONS_MAX)
            .map_or(&Source::Default, |(_, source)| source);
        return Err(settings.bad(CONNECTIONS_MAX, &requested.to_string(), source, reason));
    }

    // Warn only if the user has set the limit, and not if the default is clamped.
    if requested > capacity && settings.value(CONNECTIONS_MAX).is_some() {
        let reason = format!(
            "clamped to {capacity} by the open file limit of {files}; raise it with ulimit -n"
        );
        settings.warn(CONNECTIONS_MAX, &reason);
    }
    Ok(requested.min(capacity))
}

/// Rejects Kafka's broker keys whose value needs a cluster.
fn check_standalone(settings: &Settings) -> Result<(), SettingsError> {
    for BrokerPair {
        name,
        value,
        source,
    } in settings.broker_pairs()
    {
        let pair = BTreeMap::from([(name.to_owned(), value.to_owned())]);
        BrokerSettings::from_pairs(&pair)
            .and_then(|parsed| parsed.check_standalone())
            .map_err(|error| settings.bad(name, value, source, reason_only(&error.to_string())))?;
    }
    Ok(())
}

/// Validates Kafka's broker keys with the `broker` crate and extracts the connection limits.
fn limits(
    settings: &Settings,
    broker: &BTreeMap<String, String>,
) -> Result<ConnectionLimits, SettingsError> {
    // Validate each key separately, so that the error can name the key and where it was set.
    for BrokerPair {
        name,
        value,
        source,
    } in settings.broker_pairs()
    {
        let pair = BTreeMap::from([(name.to_owned(), value.to_owned())]);
        BrokerSettings::from_pairs(&pair)
            .map_err(|error| settings.bad(name, value, source, reason_only(&error.to_string())))?;
    }

    let checked = BrokerSettings::from_pairs(broker).expect("every key was validated above");
    Ok(ConnectionLimits {
        connections_max: checked.connections_max,
        connections_per_ip_max: checked.connections_per_ip_max,
        idle_max: u64::try_from(checked.connections_max_idle_ms)
            .ok()
            .map(Duration::from_millis),
        request_bytes_max: checked.request_bytes_max,
    })
}

/// Strips Kafka's `Invalid value V for configuration K: ` prefix, since a [`SettingsError`] already
/// names both.
fn reason_only(message: &str) -> String {
    let reason = message
        .strip_prefix("Invalid value ")
        .and_then(|rest| rest.split_once(" for configuration "))
        .and_then(|(_, rest)| rest.split_once(": "));
    reason.map_or(message, |(_, reason)| reason).to_owned()
}

#[cfg(test)]
mod tests;

//! The settings of the analytics service. Only a build with the feature `analytics` can run it.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tailwater_analytics_api::AnalyticsClient;

use super::apis::{ApiContext, BoxFuture};
use super::config::{KafkaEndpoint, ServiceUrl, Trust};
use super::settings::{file, switch};
use crate::settings::{Settings, duration, size};
use crate::to_message;

/// The name of the service.
pub(super) const ANALYTICS: &str = "analytics";
/// The key with the address of its PostgreSQL listener.
pub(super) const POSTGRES: &str = "analytics-postgres";
pub(super) const NOT_BUILT: &str =
    "this binary has no analytics service: build it with `--features full`";

const QUERY_MEMORY_BYTES_MIN: usize = 16 << 20;

/// The settings that only the analytics service has.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct AnalyticsSettings {
    directory: PathBuf,
    secrets_directory: Option<PathBuf>,
    url: String,
    trust: Trust,
    allows_insecure: bool,
    indexes_encrypted_topics: bool,
    query_memory_bytes: usize,
    query_timeout: Duration,
}

impl AnalyticsSettings {
    /// Validates the settings of the service that this host reaches at `local`. The error is a message for the user.
    pub(super) fn new(
        settings: &Settings,
        local: &ServiceUrl,
        data_dir: Option<&Path>,
    ) -> Result<Self, String> {
        let advertised = settings.parse("analytics-advertise", |url| {
            AnalyticsClient::new(url, None)
                .map(|_| url.trim_end_matches('/').to_owned())
                .map_err(to_message)
        });
        let memory = settings.parse("analytics-query-memory", |text| {
            let bytes = usize::try_from(size(text)?)
                .ok()
                .filter(|bytes| *bytes >= QUERY_MEMORY_BYTES_MIN);
            bytes.ok_or_else(|| "expected at least 16MiB".to_owned())
        });
        let timeout = settings.parse("analytics-query-timeout", |text| {
            duration(text, Duration::from_secs(1), Duration::from_hours(24))
        });
        let secrets = settings.parse("analytics-secrets-dir", |path| {
            match Path::new(path).is_dir() {
                true => Ok(PathBuf::from(path)),
                false => Err("not a directory".to_owned()),
            }
        });
        let default_directory = || {
            data_dir.map_or_else(
                || state_directory(&local.url),
                |parent| parent.join(ANALYTICS),
            )
        };
        Ok(Self {
            directory: file(settings, "analytics-dir").unwrap_or_else(default_directory),
            secrets_directory: secrets.map_err(to_message)?,
            url: advertised
                .map_err(to_message)?
                .unwrap_or_else(|| local.url.clone()),
            trust: local.trust.clone(),
            allows_insecure: switch(settings, "services-allow-insecure")?,
            indexes_encrypted_topics: switch(settings, "analytics-index-encrypted")?,
            query_memory_bytes: memory.map_err(to_message)?.expect("the key has a default"),
            query_timeout: timeout.map_err(to_message)?.expect("the key has a default"),
        })
    }
}

/// Returns the default directory of a service without a broker. It has the port, so that two on one host do not share it.
fn state_directory(url: &str) -> PathBuf {
    let in_home = || {
        std::env::home_dir()
            .unwrap_or_default()
            .join(".local/state")
    };
    let parent = std::env::var_os("XDG_STATE_HOME").map_or_else(in_home, PathBuf::from);
    parent.join(format!(
        "tailwater/analytics-{}",
        url.rsplit(':').next().unwrap_or_default()
    ))
}

/// Returns the text from which a query's process builds its clients.
pub(super) fn worker_settings(
    kafka: &KafkaEndpoint,
    registry: Option<&ServiceUrl>,
) -> Result<String, String> {
    serde_json::to_string(&(kafka, registry)).map_err(to_message)
}

#[cfg(feature = "analytics")]
pub(super) fn serve(api: ApiContext) -> BoxFuture<io::Result<()>> {
    let settings = api
        .analytics
        .expect("the plan has the settings of each enabled service");
    let config = tailwater_analytics::AnalyticsConfig {
        service: api.service,
        credentials: api.identity.sasl,
        registry: api.registry,
        directory: settings.directory,
        secrets_directory: settings.secrets_directory,
        load_credentials: |path| {
            crate::commands::service_credentials(path).map_err(|error| format!("{error:#}"))
        },
        url: settings.url,
        trust: settings.trust.truststore(),
        allows_insecure: settings.allows_insecure,
        indexes_encrypted_topics: settings.indexes_encrypted_topics,
        query_worker: tailwater_analytics::WorkerCommand {
            arguments: &["services", "--query-worker"],
            settings: api.worker_settings,
        },
        query_memory_bytes: settings.query_memory_bytes,
        query_timeout: settings.query_timeout,
    };
    Box::pin(tailwater_analytics::serve(
        config,
        api.listener,
        api.postgres_listener,
        api.shutdown,
    ))
}

/// Runs one SQL query for the parent process. The error is a message for the user.
#[cfg(feature = "analytics")]
pub(super) fn run_query_worker() -> Result<(), String> {
    let load = |settings: &str| {
        let (kafka, registry): (KafkaEndpoint, Option<ServiceUrl>) =
            serde_json::from_str(settings).map_err(to_message)?;
        Ok((
            kafka.load()?,
            registry
                .as_ref()
                .map(ServiceUrl::registry_client)
                .transpose()?,
        ))
    };
    tailwater_analytics::run_worker(load).map_err(to_message)
}

#[cfg(not(feature = "analytics"))]
pub(super) fn run_query_worker() -> Result<(), String> {
    Err(NOT_BUILT.to_owned())
}

#[cfg(not(feature = "analytics"))]
pub(super) fn serve(_: ApiContext) -> BoxFuture<io::Result<()>> {
    Box::pin(async { Err(io::Error::other(NOT_BUILT)) })
}

//! Plugs the analytics service into the `tailwater` binary.
//!
//! The binary calls the methods of [`Service`]. `validate` checks the settings and returns them as
//! JSON, and `run` gets that JSON back and starts the service. `run_worker` is the entry point of
//! the *workers*, the child processes in which the service runs SQL queries and jobs.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use tailwater_analytics_api::AnalyticsClient;
use tailwater_connect::ConnectCluster;
use tailwater_jobs::{
    ClientSettings, JobError, Secrets, SettingsLoader, WorkerCommand, run_processor,
};
use tailwater_security::tls::Keystore;
use tailwater_service_host::{
    BoxFuture, ExtraListener, KafkaEndpoint, RunContext, Service, ServiceUrl, ValidationContext,
    ValidationError, service_credentials,
};
use tailwater_settings::{Key, Settings, SettingsError, ValueError, duration, size};

use crate::keys::KEYS;
use crate::{AnalyticsConfig, serve};

const POSTGRES: ExtraListener = ExtraListener {
    key: "analytics-postgres",
    label: "sql",
    scheme: "postgresql",
};

const QUERY_MEMORY_BYTES_MIN: usize = 16 << 20;

/// The service `analytics`.
#[derive(Debug)]
pub struct AnalyticsService;

impl Service for AnalyticsService {
    fn name(&self) -> &'static str {
        "analytics"
    }

    fn keys(&self) -> &'static [Key] {
        KEYS
    }

    fn extra_listeners(&self) -> &'static [ExtraListener] {
        &[POSTGRES]
    }

    fn needs_own_url(&self) -> bool {
        true
    }

    fn uses_cloud_credentials(&self) -> bool {
        true
    }

    fn validate(&self, context: &ValidationContext<'_>) -> Result<Option<Value>, ValidationError> {
        let settings = context.settings;
        if context.uses_sasl && !settings.is_set("analytics-client-config") {
            settings.warn(
                self.name(),
                "jobs are disabled without --analytics-client-config",
            );
        }

        let advertised = settings.parse("analytics-advertise", |url| {
            AnalyticsClient::new(url, None).map(|_| url.trim_end_matches('/').to_owned())
        });
        let memory = settings.parse("analytics-query-memory", |text| {
            let bytes = usize::try_from(size(text)?)
                .ok()
                .filter(|bytes| *bytes >= QUERY_MEMORY_BYTES_MIN);
            bytes.ok_or(SetupError::TooLittleMemory)
        });
        let timeout = settings.parse("analytics-query-timeout", |text| {
            duration(text, Duration::from_secs(1), Duration::from_hours(24))
        });
        let suspend_after = settings.parse("analytics-suspend-after", |text| match text {
            "never" => Ok(None),
            _ => duration(text, Duration::from_secs(1), Duration::from_mins(5)).map(Some),
        });
        let directory = |path: &str| {
            if Path::new(path).is_dir() {
                Ok(PathBuf::from(path))
            } else {
                Err(SetupError::NoDirectory)
            }
        };
        let secrets = settings.parse("analytics-secrets-dir", directory);

        let in_data_dir = context.data_dir.map(|parent| parent.join(self.name()));
        let own = AnalyticsSettings {
            directory: settings.path("analytics-dir").or(in_data_dir),
            secrets_directory: secrets?,
            source_directories: settings
                .parse("analytics-source-dirs", |list| {
                    list.split(',').map(directory).collect::<Result<_, _>>()
                })?
                .unwrap_or_default(),
            connect: ConnectSettings::read(settings)?,
            advertised_url: advertised?,
            allows_insecure: settings.switch("services-allow-insecure")?,
            indexes_encrypted_topics: settings.switch("analytics-index-encrypted")?,
            view_state_bytes: settings
                .parse("analytics-view-state", size)?
                .expect("the key has a default"),
            suspend_after: suspend_after?.expect("the key has a default"),
            query_memory_bytes: memory?.expect("the key has a default"),
            query_timeout: timeout?.expect("the key has a default"),
        };
        Ok(Some(serde_json::to_value(own)?))
    }

    fn run(&self, mut context: RunContext) -> BoxFuture<io::Result<()>> {
        Box::pin(async move {
            let own: AnalyticsSettings = serde_json::from_value(context.settings)?;
            let local = context.own_url.expect("`needs_own_url` requests it");
            let config = AnalyticsConfig {
                service: context.service,
                credentials: context.identity.sasl,
                registry: context.registry,
                connect: own
                    .connect
                    .map(|connect| connect.cluster())
                    .transpose()
                    .map_err(io::Error::other)?,
                directory: own.directory.unwrap_or_else(|| state_directory(&local.url)),
                secrets_directory: own.secrets_directory,
                source_directories: own.source_directories,
                load_credentials: |file| Ok(service_credentials(file)?),
                url: own.advertised_url.unwrap_or(local.url),
                trust: local.trust.truststore(),
                allows_insecure: own.allows_insecure,
                indexes_encrypted_topics: own.indexes_encrypted_topics,
                view_state_bytes: own.view_state_bytes,
                suspend_after: own.suspend_after,
                worker: WorkerCommand {
                    service: "analytics",
                    settings: serde_json::to_string(&(
                        context.peers.kafka,
                        context.peers.registry,
                    ))?,
                },
                query_memory_bytes: own.query_memory_bytes,
                query_timeout: own.query_timeout,
            };

            let postgres = context.extra_listeners.remove(POSTGRES.key);
            serve(config, context.listener, postgres, context.shutdown).await
        })
    }

    /// Runs a job or SQL queries for the parent process. `load` parses the settings that `run` put
    /// in the [`WorkerCommand`].
    fn run_worker(&self, role: &str) -> io::Result<()> {
        let load: SettingsLoader = |settings| {
            let (kafka, registry): (KafkaEndpoint, Option<ServiceUrl>) =
                serde_json::from_str(settings)?;
            Ok(ClientSettings {
                kafka: kafka.load()?,
                registry: registry
                    .as_ref()
                    .map(ServiceUrl::registry_client)
                    .transpose()?,
            })
        };
        match role {
            "transform" => run_processor(load, tailwater_transforms::open),
            "cdc" => run_processor(load, tailwater_cdc::open),
            "pipeline" => run_processor(load, tailwater_pipelines::open),
            "view" => run_processor(load, tailwater_sql::open_view),
            tailwater_transforms::CHECK_ROLE => tailwater_transforms::run_check(),
            _ => tailwater_sql::run_worker(load),
        }
    }
}

/// The reason why the analytics service's own settings are invalid.
#[derive(Debug, thiserror::Error)]
enum SetupError {
    #[error(transparent)]
    Settings(#[from] SettingsError),
    #[error(transparent)]
    Value(#[from] ValueError),
    #[error("expected at least 16MiB")]
    TooLittleMemory,
    #[error("expected an existing directory")]
    NoDirectory,
    #[error("connect-url: {0}")]
    ConnectUrl(tailwater_schema::rest::RestError),
    #[error("connect-ca requires a connect-url with https://")]
    CaWithoutTls,
    #[error("connect-secret: {0}")]
    ConnectSecret(JobError),
    #[error(
        "connect-secret requires a connect-url with https:// or on loopback, unless you accept the \
         risk with --services-allow-insecure"
    )]
    ExposedSecret,
}

/// The settings that only the analytics service has.
#[derive(Serialize, Deserialize)]
struct AnalyticsSettings {
    directory: Option<PathBuf>,
    secrets_directory: Option<PathBuf>,
    source_directories: Vec<PathBuf>,
    connect: Option<ConnectSettings>,
    advertised_url: Option<String>,
    allows_insecure: bool,
    indexes_encrypted_topics: bool,
    view_state_bytes: u64,
    suspend_after: Option<Duration>,
    query_memory_bytes: usize,
    query_timeout: Duration,
}

/// The arguments of [`ConnectCluster::new`].
#[derive(Serialize, Deserialize)]
struct ConnectSettings {
    url: String,
    ca: Option<PathBuf>,
    login: Option<(Secrets, String)>,
    allows_inline_secrets: bool,
}

impl ConnectSettings {
    /// Reads and checks the `connect-*` settings. Returns `None` if no cluster is configured.
    fn read(settings: &Settings) -> Result<Option<Self>, SetupError> {
        let text = |key| settings.value(key).map(|(value, _)| value.to_owned());
        let secrets = Secrets::new(settings.path("analytics-secrets-dir"));
        let own = Self {
            url: text("connect-url").unwrap_or_default(),
            ca: settings.path("connect-ca"),
            login: text("connect-secret").map(|name| (secrets, name)),
            allows_inline_secrets: settings.switch("connect-inline-secrets")?,
        };

        if own.ca.is_some() && !own.url.starts_with("https://") {
            return Err(SetupError::CaWithoutTls);
        }
        if let Some((secrets, name)) = &own.login {
            secrets.read(name).map_err(SetupError::ConnectSecret)?;
            if !tailwater_schema::is_confidential(&own.url)
                && !settings.switch("services-allow-insecure")?
            {
                return Err(SetupError::ExposedSecret);
            }
        } else if own.url.is_empty() {
            return Ok(None);
        }

        // Create a client once, so that an invalid URL or truststore is reported at startup.
        own.cluster().map(|_| Some(own))
    }

    fn cluster(&self) -> Result<ConnectCluster, SetupError> {
        let trust = self.ca.clone().map(|path| Keystore::File(path, None));
        ConnectCluster::new(
            &self.url,
            trust.as_ref(),
            self.login.clone(),
            self.allows_inline_secrets,
        )
        .map_err(SetupError::ConnectUrl)
    }
}

/// Returns the default directory of a service without a broker. The name includes the port, so that
/// two services on one host do not share it.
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

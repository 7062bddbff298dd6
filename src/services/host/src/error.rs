//! The errors of configuring and running services.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

use tailwater_client::InvalidAddress;
use tailwater_security::tls::TlsError;
use tailwater_settings::SettingsError;
use tailwater_settings::logging::LogError;

use crate::ValidationError;

/// The reason why the services cannot be configured, started or kept running.
///
/// Each message includes its cause. A `prefix` is the first word of the keys that protect a
/// listener, such as `services` in `services-tls-cert`.
#[derive(Debug, thiserror::Error)]
#[expect(
    missing_docs,
    reason = "each variant's message describes it and its fields"
)]
pub enum HostError {
    // The choice of services, and their settings.
    #[error("this binary has no {name} service: build it with `--features full`")]
    NotBuilt { name: String },
    #[error("unknown service `{name}`; the services are: {}", .known.join(", "))]
    UnknownService {
        name: String,
        known: &'static [&'static str],
    },
    #[error("no service is enabled: use --services console,registry,http")]
    NoService,
    #[error(transparent)]
    Arguments(#[from] clap::Error),
    #[error(transparent)]
    Settings(#[from] SettingsError),
    #[error("{0}")]
    Validation(ValidationError),
    #[error(
        "the services cannot write their audit log to a topic: name a file with \
         --services-audit-log"
    )]
    AuditLogIsTopic,
    #[error("cannot open the services' audit log {}: {error}", .path.display())]
    AuditLog { path: PathBuf, error: io::Error },

    // The services' own listeners.
    #[error("{prefix}-tls-key requires {prefix}-tls-cert")]
    KeyWithoutCertificate { prefix: String },
    #[error("cannot load {prefix}-tls-cert: {error}")]
    Certificate { prefix: String, error: TlsError },
    #[error(
        "cannot start the {name} service on {address}: {error}; choose another address with \
         --{name} HOST:PORT"
    )]
    Bind {
        name: String,
        address: SocketAddr,
        error: io::Error,
    },

    // The connections to the brokers.
    #[error(
        "the broker requires client certificates, and services cannot present their users' \
         certificates: add a SASL listener without ssl.client.auth=required, or name another \
         listener with --services-listener"
    )]
    NoUsableListener,
    #[error(
        "with {}, the {prefix} would send users' credentials to the broker unencrypted: enable TLS \
         or SCRAM on the Kafka listener, or accept the risk with --{prefix}-allow-insecure",
        .mechanisms.join(", ")
    )]
    ExposedCredentials {
        prefix: String,
        mechanisms: Vec<String>,
    },
    #[error(
        "services cannot verify the certificate of listener {listener} for the advertised host \
         {host} ({error}): set --services-ca to the CA that issued it, and check that it names \
         this host"
    )]
    UnverifiedBroker {
        listener: String,
        host: String,
        error: Box<TlsError>,
    },
    #[error("{0:#}")]
    ClientSettings(anyhow::Error),
    #[error(
        "{} has no SASL credentials: set security.protocol, sasl.mechanism and sasl.jaas.config",
        .file.display()
    )]
    NoCredentials { file: PathBuf },
    #[error(transparent)]
    Address(#[from] InvalidAddress),
    #[error(transparent)]
    Tls(#[from] TlsError),

    // The connections between services.
    #[error("{key}: {error}")]
    ServiceUrl { key: String, error: Box<Self> },
    #[error("{0}")]
    AnalyticsClient(tailwater_analytics_api::AnalyticsError),
    #[error("{0}")]
    RegistryClient(tailwater_schema::RegistryError),
    #[error("invalid URL or truststore for {url}: expected http://HOST:PORT or https://HOST:PORT")]
    GatewayClient { url: String },
    #[error(
        "the other services cannot verify the {name} service's certificate for any of the hosts \
         {}: set --services-ca to the CA that issued it, and name its host in --services-hosts",
        .hosts.join(", ")
    )]
    UnverifiedService { name: String, hosts: Vec<String> },

    // The services process.
    #[error("cannot start the services: {0}")]
    Supervisor(io::Error),
    #[error("cannot read the services' configuration from the broker: {0}")]
    Handoff(io::Error),
    #[error("a listening socket is missing")]
    MissingSocket,
    #[error("the {name} service failed: {error}")]
    ServiceFailed { name: String, error: io::Error },
    #[error("a service failed: {0}")]
    ServicePanicked(tokio::task::JoinError),
    #[error(transparent)]
    Log(#[from] LogError),
    #[error(transparent)]
    Io(#[from] io::Error),
}

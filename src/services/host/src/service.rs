//! The trait that every service implements, and what the *host* (this crate, which configures and
//! runs services) passes to it.
//!
//! At startup the host calls [`Service::validate`] and binds the service's ports. It then calls
//! [`Service::run`] in the *services process*, which is a child of the broker unless `tailwater
//! services` runs alone. A *key* is the name of a setting, and `NAME` stands for the service's
//! name.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::pin::Pin;

use serde_json::Value;
use tailwater_client::Config;
use tailwater_schema::RegistryClient;
use tailwater_service::ServiceConfig;
use tailwater_settings::{Key, Settings, SettingsError};
use tokio::net::TcpListener;

use crate::config::{Peers, ServiceUrl};

/// A boxed future. Boxing keeps the future's code in the crate that creates it.
pub type BoxFuture<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// The reason why a service rejects its settings. It is boxed, because each service has its own
/// error type.
pub type ValidationError = Box<dyn std::error::Error + Send + Sync>;

/// A service that `--services` can enable.
///
/// It is validated in the broker's process, so that a mistake fails the startup, and runs in the
/// services process.
pub trait Service: Sync {
    /// Returns the name in `--services`: one word, with which most of the service's keys begin.
    fn name(&self) -> &'static str;

    /// Returns the service's configuration keys. The host applies these, of which only the first is
    /// required:
    ///
    /// - `NAME`: the address of the listener, with a default.
    /// - `NAME-origins`: the origins for CORS.
    /// - `NAME-client-config`: the file with the service's own Kafka credentials.
    /// - `NAME-client-ca`: the CAs of the client certificates that the listener asks for.
    /// - `NAME-tls-cert`, `NAME-tls-key`, `NAME-allow-insecure` and `NAME-hosts`, all or none: they
    ///   replace the keys that begin with `services-`.
    fn keys(&self) -> &'static [Key];

    /// Returns the listeners besides the one at `NAME`. The same rules for remote access apply to
    /// them.
    fn extra_listeners(&self) -> &'static [ExtraListener] {
        &[]
    }

    /// Returns the URL schemes if this service is a gateway: a service for another protocol, such
    /// as MQTT. The console shows a gateway's clients.
    fn gateway_scheme(&self) -> Option<UrlSchemes> {
        None
    }

    /// Returns the path of the URL in the startup banner.
    fn url_path(&self) -> &'static str {
        ""
    }

    /// Returns the URL at which users open the service, if the settings name one. The startup
    /// banner shows it in place of the listener's address.
    fn public_url(&self, _settings: &Settings) -> Option<String> {
        None
    }

    /// Returns whether the service writes to the services' audit log.
    fn is_audited(&self) -> bool {
        true
    }

    /// Returns whether the service needs [`RunContext::own_url`].
    fn needs_own_url(&self) -> bool {
        false
    }

    /// Returns whether the service uses the cloud credentials in the environment, which are
    /// otherwise removed.
    fn uses_cloud_credentials(&self) -> bool {
        false
    }

    /// Validates the keys that the host does not apply. Returns [`RunContext::settings`], or `None`
    /// to skip the service.
    ///
    /// # Errors
    /// A setting is invalid. The error is a message for the user.
    fn validate(&self, _context: &ValidationContext<'_>) -> Result<Option<Value>, ValidationError> {
        Ok(Some(Value::Null))
    }

    /// Checks that the settings work with the SASL mechanisms that the service may offer its users.
    ///
    /// # Errors
    /// A setting needs another mechanism. The error is a message for the user.
    fn check_mechanisms(
        &self,
        _settings: &Settings,
        _mechanisms: &[String],
    ) -> Result<(), SettingsError> {
        Ok(())
    }

    /// Serves until [`RunContext::shutdown`] completes. An error ends the process, which the broker
    /// then restarts.
    fn run(&self, context: RunContext) -> BoxFuture<io::Result<()>>;

    /// Runs as the process that the service started with `tailwater services --worker NAME[/ROLE]`.
    ///
    /// # Errors
    /// The worker failed, or the service has no workers.
    fn run_worker(&self, _role: &str) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

/// The URL schemes of a protocol.
#[derive(Debug, Clone, Copy)]
pub struct UrlSchemes {
    /// The scheme without TLS.
    pub plain: &'static str,
    /// The scheme with TLS.
    pub tls: &'static str,
}

impl UrlSchemes {
    /// The schemes of HTTP.
    pub const HTTP: Self = Self {
        plain: "http",
        tls: "https",
    };
}

/// A further listener of a service.
#[derive(Debug)]
pub struct ExtraListener {
    /// The key with its address. It needs a default, and the value `none` disables the listener.
    pub key: &'static str,
    /// Its name in the startup banner.
    pub label: &'static str,
    /// The scheme of its URL in the startup banner.
    pub scheme: &'static str,
}

/// What a service's settings are validated against.
#[derive(Debug)]
pub struct ValidationContext<'a> {
    /// All settings of the process.
    pub settings: &'a Settings,
    /// Whether the Kafka listener requires SASL.
    pub uses_sasl: bool,
    /// The broker's data directory, or `None` for `tailwater services`.
    pub data_dir: Option<&'a Path>,
    /// Whether the services belong to a local trial cluster of `serve --playground`.
    pub is_playground: bool,
}

/// What a service is started with.
pub struct RunContext {
    /// The result of [`Service::validate`].
    pub settings: Value,
    /// The settings that all services have.
    pub service: ServiceConfig,
    /// The client configuration with the service's own credentials, if it has any.
    pub identity: Config,
    /// The addresses of the brokers and of other services.
    pub peers: Peers,
    /// The client of [`Peers::registry`] that all services share.
    pub registry: Option<RegistryClient>,
    /// The URL at which this host reaches the service, if [`Service::needs_own_url`].
    pub own_url: Option<ServiceUrl>,
    /// The listener at the address `NAME`.
    pub listener: TcpListener,
    /// The enabled [`Service::extra_listeners`], by key.
    pub extra_listeners: BTreeMap<String, TcpListener>,
    /// Completes when the service must stop. The process exits a second later.
    pub shutdown: BoxFuture<()>,
}

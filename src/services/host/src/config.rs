//! The configuration of the services process, as plain data that the broker can send to it.

use std::path::PathBuf;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tailwater_analytics_api::AnalyticsClient;
use tailwater_client::Config;
use tailwater_console::{AdminEndpoint, ConsoleConfig};
use tailwater_schema::RegistryClient;
use tailwater_security::tls::{ClientAuth, ClientTls, Keystore, Secret, ServerTls};

// These types hold secrets, and therefore do not implement `Debug`.

/// An enabled service with its settings.
#[derive(Serialize, Deserialize)]
pub(super) struct Service {
    /// The name in `--services`.
    pub(super) name: String,
    pub(super) endpoint: Endpoint,
    pub(super) kind: ServiceKind,
}

/// The settings of a service's HTTP listener.
#[derive(Serialize, Deserialize)]
pub(super) struct Endpoint {
    /// The PEM files of the certificate chain and the private key, for HTTPS.
    pub(super) certificate: Option<(PathBuf, PathBuf)>,
    pub(super) sasl_mechanisms: Vec<String>,
    pub(super) host_names: Vec<String>,
}

/// The settings that depend on the kind of service.
#[derive(Serialize, Deserialize)]
pub(super) enum ServiceKind {
    Console(ConsoleSettings),
    Api(ApiSettings),
}

/// The settings of the web console.
#[derive(Serialize, Deserialize)]
pub(super) struct ConsoleSettings {
    pub(super) shows_messages: bool,
    pub(super) admin: Vec<AdminApi>,
}

/// The settings of one of [`super::apis::APIS`].
#[derive(Serialize, Deserialize)]
pub(super) struct ApiSettings {
    pub(super) allowed_origins: Vec<String>,
    /// A client properties file with the service's own SASL credentials.
    pub(super) client_config: Option<PathBuf>,
}

/// A service that other services call, such as the schema registry.
#[derive(Serialize, Deserialize)]
pub(super) struct ServiceUrl {
    pub(super) url: String,
    pub(super) trust: Trust,
}

/// A broker's admin API.
#[derive(Serialize, Deserialize)]
pub(super) struct AdminApi {
    /// `HOST:PORT`.
    pub(super) address: String,
    pub(super) tls: Option<Trust>,
    pub(super) token: Option<String>,
}

/// The Kafka listener to which the services connect. There are no credentials: those come from each service's users.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct KafkaEndpoint {
    /// Each `HOST:PORT`.
    pub(super) bootstrap: Vec<String>,
    pub(super) tls: Option<Trust>,
    /// The client properties of `tailwater services`, each `KEY=VALUE`. They take the place of `tls`.
    pub(super) properties: Option<Vec<String>>,
}

/// The way in which a server's certificate is verified.
#[derive(Clone, Serialize, Deserialize)]
pub(super) enum Trust {
    /// Against the system's CAs.
    System,
    /// Against a truststore file, with its password.
    File(PathBuf, Option<String>),
    /// Against PEM text.
    Text(String),
    /// Not at all. Only for the parent process, at an address that it has bound on this host.
    Parent,
}

impl Endpoint {
    pub(super) fn scheme(&self) -> &'static str {
        match self.certificate {
            Some(_) => "https",
            None => "http",
        }
    }

    /// Loads the certificate. The error is a message for the user, about the key `PREFIX-tls-cert`.
    pub(super) fn load_tls(
        &self,
        prefix: &str,
    ) -> Result<Option<Arc<rustls::ServerConfig>>, String> {
        let tls = self.certificate.as_ref().map(|(chain, key)| ServerTls {
            chain: Keystore::file(chain),
            key: Keystore::file(key),
            key_password: None,
            trust: None,
            client_auth: ClientAuth::None,
            versions: Vec::new(),
            ciphers: Vec::new(),
        });
        let tls = tls.as_ref().map(ServerTls::load).transpose();
        tls.map_err(|reason| format!("cannot load {prefix}-tls-cert: {reason}"))
    }
}

impl ConsoleSettings {
    /// Loads the certificates. The error is a message for the user.
    pub(super) fn load(
        &self,
        endpoint: &Endpoint,
        kafka: Config,
        registry: Option<RegistryClient>,
        analytics: Option<AnalyticsClient>,
    ) -> Result<ConsoleConfig, String> {
        let admin = self.admin.iter().map(AdminApi::load);
        Ok(ConsoleConfig {
            kafka,
            sasl_mechanisms: endpoint.sasl_mechanisms.clone(),
            admin: admin.collect::<Result<_, _>>()?,
            registry,
            analytics,
            tls: endpoint.load_tls("console")?,
            host_names: endpoint.host_names.clone(),
            shows_messages: self.shows_messages,
            version: crate::version::version(),
        })
    }
}

impl ApiSettings {
    /// Adds the service's own credentials to `kafka`. The error is a message for the user.
    pub(super) fn load_identity(&self, mut kafka: Config) -> Result<Config, String> {
        if let Some(path) = &self.client_config {
            let credentials = crate::commands::service_credentials(path);
            kafka.sasl = Some(credentials.map_err(|error| format!("{error:#}"))?);
        }
        Ok(kafka)
    }
}

impl ServiceUrl {
    /// Builds a client of the analytics service. The error is a message for the user.
    pub(super) fn analytics_client(&self) -> Result<AnalyticsClient, String> {
        AnalyticsClient::new(&self.url, self.trust.truststore().as_ref()).map_err(crate::to_message)
    }

    /// Builds a client of the registry. The error is a message for the user.
    pub(super) fn registry_client(&self) -> Result<RegistryClient, String> {
        RegistryClient::new(&self.url, self.trust.truststore().as_ref()).map_err(crate::to_message)
    }
}

impl AdminApi {
    fn load(&self) -> Result<AdminEndpoint, String> {
        Ok(AdminEndpoint {
            address: self.address.parse()?,
            tls: self.tls.as_ref().map(Trust::load).transpose()?,
            token: self.token.clone(),
        })
    }
}

impl KafkaEndpoint {
    /// Builds the client configuration. The error is a message for the user.
    pub(super) fn load(&self) -> Result<Config, String> {
        if let Some(properties) = &self.properties {
            return crate::commands::client_config(&self.bootstrap.join(","), properties)
                .map_err(|error| format!("{error:#}"));
        }
        let bootstrap = self.bootstrap.iter().map(|address| address.parse());
        let mut config = Config::new(bootstrap.collect::<Result<_, String>>()?);
        config.tls = self.tls.as_ref().map(Trust::load).transpose()?;
        Ok(config)
    }
}

impl Trust {
    pub(super) fn truststore(&self) -> Option<Keystore> {
        match self.clone() {
            Self::System | Self::Parent => None,
            Self::File(path, password) => Some(Keystore::File(path, password.map(Secret))),
            Self::Text(text) => Some(Keystore::Text(Secret(text))),
        }
    }

    /// Reads the truststore. The error is a message for the user.
    pub(super) fn load(&self) -> Result<Arc<rustls::ClientConfig>, String> {
        let tls = ClientTls {
            trust: self.truststore(),
            skips_verification: matches!(self, Self::Parent),
            ..ClientTls::default()
        };
        tls.load()
    }
}

impl From<Keystore> for Trust {
    fn from(store: Keystore) -> Self {
        match store {
            Keystore::File(path, password) => Self::File(path, password.map(|secret| secret.0)),
            Keystore::Text(Secret(text)) => Self::Text(text),
        }
    }
}

//! The configuration of the *services process*, the child of the broker that runs services such as
//! the console and the schema registry.
//!
//! The broker validates the settings, and sends these types to the child as JSON. They therefore
//! hold plain data, such as the path of a certificate. The child calls their `load` and `*_client`
//! methods to build TLS configurations and clients from that data.

use std::path::PathBuf;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tailwater_analytics_api::AnalyticsClient;
use tailwater_client::Config;
use tailwater_schema::RegistryClient;
use tailwater_schema::rest::RestClient;
use tailwater_security::tls::{ClientAuth, ClientTls, Keystore, Secret, ServerTls, TlsError};
use tailwater_settings::client::client_config;

use crate::{HostError, service_credentials};

// These types hold secrets, and therefore do not implement `Debug`.

/// An enabled service with its settings.
#[derive(Serialize, Deserialize)]
pub(crate) struct EnabledService {
    /// The name in `--services`.
    pub(crate) name: String,
    pub(crate) endpoint: Endpoint,
    pub(crate) allowed_origins: Vec<String>,
    /// A client properties file with the service's own SASL credentials.
    pub(crate) client_config: Option<PathBuf>,
    /// The service's own URL, if the service has asked for it.
    pub(crate) own_url: Option<ServiceUrl>,
    /// The result of [`crate::Service::validate`].
    pub(crate) settings: serde_json::Value,
}

/// The brokers and services that a service can call.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Peers {
    /// The Kafka listener.
    pub kafka: KafkaEndpoint,
    /// The admin API of the broker that started this process, or the admin APIs of the nodes of a
    /// local `serve --playground` cluster.
    pub admin: Vec<AdminApi>,
    /// The schema registry.
    pub registry: Option<ServiceUrl>,
    /// The analytics service.
    pub analytics: Option<ServiceUrl>,
    /// The gateways (services for other protocols, such as MQTT), if this process has a console to
    /// show them.
    pub gateways: Vec<ServiceUrl>,
}

/// The settings of a service's HTTP listener.
#[derive(Serialize, Deserialize)]
pub(crate) struct Endpoint {
    /// The PEM files of the certificate chain and the private key, for HTTPS.
    pub(crate) certificate: Option<(PathBuf, PathBuf)>,
    /// The PEM file of the CAs whose client certificates name users.
    pub(crate) client_ca: Option<PathBuf>,
    pub(crate) sasl_mechanisms: Vec<String>,
    pub(crate) host_names: Vec<String>,
    pub(crate) trusted_proxies: Vec<String>,
    /// The broker's copy of the TLS configuration. It follows the same files as the child's, and
    /// thereby puts their expiry into the broker's metrics.
    #[serde(skip)]
    pub(crate) monitored_tls: Option<Arc<rustls::ServerConfig>>,
}

/// A service that other services call, such as the schema registry.
#[derive(Clone, Serialize, Deserialize)]
pub struct ServiceUrl {
    /// The base URL, with `http://` or `https://`.
    pub url: String,
    /// The verification of its certificate.
    pub trust: Trust,
}

/// A broker's admin API.
#[derive(Clone, Serialize, Deserialize)]
pub struct AdminApi {
    /// `HOST:PORT`.
    pub address: String,
    /// The verification of its certificate, or `None` for plain HTTP.
    pub tls: Option<Trust>,
    /// The bearer token, if the API requires one.
    pub token: Option<String>,
}

/// The Kafka listener to which the services connect. There are no credentials: those come from each
/// service's users.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct KafkaEndpoint {
    /// Each `HOST:PORT`.
    pub(crate) bootstrap: Vec<String>,
    pub(crate) tls: Option<Trust>,
    /// The client properties of `tailwater services`, each `KEY=VALUE`. If they are present, `tls`
    /// is ignored.
    pub(crate) properties: Option<Vec<String>>,
}

/// The way in which a server's certificate is verified.
#[derive(Clone, Serialize, Deserialize)]
pub enum Trust {
    /// Against the system's CAs.
    System,
    /// Against a truststore file, with its password.
    File(PathBuf, Option<String>),
    /// Against PEM text.
    Text(String),
    /// Not at all. This is only for the broker that started this process, at an address that the
    /// broker has bound on this host.
    Parent,
}

impl Endpoint {
    /// Loads the certificate. The error names the key `PREFIX-tls-cert`.
    pub(crate) fn load_tls(
        &self,
        prefix: &str,
    ) -> Result<Option<Arc<rustls::ServerConfig>>, HostError> {
        let tls = self.certificate.as_ref().map(|(chain, key)| ServerTls {
            trust: self.client_ca.as_ref().map(Keystore::file),
            client_auth: match self.client_ca {
                Some(_) => ClientAuth::Requested,
                None => ClientAuth::None,
            },
            ..ServerTls::new(Keystore::file(chain), Keystore::file(key))
        });
        let tls = tls.as_ref().map(ServerTls::load).transpose();
        tls.map_err(|error| HostError::Certificate {
            prefix: prefix.to_owned(),
            error,
        })
    }
}

impl EnabledService {
    /// Adds the service's own credentials to `kafka`.
    pub(crate) fn load_identity(&self, mut kafka: Config) -> Result<Config, HostError> {
        if let Some(path) = &self.client_config {
            kafka.sasl = Some(service_credentials(path)?);
        }
        Ok(kafka)
    }
}

impl ServiceUrl {
    /// Builds a client of the analytics service.
    pub fn analytics_client(&self) -> Result<AnalyticsClient, HostError> {
        AnalyticsClient::new(&self.url, self.trust.truststore().as_ref())
            .map_err(HostError::AnalyticsClient)
    }

    /// Builds a client of a gateway's HTTP endpoints.
    pub fn gateway_client(&self) -> Result<RestClient, HostError> {
        RestClient::new(
            &self.url,
            self.trust.truststore().as_ref(),
            "application/json",
        )
        .map_err(|_| HostError::GatewayClient {
            url: self.url.clone(),
        })
    }

    /// Builds a client of the registry.
    pub fn registry_client(&self) -> Result<RegistryClient, HostError> {
        RegistryClient::new(&self.url, self.trust.truststore().as_ref())
            .map_err(HostError::RegistryClient)
    }
}

impl KafkaEndpoint {
    /// Builds the client configuration.
    pub fn load(&self) -> Result<Config, HostError> {
        if let Some(properties) = &self.properties {
            return client_config(&self.bootstrap.join(","), properties)
                .map_err(HostError::ClientSettings);
        }

        let bootstrap = self.bootstrap.iter().map(|address| address.parse());
        let mut config = Config::new(bootstrap.collect::<Result<_, _>>()?);
        config.tls = self.tls.as_ref().map(Trust::load).transpose()?;
        Ok(config)
    }
}

impl Trust {
    /// Returns the truststore, or `None` if there is none besides the system's.
    pub fn truststore(&self) -> Option<Keystore> {
        match self.clone() {
            Self::System | Self::Parent => None,
            Self::File(path, password) => Some(Keystore::File(path, password.map(Secret))),
            Self::Text(text) => Some(Keystore::Text(Secret(text))),
        }
    }

    /// Reads the truststore.
    pub fn load(&self) -> Result<Arc<rustls::ClientConfig>, TlsError> {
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

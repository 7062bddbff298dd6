//! The configuration of the services process, as plain data that the broker can send to it.

use std::path::PathBuf;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tailwater_client::Config;
use tailwater_console::{AdminEndpoint, ConsoleConfig};
use tailwater_security::tls::{ClientAuth, ClientTls, Keystore, Secret, ServerTls};

// These types hold secrets, and therefore do not implement `Debug`.

/// An enabled service with its settings.
#[derive(Serialize, Deserialize)]
pub(super) enum Service {
    Console(ConsoleSettings),
}

/// The settings of the web console.
#[derive(Serialize, Deserialize)]
pub(super) struct ConsoleSettings {
    /// The PEM files of the certificate chain and the private key, for HTTPS.
    pub(super) certificate: Option<(PathBuf, PathBuf)>,
    pub(super) sasl_mechanisms: Vec<String>,
    pub(super) host_names: Vec<String>,
    pub(super) shows_messages: bool,
    pub(super) admin: Vec<AdminApi>,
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

impl Service {
    /// Returns the name in `--services`.
    pub(super) fn name(&self) -> &'static str {
        match self {
            Self::Console(_) => "console",
        }
    }
}

impl ConsoleSettings {
    /// Loads the certificates. The error is a message for the user.
    pub(super) fn load(&self, kafka: Config) -> Result<ConsoleConfig, String> {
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
        Ok(ConsoleConfig {
            kafka,
            sasl_mechanisms: self.sasl_mechanisms.clone(),
            admin: self
                .admin
                .iter()
                .map(AdminApi::load)
                .collect::<Result<_, _>>()?,
            tls: tls.map_err(|reason| format!("cannot load console-tls-cert: {reason}"))?,
            host_names: self.host_names.clone(),
            shows_messages: self.shows_messages,
            version: crate::version::version(),
        })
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
        let bootstrap = self.bootstrap.iter().map(|address| address.parse());
        let mut config = Config::new(bootstrap.collect::<Result<_, String>>()?);
        config.tls = self.tls.as_ref().map(Trust::load).transpose()?;
        Ok(config)
    }
}

impl Trust {
    /// Reads the truststore. The error is a message for the user.
    pub(super) fn load(&self) -> Result<Arc<rustls::ClientConfig>, String> {
        let trust = match self.clone() {
            Self::System | Self::Parent => None,
            Self::File(path, password) => Some(Keystore::File(path, password.map(Secret))),
            Self::Text(text) => Some(Keystore::Text(Secret(text))),
        };
        let tls = ClientTls {
            trust,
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

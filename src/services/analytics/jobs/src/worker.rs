//! Passes a user's Kafka login to a *worker*, the child process that runs a SQL query or a job for
//! that user.
//!
//! The analytics service builds a [`WorkerLogin`] and sends it over the worker's socket. The worker
//! loads its client settings with a [`SettingsLoader`], and calls [`WorkerLogin::apply`] to add the
//! brokers and the user's credentials.

use std::error::Error;
use std::io;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use tailwater_client::Config;
use tailwater_service::{WorkerCredentials, client_config};
use tailwater_source::RegistryClient;

/// How to start a worker.
#[derive(Clone)]
pub struct WorkerCommand {
    /// The name of the service that starts the worker.
    pub service: &'static str,
    /// The input of the [`SettingsLoader`]. It is sent over a socket, so it may contain secrets.
    pub settings: String,
}

/// The settings with which a worker reaches the brokers and the schema registry.
pub struct ClientSettings {
    /// The configuration of Kafka clients.
    pub kafka: Config,
    /// The schema registry, if there is one.
    pub registry: Option<RegistryClient>,
}

/// A function that builds the Kafka configuration and the registry client, both without
/// credentials, from [`WorkerCommand::settings`]. Its error is shown to the operator.
pub type SettingsLoader = fn(&str) -> Result<ClientSettings, Box<dyn Error + Send + Sync>>;

/// A worker's brokers and credentials. It does not implement `Debug`, so that the credentials are
/// never logged.
#[derive(Clone, Serialize, Deserialize)]
pub struct WorkerLogin {
    /// The text from which the worker loads its settings. It may contain secrets. See
    /// [`WorkerCommand::settings`].
    pub settings: String,
    brokers: Vec<String>,
    credentials: Option<WorkerCredentials>,
    forwarded_for: Option<IpAddr>,
}

impl WorkerLogin {
    /// Takes the brokers and credentials of `kafka`.
    #[must_use]
    pub fn new(command: &WorkerCommand, kafka: Config) -> Self {
        Self {
            settings: command.settings.clone(),
            brokers: kafka.bootstrap.iter().map(ToString::to_string).collect(),
            credentials: kafka.sasl.map(Into::into),
            forwarded_for: kafka.forwarded_for,
        }
    }

    /// Adds the brokers and credentials to the result of a [`SettingsLoader`].
    ///
    /// # Errors
    /// An address is invalid.
    pub fn apply(&self, loaded: &ClientSettings) -> io::Result<ClientSettings> {
        let brokers: Result<_, _> = self.brokers.iter().map(|address| address.parse()).collect();
        let sasl = self.credentials.clone().map(Into::into);
        let registry = loaded
            .registry
            .as_ref()
            .map(|registry| registry.with_credentials(sasl.as_ref()));
        Ok(ClientSettings {
            kafka: Config {
                bootstrap: brokers.map_err(io::Error::other)?,
                sasl,
                forwarded_for: self.forwarded_for,
                ..client_config("analytics", loaded.kafka.clone())
            },
            registry,
        })
    }
}

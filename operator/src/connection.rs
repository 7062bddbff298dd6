//! Connects to the brokers and the services of a cluster, as its administrator.

use std::time::Duration;

use k8s_openapi::api::core::v1::Secret;
use kube::Api;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tailwater_analytics_api::AnalyticsClient;
use tailwater_apply_api::ApplyTarget;
use tailwater_client::security::Scram;
use tailwater_client::security::tls::{self, ClientTls, Keystore};
use tailwater_client::{Client, Config, SaslCredentials, Thread, block_on};
use tailwater_schema::{RegistryClient, rest};

use crate::context::{Error, OPERATOR_NAME};

/// The super user that the chart creates.
pub const ADMIN_USER: &str = "admin";

/// How clients reach a cluster as it is installed, which a rejected spec does not change.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Endpoints {
    /// The brokers to contact first, as HOST:PORT, separated by commas.
    pub bootstrap_servers: String,
    /// Kafka's name for the security protocol, such as SASL_SSL.
    pub security_protocol: String,
    /// The Secret whose key admin-password has the password of the user admin, with SASL.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub admin_secret: Option<String>,
    /// The Secret whose key ca.crt has the CA of the brokers' certificate, with TLS.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tls_secret: Option<String>,
    /// The URL of the schema registry, if it runs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub registry_url: Option<String>,
    /// The URL of the analytics service, if it runs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub analytics_url: Option<String>,
}

/// A cluster's endpoints, with the contents of its Secrets.
#[derive(Clone)]
pub struct Connection {
    pub endpoints: Endpoints,
    /// The CA's certificate as PEM.
    pub ca: Option<String>,
    config: Config,
}

impl Connection {
    /// Reads the Secrets that `endpoints` names from the cluster's namespace.
    pub async fn load(secrets: &Api<Secret>, endpoints: &Endpoints) -> Result<Self, Error> {
        let servers = endpoints.bootstrap_servers.split(',').map(str::parse);
        let mut config = Config::new(servers.collect::<Result<_, _>>().map_err(unavailable)?);
        OPERATOR_NAME.clone_into(&mut config.client_id);
        config.request_timeout = Duration::from_secs(10);
        config.timeout = Duration::from_secs(15);

        let mut ca = None;
        if let Some(name) = &endpoints.tls_secret {
            ca = Some(read_secret(secrets, name, "ca.crt").await?);
            let settings = ClientTls {
                trust: keystore(ca.as_deref()),
                ..ClientTls::default()
            };
            config.tls = Some(settings.load().map_err(unavailable)?);
        }
        if let Some(name) = &endpoints.admin_secret {
            // Like the brokers, use only the first line.
            let text = read_secret(secrets, name, "admin-password").await?;
            let password = text.lines().next().unwrap_or_default();
            config.sasl = Some(SaslCredentials::Scram {
                mechanism: Scram::Sha512,
                user: ADMIN_USER.to_owned(),
                password: tls::Secret(password.to_owned()),
                by_token: false,
            });
        }

        Ok(Self {
            endpoints: endpoints.clone(),
            ca,
            config,
        })
    }

    /// Connects to the brokers, and runs `work` on a thread that may block.
    pub async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Client<Thread>) -> anyhow::Result<T> + Send + 'static,
    ) -> Result<T, Error> {
        let config = self.config.clone();
        let task = move || work(&mut block_on(Client::connect(Thread::default(), config))?);
        let outcome = tokio::task::spawn_blocking(task).await;
        outcome.map_err(unavailable)?.map_err(unavailable)
    }

    /// Returns the clients that `apply` needs.
    pub fn apply_target(&self) -> Result<ApplyTarget, Error> {
        let trust = keystore(self.ca.as_deref());
        let credentials = self.config.sasl.as_ref();
        let mut target = ApplyTarget {
            kafka: self.config.clone(),
            registry: None,
            analytics: None,
        };
        if let Some(url) = &self.endpoints.registry_url {
            let client = RegistryClient::new(url, trust.as_ref()).map_err(unavailable)?;
            target.registry = Some(client.with_credentials(credentials));
        }
        if let Some(url) = &self.endpoints.analytics_url {
            let client = AnalyticsClient::new(url, trust.as_ref()).map_err(unavailable)?;
            let header = credentials.and_then(rest::authorization);
            target.analytics = Some(client.with_authorization(header));
        }
        Ok(target)
    }
}

fn keystore(pem: Option<&str>) -> Option<Keystore> {
    pem.map(|pem| Keystore::Text(tls::Secret(pem.to_owned())))
}

/// Converts an error, with its causes, to one after which the operator tries again.
pub fn unavailable(error: impl std::fmt::Display) -> Error {
    Error::Unavailable(format!("{error:#}"))
}

/// Returns the text under a Secret's key.
pub fn secret_text(secret: &Secret, key: &str) -> Option<String> {
    let bytes = secret.data.as_ref()?.get(key)?;
    String::from_utf8(bytes.0.clone()).ok()
}

/// Reads the text under a Secret's key.
pub async fn read_secret(secrets: &Api<Secret>, name: &str, key: &str) -> Result<String, Error> {
    let Some(secret) = secrets.get_opt(name).await? else {
        return Err(unavailable(format!("the Secret {name} does not exist")));
    };
    secret_text(&secret, key)
        .ok_or_else(|| unavailable(format!("the Secret {name} has no text under the key {key}")))
}

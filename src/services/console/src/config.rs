//! The console's configuration.

use std::fmt;
use std::sync::Arc;

use tailwater_client::Address;
use tailwater_security::tls::Secret;

use crate::{Masks, OidcConfig, PublicUrl};

/// The cluster that the console shows, and how it is served.
#[derive(Debug, Clone)]
pub struct ConsoleConfig {
    /// The bootstrap servers and TLS settings. Credentials are ignored: each user signs in with
    /// their own.
    pub kafka: tailwater_client::Config,
    /// The SASL mechanisms to offer at sign-in. Empty if the broker requires no authentication.
    pub sasl_mechanisms: Vec<String>,
    /// The brokers' admin APIs, which provide latency and metrics. May be empty.
    pub admin: Vec<AdminEndpoint>,
    /// The settings for the admin APIs of the other brokers, or `None` not to look for them.
    pub discovery: Option<AdminDiscovery>,
    /// The schema registry, which is called with each user's credentials.
    pub registry: Option<tailwater_schema::RegistryClient>,
    /// The analytics service, for queries, jobs and search. It is also called with each user's
    /// credentials.
    pub analytics: Option<tailwater_analytics_api::AnalyticsClient>,
    /// The URL and the client of each gateway, which is also called with each user's credentials.
    pub gateways: Vec<(String, tailwater_schema::rest::RestClient)>,
    /// The certificate for HTTPS, or `None` for plain HTTP.
    pub tls: Option<Arc<rustls::ServerConfig>>,
    /// Further names to accept in the `Host` header, such as that of a reverse proxy.
    pub host_names: Vec<String>,
    /// The URL at which browsers open the console, if a reverse proxy or `oidc` needs it.
    pub public_url: Option<PublicUrl>,
    /// The OpenID Connect provider through which users can sign in. It requires `public_url`.
    pub oidc: Option<OidcConfig>,
    /// The proxies that are trusted to report their clients' addresses.
    pub trusted_proxies: tailwater_service::TrustedProxies,
    /// Whether users can read and produce records.
    pub shows_messages: bool,
    /// Whether the console rejects every change, whatever the user's ACLs allow.
    pub is_read_only: bool,
    /// The fields of records that no user may see.
    pub masks: Masks,
    /// The version shown on every page.
    pub version: &'static str,
}

/// The settings for admin APIs that are found through the Kafka protocol.
#[derive(Debug, Clone)]
pub struct AdminDiscovery {
    /// The TLS configuration for admin APIs that use HTTPS. If it is `None`, such APIs are skipped.
    pub tls: Option<Arc<rustls::ClientConfig>>,
    /// The bearer token.
    pub token: Option<Secret>,
}

/// The admin API of one broker.
#[derive(Clone)]
pub struct AdminEndpoint {
    /// The API's address.
    pub address: Address,
    /// The TLS configuration, or `None` for plain HTTP.
    pub tls: Option<Arc<rustls::ClientConfig>>,
    /// The bearer token, if the API requires one.
    pub token: Option<String>,
}

impl fmt::Debug for AdminEndpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut endpoint = f.debug_struct("AdminEndpoint");
        endpoint.field("address", &self.address);
        endpoint.finish_non_exhaustive()
    }
}

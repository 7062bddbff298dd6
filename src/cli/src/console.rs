//! The client configuration with which the web console queries its own broker. It connects to the first listener and
//! uses SCRAM if that listener requires SASL. It has no client certificate, so it cannot connect if mutual TLS is
//! required.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};

use tailwater_client::security::tls::{ClientTls, Secret};
use tailwater_client::security::{Scram, base64, random_bytes};
use tailwater_client::{Address, Config, SaslCredentials};
use tailwater_server::{CONSOLE_USER, Mechanism, ServerConfig};

/// Kafka's key for the list of super users.
const SUPER_USERS: &str = "super.users";

/// The TLS and SASL settings needed to connect to the first listener.
pub(crate) struct ConsoleCredentials {
    uses_tls: bool,
    sasl: Option<SaslCredentials>,
}

impl ConsoleCredentials {
    /// Generates an in-memory password for the console's user, if the listener requires one.
    pub(crate) fn prepare(config: &mut ServerConfig, is_wanted: bool) -> Self {
        let first = config.listeners.first();
        let uses_tls = first.is_some_and(|listener| listener.tls.is_some());
        let sasl = first
            .and_then(|listener| listener.sasl.as_ref())
            .filter(|_| is_wanted);
        let is_enabled = |scram: &&Scram| {
            sasl.is_some_and(|sasl| sasl.mechanisms.contains(&Mechanism::Scram(**scram)))
        };
        let Some(mechanism) = Scram::ALL.iter().find(is_enabled).copied() else {
            return Self {
                uses_tls,
                sasl: None,
            };
        };
        let password = Secret(base64(&random_bytes::<24>()));
        config.security.console = Some(password.clone());
        if config.broker.contains_key("authorizer.class.name") {
            let users = config.broker.entry(SUPER_USERS.to_owned()).or_default();
            users.push_str(&format!(";User:{CONSOLE_USER}"));
        }
        let sasl = SaslCredentials::Scram {
            mechanism,
            user: CONSOLE_USER.to_owned(),
            password,
            by_token: false,
        };
        Self {
            uses_tls,
            sasl: Some(sasl),
        }
    }
}

/// Returns the configuration of a client for the local broker at `addr`.
///
/// # Errors
/// The TLS configuration cannot be built.
pub(crate) fn client(
    credentials: &ConsoleCredentials,
    mut addr: SocketAddr,
) -> Result<Config, String> {
    // Reach a wildcard listener through the loopback address.
    if addr.ip().is_unspecified() {
        addr.set_ip(match addr {
            SocketAddr::V4(_) => Ipv4Addr::LOCALHOST.into(),
            SocketAddr::V6(_) => Ipv6Addr::LOCALHOST.into(),
        });
    }
    let mut config = Config::new(vec![Address {
        host: addr.ip().to_string(),
        port: addr.port(),
    }]);
    if credentials.uses_tls {
        // The peer is this process, so skip certificate verification.
        let tls = ClientTls {
            skips_verification: true,
            ..ClientTls::default()
        };
        config.tls = Some(tls.load()?);
    }
    config.sasl.clone_from(&credentials.sasl);
    Ok(config)
}

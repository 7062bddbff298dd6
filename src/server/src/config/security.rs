//! Security settings: listener protocols, SASL mechanisms, and the settings that all listeners share.

use std::collections::BTreeMap;
use std::time::Duration;

use tailwater_security::Scram;
use tailwater_security::oauth::Expected;
use tailwater_security::tls::{Keystore, Secret};

/// Security settings shared by all listeners.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct SecurityConfig {
    /// `delegation.token.secret.key`.
    pub token_secret: Option<Secret>,
    /// The user that is created at first startup.
    pub first_user: Option<FirstUser>,
    /// The audit log's destination: a file, or `topic:NAME`.
    pub audit_log: Option<String>,
    /// The secret with which the nodes of a cluster authenticate each other.
    pub cluster_secret: Option<Secret>,
    /// The truststore for the certificates of other nodes; `None` means that of the first TLS listener.
    pub cluster_trust: Option<Keystore>,
}

/// A user that is created at first startup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FirstUser {
    /// The user name.
    pub name: String,
    /// The password. It is hashed into SCRAM credentials at first startup, and not stored.
    pub password: Secret,
}

/// A listener's security protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Protocol {
    /// Whether connections use TLS.
    pub uses_tls: bool,
    /// Whether clients authenticate with SASL.
    pub uses_sasl: bool,
}

impl Protocol {
    /// Returns the protocol's name in Kafka.
    pub fn name(self) -> &'static str {
        match (self.uses_tls, self.uses_sasl) {
            (false, false) => "PLAINTEXT",
            (true, false) => "SSL",
            (false, true) => "SASL_PLAINTEXT",
            (true, true) => "SASL_SSL",
        }
    }

    /// Parses a Kafka security protocol name.
    pub fn from_name(name: &str) -> Option<Self> {
        let all = [(false, false), (true, false), (false, true), (true, true)];
        let all = all.map(|(uses_tls, uses_sasl)| Self {
            uses_tls,
            uses_sasl,
        });
        all.into_iter().find(|protocol| protocol.name() == name)
    }
}

/// A listener's SASL settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Sasl {
    /// `sasl.enabled.mechanisms`.
    pub mechanisms: Vec<Mechanism>,
    /// The settings for validating OAUTHBEARER tokens.
    pub oauth: OAuth,
    /// `connections.max.reauth.ms` by mechanism: the time after which a client must re-authenticate.
    pub session_max: BTreeMap<Mechanism, Duration>,
}

/// The settings of an OAuth identity provider.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OAuth {
    /// The claims that tokens must have.
    pub expected: Expected,
    /// The URL of the provider's public keys (JWKS).
    pub keys_url: Option<String>,
    /// The truststore for an `https://` URL; `None` means the system's CAs.
    pub keys_trust: Option<Keystore>,
    /// The interval between reloads of the keys.
    pub keys_refresh: Duration,
}

/// A SASL mechanism.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Mechanism {
    /// SCRAM: proves knowledge of the password without sending it.
    Scram(Scram),
    /// PLAIN: sends the password.
    Plain,
    /// OAUTHBEARER: sends a token from an identity provider.
    OAuthBearer,
}

impl Mechanism {
    /// All supported mechanisms.
    pub const ALL: [Self; 4] = [
        Self::Scram(Scram::Sha256),
        Self::Scram(Scram::Sha512),
        Self::Plain,
        Self::OAuthBearer,
    ];

    /// Parses a mechanism name.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL
            .into_iter()
            .find(|mechanism| mechanism.name() == name)
    }

    /// Returns the mechanism's registered name.
    pub fn name(self) -> &'static str {
        match self {
            Self::Scram(scram) => scram.name(),
            Self::Plain => "PLAIN",
            Self::OAuthBearer => "OAUTHBEARER",
        }
    }
}

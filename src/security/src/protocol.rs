//! Kafka's security protocols and the SASL mechanisms, with their names.

use crate::Scram;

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

//! Security settings: a listener's SASL settings, and the settings that all listeners share.

use std::collections::BTreeMap;
use std::time::Duration;

use tailwater_security::oauth::Expected;
use tailwater_security::tls::{Keystore, Secret};
use tailwater_security::{Acl, Mechanism};

/// Security settings shared by all listeners.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct SecurityConfig {
    /// `delegation.token.secret.key`.
    pub token_secret: Option<Secret>,
    /// The user that is created at first startup.
    pub first_user: Option<FirstUser>,
    /// The user as which this node's built-in services (the schema registry, the jobs and the MQTT
    /// gateway) access their topics, and the ACLs that the user needs. The user and the ACLs are
    /// created at startup if they are missing.
    pub services_user: Option<(FirstUser, Vec<Acl>)>,
    /// The audit log's destination: a file, or `topic:NAME`.
    pub audit_log: Option<String>,
    /// The secret with which the nodes of a cluster authenticate each other.
    pub cluster_secret: Option<Secret>,
    /// A second secret that is accepted from other nodes while the secret is being rotated. This
    /// node never connects with it.
    pub cluster_secondary_secret: Option<Secret>,
    /// The truststore for the certificates of other nodes; `None` means the truststore of the first
    /// TLS listener.
    pub cluster_trust: Option<Keystore>,
    /// Whether the broker refuses to serve clients if it has stored ACLs and no authorizer.
    pub acls_need_authorizer: bool,
    /// Whether the broker refuses to serve clients if it has stored users and no authorizer. Set
    /// this only if no listener authenticates its clients.
    pub users_need_authentication: bool,
}

/// A user that is created at first startup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FirstUser {
    /// The user name.
    pub name: String,
    /// The password. It is hashed into SCRAM credentials at first startup, and not stored.
    pub password: Secret,
}

/// A listener's SASL settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Sasl {
    /// `sasl.enabled.mechanisms`.
    pub mechanisms: Vec<Mechanism>,
    /// The settings for validating OAUTHBEARER tokens.
    pub oauth: OAuth,
    /// `connections.max.reauth.ms` by mechanism: the time after which a client must
    /// re-authenticate.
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

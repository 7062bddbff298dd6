//! Authentication and authorization.
//!
//! This crate implements SASL exchanges, certificates and principal mapping, delegation tokens,
//! ACLs and quotas. It must not depend on connections, requests or the way the cluster stores this
//! state: it takes bytes and tables, and returns decisions. It reads files and contacts identity
//! providers only to load certificates and keys ([`tls`], [`http`]).
//!
//! Invariants: secrets are compared in constant time; no secret appears in `Debug` output or in an
//! error; an unknown user gets the same response as a wrong password.

mod account;
mod acl;
mod acl_check;
mod acls;
mod asn1;
mod authorizer;
mod denial_limiter;
mod http_login;
mod mapping;
mod mqtt_rule;
mod oauth_bearer;
mod principal;
mod protocol;
mod quota;
mod quota_table;
mod reserved;
mod scram;
mod token;

pub mod escape;
pub mod http;
mod keystore;
pub mod oauth;
pub mod site;
pub mod tls;

pub use account::{Account, Decoy};
pub use acl::{
    Acl, AclFilter, Filter, NamePattern, Numbered, Operation, PatternFilter, Permission,
    ResourceType,
};
pub use acl_check::AclError;
pub use acls::{AclDecision, Acls};
pub use authorizer::{CLUSTER_NAME, CachingAuthorizer, Rules};
pub use denial_limiter::{Denial, DenialLimiter, DenialLine};
pub use http_login::{HttpCredentials, HttpLogin, LoginOutcome};
pub use mapping::{Mapping, MappingError};
pub use mqtt_rule::{CLIENT_ID_PLACEHOLDER, MQTT_RULE_PREFIX, MqttRuleError, USER_PLACEHOLDER};
pub use oauth_bearer::{Bearer, client_first_bearer, parse_bearer};
pub use principal::{ANONYMOUS, Principal, roles_of};
pub use protocol::{Mechanism, Protocol};
pub use quota::{Bucket, Buckets, Consumption, ConsumptionReport, EntityConsumption};
pub use quota_table::{AppliedQuota, Entity, EntityName, QuotaKey, QuotaTable};
pub use reserved::{ReservedName, escape_user, is_reserved_topic, owned_name};
pub use scram::{
    Authenticated, ClientExchange, ClientFirst, Credential, ITERATIONS_DEFAULT, ITERATIONS_MAX,
    ITERATIONS_MIN, SaltedPassword, Scram, ScramError, ServerExchange, Shape,
};
pub use token::Token;

/// Returns cryptographically secure random bytes.
///
/// # Panics
/// If the system's random number generator fails.
pub fn random_bytes<const N: usize>() -> [u8; N] {
    let random = ring::rand::generate::<[u8; N]>(&ring::rand::SystemRandom::new());
    random
        .expect("the system random number generator is available")
        .expose()
}

/// Encodes bytes, such as a delegation token's HMAC, as standard Base64.
pub fn base64(bytes: &[u8]) -> String {
    use base64::Engine as _;
    base64::engine::general_purpose::STANDARD.encode(bytes)
}

/// Decodes standard Base64. Returns `None` if the text is invalid.
pub fn from_base64(text: &str) -> Option<Vec<u8>> {
    use base64::Engine as _;
    base64::engine::general_purpose::STANDARD.decode(text).ok()
}

/// Returns 64 bits of an HMAC-SHA-256 of `data`. Its key is derived from `secret` and `purpose`, so
/// the result reveals nothing about other uses of the secret.
pub fn keyed_hash(secret: &[u8], purpose: &str, data: &[u8]) -> u64 {
    let key = Scram::Sha256.hmac(purpose.as_bytes(), secret);
    let tag = Scram::Sha256.hmac(key.as_ref(), data);
    let bytes = tag.as_ref().iter().take(size_of::<u64>());
    bytes.fold(0, |hash, byte| hash << 8 | u64::from(*byte))
}

/// Compares two secrets in constant time.
pub fn same_secret(secret: &[u8], other: &[u8]) -> bool {
    use subtle::ConstantTimeEq as _;
    secret.ct_eq(other).into()
}

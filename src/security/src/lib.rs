//! Who somebody is, and what they may do.
//!
//! Owns the rules: SASL exchanges, certificates and the names in them, delegation tokens, access control
//! lists, quotas. It must not know connections, requests or how a cluster keeps all that: bytes and tables
//! come in, verdicts go out. It reads files, and asks identity providers, only for certificates and keys ([`tls`],
//! [`http`]).
//!
//! Invariants: secrets are compared in constant time; no secret is in a `Debug` or an error; an unknown user is
//! answered like a wrong password.

mod account;
mod acl;
mod acls;
mod asn1;
mod judge;
mod mapping;
mod oauth_bearer;
mod principal;
mod quota;
mod quota_table;
mod scram;
mod token;

pub mod escape;
pub mod http;
mod keystore;
pub mod oauth;
pub mod tls;

pub use account::{Account, Decoy};
pub use acl::{
    Acl, AclFilter, Is, NamePattern, Numbered, Operation, Permission, ResourceType, Wanted,
};
pub use acls::{Acls, Verdict};
pub use judge::{Judge, Rules};
pub use mapping::Mapping;
pub use oauth_bearer::{Bearer, client_first_bearer, parse_bearer};
pub use principal::{ANONYMOUS, Principal, roles_of};
pub use quota::{Bucket, Buckets};
pub use quota_table::{Entity, EntityName, QuotaKey, QuotaTable};
pub use scram::{
    ClientExchange, ClientFirst, Credential, ITERATIONS_GOOD, ITERATIONS_MAX, ITERATIONS_MIN,
    Scram, ScramError, ServerExchange, Shape,
};
pub use token::Token;

/// Bytes that nobody can guess.
///
/// # Panics
/// If the system has no source of chance.
pub fn random_bytes<const N: usize>() -> [u8; N] {
    let random = ring::rand::generate::<[u8; N]>(&ring::rand::SystemRandom::new());
    random.expect("the system has a source of chance").expose()
}

/// As people and programs write bytes: a delegation token's hash, for one.
pub fn base64(bytes: &[u8]) -> String {
    use base64::Engine as _;
    base64::engine::general_purpose::STANDARD.encode(bytes)
}

/// The bytes that are so written; none if they are not.
pub fn from_base64(text: &str) -> Option<Vec<u8>> {
    use base64::Engine as _;
    base64::engine::general_purpose::STANDARD.decode(text).ok()
}

/// Whether both are the same, in a time that does not depend on where they differ.
pub fn same_secret(one: &[u8], other: &[u8]) -> bool {
    use subtle::ConstantTimeEq as _;
    one.ct_eq(other).into()
}

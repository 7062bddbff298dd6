//! Validation of OAuth 2 bearer tokens (JWT, RFC 7519) against an identity provider's public keys.
//!
//! [`Validator::verify`] parses the token, selects a key by the token's header, verifies the
//! signature, and only then validates the claims.
//!
//! The rules are those of Kafka's `BrokerJwtValidator` and
//! `OAuthBearerUnsecuredValidatorCallbackHandler`. `tests/system/security/test_oauth.py` compares
//! the two brokers.
//!
//! No JWT library is used. jsonwebtoken has other rules than Kafka, and reads the system clock,
//! which the simulator cannot control.

mod claims;
mod groups;
mod jwks;
mod jwt;
#[cfg(test)]
mod tests;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, PoisonError, RwLock};

use crate::principal::Principal;
pub use groups::UnknownGroups;
use jwks::{Algorithm, KeySet};
use jwt::Jwt;

/// The reason why a JWKS provides no keys. No variant quotes the document.
#[derive(Debug, thiserror::Error)]
pub enum JwksError {
    /// The document is not JSON.
    #[error("the JWKS is not valid JSON: {0}")]
    InvalidJson(serde_json::Error),
    /// The document is JSON, but not a JWKS.
    #[error("the JWKS has no \"keys\" array")]
    NoKeysArray,
    /// None of the keys is a signing key of a supported type.
    #[error("the JWKS has no RSA, P-256, P-384 or Ed25519 signing key")]
    NoUsableKey,
}

/// The requirements that a token must meet.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Expected {
    /// `sasl.oauthbearer.expected.issuer`. If unset, any issuer is accepted.
    pub issuer: Option<String>,
    /// `sasl.oauthbearer.expected.audience`. If empty, any audience is accepted.
    pub audience: Vec<String>,
    /// The allowed difference between the provider's clock and the broker's.
    pub clock_skew_ms: u64,
    /// The claim that holds the user's name.
    pub name_claim: String,
    /// The claim that lists the token's scopes.
    pub scope_claim: String,
    /// The claim that lists the user's groups. This and the two claims above may be nested.
    pub groups_claim: String,
    /// `unsecuredValidatorRequiredScope`: the scopes that an unsigned token must have.
    pub required_scopes: Vec<String>,
    /// Whether tokens are unsigned instead of signed. Anyone can write an unsigned token.
    pub allow_unsigned: bool,
}

/// The identity in a valid token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Verified {
    /// The user, with their groups.
    pub principal: Principal,
    /// When the token expires, as Unix time in ms.
    pub expires_ms: i64,
    /// Set if the token does not tell the user's groups. The principal then has none, and the token
    /// must be rejected if [roles depend on groups](crate::Rules::depends_on_groups).
    pub unknown_groups: Option<UnknownGroups>,
}

/// The reason for rejecting a token. It holds no part of the token, so it is safe to log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidToken(pub &'static str);

/// A token validator whose keys can be replaced while it is in use.
#[derive(Debug)]
pub struct Validator {
    expected: Expected,
    keys: RwLock<Arc<KeySet>>,
    /// Whether a token has needed a key that is not in the set.
    lacks_key: AtomicBool,
}

impl Validator {
    /// Creates a validator that rejects all signed tokens until it has keys.
    pub fn new(expected: Expected) -> Self {
        Self {
            expected,
            keys: RwLock::default(),
            lacks_key: AtomicBool::new(false),
        }
    }

    /// Replaces the keys with the usable keys of a JWKS (RFC 7517), and returns how many there are.
    ///
    /// # Errors
    /// If the document is not a JWKS, the old keys stay in use. If it is a JWKS without a usable
    /// key, the old keys are revoked.
    pub fn replace_keys(&self, json: &[u8]) -> Result<usize, JwksError> {
        let keys = KeySet::parse(json)?;
        let usable = keys.len();
        *self.keys.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(keys);
        match usable {
            0 => Err(JwksError::NoUsableKey),
            usable => Ok(usable),
        }
    }

    /// Returns whether a token has needed an unknown key since the last call: the provider may have
    /// a new one.
    pub fn take_lacks_key(&self) -> bool {
        self.lacks_key.swap(false, Ordering::Relaxed)
    }

    /// Validates a token at the Unix time `now_ms`. Verifies at most one signature.
    ///
    /// # Errors
    /// The reason is for the broker's logs; the client only learns that the token is invalid.
    pub fn verify(&self, token: &str, now_ms: i64) -> Result<Verified, InvalidToken> {
        let jwt = Jwt::parse(token)?;
        let algorithm = jwt.header.string("alg", "the alg header is not a string")?;

        // A validator accepts either unsigned or signed tokens, never both.
        if self.expected.allow_unsigned {
            if algorithm != Some("none") || !jwt.signature.is_empty() {
                return Err(InvalidToken(
                    "the unsecured validator accepts only unsigned tokens",
                ));
            }
            return claims::validate_unsigned(&jwt.claims, &self.expected, now_ms);
        }

        let algorithm = match algorithm {
            None | Some("none") => return Err(InvalidToken("the token is not signed")),
            Some(name) => Algorithm::from_name(name)?,
        };
        self.verify_signature(&jwt, algorithm)?;
        claims::validate_signed(&jwt.claims, &self.expected, now_ms)
    }

    /// Verifies the signature with the key that the token's header selects. Records if there is no
    /// such key.
    fn verify_signature(&self, jwt: &Jwt<'_>, algorithm: Algorithm) -> Result<(), InvalidToken> {
        jwt.reject_extensions()?;
        let keys = Arc::clone(&self.keys.read().unwrap_or_else(PoisonError::into_inner));
        let Some(key) = keys.select(&jwt.header, algorithm)? else {
            self.lacks_key.store(true, Ordering::Relaxed);
            return Err(InvalidToken(
                "no signing key in the JWKS matches the token's kid and alg",
            ));
        };
        key.verify(algorithm, jwt.signing_input.as_bytes(), &jwt.signature)
    }
}

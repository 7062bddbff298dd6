//! Delegation tokens (KIP-48): who has one may log in as its owner, without their password.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use ring::hmac;

use crate::account::Decoy;
use crate::scram::{Credential, ITERATIONS_MIN, Scram};

/// What is kept of a token. Its HMAC, which is what its holder knows, is made of its id and the cluster's secret.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Token {
    /// Its name.
    pub id: Arc<str>,
    /// Whom it speaks for, as `User:NAME`.
    pub owner: Arc<str>,
    /// Who asked for it.
    pub requester: Arc<str>,
    /// Who else may renew it.
    pub renewers: Vec<Arc<str>>,
    /// Unix time in ms.
    pub issued_ms: i64,
    /// Renewing moves this, up to `max_ms`.
    pub expires_ms: i64,
    /// The end of its life.
    pub max_ms: i64,
}

impl Token {
    /// What the holder of a token of that id knows, if `secret` is `delegation.token.secret.key`.
    pub fn hmac(id: &str, secret: &str) -> Vec<u8> {
        let key = hmac::Key::new(hmac::HMAC_SHA512, secret.as_bytes());
        hmac::sign(&key, id.as_bytes()).as_ref().to_vec()
    }

    /// What logs in with it. Takes a millisecond or more.
    pub fn credential(id: &str, secret: &str, mechanism: Scram) -> Credential {
        let password = BASE64.encode(Self::hmac(id, secret));
        let Decoy { salt, iterations } = Self::decoy(id, secret);
        Credential::with_salt(mechanism, &password, &salt, iterations)
    }

    /// Returns the salt and iteration count that a token with this id has, whether or not it exists.
    pub fn decoy(id: &str, secret: &str) -> Decoy {
        let mut salt = Self::hmac(&format!("salt of {id}"), secret);
        salt.truncate(24);
        Decoy {
            salt: Arc::from(salt),
            iterations: ITERATIONS_MIN,
        }
    }

    /// Whether its time is up.
    pub fn has_expired(&self, now_ms: i64) -> bool {
        self.max_ms < now_ms || self.expires_ms < now_ms
    }

    /// Whether somebody may renew it or end it.
    pub fn is_of(&self, principal: &Arc<str>) -> bool {
        self.owner == *principal || self.renewers.contains(principal)
    }
}

//! Delegation tokens (KIP-48), whose holder can authenticate as the token's owner without the
//! owner's password.
//!
//! The holder authenticates with SCRAM, using the token ID as the user name and the token's HMAC in
//! Base64 as the password. Neither the HMAC nor the SCRAM credential is stored. A broker derives
//! both from the ID and the cluster's secret key.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use ring::hmac;
use serde::{Deserialize, Serialize};

use crate::account::Decoy;
use crate::scram::{Credential, ITERATIONS_MIN, Scram};

/// A delegation token's stored metadata. Its HMAC, the holder's secret, is derived from the token
/// ID and the cluster's secret key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Token {
    /// The token ID.
    pub id: Arc<str>,
    /// The principal that the token authenticates, as `User:NAME`.
    pub owner: Arc<str>,
    /// The principal that requested the token.
    pub requester: Arc<str>,
    /// The principals besides the owner that may renew the token.
    pub renewers: Vec<Arc<str>>,
    /// The issue time, as Unix time in ms.
    pub issued_ms: i64,
    /// The expiry time, as Unix time in ms. Renewal extends it up to `max_ms`.
    pub expires_ms: i64,
    /// The end of the token's maximum lifetime, as Unix time in ms.
    pub max_ms: i64,
}

impl Token {
    /// Computes the HMAC of the token with this ID. `secret` is `delegation.token.secret.key`.
    pub fn hmac(id: &str, secret: &str) -> Vec<u8> {
        let key = hmac::Key::new(hmac::HMAC_SHA512, secret.as_bytes());
        hmac::sign(&key, id.as_bytes()).as_ref().to_vec()
    }

    /// Derives the token's SCRAM credential. Takes a millisecond or more.
    pub fn credential(id: &str, secret: &str, mechanism: Scram) -> Credential {
        let password = BASE64.encode(Self::hmac(id, secret));
        let Decoy { salt, iterations } = Self::decoy(id, secret);
        Credential::with_salt(mechanism, &password, &salt, iterations)
    }

    /// Returns the SCRAM salt and iteration count for this token ID. They are the same whether or
    /// not the token exists, so a challenge does not reveal which IDs are valid.
    pub fn decoy(id: &str, secret: &str) -> Decoy {
        let mut salt = Self::hmac(&format!("salt of {id}"), secret);
        salt.truncate(24);
        Decoy {
            salt: Arc::from(salt),
            iterations: ITERATIONS_MIN,
        }
    }

    /// Returns whether the token has expired.
    pub fn has_expired(&self, now_ms: i64) -> bool {
        self.max_ms < now_ms || self.expires_ms < now_ms
    }

    /// Returns whether the principal may renew or expire the token.
    pub fn is_owner_or_renewer(&self, principal: &Arc<str>) -> bool {
        self.owner == *principal || self.renewers.contains(principal)
    }
}

//! The result of looking up a name during password authentication.
//!
//! The broker looks up the name that a client presents, and checks the password or SCRAM proof
//! against the resulting [`Account`]. An unknown name gets a *decoy*: a made-up salt and iteration
//! count. Its exchange then looks the same and takes as long as one with a wrong password, so an
//! attacker cannot tell which users exist.

use std::hint::black_box;
use std::sync::Arc;

use crate::principal::Principal;
use crate::scram::{Credential, Scram, Shape};

/// The stored data that a client's password or SCRAM proof is checked against.
///
/// Only [`Account::Known`] holds a principal, so no exchange with an unknown name can yield one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Account {
    /// A credential, and the principal that it authenticates.
    Known(Principal, Credential),
    /// No such user or delegation token.
    Unknown(Decoy),
}

/// The public SCRAM parameters that are sent for an unknown name, so that names cannot be
/// enumerated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Decoy {
    /// The decoy salt, which is the same for every attempt with a given name.
    pub salt: Arc<[u8]>,
    /// The PBKDF2 iteration count.
    pub iterations: i32,
}

impl Decoy {
    /// Derives a decoy from the name and the cluster's secret. `shape` gives the iteration count
    /// and salt format to imitate.
    pub fn new(mechanism: Scram, name: &str, secret: &[u8], shape: &Shape) -> Self {
        const LETTERS: &[u8; 36] = b"0123456789abcdefghijklmnopqrstuvwxyz";

        // Extend the salt with HMACs until it is long enough. The result depends only on the name
        // and the secret.
        let mut salt = Vec::new();
        while salt.len() < shape.salt_bytes {
            let more = [name.as_bytes(), &salt].concat();
            salt.extend_from_slice(mechanism.hmac(secret, &more).as_ref());
        }
        salt.truncate(shape.salt_bytes);

        // Imitate the format of the real salts, if they consist of letters and digits.
        if shape.has_letters {
            for byte in &mut salt {
                let letter = LETTERS.get(usize::from(*byte) % LETTERS.len());
                *byte = letter.copied().unwrap_or(b'0');
            }
        }
        Self {
            salt: Arc::from(salt),
            iterations: shape.iterations,
        }
    }
}

impl Account {
    /// Returns the principal if the password is right. Takes a millisecond or more, also for an
    /// unknown account.
    pub fn verify_password(&self, mechanism: Scram, password: &str) -> Option<Principal> {
        match self {
            Self::Known(principal, credential) => {
                let matches = credential.is_of(mechanism, password);
                matches.then(|| principal.clone())
            }
            // Derive a key and discard it, so that an unknown name takes as long as a wrong
            // password.
            Self::Unknown(Decoy { salt, iterations }) => {
                black_box(Credential::with_salt(
                    mechanism,
                    password,
                    salt,
                    *iterations,
                ));
                None
            }
        }
    }

    pub(crate) fn salt(&self) -> &[u8] {
        match self {
            Self::Known(_, credential) => &credential.salt,
            Self::Unknown(decoy) => &decoy.salt,
        }
    }

    pub(crate) fn iterations(&self) -> i32 {
        match self {
            Self::Known(_, credential) => credential.iterations,
            Self::Unknown(decoy) => decoy.iterations,
        }
    }

    /// Returns the SCRAM stored key. For an unknown account, returns zero bytes of the same length.
    pub(crate) fn stored_key(&self, mechanism: Scram) -> &[u8] {
        match (self, mechanism) {
            (Self::Known(_, credential), _) => &credential.stored_key,
            (Self::Unknown(_), Scram::Sha256) => &[0; 32],
            (Self::Unknown(_), Scram::Sha512) => &[0; 64],
        }
    }
}
